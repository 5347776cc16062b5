//! Checks the versions, numbers and limits of a rollout's plan. Each refusal names the path of the field. The option
//! `missing` sets a default reward for predictions (decisions) that get none.

use imbl::OrdMap;
use serde::Serialize;

use super::super::routes::rules::{self, Condition};
use super::super::routes::shadows::COMPARED_OUTPUTS_MAX;
use super::super::{
    FeatureLevel, Model, Ordinal, PartsPerMillion, Rejection, RolloutName, Route, Signature, VersionRef,
};
use super::field_units::as_written;
use super::number_types::conflict_at;
use super::spec::{
    ARMS_MAX, Arm, BanditPolicy, GATES_MAX, GUARDRAILS_MAX, Gate, GateTest, Guardrail, MaxDrop, Micro,
    Millis, Pause, Reward, RewardKind, RolloutSpec, STEPS_MAX, Strategy, Validation, WAIT_MAX,
    WEBHOOK_BYTES_MAX, WEBHOOKS_MAX,
};
use crate::codec::{Decode, Encode};
use crate::models::{TENSOR_NAME_BYTES_MAX, TENSORS_MAX};

/// Shortest time between two checks by the leader.
pub const INTERVAL_MIN: Millis = Millis(100);
pub const WINDOW_MIN: Millis = Millis(1_000);
/// Decisions are counted up to three seconds after they are made, so `missing.after` must be longer than that.
pub const MISSING_AFTER_MIN: Millis = Millis(4_000);
/// Feature level from which A/B tests take `missing`, and gates take the metrics of rankings.
pub const CLICKS_SINCE: FeatureLevel = FeatureLevel::new(17);
/// Feature level from which a guardrail takes `missing`.
pub const EVENT_GUARDRAILS_SINCE: FeatureLevel = FeatureLevel::new(19);
/// The largest reward, 2²⁴, in millionths. A reward is counted in units of 2⁻²⁴ and must fit in 48 bits.
const REWARD_MAX: Micro = Micro((1 << 24) * 1_000_000);
/// Maximum number of labels of one reward.
pub const LABELS_MAX: usize = 256;
/// The most labelled rows that a quality gate may wait for. A comparison of two versions replays at most this many.
pub const QUALITY_LABELS_MAX: u64 = 100_000;

/// A problem with one field of a plan. Add new variants at the end. They need a feature level.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode, Serialize, thiserror::Error)]
pub enum SpecProblem {
    /// The inputs or outputs of the version differ from those of the stable one.
    #[error(
        "version '{version}' cannot stand in for '{stable}': input or output '{tensor}' differs; push a version with the same signature"
    )]
    OtherSignature {
        version: String,
        stable: String,
        /// Name of the first input or output that differs.
        tensor: String,
    },
    /// The stable version must have all traffic before a rollout begins.
    #[error(
        "version '{stable}' has {}.{:04} % of the route and must have all of it before a rollout begins; set it with `starling route set`",
        .weight_ppm / 10_000, .weight_ppm % 10_000
    )]
    NotTheWholeRoute {
        stable: String,
        /// Current weight of the stable version.
        weight_ppm: u32,
    },
    #[error("version '{0}' is the stable one already")]
    SameVersion(String),
    #[error("version '{0}' is `from` and must be one of the arms: it is what the others are compared with")]
    StableIsNoArm(String),
    #[error("'{0}' is there twice")]
    Twice(String),
    #[error("is {found} and must be from {min} to {max}")]
    OutOfRange {
        found: i64,
        min: i64,
        /// `i64::MAX` if there is no upper bound.
        max: i64,
    },
    #[error("steps must grow from one to the next and end with 100 %")]
    StepsDoNotGrow,
    #[error("weights sum to {}.{:04} % instead of 100 %", .0 / 10_000, .0 % 10_000)]
    WeightsDoNotSum(u64),
    #[error("has {found} entries, and {max} is the limit")]
    TooMany {
        /// Number of entries in the field.
        found: u64,
        max: u64,
    },
    #[error("is empty")]
    Empty,
    /// The gate measures something that this strategy does not have.
    #[error("strategy {strategy} has no {what} to look at")]
    NothingToLookAt {
        strategy: String,
        /// Name of the missing measure.
        what: String,
    },
}

