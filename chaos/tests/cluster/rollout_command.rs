//! Tests `starling apply` and `starling rollout` on a real node: their output, their refusals, and the exit
//! codes that pipelines rely on.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::Value;
use starling_chaos::cluster::{ClusterConfig, TestCluster};
use starling_chaos::digits::{self, MODEL};
use starling_chaos::load::{ImageOrder, Load, LoadConfig};
use starling_chaos::rollouts::{manifest, starling_exit};
use starling_chaos::wait::HANG_LIMIT;
use starling_proto::admin::rollouts_client::RolloutsClient;
use starling_proto::admin::{GetRolloutRequest, RolloutPhase};
use tempfile::TempDir;

use crate::site;

/// A node with two versions, the first of which has the whole route, and a folder for manifests.
struct Scene {
    cluster: TestCluster,
    folder: TempDir,
}

impl Scene {
    async fn set() -> Result<Self> {
        let site = site()?;
        let mut cluster = TestCluster::start(&site, ClusterConfig::patient(), 1).await?;
        cluster.serve_digits("v1", &site.digits_v1()).await?;
        cluster.add_version(MODEL, "v2", &site.digits_v2(), 1).await?;
        Ok(Self { cluster, folder: tempfile::tempdir()? })
    }

    fn manifest(&self, name: &str, spec: &str) -> Result<PathBuf> {
        let path = self.folder.path().join(format!("{name}.yaml"));
        std::fs::copy(manifest(&self.cluster, name, spec)?, &path)?;
        Ok(path)
    }

    /// Writes a `Model` that routes all traffic to the first version.
    fn model_manifest(&self) -> Result<PathBuf> {
        let file = self.cluster.site().digits_v1();
        let model = format!(
            "apiVersion: starling/v1\nkind: Model\nmetadata: {{ name: digits }}\nspec:\n  versions: {{ v1: {{ artifact: {} }} }}\n  route: {{ v1: 100% }}\n",
            text(&file)
        );
        let path = self.folder.path().join("model.yaml");
        std::fs::write(&path, model)?;
        Ok(path)
    }

    /// Moderate traffic, until it is stopped.
    fn load(&self) -> Result<Load> {
        let config =
            LoadConfig { workers_per_node: 1, pause: Duration::from_millis(20), draw: ImageOrder::InTurn };
        Ok(Load::start(&self.cluster.targets(), digits::read(&self.cluster.site().models)?, config, "all"))
    }

    /// Runs a command that must exit with this code, and whose output must contain `part`.
    async fn expect_output(&mut self, words: &[&str], code: i32, part: &str) -> Result<String> {
        let (found, text) = starling_exit(&mut self.cluster, words).await?;
        ensure!(found == Some(code), "starling {} exited with {found:?}: {text}", words.join(" "));
        ensure!(text.contains(part), "starling {} does not say '{part}': {text}", words.join(" "));
        Ok(text)
    }

    async fn status(&mut self, name: &str) -> Result<Value> {
        let text = self.expect_output(&["rollout", "status", name, "-o", "json"], 0, "{").await?;
        Ok(serde_json::from_str(&text)?)
    }

