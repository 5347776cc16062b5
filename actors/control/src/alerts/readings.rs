//! Current values of the signals for each subject, such as a node or a model. Pure.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use starling_domain::rollouts::RolloutPhase;
use starling_domain::{Model, NodeId, Ordinal, Resource, State};
use starling_proto::peer::NodeReport;

use super::ends;
use super::signal::{Per, Signal, Unit, window_in_words};
use crate::contacts::{Contact, contact_status};
use crate::jobs::controller::{blocked_streams, failed_jobs, late_jobs};
use crate::jobs::order::StreamReport;
use crate::jobs::{Job, runner};
use crate::record::drift;
use crate::resources::all_of;
use crate::rollout::waiting;
use starling_raft::health::{ClusterHealth, Problem};
use starling_serving::placement::absence::Absence;
use starling_serving::traffic::windows::{Recent, from_wire};

/// The nodes that should have a version and do not, by version.
pub type Absences = BTreeMap<Ordinal, Vec<Absence>>;

/// The data for one round of readings, with a cache of the readings made so far.
pub struct Sight<'a> {
    pub state: &'a State,
    /// The members that are heard from.
    pub live: &'a BTreeSet<NodeId>,
    /// The unhealthy members, whether or not they are heard from.
    pub(super) problems: BTreeMap<NodeId, Problem>,
    /// The latest report of each node.
    pub reports: &'a [NodeReport],
    /// Returns the absences of one model.
    pub absences: &'a dyn Fn(&Model) -> Absences,
    /// Chooses the subjects, such as `model digits`, that there are readings of.
    pub(super) is_wanted: &'a dyn Fn(&str) -> bool,
    seen: HashMap<(Signal, Per, Duration), Rc<Readings>>,
    counted: HashMap<(Per, Duration), Rc<Counted>>,
}

/// All readings of one signal.
#[derive(Debug, Default)]
pub struct Readings {
    /// The readings, sorted by `about`. For facts, only those that are true.
    pub all: Vec<Reading>,
    /// False if a node has not reported its counts.
    pub is_complete: bool,
}

/// The value of a signal for one subject.
#[derive(Debug, Clone, PartialEq)]
pub struct Reading {
    /// The subject with its kind, such as `model digits`.
    pub about: Rc<str>,
    /// `None` if there is no data.
    pub value: Option<f64>,
    /// Number of requests behind the value, or of rows for drift.
    pub requests: u64,
    /// The reason for a fact, and details for drift and for what has expired.
    pub why: String,
}

impl Reading {
    /// Name of the subject, without its kind.
    pub fn name(&self) -> &str {
        name_of(&self.about)
    }

    /// Describes the value, such as `errorRatio is 2%, of 340 requests`.
    pub fn in_words(&self, signal: Signal) -> String {
        let name = signal.name();
        match (self.value, signal.unit()) {
            (_, Unit::Fact) => self.why.clone(),
            (Some(value), unit) if signal == Signal::Drift => {
                format!("{name} is {}, of {} rows: {}", unit.show(value), self.requests, self.why)
            }
            (Some(value), _) if signal.is_time_left() && value <= 0.0 => {
                format!("{name} is 0s: {}", self.why)
            }
            (None, _) if self.why.is_empty() => format!("{name} has no data"),
            (None, _) => format!("{name} has no data: {}", self.why),
            (Some(value), unit) if signal.is_of_requests() && signal != Signal::RequestRate => {
                let plural = if self.requests == 1 { "" } else { "s" };
                format!("{name} is {}, of {} request{plural}", unit.show(value), self.requests)
            }
            (Some(value), unit) => format!("{name} is {}", unit.show(value)),
        }
    }
}

/// Returns `digits` for `model digits`.
pub(super) fn name_of(about: &str) -> &str {
    about.split_once(' ').map_or("", |(_, name)| name)
}

struct Counted {
    by_subject: Vec<(Rc<str>, Recent, f64)>,
    /// At least one node has counted this window.
    is_known: bool,
    is_complete: bool,
}

impl<'a> Sight<'a> {
    pub fn new(
        state: &'a State,
        live: &'a BTreeSet<NodeId>,
        reports: &'a [NodeReport],
        absences: &'a dyn Fn(&Model) -> Absences,
    ) -> Self {
        let (seen, counted) = (HashMap::new(), HashMap::new());
        Self {
            state,
            live,
            problems: BTreeMap::new(),
            reports,
            absences,
            is_wanted: &|_| true,
            seen,
            counted,
        }
    }

