//! The Prometheus series of rollouts. Each node counts its own requests, so the sum over all nodes is that of
//! the cluster. Weights, phases and rewards come from the replicated state and are the same on every node.
//! Only the leader shows the verdicts of gates and the estimates for arms.
//!
//! The series of a rollout are removed when it is over. Label values come from the cluster's state, and at most
//! [`ROLLOUTS_MAX`] rollouts have series.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use prometheus::{GaugeVec, Histogram, HistogramVec, IntCounterVec, IntGaugeVec, Opts, Registry};
use starling_domain::rollouts::RolloutPhase;
use starling_domain::{Model, Ordinal, Rollout, RolloutName, State};
use starling_serving::register_metrics::RegisterMetrics;

use super::describe::{guardrail_verdict, verdict_of};
use super::measures::{Measures, weights_in_force};
use super::plan::{ArmsAnalysis, RolloutPlan, label};
use super::report::GateVerdict;
use super::rounds::PlannedRollout;
use starling_serving::routing::routing_table::VersionId;
use starling_serving::traffic::stage_traffic::Traffic;
use starling_serving::traffic::{Ledger, TrafficCell};

/// Maximum number of rollouts that have series of their own, in order of model.
pub const ROLLOUTS_MAX: usize = 1_000;

const ARM_LABELS: [&str; 4] = ["model", "version", "rollout", "arm"];
const PHASES: [&str; 3] = ["running", "paused", "held"];
/// Upper bounds in seconds, the same as for all predictions.
const DURATION_BUCKETS: [f64; 16] = [
    0.000_1, 0.000_25, 0.000_5, 0.001, 0.002_5, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0,
];

pub struct RolloutMetrics {
    requests: IntCounterVec,
    errors: IntCounterVec,
    turned_away: IntCounterVec,
    durations: HistogramVec,
    rewards: GaugeVec,
    reward_sum: GaugeVec,
    weight: GaugeVec,
    posterior_mean: GaugeVec,
    probability_best: GaugeVec,
    phase: IntGaugeVec,
    stage: IntGaugeVec,
    gate: IntGaugeVec,
    /// Steps that this node proposed, by step and outcome.
    pub steps: IntCounterVec,
    /// Duration of one pass over the rollouts that are due.
    pub pass: Histogram,
    published: Mutex<HashMap<RolloutName, RolloutSeries>>,
}

#[derive(Debug, Default)]
struct RolloutSeries {
    /// The state of the rollout from which the reward gauges were computed. It is used to detect changes.
    rewards_of: Weak<Rollout>,
    model: String,
    arms: HashMap<Ordinal, ArmSeries>,
    /// The gates that have a series, by version and gate.
    gates: BTreeSet<(String, String)>,
}

#[derive(Debug)]
struct ArmSeries {
    labels: [String; 4],
    /// All requests to the version on this node so far, those before the rollout included. This total only
    /// grows, even when the counts of old route revisions are merged.
    counted: TrafficCell,
}

impl RolloutMetrics {
    /// Fails if the series are already registered.
    pub fn register(registry: &Registry) -> Result<Self, prometheus::Error> {
        let gauges =
            |name: &str, help: &str| registry.add(GaugeVec::new(Opts::new(name, help), &ARM_LABELS)?);
        Ok(Self {
            requests: registry.counters(
                "starling_rollout_requests_total",
                &ARM_LABELS,
                "Prediction requests to this node, by the rollout arm that they were routed to",
            )?,
            errors: registry.counters(
                "starling_rollout_errors_total",
                &ARM_LABELS,
                "Requests to an arm that failed, without client errors",
            )?,
            turned_away: registry.counters(
                "starling_rollout_turned_away_total",
                &ARM_LABELS,
                "Requests to an arm that were shed or timed out; they do not count as errors",
            )?,
            durations: registry.histograms(
                "starling_rollout_request_duration_seconds",
                &ARM_LABELS,
                &DURATION_BUCKETS,
                "Response latency, accurate to one percent",
            )?,
            rewards: gauges("starling_rollout_rewards", "Rewards that count")?,
            reward_sum: gauges("starling_rollout_reward_sum", "Sum of the rewards that count")?,
            weight: gauges("starling_rollout_weight", "Share of the traffic, 0 to 1")?,
            posterior_mean: gauges(
                "starling_rollout_posterior_mean",
                "Estimated mean reward of a bandit's arm; on the leader",
            )?,
            probability_best: gauges(
                "starling_rollout_probability_best",
                "Probability that a bandit's arm is the best; on the leader",
            )?,
            phase: registry.gauges(
                "starling_rollout_phase",
                &["model", "rollout", "phase"],
                "1 for the phase that a rollout is in",
            )?,
            stage: registry.gauges(
                "starling_rollout_stage",
                &["model", "rollout"],
                "The stage that a rollout is in, from 1",
            )?,
            gate: registry.gauges(
                "starling_rollout_gate",
                &["model", "version", "rollout", "gate"],
                "Verdict of a gate: 1 pass, 0 inconclusive, -1 fail; on the leader",
            )?,
            steps: registry.counters(
                "starling_rollout_steps_total",
                &["step", "outcome"],
                "Steps that this node proposed while it led, by step and outcome",
            )?,
            pass: registry.histogram(
                "starling_rollout_pass_seconds",
                &DURATION_BUCKETS,
                "Time that one pass over the rollouts that are due took the leader",
            )?,
            published: Mutex::default(),
        })
    }