impl SpecProblem {
    /// Describes the problem, with numbers in the unit of the field.
    pub fn for_field(&self, field: &str) -> String {
        let Self::OutOfRange { found, min, max } = self else { return self.to_string() };
        let [found, least] = [found, min].map(|number| as_written(field, *number));
        match *max {
            i64::MAX => format!("is {found} and must be {least} at least"),
            max => format!("is {found} and must be from {least} to {}", as_written(field, max)),
        }
    }
}

/// The path of the invalid field, and its problem.
type Problem = (String, SpecProblem);

/// Returns the plan with its versions looked up.
pub(super) fn checked(
    name: &RolloutName,
    model: &Model,
    route: &Route,
    spec: &RolloutSpec<VersionRef>,
    level: FeatureLevel,
) -> Result<RolloutSpec, Rejection> {
    let resolved = spec.resolved(|version| ready_version(model, version))?;
    check(model, &resolved, level)
        .and_then(|()| require_all_traffic_on_stable(model, route, &resolved))
        .map_err(|(field, problem)| Rejection::InvalidRollout { rollout: name.clone(), field, problem })?;
    Ok(resolved)
}

/// Returns the arms with their versions looked up.
pub(super) fn checked_arms(
    name: &RolloutName,
    model: &Model,
    spec: &RolloutSpec,
    arms: &[Arm<VersionRef>],
    level: FeatureLevel,
) -> Result<Vec<Arm>, Rejection> {
    let mut resolved = Vec::with_capacity(arms.len());
    for arm in arms {
        let version = ready_version(model, &arm.version)?;
        resolved.push(Arm { name: arm.name.clone(), version, weight: arm.weight });
    }
    let floor = match &spec.strategy {
        Strategy::Bandit(bandit) => bandit.floor,
        _ => PartsPerMillion::default(),
    };
    check_arms(model, spec.from, "arms", &resolved, floor, level)
        .map_err(|(field, problem)| Rejection::InvalidRollout { rollout: name.clone(), field, problem })?;
    Ok(resolved)
}

pub(super) fn ready_version(model: &Model, wanted: &VersionRef) -> Result<Ordinal, Rejection> {
    crate::routes::resolve(model, wanted, true)
}

fn require_all_traffic_on_stable(model: &Model, route: &Route, spec: &RolloutSpec) -> Result<(), Problem> {
    let weight = route.weights.iter().find(|(ordinal, _)| *ordinal == spec.from);
    let weight_ppm = weight.map_or(0, |(_, weight)| weight.get());
    if weight_ppm == PartsPerMillion::ALL.get() {
        return Ok(());
    }
    Err((
        "spec.from".to_owned(),
        SpecProblem::NotTheWholeRoute { stable: label(model, spec.from), weight_ppm },
    ))
}

/// Checks everything in a plan that does not depend on its model. Returns the path of the invalid field.
pub fn check_plan(spec: &RolloutSpec) -> Result<(), (String, SpecProblem)> {
    let name = spec.model.clone();
    let next_ordinal = Ordinal::default();
    let model = Model { id: 0, name, next_ordinal, replicas: 0, idle_millis: 0, versions: OrdMap::new() };
    // A model without versions skips the signature checks, and this feature level allows every use of `missing`.
    check(&model, spec, EVENT_GUARDRAILS_SINCE)
}

