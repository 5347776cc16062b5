//! The loop that looks after the resources of one kind on the leader. Each round finds out the facts, decides
//! by a pure function and proposes the result. A change of the log, news of a controller or the time starts a
//! round.

use std::future::Future;
use std::sync::Arc;
use std::time::{Duration, Instant};

use starling_domain::resources::{STATUSES_MAX, StatusUpdate};
use starling_domain::{Command, Principal, RequestId, ResourceCommand, State};
use starling_raft::consensus::{AppliedState, Consensus};
use tokio::sync::Notify;
use uuid::Uuid;

use crate::test_speedup::shortened;

/// Time limit for finding out the facts. If it is exceeded, the next round tries again.
const FIND_OUT_TIMEOUT: Duration = Duration::from_secs(10);
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Shortest and longest pause between two rounds.
const PAUSE: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(2);

/// The part of the loop that differs between kinds.
pub trait Controller: Send + Sync + 'static {
    /// Facts that the log does not contain.
    type Facts: Send;

    /// Finds out the facts. If it takes too long, the round is skipped.
    fn find_out(&self, state: &Arc<State>) -> impl Future<Output = Self::Facts> + Send;

    /// Returns the changes for the log. Pure.
    fn commands(state: &State, facts: Self::Facts) -> Vec<ResourceCommand>;

    /// Starts a round when it is notified.
    fn news(&self) -> &Notify;

    /// Longest time between two rounds.
    const INTERVAL: Duration;
}

/// Runs rounds without end while this node leads. If the leader dies, the next one decides anew.
pub async fn run<C: Controller>(consensus: Consensus, controller: Arc<C>) {
    let mut applied = consensus.watch_applied();
    let mut status = consensus.watch_status();
    loop {
        let leads = status.borrow_and_update().is_leader;
        let state = Arc::clone(&applied.borrow_and_update().state);
        let began = Instant::now();
        if leads {
            round(&consensus, &*controller, &state).await;
        }
        // A round over ten thousand resources takes a while, so rounds should take a tenth of the time at
        // most. The pause has a limit, because a round may have been slow for another reason.
        tokio::time::sleep((began.elapsed() * 10).clamp(PAUSE, PAUSE_MAX)).await;
        let another = |applied: &AppliedState| !applied.state.resources.is_same(&state.resources);
        tokio::select! {
            changed = status.wait_for(|status| status.is_leader != leads) => if changed.is_err() { return },
            changed = applied.wait_for(another), if leads => if changed.is_err() { return },
            () = controller.news().notified(), if leads => {}
            () = tokio::time::sleep(shortened(C::INTERVAL)) => {}
        }
    }
}

/// Splits the updates into as many commands as they need.
pub fn set_statuses(statuses: &[StatusUpdate]) -> impl Iterator<Item = ResourceCommand> {
    statuses.chunks(STATUSES_MAX).map(|statuses| ResourceCommand::SetStatuses { statuses: statuses.to_vec() })
}

async fn round<C: Controller>(consensus: &Consensus, controller: &C, state: &Arc<State>) {
    let Ok(facts) = tokio::time::timeout(FIND_OUT_TIMEOUT, controller.find_out(state)).await else {
        tracing::warn!("the state of some resources cannot be found out in time; trying again");
        return;
    };
    for command in C::commands(state, facts) {
        propose(consensus, command).await;
    }
}

/// Proposes a command in the name of this node. Returns whether the command has changed anything, or `None`
/// if it was not recorded.
pub async fn propose(consensus: &Consensus, command: ResourceCommand) -> Option<bool> {
    let (principal, request_id) = (Principal::node(consensus.node_id()), RequestId::new(Uuid::now_v7()));
    let command = Command::Resource(command);
    match consensus.propose(&principal, request_id, command, PROPOSE_TIMEOUT).await {
        Ok(accepted) => Some(accepted.changed),
        Err(error) => {
            tracing::warn!(%error, "the state of some resources was not recorded; it is decided anew");
            None
        }
    }
}
