//! Clients that race to read and write routes, with and without an expected epoch.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use starling_proto::admin::admin_client::AdminClient;
use starling_proto::admin::{Route, SetRouteRequest, WeightedVersion};
use tonic::{Code, Status};

use super::Shared;
use super::models::{self, TOTAL_PPM};
use super::nodes::{CALL_LIMIT, TargetNode, request_id};
use crate::client::was_never_sent;
use crate::operation::{Call, CallResult, Operation};

/// Distance between two written values. It has no common factor with `TOTAL_PPM - 1`, so no value repeats
/// before all others were used, and each state of a route identifies the write that made it.
const VALUE_STEP: u64 = 618_031;

/// A route whose traffic is split between two versions, used as a register. Its value is the first version's weight.
pub(super) struct Register {
    model: String,
    versions: [String; 2],
    /// The route before the first write.
    initial: Route,
    writes: AtomicU32,
}

impl Register {
    /// Records the first read, which gives the check its initial state.
    pub(super) async fn open(shared: &Shared, model: &str) -> Result<Self> {
        let versions = models::versions(shared, model).await?;
        let ready = versions.into_iter().filter(|version| version.phase == "ready");
        let ready: Vec<String> = ready.map(|version| version.label).take(2).collect();
        let versions = ready.try_into().map_err(|_| anyhow!("model '{model}' needs two ready versions"))?;
        let called_ns = shared.recorder.now_ns();
        let initial = models::route(shared, model).await?;
        ensure!(initial.owner.is_empty(), "rollout '{}' controls the route of '{model}'", initial.owner);
        let register = Self { model: model.to_owned(), versions, initial, writes: AtomicU32::new(0) };
        shared.recorder.record_operation(Operation {
            client: 0,
            model: model.to_owned(),
            called_ns,
            returned_ns: Some(shared.recorder.now_ns()),
            call: Call::Read,
            answer: register.read_result(&register.initial),
            node: None,
            found_epoch: None,
        });
        Ok(register)
    }

    pub(super) async fn restore(&self, shared: &Shared) -> Result<()> {
        models::set_route(shared, &self.model, self.initial.weights.clone()).await.map(drop)
    }

    fn next_value(&self) -> u32 {
        let count = u64::from(self.writes.fetch_add(1, Ordering::Relaxed));
        1 + (count * VALUE_STEP % u64::from(TOTAL_PPM - 1)) as u32
    }

    fn read_result(&self, route: &Route) -> CallResult {
        let first = route.weights.iter().find(|weighted| weighted.version == self.versions[0]);
        CallResult::Value { epoch: route.epoch, value: first.map_or(0, |weighted| weighted.weight_ppm) }
    }

    async fn read(&self, node: &TargetNode) -> CallResult {
        let request = models::list_request(&self.model);
        let list = |service| async move { AdminClient::new(service).list_routes(request).await };
        match node.client.call(CALL_LIMIT, list).await {
            Ok(listed) => listed.routes.first().map_or(CallResult::Unknown, |route| self.read_result(route)),
            Err(status) => classify_failure(&status).0,
        }
    }

    /// Sets the value if the route is at `expected_epoch`, or unconditionally if that is 0. If the route is at another
    /// epoch, that epoch is returned with the result.
    async fn write(&self, node: &TargetNode, value: u32, expected_epoch: u64) -> (CallResult, Option<u64>) {
        let weighted =
            |version: &String, weight_ppm| WeightedVersion { version: version.clone(), weight_ppm };
        let request = SetRouteRequest {
            model: self.model.clone(),
            weights: vec![weighted(&self.versions[0], value), weighted(&self.versions[1], TOTAL_PPM - value)],
            request_id: request_id(),
            expected_epoch,
            ..SetRouteRequest::default()
        };
        let set = |service| async move { AdminClient::new(service).set_route(request).await };
        match node.client.call(CALL_LIMIT, set).await {
            Ok(written) if written.changed => (CallResult::Written { epoch: written.log_index }, None),
            Ok(_) => (CallResult::Unchanged, None),
            Err(status) => classify_failure(&status),
        }
    }
}

