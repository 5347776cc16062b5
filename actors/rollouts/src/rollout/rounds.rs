//! One pass over all rollouts that are due. Keeps the time of each rollout's next evaluation, and the state
//! that the last one left for it (`PlanMemory`). Uses no clock and no network.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use starling_domain::rollouts::spec::Strategy;
use starling_domain::{LogIndex, LogTime, Model, NodeId, Rollout, RolloutName, State};
use starling_proto::peer::node_report::WaitingRollout;

use super::approvals;
use super::fence_wait::pending_conditions;
use super::gates::tried_versions;
use super::job_replay::{ReplaysByRun, replayed_jobs};
use super::measures::Measures;
use super::plan::{AbsentVersions, LostVersions, PlanInput, PlanMemory, RolloutPlan, plan};
use super::quality_watch::ProgressByRun;
use starling_serving::request_schema::bindings::{self, BoundInput, BoundLookup};
use starling_serving::traffic::drops::Drops;
use starling_serving::traffic::stage_traffic::{Traffic, stage_epochs};

pub struct RoundInput<'a> {
    pub state: &'a State,
    /// The counts of all nodes.
    pub traffic: &'a Traffic,
    /// The time by the clock of the Raft log.
    pub now: LogTime,
    /// Live nodes whose present counts are not known.
    pub unreported: &'a [NodeId],
    /// The lookups whose stores fail, by name, each with the reason.
    pub failing_lookups: &'a BTreeMap<String, String>,
    pub quality: &'a ProgressByRun,
    pub replays: &'a ReplaysByRun,
    /// Returns the versions of a rollout that no live node has had loaded for a while.
    pub gone: &'a dyn Fn(&Rollout, &Model) -> LostVersions,
    /// Returns the versions of a model's rollout that no live node holds now.
    pub absent: &'a dyn Fn(&Model) -> AbsentVersions,
}

#[derive(Debug)]
pub struct PlannedRollout {
    pub rollout: Arc<Rollout>,
    pub measures: Measures,
    pub plan: RolloutPlan,
}

/// The time of each rollout's next evaluation, and the memory of the last one.
#[derive(Debug, Default)]
pub struct Rounds {
    kept: HashMap<RolloutName, RolloutTimer>,
}

#[derive(Debug)]
struct RolloutTimer {
    revision: LogIndex,
    due: Instant,
    memory: PlanMemory,
    waiting: Option<WaitingRollout>,
}

impl RoundInput<'_> {
    /// Evaluates one rollout; `None` if its model does not exist any more.
    pub fn evaluate(&self, rollout: &Arc<Rollout>, memory: &PlanMemory) -> Option<PlannedRollout> {
        let model = self.state.models.get(rollout.spec.model.as_str())?;
        let quality = self.quality.get(&rollout.started_at).cloned().unwrap_or_default();
        let is_replayed = !replayed_jobs(self.state, rollout).is_empty();
        let replay = is_replayed.then(|| self.replays.get(&rollout.started_at).cloned().unwrap_or_default());
        let measures = Measures { quality, replay, ..Measures::new(rollout, model, self.traffic, self.now) };
        let gone = (self.gone)(rollout, model);
        let fence_conditions =
            pending_conditions(self.state.routes.get(model.name.as_str()).map(|route| &**route));
        let plan = plan(&PlanInput {
            state: self.state,
            rollout,
            model,
            measures: &measures,
            now: self.now,
            gone: &gone,
            absent: &(self.absent)(model),
            unreported: self.unreported,
            fence_conditions: &fence_conditions,
            outages: &self.outages(rollout, model),
            memory,
        });
        Some(PlannedRollout { rollout: Arc::clone(rollout), measures, plan })
    }

    /// Describes the reasons why the rollout's counts are unreliable.
    fn outages(&self, rollout: &Rollout, model: &Model) -> Vec<String> {
        let mut outages = self.failing_stores(rollout, model);
        let Drops { through_index, are_continuing } = self.traffic.drops;
        // Dropped counts make the stage in which they were dropped unreliable. A/B tests and bandits have only one
        // stage and would be blocked forever, so they wait only while counts are still being dropped.
        let lacks_counts = match rollout.spec.strategy {
            Strategy::AbTest(_) | Strategy::Bandit(_) => are_continuing,
            _ => {
                let (first_epoch, _) = stage_epochs(rollout);
                // Both are Raft log indexes: of the stage's first route, and up to which counts were dropped.
                first_epoch <= through_index
            }
        };
        outages.extend(
            lacks_counts.then(|| "counts that a node has dropped because a table was full".to_owned()),
        );
        outages
    }

    /// Describes the failing feature stores that supply an input of a candidate version.
    fn failing_stores(&self, rollout: &Rollout, model: &Model) -> Vec<String> {
        if self.failing_lookups.is_empty() {
            return Vec::new();
        }
        let tried =
            Vec::from_iter(tried_versions(rollout).iter().filter_map(|ordinal| model.versions.get(ordinal)));
        let outage = |lookup: BoundLookup| {
            let reason =
                if lookup.upstream.is_none() { self.failing_lookups.get(&lookup.name) } else { None }?;
            let is_used =
                |input: &BoundInput| tried.iter().any(|version| version.signature.knows_input(&input.name));
            lookup
                .inputs
                .iter()
                .any(is_used)
                .then(|| format!("the store of lookup {} to work again ({reason})", lookup.name))
        };
        bindings::for_model(self.state, model.name.as_str()).into_iter().filter_map(outage).collect()
    }
}

