//! Tests routes with a fence. When a switch is reported as done, every node must use it.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use starling_chaos::admin::Admin;
use starling_chaos::cluster::{ClusterConfig, TestCluster};
use starling_chaos::digits::{self, DigitPrediction, MODEL};
use starling_chaos::scenarios::{FAILOVER_LIMIT, SETTLE_LIMIT};
use starling_chaos::{rollouts, wait};
use starling_proto::admin::{RouteFence, WhenCutOff};
use starling_proto::inference::ModelInferRequest;
use starling_proto::inference::grpc_inference_service_client::GrpcInferenceServiceClient;
use tokio::task::JoinSet;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Status};

use crate::site;

const CALL_LIMIT: Duration = Duration::from_secs(10);
const TOTAL_PPM: u32 = 1_000_000;
const CALLERS_PER_NODE: usize = 2;

const CANARY: &str = "\
apiVersion: starling/v1
kind: Rollout
metadata: { name: try }
spec:
  model: digits
  from: v1
  to: v2
  strategy: { canary: { steps: [{ weight: 30%, pause: 0s }, { weight: 100%, pause: 0s }] } }
  gates: []
  fence: true
  interval: 200ms
";

/// Starts three nodes with two versions of each model. The first version gets all traffic.
async fn with_two_versions(config: ClusterConfig, models: &[&str]) -> Result<TestCluster> {
    let site = site()?;
    let mut cluster = TestCluster::start(&site, config, 3).await?;
    for model in models {
        for (version, file) in [("v1", site.digits_v1()), ("v2", site.digits_v2())] {
            cluster.add_version(model, version, &file, 3).await?;
        }
    }
    Ok(cluster)
}

fn image_of(cluster: &TestCluster, model: &str) -> Result<ModelInferRequest> {
    let request = digits::read(&cluster.site().models)?.remove(0).request();
    Ok(ModelInferRequest { model_name: model.to_owned(), ..request })
}

async fn connect(node: SocketAddr) -> Result<GrpcInferenceServiceClient<Channel>> {
    let channel = Endpoint::from_shared(format!("http://{node}"))?.connect().await?;
    Ok(GrpcInferenceServiceClient::new(channel))
}

async fn send_request(
    client: &mut GrpcInferenceServiceClient<Channel>,
    request: &ModelInferRequest,
) -> Result<DigitPrediction, Status> {
    let mut request = Request::new(request.clone());
    request.set_timeout(CALL_LIMIT);
    let answer = client.model_infer(request).await?.into_inner();
    DigitPrediction::read(&answer).map_err(|error| Status::internal(error.to_string()))
}

#[tokio::test]
async fn no_node_uses_older_weights_once_a_switch_is_reported_as_done() -> Result<()> {
    let mut cluster = with_two_versions(ClusterConfig::patient(), &[MODEL]).await?;
    let admin = cluster.admin()?;
    admin.set_fence(MODEL, WhenCutOff::Freeze).await?;

    // Smallest epoch that the response to a new request may have.
    let done = Arc::new(AtomicU64::new(0));
    let mut callers = JoinSet::new();
    for node in cluster.nodes().iter().flat_map(|node| [node.grpc(); CALLERS_PER_NODE]) {
        let request = image_of(&cluster, MODEL)?;
        let done = Arc::clone(&done);
        callers.spawn(async move {
            let mut client = connect(node).await?;
            loop {
                let at_least = done.load(Ordering::SeqCst);
                let answer = send_request(&mut client, &request).await?;
                ensure!(
                    answer.epoch >= at_least,
                    "{node} answered by epoch {} after {at_least} was in force",
                    answer.epoch
                );
            }
            #[expect(unreachable_code, reason = "it ends with its first wrong answer, or with the test")]
            anyhow::Ok(())
        });
    }

    let mut took = Vec::new();
    for round in 0..20 {
        let started = Instant::now();
        let version = if round % 2 == 0 { "v2" } else { "v1" };
        let switched = admin.set_route(MODEL, &[(version, TOTAL_PPM)]).await?;
        took.push(started.elapsed());
        ensure!(switched.changed, "round {round} changed nothing");
        done.store(switched.log_index, Ordering::SeqCst);
        if let Some(ended) = callers.try_join_next() {
            ended??;
        }
    }

    callers.abort_all();
    took.sort();
    println!(
        "under traffic half of the switches were proven within {:?}, all within {:?}",
        took[10], took[19]
    );
    assert_eq!((happened(&admin, "RouteFenced").await?, happened(&admin, "RouteActivated").await?), (1, 20));
    assert!(fence(&admin).await?.settled);
    Ok(())
}

