//! `starling record-work`: a process that a node starts for its inference log. It reads one request from
//! standard input, and writes the result to standard output.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use starling_inference_log::tables::outcomes::RetainedLog;
use starling_inference_log::tables::query::{ExtraTables, LoggedTables, QuerySummary, write_query_result};
use starling_inference_log::tables::table::{Expired, InferenceLogTable, Writers};
use starling_inference_log::tables::{
    InferenceLogRows, LoggedLabel, LoggedRequest, LoggedReward, LoggedValue, RankedRow, RowCondition,
    ShadowOutput,
};
use starling_monitoring::inference_log::journal;
use starling_monitoring::inference_log::worker_protocol::{
    ExpiredRows, LogWork, LogWorkReply, OutcomeRetention, REWARDS, SHADOWS, TablePaths, labels_table,
};
use starling_proto::admin::AnswerFormat;
use starling_proto::inference::infer_parameter::ParameterChoice;
use starling_proto::record::entry::Entry;
use starling_proto::record::{JoinedPredictions, Prediction, Tensor};
use starling_raft::test_speedup::speedup;
use starling_rows::RowsError;
use starling_rows::model::Element;
use starling_rows::sink::{self, RunKey};
use starling_tensors::bytes_elements;

use super::{cases, drift, emit, forget, log, logged, quality, read_request, replay};
use crate::ScoringError;

const PROGRESS_EVERY: Duration = Duration::from_secs(1);

/// Reads a request, carries it out and reports the result.
pub fn run() -> Result<(), ScoringError> {
    // Only running a model on logged rows (a replay) needs the locale, so a failure must not stop other work.
    let _ = crate::prepare_locale();
    let request: LogWork = read_request(LogWork::priority)?;
    let may_quote = request.may_quote();
    crate::limit_memory();
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build();
    let runtime = runtime.map_err(ScoringError::setup)?;
    emit(&match runtime.block_on(execute(request)) {
        Ok(reply) => reply,
        Err(error @ RowsError::NothingRecorded) => {
            LogWorkReply::NothingRecorded { reason: error.to_string() }
        }
        Err(error) => LogWorkReply::Failed {
            // `logged` moves any quoted request data from the message to the node's log.
            reason: if may_quote { error.to_string() } else { logged(&error.reason()) },
            is_mistake: !matches!(error, RowsError::Storage { .. }),
        },
    });
    runtime.shutdown_background();
    Ok(())
}

async fn execute(request: LogWork) -> Result<LogWorkReply, RowsError> {
    let rows = match request {
        LogWork::Query { sql, tables, labels, hash_keys, format, out, keeps_nan, .. } => {
            let floats_as_strings = format == AnswerFormat::Display;
            let format = match format {
                AnswerFormat::Table => None,
                AnswerFormat::Json | AnswerFormat::Display => Some(sink::SinkFormat::Ndjson),
                AnswerFormat::Csv => Some(sink::SinkFormat::Csv),
                AnswerFormat::Parquet => Some(sink::SinkFormat::Parquet),
            };

            let TablePaths { predictions, named, elsewhere, rewards, shadows, is_limited, events } = tables;
            let recordings = predictions.into_iter().map(|(model, tables)| LoggedTables { model, tables });

            let extra_tables = ExtraTables {
                rewards: Some(rewards),
                shadows: Some(shadows),
                events,
                labels: Some(quality::label_sources(*labels, &hash_keys)),
                is_limited,
                named,
                elsewhere,
                keeps_nan,
                floats_as_strings,
            };

            let recordings: Vec<_> = recordings.collect();
            let QuerySummary { rows, columns, notes } =
                Box::pin(write_query_result(&sql, &recordings, &extra_tables, format, &out)).await?;
            return Ok(LogWorkReply::Done { rows, columns, notes });
        }
        LogWork::Drift { model, tables, reference, outputs } => {
            let found =
                Box::pin(drift::for_alerts(LoggedTables { model, tables }, reference.as_deref(), &outputs))
                    .await;
            return found.map(LogWorkReply::Looked);
        }
        LogWork::CompareDrift { model, tables, question, out } => {
            return Box::pin(drift::compare(LoggedTables { model, tables }, question, &out)).await;
        }
        LogWork::Quality(task) => Box::pin(quality::measure(*task)).await.map(|()| 0)?,
        LogWork::Replay(task) => return Ok(LogWorkReply::Replayed(Box::pin(replay::run(*task)).await)),
        LogWork::Find { name, tables, pieces: segments, which, out } => {
            forget::find(&name, &tables, &segments, which, &out).await?
        }
        LogWork::FindNewest { tables, which, row, limit, out } => {
            Box::pin(forget::find_newest(&tables, which, row, limit, &out)).await?
        }
        LogWork::TakeCases { rows, left_out, inputs, out } => {
            cases::take(&rows, left_out, &inputs, &out).await?
        }
        LogWork::Forget { table, is_shared, is_clock_trusted, which } => {
            let writers = if is_shared { Writers::AllNodes { is_clock_trusted } } else { Writers::ThisNode };
            InferenceLogTable::at(&table)?.forget(&forget::condition(which)?, writers).await?
        }
        LogWork::ForgetPiece { piece: segment, name, which } => {
            forget::delete_entries(&segment, &name, which).await?
        }
        LogWork::Write { pieces: segments, writer, place: location, .. } => {
            let mut appends = 0;
            for segment in &segments {
                for (model, found) in read(segment)? {
                    let Some((boot, number)) = journal::number_of(segment) else { continue };
                    let run_key = RunKey { job: format!("{writer}-{boot}"), number };
                    let left_out = table(&location, &model)?.append(&run_key, found).await?;
                    if left_out > 0 {
                        log(&format!(
                            "{left_out} request parameters of model '{model}' are not logged: their names are too long, or its table has the most columns for parameters"
                        ));
                    }
                    appends += 1;
                }
            }
            appends
        }
        LogWork::Tidy { place: location, tables, outcomes } => {
            let mut result = Box::pin(expire_outcomes(&location, outcomes)).await;
            for (name, expired) in tables {
                // A corrupt table must not delay the deletion of old rows in the other tables.
                result = result.and(Box::pin(compact(&location, &name, expired)).await);
            }
            result?;
            0
        }
    };
    Ok(LogWorkReply::Done { rows, columns: Vec::new(), notes: Vec::new() })
}

