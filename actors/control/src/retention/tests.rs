use serde_json::{Value, json};
use starling_domain::codec::FEATURE_LEVEL_SUPPORTED;
use starling_domain::models::VersionSettings;
use starling_domain::resources::Expected;
use starling_domain::{
    ArtifactDigest, Command, LogIndex, ModelCommand, Ordinal, ResourceCommand, RolloutCommand,
};
use starling_jobs::Job;
use starling_jobs::run::{Run, RunStage, run_name, set_detail};
use starling_resources::{Document, KindInfo};

use super::VersionRetention;
use super::needs::{Uses, old_versions};
use crate::automations::Automation;
use crate::test_states::{TestState, canary};

const KINDS: &[KindInfo] = &[KindInfo::new::<Automation>(), KindInfo::new::<Job>()];

/// Versions v1 to v8, of which v8 has replaced v1 in the route.
fn eight_versions() -> TestState {
    let mut cluster = TestState::with_ready_versions("m", 8);
    cluster.route("m", &[("v8", 1_000_000)]);
    cluster.raise(FEATURE_LEVEL_SUPPORTED.get());
    cluster
}

fn put(cluster: &mut TestState, kind: &str, spec: &Value, detail: Option<Value>) {
    let document =
        json!({ "apiVersion": "starling/v1", "kind": kind, "metadata": { "name": "nightly" }, "spec": spec });
    let Document { key, text, .. } = Document::read(document, KINDS).unwrap();
    let put = ResourceCommand::Put {
        key: key.clone(),
        document: text,
        needs: FEATURE_LEVEL_SUPPORTED,
        expected: Expected::Anything,
    };
    cluster.apply(Command::Resource(put));
    let resource = cluster.state.resources.get(&key).unwrap();
    let details =
        Vec::from_iter(detail.map(|run| set_detail(resource, run_name("1"), LogIndex::default(), &run)));
    if !details.is_empty() {
        cluster.apply(Command::Resource(ResourceCommand::SetDetails { details }));
    }
}

/// Deletes what may be deleted, and returns why the other old versions stay.
fn prune_with(cluster: &mut TestState, listed: &[&str], loaded: &[u64]) -> Vec<String> {
    let rule = VersionRetention { keep: 2, listed: listed.iter().map(ToString::to_string).collect() };
    loop {
        let state = cluster.state.clone();
        let uses = Uses::from_state(&cluster.state);
        let is_loaded = |ordinal: Ordinal| loaded.contains(&ordinal.get());
        let old =
            Vec::from_iter(old_versions(&state, state.models.get("m").unwrap(), &rule, &uses, is_loaded));
        match old.iter().find(|(_, need)| need.is_none()) {
            Some((version, _)) => cluster.delete_version("m", version.ordinal),
            None => {
                return old
                    .into_iter()
                    .map(|(version, need)| format!("{} {}", version.label, need.unwrap()))
                    .collect();
            }
        }
    }
}

fn prune(cluster: &mut TestState) -> Vec<String> {
    prune_with(cluster, &[], &[])
}

#[test]
fn only_the_newest_versions_stay_if_nothing_needs_the_others() {
    let mut cluster = eight_versions();
    assert_eq!(prune(&mut cluster), [""; 0]);
    let left = cluster.state.models.get("m").unwrap().versions.keys().map(|ordinal| ordinal.get());
    assert_eq!(Vec::from_iter(left), [7, 8]);
}

#[test]
fn a_route_and_the_version_before_it_stay() {
    let mut cluster = eight_versions();
    for label in ["v1", "v2", "v3"] {
        cluster.route("m", &[(label, 1_000_000)]);
    }
    assert_eq!(prune(&mut cluster), ["v2 needed for a rollback", "v3 in the route"]);
}