/// Number of events of this kind.
async fn happened(admin: &Admin, kind: &str) -> Result<usize> {
    Ok(admin.events(1).await?.iter().filter(|event| event.kind == kind).count())
}

async fn fence(admin: &Admin) -> Result<RouteFence> {
    let route = admin.routes(MODEL).await?.into_iter().next().context("a route")?;
    route.fence.context("a fence")
}

/// Index of a node that does not lead.
async fn follower(cluster: &mut TestCluster) -> Result<usize> {
    Ok((cluster.leader(FAILOVER_LIMIT).await? + 1) % 3)
}

#[tokio::test]
async fn a_partitioned_node_obeys_each_fence_policy_and_then_catches_up() -> Result<()> {
    let policies = [
        ("frozen", WhenCutOff::Freeze),
        ("stable", WhenCutOff::StableOnly),
        ("refusing", WhenCutOff::Refuse),
    ];
    let config = ClusterConfig::patient().with_partitions();
    let mut cluster = with_two_versions(config, &policies.map(|(model, _)| model)).await?;
    for (model, when_cut_off) in policies {
        cluster.admin()?.set_fence(model, when_cut_off).await?;
        // `v1` has the largest weight, so it is the stable version.
        cluster.admin()?.set_route(model, &[("v1", 600_000), ("v2", 400_000)]).await?;
    }
    let alone = follower(&mut cluster).await?;
    let is_partitioned = cluster.node(alone).node_id().context("a node without an id")?;
    let others: Vec<usize> = (0..3).filter(|index| *index != alone).collect();
    let admin = Admin::new(&others.iter().map(|index| cluster.nodes()[*index].grpc()).collect::<Vec<_>>())?;
    cluster.network().partition(&[&[alone], &others]);

    let mut switched = 0;
    for (model, _) in policies {
        switched = admin.set_route(model, &[("v2", TOTAL_PPM)]).await?.log_index;
    }
    // From now on, the node that is partitioned must report it with every answer by the old weights.
    let mut client = connect(cluster.nodes()[alone].grpc()).await?;
    let mut frozen = BTreeSet::new();
    let mut stable = BTreeSet::new();
    for _ in 0..40 {
        let answer = send_request(&mut client, &image_of(&cluster, "frozen")?).await?;
        assert!(answer.epoch < switched && answer.is_partitioned, "{answer:?}");
        frozen.insert(answer.version);
        let answer = send_request(&mut client, &image_of(&cluster, "stable")?).await?;
        assert!(answer.is_partitioned, "{answer:?}");
        stable.insert(answer.version);
    }
    assert_eq!(frozen, ["v1", "v2"].map(str::to_owned).into());
    assert_eq!(stable, ["v1".to_owned()].into());
    let refused =
        send_request(&mut client, &image_of(&cluster, "refusing")?).await.expect_err("it is cut off");
    assert_eq!(refused.code(), Code::Unavailable);
    assert!(refused.message().starts_with("this node has had no contact with the cluster for "), "{refused}");
    assert_eq!(refused.metadata().get("grpc-retry-pushback-ms").context("advice")?, "1000");
    let events = admin.events(1).await?;
    let activated = events.iter().rfind(|event| event.kind == "RouteActivated");
    let witnesses = &activated.context("an activation")?.json;
    assert!(witnesses.contains(&format!("\"cutOff\":[{is_partitioned}]")), "{witnesses}");

    cluster.network().heal();
    wait::until("the node to follow again", SETTLE_LIMIT, || async {
        let mut client = connect(cluster.nodes()[alone].grpc()).await?;
        for (model, _) in policies {
            let answer = send_request(&mut client, &image_of(&cluster, model)?).await?;
            ensure!(answer.version == "v2" && !answer.is_partitioned, "{model}: {answer:?}");
        }
        Ok(())
    })
    .await
}

