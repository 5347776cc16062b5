//! Tests the decisions of the leader against a small log.

use std::collections::BTreeMap;
use std::sync::Arc;

use jiff::Timestamp;
use starling_domain::resources::{Detail, DetailUpdate};
use starling_domain::{LogIndex, LogTime, NodeId, Resource, ResourceKey};
use starling_monitoring::inference_log::batch_logs::AttemptOutcome;
use starling_raft::health::{ClusterHealth, NodeProblem};

use super::Job;
use super::logged_attempts::{LoggedAttempt, attempt_outcome, store_tokens};
use super::lost_work::Members;
use super::run::{Assignee, Partition, PlanRef, Run, RunStage, next_id, runs_of, set_detail};
use super::scheduler::{
    ParsedJob, SchedulerTime, WorkerNode, cancel_run, new_run, next_steps, removed_consumers,
};
use super::signals::blocker;

pub(super) fn job(spec: &str) -> Job {
    serde_json::from_str(spec).unwrap()
}

const SPEC: &str =
    r#"{"model": "churn", "from": "/data/in/*.parquet", "to": "/data/out/", "write": "append"}"#;

/// A log that takes the updates of the leader and of nodes as the real one does.
struct Log {
    job: Arc<Resource>,
    spec: String,
    version: Result<(String, String), String>,
    /// The nodes that have reported and have no problem.
    workers: BTreeMap<u64, WorkerNode>,
    health: ClusterHealth,
    index: u64,
    seconds: u64,
}

