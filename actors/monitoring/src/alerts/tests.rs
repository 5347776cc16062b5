//! Follows alerts through the log, from the first failed request to the last message, also when clocks and
//! nodes fail.

use std::time::{Duration, Instant};

use jiff::Timestamp;
use serde_json::{Value, json};
use starling_connectors::contacts::Contact;
use starling_domain::codec::FEATURE_LEVEL_SUPPORTED;
use starling_domain::resources::{Expected, STATUSES_MAX};
use starling_domain::{Command, LogTime, NodeId, Resource, ResourceCommand, ResourceKey};
use starling_proto::peer::NodeReport;
use starling_raft::log::history::HistoryRecord;
use starling_resources::document::spec_of;
use starling_resources::{Document, KindInfo};

use super::evaluator::{AlertPolicy, EvaluationTime, ParsedAlert, evaluate, silences};
use super::readings::EvaluationContext;
use super::readings::tests::{no_absences, report};
use super::*;
use crate::test_states::TestState;

const KINDS: &[KindInfo] =
    &[KindInfo::new::<Contact>(), KindInfo::new::<Alert>(), KindInfo::new::<Silence>()];

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_mins(1);

/// A cluster of two nodes.
struct World {
    cluster: TestState,
    nodes: Vec<NodeId>,
    models: Vec<u64>,
    messages: Vec<String>,
    read_until: usize,
    /// How far the wall clock is ahead of the true time.
    wall_ahead: jiff::SignedDuration,
}

impl World {
    fn new(models: usize, alerts: &[(&str, Value)]) -> Self {
        let mut cluster = TestState::default();
        let nodes = vec![cluster.join(), cluster.join()];
        cluster.raise(FEATURE_LEVEL_SUPPORTED.get());
        let names: Vec<String> = (0..models).map(|number| format!("m{number:04}")).collect();
        for name in &names {
            cluster.register(name);
        }
        let models = names.iter().map(|name| cluster.state.models.get(name).unwrap().id).collect();
        let mut world = Self {
            cluster,
            nodes,
            models,
            messages: Vec::new(),
            read_until: 0,
            wall_ahead: jiff::SignedDuration::ZERO,
        };
        for (name, spec) in alerts {
            world.declare("Alert", name, spec.clone());
        }
        world
    }

    fn declare(&mut self, kind: &str, name: &str, spec: Value) {
        let document =
            json!({ "apiVersion": "starling/v1", "kind": kind, "metadata": { "name": name }, "spec": spec });
        let Document { key, text, needs, .. } = Document::read(document, KINDS).unwrap();
        let put = ResourceCommand::Put { key, document: text, needs, expected: Expected::Anything };
        self.cluster.apply(Command::Resource(put));
    }

    fn watched(&self) -> Vec<ParsedAlert> {
        let alerts =
            self.cluster.state.resources.iter().filter(|resource| resource.key.kind.as_str() == "Alert");
        let read = |resource: &std::sync::Arc<Resource>| {
            let alert: Alert = spec_of(resource).unwrap();
            let condition = alert.when.read().unwrap();
            ParsedAlert { resource: resource.clone(), policy: AlertPolicy { alert, condition }.into() }
        };
        alerts.map(read).collect()
    }

    /// Returns a report of each node, in which `errors` requests to each of the first `failing` models have
    /// failed.
    fn reports(&self, failing: usize, answered: u64, errors: u64) -> Vec<NodeReport> {
        let count = |(index, id): (usize, &u64)| (*id, answered, if index < failing { errors } else { 0 });
        let counts: Vec<_> = self.models.iter().enumerate().map(count).collect();
        self.nodes.iter().map(|node| report(node.get(), &counts)).collect()
    }

    /// Runs one round of the leader, `after` the last one. Only the log is kept between rounds.
    fn round(&mut self, after: Duration, reports: &[NodeReport]) {
        self.cluster.passed_micros += u64::try_from(after.as_micros()).unwrap();
        let log_time = LogTime::from_micros(self.cluster.index + self.cluster.passed_micros);
        let wall = Timestamp::from_microsecond(i64::try_from(log_time.as_micros()).unwrap()).unwrap();
        let wall = wall.checked_add(self.wall_ahead).unwrap();
        let live = self.nodes.iter().copied().collect();
        let watched = self.watched();
        let mut context = EvaluationContext::new(KINDS, &self.cluster.state, &live, reports, &no_absences);
        let details = evaluate(
            &watched,
            &silences(&self.cluster.state),
            &mut context,
            EvaluationTime { log_time, wall },
        );
        for details in details.chunks(STATUSES_MAX) {
            self.cluster.apply(Command::Resource(ResourceCommand::SetDetails { details: details.to_vec() }));
        }
        for (entry, event) in &self.cluster.events[self.read_until..] {
            let messages = notifications::messages(&HistoryRecord::new(entry, event.clone()));
            self.messages
                .extend(messages.into_iter().map(|(to, message)| format!("{to}: {}", message.title)));
        }
        self.read_until = self.cluster.events.len();
    }