#[tokio::test]
async fn a_node_that_was_paused_learns_the_current_route_before_it_responds() -> Result<()> {
    let mut cluster = with_two_versions(ClusterConfig::patient(), &[MODEL]).await?;
    cluster.admin()?.set_fence(MODEL, WhenCutOff::Freeze).await?;
    let paused = follower(&mut cluster).await?;
    let awake: Vec<SocketAddr> =
        (0..3).filter(|index| *index != paused).map(|index| cluster.nodes()[index].grpc()).collect();
    let mut client = connect(cluster.nodes()[paused].grpc()).await?;
    let image = image_of(&cluster, MODEL)?;
    assert_eq!(send_request(&mut client, &image).await?.version, "v1");
    cluster.node(paused).pause()?;
    let switched = Admin::new(&awake)?.set_route(MODEL, &[("v2", TOTAL_PPM)]).await?.log_index;
    // The request waits in the socket until the node wakes up, when it does not know of the switch yet.
    let waiting = tokio::spawn(async move { send_request(&mut client, &image).await });
    tokio::task::yield_now().await;
    cluster.node(paused).resume()?;
    let answer = waiting.await??;
    assert_eq!((answer.version.as_str(), answer.epoch), ("v2", switched));
    Ok(())
}

#[tokio::test]
async fn a_switch_goes_on_once_when_the_leader_dies_before_it_is_in_force() -> Result<()> {
    let mut cluster = with_two_versions(ClusterConfig::patient(), &[MODEL]).await?;
    let admin = cluster.admin()?;
    admin.set_fence(MODEL, WhenCutOff::Refuse).await?;
    let leader = cluster.leader(FAILOVER_LIMIT).await?;
    let paused = (leader + 1) % 3;
    cluster.node(paused).pause()?;
    let switching = tokio::spawn({
        let admin = admin.clone();
        async move { admin.set_route(MODEL, &[("v2", TOTAL_PPM)]).await }
    });
    let awake = cluster.admin_of((leader + 2) % 3)?;
    held_up(&awake).await?;
    cluster.node(leader).kill().await?;
    cluster.node(paused).resume()?;
    let switched = switching.await??.log_index;
    for index in [paused, (leader + 2) % 3] {
        let mut client = connect(cluster.nodes()[index].grpc()).await?;
        let answer = send_request(&mut client, &image_of(&cluster, MODEL)?).await?;
        assert_eq!((answer.version.as_str(), answer.epoch), ("v2", switched));
    }
    assert_eq!(happened(&awake, "RouteActivated").await?, 1);
    Ok(())
}

#[tokio::test]
async fn an_election_is_over_before_the_strictest_fence_refuses_anybody() -> Result<()> {
    let mut cluster = with_two_versions(ClusterConfig::patient(), &[MODEL]).await?;
    cluster.admin()?.set_fence(MODEL, WhenCutOff::Refuse).await?;
    let leader = cluster.leader(FAILOVER_LIMIT).await?;
    let mut callers: JoinSet<Result<()>> = JoinSet::new();
    for index in (0..3).filter(|index| *index != leader) {
        let node = cluster.nodes()[index].grpc();
        let request = image_of(&cluster, MODEL)?;
        callers.spawn(async move {
            let mut client = connect(node).await?;
            loop {
                send_request(&mut client, &request).await?;
            }
        });
    }
    cluster.node(leader).kill().await?;
    // This write has to wait until the lease of the dead leader has ended, so it takes longer than any other.
    cluster.admin()?.set_route(MODEL, &[("v2", TOTAL_PPM)]).await?;
    if let Some(refused) = callers.try_join_next() {
        refused??;
    }
    Ok(())
}

#[tokio::test]
async fn to_go_back_waits_for_no_node_that_holds_a_switch_up() -> Result<()> {
    let mut cluster = with_two_versions(ClusterConfig::patient(), &[MODEL]).await?;
    cluster.admin()?.set_fence(MODEL, WhenCutOff::Refuse).await?;
    let paused = follower(&mut cluster).await?;
    let awake: Vec<SocketAddr> =
        (0..3).filter(|index| *index != paused).map(|index| cluster.nodes()[index].grpc()).collect();
    let admin = Admin::new(&awake)?;
    let slow = cluster.node(paused).node_id().context("a node without an id")?;
    cluster.node(paused).pause()?;
    let switching = tokio::spawn({
        let admin = admin.clone();
        async move { admin.set_route(MODEL, &[("v2", TOTAL_PPM)]).await }
    });
    held_up(&admin).await?;

    wait::until("the log to say for whom it waits", SETTLE_LIMIT, || async {
        let waits_for = fence(&admin).await?.waits_for;
        ensure!(waits_for.iter().any(|awaited| awaited.node_id == slow), "{waits_for:?}");
        Ok(())
    })
    .await?;

    let going_back = tokio::spawn({
        let admin = admin.clone();
        async move { admin.set_route(MODEL, &[("v1", TOTAL_PPM)]).await }
    });
    wait::until("nothing to be prepared", SETTLE_LIMIT, || async {
        ensure!(fence(&admin).await?.next.is_empty(), "v2 is still to come");
        Ok(())
    })
    .await?;
    let replaced = switching.await?.expect_err("it was taken back");
    assert!(replaced.to_string().contains("replaced this one"), "{replaced}");

    going_back.await??;
    assert_eq!(happened(&admin, "RouteActivated").await?, 0);
    cluster.node(paused).resume()
}

