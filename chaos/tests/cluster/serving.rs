//! Tests what clients observe if a node's models hang, fail or get too many requests.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use futures::future::join_all;
use starling_chaos::admin::channel;
use starling_chaos::cluster::{ClusterConfig, START_LIMIT, TestCluster};
use starling_chaos::process::run_to_end;
use starling_chaos::wait::{self, HANG_LIMIT};
use starling_proto::admin as wire;
use starling_proto::inference::grpc_inference_service_client::GrpcInferenceServiceClient;
use starling_proto::inference::infer_parameter::ParameterChoice;
use starling_proto::inference::model_infer_request::InferInputTensor;
use starling_proto::inference::{
    ModelInferRequest, ModelInferResponse, ModelReadyRequest, ServerReadyRequest,
};
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::site;

pub(crate) const HANGING: &str = "hanging";
pub(crate) const HEALTHY: &str = "healthy";
/// Number of iterations of `slow_loop` that never ends within the test.
const FOR_EVER: i64 = i64::MAX;

pub(crate) fn test_model(name: &str) -> PathBuf {
    let root = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("..");
    root.join("tests/models/testdata").join(format!("{name}.onnx"))
}

/// Runs requests one by one on dedicated instances, for half a second at most.
pub(crate) fn settings() -> wire::VersionSettings {
    wire::VersionSettings {
        batching: Some(wire::BatchingSettings { disabled: true, ..Default::default() }),
        max_run_time_ms: 500,
        mode: wire::InstanceMode::Dedicated.into(),
        ..Default::default()
    }
}

/// A version is given up only if none of its instances works.
fn one_instance() -> wire::VersionSettings {
    wire::VersionSettings { instances: 1, ..settings() }
}

pub(crate) async fn serve(
    cluster: &mut TestCluster,
    model: &str,
    file: &str,
    settings: wire::VersionSettings,
) -> Result<()> {
    let bytes = Bytes::from(std::fs::read(test_model(file))?);
    cluster.admin()?.push_with(model, "v1", bytes, Some(settings)).await?;
    let nodes = cluster.running().len();
    cluster.version_ready(model, "v1", nodes, START_LIMIT).await?;
    // Each node uses the state that it has applied itself.
    for node in cluster.nodes() {
        let client = InferClient::new(node.grpc())?;
        wait::until("the node to know its route", HANG_LIMIT, || async {
            ensure!(client.model_ready(model).await?, "{model} is not ready there");
            Ok(())
        })
        .await?;
    }
    Ok(())
}

/// One row for `slow_loop`.
pub(crate) fn loop_request(trips: i64) -> ModelInferRequest {
    request(HANGING, "trips", "INT64", vec![1, 1], trips.to_le_bytes().to_vec())
}

/// Number of iterations that take about this time on this machine.
pub(crate) async fn trips_for(client: &InferClient, time: Duration) -> Result<i64> {
    let mut trips = 4_000;
    loop {
        // All three runs must take that long, since a single one may have been delayed.
        let mut took_long = true;
        for _ in 0..3 {
            let started = Instant::now();
            client.infer(loop_request(trips)).await?;
            took_long &= started.elapsed() >= time;
        }
        if took_long {
            return Ok(trips);
        }
        trips *= 2;
    }
}

/// One row for `matmul`.
pub(crate) fn healthy_request() -> ModelInferRequest {
    request(HEALTHY, "x", "FP32", vec![1, 64], vec![0; 256])
}

fn request(model: &str, input: &str, datatype: &str, shape: Vec<i64>, raw: Vec<u8>) -> ModelInferRequest {
    let input = InferInputTensor {
        name: input.to_owned(),
        datatype: datatype.to_owned(),
        shape,
        ..InferInputTensor::default()
    };
    ModelInferRequest {
        model_name: model.to_owned(),
        inputs: vec![input],
        raw_input_contents: vec![raw.into()],
        ..ModelInferRequest::default()
    }
}

#[derive(Clone)]
pub(crate) struct InferClient(GrpcInferenceServiceClient<Channel>);

impl InferClient {
    pub(crate) fn new(node: SocketAddr) -> Result<Self> {
        Ok(Self(GrpcInferenceServiceClient::new(channel(&node)?)))
    }