fn check(model: &Model, spec: &RolloutSpec, level: FeatureLevel) -> Result<(), Problem> {
    in_range("spec.interval", spec.interval.0, INTERVAL_MIN.0, WAIT_MAX.0)?;
    check_wait("spec.inconclusiveAfter", spec.inconclusive_after)?;
    at_most("spec.notify", spec.webhooks.len(), WEBHOOKS_MAX)?;

    for (index, url) in spec.webhooks.iter().enumerate() {
        in_range(&format!("spec.notify[{index}].webhook"), url.len() as u64, 1, WEBHOOK_BYTES_MAX as u64)?;
    }

    check_new_inputs(&spec.new_inputs)?;
    check_gates("spec.gates", spec, &spec.gates)?;

    match &spec.strategy {
        Strategy::BlueGreen { to, validate, steps, every, keep_warm } => {
            let path = "spec.strategy.blueGreen";
            check_candidate(model, spec.from, *to, "spec.to", level)?;
            if let Some(validation) = validate {
                check_validation(&format!("{path}.validate"), validation)?;
            }
            check_growth(&format!("{path}.steps"), steps)?;
            check_wait(&format!("{path}.every"), *every)?;
            check_wait(&format!("{path}.keepBlueWarm"), *keep_warm)
        }
        Strategy::Canary { to, steps } => {
            let path = "spec.strategy.canary.steps";
            check_candidate(model, spec.from, *to, "spec.to", level)?;
            let weights: Vec<PartsPerMillion> = steps.iter().map(|step| step.weight).collect();
            check_growth(path, &weights)?;
            for (index, step) in steps.iter().enumerate() {
                if let Pause::For(pause) = step.pause {
                    check_wait(&format!("{path}[{index}].pause"), pause)?;
                }
                check_gates(&format!("{path}[{index}].gates"), spec, &step.gates)?;
            }
            Ok(())
        }
        Strategy::Shadow { to, validation } => {
            check_candidate(model, spec.from, *to, "spec.to", level)?;
            check_validation("spec.strategy.shadow", validation)
        }
        Strategy::AbTest(experiment) => {
            let path = "spec.strategy.abTest";
            let no_floor = PartsPerMillion::default();
            check_arms(model, spec.from, &format!("{path}.arms"), &experiment.arms, no_floor, level)?;
            check_reward(&format!("{path}.metric"), &experiment.metric)?;
            if level < CLICKS_SINCE {
                refuse_missing_option(&format!("{path}.metric"), &experiment.metric)?;
            }
            check_missing(&format!("{path}.metric.missing"), &experiment.metric)?;

            if let Some(missing) = experiment.metric.missing {
                let longest = experiment.max_duration.0.saturating_sub(1);
                in_range(
                    &format!("{path}.metric.missing.after"),
                    missing.after.0,
                    MISSING_AFTER_MIN.0,
                    longest,
                )?;
            }

            check_guardrails(
                &format!("{path}.guardrails"),
                &experiment.guardrails,
                &experiment.metric,
                level,
            )?;

            check_alpha(&format!("{path}.alpha"), experiment.alpha)?;
            check_enrolment(&format!("{path}.enrolment"), experiment.enrolment)?;
            in_range(&format!("{path}.maxDuration"), experiment.max_duration.0, 1, WAIT_MAX.0)
        }
        Strategy::Bandit(bandit) => {
            let path = "spec.strategy.bandit";
            let arms = bandit.arms.len().max(1) as u64;
            let total = u64::from(PartsPerMillion::ALL.get());
            in_range(&format!("{path}.floor"), bandit.floor.get().into(), 0, total / arms)?;
            check_arms(model, spec.from, &format!("{path}.arms"), &bandit.arms, bandit.floor, level)?;
            check_reward(&format!("{path}.reward"), &bandit.reward)?;
            check_enrolment(&format!("{path}.enrolment"), bandit.enrolment)?;
            in_range(&format!("{path}.publishEvery"), bandit.publish_every.0, INTERVAL_MIN.0, WAIT_MAX.0)?;
            check_missing(&format!("{path}.reward.missing"), &bandit.reward)?;
            if let Some(loss) = bandit.stop.and_then(|stop| stop.expected_loss) {
                require_positive(&format!("{path}.stop.expectedLoss"), loss)?;
            }
            if let Some(half_life) = bandit.half_life {
                in_range(&format!("{path}.halfLife"), half_life.0, 1_000, WAIT_MAX.0)?;
            }

            match bandit.policy {
                // An arm with weight 0 would get no more rewards, and so could never recover.
                BanditPolicy::Ucb1 => in_range(&format!("{path}.floor"), bandit.floor.get().into(), 1, total),
                _ => Ok(()),
            }
        }
    }
}

fn check_new_inputs(names: &[String]) -> Result<(), Problem> {
    at_most("spec.newInputs", names.len(), TENSORS_MAX)?;
    for (index, name) in names.iter().enumerate() {
        let path = format!("spec.newInputs[{index}]");
        if name.is_empty() {
            return Err((path, SpecProblem::Empty));
        }
        in_range(&path, name.len() as u64, 1, TENSOR_NAME_BYTES_MAX as u64)?;
        if names.iter().take(index).any(|earlier| earlier == name) {
            return Err((path, SpecProblem::Twice(name.clone())));
        }
    }
    Ok(())
}

fn check_candidate(
    model: &Model,
    stable: Ordinal,
    to: Ordinal,
    field: &str,
    level: FeatureLevel,
) -> Result<(), Problem> {
    if stable == to {
        return Err((field.to_owned(), SpecProblem::SameVersion(label(model, to))));
    }
    check_signature(model, stable, to, field, level)
}