    /// Adds the reasons why members are unhealthy.
    #[must_use]
    pub fn with_health(self, health: &ClusterHealth) -> Self {
        Self { problems: health.problems.clone(), ..self }
    }

    /// A member that is not heard from counts as down, unless a more exact reason is known.
    pub(super) fn problem_of(&self, node: NodeId) -> Option<Problem> {
        self.problems.get(&node).copied().or_else(|| (!self.live.contains(&node)).then_some(Problem::Down))
    }

    /// Leaves out all other subjects.
    #[must_use]
    pub fn only(self, is_wanted: &'a dyn Fn(&str) -> bool) -> Self {
        Self { is_wanted, ..self }
    }

    /// `over` is the window for signals that are counted from requests.
    pub fn readings(&mut self, signal: Signal, per: Per, over: Duration) -> Rc<Readings> {
        if let Some(seen) = self.seen.get(&(signal, per, over)) {
            return Rc::clone(seen);
        }
        let mut readings = if signal.is_of_requests() {
            self.of_requests(signal, per, over)
        } else if signal == Signal::StreamLag {
            let lag =
                |(about, lag, _)| Reading { about, value: Some(lag as f64), requests: 0, why: String::new() };
            Readings { all: self.streams().into_iter().map(lag).collect(), is_complete: true }
        } else if signal == Signal::NodesWanted {
            Readings { all: vec![nodes_wanted(self.heard())], is_complete: true }
        } else if signal == Signal::Drift {
            Readings { all: drift::readings(self.state, self.heard()), is_complete: true }
        } else if signal == Signal::CertificateTimeLeft {
            Readings { all: ends::certificates_left(self.state, self.heard()), is_complete: true }
        } else if signal == Signal::TokenTimeLeft {
            Readings { all: ends::tokens_left(self.state, Timestamp::now()), is_complete: true }
        } else if signal.unit() == Unit::Fact {
            Readings { all: self.facts(signal), is_complete: true }
        } else {
            Readings { all: self.of_machines(signal), is_complete: true }
        };
        readings.all.retain(|reading| (self.is_wanted)(&reading.about));
        readings.all.sort_by(|one, other| one.about.cmp(&other.about));
        let readings = Rc::new(readings);
        self.seen.insert((signal, per, over), Rc::clone(&readings));
        readings
    }

    fn of_requests(&mut self, signal: Signal, per: Per, over: Duration) -> Readings {
        let counted = match self.counted.get(&(per, over)) {
            Some(counted) => Rc::clone(counted),
            None => {
                let counted = Rc::new(self.count(per, over));
                self.counted.insert((per, over), Rc::clone(&counted));
                counted
            }
        };
        let reading = |(about, recent, rate): &(Rc<str>, Recent, f64)| {
            let judged = recent.answered.saturating_add(recent.errors);
            let part = |part: u64, of: u64| (of > 0).then(|| part as f64 / of as f64);
            let quantile = |quantile| recent.latency.quantile_micros(quantile).map(|micros| micros / 1e6);
            let (value, requests) = match signal {
                Signal::ErrorRatio => (part(recent.errors, judged), judged),
                Signal::TurnedAwayRatio => {
                    let all = judged.saturating_add(recent.turned_away);
                    (part(recent.turned_away, all), all)
                }
                Signal::LatencyP50 => (quantile(0.5), recent.answered),
                Signal::LatencyP99 => (quantile(0.99), recent.answered),
                Signal::QueueTime => {
                    (part(recent.queue_micros, recent.queued).map(|micros| micros / 1e6), recent.queued)
                }
                _ => (counted.is_known.then_some(*rate), recent.requests),
            };
            Reading { about: Rc::clone(about), value, requests, why: String::new() }
        };
        let all = counted.by_subject.iter().map(reading).collect();
        Readings { all, is_complete: counted.is_complete }
    }

