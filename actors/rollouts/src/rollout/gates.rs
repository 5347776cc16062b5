//! Evaluates each gate of the current stage for each candidate version. The verdict is pass, fail or
//! inconclusive, and stays valid however often the gate is evaluated.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::num::NonZeroU32;
use std::time::Duration;

use starling_domain::rollouts::Measure;
use starling_domain::rollouts::quality::{QualityOutcome, VerdictReason};
use starling_domain::rollouts::spec::{Gate, GateTest, Micro, Millis, RewardKind};
use starling_domain::rollouts::stages::Stage;
use starling_domain::{LogTime, Model, Ordinal, PartsPerMillion, Rollout};
use starling_monitoring::inference_log::replay::ReplayCounts;
use starling_resources::reward_scale::metric_of;
use starling_serving::traffic::TrafficCell;
use starling_serving::traffic::copy_details::CopyDetails;
use starling_serving::traffic::latency_sketch::{LatencySketch, RELATIVE_ACCURACY};
use starling_statistics::bandits::BatchNumber;
use starling_statistics::bandits::periods::by_period;
use starling_statistics::confidence::AsymptoticSequence;
use starling_statistics::experiment::GuardrailSpec;
use starling_statistics::verdict::{
    Hysteresis, LatencyGate, OrderStatistics, Reason, RequiredEvidence, Streak, StreakDecision, TestResult,
    TestSettings, Verdict, agreement, error_rate, latency_ratio, rate_difference,
};
use starling_statistics::{Alpha, Probability};

use super::lookback::LastWindow;
use super::measures::{Measures, weights_in_force};
use super::non_finite::Affected;
use super::quality_gate::{self, QualityProgress};
use super::{class_agreement, similar_outputs};

/// Index of the gate, and the version. The rollout's own gates come first, then those of the stage.
pub type GateKey = (usize, Ordinal);

/// Consecutive verdicts, by gate and version.
pub type Streaks = BTreeMap<GateKey, Streak>;

