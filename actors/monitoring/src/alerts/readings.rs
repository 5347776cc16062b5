//! Computes the current values of the signals for each subject, such as a node or a model. Does no I/O.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::rc::Rc;
use std::time::Duration;

use jiff::Timestamp;
use starling_domain::rollouts::{CustomMetricName, RolloutPhase};
use starling_domain::{Model, NodeId, Ordinal, State};
use starling_proto::peer::NodeReport;
use starling_proto::peer::node_report::Machine;
use starling_raft::health::{ClusterHealth, NodeProblem};
use starling_resources::KindInfo;
use starling_resources::signals::usage::ClusterUsage;
use starling_resources::signals::waiting_rollouts::reported;
use starling_resources::signals::{ClusterView, ObjectRef, Per, Reading, Signal, bad_data, describe_window};
use starling_serving::placement::absence::Absence;
use starling_serving::placement::readiness_view::ReadinessView;
use starling_serving::traffic::windows::WindowCounts;

use super::request_windows::{Counted, count};
use super::{certificates, quality};

/// For each version of a model, the nodes on which it should be loaded but is not.
pub type VersionAbsences = BTreeMap<Ordinal, Vec<Absence>>;

/// The data for one round of readings, with a cache of the readings made so far.
pub struct EvaluationContext<'a> {
    /// The kinds of resources, which measure their own signals.
    pub(super) kinds: &'a [KindInfo],
    pub state: &'a State,
    /// The members that are reachable.
    pub live: &'a BTreeSet<NodeId>,
    /// The unhealthy members, whether or not they are reachable.
    pub(super) problems: BTreeMap<NodeId, NodeProblem>,
    /// The latest report of each node.
    pub reports: &'a [NodeReport],
    pub absences: &'a dyn Fn(&Model) -> VersionAbsences,
    /// Which nodes have which versions. Without it, CPU and memory by version have no readings.
    loaded: Option<&'a ReadinessView>,
    /// Selects the subjects, such as `model digits`, for which readings are computed.
    pub(super) is_wanted: &'a dyn Fn(&ObjectRef) -> bool,
    only_model: Option<&'a Model>,
    /// See [`quality::readings`].
    pub(super) with_monitored: bool,
    readings_cache: HashMap<(Signal, Option<CustomMetricName>, Per, Duration), Rc<Readings>>,
    /// Caches the request counts by kind of subject and window. All request signals are derived from them.
    counted: HashMap<(Per, Duration), Rc<Counted>>,
}

#[derive(Debug, Default)]
pub struct Readings {
    /// The readings, sorted by the text of their subjects (`about`). A fact has a reading only where it is true.
    pub all: Vec<Reading>,
    /// False if a node has not reported its counts.
    pub is_complete: bool,
}

impl<'a> EvaluationContext<'a> {
    pub fn new(
        kinds: &'a [KindInfo],
        state: &'a State,
        live: &'a BTreeSet<NodeId>,
        reports: &'a [NodeReport],
        absences: &'a dyn Fn(&Model) -> VersionAbsences,
    ) -> Self {
        let readings_cache = HashMap::new();
        let counted = HashMap::new();
        Self {
            kinds,
            state,
            live,
            problems: BTreeMap::new(),
            reports,
            absences,
            loaded: None,
            is_wanted: &|_| true,
            only_model: None,
            with_monitored: false,
            readings_cache,
            counted,
        }
    }

    /// Adds the reasons why members are unhealthy.
    #[must_use]
    pub fn with_health(self, health: &ClusterHealth) -> Self {
        Self { problems: health.problems.clone(), ..self }
    }

    #[must_use]
    pub fn with_loaded(self, loaded: &'a ReadinessView) -> Self {
        Self { loaded: Some(loaded), ..self }
    }

    /// A member that is unreachable counts as down, unless a more exact reason is known.
    pub(super) fn problem_of(&self, node: NodeId) -> Option<NodeProblem> {
        self.problems
            .get(&node)
            .copied()
            .or_else(|| (!self.live.contains(&node)).then_some(NodeProblem::Down))
    }

    /// Limits the readings to the subjects that `is_wanted` accepts.
    #[must_use]
    pub fn only(self, is_wanted: &'a dyn Fn(&ObjectRef) -> bool) -> Self {
        Self { is_wanted, ..self }
    }

