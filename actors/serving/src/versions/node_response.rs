//! The answer to a request, with the node that gave it.

use std::sync::Arc;

use starling_domain::NodeId;
use starling_proto::inference::ModelInferResponse;

use super::request_timer::RequestTimer;
use crate::routing::routing_table::RoutedVersion;

pub(crate) struct NodeResponse {
    pub(crate) response: ModelInferResponse,
    pub(crate) by: NodeId,
    /// The account of the run if it was on this node.
    pub(crate) account: Option<RequestTimer>,
    /// The version that answered in place of the chosen one.
    pub(crate) retried_on: Option<Arc<RoutedVersion>>,
}