    fn rounds(&mut self, count: u32, every: Duration, reports: &[NodeReport]) {
        (0..count).for_each(|_| self.round(every, reports));
    }

    /// Writes the status of the first alert as the leader would, and returns it.
    fn status(&mut self, reports: &[NodeReport]) -> status::AlertStatus {
        let state = &self.cluster.state;
        let live = self.nodes.iter().copied().collect();
        let now = Timestamp::from_microsecond(i64::try_from(self.cluster.passed_micros).unwrap()).unwrap();
        let mut context = EvaluationContext::new(KINDS, state, &live, reports, &no_absences);
        let update =
            status::update(&self.watched()[0], &mut context, &unreachable::contacts(state), now, false);
        if let Some(update) = update {
            self.cluster.apply(Command::Resource(ResourceCommand::SetStatuses { statuses: vec![update] }));
        }
        status::AlertStatus::new(&self.watched()[0].resource)
    }

    /// The reasons that `starling status` gives for a signal.
    fn findings(&self, signal: &str, reports: &[NodeReport]) -> Vec<String> {
        let live = self.nodes.iter().copied().collect();
        let found =
            findings(&mut EvaluationContext::new(KINDS, &self.cluster.state, &live, reports, &no_absences));
        found
            .into_iter()
            .map(|problem| problem.finding)
            .filter(|found| found.signal == signal)
            .map(|found| found.why)
            .collect()
    }

    fn take_messages(&mut self) -> Vec<String> {
        std::mem::take(&mut self.messages)
    }
}

fn errors(more: Value) -> Value {
    let mut spec = json!({
        "when": { "signal": "errorRatio", "above": "10%", "minRequests": 10, "for": "2m" },
        "severity": "critical",
        "notify": ["oncall"],
    });
    spec.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    spec
}

#[test]
fn a_failing_model_causes_one_notification_and_one_resolution() {
    let mut world = World::new(2, &[("errors", errors(json!({})))]);
    let well = world.reports(0, 50, 0);
    let ill = world.reports(1, 50, 50);
    world.rounds(3, MINUTE, &well);
    world.rounds(2, MINUTE, &ill);
    assert_eq!(world.take_messages(), [""; 0], "it is pending");
    world.rounds(100, MINUTE, &ill);
    assert_eq!(world.take_messages(), ["contact:oncall: Alert errors: model m0000"]);
    world.rounds(10, MINUTE, &well);
    assert_eq!(world.take_messages(), ["contact:oncall: Alert errors is resolved: model m0000"]);
    // A failure that is too short for another episode is not reported.
    world.round(MINUTE, &ill);
    world.rounds(3, MINUTE, &well);
    assert_eq!(world.take_messages(), [""; 0]);
}

#[test]
fn clocks_that_jump_neither_hurry_nor_delay_it() {
    let mut world = World::new(1, &[("errors", errors(json!({})))]);
    let ill = world.reports(1, 50, 50);
    for (round, hours) in [(0, 0), (1, 5), (2, 48), (3, 0)] {
        assert_eq!(world.take_messages(), [""; 0], "round {round}");
        world.wall_ahead = jiff::SignedDuration::from_hours(hours);
        world.round(59 * SECOND, &ill);
    }
    assert_eq!(world.take_messages(), ["contact:oncall: Alert errors: model m0000"]);
}

#[test]
fn what_comes_and_goes_is_one_episode() {
    let at_once = json!({ "when": { "signal": "errorRatio", "above": "10%", "minRequests": 10 } });
    let mut world = World::new(1, &[("errors", errors(at_once))]);
    let well = world.reports(0, 50, 0);
    let ill = world.reports(1, 50, 50);
    let comes_and_goes = |world: &mut World| {
        for _ in 0..50 {
            world.rounds(2, 10 * SECOND, &ill);
            world.rounds(3, 10 * SECOND, &well);
        }
    };
    comes_and_goes(&mut world);
    assert_eq!(world.take_messages(), ["contact:oncall: Alert errors: model m0000"]);
    // The contact is reminded after four hours, though the condition never held for longer than seconds.
    (0..5).for_each(|_| comes_and_goes(&mut world));
    assert_eq!(world.take_messages(), ["contact:oncall: Alert errors is still firing: model m0000"]);
    world.rounds(10, 10 * SECOND, &well);
    assert_eq!(world.take_messages(), ["contact:oncall: Alert errors is resolved: model m0000"]);
}

