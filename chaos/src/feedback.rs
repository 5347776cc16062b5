//! Sends rewards for predictions to a cluster in batches. Each batch is sent to one node after the other
//! until a node accepts it.

use std::time::Duration;

use anyhow::{Result, bail};
use starling_proto::feedback::feedback_client::FeedbackClient;
use starling_proto::feedback::feedback_item::Said;
use starling_proto::feedback::{FeedbackItem, FeedbackVerdict, RecordRequest, RecordResponse};
use tokio::sync::mpsc;
use tokio::time::Instant;
use tonic::Request;

use crate::admin::channel;
use crate::caller::Targets;
use crate::load::SentReward;

const BATCH_MAX: usize = 500;
const CALL_LIMIT: Duration = Duration::from_secs(5);
const BATCH_LIMIT: Duration = Duration::from_secs(60);
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// Sends all rewards from the channel, and returns the number of accepted ones. Fails if no node accepts a
/// batch within a minute.
pub async fn send_rewards(targets: Targets, mut rewards: mpsc::Receiver<SentReward>) -> Result<u64> {
    let mut accepted = 0;
    let mut node = 0;
    let mut batch = Vec::with_capacity(BATCH_MAX);
    while rewards.recv_many(&mut batch, BATCH_MAX).await > 0 {
        let items = batch.drain(..).map(item).collect();
        let request = RecordRequest { items, wait_counted: false };
        let answer = record(&targets, &mut node, &request).await?;
        accepted += answer.results.iter().filter(|result| is_accepted(result.verdict())).count() as u64;
        node += 1;
    }
    Ok(accepted)
}

async fn record(targets: &Targets, node: &mut usize, request: &RecordRequest) -> Result<RecordResponse> {
    let give_up_at = Instant::now() + BATCH_LIMIT;
    let mut last_error;
    loop {
        let Some(address) = targets.get(*node % targets.count()) else { bail!("there is no such node") };
        let mut client = FeedbackClient::new(channel(&address)?);
        let mut call = Request::new(request.clone());
        call.set_timeout(CALL_LIMIT);
        match tokio::time::timeout(CALL_LIMIT, client.record(call)).await {
            Ok(Ok(answer)) => return Ok(answer.into_inner()),
            Ok(Err(status)) => last_error = format!("{:?}: {}", status.code(), status.message()),
            Err(_) => last_error = format!("no answer within {CALL_LIMIT:?}"),
        }
        if Instant::now() >= give_up_at {
            bail!("no node took a batch of rewards within {BATCH_LIMIT:?}; the last one: {last_error}");
        }
        *node += 1;
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

fn item(reward: SentReward) -> FeedbackItem {
    FeedbackItem {
        decision: reward.decision,
        said: Some(Said::Flag(reward.correct)),
        ..FeedbackItem::default()
    }
}

fn is_accepted(verdict: FeedbackVerdict) -> bool {
    matches!(verdict, FeedbackVerdict::Recorded | FeedbackVerdict::Stored | FeedbackVerdict::Duplicate)
}
