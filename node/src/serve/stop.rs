//! Handles signals, and stops the parts of a node in order.

use std::sync::Arc;
use std::time::{Duration, Instant};

use starling_server::data_plane::DataPlane;
use starling_server::node::Node;
use starling_server::servers::HealthReporter;
use starling_server::servers::handover::{self, Departure};
use tokio::signal::unix::{Signal, SignalKind, signal};

use super::{StartupError, non_voting};

/// Metrics are still served while the rest stops. This is the time for their last responses, which are short.
const METRICS_GRACE: Duration = Duration::from_millis(200);
/// Time that a step of the stop gets even if earlier steps have used up the grace period.
const STEP_TIME_MIN: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum StopSignal {
    /// SIGTERM from a service manager. Other programs may still send requests.
    Terminate,
    /// SIGINT from a user at a terminal who waits for the process to end.
    Interrupt,
}

impl StopSignal {
    /// Time for which the ports stay open. `shutdown_delay` is the configured time.
    pub(super) fn delay(self, shutdown_delay: Duration) -> Duration {
        match self {
            Self::Terminate => shutdown_delay,
            Self::Interrupt => Duration::ZERO,
        }
    }
}

/// Listens for SIGTERM and SIGINT.
pub(super) struct SignalListener {
    terminate: Signal,
    interrupt: Signal,
}

impl SignalListener {
    /// Installs the handlers. From now on the signals do not kill the process.
    pub(super) fn listen() -> Result<Self, StartupError> {
        let listen = |kind| {
            signal(kind)
                .map_err(|error| StartupError::Transient(format!("cannot install signal handlers: {error}")))
        };
        Ok(Self { terminate: listen(SignalKind::terminate())?, interrupt: listen(SignalKind::interrupt())? })
    }

    pub(super) async fn recv(&mut self) -> StopSignal {
        tokio::select! {
            _ = self.terminate.recv() => StopSignal::Terminate,
            _ = self.interrupt.recv() => StopSignal::Interrupt,
        }
    }
}

/// Longest time from the signal until the ports close. It leaves two fifths of the grace period: one for
/// running requests, and one for the rest of the handover.
fn hand_over_limit(delay: Duration, grace: Duration) -> Duration {
    delay + grace * 3 / 5
}

/// Hands over the roles that other nodes depend on, while the node still serves: leadership, its vote and its
/// models. Also copies its data. Takes at least `delay`.
pub(super) async fn hand_over(node: &Node, delay: Duration) {
    let limit = hand_over_limit(delay, node.settings.shutdown_grace);
    let Ok(running) = node.running() else { return };
    let departure = if node.settings.non_voting { Departure::Leave } else { Departure::Stop };
    let data = async {
        let copied = tokio::time::timeout(limit, handover::prepare(running, departure)).await;
        if let Err(reason) = copied.unwrap_or_else(|_| Err(format!("it takes longer than {limit:?}"))) {
            tracing::warn!(reason, "not all data of this node was copied while it served");
        }
    };
    tokio::join!(handover::give_up_work(running, limit), Box::pin(data), tokio::time::sleep(delay));
}

/// Closes the ports, answers the open requests, unloads the models and flushes the inference log, by about
/// `deadline`. Without a `departure` it hands nothing over.
pub(super) async fn stop(
    node: &Arc<Node>,
    plane: DataPlane,
    metrics_plane: DataPlane,
    health: HealthReporter,
    deadline: Instant,
    departure: Option<Departure>,
) {
    let grace = node.settings.shutdown_grace;
    let hands_over_inference_log = match (departure, node.running()) {
        (Some(departure), Ok(running)) => departure.includes_log(running),
        _ => false,
    };

    // The steps before the handover reserve this time for it.
    let handover_time = if hands_over_inference_log { grace / 5 } else { Duration::ZERO };
    let time_left = |reserved: Duration| {
        let remaining = deadline.saturating_duration_since(Instant::now());
        remaining.saturating_sub(reserved).max(STEP_TIME_MIN.min(grace))
    };
    node.leave();
    node.stopping.cancel();
    starling_server::servers::set_not_serving(&health).await;
    plane.stop(time_left(handover_time)).await;
    let Ok(running) = node.running() else { return };

    handover::stop_serving(running, time_left(handover_time)).await;
    match departure {
        Some(Departure::Leave) => non_voting::leave(node, time_left(Duration::ZERO)).await,
        Some(departure) => {
            if let Err(reason) = handover::finish(node, departure, time_left(Duration::ZERO)).await {
                tracing::warn!(
                    reason,
                    "this node keeps data that no other node has; start it again before you remove it"
                );
            }
        }
        None => {}
    }

    running.feedback.shutdown().await;
    running.inference_log.stop().await;

    // Streams of the event history hold this lock for short moments only.
    let cluster = running.cluster.write().await.take();
    if let Some(cluster) = cluster {
        cluster.shutdown(time_left(Duration::ZERO)).await;
    }
    metrics_plane.stop(METRICS_GRACE).await;
    tracing::info!("stopped");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_stay_open_after_sigterm_and_close_at_once_after_ctrl_c() {
        let configured = Duration::from_secs(3);
        assert_eq!(StopSignal::Terminate.delay(configured), Duration::from_secs(3));
        assert_eq!(StopSignal::Interrupt.delay(configured), Duration::ZERO);
    }
}