    fn arm_gauges(&self) -> [&GaugeVec; 5] {
        [&self.rewards, &self.reward_sum, &self.weight, &self.posterior_mean, &self.probability_best]
    }

    /// Updates the series from the counts of this node and the replicated state. Called about once a second.
    pub fn observe(&self, state: &State, local_counts: &Ledger) {
        let models =
            state.rollouts.active().filter_map(|rollout| state.models.get(rollout.spec.model.as_str()));
        let requests =
            models.flat_map(|model| local_counts.cells_of(model.id)).map(|(key, cell)| (*key, cell.clone()));
        let traffic = Traffic { requests: requests.collect(), ..Traffic::default() };
        let mut published = self.published.lock();
        let mut active: BTreeSet<&RolloutName> = BTreeSet::new();
        for rollout in state.rollouts.active().take(ROLLOUTS_MAX) {
            active.insert(&rollout.name);
            let entry = published.entry(rollout.name.clone()).or_default();
            self.update_series(state, rollout, &traffic, entry);
        }
        let over: Vec<RolloutName> =
            published.keys().filter(|name| !active.contains(name)).cloned().collect();
        for name in over {
            if let Some(gone) = published.remove(&name) {
                self.remove_series(&name, &gone);
            }
        }
    }

    fn update_series(
        &self,
        state: &State,
        rollout: &Arc<Rollout>,
        traffic: &Traffic,
        published: &mut RolloutSeries,
    ) {
        let Some(model) = state.models.get(rollout.spec.model.as_str()) else { return };

        published.model = model.name.to_string();
        let newest = Arc::downgrade(rollout);

        // With `missing`, unrewarded predictions get a default after a delay, so the sums change with time alone.
        let counts_missing = rollout.spec.reward().is_some_and(|reward| reward.missing.is_some());
        let has_changed = counts_missing || !newest.ptr_eq(&published.rewards_of);
        let measures = has_changed.then(|| Measures::new(rollout, model, traffic, state.cluster.log_time));
        published.rewards_of = newest;

        let weights = weights_in_force(rollout);
        let started = rollout.started_at.get();
        for version in rollout.versions() {
            let id = VersionId { model_id: model.id, ordinal: version };
            let arm = published.arms.entry(version).or_insert_with(|| ArmSeries {
                labels: [
                    model.name.to_string(),
                    label(model, version),
                    rollout.name.to_string(),
                    rollout.arm_name(version).unwrap_or_default().to_owned(),
                ],
                counted: traffic.requests_at(id, 0..started),
            });

            self.count(arm, traffic.requests_at(id, 0..u64::MAX));
            let labels = arm.labels.each_ref().map(String::as_str);
            if let Some(rewards) = measures.as_ref().map(|measures| measures.rewards_of(version)) {
                self.rewards.with_label_values(&labels).set(rewards.count() as f64);
                self.reward_sum.with_label_values(&labels).set(rewards.sum());
            }

            let weight = weights.get(&version).copied().unwrap_or(0);
            self.weight.with_label_values(&labels).set(f64::from(weight) / 1e6);
        }

        let model = published.model.as_str();
        let name = rollout.name.as_str();
        let phase = match rollout.phase {
            RolloutPhase::Paused { .. } => "paused",
            RolloutPhase::Held { .. } => "held",
            RolloutPhase::Running | RolloutPhase::Finished { .. } => "running",
        };
        for known in PHASES {
            self.phase.with_label_values(&[model, name, known]).set(i64::from(known == phase));
        }

        self.stage.with_label_values(&[model, name]).set(i64::from(rollout.stage) + 1);
    }

