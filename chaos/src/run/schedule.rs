//! Generates the faults of a run. The schedule is a pure function of the seed and the options.

use std::collections::VecDeque;
use std::fmt;

use clap::ValueEnum;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};
use serde::Serialize;

/// Number of nodes that scaling out adds, and scaling in takes away.
pub(super) const SCALE_STEP: usize = 3;
/// Each node of a run has its own loopback addresses, which run out after this many.
const STARTED_NODES_MAX: usize = 90;
/// Duration of a long fault. It exceeds the time that the checks give the cluster to notice a fault and to accept
/// writes again.
const LONG_FAULT_S: std::ops::RangeInclusive<u64> = 22..=25;
const BRIEF_FAULT_S: std::ops::RangeInclusive<u64> = 2..=5;
/// Time that is planned for causing a fault and for healing after it. The next fault waits if it takes longer.
const RECOVERY_S: u64 = 6;
const CLOCK_JUMPS_S: [i64; 4] = [-6 * 3_600, -90, 90, 6 * 3_600];

/// The kinds of faults, as named by `--faults`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum FaultKind {
    /// SIGKILL to one node, a minority or all nodes, which are then restarted
    Kill,
    /// SIGSTOP to one node or a minority
    Pause,
    /// SIGTERM to one node or a minority, which are then restarted
    Sigterm,
    /// A new node joins
    Join,
    /// A running node is removed with `node remove`
    Leave,
    /// Three nodes join, ordinary or non-voting, together or one by one
    ScaleOut,
    /// Three nodes get SIGTERM and stay away, together or one by one
    ScaleIn,
    /// One node is partitioned
    Isolation,
    /// The cluster is split in two
    Halves,
    /// Two groups reach each other only through one node
    Bridge,
    /// Each node reaches a different majority; needs four nodes
    Ring,
    /// Two nodes cannot reach each other
    BrokenLink,
    /// The bytes to or from one node are lost
    OneWay,
    /// Connections to one node fail, but its outgoing connections work
    ClosedPort,
    /// One node is partitioned again and again
    Flapping,
    /// A round trip between nodes takes 100 ms
    Delay,
    /// Each fsync of one node takes 0.2 or 1.5 s
    SlowDisk,
    /// No fsync of one node returns
    HangingDisk,
    /// The wall clock of one node jumps, alone or during another fault
    Clock,
}

impl FaultKind {
    pub(super) fn needs_preload(self) -> bool {
        matches!(self, Self::SlowDisk | Self::HangingDisk | Self::Clock)
    }

    /// Whether a long fault of this kind gives every check something to evaluate.
    fn exercises_all_checks(self) -> bool {
        use FaultKind::{
            Bridge, BrokenLink, ClosedPort, Halves, HangingDisk, Isolation, Kill, OneWay, Pause, Sigterm,
        };
        [Kill, Pause, Sigterm, Isolation, Halves, Bridge, BrokenLink, OneWay, ClosedPort, HangingDisk]
            .contains(&self)
    }
}

impl fmt::Display for FaultKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.to_possible_value().map_or(Ok(()), |value| f.write_str(value.get_name()))
    }
}

/// The node at which a fault is aimed. It is looked up when the fault begins.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum FaultTarget {
    Leader,
    Follower,
    /// The only node that holds a model
    Holder,
}

/// How many nodes a signal is sent to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Spread {
    One,
    Minority,
    All,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(tag = "fault", rename_all = "kebab-case")]