    /// Skips the computation for all other models. This is only an optimization: the caller must still filter out the
    /// subjects that do not belong to this model, with [`Self::only`].
    #[must_use]
    pub fn for_model(self, only_model: Option<&'a Model>) -> Self {
        Self { only_model, ..self }
    }

    /// Returns the readings of a built-in signal for the subjects of the kind `per`. `over` is the time window for
    /// signals that are computed from requests or labels.
    pub fn readings(&mut self, signal: Signal, per: Per, over: Duration) -> Rc<Readings> {
        self.readings_of(signal, None, per, over)
    }

    /// Like [`Self::readings`], but can also read the custom metric named `custom`. Without a name,
    /// `Signal::CustomMetric` has no readings. That keeps custom metrics out of `/metrics`, which every token may read.
    pub(super) fn readings_of(
        &mut self,
        signal: Signal,
        custom: Option<CustomMetricName>,
        per: Per,
        over: Duration,
    ) -> Rc<Readings> {
        if signal == Signal::CustomMetric && custom.is_none() {
            return Rc::default();
        }
        if let Some(cached) = self.readings_cache.get(&(signal, custom, per, over)) {
            return Rc::clone(cached);
        }

        let mut readings = if signal.is_request_metric() {
            self.request_readings(signal, per, over)
        } else if signal.is_quality_metric() {
            let name = custom.as_ref().map_or_else(|| signal.name(), CustomMetricName::as_str);
            quality::readings(&self.cluster(), name, per, over, self.with_monitored)
        } else if signal == Signal::BadData {
            // A new leader must not resolve an alert before the node with the finding has reported to it.
            let is_complete = self.live_reports().count() >= self.live.len();
            Readings { all: bad_data::readings(&self.cluster(), |_| true), is_complete }
        } else if signal.is_usage()
            && let Some(loaded) = self.loaded
        {
            Readings {
                all: ClusterUsage::new(self.cluster(), loaded).readings(signal, per),
                is_complete: true,
            }
        } else {
            Readings { all: self.measure(signal), is_complete: true }
        };

        readings.all.retain(|reading| (self.is_wanted)(&reading.subject));
        readings.all.sort_by(|one, other| one.about.cmp(&other.about));
        let readings = Rc::new(readings);
        self.readings_cache.insert((signal, custom, per, over), Rc::clone(&readings));
        readings
    }

    fn request_readings(&mut self, signal: Signal, per: Per, over: Duration) -> Readings {
        let counted = match self.counted.get(&(per, over)) {
            Some(counted) => Rc::clone(counted),
            None => {
                let counted = Rc::new(count(&self.cluster(), per, over));
                self.counted.insert((per, over), Rc::clone(&counted));
                counted
            }
        };

        let reading = |(blank_reading, recent, requests_per_second): &(Reading, WindowCounts, f64)| {
            let completed = recent.answered.saturating_add(recent.errors);
            let ratio = |part: u64, total: u64| (total > 0).then(|| part as f64 / total as f64);
            let quantile = |quantile| recent.latency.quantile_micros(quantile).map(|micros| micros / 1e6);
            let (value, requests) = match signal {
                Signal::ErrorRatio => (ratio(recent.errors, completed), completed),
                Signal::TurnedAwayRatio => {
                    let all = completed.saturating_add(recent.turned_away);
                    (ratio(recent.turned_away, all), all)
                }
                Signal::DeclinedRatio => {
                    let all = completed.saturating_add(recent.declined);
                    (ratio(recent.declined, all), all)
                }
                Signal::LatencyP50 => (quantile(0.5), recent.answered),
                Signal::LatencyP99 => (quantile(0.99), recent.answered),
                Signal::QueueTime => {
                    (ratio(recent.queue_micros, recent.queued).map(|micros| micros / 1e6), recent.queued)
                }
                // The remaining request signal is the request rate.
                _ => (counted.is_known.then_some(*requests_per_second), recent.requests),
            };

            let reason = counted.missing.clone();
            let is_incomplete = !counted.missing.is_empty();
            Reading { value, requests, reason, is_incomplete, ..blank_reading.clone() }
        };
        let all = counted.by_subject.iter().map(reading).collect();

        Readings { all, is_complete: counted.is_complete }
    }

    pub(super) fn live_reports(&self) -> impl Iterator<Item = &NodeReport> {
        self.cluster().live_reports()
    }