    /// Counts the requests for each subject, including subjects without any.
    fn count(&self, per: Per, over: Duration) -> Counted {
        let mut subjects: Vec<(Rc<str>, Recent, f64)> = Vec::new();
        let mut add = |about: String| {
            subjects.push((about.into(), Recent::default(), 0.0));
            subjects.len() - 1
        };
        let mut places: HashMap<(u64, u64), usize> = HashMap::new();
        match per {
            Per::Node => {
                for member in self.state.members.iter() {
                    places.insert((member.node_id.get(), 0), add(format!("node {}", member.node_id)));
                }
            }
            Per::Model | Per::Version => {
                for model in self.state.models.iter() {
                    let of_model = (per == Per::Model).then(|| add(format!("model {}", model.name)));
                    for (ordinal, version) in &model.versions {
                        let place = of_model
                            .unwrap_or_else(|| add(format!("version {} {}", model.name, version.label)));
                        places.insert((model.id, ordinal.get()), place);
                    }
                }
            }
            _ => {
                add("cluster all".to_owned());
            }
        }
        let mut heard = 0;
        for report in self.heard() {
            let over_ms = over.as_secs() * 1_000;
            let Some(window) = report.windows.iter().find(|window| window.over_ms == over_ms) else {
                continue;
            };
            heard += 1;
            let seconds = window.seen_ms.max(1_000) as f64 / 1e3;
            for counts in &window.counts {
                let place = match per {
                    Per::Node => places.get(&(report.node_id, 0)).copied(),
                    Per::Model | Per::Version => places.get(&(counts.model_id, counts.ordinal)).copied(),
                    _ => Some(0),
                };
                let Some((_, recent, rate)) = place.and_then(|place| subjects.get_mut(place)) else {
                    continue;
                };
                recent.merge(&from_wire(counts).1);
                *rate += counts.requests as f64 / seconds;
            }
        }
        let is_complete = heard == self.state.members.iter().count();
        Counted { by_subject: subjects, is_known: heard > 0, is_complete }
    }

    pub(super) fn heard(&self) -> impl Iterator<Item = &NodeReport> {
        self.reports.iter().filter(|report| self.live.contains(&NodeId::new(report.node_id)))
    }

    fn of_machines(&self, signal: Signal) -> Vec<Reading> {
        let machines: BTreeMap<u64, _> =
            self.heard().filter_map(|report| Some((report.node_id, report.machine?))).collect();
        let mut clocks: Vec<i64> = machines.values().map(|machine| machine.clock_ahead_us).collect();
        clocks.sort_unstable();
        // The median is right even if one of many clocks is wrong.
        let clock = clocks.get(clocks.len() / 2).copied().unwrap_or_default();
        let reading = |node_id: NodeId| {
            let value = machines.get(&node_id.get()).and_then(|machine| match signal {
                Signal::ClockSkew => Some(machine.clock_ahead_us.abs_diff(clock) as f64 / 1e6),
                _ => signal.of_machine(machine),
            });
            Reading { about: format!("node {node_id}").into(), value, requests: 0, why: String::new() }
        };
        self.state.members.iter().map(|member| reading(member.node_id)).collect()
    }

    /// Returns each stream with its lag in messages and the reason why it waits, if it does.
    fn streams(&self) -> Vec<(Rc<str>, u64, String)> {
        let mut streams: BTreeMap<u64, (u64, String)> = BTreeMap::new();
        for progress in runner::progress(self.heard()) {
            let Ok(report) = serde_json::from_str::<StreamReport>(&progress.stream) else { continue };
            let (lag, why) = streams.entry(progress.uid).or_default();
            *lag += report.lag;
            if why.is_empty() {
                *why = report.why;
            }
        }
        let named = |job: &Arc<Resource>| {
            let (lag, why) = streams.get(&job.uid.get())?.clone();
            Some((format!("job {}", job.key.name).into(), lag, why))
        };
        all_of::<Job>(self.state).filter_map(named).collect()
    }

    /// Returns the streams that cannot begin or that wait for something, with the reason.
    fn stuck_streams(&self) -> Vec<(String, String)> {
        let is_heard = |node_id: &NodeId| self.reports.iter().any(|report| report.node_id == node_id.get());
        // A new leader does not know yet which addresses the nodes may use.
        let blocked = match self.live.iter().all(is_heard) {
            true => blocked_streams(self.state, self.reports),
            false => Vec::new(),
        };
        let mut streams: BTreeMap<String, String> = blocked.into_iter().collect();
        // The report of a running process replaces the reason that an earlier process has left in the log.
        streams.extend(self.streams().into_iter().map(|(about, _, why)| (about.to_string(), why)));
        streams.into_iter().filter(|(_, why)| !why.is_empty()).collect()
    }