fn table(location: &str, name: &str) -> Result<InferenceLogTable, RowsError> {
    Ok(InferenceLogTable::at(&format!("{}/{name}", location.trim_end_matches('/')))?.with_speedup(speedup()))
}

/// Tells the node that this process is still working, because the node ends one that is silent for too long.
fn report_progress() {
    static REPORTED: Mutex<Option<Instant>> = Mutex::new(None);
    let mut reported = REPORTED.lock().unwrap_or_else(PoisonError::into_inner);
    if reported.is_none_or(|at| at.elapsed() >= PROGRESS_EVERY) {
        *reported = Some(Instant::now());
        emit(&LogWorkReply::Working);
    }
}

/// Deletes the expired *outcomes* of predictions, such as their labels. Continues after a failed deletion.
async fn expire_outcomes(location: &str, retention: OutcomeRetention) -> Result<(), RowsError> {
    let mut logs = BTreeMap::new();
    for (model, (tables, before)) in retention.logs {
        let tables = tables.iter().map(|table| InferenceLogTable::at(table)).collect::<Result<_, _>>()?;
        logs.insert(model, RetainedLog { tables, before });
    }
    let mut result = Ok(());
    for name in retention.tables {
        let table = table(location, &name)?.with_progress(report_progress);
        result = result.and(table.remove_expired_outcomes(&logs, retention.complete_until).await);
    }
    result
}

async fn compact(location: &str, name: &str, expired: Option<ExpiredRows>) -> Result<(), RowsError> {
    // `parse` takes a hash function for hashed fields. This condition compares none, so a dummy is enough.
    let parse = |ExpiredRows { condition, before }| {
        RowCondition::parse(&condition, |_| Vec::new()).map(|condition| Expired { condition, before })
    };
    table(location, name)?
        .with_progress(report_progress)
        .compact(expired.map(parse).transpose()?.as_ref())
        .await
}

/// Returns the table of an entry, and the number of its rows there.
pub(super) fn table_of(entry: &starling_proto::record::Entry) -> Option<(String, usize)> {
    Some(match entry.entry.as_ref()? {
        Entry::Prediction(one) => (one.model.clone(), one.rows as usize),
        Entry::Joined(all) => (all.requests.first()?.model.clone(), all.requests.len()),
        Entry::Shadow(one) => (SHADOWS.to_owned(), one.rows as usize),
        Entry::Reward(_) => (REWARDS.to_owned(), 1),
        Entry::Label(one) => (labels_table(&one.model), 1),
    })
}

