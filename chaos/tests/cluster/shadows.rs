//! Tests shadows. Differences must be counted and readable, and the live answers must stay correct whatever
//! the shadow does.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use serde_json::Value;
use starling_chaos::admin::{Admin, channel};
use starling_chaos::cluster::{ClusterConfig, START_LIMIT, TestCluster};
use starling_chaos::digits::{self, MODEL};
use starling_chaos::load::{ImageOrder, Load, LoadConfig, LoadStats};
use starling_chaos::process::run_to_end;
use starling_chaos::scenarios::{SETTLE_LIMIT, wait_for_responses};
use starling_chaos::wait::{self, HANG_LIMIT};
use starling_proto::admin as wire;
use starling_proto::inference::grpc_inference_service_client::GrpcInferenceServiceClient;

use crate::site;

const LOAD: LoadConfig =
    LoadConfig { workers_per_node: 1, pause: Duration::from_millis(3), draw: ImageOrder::InTurn };
/// Number of answers in each phase whose latencies are compared.
const MEASURED: u64 = 500;
/// Time after which a copy is abandoned. A request that waited for a copy would take this long.
const COPY_DEADLINE: Duration = Duration::from_millis(500);

fn agreement(kind: wire::agreement::Kind) -> wire::Agreement {
    wire::Agreement { kind: Some(kind) }
}

/// A shadow that gets every request. The labels and the most probable class must be equal.
fn shadow(version: &str) -> wire::RouteShadow {
    let label = wire::OutputAgreement {
        output: "output_label".to_owned(),
        agreement: Some(agreement(wire::agreement::Kind::Exact(wire::ExactAgreement {}))),
    };
    wire::RouteShadow {
        version: version.to_owned(),
        when: Vec::new(),
        portion_ppm: 1_000_000,
        comparison: Some(wire::AnswerComparison {
            outputs: vec![label],
            others: Some(agreement(wire::agreement::Kind::TopOne(wire::TopOneAgreement {}))),
        }),
    }
}

/// Sums the shadow's traffic over all epochs.
async fn counted(admin: &Admin, version: &str) -> Result<wire::ShadowTraffic> {
    let routes = admin.routes(MODEL).await?;
    let route = routes.into_iter().next().context("the model has a route")?;
    let mut all = wire::ShadowTraffic::default();
    for traffic in route.shadow_traffic.into_iter().filter(|traffic| traffic.version == version) {
        all.copies += traffic.copies;
        all.compared += traffic.compared;
        all.agreed += traffic.agreed;
        all.errors += traffic.errors;
        for (reason, copies) in traffic.dropped {
            *all.dropped.entry(reason).or_default() += copies;
        }
        all.outputs.extend(traffic.outputs);
    }
    Ok(all)
}

/// Waits until the counts are as expected.
async fn counts(
    cluster: &mut TestCluster,
    version: &str,
    what: &str,
    hold: impl Fn(&wire::ShadowTraffic) -> bool,
) -> Result<wire::ShadowTraffic> {
    let admin = cluster.admin()?;
    wait::until(what, SETTLE_LIMIT, || async {
        let found = counted(&admin, version).await?;
        ensure!(hold(&found), "{found:?}");
        Ok(found)
    })
    .await
}

