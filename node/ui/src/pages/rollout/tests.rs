use jiff::Timestamp;
use starling_proto::admin::rollout_gate::Test;
use starling_proto::admin::{
    AbTestStrategy, BanditStrategy, BlueGreenStrategy, CanaryStrategy, ErrorRateGate, GatePoint, GateSeries,
    RolloutCopies, RolloutEnding, RolloutGate, RolloutGateReport, RolloutNextStep, RolloutStage,
    RolloutVerdict, RolloutVersion, ShadowStrategy, StageKind, WeightedVersion,
};
use starling_resources::tokens::Role;

use super::*;

const NAME: &str = "<b>&\"";
const ESCAPED: &str = "&lt;b&gt;&amp;&quot;";

fn at(time: &str) -> u64 {
    let at: Timestamp = format!("2026-12-22T{time}:00Z").parse().unwrap();
    at.as_microsecond().try_into().unwrap()
}

fn weighted(version: &str, weight_ppm: u32) -> WeightedVersion {
    WeightedVersion { version: version.into(), weight_ppm }
}

fn rollout(strategy: Strategy) -> Rollout {
    let spec = RolloutSpec {
        model: NAME.into(),
        from: "v8".into(),
        strategy: Some(strategy),
        description: "Trained on June.\nAsk <Ann>.".into(),
        ..RolloutSpec::default()
    };
    Rollout {
        name: NAME.into(),
        spec: Some(spec),
        started_by: "token:ci".into(),
        started_unix_us: at("12:30"),
        revision: 41,
        ..Rollout::default()
    }
}

fn stage(kind: StageKind, to_ppm: u32) -> RolloutStage {
    let weights = vec![weighted("v8", 1_000_000 - to_ppm), weighted("v9", to_ppm)];
    RolloutStage { kind: kind.into(), weights, hold_ms: 600_000, ..RolloutStage::default() }
}

fn canary() -> Rollout {
    let weights = [50_000, 250_000, 500_000, 1_000_000];
    Rollout {
        stages: weights.map(|weight| stage(StageKind::Shift, weight)).into(),
        stage: 1,
        ..rollout(Strategy::Canary(CanaryStrategy { to: "v9".into(), steps: vec![] }))
    }
}

fn arms() -> Vec<RolloutArm> {
    let arm = |version: &str| RolloutArm { version: version.into(), ..RolloutArm::default() };
    vec![arm("v8"), arm("v9")]
}

fn version(version: &str, arm: &str) -> RolloutVersion {
    RolloutVersion {
        version: version.into(),
        arm: arm.into(),
        requests: 28_950,
        weight_ppm: 500_000,
        ..Default::default()
    }
}

fn known(rollout: Rollout) -> RolloutData {
    RolloutData {
        findings: Vec::new(),
        model: None,
        rollout,
        gates: Ok(GateHistoryResponse::default()),
        history: Ok(Arc::default()),
    }
}

fn render(known: &RolloutData, role: Role) -> String {
    show(known, &PageContext::for_test("/ui/rollouts/r", role)).into_string()
}

#[track_caller]
fn assert_has(page: &str, parts: &[&str]) {
    assert!(!page.contains(NAME) && !page.contains("<Ann>"), "{page}");
    for part in parts {
        assert!(page.contains(part), "{part}: {page}");
    }
}

