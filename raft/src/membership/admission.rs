//! Admits new nodes and records the new addresses of restarted members. A request is checked against the state,
//! then becomes a command in the Raft log.

use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use starling_domain::{
    Addresses, Command, FeatureLevel, MemberCommand, NodeId, NodeUuid, Principal, RequestId, State,
};
use starling_proto::peer::{JoinRequest, JoinResponse};
use tonic::Status;
use uuid::Uuid;

use super::membership_service::JoinPolicy;
use crate::consensus::{Consensus, ProposeError};

/// Shorter than the time that [`super::join::request_join`] waits.
const DEADLINE: Duration = Duration::from_secs(8);
const LABELS_MAX: usize = 64;
const TEXT_BYTES_MAX: usize = 256;

pub struct LogAdmission {
    consensus: Consensus,
}

impl LogAdmission {
    pub fn new(consensus: Consensus) -> Self {
        Self { consensus }
    }

    async fn admit_now(&self, request: JoinRequest) -> Result<JoinResponse, Status> {
        let applied = self
            .consensus
            .linearize(DEADLINE / 2)
            .await
            .map_err(|error| Status::unavailable(error.to_string()))?;
        if !is_founded(&applied.state) {
            return Err(Status::unavailable("the cluster is just being founded; try again"));
        }

        let command = join_command(&applied.state, &request).map_err(|reason| {
            let mut refusal = Status::failed_precondition(reason);
            let is_removed =
                request.node_id != 0 && applied.state.members.get(NodeId::new(request.node_id)).is_none();
            refusal.metadata_mut().insert(IS_REMOVED, u16::from(is_removed).into());
            refusal
        })?;
        let Some(command) = command else {
            return Ok(response(&applied.state, NodeId::new(request.node_id)));
        };

        let accepted = self
            .consensus
            .propose(
                &Principal::named("join"),
                RequestId::new(Uuid::now_v7()),
                Command::Member(command.clone()),
                DEADLINE / 2,
            )
            .await
            .map_err(|error| match error {
                ProposeError::Rejected(rejection) => Status::failed_precondition(rejection.to_string()),
                unavailable => Status::unavailable(unavailable.to_string()),
            })?;
        let applied = self
            .consensus
            .wait_applied(accepted.log_index, DEADLINE / 2)
            .await
            .map_err(|error| Status::unavailable(error.to_string()))?;

        let MemberCommand::Join { node_uuid, .. } = command else {
            return Err(Status::internal("a join became another command"));
        };

        let member = applied
            .state
            .members
            .by_uuid(node_uuid)
            .ok_or_else(|| Status::failed_precondition("the node was removed while it joined"))?;
        Ok(response(&applied.state, member.node_id))
    }
}

impl JoinPolicy for LogAdmission {
    fn admit(&self, request: JoinRequest) -> BoxFuture<'_, Result<JoinResponse, Status>> {
        self.admit_now(request).boxed()
    }
}

/// Whether the founder (the node that created the cluster) has become a member. It must be the first to join, because
/// Raft already knows it under the id that the first member gets.
fn is_founded(state: &State) -> bool {
    state.cluster.id.is_some() && state.members.iter().next().is_some()
}

fn response(state: &State, node_id: NodeId) -> JoinResponse {
    JoinResponse {
        cluster_id: state.cluster.id.map(|id| id.to_string()).unwrap_or_default(),
        node_id: node_id.get(),
        members: state
            .members
            .iter()
            .map(|member| (member.node_id.get(), member.addresses.peer.clone()))
            .collect(),
    }
}

/// Metadata of a refusal: 1 if the node was removed, and else 0.
const IS_REMOVED: &str = "starling-removed";

/// Whether the node is refused because it was removed.
pub(super) fn is_removal(refusal: &Status) -> bool {
    refusal.metadata().get(IS_REMOVED).is_some_and(|flag| flag == "1")
}

/// Translates a request to join into a command. `None` if the log already has all its information; `Err` if
/// the request is refused for good.
pub fn join_command(state: &State, request: &JoinRequest) -> Result<Option<MemberCommand>, String> {
    let node_uuid: NodeUuid = request.node_uuid.parse().map_err(|error| format!("node_uuid: {error}"))?;
    let addresses = addresses(request)?;
    check_limits(request)?;

    // A new node sends the id 0, and a returning member its own.
    if request.node_id != 0 {
        let node_id = NodeId::new(request.node_id);
        let Some(member) = state.members.get(node_id) else {
            return Err(format!(
                "node {node_id} was removed from this cluster; to let it in as a new node, start it with an empty data directory and --join"
            ));
        };
        if member.node_uuid != node_uuid {
            return Err(format!(
                "two nodes claim the id {node_id}: the member with UUID {} and this one with {node_uuid}; start this one with an empty data directory and --join",
                member.node_uuid
            ));
        }
    }

    let max_feature_level = FeatureLevel::new(request.max_feature_level);
    if let Some(member) = state.members.by_uuid(node_uuid) {
        let labels_same = member.labels.len() == request.labels.len()
            && member.labels.iter().all(|(key, value)| request.labels.get(key) == Some(value));
        let nothing_new = request.node_id == member.node_id.get()
            && member.addresses == addresses
            && labels_same
            && member.max_feature_level == max_feature_level
            && member.starling_version == request.starling_version;
        if nothing_new {
            return Ok(None);
        }
    }

    Ok(Some(MemberCommand::Join {
        node_uuid,
        addresses,
        labels: request.labels.clone(),
        max_feature_level,
        starling_version: request.starling_version.clone(),
    }))
}

