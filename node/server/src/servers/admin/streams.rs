//! Streams of responses. They are produced on the control runtime until the client disconnects or the node
//! stops.

use std::sync::Arc;
use std::time::Duration;

use futures::stream::BoxStream;
use tokio::sync::mpsc::{self, Sender};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use crate::caller::Caller;
use crate::node::Node;
use crate::servers::AuthError;

const TOKEN_CHECK_INTERVAL: Duration = Duration::from_secs(1);

pub(super) type ResponseStream<T> = BoxStream<'static, Result<T, Status>>;

/// Returns a stream of the responses that `send` produces. `send` waits once `waiting_max` responses are
/// unread.
pub(super) fn stream<T, S, F>(
    node: &Arc<Node>,
    waiting_max: usize,
    send: S,
) -> Result<ResponseStream<T>, Status>
where
    S: FnOnce(Arc<Node>, Sender<Result<T, Status>>) -> F,
    T: Send + 'static,
    F: Future<Output = Result<(), Status>> + Send + 'static,
{
    node.running()?;
    let (sender, receiver) = mpsc::channel(waiting_max);
    let sending = send(Arc::clone(node), sender.clone());
    let stopping = node.stopping.clone();
    node.control.spawn(async move {
        let outcome = tokio::select! {
            outcome = sending => outcome,
            () = stopping.cancelled() => Err(Status::unavailable("this node is stopping; try another one")),
            () = sender.closed() => return,
        };
        if let Err(status) = outcome {
            // If the client has disconnected, the error is dropped.
            let _ = sender.send(Err(status)).await;
        }
    });
    Ok(Box::pin(ReceiverStream::new(receiver)))
}

/// Like [`stream`], for responses that may never end. They end with the caller's token, or when its rights change.
pub(super) fn followed<T, S, F>(
    node: &Arc<Node>,
    caller: Caller,
    waiting_max: usize,
    send: S,
) -> Result<ResponseStream<T>, Status>
where
    S: FnOnce(Arc<Node>, Sender<Result<T, Status>>) -> F,
    T: Send + 'static,
    F: Future<Output = Result<(), Status>> + Send + 'static,
{
    stream(node, waiting_max, move |node, sender| {
        let sending = Box::pin(send(Arc::clone(&node), sender));
        async move {
            tokio::select! {
                outcome = sending => outcome,
                refusal = until_refused(&node, &caller) => Err(refusal.into()),
            }
        }
    })
}

async fn until_refused(node: &Node, caller: &Caller) -> AuthError {
    let Some(token) = &caller.token else { return std::future::pending().await };
    loop {
        tokio::time::sleep(TOKEN_CHECK_INTERVAL).await;
        if let Err(refusal) = node.security.check_unchanged(token, caller.role, &caller.models) {
            return refusal;
        }
    }
}