#[derive(Debug, Clone, PartialEq)]
pub struct GateResult {
    pub key: GateKey,
    pub gate: Gate,
    /// Verdict of this evaluation, with its numbers.
    pub judgement: TestResult,
    /// The decision that follows from consecutive evaluations.
    pub settled: StreakDecision,
    /// The time that the numbers are from.
    pub span: GateWindow,
    pub effect: GateEffect,
    /// The stable version has no traffic any more, so its earlier traffic was compared.
    pub uses_earlier_traffic: bool,
    /// Set if the gate has failed on rejections or NaN beyond the stable version's. The numbers then count those.
    pub excess: Option<Excess>,
    /// The output that has NaN or infinity, if the numbers include such responses.
    pub non_finite: Option<Affected>,
    /// Further findings for the gate's line.
    pub notes: Vec<String>,
    /// The numbers count the replayed rows of jobs, and not requests.
    pub is_replayed: bool,
    /// The version that this one is compared with.
    pub stable: Ordinal,
    /// Rewards are 0 or 1, so their means can be shown in percent.
    pub rewards_are_rates: bool,
    /// Whether a reward gate has many rewards, all of which are successes.
    pub sees_only_successes: bool,
    /// Set for a quality gate that has no verdict yet.
    pub quality: Option<QualityProgress>,
    /// The reason for a verdict on quality, if its numbers do not show it.
    pub reason: Option<VerdictReason>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Excess {
    Rejections,
    NonFinite,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GateWindow {
    Stage,
    Window,
    /// The numbers cover the whole stage and would pass the gate. But the gate waits, because a new leader has observed
    /// only this much of the last window.
    NotAllSeen(Duration),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GateEffect {
    /// The rollout waits until the gate passes. A version that fails it is rolled back.
    Decides,
    /// A failure holds the rollout once. Nothing waits for the gate.
    Holds,
    /// The gate has no effect. A user has accepted its failure, or its numbers come from shadow requests, which run at
    /// a lower priority and so are a poor measure of live latency.
    Informs,
    /// The gate has no effect, because the stage gives it no data.
    Idle,
}

/// The gates of a stage: the rollout's own, then the stage's.
pub fn gates_of<'a>(rollout: &'a Rollout, stage: &'a Stage) -> impl Iterator<Item = &'a Gate> {
    rollout.spec.gates.iter().chain(&stage.gates)
}

/// Evaluates every gate of the stage for every candidate version, in order. If the stage is older than a
/// window, `last_windows` has the numbers of that window. `streaks` has the verdicts of earlier evaluations, which
/// each new verdict is combined with.
pub fn judge(
    rollout: &Rollout,
    model: &Model,
    stage: &Stage,
    measures: &Measures,
    last_windows: &BTreeMap<Millis, LastWindow>,
    streaks: &Streaks,
) -> Vec<GateResult> {
    let candidates = tried_versions(rollout);
    let mut results = Vec::new();
    for (index, gate) in gates_of(rollout, stage).enumerate() {
        for version in &candidates {
            let input = GateInput { rollout, model, stage, measures, version: *version };
            results.push(input.result(index, gate, last_windows, streaks));
        }
    }

    results
}

/// Whether the test uses a sliding window. Tests of rewards and labels do not, as those are few and may come late.
fn has_window(test: &GateTest) -> bool {
    !matches!(test, GateTest::RewardDifference { .. } | GateTest::Quality { .. } | GateTest::SimilarOutputs)
}

/// The last window decides if it gives a clear verdict. If not, the whole stage decides, because a model with
/// little traffic would otherwise never advance. But the whole stage does not pass if the last requests point
/// to a failure, or if the leader has seen only a part (`partial_span`) of the last window.
fn choose_window(
    gate: &Gate,
    recent: TestResult,
    overall: TestResult,
    partial_span: Option<Duration>,
) -> (TestResult, GateWindow) {
    let full_window_passes = recent.verdict == Verdict::Pass && partial_span.is_none();
    if recent.verdict == Verdict::Fail || full_window_passes {
        return (recent, GateWindow::Window);
    }
    if overall.verdict != Verdict::Pass {
        return (overall, GateWindow::Stage);
    }
    if let Some(partial_span) = partial_span {
        let verdict = Verdict::Inconclusive(Reason::StillOpen);
        return (TestResult { verdict, ..overall }, GateWindow::NotAllSeen(partial_span));
    }
    if violates_threshold(gate, &recent) {
        return (recent, GateWindow::Window);
    }
    (overall, GateWindow::Stage)
}

fn violates_threshold(gate: &Gate, recent: &TestResult) -> bool {
    let is_beyond = |estimate: f64| {
        if is_minimum_threshold(&gate.test) {
            estimate < recent.threshold
        } else {
            estimate > recent.threshold
        }
    };
    recent.samples >= gate.min_samples && recent.estimate.is_some_and(is_beyond)
}

/// Whether the threshold is a minimum.
fn is_minimum_threshold(test: &GateTest) -> bool {
    matches!(test, GateTest::Agreement { .. } | GateTest::RewardDifference { .. })
}

/// Returns the streaks, updated with the verdicts of this evaluation.
pub fn streaks_after(before: &Streaks, results: &[GateResult]) -> Streaks {
    results
        .iter()
        .map(|result| {
            let streak = before.get(&result.key).copied().unwrap_or_default();
            let (streak, _) = hysteresis(&result.gate.test).after(streak, &result.judgement.verdict);
            (result.key, streak)
        })
        .collect()
}

/// Versions that gates evaluate: all that get live or shadow traffic, except the stable one and those in
/// quarantine.
pub fn tried_versions(rollout: &Rollout) -> Vec<Ordinal> {
    let is_tried = |version: &Ordinal| *version != rollout.stable() && !rollout.quarantined.contains(version);
    rollout.versions().into_iter().filter(is_tried).collect()
}

/// How many consecutive verdicts settle a gate. A quality gate decides once. Other gates must pass twice, but one
/// failure is usually enough, because their tests allow for repeated evaluation. Latencies of
/// requests that waited together are not independent samples, so latency gates must fail twice.
fn hysteresis(test: &GateTest) -> Hysteresis {
    const TWO: NonZeroU32 = NonZeroU32::MIN.saturating_add(1);
    match test {
        GateTest::LatencyRatio { .. } => Hysteresis { passes: TWO, failures: TWO },
        GateTest::Quality { .. } | GateTest::SimilarOutputs => {
            Hysteresis { passes: NonZeroU32::MIN, failures: NonZeroU32::MIN }
        }
        _ => Hysteresis::default(),
    }
}

/// One version in one stage, compared with the stable one.
#[derive(Clone, Copy)]
struct GateInput<'a> {
    rollout: &'a Rollout,
    model: &'a Model,
    stage: &'a Stage,
    measures: &'a Measures,
    version: Ordinal,
}

impl GateInput<'_> {
    /// Evaluates the gate with this index. See [`judge`] for the other arguments.
    fn result(
        self,
        index: usize,
        gate: &Gate,
        last_windows: &BTreeMap<Millis, LastWindow>,
        streaks: &Streaks,
    ) -> GateResult {
        let Self { rollout, measures, version, .. } = self;
        let overall = self.judge(gate);
        let has_few_requests = overall.samples < gate.min_samples.max(1);

        let last_window = if has_window(&gate.test) { last_windows.get(&gate.window) } else { None };
        let (judgement, span) = match last_window {
            None => (overall, GateWindow::Stage),
            Some(window) => {
                let recent = GateInput { measures: &window.measures, ..self }.judge(gate);
                choose_window(gate, recent, overall, window.partial_span)
            }
        };

        // Too many rejections, or too much more NaN, replace the gate's own result.
        let seen = GateInput { measures: last_window.map_or(measures, |window| &window.measures), ..self };
        let counted = if span == GateWindow::Window { seen } else { self };
        let (excess, judgement, non_finite) =
            match (seen.excess_rejections(gate), seen.excess_non_finite(gate)) {
                (Some(failure), _) => (Some(Excess::Rejections), failure, None),
                (None, Some((failure, affected))) => (Some(Excess::NonFinite), failure, Some(affected)),
                (None, None) => {
                    (None, judgement, gate.test.error_limit().and_then(|_| counted.non_finite_errors()))
                }
            };
        let span = if excess.is_some() && last_window.is_some() { GateWindow::Window } else { span };

        // Requests or the replay can fail a gate. The replay passes it only while there are few requests.
        let fails_live = judgement.verdict == Verdict::Fail;
        let replayed = self
            .judge_replay(gate)
            .filter(|replayed| !fails_live && (has_few_requests || replayed.verdict == Verdict::Fail));
        let is_replayed = replayed.is_some();
        let (mut judgement, span) = replayed.map_or((judgement, span), |it| (it, GateWindow::Stage));
        let details = self.details(is_replayed);
        let non_finite = if is_replayed {
            gate.test.error_limit().and_then(|_| Affected::largest(&details?.non_finite))
        } else {
            non_finite
        };
        let notes = self.apply_details(gate, details, &mut judgement);
        let effect = if is_replayed {
            GateEffect::Decides
        } else {
            self.effect(gate, has_few_requests && !fails_live)
        };
        let uses_earlier_traffic = !is_replayed && self.uses_earlier_traffic(&gate.test);

        let key = (index, version);
        let before = streaks.get(&key).copied().unwrap_or_default();
        let (_, settled) = hysteresis(&gate.test).after(before, &judgement.verdict);
        let reason = rollout.verdict_of(gate).and_then(|(_, verdict)| verdict.reason);
        let rewards_are_rates = rollout.spec.reward().is_some_and(|it| it.kind == RewardKind::Conversion);
        GateResult {
            sees_only_successes: matches!(gate.test, GateTest::RewardDifference { .. })
                && measures.only_successes([rollout.stable(), version]).is_some(),
            key,
            gate: gate.clone(),
            judgement,
            settled,
            span,
            effect,
            uses_earlier_traffic,
            excess,
            non_finite,
            notes,
            is_replayed,
            stable: rollout.stable(),
            rewards_are_rates,
            quality: self.quality_progress(gate),
            reason,
        }
    }

    /// Returns the notes for the gate's line. The agreement of single classes may also change `judgement`.
    fn apply_details(
        &self,
        gate: &Gate,
        details: Option<&CopyDetails>,
        judgement: &mut TestResult,
    ) -> Vec<String> {
        match (gate.test, details) {
            (GateTest::Agreement { min }, Some(details)) => {
                let declared =
                    self.model.versions.get(&self.rollout.stable()).and_then(|it| it.classes.as_deref());
                class_agreement::apply(
                    judgement,
                    details,
                    min.get(),
                    &gate_requirements(gate),
                    declared.unwrap_or_default(),
                )
            }
            (GateTest::SimilarOutputs, _) => Vec::from_iter(self.compare_outputs().1),
            _ => Vec::new(),
        }
    }

    /// Effect of the gate in this stage. If the stable version gets no traffic any more, its earlier traffic
    /// is compared, provided that it has enough samples. Otherwise the gate is idle, because it would wait forever.
    fn effect(&self, gate: &Gate, has_few_requests: bool) -> GateEffect {
        let is_shadowed = self.is_shadowed();
        let has_data = match gate.test {
            GateTest::LatencyRatio { .. } if is_shadowed => return GateEffect::Informs,
            // A replay measures no latency, and no further request may ever arrive.
            GateTest::LatencyRatio { .. } if has_few_requests && self.replayed().is_some() => false,
            GateTest::ErrorRate { .. } => true,
            GateTest::SimilarOutputs if self.stage.weights.len() > 1 => return GateEffect::Holds,
            GateTest::SimilarOutputs => false,
            GateTest::ErrorRateDifference { .. } | GateTest::LatencyRatio { .. } => {
                self.stable_has_traffic() || self.measures.earlier.latency.count() >= gate.min_samples.max(1)
            }
            GateTest::Agreement { .. } => is_shadowed,
            GateTest::RewardDifference { .. } => !is_shadowed && self.stable_has_traffic(),
            // A gate that did not pass in an earlier stage is idle, because a user or the plan accepted that result.
            GateTest::Quality { .. } => self.rollout.verdict_of(gate).is_none_or(|(stage, verdict)| {
                stage == self.rollout.stage || verdict.outcome == QualityOutcome::Passed
            }),
        };
        if has_data { GateEffect::Decides } else { GateEffect::Idle }
    }

    fn uses_earlier_traffic(&self, test: &GateTest) -> bool {
        let compares = matches!(test, GateTest::ErrorRateDifference { .. } | GateTest::LatencyRatio { .. });
        compares && !self.stable_has_traffic()
    }

    fn stable_has_traffic(&self) -> bool {
        weights_in_force(self.rollout).contains_key(&self.rollout.stable())
    }

    /// Requests of the stable version that others are compared with.
    fn stable_requests(&self) -> Option<&TrafficCell> {
        if self.stable_has_traffic() {
            self.measures.requests.get(&self.rollout.stable())
        } else {
            Some(&self.measures.earlier)
        }
    }

    /// Whether the version gets shadow traffic instead of live traffic.
    fn is_shadowed(&self) -> bool {
        self.stage.shadow.as_ref().is_some_and(|shadow| shadow.version == self.version)
    }

    /// Returns the number of errors, and that of all requests or copies.
    fn errors(&self) -> (u64, u64) {
        let (errors, requests) = if self.is_shadowed() {
            let copies = self.measures.copies.get(&self.version);
            copies.map_or((0, 0), |copies| (copies.errors, copies.compared + copies.errors))
        } else {
            errors_of(self.measures.requests.get(&self.version))
        };
        (requests.min(errors + self.non_finite_errors().map_or(0, |it| it.responses)), requests)
    }

    fn affected_outputs(&self) -> Vec<Affected> {
        let cell = self.measures.requests.get(&self.version);
        cell.map(|cell| self.measures.baseline.affected_in(cell)).unwrap_or_default()
    }

    /// NaN is an error in an output in which the stable version has never had it.
    fn non_finite_errors(&self) -> Option<Affected> {
        if self.is_shadowed() {
            return Affected::largest(&self.details(false)?.non_finite);
        }
        self.affected_outputs().into_iter().find(|it| it.stable_responses == 0)
    }

    /// Returns a failure if the version provably has more NaN in an output in which the stable version has some.
    fn excess_non_finite(&self, gate: &Gate) -> Option<(TestResult, Affected)> {
        let responses = self.measures.served_count(self.version);
        self.affected_outputs().into_iter().filter(|it| it.stable_responses > 0).find_map(|it| {
            let stable = (it.stable_responses, self.measures.baseline.responses);
            Some((proven_excess(gate, stable, (it.responses, responses))?, it))
        })
    }

    /// Returns a failure if the version provably rejects more requests than the stable one, by more than the
    /// gate allows for errors. Rejected requests were shed or timed out. They are not errors, since overload hits
    /// both versions, but a slow version has more of them. A version with more traffic than the stable one is not
    /// checked, because its higher load could be the cause.
    fn excess_rejections(&self, gate: &Gate) -> Option<TestResult> {
        let weights = weights_in_force(self.rollout);
        let weight = |version| weights.get(&version).copied().unwrap_or(0);
        if self.is_shadowed() || weight(self.version) > weight(self.rollout.stable()) {
            return None;
        }
        let rejections = |version| {
            let cell = self.measures.requests.get(&version);
            cell.map_or((0, 0), |cell| (cell.turned_away, cell.turned_away + cell.evaluated_requests()))
        };
        proven_excess(gate, rejections(self.rollout.stable()), rejections(self.version))
    }

    fn judge(&self, gate: &Gate) -> TestResult {
        let settings = gate_requirements(gate);
        match gate.test {
            GateTest::ErrorRate { max } => {
                let (errors, requests) = self.errors();
                error_rate(errors, requests, probability(max), &settings)
            }
            GateTest::ErrorRateDifference { max } => {
                let (stable_errors, stable_requests) = errors_of(self.stable_requests());
                let (errors, requests) = self.errors();
                rate_difference(stable_errors, stable_requests, errors, requests, share(max), &settings)
            }
            GateTest::LatencyRatio { quantile, max_ratio } => {
                let gate =
                    LatencyGate { quantile: probability(quantile), max_ratio: max_ratio.0 as f64 / 1e6 };
                self.evaluate_latency(
                    &gate,
                    &TestSettings { required_evidence: RequiredEvidence::Plausible, ..settings },
                )
            }
            GateTest::Agreement { min } => {
                let copies = self.measures.copies.get(&self.version);
                let (agreed, compared) = copies.map_or((0, 0), |copies| (copies.agreed, copies.compared));
                agreement(agreed, compared, probability(min), &settings)
            }
            GateTest::SimilarOutputs => self.compare_outputs().0,
            GateTest::RewardDifference { max_drop } => self.evaluate_reward(max_drop, &settings),
            GateTest::Quality { margin, .. } => {
                let verdict = self.rollout.verdict_of(gate).map(|(_, verdict)| verdict);
                quality_gate::judgement(
                    gate,
                    margin,
                    verdict,
                    self.quality_progress(gate).unwrap_or_default().labels,
                )
            }
        }
    }

    fn compare_outputs(&self) -> (TestResult, Option<String>) {
        similar_outputs::judge(self.model, [self.rollout.stable(), self.version], self.measures)
    }

    fn replayed(&self) -> Option<&ReplayCounts> {
        self.measures.replayed_in(self.stage)
    }

    /// The details of the replayed rows, or else those of the copies.
    fn details(&self, is_replayed: bool) -> Option<&CopyDetails> {
        if is_replayed {
            Some(&self.replayed()?.details)
        } else {
            Some(&self.measures.copies.get(&self.version)?.details)
        }
    }

    /// Returns `None` if there are no replayed rows, or they say nothing about this gate.
    fn judge_replay(&self, gate: &Gate) -> Option<TestResult> {
        let counts = self.replayed()?;
        let settings = gate_requirements(gate);
        let rows = counts.rows();
        let errors =
            rows.min(counts.refused + counts.details.non_finite.largest().map_or(0, |(_, rows)| rows));
        match gate.test {
            GateTest::ErrorRate { max } => Some(error_rate(errors, rows, probability(max), &settings)),
            // A job logs only the rows that it has scored.
            GateTest::ErrorRateDifference { max } => {
                Some(rate_difference(0, rows, errors, rows, share(max), &settings))
            }
            GateTest::Agreement { min } if self.is_shadowed() => {
                Some(agreement(counts.agreed, counts.compared, probability(min), &settings))
            }
            _ => None,
        }
    }

    fn quality_progress(&self, gate: &Gate) -> Option<QualityProgress> {
        let is_undecided =
            matches!(gate.test, GateTest::Quality { .. }) && self.rollout.verdict_of(gate).is_none();
        let found = || self.measures.quality.get(&self.rollout.index_of(gate)?).cloned();
        is_undecided.then(|| found().unwrap_or_default())
    }

    fn evaluate_latency(&self, gate: &LatencyGate, settings: &TestSettings) -> TestResult {
        let nothing = LatencySketch::default();
        if self.is_shadowed() {
            let copies = self.measures.copies.get(&self.version);
            let (live, own) =
                copies.map_or((&nothing, &nothing), |copies| (&copies.live_latency, &copies.latency));
            return latency_ratio(&Sketch(live), &Sketch(own), gate, settings);
        }
        // `crowded` holds the latencies of rows that a stream job (such as a Kafka consumer) served together. They
        // are left out, because they depend on the version's share of the traffic.
        let [stable, own] = [self.stable_requests(), self.measures.requests.get(&self.version)]
            .map(|cell| cell.map(|cell| cell.latency.without(&cell.crowded)).unwrap_or_default());
        latency_ratio(&Sketch(&stable), &Sketch(&own), gate, settings)
    }

    fn evaluate_reward(&self, max_drop: Micro, settings: &TestSettings) -> TestResult {
        let margin = (max_drop.0 as f64 / 1e6).max(0.0);
        let guardrail =
            GuardrailSpec { metric: metric_of(self.rollout.spec.reward()), margin, alpha: settings.alpha };
        let nothing = starling_statistics::sums::ArmSums::default();
        let sums = |version| self.measures.rewards.get(&version).unwrap_or(&nothing);
        // A bandit's sums mix periods with different traffic weights, so its rewards are compared period by period.
        let slices =
            |version| if self.rollout.is_clustered() { None } else { self.measures.slices.get(&version) };
        let periods = slices(self.rollout.stable())
            .zip(slices(self.version))
            .and_then(|arms| by_period(arms.into(), BatchNumber(0)).ok());
        let (stable, own) = match &periods {
            Some([stable, own]) => (stable, own),
            None => (sums(self.rollout.stable()), sums(self.version)),
        };
        guardrail
            .judge(stable, own, settings.samples_min, &AsymptoticSequence::DEFAULT)
            .unwrap_or_else(|error| TestResult::open(-margin, 0, error))
    }
}

/// Returns a failure if a share exceeds the stable version's by more than an error gate allows. Each pair is a count
/// and its total.
fn proven_excess(gate: &Gate, stable: (u64, u64), own: (u64, u64)) -> Option<TestResult> {
    let max = share(gate.test.error_limit()?);
    let difference = rate_difference(stable.0, stable.1, own.0, own.1, max, &gate_requirements(gate));
    (difference.verdict == Verdict::Fail).then_some(difference)
}

/// Requirements for gates on rates and rewards.
pub(super) fn gate_requirements(gate: &Gate) -> TestSettings {
    let alpha = Alpha::new(share(gate.alpha)).unwrap_or(Alpha::FIVE_PERCENT);
    TestSettings { alpha, samples_min: gate.min_samples, required_evidence: RequiredEvidence::Proven }
}

/// Returns the number of errors, and the number of requests that count toward the error rate.
fn errors_of(requests: Option<&TrafficCell>) -> (u64, u64) {
    requests.map_or((0, 0), |cell| (cell.errors, cell.evaluated_requests()))
}

/// Makes a latency sketch readable for the statistics.
struct Sketch<'a>(&'a LatencySketch);

