//! Tests rollouts that decide automatically. Bad candidates are rolled back and good ones promoted, exactly
//! once, whichever node leads or has the traffic.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use serde_json::Value;
use starling_chaos::caller::{RetryingClient, Targets};
use starling_chaos::cluster::{ClusterConfig, START_LIMIT, TestCluster};
use starling_chaos::digits::{self, MODEL};
use starling_chaos::load::{ImageOrder, Load, LoadConfig};
use starling_chaos::rollouts::{
    apply, check_each_step_once, history, starling, starling_exit, wait_for_events, wait_until_finished,
};
use starling_chaos::scenarios::{SETTLE_LIMIT, time_without_leader, wait_for_responses};
use starling_chaos::wait::HANG_LIMIT;
use starling_chaos::{feedback, wait};

use crate::{shared_library, site};

const LOAD: LoadConfig =
    LoadConfig { workers_per_node: 2, pause: Duration::from_millis(4), draw: ImageOrder::WithReplacement };
/// The controller checks every 200 ms the counts that nodes report every second. The remaining 2 s are a
/// reserve for busy machines.
const ROLLED_BACK_WITHIN: Duration = Duration::from_millis(200 + 1_000 + 2_000);
const FAILOVER_LIMIT: Duration = Duration::from_secs(15);
const OPERATORS_FLAG: &str = "--custom-op-libraries";

/// The example of docs/reference/rollouts.md with seconds instead of minutes. Latencies on a busy machine
/// sometimes differ by more than a fifth, so the gate allows more here.
const BLUE_GREEN: &str = "\
apiVersion: starling/v1
kind: Rollout
metadata: { name: try }
spec:
  model: digits
  from: v2
  to: v3
  strategy:
    blueGreen: { validate: { shadow: 2s, minRequests: 1000 }, steps: [10, 50, 100], every: 1s, keepBlueWarm: 2s }
  gates:
    - errorRate: { max: 1% }
    - latencyP99: { maxRatio: 5 }
    - agreement: { min: 50% }
  onFailure: rollback
  onInconclusive: hold
  interval: 200ms
";

/// Starts nodes that serve v2 and have the candidate ready.
async fn serving(nodes: usize, candidate: &str) -> Result<TestCluster> {
    let site = site()?;
    let mut cluster = TestCluster::start(&site, ClusterConfig::patient(), nodes).await?;
    cluster.serve_digits("v2", &site.digits_v2()).await?;
    let file = if candidate == "v3" { site.digits_v1() } else { site.digits(candidate) };
    cluster.add_version(MODEL, candidate, &file, nodes).await?;
    Ok(cluster)
}

/// Writes the manifest of a canary from v2, with these steps and with `rest` added to its spec.
fn canary(cluster: &TestCluster, candidate: &str, steps: &str, rest: &str) -> Result<PathBuf> {
    let manifest = format!(
        "apiVersion: starling/v1\nkind: Rollout\nmetadata: {{ name: try }}\nspec:\n  model: {MODEL}\n  from: v2\n  to: {candidate}\n  strategy: {{ canary: {{ steps: [{steps}] }} }}\n  interval: 200ms\n{rest}"
    );
    let path = cluster.folder().join("rollout.yaml");
    std::fs::write(&path, manifest)?;
    Ok(path)
}

fn load_of(cluster: &TestCluster, targets: &Targets) -> Result<Load> {
    Ok(Load::start(targets, digits::read(&cluster.site().models)?, LOAD, "all"))
}

fn path_of(manifest: &Path) -> Result<&str> {
    manifest.to_str().context("a path that is no text")
}

async fn weights(cluster: &mut TestCluster) -> Result<Vec<(String, u32)>> {
    let routes = cluster.admin()?.routes(MODEL).await?;
    let weights = &routes.first().context("no route")?.weights;
    Ok(weights.iter().map(|weight| (weight.version.clone(), weight.weight_ppm)).collect())
}

