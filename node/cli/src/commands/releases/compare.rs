//! `starling compare`: replays logged requests on two versions, and compares their predictions.

use std::io::Write;
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use indicatif::HumanCount;
use starling_engine::devices::Device;
use starling_monitoring::inference_log::{Capture, names};
use starling_proto::admin::{AnswerFormat, GetResourceRequest, QueryRequest};
use starling_resources::{Kind, duration};
use starling_rows::compare::{Differences, ModelPair, OutputDifferences};
use starling_rows::model::RowModel;
use starling_worker::scoring::local_scorer::LocalScorer;
use tempfile::NamedTempFile;

use crate::commands::analysis::query;
use crate::commands::predictions::run::open_model::{self, ClusterModelOptions};
use crate::commands::predictions::run::runtime_options;
use crate::commands::releases::logged_rows::{LoggedRows, left_out, refused};
use crate::resource::resources;
use crate::{CliError, output};

/// Timeout for a query of the inference log.
const QUERY_TIMEOUT: Duration = Duration::from_mins(10);

#[derive(Debug, Args)]
#[command(after_help = "\
Replays requests from the inference log (see `starling query`) through both
versions, on this machine.
Example: starling compare churn v1 v2 --last 1d")]
pub struct CompareArgs {
    /// A model with inference logging (`capture`)
    model: String,
    /// The first version, by label or ordinal
    one: String,
    /// The second version, by label or ordinal
    other: String,
    /// Replay the requests of this period
    #[arg(long, value_name = "DURATION", default_value = "1d", value_parser = duration::parse_lookback)]
    last: Duration,
    /// Use only rows that match this SQL condition
    #[arg(long, value_name = "CONDITION")]
    r#where: Option<String>,
    /// Maximum number of rows, newest first
    #[arg(long, value_name = "ROWS", default_value_t = 100_000)]
    limit: usize,
    /// Allow the code of Python models to run on this machine, with your permissions
    #[arg(long)]
    trust_code: bool,
}

pub fn run(server: &str, args: CompareArgs) -> Result<(), CliError> {
    crate::commands::predictions::run::until_interrupted(compare(server, args))
}

