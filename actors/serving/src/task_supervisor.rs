//! Runs the tasks of a node. If a task ends although it should not, it is started again, so that a defect in
//! one task does not stop the others.

use std::future::Future;
use std::time::Duration;

use starling_timing::Backoff;
use tokio_util::sync::CancellationToken;

const RESTART_WAIT_MIN: Duration = Duration::from_millis(100);
const RESTART_WAIT_MAX: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub struct TaskSupervisor {
    stop: CancellationToken,
}

impl TaskSupervisor {
    /// Runs the future that `start` returns, again and again, until [`TaskSupervisor::stop`].
    pub fn supervise<F>(&self, name: &'static str, start: impl Fn() -> F + Send + 'static)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let stop = self.stop.clone();
        tokio::spawn(async move {
            let mut backoff = Backoff::new(RESTART_WAIT_MIN, RESTART_WAIT_MAX);
            loop {
                let mut task = tokio::spawn(start());
                let ended = tokio::select! {
                    biased;
                    () = stop.cancelled() => {
                        task.abort();
                        return;
                    }
                    ended = &mut task => ended,
                };
                match ended {
                    Ok(()) => tracing::debug!(task = name, "task ended"),
                    Err(error) => tracing::error!(task = name, %error, "task died; starting it again"),
                }
                tokio::select! {
                    () = stop.cancelled() => return,
                    () = tokio::time::sleep(backoff.next_wait()) => {}
                }
            }
        });
    }

    pub fn stop(&self) {
        self.stop.cancel();
    }
}

impl Drop for TaskSupervisor {
    fn drop(&mut self) {
        self.stop();
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::mpsc;

    use super::*;

    #[tokio::test]
    async fn a_task_that_panics_is_started_again_until_it_is_stopped() {
        let (started, mut starts) = mpsc::unbounded_channel();
        let keeper = TaskSupervisor::default();
        keeper.supervise("doomed", move || {
            let started = started.clone();
            async move {
                started.send(()).unwrap();
                panic!("a defect");
            }
        });
        for _ in 0..3 {
            assert_eq!(starts.recv().await, Some(()));
        }
        keeper.stop();
        while starts.recv().await.is_some() {}
    }
}