impl OrderStatistics for Sketch<'_> {
    fn count(&self) -> u64 {
        self.0.count()
    }

    fn at_rank(&self, rank: u64) -> f64 {
        self.0.at_rank_micros(rank).unwrap_or(f64::NAN)
    }

    fn relative_error(&self) -> f64 {
        RELATIVE_ACCURACY
    }
}

fn share(parts: PartsPerMillion) -> f64 {
    f64::from(parts.get()) / 1e6
}

fn probability(parts: PartsPerMillion) -> Probability {
    Probability::from_parts_per_million(parts.get())
}

impl GateResult {
    pub fn version(&self) -> Ordinal {
        self.key.1
    }

    pub fn is_enforced(&self) -> bool {
        self.effect == GateEffect::Decides
    }

    /// Whether nothing needs to wait for the gate: it has passed often enough, or has no effect.
    pub fn is_cleared(&self) -> bool {
        !self.is_enforced() || self.settled == StreakDecision::Pass
    }

    /// Whether the gate has failed for good.
    pub fn fails(&self) -> bool {
        self.is_enforced() && self.settled == StreakDecision::Fail
    }

    /// Whether the gate has enough samples and has not failed. A pass counts too, since it may need to be repeated.
    pub fn is_inconclusive_with_samples(&self) -> bool {
        let is_all_seen = !matches!(self.span, GateWindow::NotAllSeen(_));
        is_all_seen
            && matches!(self.judgement.verdict, Verdict::Pass | Verdict::Inconclusive(Reason::StillOpen))
    }