async fn compare(server: &str, args: CompareArgs) -> Result<(), CliError> {
    let CompareArgs { model, one: first_label, other: second_label, last, r#where, limit, trust_code } = args;
    let runtime_options = runtime_options(Device::Cpu)?;
    let open = async |version: &str| {
        let cluster_options =
            ClusterModelOptions { server, version, trusts_code: trust_code, max_batch: None };
        open_model::download(&model, cluster_options, runtime_options.clone()).await
    };
    let first = open(&first_label).await?;
    let second = open(&second_label).await?;

    // If one version takes a matrix and the other its named columns, the first is adapted to the second.
    let first = Arc::new(first.in_form_of(&second));
    let second = Arc::new(second);
    let both =
        Arc::new(ModelPair::separate(Arc::clone(&first).for_replay(), Arc::clone(&second).for_replay()));
    let versions = [first, second];
    let dropped = dropped_names(server, &model, &versions).await?.unwrap_or_default();
    let logged =
        LoggedRows::fetch(server, &model, &versions, last, r#where.as_deref(), limit, dropped).await?;
    let mut differences = Differences::default();
    let skipped = logged.replay(both, &mut differences).await?;
    let notes = Vec::from_iter(refused(&skipped).into_iter().chain(left_out(&skipped)));
    if differences.rows == 0 {
        let reason = if notes.is_empty() {
            "the inference log has no successful request that matches --last and --where".to_owned()
        } else {
            notes.join("; ")
        };
        return Err(CliError::No(format!("no rows were compared: {reason}")));
    }

    show(&differences, &model, &first_label, &second_label)?;
    if versions.iter().any(|version| version.model().has_compiled_code()) {
        for (label, version) in [&first_label, &second_label].into_iter().zip(&versions) {
            let default_engine = if version.model().runs_in_python() { "Python" } else { "ONNX Runtime" };
            output::note(&format!("{label}: {}", version.model().engine_note().unwrap_or(default_engine)));
        }
    }

    notes.iter().for_each(|note| output::note(note));
    Ok(())
}

/// Returns the names of the fields that the model's inference log drops; `None` if logging is not configured. Fails
/// if a replay would predict differently: if an input was logged as a hash, or a parameter of the `versions` was
/// hashed or dropped.
pub(super) async fn dropped_names(
    server: &str,
    model: &str,
    versions: &[Arc<LocalScorer>],
) -> Result<Option<Vec<String>>, CliError> {
    let request = GetResourceRequest { kind: Capture::NAME.to_owned(), name: model.to_owned(), stale: false };
    // Requests may still be in the inference log after the logging configuration (`Capture`) was deleted.
    let Ok(capture) = resources(server).await?.get_resource(request).await else { return Ok(None) };
    let document: serde_json::Value =
        serde_json::from_str(&capture.into_inner().document).unwrap_or_default();
    let [hashed, dropped] = ["hash", "drop"].map(|rule| {
        let declared = document["spec"][rule].as_array().into_iter().flatten();
        declared.filter_map(|name| name.as_str().map(str::to_owned)).collect::<Vec<String>>()
    });
    let redacted = [&hashed[..], &dropped[..]].concat();
    let checked = versions.iter().try_for_each(|version| version.require_logged_parameters(&redacted));
    checked.map_err(|reason| CliError::No(format!("a version of {model} cannot be replayed: {reason}")))?;
    let mut inputs = versions.iter().flat_map(|version| version.inputs());
    let hashed = names::matching(&hashed, inputs.clone().map(|input| input.name.as_str()));
    match inputs.find(|input| hashed.contains(input.name.as_str())) {
        None => Ok(Some(dropped)),
        Some(input) => Err(CliError::No(format!(
            "the input '{}' is logged only as a hash, so the requests cannot be replayed",
            input.name
        ))),
    }
}

fn show(
    differences: &Differences,
    model: &str,
    first_label: &str,
    second_label: &str,
) -> Result<(), CliError> {
    let rows = HumanCount(differences.rows);
    output::print_line(&format!(
        "{model} {first_label} and {second_label}, compared on the same {rows} rows"
    ))?;

    let line = |(name, stats): (&String, &OutputDifferences)| {
        let percent = stats.rows as f64 / differences.rows as f64 * 100.0;
        let mean = stats.sum / differences.rows as f64;
        vec![
            name.clone(),
            format!("{} ({percent:.1}%)", HumanCount(stats.rows)),
            format!("{mean:.4}"),
            format!("{:.4}", stats.largest),
        ]
    };

    output::print_table(
        &["output", "differs in", "on average by", "at most by"],
        differences.outputs.iter().map(line).collect(),
    )?;

    if !differences.largest.is_empty() {
        output::print_line("\nThey differ most in these predictions:")?;
        let line = |(by, decision): &(f64, String)| vec![decision.clone(), format!("{by:.4}")];
        output::print_table(&["decision", "by"], differences.largest.iter().map(line).collect())?;
    }
    Ok(())
}

/// Queries the inference log into a temporary file, which is deleted on drop. NaN values of the requests are
/// preserved. For statistics, which the rows of the reachable nodes are enough for.
pub(crate) async fn recorded(server: &str, sql: String) -> Result<NamedTempFile, CliError> {
    query_to_file(server, QueryRequest { sql, ..QueryRequest::default() }).await
}

/// Like [`recorded`], but fails if the rows of a node cannot be read.
pub(crate) async fn all_recorded(server: &str, sql: String) -> Result<NamedTempFile, CliError> {
    query_to_file(server, QueryRequest { sql, require_all_rows: true, ..QueryRequest::default() }).await
}

async fn query_to_file(server: &str, request: QueryRequest) -> Result<NamedTempFile, CliError> {
    let file_error = |error: std::io::Error| {
        CliError::Local(format!("cannot create a temporary file for the logged rows: {error}"))
    };
    let mut file = tempfile::Builder::new().suffix(".parquet").tempfile().map_err(file_error)?;
    let write_chunk = |chunk: &[u8]| file.write_all(chunk).map_err(file_error);
    let request = QueryRequest { format: AnswerFormat::Parquet.into(), keep_nan: true, ..request };
    query::execute(server, request, QUERY_TIMEOUT, write_chunk).await?;
    file.flush().map_err(file_error)?;
    Ok(file)
}
