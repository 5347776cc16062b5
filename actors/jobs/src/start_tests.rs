//! Requests for runs, against the real `decide` and `evolve`.

use std::sync::Arc;

use jiff::Timestamp;
use starling_domain::codec::FEATURE_LEVEL_SUPPORTED;
use starling_domain::resources::{DETAILS_MAX, DetailUpdate, Expected};
use starling_domain::{Command, Resource, ResourceCommand};
use starling_resources::document::spec_of;
use starling_resources::{Document, KindInfo, all_of};

use super::lost_work::Members;
use super::run::{PlanRef, Run, RunStage, StoredRun, run_name, runs_of, set_detail};
use super::scheduler::{ParsedJob, SchedulerTime, end_run, next_steps};
use super::start::{self, RunRequest, Start, StartError};
use super::{Job, cron};
use crate::test_states::TestState;

const KINDS: &[KindInfo] = &[KindInfo::new::<Job>()];
const NOW: &str = "2026-12-30T02:00:00Z";
const DAY: Option<&str> = Some("2026-12-26");

struct World {
    cluster: TestState,
    now: Timestamp,
}

fn spec(more: &str) -> String {
    format!(r#"{{"model": "churn", "from": "/in/{{date}}/", "to": "/out/", "write": "append"{more}}}"#)
}

impl World {
    fn new(more: &str) -> Self {
        let mut cluster = TestState::default();
        cluster.join();
        cluster.raise(FEATURE_LEVEL_SUPPORTED.get());
        let head = r#""apiVersion": "starling/v1", "kind": "Job", "metadata": {"name": "daily"}"#;
        let document = serde_json::from_str(&format!(r#"{{{head}, "spec": {}}}"#, spec(more))).unwrap();
        let Document { key, text, needs, .. } = Document::read(document, KINDS).unwrap();
        cluster.apply(Command::Resource(ResourceCommand::Put {
            key,
            document: text,
            needs,
            expected: Expected::Anything,
        }));
        Self { cluster, now: NOW.parse().unwrap() }
    }

    fn job(&self) -> Arc<Resource> {
        Arc::clone(all_of::<Job>(&self.cluster.state).next().unwrap())
    }

    fn decide(&self, time: Option<&str>, run_id: &str) -> Result<Start, StartError> {
        let job = self.job();
        let request = RunRequest { time, run_id: Some(run_id) };
        start::decide(&job, &spec_of(&job).unwrap(), request, 0, self.now)
    }

    fn command(&self, start: Start) -> Command {
        Command::Resource(start::command(start.updates, &self.job()))
    }

    fn start(&mut self, time: Option<&str>, run_id: &str) -> String {
        let start = self.decide(time, run_id).unwrap();
        let id = start.id.clone();
        self.cluster.apply(self.command(start));
        id
    }

    fn run(&self, id: &str) -> StoredRun {
        runs_of(&self.job()).into_iter().find(|run| run.id == id).unwrap()
    }

    fn write(&mut self, details: Vec<DetailUpdate>) {
        self.cluster.apply(Command::Resource(ResourceCommand::SetDetails { details }));
    }

    fn end(&mut self, id: &str, during: RunStage, state: RunStage) {
        let known = self.run(id);
        let plan = Some(PlanRef { fencing_token: 1, chunks: 0 });
        let run = Run { state: during, plan, ..known.run };
        self.write(vec![set_detail(&self.job(), run_name(id), known.index, &run)]);
        let mut scored = self.run(id);
        scored.parts.entry(0).or_default().part.rows = 1;
        self.write(vec![end_run(&self.job(), &scored, state, "", self.now)]);
    }

    /// The commands of one round of the leader.
    fn round(&self) -> Vec<Command> {
        let job = self.job();
        let parsed = ParsedJob::new(&job, spec_of(&job), Ok(Default::default()));
        let mut details =
            next_steps(&[parsed], &[], &Members::default(), SchedulerTime { wall: self.now, log_micros: 0 });
        let start = start::take_from(&mut details, &job);
        [ResourceCommand::SetDetails { details }].into_iter().chain(start).map(Command::Resource).collect()
    }

    fn look(&mut self) {
        for command in self.round() {
            self.cluster.apply(command);
        }
    }
}

#[test]
fn of_two_simultaneous_starts_one_is_written_and_the_other_then_joins_it() {
    let mut world = World::new("");
    let first = world.command(world.decide(DAY, "a").unwrap());
    world.now += jiff::SignedDuration::from_secs(5);
    let second = world.command(world.decide(DAY, "a").unwrap());
    world.cluster.apply(first);
    world.cluster.apply(second);
    assert_eq!(runs_of(&world.job()).len(), 1);
    let joined = world.decide(DAY, "a").unwrap();
    assert_eq!((joined.id.as_str(), joined.updates.len()), ("20261230T020000Z", 0));
    for other in [None, Some("2026-12-27")] {
        assert!(matches!(world.decide(other, "a"), Err(StartError::Conflict(_))));
    }
}

#[test]
fn a_failed_run_is_tried_again_unless_its_rows_may_be_there_twice() {
    let mut world = World::new("");
    let a = world.start(DAY, "a");
    let b = world.start(DAY, "b");
    world.end(&a, RunStage::Scoring, RunStage::Failed);
    world.end(&b, RunStage::Committing, RunStage::Failed);
    assert_eq!(world.start(DAY, "b"), b, "the newest run is resumed");
    assert_eq!(world.run(&b).run.state, RunStage::Scoring);
    world.end(&b, RunStage::Scoring, RunStage::Cancelled);
    let again = world.start(DAY, "a");
    assert!(again > b);
    assert!(
        matches!(world.decide(DAY, "b"), Err(StartError::Conflict(reason)) if reason.contains("committed"))
    );
    world.end(&again, RunStage::Committing, RunStage::Done);
    assert_eq!(world.start(DAY, "a"), again);
}

#[test]
fn a_retry_whose_input_has_changed_gets_one_successor_with_its_date_and_run_id() {
    let mut world = World::new("");
    let first = world.start(DAY, "a");
    world.end(&first, RunStage::Scoring, RunStage::Cancelled);
    assert_eq!(world.start(DAY, "a"), first);
    let known = world.run(&first);
    assert_eq!(known.run.state, RunStage::Planning);
    world.write(vec![set_detail(
        &world.job(),
        run_name(&first),
        known.index,
        &Run { is_stale: true, ..known.run },
    )]);
    let outdated = world.round();
    world.look();
    for command in outdated {
        world.cluster.apply(command);
    }
    world.look();
    let [old, new] = &runs_of(&world.job())[..] else { panic!("{:?}", world.job()) };
    assert_eq!((old.run.state, &old.run.replaced_by), (RunStage::Cancelled, &new.id));
    assert_eq!((new.run.state, &new.run.at, new.run.plan), (RunStage::Waiting, &old.run.at, None));
    assert_eq!(world.start(DAY, "a"), new.id);
}

#[test]
fn a_backfill_is_bounded_and_leaves_capacity_for_the_scheduled_run() {
    for if_running in ["wait", "skip", "cancel"] {
        let mut world = World::new(&format!(r#", "schedule": "0 3 * * *", "ifRunning": "{if_running}""#));
        world.look();
        (0..99).for_each(|number| drop(world.start(DAY, &number.to_string())));
        world.now = "2026-12-30T03:00:01Z".parse().unwrap();
        let outdated = world.round();
        world.start(DAY, "99");
        assert!(matches!(world.decide(DAY, "100"), Err(StartError::Full(_))));
        for command in outdated {
            world.cluster.apply(command);
        }
        world.look();
        let runs = runs_of(&world.job());
        assert_eq!(runs.iter().filter(|run| run.run.state == RunStage::Waiting).count(), 101);
        assert_eq!((runs[100].run.at.as_str(), runs[100].run.is_dated), ("2026-12-30T03:00:00Z", true));
    }
    let job = World::new("").job();
    let now = NOW.parse().unwrap();
    let full = start::decide(&job, &spec_of(&job).unwrap(), RunRequest::default(), DETAILS_MAX - 1, now);
    assert!(matches!(full, Err(StartError::Full(_))));
}

#[test]
fn the_newest_two_hundred_ids_are_remembered() {
    let mut world = World::new("");
    for number in 0..=200 {
        let id = world.start(None, &number.to_string());
        world.end(&id, RunStage::Committing, RunStage::Done);
    }
    world.look();
    assert!(world.decide(None, "1").unwrap().updates.is_empty());
    assert!(!world.decide(None, "0").unwrap().updates.is_empty());
}

#[test]
fn dates_and_ids_are_parsed() {
    let time = |more: &str, text: &str| {
        cron::time_for(&serde_json::from_str(&spec(more)).unwrap(), text).map(|at| at.to_string())
    };
    let berlin = r#", "timeZone": "Europe/Berlin""#;
    let at = |schedule: &str| format!(r#"{berlin}, "schedule": "{schedule}""#);
    for (more, text, expected) in [
        (String::new(), "2026-12-26", "2026-12-26T00:00:00Z"),
        (String::new(), "2026-12-26T23:59:59.9+00:00", "2026-12-26T23:59:59Z"),
        (berlin.to_owned(), "2026-07-01", "2026-06-30T22:00:00Z"),
        (at("0 0 * * *"), "2026-12-26", "2026-12-25T23:00:00Z"),
        (at("30 2,14 * * *"), "2026-12-26", "2026-12-26T01:30:00Z"),
        (at("30 2 * * *"), "2026-03-29", "2026-03-29T01:00:00Z"),
        (at("30 2 * * *"), "2026-10-25", "2026-10-25T00:30:00Z"),
        (at("0 3 1 * *"), "2026-12-26", "2026-12-25T23:00:00Z"),
    ] {
        assert_eq!(time(&more, text).as_deref(), Some(expected), "{more} {text}");
    }
    for text in
        ["", "2026-02-30", "1969-12-31", "26-12-26", "2026-12-26T03:00", "2026-12-26/..", "9999-12-31' --"]
    {
        assert_eq!(time("", text), None, "{text}");
    }
    let world = World::new("");
    assert!(world.decide(None, "scheduled__2026-12-26T00:00:00+00:00").is_ok());
    for id in ["", "../x", "a b", "a'", "-a", "ü", "20261226T030000Z", &"a".repeat(251)] {
        assert!(matches!(world.decide(None, id), Err(StartError::Invalid(_))), "{id}");
    }
}
