//! Tests the answers of a node that has just started or restarted, and does not know yet what it has missed.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use starling_chaos::admin::Admin;
use starling_chaos::cluster::{ClusterConfig, START_LIMIT, TestCluster};
use starling_chaos::scenarios::STOP_LIMIT;
use starling_chaos::wait::HANG_LIMIT;
use starling_proto::admin as wire;
use starling_proto::inference::ModelInferRequest;
use tonic::Code;

use crate::serving::{HEALTHY, InferClient, healthy_request, serve, test_model};
use crate::site;

/// A single restart may succeed by chance.
const RESTARTS: usize = 3;

#[tokio::test]
async fn a_node_that_comes_or_comes_back_denies_no_model_that_was_there_before() -> Result<()> {
    let mut cluster = TestCluster::start(&site()?, ClusterConfig::patient(), 3).await?;
    let others = Admin::new(&[cluster.node(0).grpc(), cluster.node(1).grpc()])?;
    let file = Bytes::from(std::fs::read(test_model("matmul"))?);
    for restart in 0..RESTARTS {
        let model = format!("late{restart}");
        assert!(cluster.node(2).terminate(STOP_LIMIT).await?.success());
        others.push_bytes(&model, "v1", file.clone()).await?;
        cluster.version_ready(&model, "v1", 2, START_LIMIT).await?;
        let ports = cluster.node(2).ports();
        cluster.start_again(2, ports, None).await?;
        first_answer(cluster.node(2).grpc(), &model).await.with_context(|| format!("restart {restart}"))?;
    }
    let newcomer = cluster.add(&[]).await?;
    first_answer(cluster.node(newcomer).grpc(), "late0").await.context("a newcomer")
}

/// Sends requests repeatedly, from before the port is open until there is a response.
async fn first_answer(node: SocketAddr, model: &str) -> Result<()> {
    let client = InferClient::new(node)?;
    let give_up_at = Instant::now() + START_LIMIT;
    loop {
        let request = ModelInferRequest { model_name: model.to_owned(), ..healthy_request() };
        match client.infer(request).await {
            Ok(_) => return Ok(()),
            Err(denied) if denied.code() == Code::NotFound => bail!("it denies {model}: {denied}"),
            Err(status) => ensure!(Instant::now() < give_up_at, "no answer within {START_LIMIT:?}: {status}"),
        }
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

#[tokio::test]
async fn a_node_that_comes_back_alone_answers_for_what_it_knows_and_is_not_ready() -> Result<()> {
    let mut cluster = TestCluster::start(&site()?, ClusterConfig::patient(), 3).await?;
    serve(&mut cluster, HEALTHY, "matmul", wire::VersionSettings::default()).await?;
    // The node must have learned that this is committed, and written it to disk.
    first_answer(cluster.node(2).grpc(), HEALTHY).await?;
    assert!(cluster.node(2).terminate(STOP_LIMIT).await?.success());
    for index in 0..2 {
        cluster.node(index).kill().await?;
    }
    let ports = cluster.node(2).ports();
    cluster.start_again(2, ports, None).await?;
    first_answer(cluster.node(2).grpc(), HEALTHY).await?;
    let client = InferClient::new(cluster.node(2).grpc())?;
    let unknown = ModelInferRequest { model_name: "unknown".to_owned(), ..healthy_request() };
    let refused =
        tokio::time::timeout(HANG_LIMIT, client.infer(unknown)).await?.expect_err("nobody knows it");
    assert_eq!(refused.code(), Code::Unavailable, "{refused}");
    assert!(refused.message().contains("has not caught up"), "{refused}");
    assert!(!client.server_ready().await?);
    Ok(())
}