    fn facts(&self, signal: Signal) -> Vec<Reading> {
        let said = match signal {
            Signal::NodeDown => unhealthy_nodes(self),
            Signal::VersionNotServed => {
                let of_model = |model: &Model| missing_versions(model, self.live, (self.absences)(model));
                self.state.models.iter().flat_map(|model| of_model(model)).collect()
            }
            Signal::RolloutHeld => waiting_rollouts(self.state, self.reports),
            Signal::JobFailed => failed_jobs(self.state),
            Signal::StreamErrors => self.stuck_streams(),
            Signal::JobLate => late_jobs(self.state, Timestamp::now()),
            Signal::CertificateFailing => ends::failing_certificates(self.heard()),
            Signal::TokenExpiring => ends::expiring_tokens(self.state, Timestamp::now()),
            _ => failing_contacts(self.state),
        };
        let reading = |(about, why): (String, String)| Reading {
            about: about.into(),
            value: Some(1.0),
            requests: 0,
            why,
        };
        said.into_iter().map(reading).collect()
    }
}

fn unhealthy_nodes(sight: &Sight<'_>) -> Vec<(String, String)> {
    let unhealthy = sight.state.members.iter().filter_map(|member| {
        let why = match sight.problem_of(member.node_id)? {
            problem @ (Problem::Down | Problem::NotReachedBy(_)) => {
                format!("{problem}; its last address was {}", member.addresses.peer)
            }
            problem => problem.to_string(),
        };
        Some((format!("node {}", member.node_id), why))
    });
    unhealthy.collect()
}

/// Ignores versions that are on their way, and silent nodes, which have a signal of their own.
fn missing_versions(model: &Model, live: &BTreeSet<NodeId>, absences: Absences) -> Vec<(String, String)> {
    let mut said = Vec::new();
    for (ordinal, absences) in absences {
        let Some(version) = model.versions.get(&ordinal) else { continue };
        let mut by_reason: BTreeMap<String, Vec<String>> = BTreeMap::new();
        let is_wrong = |absence: &Absence| live.contains(&absence.node_id) && !absence.reason.is_empty();
        for Absence { node_id, reason } in absences.into_iter().filter(is_wrong) {
            by_reason.entry(reason).or_default().push(node_id.to_string());
        }
        let reasons =
            by_reason.iter().map(|(reason, nodes)| format!("not on node {}: {reason}", nodes.join(", ")));
        let reasons: Vec<String> = reasons.collect();
        if !reasons.is_empty() {
            said.push((format!("version {} {}", model.name, version.label), reasons.join("; ")));
        }
    }
    said
}

/// The report of a former leader may still have a number, so that of the latest term counts.
fn nodes_wanted<'a>(reports: impl Iterator<Item = &'a NodeReport>) -> Reading {
    let scale = reports.filter_map(|report| report.scale).max_by_key(|scale| scale.term);
    let value = scale.map(|scale| f64::from(scale.nodes_wanted));
    Reading { about: "cluster all".into(), value, requests: 0, why: String::new() }
}

fn waiting_rollouts(state: &State, reports: &[NodeReport]) -> Vec<(String, String)> {
    let running = waiting::reported(state, reports);
    let said = state.rollouts.active().filter_map(|rollout| {
        let why = match &rollout.phase {
            RolloutPhase::Held { why } => format!("held until a person decides: {why}"),
            RolloutPhase::Paused { by, .. } => format!("paused by {}", by.as_str()),
            _ => running.get(rollout.name.as_str())?.why.clone(),
        };
        Some((format!("rollout {}", rollout.name), why))
    });
    said.collect()
}

fn failing_contacts(state: &State) -> Vec<(String, String)> {
    let problem = |contact: &Arc<Resource>| {
        Some((format!("contact {}", contact.key.name), contact_status::problem(contact)?))
    };
    all_of::<Contact>(state).filter_map(problem).collect()
}