    async fn stage(&mut self, name: &str, stage: u64) -> Result<Value> {
        let deadline = tokio::time::Instant::now() + HANG_LIMIT;
        loop {
            let status = self.status(name).await?;
            if status["stage"] == stage {
                return Ok(status);
            }
            ensure!(tokio::time::Instant::now() < deadline, "it is not in stage {stage}: {status}");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }
}

fn text(path: &Path) -> &str {
    path.to_str().unwrap_or_default()
}

#[tokio::test]
async fn a_canary_is_steered_by_hand_from_its_start_to_its_undoing() -> Result<()> {
    let mut scene = Scene::set().await?;
    let steps = "[{ weight: 10%, pause: untilApproved }, { weight: 100%, pause: 1h }]";
    let spec = format!("to: v2, strategy: {{ canary: {{ steps: {steps} }} }}, gates: [], interval: 200ms");
    let manifest = scene.manifest("byhand", &spec)?;
    let apply = ["apply", "-f", text(&manifest)];

    scene
        .expect_output(
            &["apply", "--dry-run", "-f", text(&manifest)],
            0,
            "rollout byhand of model digits would go through 2 stages",
        )
        .await?;
    scene.expect_output(&["rollout", "status", "byhand"], 4, "rollout 'byhand' is not found").await?;
    scene.expect_output(&apply, 0, "rollout byhand: started (log index ").await?;
    scene.expect_output(&apply, 0, "rollout byhand: nothing changed, it is under way").await?;

    let owned = "the weights of model 'digits' belong to rollout 'byhand' until it is over";
    scene.expect_output(&["route", "set", "digits", "v2=100"], 5, owned).await?;
    let second = scene.manifest("second", &spec)?;
    scene.expect_output(&["apply", "-f", text(&second)], 5, owned).await?;
    scene.expect_output(&["get", "routes"], 0, "rollout byhand").await?;
    let status = scene.status("byhand").await?;
    assert_eq!(status["phase"], "running");
    assert_eq!(status["weights"][1], serde_json::json!({ "version": "v2", "weight_ppm": 100_000 }));

    scene.expect_output(&["rollout", "pause", "byhand"], 0, "rollout byhand is paused").await?;
    scene
        .expect_output(
            &["rollout", "status", "byhand", "--wait"],
            8,
            "rollout byhand is paused: paused by local",
        )
        .await?;
    scene.expect_output(&["rollout", "resume", "byhand"], 0, "rollout byhand is resumed").await?;
    let waiting = ["rollout", "status", "byhand", "--wait", "--timeout", "1s"];
    scene.expect_output(&waiting, 6, "rollout byhand still runs: waits for approval").await?;

    // Without gates, the leader may end the stage before the command reads it. The history below has the approval.
    scene.expect_output(&["rollout", "promote", "byhand"], 0, "(log index ").await?;
    scene.stage("byhand", 1).await?;
    let over = "rollout byhand has finished: the candidate gets all traffic";
    scene.expect_output(&["rollout", "promote", "byhand"], 0, over).await?;
    scene
        .expect_output(
            &["rollout", "status", "byhand", "--wait"],
            0,
            "canary of digits, v1 -> v2, promoted, stage 2 of 2",
        )
        .await?;
    scene.expect_output(&["rollout", "watch", "byhand"], 0, "promoted, stage 2 of 2 (shift)").await?;
    scene
        .expect_output(
            &apply,
            0,
            "nothing changed, it has finished (promoted); to run it again, rename it or use `starling rollout start -f FILE --again`",
        )
        .await?;
    let ran = "nothing would change, it has finished (promoted)";
    scene.expect_output(&["apply", "--dry-run", "-f", text(&manifest)], 0, ran).await?;
    scene.expect_output(&["rollout", "pause", "byhand"], 5, "rollout 'byhand' is over").await?;

    scene
        .expect_output(
            &["rollout", "undo", "byhand"],
            0,
            "rollout byhand undone: the previous traffic split is restored",
        )
        .await?;
    scene.expect_output(&["rollout", "status", "byhand", "--wait"], 7, "rollout byhand was undone").await?;
    let history = scene.expect_output(&["rollout", "history", "byhand"], 0, "started").await?;
    let events: Vec<&str> = history
        .lines()
        .skip(1)
        .filter_map(|line| line.split("  ").map(str::trim).filter(|cell| !cell.is_empty()).nth(3))
        .collect();
    assert_eq!(events, ["started", "paused", "resumed", "approved", "stage 2", "promoted", "undone"]);

    scene
        .expect_output(&["rollout", "start", "byhand", "--again"], 0, "rollout byhand started again")
        .await?;
    scene
        .expect_output(&["rollout", "abort", "byhand", "--why", "seen enough"], 0, "rollout byhand aborted")
        .await?;
    scene
        .expect_output(
            &["rollout", "status", "byhand", "--wait"],
            7,
            "rollout byhand was aborted: seen enough",
        )
        .await?;
    scene.expect_output(&["rollout", "list"], 0, "aborted").await?;
    Ok(())
}

#[tokio::test]
async fn a_canary_without_gates_goes_to_its_end_by_itself_once_it_has_traffic() -> Result<()> {
    let mut scene = Scene::set().await?;
    let steps = "[{ weight: 50%, pause: 1s }, { weight: 100%, pause: 1s }]";
    let spec = format!("to: v2, strategy: {{ canary: {{ steps: {steps} }} }}, gates: [], interval: 200ms");
    let manifest = scene.manifest("alone", &spec)?;
    scene.expect_output(&["rollout", "start", "-f", text(&manifest)], 0, "rollout alone: started").await?;
    let unanswered = "waits for 0 of 1 requests answered by the candidate";
    scene.expect_output(&["rollout", "status", "alone", "--wait", "--timeout", "3s"], 6, unanswered).await?;
    let load = scene.load()?;
    scene.expect_output(&["rollout", "status", "alone", "--wait", "--timeout", "30s"], 0, "promoted").await?;
    assert_eq!(load.stop().await?.failures(), 0);
    let routes = scene.cluster.admin()?.routes(MODEL).await?;
    assert_eq!(routes[0].weights[0].version, "v2");
    scene.expect_output(&["rollout", "history", "alone"], 0, "stage 1 is over and has no gates").await?;
    Ok(())
}

#[tokio::test]
async fn a_rollout_that_is_polled_constantly_advances_and_responds() -> Result<()> {
    let mut scene = Scene::set().await?;
    let steps = "[{ weight: 30%, pause: 2s }, { weight: 60%, pause: 2s }, { weight: 100%, pause: 2s }]";
    let spec = format!("to: v2, strategy: {{ canary: {{ steps: {steps} }} }}, gates: [], interval: 100ms");
    let manifest = scene.manifest("asked", &spec)?;
    scene.expect_output(&["rollout", "start", "-f", text(&manifest)], 0, "rollout asked: started").await?;
    let load = scene.load()?;
    let channel = starling_chaos::admin::channel(&scene.cluster.nodes()[0].grpc())?;
    let askers: Vec<_> = (0..8)
        .map(|_| {
            let mut client = RolloutsClient::new(channel.clone());
            tokio::spawn(async move {
                loop {
                    let request = GetRolloutRequest { name: "asked".to_owned(), stale: false };
                    let answer = tokio::time::timeout(HANG_LIMIT, client.get_rollout(request)).await??;
                    if answer.into_inner().phase() == RolloutPhase::Finished {
                        return anyhow::Ok(());
                    }
                }
            })
        })
        .collect();
    for caller in askers {
        caller.await??;
    }
    scene.expect_output(&["rollout", "status", "asked", "--wait"], 0, "promoted").await?;
    assert_eq!(load.stop().await?.failures(), 0);
    Ok(())
}

#[tokio::test]
async fn arms_of_a_bandit_are_set_and_its_winner_is_named() -> Result<()> {
    let mut scene = Scene::set().await?;
    let spec = "strategy: { bandit: { arms: { v1: 50%, v2: 50% }, policy: { thompson: {} } } }, gates: []";
    let manifest = scene.manifest("arms", spec)?;
    scene.expect_output(&["apply", "-f", text(&manifest)], 0, "rollout arms: started").await?;
    let set = ["rollout", "arms", "set", "arms", "v1=80%", "v2=20%"];
    scene.expect_output(&set, 0, "rollout arms has the arms v1=80% v2=20%").await?;
    scene.expect_output(&set, 0, "rollout arms already had the arms v1=80% v2=20%").await?;

    scene
        .expect_output(
            &["rollout", "arms", "set", "arms", "v1=80%", "v2=10%"],
            5,
            "arms: weights sum to 90.0000 % instead of 100 %",
        )
        .await?;

    let before_it_started = ["rollout", "drop-learning", "arms", "--from", "3h ago", "--to", "2h ago"];
    scene.expect_output(&before_it_started, 0, "rollout arms has no rewards of ").await?;
    let drop = ["rollout", "drop-learning", "arms", "--from", "1h ago", "--to", "now"];
    scene.expect_output(&drop, 0, "rollout arms has discarded the rewards of ").await?;

    scene
        .expect_output(
            &["rollout", "promote", "arms"],
            5,
            "say which version gets everything with `--winner VERSION`",
        )
        .await?;

    scene
        .expect_output(
            &["rollout", "promote", "arms", "--winner", "v2"],
            0,
            "rollout arms has finished: v2 gets all traffic",
        )
        .await?;

    scene
        .expect_output(&["rollout", "status", "arms", "--wait"], 0, "bandit of digits, v1 | v2, promoted")
        .await?;
    Ok(())
}

#[tokio::test]
async fn plans_that_cannot_be_carried_out_are_refused_with_the_fields_path() -> Result<()> {
    let mut scene = Scene::set().await?;
    let cases = [
        ("to: v2, strategy: { canry: {} }", 2, "spec.strategy: 'canry' is not known"),
        (
            "to: v2, strategy: { canary: { steps: [{ weight: 100% }] } }, gates: [{ f1: {} }]",
            2,
            "spec.gates[0]: 'f1' is not known",
        ),
        (
            "to: v2, strategy: { canary: { steps: [{ weight: 100% }] } }, gates: [{ agreement: { min: 98% } }]",
            5,
            "spec.gates[0]: strategy canary has no shadow to look at",
        ),
        (
            "to: v2, strategy: { canary: { steps: [{ weight: 50% }] } }",
            5,
            "spec.strategy.canary.steps: steps must grow from one to the next and end with 100 %",
        ),
        ("to: v1, strategy: { shadow: {} }", 5, "spec.to: version 'v1' is the stable one already"),
        (
            "strategy: { abTest: { arms: { v1: 50%, v2: 40% } } }",
            5,
            "spec.strategy.abTest.arms: weights sum to 90.0000 % instead of 100 %",
        ),
        (
            "to: v2, strategy: { shadow: {} }, gates: [{ latencyP99: { maxRatio: 2 } }]",
            5,
            "spec.gates[0]: mirrored requests have a lower priority",
        ),
        (
            "to: v2, strategy: { shadow: { comparison: { outputs: { label: exact } } } }",
            5,
            "spec.strategy.shadow.comparison.outputs: version 'v1' has no output 'label'; it has output_label, output_probability",
        ),
        (
            "strategy: { bandit: { arms: { v1: 50%, v2: 50% }, reward: { conversion: {}, labels: { click: 3 } } } }",
            5,
            "spec.strategy.bandit.reward.labels.click: counts for 3, which is not a valid reward here",
        ),
        (
            "strategy: { bandit: { arms: { v1: 50%, v2: 50% }, floor: 60% } }",
            5,
            "spec.strategy.bandit.floor: is 60% and must be from 0% to 50%",
        ),
        (
            "retryOnStable: true, gates: [], strategy: { bandit: { arms: { v1: 50%, v2: 50% } } }",
            5,
            "spec.retryOnStable: if an arm fails, the stable version serves the request",
        ),
        ("to: v9, strategy: { shadow: {} }", 4, "spec.to: model 'digits' has no version 'v9'"),
    ];

    for (spec, code, part) in cases {
        let manifest = scene.manifest("wrong", spec)?;
        scene.expect_output(&["apply", "-f", text(&manifest)], code, part).await?;
        scene.expect_output(&["rollout", "start", "-f", text(&manifest)], code, part).await?;
    }

    scene.expect_output(&["rollout", "list"], 0, "ROLLOUT").await?;
    Ok(())
}

#[tokio::test]
async fn a_folder_with_a_model_and_its_rollout_can_be_applied_again_and_again() -> Result<()> {
    let mut scene = Scene::set().await?;
    let model = scene.model_manifest()?;
    let steps = "[{ weight: 50%, pause: untilApproved }, { weight: 100%, pause: 1h }]";
    let spec = format!("to: v2, strategy: {{ canary: {{ steps: {steps} }} }}, gates: [], interval: 200ms");
    scene.manifest("onwards", &spec)?;
    let folder = scene.folder.path().to_owned();
    let apply = ["apply", "-f", text(&folder)];
    scene.expect_output(&apply, 0, "rollout onwards: started").await?;
    let left = "model digits: the traffic split is left as it is, because rollout onwards started from it and has changed it";
    scene.expect_output(&apply, 0, left).await?;
    let owned = "the weights of model 'digits' belong to rollout 'onwards' until it is over";
    scene.expect_output(&["apply", "-f", text(&model)], 0, "the traffic split is left as it is").await?;
    let unchanged = std::fs::read_to_string(&model)?;
    std::fs::write(&model, unchanged.replace("{ v1: 100% }", "{ v2: 100% }"))?;
    scene.expect_output(&["apply", "-f", text(&model)], 5, owned).await?;
    std::fs::write(&model, unchanged)?;
    scene
        .expect_output(&["rollout", "promote", "onwards", "--full"], 0, "rollout onwards went on to stage 2")
        .await?;
    scene.expect_output(&["rollout", "promote", "onwards"], 0, "rollout onwards has finished").await?;
    scene.expect_output(&apply, 0, left).await?;
    scene.expect_output(&["route", "show", "digits"], 0, "weights v2=100%").await?;
    Ok(())
}

#[tokio::test]
async fn a_manifest_changes_nothing_if_its_run_only_lacks_the_default_gates() -> Result<()> {
    let mut scene = Scene::set().await?;
    let steps = "[{ weight: 50%, pause: untilApproved }, { weight: 100%, pause: 1h }]";
    let spec = format!("to: v2, strategy: {{ canary: {{ steps: {steps} }} }}, interval: 200ms");
    // Releases without default gates stored the same plan for a manifest without `gates`.
    let manifest = scene.manifest("earlier", &format!("{spec}, gates: []"))?;
    let apply = ["apply", "-f", text(&manifest)];
    scene.expect_output(&apply, 0, "rollout earlier: started").await?;

    scene.manifest("earlier", &spec)?;
    scene.expect_output(&apply, 0, "rollout earlier: nothing changed, it is under way").await?;
    scene.expect_output(&["rollout", "promote", "earlier", "--full"], 0, "went on to stage 2").await?;
    scene.expect_output(&["rollout", "promote", "earlier"], 0, "rollout earlier has finished").await?;
    let finished = "rollout earlier: nothing changed, it has finished (promoted)";
    scene.expect_output(&apply, 0, finished).await?;

    // The cluster has never seen this `Model`, so only the rollout next to it keeps v1 from getting the traffic back.
    scene.model_manifest()?;
    let folder = scene.folder.path().to_owned();
    let output = scene.expect_output(&["apply", "-f", text(&folder)], 0, finished).await?;
    assert!(output.contains("the traffic split is left as it is, because rollout earlier"), "{output}");
    scene.expect_output(&["route", "show", "digits"], 0, "weights v2=100%").await?;

    // Any other gate makes it another plan.
    scene.manifest("earlier", &format!("{spec}, gates: [{{ errorRate: {{ max: 3% }} }}]"))?;
    scene.expect_output(&apply, 5, "earlier").await?;
    Ok(())
}

#[tokio::test]
async fn versions_that_cannot_answer_the_same_requests_share_no_route() -> Result<()> {
    let mut scene = Scene::set().await?;
    let other = scene.cluster.site().models.join("../testdata/matmul.onnx");
    scene.cluster.add_version(MODEL, "other", &other, 1).await?;
    let refused = "version 'other' cannot serve the requests of 'v1'";
    scene.expect_output(&["route", "set", "digits", "v1=50", "other=50"], 5, refused).await?;
    scene.expect_output(&["route", "set", "digits", "v1=50", "other=50"], 5, "--force").await?;
    let shadowed = scene.folder.path().join("shadowed.yaml");
    let head = "apiVersion: starling/v1\nkind: Model\nmetadata: { name: digits }\n";
    let versions = format!("versions: {{ v1: {{ artifact: {} }} }}", text(&scene.cluster.site().digits_v1()));
    std::fs::write(&shadowed, format!("{head}spec: {{ {versions}, shadows: [{{ version: other }}] }}\n"))?;
    let no_copies = format!("shadows[0].version: {refused}");
    scene.expect_output(&["apply", "-f", text(&shadowed)], 5, &no_copies).await?;
    // Switching the whole route to an incompatible version is allowed, since no request can reach the wrong
    // version by chance.
    let differs = "warning: route of digits: 'other' has different inputs or outputs from 'v1': input 'x' ";
    scene.expect_output(&["route", "set", "digits", "other=100"], 0, differs).await?;
    scene
        .expect_output(&["route", "set", "digits", "v1=90", "other=10", "--force"], 0, "v1=90% other=10%")
        .await?;
    Ok(())
}