/// Refuses a version whose signature conflicts with the stable one's. It does not check that callers send newly added
/// inputs. That depends on recent requests and feature lookups, so it is checked before the command is proposed.
fn check_signature(
    model: &Model,
    stable: Ordinal,
    to: Ordinal,
    field: &str,
    level: FeatureLevel,
) -> Result<(), Problem> {
    let Some((old, new)) = model.versions.get(&stable).zip(model.versions.get(&to)) else { return Ok(()) };
    let Some(tensor) = conflict_at(level, old, new) else { return Ok(()) };
    let version = label(model, to);
    let stable = label(model, stable);
    Err((field.to_owned(), SpecProblem::OtherSignature { version, stable, tensor }))
}

/// Finds the first tensor for which callers of the old signature would notice the new one. An input counts if
/// it has become required, has another type, or takes fewer shapes; an output if it is gone, or has another
/// type or other shapes.
pub fn first_difference(old: &Signature, new: &Signature) -> Option<String> {
    let (old, new) = old.in_common_form(new);
    let old_inputs = old.input_finder();
    let new_inputs = new.input_finder();

    for input in &new.inputs {
        let Some(before) = old_inputs.get(&input.name) else {
            if input.optional {
                continue;
            }
            return Some(input.name.clone());
        };
        let narrower = before.optional && !input.optional;
        if narrower || before.data_type != input.data_type || !covers(&input.shape, &before.shape) {
            return Some(input.name.clone());
        }
    }

    if let Some(gone) = old.inputs.iter().find(|before| !new_inputs.contains(&before.name)) {
        return Some(gone.name.clone());
    }

    for before in &old.outputs {
        let now = new.outputs.iter().find(|output| output.name == before.name);
        let same = now.is_some_and(|output| {
            output.data_type == before.data_type && covers(&before.shape, &output.shape)
        });
        if !same {
            return Some(before.name.clone());
        }
    }
    None
}

/// Whether `wide` allows every shape that `narrow` allows. An axis of -1 has any length.
fn covers(wide: &[i64], narrow: &[i64]) -> bool {
    wide.len() == narrow.len() && wide.iter().zip(narrow).all(|(wide, narrow)| *wide == -1 || wide == narrow)
}

fn check_arms(
    model: &Model,
    stable: Ordinal,
    path: &str,
    arms: &[Arm],
    floor: PartsPerMillion,
    level: FeatureLevel,
) -> Result<(), Problem> {
    at_most(path, arms.len(), ARMS_MAX)?;
    if arms.len() < 2 {
        let found = arms.len() as i64;
        return Err((path.to_owned(), SpecProblem::OutOfRange { found, min: 2, max: ARMS_MAX as i64 }));
    }

    for (index, arm) in arms.iter().enumerate() {
        let before = arms.iter().take(index);
        if before.clone().any(|other| other.name == arm.name) {
            return Err((format!("{path}[{index}].name"), SpecProblem::Twice(arm.name.to_string())));
        }
        if before.clone().any(|other| other.version == arm.version) {
            let twice = SpecProblem::Twice(label(model, arm.version));
            return Err((format!("{path}[{index}].version"), twice));
        }
        let total = u64::from(PartsPerMillion::ALL.get());
        in_range(&format!("{path}[{index}].weight"), arm.weight.get().into(), floor.get().into(), total)?;
        check_signature(model, stable, arm.version, &format!("{path}[{index}].version"), level)?;
    }

    if !arms.iter().any(|arm| arm.version == stable) {
        return Err((path.to_owned(), SpecProblem::StableIsNoArm(label(model, stable))));
    }
    let sum: u64 = arms.iter().map(|arm| u64::from(arm.weight.get())).sum();
    if sum != u64::from(PartsPerMillion::ALL.get()) {
        return Err((path.to_owned(), SpecProblem::WeightsDoNotSum(sum)));
    }
    Ok(())
}

fn check_growth(path: &str, weights: &[PartsPerMillion]) -> Result<(), Problem> {
    at_most(path, weights.len(), STEPS_MAX)?;
    if weights.is_empty() {
        return Err((path.to_owned(), SpecProblem::Empty));
    }
    let grows = weights.windows(2).all(|pair| matches!(pair, [before, after] if before < after));
    if grows && weights.last() == Some(&PartsPerMillion::ALL) {
        return Ok(());
    }
    Err((path.to_owned(), SpecProblem::StepsDoNotGrow))
}

