//! `starling drift`: compares the recent inputs and answers of a model with earlier ones.

use std::collections::BTreeMap;
use std::time::Duration;

use clap::Args;
use serde_json::json;
use starling_control::duration;
use starling_rows::features::{self, Feature, FeatureSet};
use starling_statistics::drift::{ColumnValues, Drift, DriftMethod, drift};
use tempfile::NamedTempFile;

use super::super::interruption::unless_interrupted;
use super::super::output::{self, OutputFormat};
use super::super::{CliError, on_runtime};
use super::compare::recorded;

/// Most rows that are compared for each period. If there are more, a random sample is drawn.
const ROWS_MAX: u64 = 50_000;
/// Added to the name of a column when its share of missing values is compared.
pub const IS_MISSING: &str = " is missing";
/// Fewer rows allow no conclusion.
const ROWS_MIN: u64 = 50;

#[derive(Debug, Args)]
#[command(after_help = "\
With up to 1000 reference rows, a column has drifted if a statistical test gives
a p-value below 0.05. With more, it has drifted if the distance is 0.1 or more.
Example: starling drift churn --against 30d --last 1d")]
pub struct DriftArgs {
    /// A model with inference logging (`capture`)
    model: String,
    /// Start of the reference period, counted back from now; it ends where --last begins
    #[arg(long, value_name = "DURATION", default_value = "30d", value_parser = duration::wait)]
    against: Duration,
    /// The recent period that is compared with the reference period
    #[arg(long, value_name = "DURATION", default_value = "1d", value_parser = duration::wait)]
    last: Duration,
    /// Use only rows that match this SQL condition
    #[arg(long, value_name = "CONDITION")]
    r#where: Option<String>,
    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    output: OutputFormat,
}

pub fn run(server: &str, args: DriftArgs) -> Result<(), CliError> {
    on_runtime(unless_interrupted("nothing was changed", compare(server, args)))
}

async fn compare(server: &str, args: DriftArgs) -> Result<(), CliError> {
    if args.against <= args.last {
        return Err(CliError::Local(
            "--against must be longer than --last: it is what came before".to_owned(),
        ));
    }
    let times = DriftPeriods { against: args.against, last: args.last };
    let condition = args.r#where.as_deref();
    let looked =
        compare_periods(&args.model, times, condition, async |sql| recorded(server, sql).await).await?;
    let DriftReport { columns: mut found, left_out, .. } = looked;
    found.sort_by_key(|(_, drift)| !drift.has_drifted);
    let drifted = found.iter().filter(|(_, drift)| drift.has_drifted).count();
    if args.output != OutputFormat::Table && args.output != OutputFormat::Wide {
        let columns = found.iter().map(|(name, drift)| {
            json!({ "column": name, "drifted": drift.has_drifted, "measure": word(drift.measure), "score": drift.score })
        });
        let left_out = left_out.iter().map(|(name, reason)| json!({ "column": name, "reason": reason }));
        let answer = json!({
            "drifted": 2 * drifted >= found.len(),
            "columns": columns.collect::<Vec<_>>(),
            "left_out": left_out.collect::<Vec<_>>(),
        });
        return output::print_document(args.output, &answer);
    }
    let row = |(name, drift): &(String, Drift)| {
        let said = if drift.has_drifted { "yes" } else { "no" };
        vec![name.clone(), said.to_owned(), format!("{:.4}", drift.score), word(drift.measure).to_owned()]
    };
    output::print_table(&["column", "drifted", "score", "by"], found.iter().map(row).collect())?;
    let mut notes = vec![format!("\n{drifted} of {} columns have drifted", found.len())];
    notes.extend(left_out.iter().map(|(name, reason)| format!("left out: {name}: {reason}")));
    output::print_line(&notes.join("\n"))
}

/// The recent period is the time `last` before now. The earlier one begins `against` before now and ends
/// where the recent one begins.
#[derive(Debug, Clone, Copy)]
pub struct DriftPeriods {
    pub against: Duration,
    pub last: Duration,
}

#[derive(Debug)]
pub struct DriftReport {
    /// Every input and output that the model had in both periods.
    pub columns: Vec<(String, Drift)>,
    /// Number of rows in the recent period.
    pub rows: u64,
    /// Columns that were not compared, or only in part, each with the reason.
    pub left_out: BTreeMap<String, String>,
}