    pub(super) fn cluster(&self) -> ClusterView<'_> {
        ClusterView {
            state: self.state,
            live: self.live,
            reports: self.reports,
            now: Timestamp::now(),
            only_model: self.only_model,
        }
    }

    fn machine_readings(&self, signal: Signal) -> Vec<Reading> {
        let machines: BTreeMap<u64, _> =
            self.live_reports().filter_map(|report| Some((report.node_id, report.machine?))).collect();
        let mut clock_offsets: Vec<i64> = machines.values().map(|machine| machine.clock_ahead_us).collect();
        clock_offsets.sort_unstable();
        // Skew is measured against the median, so that one wrong clock does not make all others look wrong.
        let median_offset = clock_offsets.get(clock_offsets.len() / 2).copied().unwrap_or_default();
        let reading = |node_id: NodeId| {
            let value = machines.get(&node_id.get()).and_then(|machine| match signal {
                Signal::ClockSkew => Some(machine.clock_ahead_us.abs_diff(median_offset) as f64 / 1e6),
                _ => signal.for_machine(machine),
            });
            Reading::amount(ObjectRef::Node(node_id), value)
        };
        self.state.members.iter().map(|member| reading(member.node_id)).collect()
    }

    /// Measures a signal that is not counted from requests.
    fn measure(&self, signal: Signal) -> Vec<Reading> {
        let mut probes = self.kinds.iter().flat_map(|kind| kind.signals);
        if let Some((_, probe)) = probes.find(|(measured, _)| *measured == signal) {
            return probe(&self.cluster());
        }
        match signal {
            Signal::NodeDown => unhealthy_nodes(self),
            Signal::VersionNotServed => {
                let find_missing = |model: &Model| missing_versions(model, self.live, (self.absences)(model));
                self.cluster().models().flat_map(find_missing).collect()
            }
            Signal::RolloutHeld => waiting_rollouts(self.state, self.reports),
            Signal::NodesWanted => vec![nodes_wanted(self.live_reports())],
            Signal::CertificateTimeLeft => {
                certificates::certificate_seconds_left(self.state, self.live_reports())
            }
            Signal::CertificateFailing => certificates::failing_certificates(self.live_reports()),
            _ if signal.per() == [Per::Node] => self.machine_readings(signal),
            _ => Vec::new(),
        }
    }
}

fn unhealthy_nodes(context: &EvaluationContext<'_>) -> Vec<Reading> {
    let unhealthy = context.state.members.iter().filter_map(|member| {
        let reason = match context.problem_of(member.node_id)? {
            problem @ (NodeProblem::Down | NodeProblem::NotReachedBy(_)) => {
                format!("{problem}; its last address was {}", member.addresses.peer)
            }
            problem => problem.to_string(),
        };
        let since = unreachable_since(context, member.node_id);
        Some(Reading { since, ..Reading::fact(ObjectRef::Node(member.node_id), reason) })
    });
    unhealthy.collect()
}

/// Returns the time of an unreachable node's last report, by the leader's clock.
fn unreachable_since(context: &EvaluationContext<'_>, node: NodeId) -> Option<Timestamp> {
    context.problem_of(node).filter(|problem| problem.is_network_problem())?;
    let last = context.reports.iter().find(|report| report.node_id == node.get())?;
    let Machine { unix_us, clock_ahead_us, .. } = last.machine?;
    let micros = i64::try_from(unix_us).ok()?.checked_sub(clock_ahead_us).filter(|at| *at > 0)?;
    Timestamp::from_microsecond(micros).ok()
}

/// Ignores versions that are still loading, and unreachable nodes, which have a signal of their own.
fn missing_versions(model: &Model, live: &BTreeSet<NodeId>, absences: VersionAbsences) -> Vec<Reading> {
    let mut reported = Vec::new();
    for (ordinal, absences) in absences {
        let Some(version) = model.versions.get(&ordinal) else { continue };
        let mut by_reason: BTreeMap<String, Vec<String>> = BTreeMap::new();
        // The reason is empty while the version is still loading.
        let has_failed = |absence: &Absence| live.contains(&absence.node_id) && !absence.reason.is_empty();
        for Absence { node_id, reason } in absences.into_iter().filter(has_failed) {
            by_reason.entry(reason).or_default().push(node_id.to_string());
        }
        let reasons =
            by_reason.iter().map(|(reason, nodes)| format!("not on node {}: {reason}", nodes.join(", ")));
        let reasons: Vec<String> = reasons.collect();
        if !reasons.is_empty() {
            reported.push(Reading::fact(
                ObjectRef::version(model.name.as_str(), version.label.as_str()),
                reasons.join("; "),
            ));
        }
    }
    reported
}