#[tokio::test]
async fn apply_returns_once_a_switch_is_proven_and_names_the_nodes_it_waits_for() -> Result<()> {
    let mut cluster = with_two_versions(ClusterConfig::patient(), &[MODEL]).await?;
    let path = cluster.folder().join("model.yaml");
    let manifest = |cluster: &TestCluster, version: &str| {
        let text = format!(
            "apiVersion: starling/v1\nkind: Model\nmetadata: {{ name: digits }}\nspec:\n  versions: {{}}\n  route: {{ {version}: 100% }}\n  fence: {{ whenCutOff: refuse }}\n"
        );
        std::fs::write(cluster.folder().join("model.yaml"), text)
    };
    manifest(&cluster, "v2")?;
    let output = rollouts::apply(&mut cluster, &path).await?;
    let fenced = "model digits: has a fence: a node that loses contact with the cluster rejects requests\nmodel digits: route is v2=100% (revision ";
    assert!(output.starts_with(fenced), "{output}");
    assert!(rollouts::apply(&mut cluster, &path).await?.contains("nothing changed"));

    // Requests go to the first node, so another one is paused.
    let paused = 1 + usize::from(cluster.leader(FAILOVER_LIMIT).await? == 1);
    let slow = cluster.node(paused).node_id().context("a node without an id")?;
    cluster.node(paused).pause()?;
    manifest(&cluster, "v1")?;
    let output = rollouts::apply(&mut cluster, &path).await?;
    assert!(output.contains("model digits: route is v1=100% (revision "), "{output}");
    assert!(
        output.contains(&format!("model digits: waits for node {slow}: it has not applied entry ")),
        "{output}"
    );
    cluster.node(paused).resume()
}

#[tokio::test]
async fn each_stage_of_a_rollout_behind_a_fence_is_settled_before_the_next() -> Result<()> {
    let mut cluster = with_two_versions(ClusterConfig::patient(), &[MODEL]).await?;
    let manifest = cluster.folder().join("rollout.yaml");
    std::fs::write(&manifest, CANARY)?;

    let mut callers = JoinSet::new();
    for node in cluster.nodes() {
        let node = node.grpc();
        let request = image_of(&cluster, MODEL)?;
        callers.spawn(async move {
            let mut client = connect(node).await?;
            while send_request(&mut client, &request).await.is_ok() {}
            anyhow::Ok(())
        });
    }

    rollouts::apply(&mut cluster, &manifest).await?;
    let happenings = rollouts::wait_until_finished(&mut cluster, "try", SETTLE_LIMIT).await?;
    assert_eq!(happenings.last().and_then(|last| last.fields.ending.as_deref()), Some("promoted"));

    let events = cluster.admin()?.events(1).await?;
    let steps: Vec<&str> = events.iter().map(|event| event.kind.as_str()).collect();
    let fenced = steps.iter().position(|kind| *kind == "RouteFenced").context("a fence")?;
    assert_eq!(
        steps[fenced..].iter().filter(|kind| **kind != "RouteDelayed").take(9).collect::<Vec<_>>(),
        [
            &"RouteFenced",
            &"RouteSettled",
            &"RolloutStarted",
            &"RouteActivated",
            &"RouteSettled",
            &"RolloutAdvanced",
            &"RouteActivated",
            &"RouteSettled",
            &"RolloutFinished",
        ]
    );
    Ok(())
}

/// Waits until new weights are prepared but not yet in force.
async fn held_up(admin: &Admin) -> Result<()> {
    wait::until("the switch to be prepared", SETTLE_LIMIT, || async {
        ensure!(!fence(admin).await?.next.is_empty(), "nothing is prepared");
        Ok(())
    })
    .await
}
