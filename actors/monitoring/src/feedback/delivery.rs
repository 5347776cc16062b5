//! Delivers the feedback in the outbox to the node that made the decisions, or to its successor, as soon as that node
//! can be reached. A successor takes over the decisions of a removed node.

use std::sync::Arc;
use std::time::{Duration, Instant};

use starling_domain::NodeId;

use super::FeedbackError;
use super::intake::{Intake, removed_reason};
use super::item::Disposition;
use super::outbox::OutboxBatch;
use super::replicated::DecisionOwner;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
pub(super) const ITEMS_PER_BATCH: usize = 5_000;
const FORWARD_TIMEOUT: Duration = Duration::from_secs(5);
/// Time between updates of the size metrics.
const SIZES_INTERVAL: Duration = Duration::from_secs(1);

/// Runs until the store has ended.
pub(super) async fn run(intake: Arc<Intake>) {
    let mut last_sizes: Option<Instant> = None;
    loop {
        match intake.store.waiting().await {
            Ok(homes) => {
                let deliveries = homes.into_iter().map(|home| deliver(&intake, home));
                futures::future::join_all(deliveries).await;
            }
            Err(_) if intake.store.has_ended() => return,
            Err(error) => tracing::debug!(%error, "feedback delivery waits for the store"),
        }
        if last_sizes.is_none_or(|at| at.elapsed() >= SIZES_INTERVAL) {
            last_sizes = Some(Instant::now());
            update_size_metrics(&intake).await;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Delivers until the outbox has nothing left for this home, or a delivery fails.
async fn deliver(intake: &Intake, home: NodeId) {
    loop {
        let batch = match intake.store.first(home, ITEMS_PER_BATCH).await {
            Ok(Some(batch)) => batch,
            Ok(None) => return,
            Err(error) => return tracing::debug!(%error, "feedback delivery waits for the store"),
        };
        let until = batch.until;
        let count = batch.items.len() as u64;
        if let Err(error) = hand_over(intake, home, batch).await {
            return tracing::debug!(%home, %error, count, "feedback is still waiting for the node that made the prediction");
        }
        intake.metrics.delivered.inc_by(count);
        if intake.store.delivered(home, until).await.is_err() {
            return;
        }
    }
}

async fn hand_over(intake: &Intake, home: NodeId, batch: OutboxBatch) -> Result<(), FeedbackError> {
    let items = batch.items;
    let wait_counted = false;
    match intake.replicated.owner_of(home) {
        DecisionOwner::Here => {
            let deadline = Instant::now() + FORWARD_TIMEOUT;
            intake.record_local(items, wait_counted, deadline).await.map(drop)
        }
        DecisionOwner::At(owner) => {
            let forwarded = intake.forwarder.forward(owner, items, wait_counted, FORWARD_TIMEOUT).await;
            forwarded.map(drop).map_err(FeedbackError::Unavailable)
        }
        DecisionOwner::Gone => intake.park(items, Disposition::Late, &removed_reason(home)).await.map(drop),
        // The home was known when the feedback was put into the outbox, so this node must be behind.
        DecisionOwner::UnknownNode => Err(FeedbackError::Behind),
    }
}

async fn update_size_metrics(intake: &Intake) {
    if let Ok(sizes) = intake.store.sizes().await {
        intake.metrics.store_bytes.set(i64::try_from(sizes.store_bytes).unwrap_or(i64::MAX));
        intake.metrics.outbox_bytes.set(i64::try_from(sizes.outbox_bytes).unwrap_or(i64::MAX));
    }
}