    /// Whether the gate waits for labels, which may take weeks.
    pub fn awaits_labels(&self) -> bool {
        self.quality.as_ref().is_some_and(|progress| progress.obstacle.is_none())
    }

    /// The time since which a problem has kept a quality gate from deciding. Too few labels do not count as one.
    pub fn obstacle_since(&self) -> Option<LogTime> {
        self.quality.as_ref()?.obstacle_since
    }

    /// Whether waiting can no longer change the result.
    pub fn is_final(&self) -> bool {
        matches!(self.gate.test, GateTest::Quality { .. }) && self.quality.is_none()
    }

    /// The numbers of the gate, for an event.
    pub fn measure(&self) -> Measure {
        measure_of(self.name().into_owned(), self.version(), &self.judgement, self.gate.alpha)
    }

    /// Name of the gate in the manifest.
    pub fn name(&self) -> Cow<'static, str> {
        Cow::Borrowed(match self.gate.test {
            GateTest::ErrorRate { .. } => "errorRate",
            GateTest::ErrorRateDifference { .. } => "errorRateDifference",
            GateTest::LatencyRatio { quantile, .. } => {
                let percent = f64::from(quantile.get()) / 1e4;
                return Cow::Owned(format!("latencyP{}", number(percent)));
            }
            GateTest::Agreement { .. } => "agreement",
            GateTest::SimilarOutputs => "similarOutputs",
            GateTest::RewardDifference { .. } => "rewardDifference",
            GateTest::Quality { metric, .. } => return Cow::Owned(format!("quality {}", metric.name())),
        })
    }
}