/// Returns text such as ` over 5m`, or nothing if the signal is not counted from requests.
pub(super) fn over_in_words(signal: Signal, over: Duration) -> String {
    if signal.is_of_requests() { format!(" over {}", window_in_words(over)) } else { String::new() }
}

#[cfg(test)]
pub(super) mod tests {
    #![allow(clippy::unwrap_used)]
    use starling_proto::peer::node_report::window::Counts;
    use starling_proto::peer::node_report::{Machine, Window};

    use super::*;
    use crate::test_states::TestState;

    pub const MINUTE: Duration = Duration::from_mins(1);

    /// Returns the report of a node with the same counts in every window: model, answered requests, failed
    /// requests.
    pub fn report(node_id: u64, counts: &[(u64, u64, u64)]) -> NodeReport {
        let of_version = |(model_id, answered, errors): &(u64, u64, u64)| Counts {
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
            counts: counts.iter().map(of_version).collect(),
            only_changes: false,
        };
        let windows = starling_serving::traffic::windows::WINDOWS.iter().map(window).collect();
        NodeReport { node_id, windows, ..NodeReport::default() }
    }

    pub fn no_absences(_: &Model) -> Absences {
        Absences::new()
    }

    pub fn live(ids: &[u64]) -> BTreeSet<NodeId> {
        ids.iter().map(|id| NodeId::new(*id)).collect()
    }

    fn said(sight: &mut Sight<'_>, signal: Signal, per: Per) -> Vec<String> {
        let readings = sight.readings(signal, per, MINUTE);
        readings
            .all
            .iter()
            .map(|reading| format!("{}: {}", reading.about, reading.in_words(signal)))
            .collect()
    }

    #[test]
    fn the_counts_of_live_nodes_are_added_and_what_nobody_asked_is_there_too() {
        let mut cluster = TestState::default();
        cluster.register("digits");
        cluster.register("silent");
        let nodes = [cluster.join(), cluster.join(), cluster.join()].map(NodeId::get);
        let id = cluster.state.models.get("digits").unwrap().id;
        let counts = [(id, 57, 3), (id, 60, 0), (id, 0, 600)];
        let reports: Vec<NodeReport> =
            nodes.iter().zip(counts).map(|(node_id, counts)| report(*node_id, &[counts])).collect();
        let live = live(&nodes[..2]);
        let mut sight = Sight::new(&cluster.state, &live, &reports, &no_absences);
        assert_eq!(
            said(&mut sight, Signal::ErrorRatio, Per::Model),
            ["model digits: errorRatio is 2.5%, of 120 requests", "model silent: errorRatio has no data"]
        );
        assert_eq!(
            said(&mut sight, Signal::RequestRate, Per::Model),
            ["model digits: requestRate is 2/s", "model silent: requestRate is 0/s"]
        );
        assert_eq!(said(&mut sight, Signal::RequestRate, Per::Cluster), ["cluster all: requestRate is 2/s"]);
        assert!(
            !sight.readings(Signal::RequestRate, Per::Model, MINUTE).is_complete,
            "the third node is a member"
        );
        assert_eq!(said(&mut sight, Signal::NodeDown, Per::Node).len(), 1);
    }

    #[test]
    fn of_three_clocks_the_one_that_differs_is_wrong() {
        let mut cluster = TestState::default();
        let mut reports = Vec::new();
        // The leader's own clock is the one that jumped.
        for clock_ahead_us in [0, 60_000_000, 60_100_000] {
            let node_id = cluster.join().get();
            let machine = Some(Machine { clock_ahead_us, disk_free: Some(0.04), ..Machine::default() });
            reports.push(NodeReport { node_id, machine, ..NodeReport::default() });
        }
        let live = reports.iter().map(|report| NodeId::new(report.node_id)).collect();
        let mut sight = Sight::new(&cluster.state, &live, &reports, &no_absences);
        let skews = said(&mut sight, Signal::ClockSkew, Per::Node);
        let skews: Vec<&str> = skews.iter().filter_map(|said| said.split(' ').next_back()).collect();
        assert_eq!(skews, ["60s", "0ms", "100ms"]);
        assert!(said(&mut sight, Signal::DiskFree, Per::Node)[0].ends_with(": diskFree is 4%"));
        assert!(said(&mut sight, Signal::Cpu, Per::Node)[0].ends_with(": cpu has no data"));
    }
}
