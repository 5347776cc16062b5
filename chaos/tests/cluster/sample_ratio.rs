//! Tests the sample ratio of an A/B test. As long as each arm gets its share of units the test continues, and
//! if one arm loses some, it is held.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use futures::{StreamExt, TryStreamExt};
use starling_chaos::admin::{Admin, channel};
use starling_chaos::caller::RetryingClient;
use starling_chaos::cluster::{ClusterConfig, START_LIMIT, TestCluster};
use starling_chaos::digits::{self, MODEL};
use starling_chaos::rollouts::{apply, wait_for_events};
use starling_chaos::scenarios::SETTLE_LIMIT;
use starling_chaos::wait;
use starling_proto::admin as wire;
use starling_proto::admin::rollouts_client::RolloutsClient;
use starling_proto::inference::InferParameter;
use starling_proto::inference::infer_parameter::ParameterChoice;

use crate::site;

const HOLD_LIMIT: Duration = Duration::from_secs(60);
const CONCURRENT_REQUESTS: usize = 16;
const MANIFEST: &str = "\
apiVersion: starling/v1
kind: Rollout
metadata: { name: shares }
spec:
  model: digits
  from: v1
  strategy:
    abTest: { arms: { v1: 50%, v2: 50% }, metric: conversion, decide: manual, minRewards: 1000000, maxDuration: 1h }
  interval: 200ms
";

/// A unit, with the version that the experiment has assigned to it.
struct Unit {
    key: String,
    version: String,
    bucket: u32,
}

async fn units(admin: &Admin, numbers: std::ops::Range<usize>) -> Result<Vec<Unit>> {
    let unit = |number| async move {
        let key = format!("user-{number}");
        let explained = admin.explain_key(MODEL, &key).await?;
        let drawn = explained.steps.iter().find(|step| step.kind == "arm").context("no arm was drawn")?;
        let bucket = drawn.bucket.context("an arm is drawn by a bucket")?;
        anyhow::Ok(Unit { key, version: explained.version, bucket })
    };
    futures::stream::iter(numbers.map(unit)).buffered(CONCURRENT_REQUESTS).try_collect().await
}

/// Sends a request of each unit to each of these nodes. If `is_staff` returns true, the request says so, and
/// a rule sends it to v1.
async fn send_request(
    cluster: &TestCluster,
    nodes: &[usize],
    units: &[Unit],
    is_staff: fn(&Unit) -> bool,
) -> Result<()> {
    let image = digits::read(&cluster.site().models)?.remove(0).request();
    let text =
        |text: &str| InferParameter { parameter_choice: Some(ParameterChoice::StringParam(text.to_owned())) };
    let calls = nodes.iter().map(|node| async {
        let mut caller = RetryingClient::new(cluster.targets(), *node);
        for unit in units {
            let mut request = image.clone();
            request.parameters.insert("routing_key".to_owned(), text(&unit.key));
            if is_staff(unit) {
                request.parameters.insert("group".to_owned(), text("staff"));
            }
            caller.infer(&request, |_| {}).await.map_err(|miss| anyhow!(miss.message))?;
        }
        anyhow::Ok(())
    });
    futures::future::try_join_all(calls).await?;
    Ok(())
}

async fn status(cluster: &TestCluster) -> Result<wire::Rollout> {
    let mut client = RolloutsClient::new(channel(&cluster.nodes()[0].grpc())?);
    let request = wire::GetRolloutRequest { name: "shares".to_owned(), stale: false };
    Ok(client.get_rollout(request).await?.into_inner())
}

#[tokio::test]
async fn an_arm_that_loses_units_holds_the_test_and_before_that_there_is_no_alarm() -> Result<()> {
    let site = site()?;
    let mut cluster = TestCluster::start(&site, ClusterConfig::patient(), 3).await?;
    cluster.serve_digits("v1", &site.digits_v2()).await?;
    let admin = cluster.admin()?;
    admin.push(MODEL, "v2", &site.digits_v2()).await?;
    cluster.version_ready(MODEL, "v2", 3, START_LIMIT).await?;
    admin.set_rules(MODEL, vec![staff_to("v1")]).await?;
    let manifest = cluster.folder().join("rollout.yaml");
    std::fs::write(&manifest, MANIFEST)?;
    apply(&mut cluster, &manifest).await?;
    cluster.settled(SETTLE_LIMIT).await?;

    let all = units(&admin, 0..4_000).await?;
    let (first, others) = all.split_at(1_500);
    send_request(&cluster, &[0, 1], first, |_| false).await?;
    let mut buckets: BTreeMap<&str, BTreeSet<u32>> = BTreeMap::new();
    for unit in first {
        buckets.entry(&unit.version).or_default().insert(unit.bucket);
    }
    let expected: Vec<_> = buckets.values().map(|buckets| Some(buckets.len() as u64)).collect();
    let counted = wait::until("every unit to be counted once", SETTLE_LIMIT, || async {
        let status = status(&cluster).await?;
        let units: Vec<_> = status.versions.iter().map(|version| version.units).collect();
        ensure!(units == expected, "{units:?} instead of {expected:?}");
        Ok(status)
    })
    .await?;
    assert_eq!(counted.phase(), wire::RolloutPhase::Running, "{}", counted.why);

    // A rule sends half of the second arm's units to another version.
    send_request(&cluster, &[2], others, |unit| unit.version == "v2" && unit.bucket % 2 == 0).await?;
    let happenings = wait_for_events(&mut cluster, "shares", "RolloutHeld", 1, HOLD_LIMIT).await?;
    let held = happenings.last().context("it was held")?;
    let named = |what: &str| held.fields.evidence.iter().find(|measure| measure.what == what).cloned();
    let p_value = named("sampleRatioPValue").context("the number behind it")?;
    assert!(p_value.value < 1_000 && p_value.samples > 1_500, "{held:?}");
    assert!(named("shareOfUnits").context("the shares")?.value > 500_000, "{held:?}");
    assert_eq!(status(&cluster).await?.phase(), wire::RolloutPhase::Held);
    Ok(())
}

fn staff_to(version: &str) -> wire::RouteRule {
    let is_staff = wire::RequestCondition {
        attribute: Some(wire::request_condition::Attribute::Parameter("group".to_owned())),
        test: Some(wire::request_condition::Test::Equals("staff".to_owned())),
    };
    wire::RouteRule {
        name: "staff".to_owned(),
        when: vec![is_staff],
        portion_ppm: 1_000_000,
        version: version.to_owned(),
    }
}