    pub(crate) async fn infer(&self, request: ModelInferRequest) -> Result<ModelInferResponse, Status> {
        let mut client = self.0.clone();
        let answer = tokio::time::timeout(HANG_LIMIT, client.model_infer(request)).await;
        answer
            .map_err(|_| Status::unknown("no answer within the limit of the test"))?
            .map(tonic::Response::into_inner)
    }

    async fn model_ready(&self, model: &str) -> Result<bool> {
        let request = ModelReadyRequest { name: model.to_owned(), version: String::new() };
        Ok(self.0.clone().model_ready(request).await?.into_inner().ready)
    }

    pub(crate) async fn server_ready(&self) -> Result<bool> {
        Ok(self.0.clone().server_ready(ServerReadyRequest {}).await?.into_inner().ready)
    }
}

/// Returns status and headers of a response over HTTP/1.1.
pub(crate) fn http(address: SocketAddr, request: &str) -> Result<(u16, String)> {
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(HANG_LIMIT))?;
    stream.write_all(request.as_bytes())?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer)?;
    let status = answer.split(' ').nth(1).context("no status")?.parse()?;
    Ok((status, answer))
}

pub(crate) fn get(address: SocketAddr, path: &str) -> Result<u16> {
    let request = format!("GET {path} HTTP/1.1\r\nhost: node\r\nconnection: close\r\n\r\n");
    Ok(http(address, &request)?.0)
}

#[tokio::test]
async fn a_run_that_hangs_is_ended_and_neither_its_model_nor_another_one_stops_answering() -> Result<()> {
    let mut cluster = TestCluster::start(&site()?, ClusterConfig::patient(), 1).await?;
    serve(&mut cluster, HANGING, "slow_loop", settings()).await?;
    serve(&mut cluster, HEALTHY, "matmul", wire::VersionSettings::default()).await?;
    let client = InferClient::new(cluster.node(0).grpc())?;

    let hanging = tokio::spawn({
        let client = client.clone();
        async move { client.infer(loop_request(FOR_EVER)).await }
    });
    let mut answered_meanwhile = 0;
    while !hanging.is_finished() {
        client.infer(healthy_request()).await.context("the healthy model")?;
        answered_meanwhile += 1;
    }
    let status = hanging.await?.expect_err("it cannot end");
    assert_eq!(status.code(), Code::Internal);
    assert!(status.message().contains("max_run_time of 500ms"), "{status}");
    assert!(answered_meanwhile > 10, "{answered_meanwhile}");

    client.infer(loop_request(1)).await.context("the instance that replaced it")?;
    assert!(client.model_ready(HANGING).await? && client.server_ready().await?);
    Ok(())
}

/// With default settings, `slow_loop` runs on the cores that receive all requests, since a row without
/// iterations is fast.
#[tokio::test]
async fn a_loop_without_end_holds_up_nobody_else_on_its_core() -> Result<()> {
    const MAX_RUN_TIME: Duration = Duration::from_secs(8);
    const PROMPT: Duration = Duration::from_secs(3);
    let config = ClusterConfig::patient().arg("--max-run-time", "8s").arg("--data-plane-threads", 2);
    let mut cluster = TestCluster::start(&site()?, config, 1).await?;
    serve(&mut cluster, HANGING, "slow_loop", wire::VersionSettings::default()).await?;
    serve(&mut cluster, HEALTHY, "matmul", wire::VersionSettings::default()).await?;
    let grpc = cluster.node(0).grpc();
    let rest = cluster.node(0).rest();

    // Connections are assigned to the cores in turn.
    let clients: Vec<InferClient> = (0..4).map(|_| InferClient::new(grpc)).collect::<Result<_>>()?;
    for client in &clients {
        client.infer(healthy_request()).await?;
    }

    let requested_at = Instant::now();
    let hanging = clients[..2].iter().cloned().map(|client| {
        tokio::spawn(async move { (client.infer(loop_request(FOR_EVER)).await, Instant::now()) })
    });
    let hanging: Vec<_> = hanging.collect();
    while !hanging.iter().all(tokio::task::JoinHandle::is_finished) {
        for client in &clients {
            let started = Instant::now();
            client.infer(healthy_request()).await.context("the healthy model")?;
            client.server_ready().await.context("whether the node is ready")?;
            ensure!(get(rest, "/v2/health/live")? == 200, "the node does not live");
            ensure!(started.elapsed() < PROMPT, "that took {:?}", started.elapsed());
        }
    }

    for hanging in hanging {
        let (outcome, answered_at) = hanging.await?;
        let status = outcome.expect_err("it cannot end");
        assert_eq!(status.code(), Code::Internal, "{status}");
        assert!(status.message().contains("max_run_time of 8s"), "{status}");
        assert!(answered_at - requested_at >= MAX_RUN_TIME, "{:?}", answered_at - requested_at);
    }

    assert!(cluster.node(0).log().contains("no longer run on the cores that receive its requests"));
    clients[0].infer(loop_request(1)).await.context("the instance that replaced it")?;
    Ok(())
}