/// Returns the desired number of nodes. A former leader may still report one, so the latest Raft term wins.
fn nodes_wanted<'a>(reports: impl Iterator<Item = &'a NodeReport>) -> Reading {
    let scale = reports.filter_map(|report| report.scale).max_by_key(|scale| scale.term);
    let value = scale.map(|scale| f64::from(scale.nodes_wanted));
    Reading::amount(ObjectRef::ClusterTotal, value)
}

fn waiting_rollouts(state: &State, reports: &[NodeReport]) -> Vec<Reading> {
    // Running rollouts that the reports list as waiting for a user's decision.
    let running = reported(state, reports);
    let reported = state.rollouts.active().filter_map(|rollout| {
        let reason = match &rollout.phase {
            RolloutPhase::Held { reason } => format!("held until a person decides: {reason}"),
            RolloutPhase::Paused { by, .. } => format!("paused by {}", by.as_str()),
            _ => running.get(rollout.name.as_str())?.why.clone(),
        };
        Some(Reading::fact(ObjectRef::rollout(rollout.name.as_str()), reason))
    });
    reported.collect()
}

/// Returns text such as ` over 5m`, or an empty string if the signal is not measured over a window.
pub(super) fn window_suffix(signal: Signal, over: Duration) -> String {
    let has_window = signal.is_request_metric() || signal.is_quality_metric();
    if has_window { format!(" over {}", describe_window(over)) } else { String::new() }
}

#[cfg(test)]
pub(super) mod tests {
    use starling_proto::peer::node_report::cluster_window::Node;
    use starling_proto::peer::node_report::window::Counts;
    use starling_proto::peer::node_report::{ClusterWindow, Window};

    use super::*;
    use crate::test_states::TestState;

    pub const MINUTE: Duration = Duration::from_mins(1);

    /// Returns the report of a node with the same counts in every window: model, answered requests, failed
    /// requests.
    pub fn report(node_id: u64, counts: &[(u64, u64, u64)]) -> NodeReport {
        let to_counts = |(model_id, answered, errors): &(u64, u64, u64)| Counts {
            model_id: *model_id,
            ordinal: 1,
            requests: answered + errors,
            answered: *answered,
            errors: *errors,
            ..Counts::default()
        };
        let window = |over: &Duration| Window {
            over_ms: over.as_secs() * 1_000,
            seen_ms: over.as_secs() * 1_000,
            counts: counts.iter().map(to_counts).collect(),
            only_changes: false,
        };
        let windows = starling_serving::traffic::windows::WINDOWS.iter().map(window).collect();
        NodeReport { node_id, windows, ..NodeReport::default() }
    }

    pub fn no_absences(_: &Model) -> VersionAbsences {
        VersionAbsences::new()
    }

    pub fn live(ids: &[u64]) -> BTreeSet<NodeId> {
        ids.iter().map(|id| NodeId::new(*id)).collect()
    }

    fn reported(context: &mut EvaluationContext<'_>, signal: Signal, per: Per) -> Vec<String> {
        let readings = context.readings(signal, per, MINUTE);
        readings
            .all
            .iter()
            .map(|reading| format!("{}: {}", reading.about, reading.describe(signal)))
            .collect()
    }

    #[test]
    fn the_counts_of_live_nodes_are_added_and_models_without_requests_are_included() {
        let mut cluster = TestState::default();
        cluster.register("digits");
        cluster.register("silent");
        let nodes = [cluster.join(), cluster.join(), cluster.join()].map(NodeId::get);
        let id = cluster.state.models.get("digits").unwrap().id;
        let counts = [(id, 57, 3), (id, 60, 0), (id, 0, 600)];
        let reports: Vec<NodeReport> =
            nodes.iter().zip(counts).map(|(node_id, counts)| report(*node_id, &[counts])).collect();
        let live = live(&nodes[..2]);
        let mut context = EvaluationContext::new(&[], &cluster.state, &live, &reports, &no_absences);
        assert_eq!(
            reported(&mut context, Signal::ErrorRatio, Per::Model),
            ["model digits: errorRatio is 2.5%, of 120 requests", "model silent: errorRatio has no data"]
        );
        assert_eq!(
            reported(&mut context, Signal::RequestRate, Per::Model),
            ["model digits: requestRate is 2/s", "model silent: requestRate is 0/s"]
        );
        assert_eq!(
            reported(&mut context, Signal::RequestRate, Per::Cluster),
            ["cluster all: requestRate is 2/s"]
        );
        assert!(
            !context.readings(Signal::RequestRate, Per::Model, MINUTE).is_complete,
            "the third node is a member"
        );
        assert_eq!(reported(&mut context, Signal::NodeDown, Per::Node).len(), 1);
    }

