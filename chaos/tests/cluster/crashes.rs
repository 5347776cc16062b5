//! Tests a version that crashes the process of its node repeatedly. The node must stop loading it for a
//! while, and serve the other versions.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use starling_chaos::cluster::{ClusterConfig, START_LIMIT, TestCluster};
use starling_chaos::digits::{self, MODEL};
use starling_chaos::scenarios::SETTLE_LIMIT;
use starling_chaos::wait;
use starling_proto::inference::ModelInferRequest;
use starling_proto::inference::grpc_inference_service_client::GrpcInferenceServiceClient;
use tonic::{Code, Status};

use crate::{shared_library, site};

/// A node waits for a while before it reports that no node has a version.
const ATTEMPT_LIMIT: Duration = Duration::from_secs(30);

#[tokio::test]
async fn a_version_that_ends_the_process_again_rests_and_the_others_are_served() -> Result<()> {
    let site = site()?;
    let folder = tempfile::tempdir()?;
    let operators = shared_library::build("crash_on_light", folder.path())?;
    let mut cluster = TestCluster::empty(&site, ClusterConfig::patient())?;
    let operators = operators.to_str().context("a path that is no text")?;
    let node = cluster.add(&["--custom-op-libraries", operators]).await?;
    cluster.node(node).ready(START_LIMIT).await?;
    cluster.serve_digits("v2", &site.digits_v2()).await?;
    cluster.admin()?.push(MODEL, "crashing", &site.digits("crashing")).await?;
    let image = digits::read(&site.models)?.remove(0).request();
    let deadly = ModelInferRequest { model_version: "crashing".to_owned(), ..image.clone() };

    for _ in 0..2 {
        // After the first crash, the version is loaded again.
        cluster.version_ready(MODEL, "crashing", 1, START_LIMIT).await?;
        send_request(&cluster, node, &deadly).await.expect_err("it takes the process along");
        let status = cluster.node(node).ended(SETTLE_LIMIT).await?;
        ensure!(!status.success(), "{status}");
        cluster.restart(node).await?;
    }
    let message = "it has ended the process of this node 2 times within a day, the last time by SIGABRT";
    wait::until("the node to say why it does not load it", SETTLE_LIMIT, || async {
        let versions = cluster.admin_of(node)?.versions(MODEL).await?;
        let crashing = versions.iter().find(|version| version.label == "crashing").context("it is listed")?;
        ensure!(crashing.loaded_on.is_empty() && crashing.reason.contains(message), "{crashing:?}");
        Ok(())
    })
    .await?;
    send_request(&cluster, node, &image).await?;
    let refusal = send_request(&cluster, node, &deadly).await.expect_err("nobody has it");
    assert_eq!(refusal.code(), Code::Unavailable, "{refusal}");
    ensure!(cluster.node(node).is_running());
    Ok(())
}

/// Sends a request once, without retries.
async fn send_request(cluster: &TestCluster, node: usize, request: &ModelInferRequest) -> Result<(), Status> {
    let address = format!("http://{}", cluster.nodes()[node].grpc());
    let client = GrpcInferenceServiceClient::connect(address).await;
    let mut client = client.map_err(|error| Status::unknown(error.to_string()))?;
    let mut request = tonic::Request::new(request.clone());
    request.set_timeout(ATTEMPT_LIMIT);
    client.model_infer(request).await?;
    Ok(())
}