fn addresses(request: &JoinRequest) -> Result<Addresses, String> {
    let given = request.addresses.as_ref().ok_or("the request has no addresses")?;
    if given.peer.is_empty() {
        return Err("the request has no peer address".to_owned());
    }
    Ok(Addresses {
        peer: given.peer.clone(),
        grpc: given.grpc.clone(),
        rest: given.rest.clone(),
        metrics: given.metrics.clone(),
    })
}

/// Limits the texts that a new node sends, since every node keeps them in memory.
fn check_limits(request: &JoinRequest) -> Result<(), String> {
    if request.labels.len() > LABELS_MAX {
        return Err(format!("a node may have {LABELS_MAX} labels at most"));
    }
    let given = request.addresses.iter();
    let texts = given
        .flat_map(|given| [&given.peer, &given.grpc, &given.rest, &given.metrics])
        .chain(request.labels.iter().flat_map(|(key, value)| [key, value]))
        .chain([&request.starling_version]);
    for text in texts {
        if text.len() > TEXT_BYTES_MAX {
            return Err(format!("addresses, labels and versions may have {TEXT_BYTES_MAX} bytes at most"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use starling_domain::{ClusterId, EntryContext, LogIndex, LogTime, WallTime};
    use starling_proto::peer;

    use super::*;

    fn request(uuid: u128, node_id: u64, peer: &str) -> JoinRequest {
        JoinRequest {
            node_uuid: Uuid::from_u128(uuid).to_string(),
            addresses: Some(peer::Addresses { peer: peer.to_owned(), ..peer::Addresses::default() }),
            max_feature_level: 1,
            starling_version: "0.1.0".to_owned(),
            labels: [("zone".to_owned(), "a".to_owned())].into(),
            cluster_id: String::new(),
            node_id,
        }
    }

    /// A state that these nodes have joined in this order, with the ids 1000, 1002, …
    fn joined(requests: &[JoinRequest]) -> State {
        let mut state = State::default();
        state.cluster.id = Some(ClusterId::new(Uuid::from_u128(1)));
        state.cluster.feature_level = FeatureLevel::new(1);
        for (at, request) in requests.iter().enumerate() {
            let command = join_command(&state, request).unwrap().unwrap();
            let context = EntryContext {
                log_index: LogIndex::new(at as u64 + 1),
                log_time: LogTime::default(),
                wall_time: WallTime::default(),
                principal: Principal::local(),
                request_id: RequestId::new(Uuid::from_u128(at as u128)),
            };
            let (_, outcome) = state.apply(&context, &Command::Member(command));
            outcome.unwrap();
        }
        state
    }

    #[test]
    fn a_join_request_becomes_a_command_with_all_its_fields() {
        let command = join_command(&State::default(), &request(7, 0, "a:1")).unwrap().unwrap();
        assert_eq!(
            command,
            MemberCommand::Join {
                node_uuid: NodeUuid::new(Uuid::from_u128(7)),
                addresses: Addresses { peer: "a:1".to_owned(), ..Addresses::default() },
                labels: [("zone".to_owned(), "a".to_owned())].into(),
                max_feature_level: FeatureLevel::new(1),
                starling_version: "0.1.0".to_owned(),
            }
        );
    }

    #[test]
    fn nobody_is_let_in_before_the_founder_has_its_id() {
        assert!(!is_founded(&State::default()));
        assert!(!is_founded(&joined(&[])), "named, but the founder has not joined yet");
        let state = joined(&[request(7, 0, "founder:1")]);
        assert!(is_founded(&state));
        assert_eq!(state.members.iter().map(|member| member.node_id.get()).collect::<Vec<_>>(), [1000]);
    }

    #[test]
    fn an_unchanged_member_costs_no_entry_and_one_that_moved_does() {
        let state = joined(&[request(7, 0, "a:1"), request(8, 0, "b:1")]);
        assert_eq!(join_command(&state, &request(8, 1002, "b:1")), Ok(None));
        let moved = join_command(&state, &request(8, 1002, "b:2")).unwrap();
        assert!(matches!(moved, Some(MemberCommand::Join { addresses, .. }) if addresses.peer == "b:2"));
    }

    #[test]
    fn a_removed_node_and_a_second_one_under_an_id_are_refused_with_the_way_out() {
        let state = joined(&[request(7, 0, "a:1"), request(8, 0, "b:1")]);
        let removed = join_command(&state, &request(9, 1005, "c:1")).unwrap_err();
        assert!(removed.contains("node 1005 was removed") && removed.contains("--join"), "{removed}");
        let second = join_command(&state, &request(9, 1002, "c:1")).unwrap_err();
        assert!(second.contains("two nodes claim the id 1002"), "{second}");
    }

    #[test]
    fn what_is_no_introduction_or_too_long_is_refused() {
        let state = State::default();
        let refused = |change: &dyn Fn(&mut JoinRequest)| {
            let mut request = request(7, 0, "a:1");
            change(&mut request);
            join_command(&state, &request).unwrap_err()
        };
        assert!(refused(&|request| request.node_uuid = "x".to_owned()).contains("node_uuid"));
        assert!(refused(&|request| request.addresses = None).contains("no addresses"));
        assert!(refused(&|request| request.starling_version = "v".repeat(257)).contains("256 bytes"));
        let many = (0..65)
            .map(|label| (label.to_string(), String::new()))
            .collect::<std::collections::BTreeMap<_, _>>();
        assert!(refused(&|request| request.labels = many.clone()).contains("64 labels"));
    }
}