#[tokio::test]
async fn a_candidate_that_fails_every_image_is_rolled_back_and_nobody_notices() -> Result<()> {
    let mut cluster = serving(3, "broken").await?;
    let load = load_of(&cluster, &cluster.targets())?;
    wait_for_responses(&load, 200).await?;
    let steps = "{ weight: 20%, pause: 30s }, { weight: 100%, pause: 30s }";
    let rest = "  retryOnStable: true\n  gates: [{ errorRate: { max: 2% } }]\n";
    let manifest = canary(&cluster, "broken", steps, rest)?;
    apply(&mut cluster, &manifest).await?;
    let happenings = wait_until_finished(&mut cluster, "try", HANG_LIMIT).await?;
    let first = happenings.first().context("a start")?;
    let last = happenings.last().context("an end")?;
    assert_eq!(last.fields.ending.as_deref(), Some("rolledBack"));

    let error_rate = last
        .fields
        .evidence
        .iter()
        .find(|measure| measure.what == "errorRate")
        .context("the number behind it")?;
    assert!(error_rate.value > 500_000 && error_rate.samples > 0, "{error_rate:?}");

    let took = Duration::from_micros(last.log_time_us - first.log_time_us);
    println!("rolled back {took:?} after the start, by log time");
    assert!(took < ROLLED_BACK_WITHIN, "{took:?}");
    assert_eq!(weights(&mut cluster).await?, [("v2".to_owned(), 1_000_000)]);

    let load_stats = load.stop().await?;
    assert_eq!(
        (load_stats.failures(), load_stats.retried.len()),
        (0, 0),
        "{:?} {:?}",
        load_stats.failed,
        load_stats.retried
    );
    Ok(())
}

#[tokio::test]
async fn without_a_second_try_only_requests_of_the_failing_candidate_fail() -> Result<()> {
    let mut cluster = serving(3, "broken").await?;
    let load = load_of(&cluster, &cluster.targets())?;
    wait_for_responses(&load, 200).await?;
    let steps = "{ weight: 20%, pause: 30s }, { weight: 100%, pause: 30s }";
    let manifest = canary(&cluster, "broken", steps, "  gates: [{ errorRate: { max: 2% } }]\n")?;
    apply(&mut cluster, &manifest).await?;
    wait_until_finished(&mut cluster, "try", HANG_LIMIT).await?;
    wait_for_responses(&load, 200).await?;
    let load_stats = load.stop().await?;
    let admin = cluster.admin()?;

    // Nodes report their counts every second.
    wait::until(
        "every failure to be counted for the candidate, and none for the other",
        SETTLE_LIMIT,
        || async {
            let routes = admin.routes(MODEL).await?;
            let of = |version: &str| {
                let cells =
                    routes.iter().flat_map(|route| &route.traffic).filter(|cell| cell.version == version);
                cells
                    .fold((0, 0), |(requests, errors), cell| (requests + cell.requests, errors + cell.errors))
            };
            let candidate = of("broken");
            let stable = of("v2");
            let failures = load_stats.failures();
            ensure!(candidate == (failures, failures) && failures > 0, "{candidate:?} of {failures}");
            ensure!(stable.0 > 0 && stable.1 == 0, "{stable:?}");
            Ok(())
        },
    )
    .await
}

#[tokio::test]
async fn a_candidate_that_is_much_slower_is_rolled_back() -> Result<()> {
    let mut cluster = serving(1, "slow").await?;
    let load = load_of(&cluster, &cluster.targets())?;
    wait_for_responses(&load, 200).await?;
    let steps = "{ weight: 30%, pause: 60s }, { weight: 100%, pause: 60s }";
    let manifest = canary(&cluster, "slow", steps, "  gates: [{ latencyP99: { maxRatio: 1.5 } }]\n")?;
    apply(&mut cluster, &manifest).await?;
    let happenings = wait_until_finished(&mut cluster, "try", HANG_LIMIT).await?;
    let last = happenings.last().context("an end")?;
    assert_eq!(last.fields.ending.as_deref(), Some("rolledBack"));
    assert!(last.fields.evidence.iter().any(|measure| measure.what.starts_with("latency")), "{last:?}");
    assert_eq!(weights(&mut cluster).await?, [("v2".to_owned(), 1_000_000)]);
    assert_eq!(load.stop().await?.failures(), 0);
    Ok(())
}

#[tokio::test]
async fn a_green_whose_copies_give_way_is_validated_and_promoted() -> Result<()> {
    let mut cluster = serving(1, "v3").await?;
    // The load is so high that copies have to wait for requests, since they take far longer.
    let busy = LoadConfig { workers_per_node: 3, pause: Duration::ZERO, draw: ImageOrder::WithReplacement };
    let load = Load::start(&cluster.targets(), digits::read(&cluster.site().models)?, busy, "all");
    wait_for_responses(&load, 200).await?;
    let manifest = cluster.folder().join("rollout.yaml");
    std::fs::write(&manifest, BLUE_GREEN)?;
    apply(&mut cluster, &manifest).await?;
    let happenings = wait_until_finished(&mut cluster, "try", HANG_LIMIT).await?;
    check_each_step_once(&happenings)?;
    let last = happenings.last().context("an end")?;
    assert_eq!(last.fields.ending.as_deref(), Some("promoted"), "{last:?}");
    assert_eq!(weights(&mut cluster).await?, [("v3".to_owned(), 1_000_000)]);
    assert_eq!(load.stop().await?.failures(), 0);
    Ok(())
}