fn check_validation(path: &str, validation: &Validation) -> Result<(), Problem> {
    check_wait(&format!("{path}.shadow"), validation.hold)?;
    let total = PartsPerMillion::ALL.get().into();
    in_range(&format!("{path}.portion"), validation.portion.get().into(), 1, total)?;
    check_conditions(&format!("{path}.when"), &validation.when)?;
    at_most(&format!("{path}.comparison.outputs"), validation.comparison.outputs.len(), COMPARED_OUTPUTS_MAX)
}

fn check_conditions(path: &str, conditions: &[Condition]) -> Result<(), Problem> {
    match rules::too_large(conditions) {
        Some((_, max)) => {
            let found = conditions.len() as u64;
            let max = max as u64;
            Err((path.to_owned(), SpecProblem::TooMany { found, max }))
        }
        None => Ok(()),
    }
}

fn check_gates(path: &str, spec: &RolloutSpec, gates: &[Gate]) -> Result<(), Problem> {
    at_most(path, gates.len(), GATES_MAX)?;
    for (index, gate) in gates.iter().enumerate() {
        check_alpha(&format!("{path}[{index}].alpha"), gate.alpha)?;
        in_range(&format!("{path}[{index}].window"), gate.window.0, WINDOW_MIN.0, WAIT_MAX.0)?;
        if let GateTest::LatencyRatio { quantile, max_ratio } = gate.test {
            in_range(&format!("{path}[{index}].quantile"), quantile.get().into(), 1, 999_999)?;
            let max_ratio = u64::try_from(max_ratio.0).unwrap_or(0);
            in_range(&format!("{path}[{index}].maxRatio"), max_ratio, 1, 1_000_000_000)?;
        }
        if let GateTest::Quality { margin, .. } = gate.test {
            let margin = u64::try_from(margin.0).unwrap_or(0);
            in_range(&format!("{path}[{index}].notWorseThan"), margin, 1, i64::MAX.unsigned_abs())?;
            in_range(&format!("{path}[{index}].minLabels"), gate.min_samples, 20, QUALITY_LABELS_MAX)?;
        }
        if let Some(what) = unavailable_measure(&gate.test, &spec.strategy) {
            let strategy = spec.strategy_name().to_owned();
            let what = what.to_owned();
            return Err((format!("{path}[{index}]"), SpecProblem::NothingToLookAt { strategy, what }));
        }
    }
    Ok(())
}

/// Name of the measure that the gate needs and the strategy never has; `None` if it has it.
fn unavailable_measure(test: &GateTest, strategy: &Strategy) -> Option<&'static str> {
    let has_shadow = match strategy {
        Strategy::BlueGreen { validate, .. } => validate.is_some(),
        Strategy::Shadow { .. } => true,
        Strategy::Canary { .. } | Strategy::AbTest(_) | Strategy::Bandit(_) => false,
    };
    match test {
        GateTest::Agreement { .. } if !has_shadow => Some("shadow"),
        // The responses of a shadow reach no client, so they get no rewards.
        GateTest::RewardDifference { .. } if matches!(strategy, Strategy::Shadow { .. }) => Some("rewards"),
        GateTest::SimilarOutputs if matches!(strategy, Strategy::Shadow { .. }) => Some("traffic split"),
        GateTest::Quality { .. } | GateTest::SimilarOutputs
            if matches!(strategy, Strategy::AbTest(_) | Strategy::Bandit(_)) =>
        {
            Some("single candidate")
        }
        _ => None,
    }
}

fn check_reward(path: &str, reward: &Reward) -> Result<(), Problem> {
    at_most(&format!("{path}.labels"), reward.labels.len(), LABELS_MAX)?;
    match reward.kind {
        RewardKind::Bounded { floor, ceiling } if floor >= ceiling => {
            let found = ceiling.0;
            let min = floor.0.saturating_add(1);
            Err((format!("{path}.ceiling"), SpecProblem::OutOfRange { found, min, max: i64::MAX }))
        }
        _ => Ok(()),
    }
}

