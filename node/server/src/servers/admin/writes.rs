//! Converts admin requests to commands for the Raft log, and runs their proposals with a timeout.

use std::time::Duration;

use starling_api::route_in;
use starling_domain::{
    Command, Epoch, MemberCommand, ModelCommand, NodeId, PartsPerMillion, RouteCommand, VersionRef,
};
use starling_proto::admin::{
    ConfigureRouteRequest, DeclareRouteRequest, DeleteModelRequest, DeleteVersionRequest, DrainNodeRequest,
    SetPlacementRequest, SetRouteRequest, UndrainNodeRequest, WeightedVersion, WriteResponse,
};
use tonic::Status;

use super::fences::write_route;
use super::{AdminService, invalid, request_id};
use crate::caller::Caller;
use crate::proposals::AdminWrite;
use crate::releases::checks::traffic_rule::{STRAGGLER_TIMEOUT, propose};

impl AdminWrite {
    pub(super) fn new(id: &str, command: Command) -> Result<Self, Status> {
        Ok(Self { request_id: request_id(id)?, command, allows_unavailable: false, ignores_callers: false })
    }
}

impl AdminService {
    pub(super) async fn write(&self, caller: Caller, write: AdminWrite) -> Result<WriteResponse, Status> {
        let node = self.node.clone();
        let timeout = self.write_timeout(&caller);
        let call = async move { propose(&node, &caller, write).await.map_err(Status::from) };
        self.on_control(timeout, call).await
    }

    pub(super) async fn write_route(
        &self,
        caller: Caller,
        write: AdminWrite,
        force: bool,
    ) -> Result<WriteResponse, Status> {
        let node = self.node.clone();
        // After the write is committed, waiting for all nodes to use the route may take another `caller.timeout`.
        let timeout = self.write_timeout(&caller) + caller.timeout;
        let call = async move { write_route(&node, &caller, write, force).await };
        self.on_control(timeout, call).await
    }

    /// Timeout for a write. It allows two attempts to load a version: next to the live one, and then in its place.
    pub(super) fn write_timeout(&self, caller: &Caller) -> Duration {
        (caller.timeout + self.node.settings.load_timeout + STRAGGLER_TIMEOUT) * 2
    }
}

pub(super) fn delete_model(request: DeleteModelRequest) -> Result<AdminWrite, Status> {
    let model = request.model.parse().map_err(invalid)?;
    AdminWrite::new(&request.request_id, Command::Model(ModelCommand::DeleteModel { model }))
}

pub(super) fn delete_version(request: DeleteVersionRequest) -> Result<AdminWrite, Status> {
    let model = request.model.parse().map_err(invalid)?;
    let version = request.version.parse().map_err(invalid)?;
    AdminWrite::new(&request.request_id, Command::Model(ModelCommand::DeleteVersion { model, version }))
}

fn weights_of(sent: &[WeightedVersion]) -> Result<Vec<(VersionRef, PartsPerMillion)>, Status> {
    let read = |weighted: &WeightedVersion| {
        Ok((
            weighted.version.parse().map_err(invalid)?,
            PartsPerMillion::new(weighted.weight_ppm).map_err(invalid)?,
        ))
    };
    sent.iter().map(read).collect()
}

pub(super) fn declare_route(request: &DeclareRouteRequest) -> Result<AdminWrite, Status> {
    let model = request.model.parse().map_err(invalid)?;
    let weights = weights_of(&request.weights)?;
    // Clients could not tell a declared route without weights from a route that was never declared.
    if weights.iter().all(|(_, weight)| weight.get() == 0) {
        return Err(invalid("a declared route needs a version with a weight above 0"));
    }
    AdminWrite::new(&request.request_id, Command::Route(RouteCommand::Declare { model, weights }))
}

pub(super) fn set_route(request: SetRouteRequest) -> Result<AdminWrite, Status> {
    let model = request.model.parse().map_err(invalid)?;
    let weights = weights_of(&request.weights)?;
    let expected_epoch = (request.expected_epoch > 0).then(|| Epoch::new(request.expected_epoch));
    let command = Command::Route(RouteCommand::Set { model, weights, expected_epoch });
    AdminWrite::new(&request.request_id, command)
}

