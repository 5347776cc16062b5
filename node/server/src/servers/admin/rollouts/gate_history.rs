//! Returns the values of a rollout's *gates* over time.

use std::sync::Arc;

use starling_api::rollout_wire::{gate_to_wire, guardrail_to_wire};
use starling_proto::admin as wire;
use starling_proto::admin::{GateHistoryRequest, GateHistoryResponse};
use starling_rollouts::rollout::{GateRequirement, GateSeries};
use tonic::Status;

use super::to_wire::VersionLabels;
use crate::caller::{Caller, find_rollout};
use crate::node::Node;
use crate::servers::admin::lists;

pub(super) async fn history(
    node: Arc<Node>,
    request: GateHistoryRequest,
    Caller { timeout, models, .. }: Caller,
) -> Result<GateHistoryResponse, Status> {
    let running = node.running()?;
    let state = lists::state(running, request.stale, timeout).await?.state;
    let rollout = find_rollout(&state, &request.name, &models)?;
    let store = running.rollouts.gate_store();
    // Unless the caller accepts stale data, this node first copies the recorded values from the leader.
    let copied = if request.stale { Ok(()) } else { store.copy(rollout.started_at.get()).await };
    let labels = VersionLabels::from_state(&state, rollout);
    // A guardrail is a gate on a secondary metric of an A/B test.
    let series_to_wire = |GateSeries { requirement, version, points }: GateSeries| {
        let (gate, guardrail) = match &requirement {
            GateRequirement::Gate(gate) => (Some(gate_to_wire(gate)), None),
            GateRequirement::Guardrail(guardrail) => (None, Some(guardrail_to_wire(guardrail))),
        };
        wire::GateSeries { gate, guardrail, version: labels.label(version), points }
    };
    let gates = store.get(rollout).into_iter().map(series_to_wire).collect();
    let difference_to_wire = |(arm, points)| wire::GateSeries {
        version: labels.label(arm),
        points,
        ..wire::GateSeries::default()
    };
    let differences = store.differences(rollout).into_iter().map(difference_to_wire).collect();
    Ok(GateHistoryResponse { gates, differences, problem: copied.err().unwrap_or_default() })
}