#[test]
fn a_thousand_models_that_break_at_once_are_one_message_and_so_is_their_end() {
    let mut world = World::new(1_000, &[("errors", errors(json!({})))]);
    let well = world.reports(0, 50, 0);
    let ill = world.reports(1_000, 50, 50);
    world.rounds(3, 2 * MINUTE, &ill);
    let names = "model m0000, model m0001, model m0002 and 997 more";
    assert_eq!(world.take_messages(), [format!("contact:oncall: Alert errors: {names}")]);
    // All models but one recover, and later that one too.
    let one_is_ill = world.reports(1, 50, 50);
    world.rounds(4, MINUTE, &one_is_ill);
    assert_eq!(world.take_messages(), [""; 0]);
    world.rounds(3, MINUTE, &well);
    assert_eq!(world.take_messages(), ["contact:oncall: Alert errors is resolved: model m0000"]);
}

#[test]
fn an_hour_without_traffic_is_noticed_for_a_model_that_never_had_requests() {
    let quiet =
        json!({ "when": { "signal": "requestRate", "below": "5/min", "for": "1h" }, "notify": ["ops"] });
    let mut world = World::new(2, &[("quiet", quiet)]);
    // Each of the two nodes has had three requests.
    let reports: Vec<NodeReport> =
        world.nodes.iter().map(|node| report(node.get(), &[(world.models[0], 3, 0)])).collect();
    world.rounds(30, MINUTE, &reports);
    // One node has not reported, and may have had requests.
    world.rounds(5, MINUTE, &reports[..1]);
    assert_eq!(world.take_messages(), [""; 0]);
    world.rounds(30, MINUTE, &reports);
    assert_eq!(world.take_messages(), ["contact:ops: Alert quiet: model m0001"]);
}

#[test]
fn a_budget_that_burns_is_noticed_by_two_windows() {
    let slo =
        json!({ "when": { "slo": { "signal": "errorRatio", "objective": "99.9%" } }, "notify": ["ops"] });
    let mut world = World::new(1, &[("budget", slo)]);
    // In every window 1.4 % of the requests fail: less than 14.4 times the allowed 0.1 %, and more than 6
    // times.
    let mut slow = world.reports(1, 986, 14);
    world.round(MINUTE, &slow);
    assert_eq!(world.take_messages(), ["contact:ops: Alert budget: model m0000"]);
    // The alert resolves as soon as the short windows are clean, though the long ones are not.
    for window in slow.iter_mut().flat_map(|report| &mut report.windows) {
        if window.over_ms <= 30 * 60_000 {
            window.counts[0].errors = 0;
        }
    }
    world.rounds(3, MINUTE, &slow);
    assert_eq!(world.take_messages(), ["contact:ops: Alert budget is resolved: model m0000"]);
}

#[test]
fn a_silenced_alert_notifies_once_the_silence_is_over() {
    let mut world = World::new(2, &[("errors", errors(json!({})))]);
    let well = world.reports(0, 50, 0);
    let ill = world.reports(1, 50, 50);
    world.declare(
        "Silence",
        "errors",
        json!({ "alert": "err*", "only": "m0000", "until": "1970-01-01T01:00:00Z" }),
    );
    world.rounds(50, MINUTE, &ill);
    assert_eq!(world.take_messages(), [""; 0]);
    world.rounds(20, MINUTE, &ill);
    assert_eq!(world.take_messages(), ["contact:oncall: Alert errors: model m0000"]);
    world.rounds(3, MINUTE, &well);
    assert_eq!(world.take_messages(), ["contact:oncall: Alert errors is resolved: model m0000"]);
}

#[test]
fn a_notified_contact_gets_the_resolution_even_if_the_alert_has_changed() {
    let mut world = World::new(1, &[("errors", errors(json!({ "repeat": "1h" })))]);
    let ill = world.reports(1, 50, 50);
    world.rounds(4, MINUTE, &ill);
    world.take_messages();
    world.rounds(61, MINUTE, &ill);
    assert_eq!(world.take_messages(), ["contact:oncall: Alert errors is still firing: model m0000"]);
    world.declare("Alert", "errors", errors(json!({ "notify": ["other"] })));
    let key = world.watched()[0].resource.key.clone();
    world.cluster.apply(Command::Resource(ResourceCommand::Delete { key, uid: None, at_once: false }));
    world.round(SECOND, &ill);
    assert_eq!(world.take_messages(), ["contact:oncall: Alert errors is resolved: model m0000"]);
    assert!(world.watched()[0].resource.details.is_empty(), "it can go now");
}