#[test]
fn a_canary_that_waits_for_a_person_shows_its_stages_evidence_and_history() {
    let gate = RolloutGate {
        test: Some(Test::ErrorRate(ErrorRateGate { max_ppm: 10_000 })),
        ..RolloutGate::default()
    };

    let point = |time, value, lower, upper| GatePoint {
        unix_us: at(time),
        value,
        lower: Some(lower),
        upper: Some(upper),
        limit: 0.01,
        verdict: RolloutVerdict::Pass.into(),
    };
    let points = vec![point("12:30", 0.004, 0.0, 0.5), point("12:50", 0.0025, 0.002, 0.003)];

    let series =
        GateSeries { gate: Some(gate.clone()), version: "v9".into(), points, ..GateSeries::default() };

    let report = RolloutGateReport {
        gate: Some(gate),
        version: "v9".into(),
        verdict: RolloutVerdict::Inconclusive.into(),
        value: Some(0.0025),
        samples: 20,
        samples_needed: 100,
        ..RolloutGateReport::default()
    };

    let happening = |log_index, time, kind: &str, stage| RolloutHappening {
        log_index,
        wall_time_us: at(time),
        kind: kind.into(),
        principal: NAME.into(),
        stage,
        ..RolloutHappening::default()
    };

    let held =
        RolloutHappening { why: "<Ann> is away".into(), ..happening(41, "12:45", "RolloutHeld", None) };
    let advanced = RolloutHappening {
        weights: vec![weighted("v8", 750_000), weighted("v9", 250_000)],
        ..happening(33, "12:40", "RolloutAdvanced", Some(1))
    };
    let known = RolloutData {
        findings: Vec::new(),
        model: None,
        rollout: Rollout {
            phase: RolloutPhase::Held.into(),
            why: "errorRate could not tell".into(),
            versions: vec![version("v8", "stable"), version("v9", "candidate")],
            gates: vec![report],
            ..canary()
        },
        gates: Ok(GateHistoryResponse { gates: vec![series], ..GateHistoryResponse::default() }),
        history: Ok(Arc::new(vec![held, advanced, happening(30, "12:30", "RolloutStarted", Some(0))])),
    };

    let page = render(&known, Role::Deployer);
    assert_has(
        &page,
        &[
            &format!("A canary of <a href=\"../models/%3Cb%3E%26%22\">{ESCAPED}</a>, from v8 to v9."),
            "<p class=\"long\">Ask &lt;Ann&gt;.</p>",
            "waits for an operator</span>",
            "<li class=\"done\"><b>5%</b><time datetime=\"2026-12-22T12:30:00Z\">12:30</time>, passed</li>",
            "<li aria-current=\"step\"><b>25%</b><time datetime=\"2026-12-22T12:40:00Z\">12:40</time>, now</li>",
            "<li><b>50%</b>10m</li>",
            "<b>Error rate of v9</b>",
            "at most 1%",
            "inconclusive</span>, 20 samples (100 needed)",
            "text-anchor=\"end\">held</text>",
            "v9 <span class=\"soft\">candidate</span>",
            "28\u{202f}950",
            "stage 2, v8 75%, v9 25%",
            "held: &lt;Ann&gt; is away",
            "Keep waiting</button>",
            "Promote to 50%</button>",
            "action=\"../rollouts/%3Cb%3E%26%22/abort\"",
            "<input type=\"hidden\" name=\"revision\" value=\"41\">",
        ],
    );

    let page = render(&known, Role::Viewer);
    assert!(page.contains("Abort requires the role deployer.") && !page.contains("<form"), "{page}");
}

#[test]
fn blue_green_shows_its_next_step_and_what_it_waits_for() {
    let stages = vec![
        stage(StageKind::Validate, 0),
        stage(StageKind::Shift, 100_000),
        stage(StageKind::KeepWarm, 1_000_000),
    ];
    let next = RolloutNextStep {
        what: "v9 gets 10 %".into(),
        waits_for: vec!["20 of 100 copies compared".into()],
        not_before_ms: None,
    };
    let strategy = Strategy::BlueGreen(BlueGreenStrategy { to: "v9".into(), ..BlueGreenStrategy::default() });
    let mut rollout = Rollout { stages, next: Some(next), ..rollout(strategy) };
    assert_has(
        &render(&known(rollout.clone()), Role::Deployer),
        &[
            "A blue-green switch of ",
            "<li aria-current=\"step\"><b>shadow</b>now</li><li><b>10%</b>10m</li>",
            "Next: v9 gets 10 %",
            "20 of 100 copies compared",
            "Promote to 10%</button>",
            "Pause</button>",
        ],
    );
    rollout.stage = 2;
    assert_has(&render(&known(rollout), Role::Deployer), &["Keep all traffic on v9?"]);
}

#[test]
fn a_shadow_shows_its_copies_and_no_steps() {
    let copies = RolloutCopies { compared: 1_000, agreed: 910, errors: 3, ..RolloutCopies::default() };
    let shadow = ShadowStrategy { to: "v9".into(), ..ShadowStrategy::default() };
    let rollout = Rollout {
        stages: vec![stage(StageKind::Validate, 0)],
        versions: vec![RolloutVersion { copies: Some(copies), ..version("v9", "candidate") }],
        ..rollout(Strategy::Shadow(shadow))
    };
    let page = render(&known(rollout), Role::Deployer);
    assert_has(
        &page,
        &["v8 serves, and v9 gets mirrored requests", "Agreement", "91%", "Has v9 been compared"],
    );
    assert!(!page.contains("class=\"steps\""), "{page}");
}

