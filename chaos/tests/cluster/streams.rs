//! Tests streams while processes and nodes fail.

use anyhow::{Result, ensure};
use starling_chaos::scenarios::streams;

use crate::{my_turn, site};

#[tokio::test]
async fn every_message_is_answered_once_whoever_dies_meanwhile() -> Result<()> {
    let _turn = my_turn().await;
    let report = streams::run(&site()?, 1, 3).await?;
    ensure!(report.passed(), "{}", report.table());
    Ok(())
}