#[test]
fn a_rollout_keeps_its_versions_and_can_still_be_undone() {
    let mut cluster = eight_versions();
    cluster.route("m", &[("v2", 1_000_000)]);
    cluster.start_rollout("trial", canary("m", "v2", "v4", 100_000));
    let stay = Vec::from_iter(prune(&mut cluster).into_iter().map(|reason| reason[..2].to_owned()));
    assert_eq!(stay, ["v2", "v4"]);
    let name = || "trial".parse().unwrap();
    // The first promotion begins the last stage, and the second ends it.
    for _ in 0..2 {
        cluster.apply(Command::Rollout(RolloutCommand::Promote { name: name(), full: true, winner: None }));
    }
    assert_eq!(prune(&mut cluster), ["v2 needed for a rollback", "v4 in the route"]);
    cluster.apply(Command::Rollout(RolloutCommand::Undo { name: name() }));
    assert_eq!(cluster.state.routes.get("m").unwrap().weights[0].0, Ordinal::new(2));
}

#[test]
fn a_job_keeps_the_version_that_it_pins_and_that_of_a_run_which_may_go_on() {
    let job = json!({ "model": "m", "version": "2", "from": "/lake/in", "to": "/lake/out/" });
    for (state, keeps) in [(RunStage::Scoring, true), (RunStage::Failed, true), (RunStage::Done, false)] {
        let mut cluster = eight_versions();
        put(
            &mut cluster,
            "Job",
            &job,
            Some(json!(Run { state, version: "v4".to_owned(), ..Run::default() })),
        );
        let expected = ["v2 used by job nightly", "v4 used by job nightly"];
        assert_eq!(prune(&mut cluster), expected[..if keeps { 2 } else { 1 }], "{state:?}");
    }
}

#[test]
fn a_stream_keeps_the_version_that_it_pins() {
    let mut cluster = eight_versions();
    let stream = json!({ "model": "m", "version": "v3", "from": "kafka://broker:9092/in", "to": "kafka://broker:9092/out" });
    put(&mut cluster, "Job", &stream, None);
    assert_eq!(prune(&mut cluster), ["v3 used by job nightly"]);
}

#[test]
fn an_automation_keeps_the_version_of_its_newest_run() {
    let mut cluster = eight_versions();
    let automation = json!({ "when": { "alert": "drift" }, "do": { "push": { "model": "m", "from": "mlflow:m@champion" } } });
    let run = json!({ "state": "done", "cause": "", "began": "", "after": 0, "version": "v5" });
    put(&mut cluster, "Automation", &automation, Some(run));
    assert_eq!(prune(&mut cluster), ["v5 used by automation nightly"]);
}

#[test]
fn versions_that_are_listed_or_loaded_stay() {
    assert_eq!(prune_with(&mut eight_versions(), &["v1"], &[6]), ["v1 in the manifest", "v6 loaded"]);
}

#[test]
fn one_version_stays_for_a_field_that_newer_ones_have_dropped() {
    let mut cluster = eight_versions();
    let mut signature = cluster.state.models.get("m").unwrap().versions[&Ordinal::new(1)].signature.clone();
    let mut extra = signature.inputs[0].clone();
    extra.name = "dropped".to_owned();
    signature.inputs.push(extra);
    for ordinal in [9, 10].map(Ordinal::new) {
        cluster.apply(Command::Model(ModelCommand::RegisterVersion {
            packages: None,
            contract: None,
            json_outputs: Box::default(),
            column_order: Box::default(),
            input_forms: Box::default(),
            provenance: None,
            is_detector: false,
            model: "m".parse().unwrap(),
            label: None,
            digest: ArtifactDigest::new([8; 32]),
            size_bytes: 1,
            signature: signature.clone(),
            settings: VersionSettings::default(),
        }));
        cluster.ready("m", ordinal);
    }
    cluster.register("m");
    cluster.register("m");
    assert_eq!(prune(&mut cluster), ["v8 in the route", "v10 the last one that takes 'dropped'"]);
}
