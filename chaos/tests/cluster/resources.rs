//! Tests resources with two simultaneous writers, and a leader that dies in between.

use std::net::SocketAddr;

use anyhow::{Context, Result, ensure};
use starling_chaos::cluster::{ClusterConfig, START_LIMIT, TestCluster};
use starling_chaos::rollouts::starling;
use starling_chaos::scenarios::{FAILOVER_LIMIT, SETTLE_LIMIT};
use starling_chaos::{admin, wait};
use starling_proto::admin::resources_client::ResourcesClient;
use starling_proto::admin::{GetResourceRequest, PutResourceRequest, Resource};
use tonic::Code;
use tonic::transport::Channel;

use crate::site;

fn contact(url: &str) -> String {
    format!(
        r#"{{"apiVersion":"starling/v1","kind":"Contact","metadata":{{"name":"ops"}},"spec":{{"alertmanager":{{"url":"{url}"}}}}}}"#
    )
}

fn write(cluster: &TestCluster, url: &str) -> Result<String> {
    let manifest = cluster.folder().join("ops.yaml");
    // The file contains JSON, which is valid YAML.
    std::fs::write(&manifest, contact(url))?;
    Ok(manifest.display().to_string())
}

fn resources(cluster: &TestCluster, index: usize) -> Result<ResourcesClient<Channel>> {
    let node = &cluster.nodes()[index];
    Ok(ResourcesClient::new(admin::channel(&SocketAddr::from((node.spec().host, node.ports().grpc)))?))
}

async fn get(cluster: &TestCluster, index: usize) -> Result<Resource> {
    let request = GetResourceRequest { kind: "contacts".into(), name: "ops".into(), stale: false };
    Ok(resources(cluster, index)?.get_resource(request).await?.into_inner())
}

#[tokio::test]
async fn one_of_two_concurrent_applies_is_refused_and_nothing_is_lost_with_the_leader() -> Result<()> {
    let mut cluster = TestCluster::start(&site()?, ClusterConfig::patient(), 3).await?;
    wait::until("resources to be taken", SETTLE_LIMIT, || async {
        ensure!(cluster.status_of(0).await?.feature_level >= 8, "the feature level is still rising");
        Ok(())
    })
    .await?;

    let put = async |index: usize, url: &str| {
        let request = PutResourceRequest {
            document: contact(url),
            expected_revision: Some(0),
            ..PutResourceRequest::default()
        };
        resources(&cluster, index).unwrap().put_resource(request).await
    };
    let (one, other) = tokio::join!(put(0, "http://one:1"), put(1, "http://other:1"));
    let refused = match (one, other) {
        (Ok(_), Err(refused)) | (Err(refused), Ok(_)) => refused,
        both => panic!("{both:?}"),
    };
    assert_eq!(refused.code(), Code::Aborted);
    assert!(refused.message().contains("somebody changed it in between"), "{refused}");

    let manifest = write(&cluster, "http://third:1")?;
    starling(&mut cluster, &["apply", "-f", &manifest]).await?;
    let leader = cluster.leader(FAILOVER_LIMIT).await?;
    cluster.node(leader).kill().await?;
    let another = *cluster.running().first().context("two are left")?;
    cluster.leader(FAILOVER_LIMIT).await?;
    let found = get(&cluster, another).await?;
    assert!(found.document.contains("http://third:1"), "{found:?}");
    assert_eq!(starling(&mut cluster, &["apply", "-f", &manifest]).await?.trim(), "contact ops: unchanged");

    cluster.restart(leader).await?;
    cluster.node(leader).ready(START_LIMIT).await?;
    assert_eq!(get(&cluster, leader).await?.revision, found.revision);
    assert!(cluster.admin()?.verify().await?.equal);
    Ok(())
}