impl Rounds {
    /// Rollouts that are new, have changed, or have reached the time of their next evaluation.
    pub fn due(&self, state: &State, at: Instant) -> Vec<Arc<Rollout>> {
        let is_due = |rollout: &&Arc<Rollout>| match self.kept.get(&rollout.name) {
            Some(kept) => kept.revision != rollout.revision || kept.due <= at,
            None => true,
        };
        state.rollouts.active().filter(is_due).cloned().collect()
    }

    /// Evaluates each rollout, and notes when it is due again: after its interval, or when its stage is over,
    /// whichever is sooner.
    pub fn evaluate(
        &mut self,
        view: &RoundInput<'_>,
        due: &[Arc<Rollout>],
        at: Instant,
    ) -> Vec<PlannedRollout> {
        let mut evaluated = Vec::with_capacity(due.len());
        for rollout in due {
            let before = self.kept.remove(&rollout.name).map(|kept| kept.memory).unwrap_or_default();
            let Some(planned) = view.evaluate(rollout, &before) else { continue };
            let interval = Duration::from_millis(rollout.spec.interval.0);
            let wait = planned.plan.next.not_before.map_or(interval, |left| interval.min(left));
            let memory = planned.plan.memory.clone();
            let waiting = approvals::to_report(rollout, &planned.plan);
            let kept = RolloutTimer { revision: rollout.revision, due: at + wait, memory, waiting };
            self.kept.insert(rollout.name.clone(), kept);
            evaluated.push(planned);
        }
        evaluated
    }

    /// Evaluates one rollout for a report, without changing anything.
    pub fn preview(&self, view: &RoundInput<'_>, rollout: &Arc<Rollout>) -> Option<PlannedRollout> {
        let nothing = PlanMemory::default();
        let memory = self.kept.get(&rollout.name).map_or(&nothing, |kept| &kept.memory);
        view.evaluate(rollout, memory)
    }

    /// The rollouts that needed a user at their last evaluation.
    pub fn waiting(&self) -> Vec<WaitingRollout> {
        self.kept.values().filter_map(|kept| kept.waiting.clone()).collect()
    }

    /// Forgets the rollouts that are over.
    pub fn retain_active(&mut self, state: &State) {
        self.kept
            .retain(|name, _| state.rollouts.get(name.as_str()).is_some_and(|rollout| !rollout.is_over()));
    }

    /// Called when this node does not lead any more.
    pub fn clear(&mut self) {
        self.kept.clear();
    }

