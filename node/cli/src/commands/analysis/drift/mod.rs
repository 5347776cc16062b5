//! `starling drift`: compares the recent predictions of a model with its training data or with earlier ones.

mod reference;
mod report;

use std::time::Duration;

use clap::{ArgGroup, Args};
use jiff::Timestamp;
use serde_json::json;
use starling_api::client::connection::admin;
use starling_engine::outputs::output_classes;
use starling_inference_log::features::DeclaredColumns;
use starling_monitoring::inference_log::drift::drift_reference::DriftReference;
use starling_monitoring::inference_log::drift::logged_outputs::LoggedOutputs;
use starling_proto::admin::{DriftRequest, DriftResponse, ListRequest};
use starling_resources::duration;
use starling_resources::periods::PeriodLength;
use starling_worker::drift_comparison::{LoggedRows, SqlPeriod, default_lookback, refers_to_column};
use tonic::Code;

use self::reference::TableArgs;
pub use self::reference::{check_reference, set_reference};
use crate::arguments::report_options::{PeriodArgs, ReportFormat, ReportPeriods};
use crate::commands::releases::compare::recorded;
use crate::interruption::unless_interrupted;
use crate::{CliError, on_runtime, output};

#[derive(Debug, Args)]
// `--version` names the model's version here.
#[command(
    disable_version_flag = true,
    group = ArgGroup::new("baseline").args(["reference", "against"]),
    after_help = "\
--reference stores a summary of the table for the version. From then on this
command, drift alerts and the web UI compare the version's inputs with it.
Without a stored reference, or with --against, two periods are compared.
With up to 1000 reference rows, a column has drifted if a statistical test gives
a p-value below 0.05. With more, it has drifted if the distance is at least
0.05 for numbers, or 0.1 for categories.
In both cases, the p-value times the number of columns must be below 0.05.
Examples:
  starling drift churn --reference train.parquet
  starling drift churn --last 30d --every day
  starling drift churn --against 30d --last 1d"
)]
pub struct DriftArgs {
    /// A model with inference logging (`capture`)
    model: String,
    /// Compare with this table, such as the training data, and store its summary for the version
    #[arg(long, value_name = "FILE", conflicts_with = "against")]
    reference: Option<String>,
    /// Do not store the summary of --reference
    #[arg(long, requires = "reference")]
    no_save: bool,
    #[command(flatten)]
    table: TableArgs,
    /// The version whose inputs are compared with its reference [default: the one with the most traffic]
    #[arg(long, conflicts_with = "against")]
    version: Option<String>,
    /// Compare with an earlier period, which starts this long ago and ends where --last begins [default: 30d
    /// or twice --last, whichever is longer, unless a reference is stored]
    #[arg(long, value_name = "DURATION", value_parser = duration::parse_lookback)]
    against: Option<Duration>,
    /// The recent period that is compared with the reference
    #[arg(long, value_name = "DURATION", default_value = "1d", value_parser = duration::parse_lookback)]
    last: Duration,
    #[command(flatten)]
    periods: PeriodArgs,
    /// Columns whose values are categories, such as postal codes or long names. A stored reference remembers them, and names their values
    #[arg(long, value_name = "COLUMN,…", value_delimiter = ',', requires = "baseline")]
    categorical: Vec<String>,
    /// Lists of numbers that get one verdict each, as embeddings. A stored reference remembers them
    #[arg(long, value_name = "COLUMN,…", value_delimiter = ',', requires = "baseline")]
    embedding: Vec<String>,
    /// Use only logged rows that match this SQL condition
    #[arg(long, value_name = "CONDITION")]
    r#where: Option<String>,
    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    output: ReportFormat,
}

impl DriftArgs {
    fn declared(&self) -> DeclaredColumns {
        DeclaredColumns {
            categorical: self.categorical.clone(),
            embeddings: self.embedding.clone(),
            ..DeclaredColumns::default()
        }
    }
}

pub fn run(server: &str, args: DriftArgs) -> Result<(), CliError> {
    let interruption_note = if args.reference.is_some() && !args.no_save {
        "`starling get driftreferences` shows whether the reference was stored"
    } else {
        "nothing was changed"
    };
    on_runtime(unless_interrupted(interruption_note, Box::pin(compare(server, args))))
}

async fn compare(server: &str, args: DriftArgs) -> Result<(), CliError> {
    let periods = &args.periods.resolve(server, &args.model).await?;
    let response = match (&args.reference, args.against) {
        (Some(table), _) => match with_table(server, table, &args, periods).await? {
            Some(response) => response,
            None => {
                let empty_report = json!({ "drifted": null, "columns": [], "left_out": [] });
                return args
                    .output
                    .document()
                    .map_or(Ok(()), |format| output::print_document(format, &empty_report));
            }
        },
        (None, Some(against)) => with_earlier_period(server, against, &args, periods).await?,
        (None, None) => with_default_baseline(server, &args, periods).await?,
    };
    report::show(&response, &args.model, args.output, periods)?;
    if response.columns.is_empty() && response.other_columns.is_empty() {
        Err(CliError::No(format!("no column of {} could be compared, so its drift is unknown", args.model)))
    } else {
        Ok(())
    }
}