/// The numbers of a test result, for an event.
pub fn measure_of(what: String, version: Ordinal, judgement: &TestResult, alpha: PartsPerMillion) -> Measure {
    let bound = |bound: f64| bound.is_finite().then(|| micro(bound));
    Measure {
        what,
        version: Some(version),
        value: micro(judgement.estimate.unwrap_or_default()),
        lower: bound(judgement.interval.lower()),
        upper: bound(judgement.interval.upper()),
        samples: judgement.samples,
        threshold: Some(micro(judgement.threshold)),
        alpha: Some(alpha),
    }
}

/// Formats a number with at most six decimals, and without trailing zeroes.
pub fn number(value: f64) -> String {
    if !value.is_finite() {
        return if value > 0.0 { "any".to_owned() } else { "-any".to_owned() };
    }
    // Tiny values get scientific notation. Those below 1e-10 are rounding errors, and are shown as 0.
    if (1e-10..1e-5).contains(&value.abs()) {
        return format!("{value:.1e}");
    }
    let text = format!("{value:.6}");
    match text.trim_end_matches('0').trim_end_matches('.') {
        "-0" => "0".to_owned(),
        text => text.to_owned(),
    }
}

/// Converts to millionths. NaN becomes 0.
pub fn micro(value: f64) -> Micro {
    // The cast saturates.
    Micro((value * 1e6).round() as i64)
}