#[test]
fn each_arm_of_an_experiment_can_win() {
    let test = AbTestStrategy { arms: arms(), ..AbTestStrategy::default() };
    let bandit = BanditStrategy { arms: arms(), ..BanditStrategy::default() };
    for (strategy, kind) in
        [(Strategy::AbTest(test), "An A/B test of "), (Strategy::Bandit(bandit), "A bandit of ")]
    {
        let arm = RolloutVersion {
            rewards: 3_076,
            reward_mean: Some(0.908),
            reward_lower: Some(0.9),
            reward_upper: Some(0.95),
            probability_best: Some(0.99),
            quarantined: true,
            ..version("v9", NAME)
        };

        let rollout = Rollout {
            stages: vec![stage(StageKind::Experiment, 500_000)],
            versions: vec![version("v8", "control"), arm],
            ..rollout(strategy)
        };

        let mut known = known(rollout);
        assert_has(
            &render(&known, Role::Deployer),
            &[
                kind,
                "with v8, v9.",
                "quarantined",
                "0.9 to 0.95",
                "99%",
                "/promote/v9\"",
                "--winner v9",
                "Abort and send all traffic to v8?",
            ],
        );

        known.rollout.phase = RolloutPhase::Finished.into();
        assert!(!render(&known, Role::Deployer).contains("/promote/"));
    }
}

#[test]
fn an_ab_test_shows_its_difference_over_time_its_lift_and_its_winner() {
    let test = AbTestStrategy { arms: arms(), alpha_ppm: 50_000, ..AbTestStrategy::default() };
    let arm = RolloutVersion {
        difference: Some(0.1),
        difference_lower: Some(0.04),
        difference_upper: Some(0.16),
        lift: Some(0.125),
        winner: true,
        ..version("v9", "b")
    };

    let point = |time| GatePoint {
        unix_us: at(time),
        value: 0.1,
        lower: Some(0.04),
        upper: Some(0.16),
        ..GatePoint::default()
    };

    let series = GateSeries {
        version: "v9".into(),
        points: vec![point("12:30"), point("12:50")],
        ..GateSeries::default()
    };

    let known = RolloutData {
        findings: Vec::new(),
        gates: Ok(GateHistoryResponse { differences: vec![series], ..GateHistoryResponse::default() }),
        ..known(Rollout { versions: vec![version("v8", "a"), arm], ..rollout(Strategy::AbTest(test)) })
    };
    assert_has(
        &render(&known, Role::Viewer),
        &[
            "Winner</span> <b>v9</b>",
            "<b>v9 minus v8</b>",
            "<path class=\"band c1\"",
            "<b>Lift +12.5%</b>",
            "Difference 0.1, 95% confidence interval 0.04 to 0.16.",
        ],
    );
}

#[test]
fn one_that_is_over_can_be_undone_if_it_was_promoted() {
    let over = |ending: RolloutEnding, stage| Rollout {
        phase: RolloutPhase::Finished.into(),
        ending: ending.into(),
        before: vec![weighted("v8", 1_000_000)],
        finished_unix_us: at("14:00"),
        stage,
        ..canary()
    };
    let mut promoted = known(over(RolloutEnding::Promoted, 3));
    assert!(!render(&promoted, Role::Deployer).contains("<form"), "the model's rollback names no rollout");
    let rollback = starling_proto::admin::Rollback { rollout: NAME.into(), ..Default::default() };
    promoted.model = Some(Model { rollback: Some(rollback), ..Model::default() });
    let page = render(&promoted, Role::Deployer);
    assert_has(
        &page,
        &["promoted</span>", ", finished ", "<b>100%</b>passed", "The traffic split becomes v8 100% again."],
    );
    assert!(!page.contains("aria-current=\"step\"") && !page.contains("Abort"), "{page}");
    let page = render(&known(over(RolloutEnding::RolledBack, 1)), Role::Deployer);
    assert_has(&page, &["rolled back</span>", "<li><b>25%</b>ended here</li>"]);
    assert!(!page.contains("<form"), "{page}");
}

#[test]
fn an_unavailable_part_shows_its_error_and_the_rest_is_rendered() {
    let silent = || Status::unavailable("there is no leader");
    let rollout = Rollout {
        problem: "no answer within 4s".into(),
        weights: vec![weighted("v8", 750_000), weighted("v9", 250_000)],
        ..canary()
    };
    let known = RolloutData { gates: Err(silent()), history: Err(silent()), ..known(rollout) };
    assert_has(
        &render(&known, Role::Viewer),
        &[
            "The leader's counts are missing: no answer within 4s",
            "Earlier values may be missing: there is no leader",
            "The history cannot be read: there is no leader",
            "<td class=\"num\">75%</td>",
        ],
    );
}
