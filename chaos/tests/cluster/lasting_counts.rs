//! Tests that requests stay counted when the nodes that counted them stop, restart or leave.

use anyhow::{Context, Result, ensure};
use starling_chaos::admin::channel;
use starling_chaos::cluster::{START_LIMIT, TestCluster};
use starling_chaos::digits::{self, MODEL};
use starling_chaos::rollouts::starling;
use starling_chaos::scenarios::{SETTLE_LIMIT, STOP_LIMIT};
use starling_chaos::wait;
use starling_proto::inference::grpc_inference_service_client::GrpcInferenceServiceClient;

use crate::gates::{begin, serving};

/// A canary that fails every image, and never ends.
const ENDLESS: &str = "to: broken, strategy: { canary: { steps: [{ weight: 50%, pause: 1h }, { weight: 100% }] } }, \
                       gates: [{ errorRate: { max: 99.9%, minSamples: 1000000 } }]";

/// Requests and errors.
type Seen = (u64, u64);

/// Sends 40 images to a node, and adds what the client saw.
async fn send_request(cluster: &TestCluster, node: usize, seen: &mut Seen) -> Result<()> {
    let mut client = GrpcInferenceServiceClient::new(channel(&cluster.nodes()[node].grpc())?);
    for image in digits::read(&cluster.site().models)?.iter().take(40) {
        let has_failed = client.model_infer(image.request()).await.is_err();
        *seen = (seen.0 + 1, seen.1 + u64::from(has_failed));
    }
    Ok(())
}

/// Waits until the route, the gate, a bound and an SLO count exactly what clients saw.
async fn counted(cluster: &mut TestCluster, seen: Seen) -> Result<()> {
    let admin = cluster.admin()?;
    wait::until("the counts of the route", SETTLE_LIMIT, || async {
        let route = admin.routes(MODEL).await?.pop().context("a route")?;
        let counted =
            route.traffic.iter().fold((0, 0), |sum, cell| (sum.0 + cell.requests, sum.1 + cell.errors));
        ensure!(counted == seen, "{counted:?} are counted, and clients saw {seen:?}");
        Ok(())
    })
    .await?;
    // All requests of the candidate fail.
    let status = starling(cluster, &["rollout", "status", "endless"]).await?;
    ensure!(seen.1 > 0 && status.contains(&format!("{} requests", seen.1)), "{seen:?}: {status}");
    for when in ["signal: errorRatio, above: 1%, over: 15m", "slo: { signal: errorRatio, objective: 99% }"] {
        let manifest = cluster.folder().join("alert.yaml");
        let head = "apiVersion: starling/v1\nkind: Alert\nmetadata: { name: errors }";
        std::fs::write(&manifest, format!("{head}\nspec: {{ when: {{ {when} }} }}"))?;
        let output = starling(cluster, &["alert", "test", "-f", &manifest.display().to_string()]).await?;
        ensure!(
            output.contains(&format!("of {} requests", seen.0)) && !output.contains("missing"),
            "{seen:?}: {output}"
        );
    }
    Ok(())
}

async fn stop(cluster: &mut TestCluster, node: usize) -> Result<()> {
    let ended = cluster.node(node).terminate(STOP_LIMIT).await?;
    ensure!(ended.success(), "{ended}:\n{}", cluster.node(node).log_tail());
    Ok(())
}

async fn add(cluster: &mut TestCluster, flags: &[&str]) -> Result<usize> {
    let node = cluster.add(flags).await?;
    cluster.node(node).ready(START_LIMIT).await?;
    Ok(node)
}

#[tokio::test]
async fn the_last_requests_of_a_node_that_is_scaled_in_stay_counted_when_they_are_read() -> Result<()> {
    let mut cluster = serving(&[("broken", "broken")]).await?;
    begin(&mut cluster, "endless", ENDLESS).await?;
    // Only the report at its stop can have its counts.
    let extra = add(&mut cluster, &["--non-voting", "--traffic-report-interval", "1m"]).await?;
    let mut seen = (0, 0);
    send_request(&cluster, extra, &mut seen).await?;
    stop(&mut cluster, extra).await?;
    assert_eq!(cluster.admin_of(0)?.nodes().await?.len(), 1);
    counted(&mut cluster, seen).await
}

#[tokio::test]
async fn a_single_node_keeps_its_counts_through_a_restart_and_writes_nothing_while_idle() -> Result<()> {
    let mut cluster = serving(&[("broken", "broken")]).await?;
    begin(&mut cluster, "endless", ENDLESS).await?;
    let mut seen = (0, 0);
    send_request(&cluster, 0, &mut seen).await?;
    stop(&mut cluster, 0).await?;
    cluster.restart(0).await?;
    counted(&mut cluster, seen).await?;
    let file = cluster.home(0).join("data").join("counts");
    let written = async |cluster: &TestCluster| {
        anyhow::Ok((cluster.status_of(0).await?.last_log_index, std::fs::read(&file)?))
    };
    let before = written(&cluster).await?;
    // Each query makes the node report to itself.
    for _ in 0..5 {
        counted(&mut cluster, seen).await?;
    }
    assert!(written(&cluster).await? == before, "the log or the file of counts has grown");
    Ok(())
}

#[tokio::test]
async fn counts_outlive_a_killed_leader_and_the_replacement_of_every_voter() -> Result<()> {
    let mut cluster = serving(&[("broken", "broken")]).await?;
    add(&mut cluster, &[]).await?;
    add(&mut cluster, &[]).await?;
    cluster.settled(SETTLE_LIMIT).await?;
    begin(&mut cluster, "endless", ENDLESS).await?;
    let mut seen = (0, 0);
    for node in 0..3 {
        send_request(&cluster, node, &mut seen).await?;
    }
    // The stop of a follower returns when a majority has all counts so far.
    counted(&mut cluster, seen).await?;
    let leader = cluster.leader(SETTLE_LIMIT).await?;
    stop(&mut cluster, (leader + 1) % 3).await?;
    cluster.restart((leader + 1) % 3).await?;
    let leader = cluster.leader(SETTLE_LIMIT).await?;
    cluster.node(leader).kill().await?;
    cluster.restart(leader).await?;
    for old in 0..3 {
        let new = add(&mut cluster, &[]).await?;
        send_request(&cluster, new, &mut seen).await?;
        send_request(&cluster, old, &mut seen).await?;
        let id = cluster.node(old).node_id().context("a node without an id")?;
        stop(&mut cluster, old).await?;
        cluster.admin()?.remove(id).await?;
    }
    counted(&mut cluster, seen).await
}
