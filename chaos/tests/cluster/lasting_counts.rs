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
use crate::my_turn;

/// A canary that fails every image, and never ends.
const ENDLESS: &str = "to: broken, strategy: { canary: { steps: [{ weight: 50%, pause: 1h }, { weight: 100% }] } }, \
                       gates: [{ errorRate: { max: 99.9%, minSamples: 1000000 } }]";

/// Requests and errors.
type Seen = (u64, u64);

/// Sends 40 images to a node, and adds what the client saw.
async fn ask(cluster: &TestCluster, node: usize, seen: &mut Seen) -> Result<()> {
    let mut client = GrpcInferenceServiceClient::new(channel(&cluster.nodes()[node].grpc())?);
    for image in digits::read(&cluster.site().models)?.iter().take(40) {
        let has_failed = client.model_infer(image.request()).await.is_err();
        *seen = (seen.0 + 1, seen.1 + u64::from(has_failed));
    }
    Ok(())
}

/// Waits until the route shows exactly what clients saw.
async fn counted(cluster: &TestCluster, through: usize, seen: Seen) -> Result<()> {
    wait::until("the counts of the route", SETTLE_LIMIT, || async {
        let route = cluster.admin_of(through)?.routes(MODEL).await?.pop().context("a route")?;
        let counted =
            route.traffic.iter().fold((0, 0), |sum, cell| (sum.0 + cell.requests, sum.1 + cell.errors));
        ensure!(counted == seen, "{counted:?} are counted, and clients saw {seen:?}");
        Ok(())
    })
    .await
}

async fn add(cluster: &mut TestCluster, flags: &[&str]) -> Result<usize> {
    let node = cluster.add(flags).await?;
    cluster.node(node).ready(START_LIMIT).await?;
    Ok(node)
}

#[tokio::test]
async fn the_last_requests_of_a_node_that_is_scaled_in_stay_counted_whoever_looks() -> Result<()> {
    let _turn = my_turn().await;
    let mut cluster = serving(&[("broken", "broken")]).await?;
    begin(&mut cluster, "endless", ENDLESS).await?;
    // Only the report at its stop can have its counts.
    let extra = add(&mut cluster, &["--non-voting", "--traffic-report-interval", "1m"]).await?;
    let mut seen = (0, 0);
    ask(&cluster, extra, &mut seen).await?;
    assert!(cluster.node(extra).terminate(STOP_LIMIT).await?.success());
    assert_eq!(cluster.admin_of(0)?.nodes().await?.len(), 1);
    counted(&cluster, 0, seen).await?;
    let status = starling(&mut cluster, &["rollout", "status", "endless"]).await?;
    assert!(seen.1 > 0 && status.contains(&format!("{} requests", seen.1)), "{seen:?}: {status}");
    Ok(())
}