pub(super) enum FaultAction {
    Kill {
        spread: Spread,
    },
    Pause {
        spread: Spread,
    },
    Sigterm {
        spread: Spread,
    },
    Join,
    Leave,
    ScaleOut {
        non_voting: bool,
        one_by_one: bool,
    },
    /// Ordinary nodes go oldest first, or newest first.
    ScaleIn {
        non_voting: bool,
        one_by_one: bool,
        oldest: bool,
    },
    Isolation,
    Halves,
    Bridge,
    Ring,
    BrokenLink,
    OneWay {
        inbound: bool,
    },
    ClosedPort,
    Flapping {
        period_ms: u64,
    },
    Delay,
    SlowDisk {
        sync_ms: u64,
    },
    HangingDisk,
    Clock,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub(super) struct FaultStep {
    /// Earliest start, counted from the start of the traffic.
    pub(super) at_s: u64,
    pub(super) lasts_s: u64,
    #[serde(skip)]
    pub(super) kind: FaultKind,
    #[serde(flatten)]
    pub(super) action: FaultAction,
    pub(super) target: FaultTarget,
    /// Seed for the random order of the nodes other than the target.
    pub(super) shuffle: u32,
    /// The clock of the target jumps this far during the fault.
    pub(super) clock_jump_s: i64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(super) struct ScheduleSpec {
    pub(super) seed: u64,
    pub(super) nodes: usize,
    pub(super) duration_s: u64,
    pub(super) faults: Vec<FaultKind>,
    /// If set, each fault hits this node alone.
    pub(super) target: Option<FaultTarget>,
    /// Whether the binary under test has `--non-voting`.
    pub(super) non_voting: bool,
    /// If absent, odd seeds use TLS.
    #[serde(skip)]
    pub(super) tls: Option<bool>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(super) struct Schedule {
    #[serde(flatten)]
    pub(super) plan: ScheduleSpec,
    pub(super) tls: bool,
    pub(super) steps: Vec<FaultStep>,
}

/// The size of the cluster at a point of the schedule.
struct ClusterSize {
    /// Without the nodes that scaling out has added.
    nodes: usize,
    /// `None` unless the cluster is scaled out.
    added_nodes_are_non_voting: Option<bool>,
    /// Number of nodes started so far, including removed ones.
    started: usize,
}

impl Schedule {
    /// Takes fault kinds from a shuffled deck until the planned duration is filled. If a kind needs a membership
    /// change first, that change is scheduled, and the kind goes back on top of the deck.
    pub(super) fn draw(plan: ScheduleSpec) -> Self {
        let mut random = StdRng::seed_from_u64(plan.seed);
        let mut size =
            ClusterSize { nodes: plan.nodes, added_nodes_are_non_voting: None, started: plan.nodes };
        let mut deck = VecDeque::new();
        let mut steps = Vec::new();
        let mut at_s = 2;
        while at_s + BRIEF_FAULT_S.start() + RECOVERY_S <= plan.duration_s || steps.is_empty() {
            if deck.is_empty() {
                deck = shuffled_deck(&plan, &size, steps.is_empty(), &mut random);
            }
            let Some(drawn) = deck.pop_front() else { break };

            let kind = prerequisite(drawn, &plan, &size).unwrap_or(drawn);
            if kind != drawn {
                deck.push_front(drawn);
            } else if kind == FaultKind::ScaleOut && plan.faults.contains(&FaultKind::ScaleIn) {
                // Move `ScaleIn` forward, so that at most one other fault hits the scaled-out cluster.
                deck.retain(|other| *other != FaultKind::ScaleIn);
                deck.insert(random.random_range(0..=deck.len().min(1)), FaultKind::ScaleIn);
            }

            // The first fault is a long one, so that even a short run can be evaluated.
            let prefers_brief = !steps.is_empty() && random.random_bool(0.4);
            let action = action(kind, prefers_brief, &plan, &mut size, &mut random);

            let wanted_s = random.random_range(if is_long(action, prefers_brief) {
                LONG_FAULT_S
            } else {
                BRIEF_FAULT_S
            });
            let duration_s = wanted_s.min(plan.duration_s.saturating_sub(at_s).max(1));
            let has_jump = kind == FaultKind::Clock
                || (plan.faults.contains(&FaultKind::Clock) && random.random_bool(0.15));
            let clock_jump_s = if has_jump { pick(&CLOCK_JUMPS_S, &mut random) } else { 0 };
            let target = plan.target.unwrap_or_else(|| target(kind, &mut random));
            steps.push(FaultStep {
                at_s,
                lasts_s: duration_s,
                kind,
                action,
                target,
                shuffle: random.random(),
                clock_jump_s,
            });

            at_s += duration_s + RECOVERY_S;
        }

        Self { tls: plan.tls.unwrap_or(plan.seed % 2 == 1), plan, steps }
    }
}

/// Returns a new deck of fault kinds in random order. If possible, the first deck of a run begins with a kind that
/// exercises all checks.
fn shuffled_deck(
    plan: &ScheduleSpec,
    size: &ClusterSize,
    is_first_deck: bool,
    random: &mut StdRng,
) -> VecDeque<FaultKind> {
    let mut kinds = plan.faults.clone();
    // Membership changes are left out if the addresses could run out. One deck can cause two joins and two
    // scale-outs: each once when it is drawn, and once as the prerequisite of another kind.
    if size.started + 2 * (SCALE_STEP + 1) > STARTED_NODES_MAX {
        kinds.retain(|kind| {
            !matches!(kind, FaultKind::Join | FaultKind::Leave | FaultKind::ScaleOut | FaultKind::ScaleIn)
        });
    }
    kinds.shuffle(random);
    if is_first_deck && let Some(position) = kinds.iter().position(|kind| kind.exercises_all_checks()) {
        kinds.swap(0, position);
    }
    kinds.into()
}

/// The change that must come first, so that the cluster stays near its size and has at least three nodes.
fn prerequisite(kind: FaultKind, plan: &ScheduleSpec, size: &ClusterSize) -> Option<FaultKind> {
    let is_scaled_out = size.added_nodes_are_non_voting.is_some();
    match kind {
        FaultKind::Join if size.nodes > plan.nodes => Some(FaultKind::Leave),
        FaultKind::Leave if size.nodes <= (plan.nodes - 1).max(3) => Some(FaultKind::Join),
        FaultKind::ScaleOut if is_scaled_out => Some(FaultKind::ScaleIn),
        FaultKind::ScaleIn if !is_scaled_out => Some(FaultKind::ScaleOut),
        _ => None,
    }
}

/// Chooses the parameters of a fault, and updates `size` if it changes the membership.
fn action(
    kind: FaultKind,
    prefers_brief: bool,
    plan: &ScheduleSpec,
    size: &mut ClusterSize,
    random: &mut StdRng,
) -> FaultAction {
    let spread =
        if plan.target.is_none() && random.random_bool(0.3) { Spread::Minority } else { Spread::One };
    let one_by_one = random.random_bool(0.4);
    match kind {
        // Killing all nodes stops all traffic, so only brief faults do it.
        FaultKind::Kill if prefers_brief && spread == Spread::Minority => {
            FaultAction::Kill { spread: Spread::All }
        }
        FaultKind::Kill => FaultAction::Kill { spread },
        FaultKind::Pause => FaultAction::Pause { spread },
        FaultKind::Sigterm => FaultAction::Sigterm { spread },
        FaultKind::Join => {
            size.nodes += 1;
            size.started += 1;
            FaultAction::Join
        }
        FaultKind::Leave => {
            size.nodes -= 1;
            FaultAction::Leave
        }
        FaultKind::ScaleOut => {
            let non_voting = random.random_bool(0.5) && plan.non_voting;
            size.added_nodes_are_non_voting = Some(non_voting);
            size.started += SCALE_STEP;
            FaultAction::ScaleOut { non_voting, one_by_one }
        }
        FaultKind::ScaleIn => {
            let non_voting = size.added_nodes_are_non_voting.take().unwrap_or_default();
            FaultAction::ScaleIn { non_voting, one_by_one, oldest: random.random_bool(0.75) }
        }
        FaultKind::Isolation => FaultAction::Isolation,
        FaultKind::Halves => FaultAction::Halves,
        FaultKind::Bridge => FaultAction::Bridge,
        FaultKind::Ring => FaultAction::Ring,
        FaultKind::BrokenLink => FaultAction::BrokenLink,
        FaultKind::OneWay => FaultAction::OneWay { inbound: random.random() },
        FaultKind::ClosedPort => FaultAction::ClosedPort,
        FaultKind::Flapping => FaultAction::Flapping { period_ms: pick(&[500, 1_500, 4_000], random) },
        FaultKind::Delay => FaultAction::Delay,
        FaultKind::SlowDisk => FaultAction::SlowDisk { sync_ms: pick(&[200, 1_500, 1_500], random) },
        FaultKind::HangingDisk => FaultAction::HangingDisk,
        FaultKind::Clock => FaultAction::Clock,
    }
}

/// Whether the fault gets a long duration (`LONG_FAULT_S`) instead of a brief one.
fn is_long(action: FaultAction, prefers_brief: bool) -> bool {
    match action {
        FaultAction::Join | FaultAction::Leave | FaultAction::ScaleOut { .. } | FaultAction::Clock => false,
        FaultAction::ScaleIn { non_voting, .. } => !non_voting,
        FaultAction::Kill { .. }
        | FaultAction::Pause { .. }
        | FaultAction::Sigterm { .. }
        | FaultAction::Isolation => !prefers_brief,
        _ => true,
    }
}

fn target(kind: FaultKind, random: &mut StdRng) -> FaultTarget {
    use FaultTarget::{Follower, Holder, Leader};
    let weighted = match kind {
        FaultKind::Sigterm => [Leader, Leader, Holder, Holder, Follower],
        _ => [Leader, Leader, Leader, Holder, Follower],
    };
    pick(&weighted, random)
}

fn pick<T: Copy, const N: usize>(choices: &[T; N], random: &mut StdRng) -> T {
    *choices.choose(random).unwrap_or(&choices[0])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn schedule(seed: u64, nodes: usize, duration_s: u64, faults: &[FaultKind]) -> Schedule {
        let faults = faults.to_vec();
        Schedule::draw(ScheduleSpec {
            seed,
            nodes,
            duration_s,
            faults,
            target: None,
            non_voting: true,
            tls: None,
        })
    }

    #[test]
    fn a_seed_always_gives_the_same_schedule() {
        let of = |seed| schedule(seed, 5, 120, FaultKind::value_variants());
        assert_eq!(of(7), of(7));
        assert_ne!(of(7).steps, of(8).steps);
    }

    #[test]
    fn thirty_seeds_cover_every_fault_and_each_begins_with_one_that_can_be_judged() {
        let schedules: Vec<Schedule> =
            (1..=30).map(|seed| schedule(seed, 5, 120, FaultKind::value_variants())).collect();
        for kind in FaultKind::value_variants() {
            assert!(schedules.iter().flat_map(|one| &one.steps).any(|step| step.kind == *kind), "{kind}");
        }
        for Schedule { steps, .. } in &schedules {
            assert!(steps[0].kind.exercises_all_checks() && LONG_FAULT_S.contains(&steps[0].lasts_s));
            assert!(steps.iter().all(|step| step.at_s + step.lasts_s <= 120));
        }
    }

    #[test]
    fn the_cluster_stays_near_its_size_however_long_the_run_is() {
        for faults in [
            &[FaultKind::Leave][..],
            &[FaultKind::Join],
            &[FaultKind::ScaleIn],
            &[FaultKind::ScaleOut],
            FaultKind::value_variants(),
        ] {
            let mut nodes = 3;
            let mut started = 3;
            for step in schedule(1, 3, 20_000, faults).steps {
                let (added, removed) = match step.kind {
                    FaultKind::Join => (1, 0),
                    FaultKind::Leave => (0, 1),
                    FaultKind::ScaleOut => (SCALE_STEP, 0),
                    FaultKind::ScaleIn => (0, SCALE_STEP),
                    _ => (0, 0),
                };
                nodes = nodes + added - removed;
                started += added;
                assert!((3..=7).contains(&nodes) && started <= STARTED_NODES_MAX, "{faults:?}");
            }
        }
    }
}