#[tokio::test]
async fn a_push_explains_unbatched_requests_and_accepts_an_override() -> Result<()> {
    let site = site()?;
    let mut cluster = TestCluster::start(&site, ClusterConfig::patient(), 1).await?;
    let server = cluster.node(0).grpc().to_string();
    let file = test_model("offset_lookup");
    let push = ["--server", &server, "model", "push", "lookup", &file.to_string_lossy()].map(str::to_owned);
    for (further, reported) in [
        (
            ["--label", "v1"].as_slice(),
            "note: for more speed, set a max_batch above 1; without it, requests run one by one, because no trial",
        ),
        (&["--label", "v2", "--max-batch", "8"], "note: lookup v2: requests share runs because max_batch"),
    ] {
        let args: Vec<&str> = push.iter().map(String::as_str).chain(further.iter().copied()).collect();
        let (code, text) = run_to_end(&site, &args, HANG_LIMIT).await?;
        assert_eq!(code, Some(0), "{text}");
        assert!(text.contains(reported), "{text}");
    }
    Ok(())
}

#[tokio::test]
async fn a_version_that_breaks_down_again_and_again_is_left_out_until_it_works_again() -> Result<()> {
    let config = ClusterConfig::patient().arg("--health-probe-interval", "200ms");
    let mut cluster = TestCluster::start(&site()?, config, 2).await?;
    serve(&mut cluster, HANGING, "slow_loop", one_instance()).await?;
    let first = cluster.node(0).grpc();
    let second = cluster.node(1).grpc();
    let client = InferClient::new(first)?;
    let other = InferClient::new(second)?;
    let node_of = |response: &ModelInferResponse| match &response.parameters["starling_node"].parameter_choice
    {
        Some(ParameterChoice::StringParam(node)) => node.clone(),
        Some(ParameterChoice::Int64Param(node)) => node.to_string(),
        Some(ParameterChoice::Uint64Param(node)) => node.to_string(),
        other => format!("{other:?}"),
    };
    let own = node_of(&client.infer(loop_request(1)).await?);
    let others = node_of(&other.infer(loop_request(1)).await?);
    assert_ne!(own, others);

    // These are five failures in a row, before a probe can run in between.
    let hanging = (0..5).map(|_| client.infer(loop_request(FOR_EVER)));
    for outcome in join_all(hanging).await {
        let code = outcome.expect_err("it cannot end").code();
        assert!(matches!(code, Code::Internal | Code::Unavailable | Code::ResourceExhausted), "{code:?}");
    }
    wait::until("the other node to answer for it", HANG_LIMIT, || async {
        let answered_by = node_of(&client.infer(loop_request(1)).await?);
        ensure!(answered_by == others, "node {answered_by} answers");
        Ok(())
    })
    .await?;
    // While another node serves this model, both the model and the node are ready.
    assert!(client.model_ready(HANGING).await? && client.server_ready().await?);
    wait::until("it to answer itself again", HANG_LIMIT, || async {
        let answered_by = node_of(&client.infer(loop_request(1)).await?);
        ensure!(answered_by == own, "node {answered_by} answers");
        Ok(())
    })
    .await
}