/// Returns the rows in a journal file, by table.
pub(super) fn read(segment: &Path) -> Result<BTreeMap<String, InferenceLogRows>, RowsError> {
    let content = std::fs::read(segment)?.into();
    let mut by_model = BTreeMap::<_, Vec<LoggedRequest>>::new();
    let mut shadows = Vec::new();
    let mut rewards = Vec::new();
    let mut labels = BTreeMap::<_, Vec<LoggedLabel>>::new();
    for entry in journal::read(&content).filter_map(|entry| entry.entry) {
        match entry {
            Entry::Prediction(one) => {
                by_model.entry(one.model.clone()).or_default().push(logged_request(one))
            }
            // These single-row requests share one set of tensors, which the first of them carries.
            Entry::Joined(JoinedPredictions { requests, inputs, outputs, kept }) => {
                let mut requests = requests.into_iter();
                let Some(first) = requests.next() else { continue };
                let all = by_model.entry(first.model.clone()).or_default();
                let first = logged_request(Prediction { inputs, outputs, kept, ..first });
                all.push(LoggedRequest { joined: requests.len(), ..first });
                all.extend(requests.map(logged_request));
            }
            Entry::Shadow(one) => shadows.push(ShadowOutput {
                time: one.unix_us.cast_signed(),
                decision: one.decision,
                model: one.model,
                version: one.version,
                live_version: one.live_version,
                latency_us: one.latency_us,
                difference: non_empty(one.difference),
                rows: one.rows as usize,
                outputs: one.outputs.into_iter().filter_map(value).collect(),
            }),
            Entry::Reward(one) => rewards.push(LoggedReward {
                time: one.unix_us.cast_signed(),
                decision: one.decision,
                model: one.model,
                metric: non_empty(one.metric),
                value: one.value,
                label: non_empty(one.label),
                retracted: one.retracted,
                verdict: one.verdict,
            }),
            Entry::Label(one) => labels.entry(labels_table(&one.model)).or_default().push(LoggedLabel {
                time: one.arrived_unix_us.cast_signed(),
                decision: non_empty(one.decision),
                request_id: non_empty(one.request_id),
                row: one.row.map(u32::cast_signed),
                item_key: non_empty(one.item_key),
                model: one.model,
                observed_at: one.observed_unix_us.map(u64::cast_signed),
                value: one.value,
                label: non_empty(one.label),
                retracted: one.retracted,
            }),
        }
    }

    let mut tables: BTreeMap<String, InferenceLogRows> = by_model
        .into_iter()
        .map(|(model, requests)| (model, InferenceLogRows::Predictions(requests)))
        .collect();
    tables.extend(labels.into_iter().map(|(table, labels)| (table, InferenceLogRows::Labels(labels))));
    if !shadows.is_empty() {
        tables.insert(SHADOWS.to_owned(), InferenceLogRows::Shadows(shadows));
    }
    if !rewards.is_empty() {
        tables.insert(REWARDS.to_owned(), InferenceLogRows::Rewards(rewards));
    }
    Ok(tables)
}

fn non_empty(text: String) -> Option<String> {
    (!text.is_empty()).then_some(text)
}

fn logged_request(mut prediction: Prediction) -> LoggedRequest {
    // A ranking model also logs the rank of each row, and the item that the row stands for.
    let ranked = |(row, (rank, item_key))| RankedRow {
        rank,
        item: prediction.items.remove(&row),
        item_key: non_empty(item_key),
    };
    let ranks = (0..).zip(prediction.ranks.into_iter().zip(prediction.item_keys)).map(ranked).collect();
    let mut parameters: Vec<LoggedValue> = prediction
        .parameters
        .into_iter()
        .filter_map(|(name, value)| parameter(name, value.parameter_choice?))
        .collect();
    parameters.sort_by(|one, other| one.name.cmp(&other.name));

    LoggedRequest {
        time: prediction.arrived_unix_us.cast_signed(),
        decision: prediction.decision,
        version: prediction.version,
        epoch: prediction.epoch,
        rollout: non_empty(prediction.rollout),
        arm: non_empty(prediction.arm),
        propensity: prediction.propensity,
        node: prediction.node,
        answered_by: Some(prediction.answered_by).filter(|node| *node > 0),
        request_id: non_empty(prediction.request_id),
        principal: prediction.principal,
        key: non_empty(prediction.key),
        latency_us: prediction.latency_us,
        outcome: prediction.outcome,
        error: non_empty(prediction.error),
        rows: prediction.rows as usize,
        joined: 0,
        ranks,
        parameters,
        inputs: prediction.inputs.into_iter().filter_map(value).collect(),
        outputs: prediction.outputs.into_iter().filter_map(value).collect(),
        kept: prediction.kept.into_iter().filter_map(value).collect(),
    }
}

fn value(tensor: Tensor) -> Option<LoggedValue> {
    let Tensor { name, datatype, shape, depth, raw, missing, lengths } = tensor;
    let shape = shape.into_iter().map(|length| length as usize).collect();
    Some(LoggedValue {
        name,
        element: Element::from_name(datatype.strip_suffix("[]").unwrap_or(&datatype))?,
        depth: depth as usize,
        shape,
        raw,
        missing,
        lengths: lengths.into_iter().map(|length| usize::try_from(length).ok()).collect(),
    })
}

/// A parameter has one value for all rows of its request.
fn parameter(name: String, choice: ParameterChoice) -> Option<LoggedValue> {
    let (element, raw) = match choice {
        ParameterChoice::BoolParam(value) => (Element::Bool, vec![value.into()]),
        ParameterChoice::Int64Param(value) => (Element::Int64, value.to_le_bytes().to_vec()),
        // Clients send integers in either type.
        ParameterChoice::Uint64Param(value) => {
            (Element::Int64, i64::try_from(value).ok()?.to_le_bytes().to_vec())
        }
        ParameterChoice::DoubleParam(value) => (Element::Fp64, value.to_le_bytes().to_vec()),
        ParameterChoice::StringParam(text) => (Element::Bytes, bytes_elements::single(text)),
    };
    Some(LoggedValue {
        name,
        element,
        depth: 0,
        shape: Vec::new(),
        raw: raw.into(),
        missing: Vec::new(),
        lengths: Vec::new(),
    })
}