pub(super) fn configure_route(request: &ConfigureRouteRequest) -> Result<AdminWrite, Status> {
    let model = request.model.parse().map_err(invalid)?;
    let (rules, shadows) = route_in::configuration(request)?;
    let expected_epoch = (request.expected_epoch > 0).then(|| Epoch::new(request.expected_epoch));
    let command = Command::Route(RouteCommand::Configure { model, rules, shadows, expected_epoch });
    AdminWrite::new(&request.request_id, command)
}

pub(super) fn set_placement(request: SetPlacementRequest) -> Result<AdminWrite, Status> {
    let model = request.model.parse().map_err(invalid)?;
    let replicas = request.replicas;
    let idle_millis = request.idle_ms;
    if let Some(millis @ 1..1_000) = idle_millis {
        return Err(Status::invalid_argument(format!("idle_ms is {millis} and must be 0, or at least 1000")));
    }
    let command = Command::Model(ModelCommand::SetPlacement { model, replicas, idle_millis });
    AdminWrite::new(&request.request_id, command)
}

pub(super) fn drain_node(request: DrainNodeRequest) -> Result<AdminWrite, Status> {
    let node_id = NodeId::new(request.node_id);
    AdminWrite::new(&request.request_id, Command::Member(MemberCommand::Drain { node_id }))
}

pub(super) fn undrain_node(request: UndrainNodeRequest) -> Result<AdminWrite, Status> {
    let node_id = NodeId::new(request.node_id);
    AdminWrite::new(&request.request_id, Command::Member(MemberCommand::Undrain { node_id }))
}

#[cfg(test)]
mod tests {
    use starling_domain::Ordinal;
    use tonic::Code;

    use super::*;

    const ID: &str = "0193b5a0-0000-7000-8000-000000000001";

    fn route(version: &str, weight_ppm: u32) -> SetRouteRequest {
        SetRouteRequest {
            model: "digits".into(),
            weights: vec![WeightedVersion { version: version.into(), weight_ppm }],
            request_id: ID.into(),
            expected_epoch: 0,
            force: false,
            allow_unavailable: false,
        }
    }

    #[test]
    fn a_route_names_versions_by_label_or_ordinal() {
        let write = set_route(route("2", 1_000_000)).unwrap();
        let expected = Command::Route(RouteCommand::Set {
            model: "digits".parse().unwrap(),
            weights: vec![(VersionRef::Ordinal(Ordinal::new(2)), PartsPerMillion::ALL)],
            expected_epoch: None,
        });
        assert_eq!(
            write,
            AdminWrite {
                request_id: ID.parse().unwrap(),
                command: expected,
                allows_unavailable: false,
                ignores_callers: false
            }
        );
    }

    #[test]
    fn a_declared_route_needs_a_version_with_traffic() {
        let declare = |weights| {
            declare_route(&DeclareRouteRequest { model: "digits".into(), weights, request_id: ID.into() })
        };
        for weights in [vec![], route("v1", 0).weights] {
            assert_eq!(declare(weights).unwrap_err().code(), Code::InvalidArgument);
        }
        assert!(declare(route("v1", 1_000_000).weights).is_ok());
    }

    #[test]
    fn what_is_no_name_weight_or_id_is_refused_before_it_is_proposed() {
        let bad_id = SetRouteRequest { request_id: "x".into(), ..route("v1", 1) };
        let bad_model = SetRouteRequest { model: "a b".into(), ..route("v1", 1) };
        for request in [bad_id, bad_model, route("v 1", 1), route("v1", 1_000_001)] {
            assert_eq!(set_route(request.clone()).unwrap_err().code(), Code::InvalidArgument, "{request:?}");
        }
    }

    #[test]
    fn a_request_without_id_gets_a_new_one() {
        let request = || DrainNodeRequest { node_id: 1000, request_id: String::new() };
        assert_ne!(drain_node(request()).unwrap().request_id, drain_node(request()).unwrap().request_id);
    }
}