#[tokio::test]
async fn the_traffic_of_a_shadow_on_all_nodes_is_compared_counted_and_reported() -> Result<()> {
    let site = site()?;
    let mut cluster = TestCluster::start(&site, ClusterConfig::patient(), 3).await?;
    cluster.serve_digits("v1", &site.digits_v1()).await?;
    let admin = cluster.admin()?;
    for (label, file) in [("same", site.digits_v1()), ("wrong", site.digits("wrong"))] {
        admin.push(MODEL, label, &file).await?;
        cluster.version_ready(MODEL, label, 3, START_LIMIT).await?;
    }
    admin.set_shadows(MODEL, vec![shadow("same"), shadow("wrong")]).await?;
    let load = Load::start(&cluster.targets(), digits::read(&site.models)?, LOAD, "all");
    let same = counts(&mut cluster, "same", "300 comparisons", |found| found.compared >= 300).await?;
    let invalid = counts(&mut cluster, "wrong", "300 comparisons", |found| found.compared >= 300).await?;
    let load_stats = load.stop().await?;

    assert_eq!((load_stats.failures(), load_stats.answered), (0, load_stats.sent), "{:?}", load_stats.failed);
    assert_eq!(load_stats.served_in("all", "v1").count, load_stats.answered, "a shadow answers nobody");
    assert_eq!((same.agreed, same.errors), (same.compared, 0), "{same:?}");
    assert!(same.outputs.iter().all(|output| output.agreed == output.compared), "{same:?}");
    assert!(invalid.agreed * 2 < invalid.compared, "{invalid:?}");
    for found in [same, invalid] {
        assert_eq!(found.copies, found.compared + found.errors + found.dropped.values().sum::<u64>());
    }

    // The command returns examples from all nodes, whichever node it asks.
    let server = cluster.nodes()[2].grpc().to_string();
    let args = ["--server", &server, "rollout", "examples", MODEL, "--version", "wrong", "-o", "json"];
    let (code, text) = run_to_end(&site, &args, HANG_LIMIT).await?;
    assert_eq!(code, Some(0), "{text}");
    let answer: Value = serde_json::from_str(&text)?;
    let examples = answer["examples"].as_array().context("examples")?;
    assert_eq!(examples.len(), 32, "{text}");
    let nodes: std::collections::BTreeSet<u64> =
        examples.iter().filter_map(|example| example["node_id"].as_u64()).collect();
    assert!(nodes.len() > 1, "{nodes:?}");
    for example in examples {
        assert_eq!((&example["live_version"], &example["shadow_version"]), (&"v1".into(), &"wrong".into()));
        let difference = &example["differences"][0];
        assert!(difference["index"].is_u64(), "{example}");
        assert_ne!(difference["live_value"], difference["shadow_value"]);
        assert!(example["inputs"][0]["values"].as_array().is_some_and(|values| !values.is_empty()));
    }
    let args = ["--server", &server, "rollout", "examples", MODEL, "--version", "same", "-o", "json"];
    let (_, text) = run_to_end(&site, &args, HANG_LIMIT).await?;
    assert_eq!(serde_json::from_str::<Value>(&text)?["examples"], Value::Array(Vec::new()));
    let args = ["--server", &server, "rollout", "examples", "nobody"];
    let (code, text) = run_to_end(&site, &args, HANG_LIMIT).await?;
    assert_eq!(code, Some(4), "{text}");

    let metrics = metrics_of(&cluster.nodes()[0].metrics().to_string()).await?;
    for series in [
        "starling_shadow_copies_total{model=\"digits\",version=\"wrong\"}",
        "starling_shadow_agreed_total{model=\"digits\",version=\"same\"}",
        "starling_shadow_duration_seconds_count{model=\"digits\",version=\"same\"}",
    ] {
        assert!(metrics.contains(series), "no {series} in\n{metrics}");
    }
    Ok(())
}

#[tokio::test]
async fn a_request_that_names_a_version_without_traffic_is_not_copied() -> Result<()> {
    let site = site()?;
    let mut cluster = TestCluster::start(&site, ClusterConfig::patient(), 1).await?;
    cluster.serve_digits("v1", &site.digits_v1()).await?;
    cluster.add_version(MODEL, "same", &site.digits_v1(), 1).await?;
    cluster.add_version(MODEL, "older", &site.digits("wrong"), 1).await?;
    cluster.admin()?.set_shadows(MODEL, vec![shadow("same")]).await?;

    // The requests for `older` are first, so their copies would be counted before the others.
    let mut client = GrpcInferenceServiceClient::new(channel(&cluster.nodes()[0].grpc())?);
    let images = digits::read(&site.models)?;
    for (version, count) in [("older", 25), ("v1", 10), ("", 10)] {
        for image in images.iter().take(count) {
            let mut request = image.request();
            request.model_version = version.to_owned();
            client.model_infer(request).await?;
        }
    }

    let finished = |found: &wire::ShadowTraffic| found.compared + found.dropped.values().sum::<u64>();
    let found = counts(&mut cluster, "same", "20 finished copies", |found| finished(found) >= 20).await?;
    assert_eq!((found.copies, found.agreed, found.errors), (20, found.compared, 0), "{found:?}");
    Ok(())
}

