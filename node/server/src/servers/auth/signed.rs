//! Admits requests to automations that have a signature of GitHub or MLflow in place of a token. The
//! signature covers the body, so it is compared once the body has arrived.

use http::{HeaderMap, StatusCode};
use starling_control::automations::{Automation, webhook};
use starling_domain::Principal;
use starling_resources::document::spec_of;
use starling_resources::tokens::Role;
use starling_resources::{Secret, all_of};

use super::auth_context::AuthContext;
use super::endpoints::SIGNED;
use super::security::AuthError;
use crate::node::Node;
use crate::servers::Peer;
use crate::servers::rest::RestError;

/// Returns the caller. One without a token becomes a deployer if its signature fits the secret of the automation.
pub(crate) async fn admit(
    node: &Node,
    peer: &Peer,
    auth: AuthContext,
    automation: &str,
    headers: &HeaderMap,
    body: &[u8],
) -> Result<AuthContext, RestError> {
    if auth.role >= Role::Deployer {
        return Ok(auth);
    }
    if let Some(secret) = secret_of(node, automation)? {
        let read = tokio::task::spawn_blocking(move || secret.read()).await;
        // A caller who cannot sign must not learn whether the automation exists.
        if let Ok(Ok(secret)) = read
            && let Some(signer) = webhook::signer(&secret, headers, body, jiff::Timestamp::now())
        {
            return Ok(AuthContext {
                role: Role::Deployer,
                ..AuthContext::unrestricted(Principal::named(signer))
            });
        }
    }
    node.refusals.record(peer, SIGNED, AuthError::WrongSignature).await;
    Err(RestError::new(StatusCode::UNAUTHORIZED, AuthError::WrongSignature.to_string()))
}

fn secret_of(node: &Node, name: &str) -> Result<Option<Secret>, RestError> {
    let state = node.running()?.consensus.applied().state;
    let automation = all_of::<Automation>(&state).find(|known| known.key.name.as_str() == name);
    let automation = automation.and_then(|known| spec_of::<Automation>(known));
    Ok(automation.and_then(|automation| automation.when.webhook?.secret))
}
