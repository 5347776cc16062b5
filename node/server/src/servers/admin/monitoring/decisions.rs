//! `ListDecisions` returns recent routing *decisions*: records of which version served a request. Each node keeps its
//! own in memory, and a call reads those of one node or of all.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use starling_monitoring::inference_log::names::is_match;
use starling_monitoring::inference_log::redacted_names;
use starling_proto::admin::decision_variable::Value;
use starling_proto::admin::{
    DecisionRecord as DecisionRecordWire, DecisionVariable, ListDecisionsRequest, ListDecisionsResponse,
};
use starling_proto::inference::infer_parameter::ParameterChoice;
use starling_serving::request::recent_decisions::{DecisionRecord, KeyOrigin, RecordFilter};
use tonic::Status;

use crate::node::{Node, RunningNode};
use crate::other_nodes::{OtherNode, query_selected};
use crate::servers::admin::{invalid, lists};
use crate::servers::auth::auth_context::ModelPatterns;

const LIMIT_DEFAULT: u32 = 100;
const LIMIT_MAX: u32 = 10_000;

pub(crate) async fn list(
    node: Arc<Node>,
    request: ListDecisionsRequest,
    timeout: Duration,
) -> Result<ListDecisionsResponse, Status> {
    let running = node.running()?;
    let query = |mut other: OtherNode| {
        let request = request.clone();
        async move { other.list_decisions(request).await }
    };
    let local = || own(running, &request);
    let (answers, silent) =
        query_selected(running, timeout, request.node_id, request.all_nodes, local, query).await?;
    let mut records: Vec<_> = answers.into_iter().flat_map(|answer| answer.records).collect();
    // Records of a deleted model can still be listed, so an unknown model is an error only if it has no records.
    if records.is_empty() && request.decision.is_empty() {
        lists::selected(&running.consensus.applied().state, &request.model, &ModelPatterns::default())?;
    }
    if request.all_nodes {
        records.sort_by_key(|record| Reverse(record.arrived_unix_us));
        records.truncate(limit(&request));
    }
    Ok(ListDecisionsResponse { records, silent })
}

/// The decisions of this node.
pub(crate) fn own(
    running: &RunningNode,
    request: &ListDecisionsRequest,
) -> Result<ListDecisionsResponse, Status> {
    let decision = match request.decision.as_str() {
        "" => None,
        text => Some(text.parse().map_err(invalid)?),
    };
    let filter = RecordFilter { model: request.model.clone(), decision, limit: limit(request) };
    let mut records = running.inference.decision_records(&filter);
    let state = running.consensus.applied().state;
    // Removes the parameters that each model's settings redact.
    let mut redacted = HashMap::new();
    for DecisionRecord { version, parameters, parameters_left_out, .. } in &mut records {
        let model = &version.key.model;
        let redacted =
            redacted.entry(model.clone()).or_insert_with(|| redacted_names(&state, model.as_str()));
        *parameters_left_out +=
            parameters.extract_if(.., |(name, _)| is_match(redacted, name)).count() as u32;
    }
    Ok(ListDecisionsResponse { records: records.into_iter().map(record_wire).collect(), silent: Vec::new() })
}

fn limit(request: &ListDecisionsRequest) -> usize {
    let limit = if request.limit == 0 { LIMIT_DEFAULT } else { request.limit.min(LIMIT_MAX) };
    limit as usize
}

fn record_wire(record: DecisionRecord) -> DecisionRecordWire {
    let version = &record.version;
    let rollout = record.rollout.as_ref();
    let arm = record.arm_name();
    DecisionRecordWire {
        rollout: rollout.map_or_else(String::new, |rollout| rollout.name.to_string()),
        arm: arm.unwrap_or_default().to_owned(),
        decision: record.decision.to_string(),
        model: version.key.model.to_string(),
        version: version.version.label.to_string(),
        ordinal: version.version.ordinal.get(),
        epoch: record.decision.epoch.get(),
        request_id: record.request_id,
        principal: record.principal.as_str().to_owned(),
        routing_key: match record.key {
            KeyOrigin::Absent => "absent",
            KeyOrigin::Header => "header",
            KeyOrigin::Parameter => "parameter",
        }
        .into(),
        parameters: record.parameters.into_iter().map(variable_wire).collect(),
        parameters_left_out: record.parameters_left_out,
        arrived_unix_us: record.arrived_unix_micros,
        latency_us: starling_timing::as_micros(record.latency),
        outcome: record.outcome.into(),
        answered_by: record.answered_by.map_or(0, |node_id| node_id.get()),
        propensity: record.propensity,
        retried_on: record.retried_on.map_or_else(String::new, |stable| stable.version.label.to_string()),
    }
}

fn variable_wire((name, choice): (String, ParameterChoice)) -> DecisionVariable {
    let value = match choice {
        ParameterChoice::BoolParam(value) => Value::BoolValue(value),
        ParameterChoice::Int64Param(value) => Value::Int64Value(value),
        ParameterChoice::DoubleParam(value) => Value::DoubleValue(value),
        ParameterChoice::StringParam(value) => Value::StringValue(value),
        ParameterChoice::Uint64Param(value) => Value::Uint64Value(value),
    };
    DecisionVariable { name, value: Some(value) }
}
