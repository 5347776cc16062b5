//! A response, with the node that produced it.

use std::sync::Arc;

use starling_domain::NodeId;
use starling_proto::inference::ModelInferResponse;
use starling_proto::peer::{RawReply, RunNotes};

use super::request_timer::RequestTimer;
use crate::request_schema::ranking::ServedList;
use crate::routing::routing_table::RoutedVersion;

pub(crate) struct NodeResponse {
    pub(crate) response: ModelInferResponse,
    /// How the inputs were adjusted for the run; `None` if there is nothing to note.
    pub(crate) notes: Option<Arc<RunNotes>>,
    /// The raw response of a remote service, if the caller gets it unchanged.
    pub(crate) reply: Option<Box<RawReply>>,
    /// `None` if the request is not ranked.
    pub(crate) list: Option<Arc<ServedList>>,
    pub(crate) serving_node: NodeId,
    /// The timer of the run if it was on this node.
    pub(crate) account: Option<RequestTimer>,
    /// The version that answered in place of the chosen one.
    pub(crate) retried_on: Option<Arc<RoutedVersion>>,
}

impl NodeResponse {
    pub(crate) fn new(
        response: ModelInferResponse,
        notes: Option<Arc<RunNotes>>,
        serving_node: NodeId,
    ) -> Self {
        Self { response, notes, reply: None, list: None, serving_node, account: None, retried_on: None }
    }
}