    /// Adds the requests since the last call.
    fn count(&self, arm: &mut ArmSeries, cell: TrafficCell) {
        let labels = arm.labels.each_ref().map(String::as_str);
        let increase = |now: u64, before: u64| now.saturating_sub(before);
        self.requests.with_label_values(&labels).inc_by(increase(cell.requests, arm.counted.requests));
        self.errors.with_label_values(&labels).inc_by(increase(cell.errors, arm.counted.errors));
        let turned_away = increase(cell.turned_away, arm.counted.turned_away);
        self.turned_away.with_label_values(&labels).inc_by(turned_away);
        let durations = self.durations.with_label_values(&labels).local();
        for (seconds, count) in cell.latency.since(&arm.counted.latency) {
            (0..count).for_each(|_| durations.observe(seconds));
        }
        durations.flush();
        arm.counted = cell;
    }

    pub fn set_results(&self, model: &Model, evaluated: &PlannedRollout) {
        let mut published = self.published.lock();
        let Some(published) = published.get_mut(&evaluated.rollout.name) else { return };
        let name = evaluated.rollout.name.as_str();
        let verdicts = gate_verdicts(model, &evaluated.plan);
        for (version, gate) in published.gates.iter().filter(|gate| !verdicts.contains_key(*gate)) {
            let _ = self.gate.remove_label_values(&[&published.model, version, name, gate]);
        }
        for ((version, gate), verdict) in &verdicts {
            self.gate.with_label_values(&[&published.model, version, name, gate]).set(*verdict);
        }
        published.gates = verdicts.into_keys().collect();
        let ArmsAnalysis::Bandit(analysis) = &evaluated.plan.arms else { return };
        for (version, estimate) in &analysis.arms {
            let Some(arm) = published.arms.get(version) else { continue };
            let labels = arm.labels.each_ref().map(String::as_str);
            self.posterior_mean.with_label_values(&labels).set(estimate.posterior_mean);
            let best = estimate.probability_best.unwrap_or_default();
            self.probability_best.with_label_values(&labels).set(best);
        }
    }

    /// Called when this node does not lead any more. The next leader shows the verdicts of the gates.
    pub fn stop_leading(&self) {
        for gauges in [&self.posterior_mean, &self.probability_best] {
            gauges.reset();
        }
        self.gate.reset();
    }

    fn remove_series(&self, name: &RolloutName, gone: &RolloutSeries) {
        // Removal fails if a series was never created, which is harmless.
        for arm in gone.arms.values() {
            let labels = arm.labels.each_ref().map(String::as_str);
            let _ = self.requests.remove_label_values(&labels);
            let _ = self.errors.remove_label_values(&labels);
            let _ = self.turned_away.remove_label_values(&labels);
            let _ = self.durations.remove_label_values(&labels);
            for gauges in self.arm_gauges() {
                let _ = gauges.remove_label_values(&labels);
            }
        }
        for (version, gate) in &gone.gates {
            let _ = self.gate.remove_label_values(&[&gone.model, version, name.as_str(), gate]);
        }
        for phase in PHASES {
            let _ = self.phase.remove_label_values(&[&gone.model, name.as_str(), phase]);
        }
        let _ = self.stage.remove_label_values(&[&gone.model, name.as_str()]);
    }
}

/// Verdicts of the gates that have an effect, by version and name. Of several gates with the same name, the
/// worst verdict is used.
fn gate_verdicts(model: &Model, plan: &RolloutPlan) -> BTreeMap<(String, String), i64> {
    let gates = plan.gates.iter();
    let gates = gates.map(|gate| (gate.version(), gate.name().into_owned(), verdict_of(gate)));
    let guardrails = plan.arms.experiment().into_iter().flat_map(|analysis| &analysis.guardrails);
    let guardrails = guardrails
        .map(|guarded| (guarded.version, guarded.guardrail.metric.to_string(), guardrail_verdict(guarded)));
    let mut verdicts = BTreeMap::new();
    for (version, what, verdict) in gates.chain(guardrails) {
        let verdict = match verdict {
            GateVerdict::Pass => 1,
            GateVerdict::Inconclusive => 0,
            GateVerdict::Fail => -1,
            GateVerdict::NotRequested => continue,
        };
        let worst = verdicts.entry((label(model, version), what)).or_insert(1);
        *worst = verdict.min(*worst);
    }
    verdicts
}