#[tokio::test]
async fn rewards_take_a_worse_candidate_back_and_let_an_equal_one_go_on() -> Result<()> {
    let mut cluster = serving(3, "v3").await?;
    cluster.add_version(MODEL, "wrong", &cluster.site().digits("wrong"), 3).await?;
    let (rewards, received) = tokio::sync::mpsc::channel(10_000);
    let sending = tokio::spawn(feedback::send_rewards(cluster.targets(), received));
    let images = digits::read(&cluster.site().models)?;
    let load = Load::start_with_rewards(&cluster.targets(), images, LOAD, "all", Some(rewards));
    let steps = "{ weight: 50%, pause: 1s }, { weight: 100%, pause: 1s }";
    let rest = "  gates: [{ rewardDifference: { maxDrop: 0.2 } }]\n";
    for (run, (candidate, ending)) in [("wrong", "rolledBack"), ("v3", "promoted")].into_iter().enumerate() {
        let manifest = canary(&cluster, candidate, steps, rest)?;
        starling(&mut cluster, &["rollout", "start", "--again", "-f", path_of(&manifest)?]).await?;
        let happenings = wait_for_events(&mut cluster, "try", "RolloutFinished", run + 1, HANG_LIMIT).await?;
        let last = happenings.last().context("an end")?;
        assert_eq!(last.fields.ending.as_deref(), Some(ending), "{last:?}");
    }
    assert_eq!(load.stop().await?.failures(), 0);
    assert!(sending.await?? > 0);
    Ok(())
}

#[tokio::test]
async fn a_candidate_that_kills_the_node_it_runs_on_is_rolled_back_and_nobody_notices() -> Result<()> {
    let site = site()?;
    let mut cluster = TestCluster::start(&site, ClusterConfig::patient(), 2).await?;
    let folder = tempfile::tempdir()?;
    let operators = shared_library::build("crash_on_light", folder.path())?;
    // The other nodes lack this operator, so they cannot load the model.
    let victim = cluster.add(&[OPERATORS_FLAG, path_of(&operators)?]).await?;
    cluster.node(victim).ready(START_LIMIT).await?;
    cluster.settled(START_LIMIT).await?;
    cluster.serve_digits("v2", &site.digits_v2()).await?;
    cluster.admin_of(victim)?.push(MODEL, "crashing", &site.digits("crashing")).await?;
    cluster.version_ready(MODEL, "crashing", 1, START_LIMIT).await?;

    let others = (0..victim).map(|index| cluster.nodes()[index].grpc());
    let load = load_of(&cluster, &Targets::new(others.collect()))?;
    wait_for_responses(&load, 100).await?;
    let steps = "{ weight: 20%, pause: 60s }, { weight: 100%, pause: 60s }";
    let manifest = canary(&cluster, "crashing", steps, "  retryOnStable: true\n  gates: []\n")?;
    apply(&mut cluster, &manifest).await?;
    let status = cluster.node(victim).ended(SETTLE_LIMIT).await?;
    assert!(!status.success(), "the candidate has ended it");
    let happenings = wait_until_finished(&mut cluster, "try", HANG_LIMIT).await?;
    let last = happenings.last().context("an end")?;
    assert_eq!(last.fields.ending.as_deref(), Some("rolledBack"));
    assert!(
        last.fields.reason.starts_with("no live node has crashing loaded any more"),
        "{}",
        last.fields.reason
    );
    assert_eq!(weights(&mut cluster).await?, [("v2".to_owned(), 1_000_000)]);
    wait_for_responses(&load, 100).await?;
    let load_stats = load.stop().await?;
    assert_eq!(
        (load_stats.failures(), load_stats.retried.len()),
        (0, 0),
        "{:?} {:?}",
        load_stats.failed,
        load_stats.retried
    );
    Ok(())
}

/// Starts a node with a candidate that needs a custom operator, and a canary that waits.
async fn needing_an_operator(folder: &Path) -> Result<TestCluster> {
    let operators = shared_library::build("crash_on_light", folder)?;
    let mut cluster = TestCluster::empty(&site()?, ClusterConfig::patient())?;
    let node = cluster.add(&[OPERATORS_FLAG, path_of(&operators)?]).await?;
    cluster.node(node).ready(START_LIMIT).await?;
    cluster.serve_digits("v2", &cluster.site().digits_v2()).await?;
    cluster.add_version(MODEL, "crashing", &cluster.site().digits("crashing"), 1).await?;
    let manifest = canary(&cluster, "crashing", "{ weight: 100%, pause: 1h }", "  gates: []\n")?;
    apply(&mut cluster, &manifest).await?;
    Ok(cluster)
}

