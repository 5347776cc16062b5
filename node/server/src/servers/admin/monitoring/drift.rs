//! `Drift`: compares the logged inputs of a model with reference data (such as its training set) or an earlier period.

use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use serde_json::json;
use starling_domain::State;
use starling_monitoring::inference_log::drift::drift_reference::DriftReference;
use starling_monitoring::inference_log::drift::logged_outputs::LoggedOutputs;
use starling_monitoring::inference_log::node_log::InferenceLogError;
use starling_monitoring::inference_log::worker_protocol::{Baseline, DriftQuestion};
use starling_proto::admin::{DriftRequest, DriftResponse};
use starling_resources::Kind;
use starling_resources::periods::{self, PeriodLength};
use tonic::Status;

use crate::node::Node;
use crate::servers::admin::{invalid, lists};
use crate::stored_versions::{named, version_of};

/// Time limit of the call, which is the longest that a query may have.
pub(crate) const TIMEOUT: Duration = Duration::from_mins(10);
const LAST_DEFAULT: Duration = Duration::from_hours(24);
/// Longer periods are capped to this length, which SQL can still subtract from a time.
const PERIOD_MAX: Duration = Duration::from_hours(50 * 365 * 24);

/// `read_timeout` limits the wait for the leader.
pub(crate) async fn compare(
    node: Arc<Node>,
    request: DriftRequest,
    read_timeout: Duration,
) -> Result<DriftResponse, Status> {
    let running = node.running()?;
    // The inference log can be read without a quorum too.
    let state = if running.consensus.status().has_quorum {
        lists::state(running, false, read_timeout).await?.state
    } else {
        running.consensus.applied().state
    };

    // Fails if the model does not exist.
    named(&state, &request.model)?;
    let length = |millis: u64| Duration::from_millis(millis).min(PERIOD_MAX);

    // The baseline is a reference table, unless `earlier_ms` selects an earlier period.
    let reference = match request.earlier_ms {
        0 => Some(reference(&state, &request)?),
        _ if request.version.is_empty() && request.reference_json.is_empty() => None,
        _ => {
            return Err(invalid(
                "earlier_ms compares two periods, and takes no version and no reference_json",
            ));
        }
    };

    Timestamp::from_microsecond(request.until_unix_us)
        .map_err(|_| invalid("until_unix_us is not a valid time"))?;
    let last = if request.last_ms == 0 { LAST_DEFAULT } else { length(request.last_ms) };
    let until_unix_us = Some(request.until_unix_us).filter(|until| *until != 0);
    let zone = periods::time_zone(&request.time_zone).map_err(invalid)?;
    let end = until_unix_us.unwrap_or_else(|| Timestamp::now().as_microsecond());

    // If a length is given, the time range is split into periods of that length.
    let period_length = PeriodLength::from_wire(request.every_ms, request.calendar).map_err(invalid)?;
    let parts = period_length
        .map(|period_length| period_length.for_drift(last, end, &zone))
        .transpose()
        .map_err(invalid)?;
    let question = DriftQuestion {
        last,
        until_unix_us: until_unix_us.or_else(|| period_length.map(|_| end)),
        outputs: LoggedOutputs::from_state(&state, &request.model),
        parts: parts.unwrap_or_default(),
        baseline: match &reference {
            Some(reference) => Baseline::Reference(json!(reference).to_string()),
            None => Baseline::Earlier(length(request.earlier_ms)),
        },
        condition: Some(request.condition).filter(|condition| !condition.is_empty()),
    };
    let response =
        running.inference_log.compare_drift(request.model, question).await.map_err(|error| match error {
            InferenceLogError::NothingRecorded(reason) => Status::failed_precondition(reason),
            other => other.into(),
        })?;

    let (version, reference) =
        reference.map(|reference| (reference.version, reference.from)).unwrap_or_default();
    Ok(DriftResponse { version, reference, ..response })
}

/// Returns the reference in the request, or else the stored one.
fn reference(state: &State, request: &DriftRequest) -> Result<DriftReference, Status> {
    let model = named(state, &request.model)?;
    // Drift needs a version that has traffic.
    let favoured = if request.version.is_empty() { state.favoured_version(model) } else { None };
    let version = favoured.map_or_else(|| version_of(state, model, &request.version), Ok)?;
    let name = model.name.to_string();
    let label = version.label.to_string();
    let reference = match request.reference_json.as_str() {
        "" => DriftReference::from_version(state, model, &version).map(|(_, stored)| stored).ok_or_else(|| {
            Status::not_found(format!(
                "{name} {label} has no reference; `starling drift {name} --version {label} --reference FILE` stores one"
            ))
        })?,
        given => serde_json::from_str(given).map_err(|error| invalid(format!("reference_json: {error}")))?,
    };
    reference.check().map_err(invalid)?;
    Ok(DriftReference { model: name, version: label, ..reference }.without_redacted(state, &version))
}
