//! Runs the requests of one call in a single task, so that requests that start together can be batched. The task
//! finishes whether or not the client reads.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures::{Stream, StreamExt};
use tokio::sync::mpsc;
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;

/// Outcomes in the order of their requests. Each item holds those that have become ready together. Dropping
/// this ends the requests that still run.
pub(super) struct Outcomes<T> {
    ready: mpsc::Receiver<Vec<T>>,
    /// Number of outcomes that are still to come.
    left: usize,
    _running: AbortOnDropHandle<()>,
}

impl<T: Send + 'static> Outcomes<T> {
    /// Runs `answer` for each request, for up to `concurrency` of them at the same time.
    pub(super) fn new<R, A>(
        requests: Vec<R>,
        concurrency: usize,
        answer: impl Fn(R) -> A + Send + 'static,
    ) -> Self
    where
        R: Send + 'static,
        A: Future<Output = T> + Send + 'static,
    {
        let left = requests.len();
        // There is capacity for all outcomes, so that none of them waits for the client.
        let (sender, ready) = mpsc::channel(left.max(1));
        let outcomes =
            futures::stream::iter(requests).map(answer).buffered(concurrency).ready_chunks(concurrency);
        let running = tokio::spawn(async move {
            let mut outcomes = std::pin::pin!(outcomes);
            while let Some(batch) = outcomes.next().await {
                if sender.send(batch).await.is_err() {
                    return;
                }
            }
        });
        Self { ready, left, _running: AbortOnDropHandle::new(running) }
    }
}

impl<T> Stream for Outcomes<T> {
    type Item = Result<Vec<T>, Status>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if let Some(batch) = ready!(self.ready.poll_recv(context)) {
            self.left = self.left.saturating_sub(batch.len());
            return Poll::Ready(Some(Ok(batch)));
        }
        let lost = std::mem::take(&mut self.left);
        if lost == 0 {
            return Poll::Ready(None);
        }
        tracing::error!(lost, "a request has panicked, and the other requests in the same call are lost");
        let text = "one of these requests failed with an internal error; see the log of this node";
        Poll::Ready(Some(Err(Status::internal(text))))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use tokio::task::yield_now;

    use super::*;

    const LIMIT: Duration = Duration::from_secs(20);

    #[tokio::test]
    async fn outcomes_keep_the_order_of_their_requests() {
        // Later requests finish earlier.
        let answer = |number: usize| async move {
            for _ in number..100 {
                yield_now().await;
            }
            number
        };
        let results: Vec<_> =
            Outcomes::new((0..100).collect(), 8, answer).map(Result::unwrap).collect().await;
        assert_eq!(results.concat(), (0..100).collect::<Vec<_>>());
        assert!(Outcomes::new(Vec::new(), 8, answer).next().await.is_none());
    }

    #[tokio::test]
    async fn requests_end_whether_or_not_their_client_reads() {
        let (ended, mut all_ended) = mpsc::unbounded_channel();
        let answer = move |number: usize| {
            let ended = ended.clone();
            async move {
                yield_now().await;
                ended.send(number).unwrap();
            }
        };
        let outcomes = Outcomes::new((0..100).collect(), 8, answer);
        for _ in 0..100 {
            tokio::time::timeout(LIMIT, all_ended.recv()).await.expect("it must end").unwrap();
        }
        assert_eq!(
            outcomes.map(|some| some.unwrap().len()).collect::<Vec<_>>().await.iter().sum::<usize>(),
            100
        );
    }

    #[tokio::test]
    async fn what_runs_ends_with_the_call() {
        let alive = Arc::new(());
        let held = Arc::clone(&alive);
        let answer = move |_| {
            let held = Arc::clone(&held);
            async move {
                let _held = held;
                std::future::pending::<()>().await;
            }
        };
        let outcomes = Outcomes::new(vec![1, 2], 8, answer);
        yield_now().await;
        assert!(Arc::strong_count(&alive) > 1);
        drop(outcomes);
        let gone = async {
            while Arc::strong_count(&alive) > 1 {
                yield_now().await;
            }
        };
        tokio::time::timeout(LIMIT, gone).await.expect("they must end");
    }

    #[tokio::test]
    async fn a_panic_is_an_error_and_not_the_end() {
        let answer = |number: usize| async move { assert!(number != 2, "as asked for") };
        let results: Vec<_> = Outcomes::new(vec![1, 2, 3], 1, answer).collect().await;
        assert_eq!(results.last().unwrap().as_ref().unwrap_err().code(), tonic::Code::Internal);
    }
}