#[tokio::test]
async fn a_candidate_that_cannot_be_loaded_again_is_rolled_back_with_the_reason() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let mut cluster = needing_an_operator(folder.path()).await?;
    let mut spec = cluster.node(0).spec().clone();
    let index = spec.args.iter().position(|arg| arg == OPERATORS_FLAG).context("the flag")?;
    spec.args.drain(index..index + 2);
    cluster.node(0).terminate(SETTLE_LIMIT).await?;
    cluster.start_as(0, spec).await?;
    let happenings = wait_until_finished(&mut cluster, "try", HANG_LIMIT).await?;
    let last = happenings.last().context("an end")?;
    assert_eq!(last.fields.ending.as_deref(), Some("rolledBack"));
    assert!(last.fields.reason.contains("CrashOnLight"), "the operator is named: {}", last.fields.reason);
    assert_eq!(weights(&mut cluster).await?, [("v2".to_owned(), 1_000_000)]);
    Ok(())
}

#[tokio::test]
async fn a_candidate_that_is_slow_to_load_again_is_waited_for() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let mut cluster = needing_an_operator(folder.path()).await?;
    let mut spec = cluster.node(0).spec().clone();
    // A version that no node has or is loading is rolled back after 3 s.
    spec.env.push(("SECONDS_TO_CREATE".to_owned(), "8".into()));
    cluster.node(0).terminate(SETTLE_LIMIT).await?;
    cluster.start_as(0, spec).await?;
    cluster.version_ready(MODEL, "crashing", 1, START_LIMIT).await?;
    let happenings = history(&cluster.admin()?, "try").await?;
    assert_eq!(happenings.len(), 1, "it goes on as if nothing had been: {happenings:?}");
    assert_eq!(weights(&mut cluster).await?, [("crashing".to_owned(), 1_000_000)]);
    Ok(())
}

#[tokio::test]
async fn a_rollout_without_traffic_waits_with_a_reason_and_continues_when_traffic_arrives() -> Result<()> {
    let mut cluster = serving(1, "v3").await?;
    let steps = "{ weight: 50%, pause: 500ms }, { weight: 100%, pause: 500ms }";
    let rest = "  gates: [{ errorRate: { max: 5%, minSamples: 100 } }]\n  inconclusiveAfter: 1h\n";
    let manifest = canary(&cluster, "v3", steps, rest)?;
    apply(&mut cluster, &manifest).await?;
    let text = wait::until("the rollout to say what it waits for", SETTLE_LIMIT, || async {
        let server = cluster.nodes()[0].grpc().to_string();
        let words = ["--server", &server, "rollout", "status", "try", "-o", "json"];
        let site = cluster.site();
        let (code, text) = starling_chaos::process::run_to_end(site, &words, SETTLE_LIMIT).await?;
        ensure!(code == Some(0) && text.contains("waits_for") && text.contains("100"), "{code:?} {text}");
        Ok(text)
    })
    .await?;
    let status: Value = serde_json::from_str(&text)?;
    assert_eq!(status["name"], "try", "{text}");
    // Requests of a tester who names the candidate do not count as traffic.
    let mut tester = RetryingClient::new(cluster.targets(), 0);
    let mut pinned = digits::read(&cluster.site().models)?.remove(0).request();
    pinned.model_version = "v3".to_owned();
    for _ in 0..150 {
        tester.infer(&pinned, |_| {}).await.map_err(|miss| anyhow!(miss.message))?;
    }
    let admin = cluster.admin()?;
    let started_us = history(&admin, "try").await?.first().context("it has started")?.log_time_us;
    wait::until("log time to pass the pauses of all its steps by far", SETTLE_LIMIT, || async {
        admin.verify().await?;
        let now_us = admin.events(0).await?.last().context("an event")?.log_time_us;
        ensure!(now_us > started_us + 4_000_000, "{now_us} is {} after the start", now_us - started_us);
        Ok(())
    })
    .await?;
    let happenings = history(&admin, "try").await?;
    assert_eq!(happenings.len(), 1, "silence promotes nobody: {happenings:?}");

    let load = load_of(&cluster, &cluster.targets())?;
    let happenings = wait_until_finished(&mut cluster, "try", HANG_LIMIT).await?;
    check_each_step_once(&happenings)?;
    assert_eq!(happenings.last().context("an end")?.fields.ending.as_deref(), Some("promoted"));
    assert_eq!(load.stop().await?.failures(), 0);
    Ok(())
}