/// Registers the counter of notifications by outcome.
pub fn webhook_outcomes(registry: &Registry) -> Result<IntCounterVec, prometheus::Error> {
    let outcomes = registry.counters(
        "starling_rollout_webhooks_total",
        &["outcome", "reason"],
        "Notifications of rollouts and alerts, by outcome and reason for failure",
    )?;
    // Creates the series of successes, which have no reason, so that it is exported before the first delivery.
    outcomes.with_label_values(&["delivered", ""]);
    Ok(outcomes)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use starling_domain::RolloutCommand;
    use starling_domain::rollouts::commands::StepHeader;
    use starling_domain::rollouts::spec::{GateTest, Micro, Strategy};

    use super::super::testing::{
        CANDIDATE, STABLE, World, bandit, canary, gate, max_error_rate, p99_ratio, ppm, spec,
    };
    use super::*;
    use starling_serving::fault::Fault;
    use starling_serving::traffic::stage_traffic::stage_starts;
    use starling_serving::traffic::{CellKey, RequestOutcome, TrafficRecorder};

    fn ledger(world: &World) -> Ledger {
        let mut ledger = Ledger::default();
        ledger.absorb(world.traffic.requests.iter().map(|(key, cell)| (*key, cell.clone())));
        ledger
    }

    /// Words in the dashboard that begin like the name of a metric.
    fn named_in_the_dashboard() -> BTreeSet<String> {
        let dashboard = include_str!("../../../../deploy/grafana/rollouts.json");
        let parsed: serde_json::Value = serde_json::from_str(dashboard).unwrap();
        assert_eq!(parsed["panels"].as_array().unwrap().len(), 12);
        let words = dashboard.split(|c: char| !(c.is_ascii_alphanumeric() || c == '_'));
        words
            .filter(|word| word.starts_with("starling_"))
            .map(|word| word.trim_end_matches("_bucket").to_owned())
            .collect()
    }

    #[test]
    fn every_metric_that_the_dashboard_names_exists() {
        let registry = Registry::new();
        let metrics = RolloutMetrics::register(&registry).unwrap();
        let world = World::start(canary(vec![max_error_rate(10_000)]));
        metrics.observe(&world.cluster.state, &ledger(&world));
        let arm_labels = ["digits", "v2", "digits-v2", "candidate"];
        metrics.posterior_mean.with_label_values(&arm_labels);
        metrics.probability_best.with_label_values(&arm_labels);
        metrics.gate.with_label_values(&["digits", "v2", "digits-v2", "errorRate"]);
        metrics.steps.with_label_values(&["advance", "taken"]);
        webhook_outcomes(&registry).unwrap();
        let known: BTreeSet<String> =
            registry.gather().iter().map(|family| family.name().to_owned()).collect();
        let named = named_in_the_dashboard();
        assert!(named.len() >= 13, "{named:?}");
        assert_eq!(named.difference(&known).collect::<Vec<_>>(), Vec::<&String>::new());
    }

    #[test]
    fn requests_count_once_over_stages_and_all_series_go_with_the_rollout() {
        let registry = Registry::new();
        let metrics = RolloutMetrics::register(&registry).unwrap();
        let mut world = World::start(canary(vec![max_error_rate(10_000)]));
        let labels = ["digits", "v2", "digits-v2", "candidate"];
        for _ in 0..3 {
            world.requests(CANDIDATE, 1_000, 1, Duration::from_millis(1));
            world.requests(STABLE, 10, 0, Duration::from_millis(1));
            metrics.observe(&world.cluster.state, &ledger(&world));
            metrics.observe(&world.cluster.state, &ledger(&world));
        }
        assert_eq!(metrics.requests.with_label_values(&labels).get(), 3_000);
        assert_eq!(metrics.errors.with_label_values(&labels).get(), 3);
        assert_eq!(metrics.durations.with_label_values(&labels).get_sample_count(), 2_997);
        assert_eq!(metrics.weight.with_label_values(&labels).get(), 0.1);
        world.pass(Duration::from_secs(60));
        world.step();
        world.step();
        assert_eq!(world.rollout().stage, 1);
        world.requests(CANDIDATE, 500, 0, Duration::from_millis(1));
        metrics.observe(&world.cluster.state, &ledger(&world));
        assert_eq!(metrics.requests.with_label_values(&labels).get(), 3_500);
        assert_eq!(metrics.stage.with_label_values(&["digits", "digits-v2"]).get(), 2);

        let name = world.rollout().name.clone();
        world.apply(RolloutCommand::Abort { name, reason: String::new() }).unwrap();
        metrics.observe(&world.cluster.state, &ledger(&world));
        let left = registry.gather().into_iter().filter(|family| {
            family
                .get_metric()
                .iter()
                .any(|metric| metric.get_label().iter().any(|label| label.name() == "rollout"))
        });
        assert_eq!(left.count(), 0);
    }

    #[test]
    fn rewards_are_published_as_they_arrive() {
        let metrics = RolloutMetrics::register(&Registry::new()).unwrap();
        let mut world = World::start(spec(Strategy::Bandit(bandit(&[500_000, 500_000])), vec![]));
        let labels = ["digits", "v2", "digits-v2", "b"];
        for (rewards, known) in [(10, 10.0), (0, 10.0), (5, 15.0)] {
            if rewards > 0 {
                world.rewards(CANDIDATE, rewards, 1);
            }
            metrics.observe(&world.cluster.state, &ledger(&world));
            assert_eq!(metrics.rewards.with_label_values(&labels).get(), known);
        }
        assert_eq!(metrics.reward_sum.with_label_values(&labels).get(), 2.0);
    }

    #[test]
    fn a_bandit_that_has_published_hundreds_of_times_still_knows_every_request() {
        let registry = Registry::new();
        let metrics = RolloutMetrics::register(&registry).unwrap();
        let mut world = World::start(spec(Strategy::Bandit(bandit(&[500_000, 500_000])), vec![]));
        let recorder = TrafficRecorder::default();
        let version = VersionId { model_id: world.model_id(), ordinal: CANDIDATE };

        // This request came before the rollout.
        recorder.record(CellKey { version, epoch: 1 }, RequestOutcome::Failed(Fault::Version));

        for round in 0..300 {
            world.pass(Duration::from_secs(60));
            let rollout = world.rollout();
            let candidate = if round % 2 == 0 { 600_000 } else { 500_000 };

            let step = StepHeader {
                name: rollout.name.clone(),
                expected_revision: rollout.revision,
                reason: String::new(),
                evidence: vec![],
            };

            let weights = vec![(STABLE, ppm(1_000_000 - candidate)), (CANDIDATE, ppm(candidate))];
            world.apply(RolloutCommand::Publish { step, weights }).unwrap();
            let epoch = world.rollout().epochs.last().unwrap().epoch.get();
            recorder.record(CellKey { version, epoch }, RequestOutcome::Answered(Duration::from_millis(1)));
            let local_counts = recorder.read_by_stage(&stage_starts(&world.cluster.state));
            world.traffic.requests = local_counts.cells().map(|(key, cell)| (*key, cell.clone())).collect();
            metrics.observe(&world.cluster.state, &local_counts);
        }

        let measures = world.measures();
        assert_eq!((measures.requests[&CANDIDATE].requests, measures.served_count(CANDIDATE)), (300, 300));
        let labels = ["digits", "v2", "digits-v2", "b"];
        assert_eq!(metrics.requests.with_label_values(&labels).get(), 300);
        assert_eq!(metrics.errors.with_label_values(&labels).get(), 0);
        assert_eq!(metrics.durations.with_label_values(&labels).get_sample_count(), 300);
    }

    #[test]
    fn gates_are_labelled_by_name_and_equal_names_publish_the_worst_verdict() {
        let registry = Registry::new();
        let metrics = RolloutMetrics::register(&registry).unwrap();
        let p50 = GateTest::LatencyRatio { quantile: ppm(500_000), max_ratio: Micro(2_000_000) };
        let gates = vec![gate(p50), p99_ratio(2.0), max_error_rate(500_000), max_error_rate(10_000)];
        let mut world = World::start(canary(gates));
        world.requests(STABLE, 1_000, 0, Duration::from_millis(1));
        world.requests(CANDIDATE, 1_000, 50, Duration::from_millis(1));
        let look = |world: &mut World| {
            let rollout = world.rollout();
            let measures = world.measures();
            PlannedRollout { rollout, measures, plan: world.look() }
        };
        look(&mut world);
        let looked = look(&mut world);
        metrics.observe(&world.cluster.state, &ledger(&world));
        metrics.set_results(world.cluster.state.models.get("digits").unwrap(), &looked);

        let families = registry.gather();
        let family = families.iter().find(|family| family.name() == "starling_rollout_gate").unwrap();
        let published: Vec<(String, f64)> = family
            .get_metric()
            .iter()
            .map(|metric| {
                let name = metric.get_label().iter().find(|label| label.name() == "gate").unwrap();
                (name.value().to_owned(), metric.get_gauge().get_value())
            })
            .collect();

        let expected = [("errorRate", -1.0), ("latencyP50", 1.0), ("latencyP99", 1.0)];
        assert_eq!(published, expected.map(|(name, verdict)| (name.to_owned(), verdict)));
    }
}