#[test]
fn an_alert_without_contacts_is_recorded_once() {
    let mut world = World::new(1, &[("errors", errors(json!({ "notify": [] })))]);
    let ill = world.reports(1, 50, 50);
    let before = world.cluster.events.len();
    world.rounds(1_000, MINUTE, &ill);
    assert_eq!(
        (world.cluster.events.len() - before, world.take_messages().len()),
        (2, 0),
        "pending, and firing"
    );
}

#[test]
fn the_status_lists_firing_subjects_and_unknown_contacts() {
    let mut world = World::new(5, &[("errors", errors(json!({})))]);
    let ill = world.reports(5, 50, 50);
    let status = world.status(&ill);
    assert_eq!(
        [status.state, status.reason],
        ["noContact", "nobody is notified: there is no contact 'oncall'"]
    );
    world.rounds(3, 2 * MINUTE, &ill);
    let firing = world.status(&ill);
    assert!(
        firing.reason.starts_with("model m0000, model m0001, model m0002 and 2 more; nobody is notified"),
        "{firing:?}"
    );
    assert_eq!(firing.state, "firing");
}

#[test]
fn an_alert_that_cannot_fire_is_not_ok() {
    let errors = |only: &str| json!({ "signal": "errorRatio", "above": "1%", "only": only });
    for (when, state, problem) in [
        (errors("m0000"), "ok", ""),
        (errors("m*"), "ok", ""),
        (errors("typo"), "noMatch", "`only: typo` matches no model"),
        (json!({ "signal": "versionNotServed", "only": "m0000 v9" }), "noMatch", "matches no version"),
        (json!({ "signal": "jobFailed", "only": "nightly" }), "noMatch", "matches no job"),
        (json!({ "signal": "rolloutHeld", "only": "next-*" }), "ok", ""),
        (json!({ "signal": "drift", "above": "20%" }), "noData", "`capture`"),
        (json!({ "signal": "gpuMemory", "above": "90%" }), "noData", ""),
        (json!({ "signal": "errorRatio", "above": "1%", "minRequests": 1_000 }), "noData", ""),
    ] {
        let mut world = World::new(1, &[("watch", json!({ "when": when }))]);
        let well = world.reports(0, 50, 0);
        assert_eq!(world.status(&well).state, state, "{when}");
        let found = world.findings("alertCannotFire", &well).concat();
        assert!(found.contains(problem) && found.is_empty() == problem.is_empty(), "{when}: {found}");
    }
}

#[test]
fn occasional_requests_do_not_change_the_status_every_minute() {
    let mut world = World::new(1, &[("errors", errors(json!({ "notify": [] })))]);
    let busy = world.reports(0, 50, 0);
    let idle = world.reports(0, 0, 0);
    assert_eq!(world.status(&idle).state, "noData");
    assert_eq!(world.status(&busy).state, "ok");
    world.round(MINUTE, &idle);
    assert_eq!(world.status(&idle).state, "ok");
    world.round(10 * MINUTE, &idle);
    assert_eq!(world.status(&idle).state, "noData");
}

#[test]
fn a_firing_alert_shows_its_current_value() {
    let mut world = World::new(1, &[("errors", errors(json!({})))]);
    let ill = world.reports(1, 80, 20);
    let worse = world.reports(1, 25, 75);
    let idle = world.reports(0, 0, 0);
    world.rounds(3, 2 * MINUTE, &ill);
    let formatted = |reports| world.findings("alert", reports).concat();
    assert!(
        formatted(&worse).ends_with(": errorRatio is 75%, of 200 requests over 1m (threshold: above 10%)")
    );
    assert!(formatted(&idle).contains(": there is no current data (earlier: errorRatio is 20%"));
    let live = world.nodes.iter().copied().collect();
    let mut context = EvaluationContext::new(KINDS, &world.cluster.state, &live, &worse, &no_absences);
    let reminders = notifications::reminders(&mut context, starling_domain::WallTime::from_unix_micros(0));
    assert!(reminders["oncall"].reason.starts_with("errorRatio is 75%"));
}