#[tokio::test]
async fn a_leader_that_is_killed_again_and_again_takes_each_step_once_and_none_too_early() -> Result<()> {
    let mut cluster = serving(3, "v3").await?;
    let load = load_of(&cluster, &cluster.targets())?;
    let weights_percent = [5, 10, 20, 40, 60, 80, 100];
    let steps: Vec<String> =
        weights_percent.iter().map(|weight| format!("{{ weight: {weight}%, pause: 2s }}")).collect();
    let rest = "  gates: [{ errorRate: { max: 20% } }]\n";
    let manifest = canary(&cluster, "v3", &steps.join(", "), rest)?;
    apply(&mut cluster, &manifest).await?;

    for kill in 1..=3 {
        wait_for_events(&mut cluster, "try", "RolloutAdvanced", kill, HANG_LIMIT).await?;
        let leader = cluster.leader(FAILOVER_LIMIT).await?;
        let gone = cluster.node(leader).node_id().context("a leader without an id")?;
        cluster.node(leader).kill().await?;
        let others = cluster.running();
        time_without_leader(&cluster, &others, gone, std::time::Instant::now()).await?;
        cluster.restart(leader).await?;
    }

    let happenings = wait_until_finished(&mut cluster, "try", HANG_LIMIT).await?;
    check_each_step_once(&happenings)?;
    assert_eq!(happenings.last().context("an end")?.fields.ending.as_deref(), Some("promoted"));

    let steps = happenings.iter().filter(|step| step.kind != "RolloutPaused");
    let times: Vec<u64> = steps.map(|step| step.log_time_us).collect();
    for pair in times.windows(2) {
        assert!(pair[1] - pair[0] >= 2_000_000, "a step was hurried: {times:?}");
    }

    cluster.settled(SETTLE_LIMIT).await?;
    assert!(cluster.admin()?.verify().await?.equal);
    assert_eq!(load.stop().await?.failures(), 0);
    Ok(())
}

#[tokio::test]
async fn traffic_that_reaches_followers_only_decides_as_well() -> Result<()> {
    let mut cluster = serving(3, "broken").await?;
    let leader = cluster.leader(FAILOVER_LIMIT).await?;
    let followers = (0..3).filter(|index| *index != leader).map(|index| cluster.nodes()[index].grpc());
    let load = load_of(&cluster, &Targets::new(followers.collect()))?;
    wait_for_responses(&load, 100).await?;
    let steps = "{ weight: 50%, pause: 60s }, { weight: 100%, pause: 60s }";
    let rest = "  retryOnStable: true\n  gates: [{ errorRate: { max: 5% } }]\n";
    let manifest = canary(&cluster, "broken", steps, rest)?;
    apply(&mut cluster, &manifest).await?;
    let happenings = wait_until_finished(&mut cluster, "try", HANG_LIMIT).await?;
    assert_eq!(happenings.last().context("an end")?.fields.ending.as_deref(), Some("rolledBack"));
    assert_eq!(load.stop().await?.failures(), 0);
    Ok(())
}

#[tokio::test]
async fn a_route_has_one_owner_and_goes_back_to_what_was_before() -> Result<()> {
    let mut cluster = serving(1, "v3").await?;
    let steps = "{ weight: 50%, pause: untilApproved }, { weight: 100%, pause: 0s }";
    let manifest = canary(&cluster, "v3", steps, "")?;
    apply(&mut cluster, &manifest).await?;
    let (code, text) = starling_exit(&mut cluster, &["route", "set", MODEL, "v3=100"]).await?;
    assert_ne!(code, Some(0));
    assert!(text.contains("belong to rollout 'try'"), "{text}");

    starling(&mut cluster, &["rollout", "promote", "try", "--full"]).await?;
    let load = load_of(&cluster, &cluster.targets())?;
    wait_until_finished(&mut cluster, "try", HANG_LIMIT).await?;
    assert_eq!(load.stop().await?.failures(), 0);
    assert_eq!(weights(&mut cluster).await?, [("v3".to_owned(), 1_000_000)]);
    let again = apply(&mut cluster, &manifest).await?;
    assert!(again.contains("--again"), "{again}");
    assert_eq!(weights(&mut cluster).await?, [("v3".to_owned(), 1_000_000)]);

    starling(&mut cluster, &["rollout", "undo", "try"]).await?;
    assert_eq!(weights(&mut cluster).await?, [("v2".to_owned(), 1_000_000)]);
    let (code, text) = starling_exit(&mut cluster, &["rollout", "undo", "tyr"]).await?;
    assert_ne!(code, Some(0));
    assert!(text.contains("rollout 'tyr' is not found"), "{text}");
    Ok(())
}
