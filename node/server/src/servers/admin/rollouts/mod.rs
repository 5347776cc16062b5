//! The gRPC service `Rollouts`. Writes become commands in the Raft log. The leader serves queries about request counts
//! and *gates*, the metric checks that a new version must pass.

mod before_push;
mod commands;
mod from_leader;
mod gate_history;
mod history;
mod log_times;
mod to_wire;
mod watch;

use std::sync::Arc;

pub use from_leader::PeerRolloutService;
use starling_domain::rollouts::RolloutCommand;
use starling_domain::rollouts::commands::UserAction;
use starling_domain::{Command, LogIndex, State};
use starling_proto::admin::rollouts_server::Rollouts;
use starling_proto::admin::*;
use tonic::Result;

use self::log_times::Window;
use super::{AdminService, ResponseStream, invalid, lists, team_conflicts};
use crate::caller::{Caller, find_rollout};
use crate::node::{Node, RunningNode};
use crate::proposals::AdminWrite;
use crate::releases::checks::signature_compatibility::{joined, with_rollout_warning};
use crate::releases::checks::{consumers, stream_schemas, traffic_rule};
use crate::servers::errors::propose_status;
use crate::servers::grpc_calls::grpc_calls;
use crate::servers::rest::rows::preview;

impl AdminService {
    /// Proposes a user's command, optionally with the revision of the rollout that the user saw.
    async fn steer(
        &self,
        caller: Caller,
        RolloutRequest { name, request_id, expected_revision, allow_unavailable }: RolloutRequest,
        act: UserAction,
    ) -> Result<WriteResponse> {
        let name = name.parse().map_err(invalid)?;
        let command = match expected_revision {
            0 => act.command(name),
            seen => RolloutCommand::Steer { name, expected_revision: LogIndex::new(seen), act },
        };
        let write = AdminWrite::new(&request_id, Command::Rollout(command))?;
        self.write(caller, AdminWrite { allows_unavailable: allow_unavailable, ..write }).await
    }
}

grpc_calls! {
    impl Rollouts for AdminService {
        type WatchRolloutStream = ResponseStream<Rollout>;
        type RolloutHistoryStream = ResponseStream<RolloutHappening>;

        with caller:
        fn start_rollout(StartRolloutRequest) -> WriteResponse;
        fn get_rollout(GetRolloutRequest) -> Rollout;
        fn list_rollouts(ListRolloutsRequest) -> ListRolloutsResponse;
        fn watch_rollout(WatchRolloutRequest) -> ResponseStream<Rollout>;
        fn pause_rollout(RolloutRequest) -> WriteResponse;
        fn resume_rollout(RolloutRequest) -> WriteResponse;
        fn promote_rollout(PromoteRolloutRequest) -> WriteResponse;
        fn abort_rollout(AbortRolloutRequest) -> WriteResponse;
        fn undo_rollout(RolloutRequest) -> WriteResponse;
        fn rollout_history(RolloutHistoryRequest) -> ResponseStream<RolloutHappening>;
        fn gate_history(GateHistoryRequest) -> GateHistoryResponse;
        fn set_rollout_arms(SetRolloutArmsRequest) -> WriteResponse;
        fn drop_rollout_learning(DropRolloutLearningRequest) -> DropRolloutLearningResponse;
        fn dry_run_rollout(DryRunRolloutRequest) -> DryRunRolloutResponse;
    }
}

impl AdminService {
    async fn start_rollout(&self, caller: Caller, request: StartRolloutRequest) -> Result<WriteResponse> {
        let node = self.node.clone();
        self.on_control(self.write_timeout(&caller), async move {
            let name = request.name.clone();
            let write = commands::start(&node, &caller, request).await?;
            let response = propose_new_versions(&node, &caller, write).await?;
            if response.changed {
                team_conflicts::check_started(&node, &caller, &name).await?;
            }
            Ok(response)
        })
        .await
    }

    async fn get_rollout(&self, caller: Caller, request: GetRolloutRequest) -> Result<Rollout> {
        self.on_control(caller.timeout, get(self.node.clone(), request, caller)).await
    }