/// `make bench-alerts` prints how long this takes. The test only checks the result.
#[test]
fn ten_thousand_alerts_each_find_their_own_model() {
    let mut world = World::new(1_000, &[]);
    for number in 0..10_000 {
        let only = format!("m{:04}", number % 1_000);
        let when = json!({ "signal": "errorRatio", "only": only, "above": "10%", "over": "5m" });
        world.declare("Alert", &format!("a{number}"), json!({ "when": when, "notify": ["ops"] }));
    }
    let ill = world.reports(1, 50, 50);
    let watched = world.watched();
    let live = world.nodes.iter().copied().collect();
    let started = Instant::now();
    let mut context = EvaluationContext::new(KINDS, &world.cluster.state, &live, &ill, &no_absences);
    let now = EvaluationTime { log_time: LogTime::default(), wall: Timestamp::UNIX_EPOCH };
    let details = evaluate(&watched, &[], &mut context, now);
    eprintln!("a round of 10,000 alerts over 1,000 models takes {:?}", started.elapsed());
    let names: Vec<String> =
        details.iter().map(|update| format!("{} {}", update.key.name, update.about)).collect();
    assert_eq!(names.len(), 10);
    assert!(names.iter().all(|name| name.ends_with("model m0000")), "{names:?}");
}

#[test]
fn a_star_stands_for_anything() {
    for (pattern, name, expected) in [
        ("digits", "digits", true),
        ("digits", "digits-2", false),
        ("digits-*", "digits-2", true),
        ("*", "", true),
        ("*-eu", "churn-eu", true),
        ("a*b*c", "aXbXc", true),
        ("a*b*c", "acb", false),
        ("a*a", "a", false),
    ] {
        assert_eq!(matches_pattern(pattern, name), expected, "{pattern} {name}");
    }
}

#[test]
fn a_newly_added_contact_is_notified_of_an_alert_that_already_fires() {
    let mut world = World::new(1, &[("errors", errors(json!({ "notify": ["typo"] })))]);
    let ill = world.reports(1, 50, 50);
    world.rounds(4, MINUTE, &ill);
    assert_eq!(world.take_messages(), ["contact:typo: Alert errors: model m0000"]);
    world.declare("Alert", "errors", errors(json!({ "notify": ["oncall"] })));
    world.rounds(5, MINUTE, &ill);
    let messages = world.take_messages();
    assert_eq!(
        messages,
        ["contact:typo: Alert errors is resolved: model m0000", "contact:oncall: Alert errors: model m0000"]
    );
    let well = world.reports(0, 50, 0);
    world.rounds(3, MINUTE, &well);
    assert_eq!(world.take_messages(), ["contact:oncall: Alert errors is resolved: model m0000"]);
}

#[test]
fn a_quality_alert_needs_the_entire_interval_and_survives_a_missing_measurement() {
    use starling_proto::admin::{QualityGroup, QualityMetric};
    use starling_proto::peer::node_report::MeasuredQuality;

    let when = json!({ "signal": "auc", "below": 0.8, "over": "1m", "clear": { "for": "0s" } });
    let mut world = World::new(1, &[("ranking", json!({ "when": when, "notify": ["ml"] }))]);
    let key = ResourceKey { kind: quality::KIND.parse().unwrap(), name: "m0000".parse().unwrap() };
    let put = ResourceCommand::Put {
        key,
        document: "{}".into(),
        needs: FEATURE_LEVEL_SUPPORTED,
        expected: Expected::Anything,
    };
    world.cluster.apply(Command::Resource(put));
    let node = world.nodes[0].get();
    let model_id = world.models[0];
    let measured = |auc: f64| {
        let value = Some(auc);
        let low = Some(auc - 0.05);
        let high = Some(auc + 0.05);
        let group = QualityGroup {
            version: "v1".to_owned(),
            segment: "country".to_owned(),
            segment_value: "FR".to_owned(),
            labeled: 500,
            measured: 500,
            metrics: vec![QualityMetric { name: "auc".to_owned(), value, low, high, ..Default::default() }],
            ..QualityGroup::default()
        };
        let quality =
            MeasuredQuality { model_id, over_ms: 60_000, groups: vec![group], ..MeasuredQuality::default() };
        NodeReport { qualities: vec![quality], ..report(node, &[]) }
    };
    let without_a_node = |auc: f64, groups: usize| {
        let mut report = measured(auc);
        report.qualities[0].incomplete = true;
        report.qualities[0].groups.truncate(groups);
        report
    };
    for (report, messages) in [
        (measured(0.78), 0),
        (measured(0.7), 1),
        // A new leader has not measured yet.
        (report(node, &[]), 1),
        (measured(0.78), 1),
        (without_a_node(0.95, 1), 1),
        (without_a_node(0.95, 0), 1),
        (measured(0.81), 2),
    ] {
        world.rounds(2, SECOND, &[report]);
        assert_eq!(world.messages.len(), messages, "{:?}", world.messages);
    }
    assert!(world.messages[1].ends_with("is resolved: segment m0000 v1 country=FR"), "{:?}", world.messages);
}