async fn metrics_of(address: &str) -> Result<String> {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    let mut stream = tokio::net::TcpStream::connect(address).await?;
    let request = format!("GET /metrics HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    let mut answer = String::new();
    tokio::time::timeout(HANG_LIMIT, stream.read_to_string(&mut answer)).await??;
    Ok(answer)
}

/// Settings of a version whose instance waits for more requests for longer than a copy may take, so it
/// answers none.
fn hanging() -> wire::VersionSettings {
    wire::VersionSettings {
        mode: wire::InstanceMode::Dedicated.into(),
        batching: Some(wire::BatchingSettings {
            max_batch: 65_536,
            max_queue_delay_us: 1_000_000,
            ..wire::BatchingSettings::default()
        }),
        ..wire::VersionSettings::default()
    }
}

#[tokio::test]
async fn a_shadow_that_fails_and_one_that_hangs_trouble_nobody_and_their_copies_are_counted() -> Result<()> {
    let site = site()?;
    let config = ClusterConfig::patient()
        .arg("--shadow-queue-max", 8)
        .arg("--shadow-concurrency", 4)
        .arg("--shadow-deadline", format!("{}ms", COPY_DEADLINE.as_millis()))
        .arg("--health-probe-interval", "1h");
    let mut cluster = TestCluster::start(&site, config, 1).await?;
    cluster.serve_digits("v1", &site.digits_v1()).await?;
    let admin = cluster.admin()?;
    admin.push(MODEL, "broken", &site.digits("broken")).await?;
    cluster.version_ready(MODEL, "broken", 1, START_LIMIT).await?;
    let bytes = Bytes::from(std::fs::read(site.digits_v1())?);
    admin.push_with(MODEL, "hanging", bytes, Some(hanging())).await?;
    wait::until("the version to be known", START_LIMIT, || async {
        let versions = admin.versions(MODEL).await?;
        let version = versions.iter().find(|version| version.label == "hanging").context("not yet")?;
        ensure!(version.loaded_on.len() == 1, "it is loaded nowhere");
        Ok(())
    })
    .await?;

    let load = Load::start(&cluster.targets(), digits::read(&site.models)?, LOAD, "warming up");
    wait_for_responses(&load, 100).await?;
    load.phase("alone");
    wait_for_responses(&load, MEASURED).await?;
    load.phase("beside one that fails");
    admin.set_shadows(MODEL, vec![shadow("broken")]).await?;
    let broken = counts(&mut cluster, "broken", "errors", |found| found.errors >= 50).await?;
    assert_eq!(broken.compared, 0, "{broken:?}");
    wait_for_responses(&load, MEASURED).await?;
    load.phase("beside one that hangs");
    admin.set_shadows(MODEL, vec![shadow("hanging")]).await?;
    let dropped = |found: &wire::ShadowTraffic, reason: &str, least: u64| {
        found.dropped.get(reason).is_some_and(|copies| *copies >= least)
    };
    let hanging = counts(&mut cluster, "hanging", "copies that came too late and others", |found| {
        dropped(found, "too_late", 4) && dropped(found, "queue_full", 20)
    })
    .await?;
    assert_eq!((hanging.compared, hanging.errors), (0, 0), "that nothing ran is no error: {hanging:?}");
    wait_for_responses(&load, MEASURED).await?;
    let load_stats = load.stop().await?;

    assert_eq!(load_stats.failures(), 0, "{:?}", load_stats.failed);
    assert_eq!(load_stats.retried.len(), 0, "{:?}", load_stats.retried);
    assert!(load_stats.served.keys().all(|(_, version)| version == "v1"), "a shadow answers nobody");
    let alone = p99(&load_stats, "alone")?;
    for phase in ["beside one that fails", "beside one that hangs"] {
        let with_shadow = p99(&load_stats, phase)?;
        // The limit allows for busy machines, but is far below the latency that waiting for a copy would
        // cause.
        assert!(
            with_shadow < alone * 3 + COPY_DEADLINE / 5,
            "p99 {phase} is {with_shadow:?}, alone {alone:?}"
        );
    }
    Ok(())
}

/// Latency of the only node's clients, including retries.
fn p99(load_stats: &LoadStats, phase: &str) -> Result<Duration> {
    let client_latency = load_stats
        .client_latency
        .get(&(phase.to_owned(), 0))
        .with_context(|| format!("nobody was there {phase}"))?;
    Ok(Duration::from_micros(client_latency.latency_us.value_at_quantile(0.99)))
}