    async fn list_rollouts(
        &self,
        caller: Caller,
        request: ListRolloutsRequest,
    ) -> Result<ListRolloutsResponse> {
        self.on_control(caller.timeout, list(self.node.clone(), request, caller)).await
    }

    async fn watch_rollout(
        &self,
        caller: Caller,
        request: WatchRolloutRequest,
    ) -> Result<ResponseStream<Rollout>> {
        watch::stream(&self.node, request, caller)
    }

    async fn pause_rollout(&self, caller: Caller, request: RolloutRequest) -> Result<WriteResponse> {
        self.steer(caller, request, UserAction::Pause).await
    }

    async fn resume_rollout(&self, caller: Caller, request: RolloutRequest) -> Result<WriteResponse> {
        self.steer(caller, request, UserAction::Resume).await
    }

    async fn promote_rollout(&self, caller: Caller, request: PromoteRolloutRequest) -> Result<WriteResponse> {
        let PromoteRolloutRequest { name, full, winner, request_id, expected_revision, allow_unavailable } =
            request;
        let winner = match winner.as_str() {
            "" => None,
            winner => Some(winner.parse().map_err(invalid)?),
        };
        let request = RolloutRequest { name, request_id, expected_revision, allow_unavailable };
        self.steer(caller, request, UserAction::Promote { full, winner }).await
    }

    async fn abort_rollout(&self, caller: Caller, request: AbortRolloutRequest) -> Result<WriteResponse> {
        let AbortRolloutRequest { name, why: reason, request_id, expected_revision, allow_unavailable } =
            request;
        let request = RolloutRequest { name, request_id, expected_revision, allow_unavailable };
        self.steer(caller, request, UserAction::Abort { reason }).await
    }

    async fn undo_rollout(&self, caller: Caller, request: RolloutRequest) -> Result<WriteResponse> {
        self.steer(caller, request, UserAction::Undo).await
    }

    async fn rollout_history(
        &self,
        caller: Caller,
        request: RolloutHistoryRequest,
    ) -> Result<ResponseStream<RolloutHappening>> {
        history::stream(&self.node, request, caller)
    }

    async fn gate_history(&self, caller: Caller, request: GateHistoryRequest) -> Result<GateHistoryResponse> {
        let node = self.node.clone();
        self.on_control(caller.timeout, gate_history::history(node, request, caller)).await
    }

    async fn set_rollout_arms(
        &self,
        caller: Caller,
        request: SetRolloutArmsRequest,
    ) -> Result<WriteResponse> {
        let node = self.node.clone();
        self.on_control(self.write_timeout(&caller), async move {
            let write = commands::set_arms(&node, &caller, request).await?;
            propose_new_versions(&node, &caller, write).await
        })
        .await
    }

    /// Discards the rewards of the predictions in a time window. The response has the window both by the Raft log's
    /// clock (`…_log_us`) and by the wall clock (`…_unix_us`).
    async fn drop_rollout_learning(
        &self,
        caller: Caller,
        request: DropRolloutLearningRequest,
    ) -> Result<DropRolloutLearningResponse> {
        let node = self.node.clone();
        self.on_control(caller.timeout, async move {
            let Window { from, to, forgotten_unix_us } =
                log_times::for_window(&node, &caller, &request).await?;
            let name = request.name.parse().map_err(invalid)?;
            let command = Command::Rollout(RolloutCommand::DropLearning { name, from, to });
            let write = AdminWrite::new(&request.request_id, command)?;
            let accepted = traffic_rule::propose(&node, &caller, write).await?;
            Ok(DropRolloutLearningResponse {
                log_index: accepted.log_index,
                changed: accepted.changed,
                from_log_us: from.as_micros(),
                to_log_us: to.as_micros(),
                forgotten_from_unix_us: forgotten_unix_us.start,
                forgotten_to_unix_us: forgotten_unix_us.end,
            })
        })
        .await
    }