/// Distinguishes a lost race from a call that had no effect, and from one that may have had one. For a lost race,
/// also returns the epoch that the route had.
fn classify_failure(status: &Status) -> (CallResult, Option<u64>) {
    match status.code() {
        // `Aborted` does not always mean a wrong epoch. On a fenced route, which changes on all nodes atomically, a
        // pending write is aborted if another one replaces it. The message then names no epoch.
        Code::Aborted => match found_epoch(status.message()) {
            Some(epoch) => (CallResult::OtherEpoch, Some(epoch)),
            None => (CallResult::Unknown, None),
        },
        Code::FailedPrecondition
        | Code::InvalidArgument
        | Code::NotFound
        | Code::PermissionDenied
        | Code::Unauthenticated => (CallResult::Refused, None),
        _ if was_never_sent(status) => (CallResult::Refused, None),
        _ => (CallResult::Unknown, None),
    }
}

fn found_epoch(message: &str) -> Option<u64> {
    let (_, rest) = message.split_once("is at epoch ")?;
    rest.split(|c: char| !c.is_ascii_digit()).next()?.parse().ok()
}

/// One client. In each round it makes two calls, of which one is a write. All clients begin a round at the
/// same time, so that even a light load has races, and the cluster is idle in between.
pub(super) async fn run(
    shared: Arc<Shared>,
    node: Arc<TargetNode>,
    registers: Vec<Arc<Register>>,
    client: usize,
) {
    let seed = shared.settings.seed.wrapping_mul(1_000_003).wrapping_add(client as u64);
    let mut random = StdRng::seed_from_u64(seed);

    // The last epoch that this client has seen for each register.
    let mut epochs: Vec<u64> = registers.iter().map(|register| register.initial.epoch).collect();
    let round_ns = (shared.settings.round_interval.as_nanos() as u64).max(1);
    while !registers.is_empty() {
        tokio::time::sleep(Duration::from_nanos(round_ns - shared.recorder.now_ns() % round_ns)).await;
        let chosen = random.random_range(0..registers.len());
        let register = &registers[chosen];
        let write_position = random.random_range(0..2);
        let is_conditional = random.random_bool(0.7);
        for position in 0..2 {
            if !node.is_active() {
                return;
            }

            let call = match (position == write_position, is_conditional) {
                (false, _) => Call::Read,
                (true, true) => Call::WriteAt { epoch: epochs[chosen], value: register.next_value() },
                (true, false) => Call::Write { value: register.next_value() },
            };
            let called_ns = shared.recorder.now_ns();
            let (answer, found_epoch) = match call {
                Call::Read => (register.read(&node).await, None),
                Call::Write { value } => register.write(&node, value, /* expected_epoch */ 0).await,
                Call::WriteAt { epoch, value } => register.write(&node, value, epoch).await,
            };
            let now_ns = shared.recorder.now_ns();
            if let CallResult::Value { epoch, .. } | CallResult::Written { epoch } = answer {
                epochs[chosen] = epoch;
            }

            let operation = Operation {
                client,
                model: register.model.clone(),
                called_ns,
                returned_ns: (answer != CallResult::Unknown).then_some(now_ns),
                call,
                answer,
                node: Some(node.index),
                found_epoch,
            };

            if operation.is_decided_write() {
                node.record_write(now_ns);
            }
            shared.recorder.record_operation(operation);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lost_race_is_a_refusal_with_an_epoch() {
        let lost = Status::aborted("the route of model 'm' is at epoch 31, not 17: somebody changed it");
        assert_eq!(classify_failure(&lost), (CallResult::OtherEpoch, Some(31)));
        assert_eq!(
            classify_failure(&Status::aborted("another change took its place")),
            (CallResult::Unknown, None)
        );
        assert_eq!(classify_failure(&Status::unavailable("no quorum")), (CallResult::Unknown, None));
        assert_eq!(classify_failure(&Status::failed_precondition("not ready")), (CallResult::Refused, None));
    }
}