#[tokio::test]
async fn a_model_whose_only_copy_does_not_work_is_not_ready_and_its_node_is() -> Result<()> {
    let config = ClusterConfig::patient().arg("--health-probe-interval", "200ms");
    let mut cluster = TestCluster::start(&site()?, config, 1).await?;
    serve(&mut cluster, HANGING, "slow_loop", one_instance()).await?;
    let grpc = cluster.node(0).grpc();
    let rest = cluster.node(0).rest();
    let metrics = cluster.node(0).metrics();
    let client = InferClient::new(grpc)?;
    assert_eq!((get(rest, "/v2/models/hanging/ready")?, get(metrics, "/readyz")?), (200, 200));

    let hanging = tokio::spawn({
        let client = client.clone();
        async move { join_all((0..5).map(|_| client.infer(loop_request(FOR_EVER)))).await }
    });
    wait::until("it to say so everywhere", HANG_LIMIT, || async {
        let requested_at = Instant::now();
        // The node still serves all its other models.
        let reported = (client.model_ready(HANGING).await?, client.server_ready().await?);
        let rest_reported = (get(rest, "/v2/models/hanging/ready")?, get(metrics, "/readyz")?);
        ensure!(requested_at.elapsed() < Duration::from_secs(5), "health took {:?}", requested_at.elapsed());
        ensure!(reported == (false, true) && rest_reported == (503, 200), "{reported:?} {rest_reported:?}");
        Ok(())
    })
    .await?;
    hanging.await?;
    wait::until("it to be ready again", HANG_LIMIT, || async {
        ensure!(client.model_ready(HANGING).await? && client.server_ready().await?, "not yet");
        ensure!(get(rest, "/v2/models/hanging/ready")? == 200 && get(metrics, "/readyz")? == 200);
        Ok(())
    })
    .await?;
    client.infer(loop_request(1)).await?;
    Ok(())
}

#[tokio::test]
async fn more_than_can_be_done_is_refused_at_once_with_advice_and_the_rest_is_answered_in_time() -> Result<()>
{
    let mut cluster = TestCluster::start(&site()?, ClusterConfig::patient(), 1).await?;
    serve(&mut cluster, HANGING, "slow_loop", wire::VersionSettings { max_run_time_ms: 0, ..settings() })
        .await?;
    let client = InferClient::new(cluster.node(0).grpc())?;

    let trips = trips_for(&client, Duration::from_millis(20)).await?;
    for _ in 0..5 {
        client.infer(loop_request(trips)).await?;
    }
    let calls = (0..300).map(|_| client.infer(loop_request(trips)));
    let mut answered = 0;
    let mut refused = 0;
    for outcome in join_all(calls).await {
        match outcome {
            Ok(_) => answered += 1,
            Err(status) if status.code() == Code::ResourceExhausted => {
                refused += 1;
                let pushback = status.metadata().get("grpc-retry-pushback-ms").context("no advice")?;
                ensure!(pushback.to_str()?.parse::<u64>()? >= 1);
                ensure!(status.message().contains(HANGING), "{status}");
            }
            Err(status) => bail!("{status}"),
        }
    }
    assert!(answered >= 10 && refused >= 100, "{answered} answered, {refused} refused");

    // A request over REST must be answered while other clients cause an overload.
    let rest = cluster.node(0).rest();
    let mut crowd = tokio::task::JoinSet::new();
    for _ in 0..60 {
        let client = client.clone();
        crowd.spawn(async move {
            loop {
                if client.infer(loop_request(trips)).await.is_err() {
                    tokio::time::sleep(Duration::from_millis(20)).await;
                }
            }
        });
    }
    let body =
        format!(r#"{{"inputs":[{{"name":"trips","datatype":"INT64","shape":[1,1],"data":[{trips}]}}]}}"#);
    let post = format!(
        "POST /v2/models/hanging/infer HTTP/1.1\r\nhost: node\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{body}",
        body.len()
    );
    let refusal = wait::until("a refusal over REST", HANG_LIMIT, || async {
        let post = post.clone();
        let (status, answer) = tokio::task::spawn_blocking(move || http(rest, &post)).await??;
        ensure!(status == 429 && answer.contains("would wait "), "{answer}");
        Ok(answer)
    })
    .await?;
    // The advice is half of the wait, in whole seconds. The message rounds the wait to a tenth of its unit.
    let wait =
        refusal.split_once("would wait ").and_then(|(_, rest)| rest.split_once(',')).context("no wait")?.0;
    let wait = match wait.strip_suffix("ms") {
        Some(millis) => millis.parse::<f64>()? / 1000.0,
        None => wait.trim_end_matches('s').parse()?,
    };
    let advice = [wait - 0.05, wait + 0.05].map(|wait| (wait / 2.0).ceil().clamp(1.0, 30.0));
    assert!(
        advice.iter().any(|seconds| refusal.contains(&format!("\r\nretry-after: {seconds}\r\n"))),
        "{refusal}"
    );
    crowd.shutdown().await;
    Ok(())
}