    async fn dry_run_rollout(
        &self,
        caller: Caller,
        request: DryRunRolloutRequest,
    ) -> Result<DryRunRolloutResponse> {
        let node = self.node.clone();
        self.on_control(caller.timeout, async move {
            // A request has a signature if its candidate version was only inspected, and is not pushed yet.
            if !request.signature.is_empty() {
                let notice = before_push::check(&node, &caller, &request).await?;
                return Ok(DryRunRolloutResponse { notice, ..DryRunRolloutResponse::default() });
            }
            // This node validates the rollout itself, because a leader of an earlier release may lack some checks.
            let DryRunRolloutRequest { name, spec, again, .. } = request.clone();
            let start = StartRolloutRequest { name, spec, again, request_id: String::new() };
            let AdminWrite { command, .. } = commands::start(&node, &caller, start).await?;
            let running = node.running()?;
            let level_check = running.consensus.require_feature_level(&command, caller.timeout / 2).await;
            level_check.map_err(|error| propose_status(&error))?;
            let notice = stream_schemas::check(&node, &command, caller.timeout).await?;
            let notice = check_new_versions(notice, running, &running.consensus.applied().state, &command)?;
            Ok(DryRunRolloutResponse {
                notice,
                ..from_leader::dry_run(running, request, caller.timeout).await?
            })
        })
        .await
    }
}

/// Proposes a command that gives traffic to further versions, unless that would break a Kafka job of the model.
async fn propose_new_versions(node: &Arc<Node>, caller: &Caller, write: AdminWrite) -> Result<WriteResponse> {
    let notice = stream_schemas::check(node, &write.command, caller.timeout).await?;
    let running = node.running()?;
    let notice = check_new_versions(notice, running, &running.consensus.applied().state, &write.command)?;
    let accepted = traffic_rule::propose(node, caller, write).await?;
    if !notice.is_empty() {
        tracing::warn!(notice, "a rollout has a warning");
    }
    Ok(WriteResponse { notice, ..accepted })
}

/// Appends the warnings about the command's new versions to `notice`. Fails if a setting that selects one class of an
/// output, such as `probabilities[1]`, would select another class in a new version.
fn check_new_versions(
    notice: String,
    running: &RunningNode,
    state: &State,
    command: &Command,
) -> Result<String> {
    Ok(joined(
        with_rollout_warning(notice, running, state, command, preview),
        consumers::check_rollout(running, state, command)?,
    ))
}

async fn get(node: Arc<Node>, request: GetRolloutRequest, caller: Caller) -> Result<Rollout> {
    let running = node.running()?;
    let Caller { timeout, models, .. } = caller;
    let applied = lists::state(running, request.stale, timeout).await?;
    let rollout = find_rollout(&applied.state, &request.name, &models)?;
    if request.stale {
        return Ok(to_wire::rollout(&applied.state, rollout));
    }
    // The leader gets half of the time, so that the replicated state can still be returned if it does not respond.
    let report = from_leader::report(running, &request.name, timeout / 2).await;
    Ok(report.unwrap_or_else(|problem| Rollout { problem, ..to_wire::rollout(&applied.state, rollout) }))
}

async fn list(
    node: Arc<Node>,
    request: ListRolloutsRequest,
    Caller { timeout, models, .. }: Caller,
) -> Result<ListRolloutsResponse> {
    let applied = lists::state(node.running()?, request.stale, timeout).await?;
    let all = &applied.state.rollouts;
    let listed = match request.model.as_str() {
        "" => Vec::from_iter(all.recent()),
        model => Vec::from_iter(all.for_model(model)),
    };
    let has_older = request.model.is_empty() && all.iter().nth(listed.len()).is_some();
    let rollouts = listed.into_iter().filter(|rollout| models.have(rollout.spec.model.as_str()));
    let rollouts = rollouts.map(|rollout| to_wire::rollout(&applied.state, rollout)).collect();
    Ok(ListRolloutsResponse { rollouts, has_older, applied_index: applied.index.get() })
}