impl Log {
    fn new(spec: &str, nodes: &[u64]) -> Self {
        let key = ResourceKey { kind: "Job".parse().unwrap(), name: "nightly".parse().unwrap() };
        let document = format!(r#"{{"spec": {spec}}}"#).into();
        let uid = LogIndex::new(7);
        let details = Default::default();
        let job =
            Resource { key, uid, revision: uid, document, status: None, is_terminating: false, details };
        let mut log = Self {
            job: Arc::new(job),
            spec: spec.to_owned(),
            version: Ok(("v3".to_owned(), "abc".to_owned())),
            workers: BTreeMap::new(),
            health: ClusterHealth { is_confirmed: true, ..ClusterHealth::default() },
            index: 100,
            seconds: 0,
        };
        nodes.iter().for_each(|node| log.boot(*node, 1));
        log
    }

    fn boot(&mut self, node: u64, boot: u64) {
        self.health.healthy.insert(NodeId::new(node));
        self.health.problems.remove(&NodeId::new(node));
        self.health.stopping.remove(&NodeId::new(node));
        let assignee = Assignee { node, boot };
        let locations = vec!["/data".to_owned()];
        self.workers.insert(
            node,
            WorkerNode { assignee, locations, is_full: false, is_draining: false, is_stopping: false },
        );
    }

    fn fail(&mut self, node: u64, problem: NodeProblem) {
        self.workers.remove(&node);
        self.health.healthy.remove(&NodeId::new(node));
        self.health.problems.insert(NodeId::new(node), problem);
    }

    fn stop(&mut self, node: u64) {
        self.health.stopping.insert(NodeId::new(node));
        if let Some(worker) = self.workers.get_mut(&node) {
            worker.is_full = true;
            worker.is_draining = true;
            worker.is_stopping = true;
        }
    }

    /// A run `A` whose only part is on the first node.
    fn scoring(nodes: &[u64]) -> Self {
        let mut log = Self::new(SPEC, nodes);
        log.start("A");
        log.look();
        log.planned("A", 1);
        log.look();
        log
    }

    fn part(&self, number: u64) -> Partition {
        runs_of(&self.job)[0].parts[&number].part.clone()
    }

    fn now(&self) -> SchedulerTime {
        let wall = "2026-12-21T02:00:00Z".parse::<Timestamp>().unwrap();
        let passed = jiff::SignedDuration::from_secs(self.seconds as i64);
        SchedulerTime { wall: wall + passed, log_micros: self.seconds * 1_000_000 }
    }

    fn take(&mut self, updates: Vec<DetailUpdate>) -> usize {
        self.index += 1;
        let job = Arc::make_mut(&mut self.job);
        let mut taken = 0;
        for update in updates {
            let known = job.details.get(&update.about).map(|known| known.index).unwrap_or_default();
            if known != update.after {
                continue;
            }
            taken += 1;
            if update.is_last {
                job.details.remove(&update.about);
                continue;
            }
            let index = LogIndex::new(self.index);
            let at = LogTime::from_micros(self.seconds * 1_000_000);
            job.details.insert(update.about, Detail { text: update.text, index, at });
        }
        taken
    }

    /// Runs one round of the leader.
    fn look(&mut self) -> usize {
        let declared = ParsedJob::new(&self.job, Some(job(&self.spec)), self.version.clone());
        let workers: Vec<WorkerNode> = self.workers.values().cloned().collect();
        let boots = workers.iter().map(|worker| (worker.assignee.node, worker.assignee.boot)).collect();
        let members = Members { health: self.health.clone(), boots };
        let updates = next_steps(&[declared], &workers, &members, self.now());
        self.take(updates)
    }

    fn blocker(&self) -> Option<String> {
        let workers: Vec<WorkerNode> = self.workers.values().cloned().collect();
        blocker(&self.job, &job(&self.spec), &workers)
    }

    fn start(&mut self, id: &str) {
        let started = new_run(&self.job, id, self.now().wall);
        self.take(vec![started]);
    }

    fn run(&self, id: &str) -> Run {
        runs_of(&self.job).into_iter().find(|run| run.id == id).unwrap().run
    }

    /// Reports a finished plan for a run.
    fn planned(&mut self, id: &str, parts: u32) {
        let known = runs_of(&self.job).into_iter().find(|run| run.id == id).unwrap();
        let plan = Some(PlanRef { fencing_token: known.index.get(), chunks: 0 });
        let run = Run { state: RunStage::Scoring, on: None, plan, parts, ..known.run };
        let reported = set_detail(&self.job, format!("run {id}"), known.index, &run);
        self.take(vec![reported]);
    }

    /// Returns the parts that nodes hold, each with its node.
    fn held(&self, id: &str) -> Vec<(u64, u64)> {
        let known = runs_of(&self.job).into_iter().find(|run| run.id == id).unwrap();
        known.parts.iter().filter_map(|(number, known)| Some((*number, known.part.on?.node))).collect()
    }

    /// Returns the update of a part that its assignee would propose.
    fn report(&mut self, id: &str, number: u64, change: impl FnOnce(Partition) -> Partition) -> DetailUpdate {
        let known = runs_of(&self.job).into_iter().find(|run| run.id == id).unwrap().parts[&number].clone();
        set_detail(&self.job, format!("part {id}/{number:04}"), known.index, &change(known.part))
    }

    fn scored(&mut self, id: &str, number: u64) {
        let reported = self.report(id, number, |part| Partition {
            on: None,
            pieces: vec![format!("{number}")],
            rows: 10,
            node_seconds: 30,
            ..part
        });
        assert_eq!(self.take(vec![reported]), 1);
    }
}

#[test]
fn a_run_is_planned_by_one_node_scored_by_all_and_committed_by_one() {
    let mut log = Log::new(SPEC, &[1, 2]);
    assert_eq!(log.look(), 0);
    log.start("A");
    log.look();
    let run = log.run("A");
    assert_eq!((run.state, run.on.map(|on| on.node), run.nodes), (RunStage::Planning, Some(1), 2));
    assert_eq!((run.version.as_str(), run.digest.as_str()), ("v3", "abc"));
    assert_eq!(log.look(), 0, "everybody knows what to do");
    // Another version is favoured from now on. This run keeps its own.
    log.version = Ok(("v4".to_owned(), "def".to_owned()));
    log.planned("A", 3);
    log.look();
    assert_eq!(log.held("A"), [(0, 1), (1, 2)]);
    log.scored("A", 0);
    log.look();
    assert_eq!(log.held("A"), [(1, 2), (2, 1)]);
    log.scored("A", 1);
    log.scored("A", 2);
    log.look();
    let run = log.run("A");
    assert_eq!((run.state, run.version.as_str()), (RunStage::Committing, "v3"));
    assert!(run.on.is_some());
}

#[test]
fn a_partition_is_logged_by_one_attempt_and_scored_again_if_its_node_is_lost() {
    let mut log = Log::new(SPEC, &[1, 2]);
    let finish = |log: &mut Log, number: u32| {
        let token = runs_of(&log.job)[0].parts[&u64::from(number)].index.get();
        assert_eq!(attempt_outcome(&log.job, "A", number, token), Some(AttemptOutcome::Wait));
        let done = log.report("A", number.into(), |part| {
            let logged = part.on.map(|on| LoggedAttempt { node: on.node, token });
            Partition { on: None, pieces: vec![number.to_string()], logged, rows: 10, ..part }
        });
        log.take(vec![done]);
        token
    };

    log.start("A");
    log.look();
    log.planned("A", 2);
    log.look();
    let kept = finish(&mut log, 0);
    let lost = finish(&mut log, 1);
    assert_eq!(attempt_outcome(&log.job, "A", 1, lost), Some(AttemptOutcome::Wait));
    log.fail(2, NodeProblem::Down);

    // A restart leaves the predictions on the node's disk.
    log.boot(1, 2);
    log.look();
    assert_eq!(log.held("A"), [(1, 1)]);
    assert_eq!(attempt_outcome(&log.job, "A", 1, lost), None);

    let repeated = finish(&mut log, 1);
    log.look();
    let stored = runs_of(&log.job).remove(0);
    assert_eq!(stored.run.state, RunStage::Committing);

    let mut updates = store_tokens(&log.job, &stored);
    let done = Run { state: RunStage::Done, on: None, logged: Some(stored.index.get()), ..stored.run };
    updates.push(set_detail(&log.job, "run A".to_owned(), stored.index, &done));
    log.take(updates);
    log.look();
    assert!(runs_of(&log.job)[0].parts.is_empty());

    let fates = [(0, kept), (1, repeated), (1, lost)]
        .map(|(number, token)| attempt_outcome(&log.job, "A", number, token));
    assert_eq!(fates, [Some(AttemptOutcome::Log), Some(AttemptOutcome::Log), None]);
}

#[test]
fn what_a_dead_node_had_goes_to_another_and_its_late_words_are_void() {
    let mut log = Log::new(SPEC, &[1, 2]);
    log.start("A");
    log.look();
    log.planned("A", 2);
    log.look();
    assert_eq!(log.held("A"), [(0, 1), (1, 2)]);
    let late = log.report("A", 1, |part| Partition { on: None, pieces: vec!["late".to_owned()], ..part });
    log.fail(2, NodeProblem::Down);
    log.look();
    assert_eq!(log.held("A"), [(0, 1)]);
    log.scored("A", 0);
    assert_eq!(log.look(), 0, "the retry waits");
    log.seconds += 5;
    log.look();
    assert_eq!(log.held("A"), [(1, 1)]);
    assert_eq!(log.take(vec![late]), 0);
    // A node that has restarted has lost its work.
    log.boot(1, 2);
    log.look();
    log.seconds += 20;
    log.look();
    assert_eq!((log.part(1).on, log.part(1).tries), (Some(Assignee { node: 1, boot: 2 }), 2));
}

#[test]
fn five_deaths_of_nodes_fail_a_run() {
    let mut log = Log::scoring(&[1]);
    for boot in 2..=6 {
        assert_eq!(log.held("A"), [(0, 1)]);
        if boot % 2 == 0 {
            log.fail(1, NodeProblem::Down);
            log.look();
        }
        log.boot(1, boot);
        log.look();
        log.seconds += 320;
        log.look();
    }
    let run = log.run("A");
    assert_eq!((run.state, run.reason.as_str()), (RunStage::Failed, "node 1 ended while it did this work"));
}

#[test]
fn a_node_that_dies_while_it_plans_counts_as_a_crash_of_the_plan() {
    let mut log = Log::new(SPEC, &[1, 2]);
    log.start("A");
    log.look();
    log.fail(1, NodeProblem::Down);
    log.look();
    let run = log.run("A");
    assert_eq!((run.on, run.tries, run.has_died), (None, 1, true));
    log.seconds += 5;
    log.look();
    assert_eq!(log.run("A").on.map(|on| on.node), Some(2));
}

#[test]
fn rolling_restarts_cost_no_try_even_if_no_node_is_free() {
    for nodes in [&[1][..], &[1, 2, 3]] {
        let mut log = Log::scoring(nodes);
        for boot in 2..12 {
            for node in nodes {
                log.stop(*node);
                log.look();
                assert!(!log.held("A").contains(&(0, *node)));
                log.fail(*node, NodeProblem::Down);
                log.look();
                log.boot(*node, boot);
                log.look();
            }
        }
        assert_eq!((log.held("A").len(), log.part(0).tries), (1, 0));
    }
}

#[test]
fn a_new_leader_waits_for_the_report_or_the_death_of_a_node() {
    let mut log = Log::scoring(&[1, 2]);
    for _ in 0..10 {
        log.workers.remove(&1);
        assert_eq!(log.look(), 0);
        log.boot(1, 1);
        assert_eq!(log.look(), 0);
    }
    log.fail(1, NodeProblem::Down);
    log.health.is_confirmed = false;
    assert_eq!(log.look(), 0);
    log.health.is_confirmed = true;
    log.look();
    assert_eq!(log.part(0).tries, 1);
}

#[test]
fn a_slow_disk_moves_a_part_without_a_try() {
    let mut log = Log::scoring(&[1, 2]);
    log.fail(1, NodeProblem::DiskSlow);
    log.look();
    assert_eq!((log.held("A"), log.part(0).tries), (vec![(0, 2)], 0));
}

#[test]
fn a_consumer_loses_a_try_if_its_node_restarts_without_a_stop() {
    let spec = r#"{"model": "churn", "from": "kafka://b:9092/in", "to": "kafka://b:9092/out"}"#;
    let mut log = Log::new(spec, &[]);
    let restart = |log: &mut Log, boot: u64| {
        log.boot(1, boot);
        log.workers.get_mut(&1).unwrap().locations = vec!["kafka://b:9092".to_owned()];
        while log.look() > 0 {}
        (log.part(1).on.is_some(), log.part(1).tries)
    };
    assert_eq!(restart(&mut log, 1), (true, 0));

    // The leader is new, and has no report.
    log.workers.clear();
    log.stop(1);
    log.look();
    assert_eq!(restart(&mut log, 2), (true, 0));
    assert_eq!(restart(&mut log, 3), (true, 1));
    assert_eq!(restart(&mut log, 4), (false, 2));

    log.seconds += 5;
    log.look();
    log.seconds += 3_600;
    assert_eq!(restart(&mut log, 5), (true, 1));
}

#[test]
fn the_part_of_a_stopping_node_goes_to_another_at_once() {
    let mut log = Log::scoring(&[1, 2]);
    assert_eq!(log.held("A"), [(0, 1)]);
    log.stop(1);
    log.look();
    assert_eq!(log.held("A"), [(0, 2)]);
}

#[test]
fn a_stream_keeps_nothing_of_a_removed_node() {
    let spec = r#"{"model": "churn", "from": "kafka://b:9092/in", "to": "kafka://b:9092/out"}"#;
    let mut log = Log::new(spec, &[1, 2]);
    log.workers.values_mut().for_each(|worker| worker.locations = vec!["kafka://b:9092".to_owned()]);
    while log.look() > 0 {}
    let id = runs_of(&log.job).remove(0).id;
    assert_eq!(log.held(&id), [(1, 1), (2, 2)]);
    let declared = ParsedJob::new(&log.job, Some(job(spec)), log.version.clone());
    log.take(removed_consumers(&declared, |node| node == 1));
    assert_eq!(log.held(&id), [(1, 1)]);
}

#[test]
fn a_node_with_a_large_id_gets_its_consumer() {
    let spec = r#"{"model": "churn", "from": "kafka://b:9092/in", "to": "kafka://b:9092/out"}"#;
    let node = 1 << 40;
    let mut log = Log::new(spec, &[node]);
    log.workers.values_mut().for_each(|worker| worker.locations = vec!["kafka://b:9092".to_owned()]);
    while log.look() > 0 {}
    assert_eq!(log.held(&runs_of(&log.job)[0].id), [(node, node)]);
}

#[test]
fn what_fails_is_tried_again_later_and_later_and_then_given_up() {
    let mut log = Log::new(SPEC, &[1]);
    log.start("A");
    log.look();
    log.planned("A", 1);
    let mut pauses = Vec::new();
    for tries in 1..=5 {
        let started = log.seconds;
        while log.held("A").is_empty() {
            log.look();
            log.seconds += 1;
        }
        pauses.push(log.seconds - started - 1);
        let reason = "the bucket says: slow down".to_owned();
        let reported = log.report("A", 0, |part| Partition { on: None, tries, reason, ..part });
        log.take(vec![reported]);
    }
    assert_eq!(pauses, [0, 5, 20, 80, 320]);
    log.look();
    let run = log.run("A");
    assert_eq!((run.state, run.reason.as_str()), (RunStage::Failed, "the bucket says: slow down"));
}

#[test]
fn a_stream_begins_by_itself_on_every_node_and_is_never_given_up() {
    let spec = r#"{"model": "fraud", "from": "kafka://b:9092/in", "to": "kafka://b:9092/out"}"#;
    let mut log = Log::new(spec, &[1, 2, 3]);
    for node in [1, 2] {
        log.workers.get_mut(&node).unwrap().locations = vec!["kafka://b:9092".to_owned()];
    }
    while log.look() > 0 {}
    let id = runs_of(&log.job)[0].id.clone();
    assert_eq!(log.held(&id), [(1, 1), (2, 2)], "node 3 may not use these brokers");
    let mut pauses = Vec::new();
    for tries in 1..=6 {
        let reported = log.report(&id, 1, |part| Partition { on: None, tries, ..part });
        log.take(vec![reported]);
        let ended = log.seconds;
        while log.held(&id).len() < 2 {
            log.look();
            log.seconds += 1;
        }
        pauses.push(log.seconds - ended - 1);
    }
    assert_eq!(pauses, [0, 5, 20, 80, 80, 80]);
    // A stream that a user has ended does not begin again.
    let cancelled = cancel_run(&log.job, &runs_of(&log.job)[0], "ops cancelled it");
    log.take(vec![cancelled]);
    assert_eq!(log.look(), 0);
}

#[test]
fn a_stream_that_cannot_start_reports_the_reason() {
    let spec = r#"{"model": "froud", "from": "kafka://b:9092/in", "to": "kafka://b:9092/out"}"#;
    let mut log = Log::new(spec, &[1]);
    while log.look() > 0 {}
    assert_eq!(
        log.blocker().unwrap(),
        "no node that is there may use kafka://b:9092/in; the keys `job_places` and `databases` of nodes say what they may"
    );
    log.workers.get_mut(&1).unwrap().locations = vec!["kafka://b:9092".to_owned()];
    log.look();
    assert_eq!(log.blocker(), None);
    let id = runs_of(&log.job)[0].id.clone();
    let reason = "there is no model 'froud'";
    for (tries, expected) in [(1, None), (2, Some(reason))] {
        let reported =
            log.report(&id, 1, |part| Partition { on: None, tries, reason: reason.to_owned(), ..part });
        log.take(vec![reported]);
        assert_eq!(log.blocker().as_deref(), expected);
        log.seconds += 5;
        log.look();
        assert_eq!(log.held(&id), [(1, 1)]);
        assert_eq!(log.blocker().as_deref(), expected, "it tries again");
    }
    let cancelled = cancel_run(&log.job, &runs_of(&log.job)[0], "ops cancelled it");
    log.take(vec![cancelled]);
    assert_eq!(log.blocker(), None);
}

#[test]
fn runs_of_one_job_go_one_after_the_other_and_a_deleted_job_ends_its_own() {
    let mut log = Log::new(SPEC, &[1, 2, 3]);
    log.start("A");
    log.start("B");
    log.look();
    assert_eq!((log.run("A").state, log.run("B").state), (RunStage::Planning, RunStage::Waiting));
    let known = runs_of(&log.job).remove(0);
    let cancelled = cancel_run(&log.job, &known, "ops cancelled it");
    log.take(vec![cancelled]);
    log.look();
    assert_eq!(log.run("B").state, RunStage::Planning);
    Arc::make_mut(&mut log.job).is_terminating = true;
    log.look();
    assert_eq!(log.run("B").state, RunStage::Cancelled);
}

#[test]
fn a_free_node_goes_to_the_job_whose_last_run_ended_longest_ago() {
    let mut logs = [Log::new(SPEC, &[1]), Log::new(SPEC, &[]), Log::new(SPEC, &[])];
    Arc::make_mut(&mut logs[1].job).key.name = "other".parse().unwrap();
    // This job was created later, and has had no run.
    Arc::make_mut(&mut logs[2].job).uid = LogIndex::new(250);
    logs[2].start("b");
    for (log, ended_at) in logs.iter_mut().zip([300, 200]) {
        log.index = ended_at;
        let done = Run { state: RunStage::Done, ..Run::default() };
        log.take(vec![set_detail(&log.job, "run a".to_owned(), LogIndex::default(), &done)]);
        log.start("b");
    }

    let parsed = logs.each_ref().map(|log| ParsedJob::new(&log.job, Some(job(SPEC)), log.version.clone()));
    let workers = Vec::from_iter(logs[0].workers.values().cloned());
    let updates = next_steps(&parsed, &workers, &Members::default(), logs[0].now());
    assert_eq!(Vec::from_iter(updates.iter().map(|update| update.key.name.as_str())), ["other"]);
}

#[test]
fn nodes_without_access_or_memory_get_no_work_and_too_many_bad_rows_end_a_run() {
    let mut log = Log::new(SPEC, &[1, 2, 3]);
    log.workers.get_mut(&1).unwrap().locations = vec!["/data/in".to_owned()];
    log.workers.get_mut(&2).unwrap().is_full = true;
    log.start("A");
    log.look();
    assert_eq!(log.run("A").on.map(|on| on.node), Some(3));
    log.planned("A", 2);
    log.look();
    let reported = log.report("A", 0, |part| Partition {
        on: None,
        pieces: vec!["0".to_owned()],
        bad_rows: 1_001,
        ..part
    });
    log.take(vec![reported]);
    log.look();
    let run = log.run("A");
    assert_eq!(
        run.reason,
        "1001 rows could not be scored. Nothing was written. To skip up to 10000 such rows, set `maxErrors: 10000`"
    );
    assert_eq!((run.state, run.bad_rows), (RunStage::Failed, 1_001));
}

#[test]
fn a_schedule_starts_each_run_once_and_old_ones_are_forgotten() {
    let spec = SPEC.replace('}', r#", "schedule": "*/10 * * * *"}"#);
    let mut log = Log::new(&spec, &[1]);
    log.look();
    assert!(runs_of(&log.job).is_empty(), "it counts from when it was declared");
    for _ in 0..15 {
        log.seconds += 600;
        log.look();
        log.look();
        let known = runs_of(&log.job).pop().unwrap();
        let done = Run { state: RunStage::Done, on: None, ..known.run };
        let reported = set_detail(&log.job, format!("run {}", known.id), known.index, &done);
        log.take(vec![reported]);
        log.look();
    }
    let runs = runs_of(&log.job);
    assert_eq!((runs.len(), runs[9].id.as_str()), (10, "20261221T043000Z"));
    assert_eq!(log.look(), 0);
}

fn dated_log(more: &str) -> Log {
    let mut log =
        Log::new(&format!(r#"{{"model": "m", "from": "/data/{{date}}/", "to": "/data/out/", {more}}}"#), &[]);
    log.look();
    log
}

fn missing_periods(log: &Log) -> Vec<String> {
    let runs = runs_of(&log.job);
    let missing = super::periods::missing(&job(&log.spec), runs.iter().map(|it| (it.id.as_str(), &it.run)));
    missing.into_iter().map(|it| it.period).collect()
}

#[test]
fn the_dates_of_an_outage_are_missing_and_only_the_last_one_is_scored() {
    for (more, days, count, newest) in [
        (r#""schedule": "0 2 * * *""#, 3, 2, Some("2026-12-23")),
        (r#""schedule": "* * * * *""#, 3, 3, Some("2026-12-23")),
        (r#""schedule": "0 2 * * *""#, 365, 100, Some("2027-12-20")),
        (r#""schedule": "0 2 * * *", "ifMissed": "skip""#, 3, 0, None),
        (r#""schedule": "0 2 * * *", "onlyNew": true"#, 3, 0, None),
    ] {
        let mut log = dated_log(more);
        log.seconds = days * 86_400;
        log.look();
        assert_eq!(log.look(), 0);
        let missing = missing_periods(&log);
        assert_eq!((missing.len(), missing.last().map(String::as_str)), (count, newest), "{more}");
        let stages = Vec::from_iter(runs_of(&log.job).iter().map(|it| it.run.state));
        assert_eq!(stages, [vec![RunStage::Cancelled; count], vec![RunStage::Waiting]].concat());
    }
}

#[test]
fn a_date_that_finds_the_queue_full_is_missing_unless_the_job_skips_it() {
    for (more, expected) in [("", &["2027-04-01"][..]), (r#", "ifRunning": "skip""#, &[])] {
        let mut log = dated_log(&format!(r#""schedule": "0 2 * * *"{more}"#));
        for _ in 0..101 {
            log.seconds += 86_400;
            log.look();
        }
        assert_eq!(missing_periods(&log), expected);
    }
}

#[test]
fn a_run_that_starts_late_is_ordered_after_runs_that_started_meanwhile() {
    let mut log = Log::new(SPEC, &[1]);
    log.start("20261221T030005Z");
    let at = "2026-12-21T03:00:00Z".parse().unwrap();
    assert_eq!(next_id(&runs_of(&log.job), at), "20261221T030006Z");
    assert_eq!(next_id(&[], at), "20261221T030000Z");
}

#[test]
fn runs_wait_for_each_other_where_each_reads_what_came_in_its_hour() {
    for (from, expected) in [
        ("/data/in/{hour}/", &["03:00", "04:00", "05:00", "06:00", "07:00"][..]),
        // The waiting run will find all files.
        ("/data/in/", &["03:00", "04:00"]),
    ] {
        let spec = SPEC.replace("/data/in/*.parquet", from);
        let mut log = Log::new(&spec.replace(r#""append""#, r#""append", "schedule": "0 * * * *""#), &[1]);
        for _ in 0..=5 {
            log.look();
            log.seconds += 3_600;
        }
        let runs = runs_of(&log.job).into_iter().map(|known| known.run.at);
        let hours: Vec<String> = runs.map(|at| at[11..16].to_owned()).collect();
        assert_eq!(hours, expected);
    }
}

#[test]
fn a_run_that_waits_for_memory_has_a_reason() {
    let mut log = Log::new(SPEC, &[1, 2]);
    for (node, is_blocked) in [(1, false), (2, true)] {
        log.workers.get_mut(&node).unwrap().is_full = true;
        let workers = Vec::from_iter(log.workers.values().cloned());
        assert_eq!(super::scheduler::capacity_problem(&workers, &job(SPEC)).is_some(), is_blocked);
    }
    assert_eq!(super::scheduler::capacity_problem(&[], &job(SPEC)), None);
}

#[test]
fn a_clock_that_is_set_back_an_hour_repeats_no_daily_run() {
    let spec = SPEC.replace(r#""append""#, r#""append", "schedule": "0 3 * * *""#);
    let mut log = Log::new(&spec, &[1]);
    for hours in [0, 1, 0, 1, 25] {
        log.seconds = hours * 3_600;
        log.look();
    }
    let times = Vec::from_iter(runs_of(&log.job).into_iter().map(|known| known.run.at));
    assert_eq!(times, ["2026-12-21T03:00:00Z", "2026-12-22T03:00:00Z"]);
}

#[test]
fn a_clock_that_was_a_year_ahead_holds_no_schedule_up() {
    let spec = SPEC.replace(r#""append""#, r#""append", "schedule": "0 * * * *""#);
    let mut log = Log::new(&spec, &[1]);
    let mut starts = Vec::new();
    for hours in [0, 24 * 365, 0, 1, 2] {
        log.seconds = hours * 3_600;
        log.look();
        for known in runs_of(&log.job).into_iter().filter(|known| !known.run.state.is_over()) {
            starts.push((known.id.clone(), known.run.at.clone()));
            log.take(vec![cancel_run(&log.job, &known, "it is not what this is about")]);
        }
    }
    // Sinks rely on the order of ids, so the ids continue from the largest one.
    let expected = [
        ("20271221T020000Z", "2027-12-21T02:00:00Z"),
        ("20271221T020001Z", "2026-12-21T03:00:00Z"),
        ("20271221T020002Z", "2026-12-21T04:00:00Z"),
    ];
    assert_eq!(starts, expected.map(|(id, at)| (id.to_owned(), at.to_owned())));
}

#[test]
fn a_nightly_job_becomes_a_stream_by_its_addresses_and_mistakes_are_named() {
    use starling_resources::Kind;
    let spec = |from: &str, to: &str, more: &str| {
        job(&format!(
            r#"{{"model": "churn", "from": "{from}", "to": "{to}", "write": "append", "schedule": "0 3 * * *"{more}}}"#
        ))
    };
    assert_eq!(spec("/in/{date}/", "/out/", "").check(), Ok(()));

    let stream = spec("kafka://b:9092/in", "kafka://b:9092/out", r#", "start": "committed""#);
    assert_eq!(stream.check(), Ok(()));
    assert_eq!(stream.summary(), "churn from kafka://b:9092/in to kafka://b:9092/out");
    let daily = spec("kafka://b:9092/in-{date}", "kafka://b:9092/out-{date}", r#", "deadLetters": "dlq""#);
    assert_eq!(daily.check(), Ok(()));

    for (from, to, more, expected) in [
        ("/in/{dat}/", "/out/", "", "spec.from: has {dat} in it"),
        ("/in/", "/out/", r#", "start": "latest""#, "spec.start: is for topics"),
        ("/in/", "/out/", r#", "delivery": "atLeastOnce""#, "spec.delivery: is for topics"),
        ("kafka://b:9092/in", "kafka://b:9092/in", "", "spec.from: must be another topic"),
        ("kafka://b:9092/out.dead-letters", "kafka://b:9092/out", "", "spec.from: must be another topic"),
        ("kafka://b:9092/in", "kafka://b:9092", "", "spec.to: is 'kafka://b:9092' and must name a topic"),
        (
            "kafka://b:9092/i,n",
            "kafka://b:9092/out",
            "",
            "spec.from: is 'kafka://b:9092/i,n', and no topic is",
        ),
        (
            "kafka://b:9092/in",
            "kafka://b:9092/o ut",
            "",
            "spec.to: is 'kafka://b:9092/o ut', and no topic is",
        ),
        (
            "kafka://b:9092/in",
            "kafka://b:9092/out",
            r#", "deadLetters": "kafka://b:9092/dlq""#,
            "spec.deadLetters: is 'kafka://b:9092/dlq', and must be the topic's name alone",
        ),
        (
            "kafka://b:9092/in",
            "kafka://b:9092/out",
            r#", "start": "yesterday""#,
            "spec.start: must be earliest, latest, committed or a time such as",
        ),
        (
            "kafka://b:9092/in",
            "kafka://b:9092/out",
            r#", "where": "id > 1""#,
            "spec.where: does not apply to topics",
        ),
    ] {
        let refused = spec(from, to, more).check().unwrap_err().to_string();
        assert!(refused.starts_with(expected), "{refused}");
    }
}
