//! Compares the logged rows of a model with a reference or with an earlier period, for alerts and the admin API.
//! A reference is a stored summary of a table, usually the training data.

use std::path::Path;
use std::time::Duration;

use jiff::Timestamp;
use prost::Message;
use starling_inference_log::features::DeclaredColumns;
use starling_inference_log::tables::query::{ExtraTables, LoggedTables, write_query_result};
use starling_monitoring::inference_log::drift::drift_reference::DriftReference;
use starling_monitoring::inference_log::drift::logged_outputs::LoggedOutputs;
use starling_monitoring::inference_log::worker_protocol::{
    Baseline, DriftQuestion, DriftResult, LogWorkReply, PredictionDrift,
};
use starling_proto::admin::{DriftResponse, DriftVerdict};
use starling_rows::RowsError;
use starling_rows::sink::SinkFormat;
use tempfile::NamedTempFile;

use crate::ScoringError;
use crate::drift_comparison::{CHOOSE_OTHER_TIMES, LoggedRows, SqlPeriod, default_lookback};
use crate::drift_report::DriftReport;

/// Length of the recent period that alerts check.
const ALERT_WINDOW: Duration = Duration::from_hours(24);

/// Returns the columns that have drifted enough for an alert. Columns that the reference has are compared with it.
/// The others, such as the outputs, are compared with the earlier period, so that storing a reference hides no
/// drift.
pub(super) async fn for_alerts(
    tables: LoggedTables,
    reference: Option<&str>,
    outputs: &LoggedOutputs,
) -> Result<DriftResult, RowsError> {
    let query = async |sql| run_query(&tables, sql).await;
    let reference = reference.map(parse).transpose()?;
    let ignored = reference.as_ref().map(DriftReference::ignored).unwrap_or_default();
    let logged = LoggedRows { model: &tables.model, condition: None, outputs, ignored: &ignored, query };
    let earlier_period = SqlPeriod::between(default_lookback(ALERT_WINDOW), ALERT_WINDOW);
    let recent = SqlPeriod::last(ALERT_WINDOW);
    let or_empty = |report| match report {
        Err(ScoringError::TooFewRows(_)) => Ok(DriftReport::default()),
        other => other.map_err(|error| RowsError::Refused(error.to_string())),
    };
    let no_subperiods = &[];
    let earlier = or_empty(
        logged.against_period(&earlier_period, &recent, no_subperiods, &DeclaredColumns::default()).await,
    )?;
    let report = match reference {
        Some(reference) => or_empty(logged.against_reference(&reference, &recent, no_subperiods).await)?,
        None => DriftReport::default(),
    };
    let rows = report.rows.max(earlier.rows);
    let DriftVerdict { columns, drifted } = report.with_other_columns(earlier).verdict();

    let predictions = Box::pin(logged.prediction_drift(Timestamp::now().as_microsecond())).await;
    let predictions = predictions.unwrap_or_else(|error| {
        PredictionDrift::unknown(match error {
            ScoringError::TooFewRows(reason) => reason,
            // The error's own text is withheld, because it may quote logged values.
            _ => format!("the check failed; `starling drift {}` shows why", tables.model),
        })
    });
    Ok(DriftResult { rows, columns, drifted, predictions })
}

/// Runs the comparison for the admin API, and writes the encoded `DriftResponse` to `out`.
pub(super) async fn compare(
    tables: LoggedTables,
    question: DriftQuestion,
    out: &Path,
) -> Result<LogWorkReply, RowsError> {
    let DriftQuestion { last, until_unix_us, baseline, condition, parts, outputs } = question;
    let query = async |sql| run_query(&tables, sql).await;
    let ignored =
        if let Baseline::Reference(reference) = &baseline { parse(reference)?.ignored() } else { Vec::new() };
    let logged = LoggedRows {
        model: &tables.model,
        condition: condition.as_deref(),
        outputs: &outputs,
        ignored: &ignored,
        query,
    };

    // `start` and `end` count back from `until_unix_us`, or from now. `last` is the length of the recent period.
    let period = |start: Duration, end: Duration| SqlPeriod::before(until_unix_us, start, end);
    let recent = period(last, Duration::ZERO);
    let report = match &baseline {
        Baseline::Reference(reference) => logged.against_reference(&parse(reference)?, &recent, &parts).await,
        Baseline::Earlier(length) => {
            logged
                .against_period(&period(last + *length, last), &recent, &parts, &DeclaredColumns::default())
                .await
        }
    };

    let mut response = match (report, baseline) {
        (Ok(report), Baseline::Earlier(_)) => report.into_response(),
        // Columns that the reference lacks, such as the outputs, are compared with the default earlier period.
        (Ok(report), Baseline::Reference(_)) => {
            match logged
                .against_period(
                    &period(default_lookback(last), last),
                    &recent,
                    &[],
                    &DeclaredColumns::default(),
                )
                .await
            {
                Ok(earlier) => report.with_other_columns(earlier).into_response(),
                Err(error) => {
                    // The user has not chosen this period, and cannot.
                    let other_columns_problem = error.to_string().replace(CHOOSE_OTHER_TIMES, "");
                    DriftResponse { other_columns_problem, ..report.into_response() }
                }
            }
        }
        (Err(ScoringError::TooFewRows(reason)), _) => {
            return Ok(LogWorkReply::NothingRecorded { reason });
        }
        (Err(error), _) => return Err(RowsError::Refused(error.to_string())),
    };

    let end_us = until_unix_us.unwrap_or_else(|| Timestamp::now().as_microsecond());
    logged.add_prediction_drift(&mut response, last, end_us).await;
    std::fs::write(out, response.encode_to_vec())?;
    Ok(LogWorkReply::Done { rows: 0, columns: Vec::new(), notes: Vec::new() })
}

fn parse(reference: &str) -> Result<DriftReference, RowsError> {
    serde_json::from_str(reference)
        .map_err(|error| RowsError::Refused(format!("the reference cannot be read: {error}")))
}

pub(super) async fn run_query(tables: &LoggedTables, sql: String) -> Result<NamedTempFile, ScoringError> {
    let file = tempfile::Builder::new().suffix(".parquet").tempfile();
    let file = file.map_err(|error| ScoringError::Setup(error.to_string()))?;
    let all_tables = std::slice::from_ref(tables);
    // NaN is kept, as in `starling drift`, which runs the same queries.
    let extra_tables = ExtraTables { keeps_nan: true, ..ExtraTables::default() };
    match Box::pin(write_query_result(
        &sql,
        all_tables,
        &extra_tables,
        Some(SinkFormat::Parquet),
        file.path(),
    ))
    .await
    {
        Ok(_) => Ok(file),
        Err(RowsError::NothingRecorded) => Err(ScoringError::TooFewRows(format!(
            "no prediction of {} has been logged yet; a model with `capture` logs its predictions from the next request on",
            tables.model
        ))),
        Err(error) => Err(ScoringError::Setup(error.to_string())),
    }
}