/// Compares the inputs and outputs of two periods. `ask` runs SQL and returns the answer as a Parquet file.
pub async fn compare_periods(
    model: &str,
    DriftPeriods { against, last }: DriftPeriods,
    condition: Option<&str>,
    ask: impl AsyncFn(String) -> Result<NamedTempFile, CliError>,
) -> Result<DriftReport, CliError> {
    let ago = |time: Duration| format!("now() - interval '{} seconds'", time.as_secs());
    let condition = condition.map(|condition| format!(" AND ({condition})")).unwrap_or_default();
    let table = |time: String| format!("\"{model}\" WHERE outcome = 'OK' AND {time}{condition}");
    let words = |time: Duration| duration::from_millis(time.as_secs() * 1_000);
    let when = format!("between {} and {} ago", words(against), words(last));
    let before = (table(format!("time > {} AND time <= {}", ago(against), ago(last))), when);
    let (before, _) = features_of(before, &ask).await?;
    let (now, rows) =
        features_of((table(format!("time > {}", ago(last))), format!("of the last {}", words(last))), &ask)
            .await?;
    let mut found = Vec::new();
    for (name, reference) in &before.by_name {
        let Some(current) = now.by_name.get(name) else { continue };
        let mut compare = |name: String, reference: &ColumnValues, current: &ColumnValues| {
            if !is_empty(reference) && !is_empty(current) {
                let drift = drift(reference, current);
                found.push((
                    name.clone(),
                    drift.map_err(|error| CliError::Local(format!("{name}: {error}")))?,
                ));
            }
            Ok::<_, CliError>(())
        };
        compare(name.clone(), &reference.values, &current.values)?;
        if reference.missing + current.missing > 0 {
            compare(format!("{name}{IS_MISSING}"), &presence(reference), &presence(current))?;
        }
    }
    let left_out = before.left_out.into_iter().chain(now.left_out).collect();
    Ok(DriftReport { columns: found, rows, left_out })
}

/// `table` selects the rows of a period, and `when` describes the period in words.
async fn features_of(
    (table, when): (String, String),
    ask: &impl AsyncFn(String) -> Result<NamedTempFile, CliError>,
) -> Result<(FeatureSet, u64), CliError> {
    let counted = ask(format!("SELECT count(*) AS rows FROM {table}")).await?;
    let counted = features::read(counted.path().display().to_string()).await?;
    let rows = match counted.by_name.get("rows") {
        Some(Feature { values: ColumnValues::Numbers(numbers), .. }) => {
            numbers.first().copied().unwrap_or_default()
        }
        _ => 0.0,
    };
    if rows < ROWS_MIN as f64 {
        return Err(CliError::No(format!(
            "there are {rows} recorded rows {when}: fewer than {ROWS_MIN} say nothing; choose other times"
        )));
    }
    let drawn = if rows > ROWS_MAX as f64 {
        format!(" AND random() < {}", ROWS_MAX as f64 / rows)
    } else {
        String::new()
    };
    let file = ask(format!("SELECT inputs.*, outputs.* FROM {table}{drawn}")).await?;
    Ok((features::read(file.path().display().to_string()).await?, rows as u64))
}

/// Counts the values that are present and those that are missing.
fn presence(feature: &Feature) -> ColumnValues {
    let there = match &feature.values {
        ColumnValues::Numbers(numbers) => numbers.len() as u64,
        ColumnValues::Words(words) => words.values().sum(),
    };
    let counts = [("there", there), ("missing", feature.missing)];
    let counts = counts.into_iter().filter(|(_, count)| *count > 0);
    ColumnValues::Words(counts.map(|(word, count)| (word.to_owned(), count)).collect())
}

fn is_empty(values: &ColumnValues) -> bool {
    match values {
        ColumnValues::Numbers(numbers) => numbers.is_empty(),
        ColumnValues::Words(words) => words.is_empty(),
    }
}

fn word(measure: DriftMethod) -> &'static str {
    match measure {
        DriftMethod::KolmogorovSmirnov => "Kolmogorov-Smirnov p",
        DriftMethod::Wasserstein => "Wasserstein distance",
        DriftMethod::ChiSquared => "chi-squared p",
        DriftMethod::Proportions => "z-test p",
        DriftMethod::JensenShannon => "Jensen-Shannon distance",
    }
}