/// The value for a missing reward must itself be a valid reward.
fn check_missing(path: &str, reward: &Reward) -> Result<(), Problem> {
    let Some(missing) = reward.missing else { return Ok(()) };
    in_range(&format!("{path}.after"), missing.after.0, MISSING_AFTER_MIN.0, WAIT_MAX.0)?;
    // Values are in millionths. A conversion is exactly 0 or 1.
    let (min, max) = match reward.kind {
        RewardKind::Conversion => (0, 1_000_000),
        RewardKind::Bounded { floor, ceiling } => (floor.0, ceiling.0),
        RewardKind::Unbounded => (-REWARD_MAX.0, REWARD_MAX.0),
    };
    let found = missing.value.0;
    let is_not_binary = reward.kind == RewardKind::Conversion && found != min && found != max;
    if is_not_binary || !(min..=max).contains(&found) {
        return Err((format!("{path}.value"), SpecProblem::OutOfRange { found, min, max }));
    }
    Ok(())
}

/// Refuses the option `missing`. It needs a count of decisions per unit (such as a user), which older feature levels
/// lack.
fn refuse_missing_option(path: &str, metric: &Reward) -> Result<(), Problem> {
    if metric.missing.is_none() {
        return Ok(());
    }
    let strategy = "abTest".to_owned();
    let what = "count of decisions by unit".to_owned();
    Err((format!("{path}.missing"), SpecProblem::NothingToLookAt { strategy, what }))
}

fn check_guardrails(
    path: &str,
    guardrails: &[Guardrail],
    primary: &Reward,
    level: FeatureLevel,
) -> Result<(), Problem> {
    at_most(path, guardrails.len(), GUARDRAILS_MAX)?;
    for (index, guardrail) in guardrails.iter().enumerate() {
        let path = format!("{path}[{index}]");
        if guardrails.iter().take(index).any(|other| other.metric == guardrail.metric) {
            let twice = SpecProblem::Twice(guardrail.metric.to_string());
            return Err((format!("{path}.metric"), twice));
        }

        check_reward(&path, &guardrail.reward)?;
        if level < EVENT_GUARDRAILS_SINCE {
            refuse_missing_option(&path, &guardrail.reward)?;
        }

        // Requests are counted only for the primary metric. A guardrail's `missing` reuses that count, so the primary
        // metric must also set `missing`, with the same `after`.
        if guardrail
            .reward
            .missing
            .is_some_and(|own| primary.missing.is_none_or(|other| other.after != own.after))
        {
            let what = "`metric.missing` with the same `after`, and so no count of requests".to_owned();
            return Err((
                format!("{path}.missing"),
                SpecProblem::NothingToLookAt { strategy: "abTest".to_owned(), what },
            ));
        }

        check_missing(&format!("{path}.missing"), &guardrail.reward)?;
        check_alpha(&format!("{path}.alpha"), guardrail.alpha)?;
        if let MaxDrop::By(drop) = guardrail.max_drop {
            require_positive(&format!("{path}.maxDrop"), drop)?;
        }
    }
    Ok(())
}

fn require_positive(path: &str, found: Micro) -> Result<(), Problem> {
    if found.0 > 0 {
        return Ok(());
    }
    Err((path.to_owned(), SpecProblem::OutOfRange { found: found.0, min: 1, max: i64::MAX }))
}

fn check_alpha(path: &str, alpha: PartsPerMillion) -> Result<(), Problem> {
    in_range(path, alpha.get().into(), 1, 500_000)
}

fn check_enrolment(path: &str, enrolment: PartsPerMillion) -> Result<(), Problem> {
    in_range(path, enrolment.get().into(), 1, PartsPerMillion::ALL.get().into())
}

fn check_wait(path: &str, wait: Millis) -> Result<(), Problem> {
    in_range(path, wait.0, 0, WAIT_MAX.0)
}

fn in_range(path: &str, found: u64, min: u64, max: u64) -> Result<(), Problem> {
    if (min..=max).contains(&found) {
        return Ok(());
    }
    let signed = |number: u64| i64::try_from(number).unwrap_or(i64::MAX);
    let problem = SpecProblem::OutOfRange { found: signed(found), min: signed(min), max: signed(max) };
    Err((path.to_owned(), problem))
}

fn at_most(path: &str, found: usize, max: usize) -> Result<(), Problem> {
    if found <= max {
        return Ok(());
    }
    Err((path.to_owned(), SpecProblem::TooMany { found: found as u64, max: max as u64 }))
}

fn label(model: &Model, ordinal: Ordinal) -> String {
    model.versions.get(&ordinal).map_or_else(|| ordinal.to_string(), |version| version.label.to_string())
}
