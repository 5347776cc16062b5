//! Streams of responses. They are produced on the control runtime until the client disconnects or the node
//! stops.

use std::sync::Arc;

use futures::stream::BoxStream;
use tokio::sync::mpsc::{self, Sender};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use crate::servers::Node;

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