    #[test]
    fn cluster_windows_include_dead_nodes_and_deleted_versions_and_flag_missing_data() {
        let mut cluster = TestState::default();
        cluster.register("digits");
        let leader = cluster.join().get();
        let dead = cluster.join().get();
        let id = cluster.state.models.get("digits").unwrap().id;
        let mut by_version = report(0, &[(id, 90, 0), (id, 0, 30)]).windows.remove(0);
        by_version.counts[1].ordinal = 7;
        let dead_node = Node { node_id: dead, seen_ms: 10_000, counts: Some(by_version.counts[1].clone()) };
        let window =
            ClusterWindow { by_version: Some(by_version), nodes: vec![dead_node], missing: String::new() };
        let mut reports = [NodeReport { cluster_windows: vec![window], ..report(leader, &[(id, 5, 0)]) }];
        let live = live(&[leader]);
        let mut context = EvaluationContext::new(&[], &cluster.state, &live, &reports, &no_absences);
        let expected = "model digits: errorRatio is 25%, of 120 requests";
        assert_eq!(reported(&mut context, Signal::ErrorRatio, Per::Model), [expected]);
        assert_eq!(
            reported(&mut context, Signal::RequestRate, Per::Node)[1],
            format!("node {dead}: requestRate is 3/s")
        );
        assert!(!context.readings(Signal::ErrorRatio, Per::Model, MINUTE).all[0].is_incomplete);

        reports[0].cluster_windows[0].missing = "some are missing".to_owned();
        let mut context = EvaluationContext::new(&[], &cluster.state, &live, &reports, &no_absences);
        assert_eq!(
            reported(&mut context, Signal::ErrorRatio, Per::Model),
            [format!("{expected} (some are missing)")]
        );
        assert!(context.readings(Signal::ErrorRatio, Per::Model, MINUTE).all[0].is_incomplete);
    }

    #[test]
    fn a_node_is_down_since_its_last_report_by_the_clock_of_the_leader() {
        let mut cluster = TestState::default();
        let reported = cluster.join().get();
        let _never_reported = cluster.join();
        let machine = Machine { unix_us: 3_607_000_000, clock_ahead_us: 3_600_000_000, ..Machine::default() };
        let reports = [NodeReport { node_id: reported, machine: Some(machine), ..NodeReport::default() }];
        let down =
            unhealthy_nodes(&EvaluationContext::new(&[], &cluster.state, &live(&[]), &reports, &no_absences));
        let since: Vec<_> = down.iter().map(|node| node.since.map(Timestamp::as_second)).collect();
        assert_eq!(since, [Some(7), None]);
    }

    #[test]
    fn the_outlier_among_three_clocks_is_the_skewed_one() {
        let mut cluster = TestState::default();
        let mut reports = Vec::new();
        // The leader's own clock is the one that jumped.
        for clock_ahead_us in [0, 60_000_000, 60_100_000] {
            let node_id = cluster.join().get();
            let machine = Some(Machine { clock_ahead_us, disk_free: Some(0.04), ..Machine::default() });
            reports.push(NodeReport { node_id, machine, ..NodeReport::default() });
        }
        let live = reports.iter().map(|report| NodeId::new(report.node_id)).collect();
        let mut context = EvaluationContext::new(&[], &cluster.state, &live, &reports, &no_absences);
        let skews = reported(&mut context, Signal::ClockSkew, Per::Node);
        let skews: Vec<&str> = skews.iter().filter_map(|reported| reported.split(' ').next_back()).collect();
        assert_eq!(skews, ["60s", "0ms", "100ms"]);
        assert!(reported(&mut context, Signal::DiskFree, Per::Node)[0].ends_with(": diskFree is 4%"));
        assert!(reported(&mut context, Signal::Cpu, Per::Node)[0].ends_with(": cpu has no data"));
    }
}