    pub fn next_due(&self) -> Option<Instant> {
        self.kept.values().map(|kept| kept.due).min()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use starling_domain::Ordinal;
    use starling_domain::rollouts::spec::{CanaryStep, Gate, Millis, Pause, Strategy};
    use starling_domain::rollouts::{RolloutOutcome, RolloutPhase};

    use super::super::presence::{GONE_AFTER, MissingVersions};
    use super::super::testing::{CANDIDATE, STABLE, World, max_error_rate, p99_ratio, ppm, spec};
    use super::*;
    use starling_serving::placement::readiness_view::{NodeReadiness, ReadinessView};
    use starling_serving::routing::routing_table::VersionId;

    const INTERVAL: Duration = Duration::from_secs(10);
    const WINDOW: Duration = Duration::from_secs(60);
    const SECOND: Duration = Duration::from_secs(1);
    const MS: Duration = Duration::from_millis(1);

    #[derive(Clone, Copy)]
    enum Trouble {
        TenTimesSlower,
        EveryRequestFails,
        NoNodeHasIt,
        OnlyLoading,
    }

    /// A canary with a stage of an hour, which is evaluated every [`INTERVAL`].
    fn canary() -> World {
        let step = |weight| CanaryStep {
            weight: ppm(weight),
            pause: Pause::For(Millis::from_secs(3_600)),
            gates: Vec::new(),
        };
        let strategy =
            Strategy::Canary { to: "v2".parse().unwrap(), steps: vec![step(300_000), step(1_000_000)] };
        let within = |gate| Gate { window: Millis::from_secs(WINDOW.as_secs()), ..gate };
        let mut spec = spec(strategy, vec![within(max_error_rate(10_000)), within(p99_ratio(1.2))]);
        spec.interval = Millis::from_secs(INTERVAL.as_secs());
        World::start(spec)
    }

    /// All nodes report these versions as loaded, and these as being loaded.
    fn readiness(world: &World, loaded: &[Ordinal], loading: &[Ordinal]) -> ReadinessView {
        let id = |ordinal: &Ordinal| VersionId { model_id: world.model_id(), ordinal: *ordinal };
        let reported = NodeReadiness {
            loaded: loaded.iter().map(|ordinal| (id(ordinal), 8_u32)).collect(),
            loading: loading.iter().map(id).collect(),
            ..NodeReadiness::default()
        };
        let members = world.cluster.state.members.iter();
        members.fold(ReadinessView::default(), |view, member| {
            view.with(member.node_id, reported.clone(), 0).unwrap_or(view)
        })
    }

    /// The candidate works for ten minutes and then has this trouble. Returns the time until it is rolled
    /// back, by the controller's clock, which ticks once a second.
    fn taken_back_after(trouble: Trouble) -> Duration {
        const GOOD: Duration = Duration::from_secs(600);
        let mut world = canary();
        let mut rounds = Rounds::default();
        let mut presence = MissingVersions::default();
        let live: BTreeSet<NodeId> =
            world.cluster.state.members.iter().map(|member| member.node_id).collect();

        let everything = readiness(&world, &[STABLE, CANDIDATE], &[]);
        let without = readiness(&world, &[STABLE], &[]);
        let on_its_way = readiness(&world, &[STABLE], &[CANDIDATE]);
        let started = Instant::now();
        let mut passed = Duration::ZERO;
        while !world.rollout().is_over() {
            passed += SECOND;
            assert!(passed < GOOD * 2, "it is never taken back");
            world.pass(SECOND);
            world.requests(STABLE, 14, 0, MS);

            let mut loaded = &everything;
            match trouble {
                _ if passed <= GOOD => world.requests(CANDIDATE, 6, 0, MS),
                Trouble::TenTimesSlower => world.requests(CANDIDATE, 6, 0, MS * 10),
                Trouble::EveryRequestFails => world.requests(CANDIDATE, 6, 6, MS),
                Trouble::NoNodeHasIt => loaded = &without,
                Trouble::OnlyLoading => loaded = &on_its_way,
            }

            let state = world.cluster.state.clone();
            let at = started + passed;
            presence.update(&state, loaded, &live, at);

            let view = RoundInput {
                quality: &std::collections::BTreeMap::new(),
                replays: &BTreeMap::new(),
                state: &state,
                traffic: &world.traffic,
                now: LogTime::from_micros(world.now_micros),
                unreported: &[],
                failing_lookups: &BTreeMap::new(),
                gone: &|rollout, model| presence.lost(rollout, model, at),
                absent: &|model| presence.absent(model),
            };

            let looked = rounds.evaluate(&view, &rounds.due(&state, at), at);
            for command in looked.into_iter().filter_map(|looked| looked.plan.command) {
                world.apply(command).unwrap();
            }
        }

        let phase = world.rollout().phase.clone();
        assert!(
            matches!(phase, RolloutPhase::Finished { ending: RolloutOutcome::RolledBack, .. }),
            "{phase:?}"
        );
        assert!(passed > GOOD, "it was good until then: {phase:?}");
        passed - GOOD
    }

    #[test]
    fn only_a_stage_that_ran_while_counts_were_dropped_waits_for_them() {
        let mut world = canary();
        let started = stage_epochs(&world.rollout()).0;
        for (through_index, waits) in [(0, false), (started - 1, false), (started, true), (started + 9, true)]
        {
            world.traffic.drops = Drops { through_index, are_continuing: false };
            let view = RoundInput {
                quality: &BTreeMap::new(),
                replays: &BTreeMap::new(),
                state: &world.cluster.state,
                traffic: &world.traffic,
                now: LogTime::from_micros(world.now_micros),
                unreported: &[],
                failing_lookups: &BTreeMap::new(),
                gone: &|_, _| LostVersions::new(),
                absent: &|_| AbsentVersions::new(),
            };
            let rollout = world.cluster.state.rollouts.active().next().unwrap();
            let waits_for = view.evaluate(rollout, &PlanMemory::default()).unwrap().plan.next.waits_for;
            assert_eq!(
                waits_for.iter().any(|what| what.contains("a table was full")),
                waits,
                "{waits_for:?}"
            );
        }
    }

    #[test]
    fn a_candidate_that_breaks_late_is_taken_back_within_an_interval_and_the_window() {
        let rows = [
            ("ten times slower", Trouble::TenTimesSlower, INTERVAL + WINDOW),
            // The first evaluation may be too early for a verdict.
            ("every request fails", Trouble::EveryRequestFails, INTERVAL * 2),
            ("its nodes die", Trouble::NoNodeHasIt, INTERVAL + GONE_AFTER),
            ("its nodes restart and never load it", Trouble::OnlyLoading, INTERVAL + WINDOW),
        ];
        for (case, trouble, limit) in rows {
            let after = taken_back_after(trouble);
            assert!(after <= limit, "{case}: after {after:?}, and {limit:?} is the limit");
        }
    }
}
