//! Returns the address and sign-in code with which `starling ui` opens this node's web UI as the caller.

use starling_proto::admin::{OpenPageRequest, OpenPageResponse};
use tonic::{Request, Status};

use super::lists;
use crate::node::Node;
use crate::servers::Peer;
use crate::servers::auth::security::bearer;

pub(super) fn open_page(node: &Node, request: &Request<OpenPageRequest>) -> Result<OpenPageResponse, Status> {
    let running = node.running()?;
    let own_id = running.consensus.node_id().get();
    let nodes = lists::all_nodes(running, &running.consensus.applied().state);
    let own = nodes.into_iter().find(|known| known.node_id == own_id);
    let presented = request.extensions().get::<Peer>().zip(bearer(request.metadata().as_ref()));
    // A token of another system, such as a proxy in between, creates no session.
    let session = presented.and_then(|(peer, token)| node.security.sign_in(peer, token).ok());
    Ok(OpenPageResponse {
        rest_address: own.map(|own| own.rest_address).unwrap_or_default(),
        code: session.map(|session| node.sign_in_codes.make(session)).unwrap_or_default(),
        has_own_certificate: node.settings.tls_cert.is_some(),
    })
}