/// Compares with the stored reference. Without one, it uses an earlier period, unless `--version` is given.
async fn with_default_baseline(
    server: &str,
    args: &DriftArgs,
    periods: &ReportPeriods,
) -> Result<DriftResponse, CliError> {
    match with_reference(server, None, args, periods).await {
        Err(CliError::Refused(status)) if args.version.is_none() && status.code() == Code::NotFound => {}
        response => return response,
    }
    match with_earlier_period(server, default_lookback(args.last), args, periods).await {
        Err(CliError::No(reason)) => {
            Err(CliError::No(format!("{reason}, or compare with the training data with --reference FILE")))
        }
        response => response,
    }
}

/// Summarizes `table` as a reference, stores it unless `--no-save` is given, and compares logged rows with it.
/// Returns `None` if the reference was stored and there is nothing to compare with it yet.
async fn with_table(
    server: &str,
    table: &str,
    args: &DriftArgs,
    periods: &ReportPeriods,
) -> Result<Option<DriftResponse>, CliError> {
    let version = args.version.as_deref().unwrap_or_default();
    let summary =
        reference::summarize(server, &args.model, version, table, &args.table, &args.declared()).await?;
    if !args.no_save {
        reference::store(server, &summary).await?;
    }
    match with_reference(server, Some(&summary), args, periods).await {
        Err(CliError::No(reason)) if !args.no_save => {
            output::note(&format!("nothing is compared yet: {reason}"));
            Ok(None)
        }
        response => response.map(Some),
    }
}

/// Asks the node to compare logged rows with `reference`, or with the stored reference if that is `None`.
async fn with_reference(
    server: &str,
    reference: Option<&DriftReference>,
    args: &DriftArgs,
    periods: &ReportPeriods,
) -> Result<DriftResponse, CliError> {
    let version = reference.map(|summary| &summary.version).or(args.version.as_ref());
    let (every_ms, calendar) = PeriodLength::to_wire(periods.every);
    let request = DriftRequest {
        every_ms,
        calendar,
        time_zone: periods.zone_name(),
        until_unix_us: periods.until_us.unwrap_or(0),
        model: args.model.clone(),
        version: version.cloned().unwrap_or_default(),
        last_ms: starling_timing::as_millis(args.last).max(1),
        condition: args.r#where.clone().unwrap_or_default(),
        reference_json: reference.map(|summary| json!(summary).to_string()).unwrap_or_default(),
        earlier_ms: 0,
    };

    match admin(server).await?.drift(request).await {
        Ok(response) => Ok(response.into_inner()),
        Err(status) if status.code() == Code::FailedPrecondition => {
            Err(CliError::No(status.message().to_owned()))
        }
        Err(status) => Err(status.into()),
    }
}

async fn logged_outputs(server: &str, model: &str) -> Result<LoggedOutputs, CliError> {
    // The inference log can be read without a quorum and after its model was deleted, so these reads allow both.
    let stale = true;
    let mut outputs = LoggedOutputs::new(reference::redacted_names(server, model, stale).await?);
    let models = match admin(server)
        .await?
        .list_models(ListRequest { model: model.to_owned(), stale, with_usage: false })
        .await
    {
        Err(status) if status.code() == Code::NotFound => Vec::new(),
        response => response?.into_inner().models,
    };
    for version in models.iter().flat_map(|model| &model.versions) {
        outputs.add_version(&version.label, &output_classes::from_wire(&version.classes));
        outputs.time_inputs.extend(version.time_inputs.iter().map(|it| (it.name.clone(), it.zone.clone())));
    }
    Ok(outputs)
}

/// Compares the recent period with an earlier one. It uses SQL queries, so it works with the nodes of every release.
async fn with_earlier_period(
    server: &str,
    against: Duration,
    args: &DriftArgs,
    periods: &ReportPeriods,
) -> Result<DriftResponse, CliError> {
    if against <= args.last {
        return Err(CliError::Local(
            "--against must be longer than --last: it sets the start of the earlier period".to_owned(),
        ));
    }

    let outputs = logged_outputs(server, &args.model).await?;
    let query = async |sql| recorded(server, sql).await;
    let ignored = args.table.ignore.as_deref().unwrap_or_default();
    let logged = LoggedRows {
        model: &args.model,
        condition: args.r#where.as_deref(),
        outputs: &outputs,
        ignored,
        query,
    };

    let end = periods.until_us.unwrap_or_else(|| Timestamp::now().as_microsecond());
    let subperiods = periods.every.map(|every| every.for_drift(args.last, end, &periods.zone)).transpose();
    let subperiods =
        subperiods.map_err(|error| CliError::Local(format!("--every: {error}")))?.unwrap_or_default();

    // With `--every`, the recent period must end at the same instant as its subperiods.
    let until_us = if periods.every.is_some() { Some(end) } else { periods.until_us };
    let before = SqlPeriod::before(until_us, against, args.last);
    let recent = SqlPeriod::before(until_us, args.last, Duration::ZERO);
    let mut response = Box::pin(logged.against_period(&before, &recent, &subperiods, &args.declared()))
        .await?
        .into_response();

    // Ignored columns are reported in `left_out`, so a name that is missing there has matched no column.
    if let Some(unknown) =
        ignored.iter().find(|name| !response.left_out.keys().any(|column| refers_to_column(name, column)))
    {
        return Err(CliError::Local(format!(
            "--ignore: '{unknown}' is not a logged input or output of {}",
            args.model
        )));
    }

    logged.add_prediction_drift(&mut response, args.last, end).await;
    Ok(response)
}
