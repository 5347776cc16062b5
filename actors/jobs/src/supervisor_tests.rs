//! Runs the real supervisor and actors on a node that the test controls. The JSON is that of release 4f25d02,
//! whose nodes read and write it during a rolling upgrade.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use ractor::{Actor, ActorRef};
use starling_domain::resources::{Detail, DetailUpdate};
use starling_domain::{LogIndex, LogTime, Rejection, Resource, ResourceKey};
use tokio::sync::{mpsc, oneshot};

use super::assignment::{Assignment, assignments};
use super::attempt::JobHost;
use super::protocol::{EncodedPlan, StreamReport, TaskOutput, WorkError, WorkerEvent, WorkerTask};
use super::run::Assignee;
use super::supervisor::{JobSupervisor, JobSupervisorMessage};

const SCORING: (&str, &str) = ("run A", r#"{"state":"scoring","at":"","plan":{"asked":5,"pieces":1}}"#);
const PLAN: (&str, &str) = (".plan A/5/0000", r#"{"plan":"AAAA"}"#);
const MINE: (&str, &str) = ("part A/0001", r#"{"on":{"node":1,"boot":1}}"#);

type Worker = oneshot::Sender<Result<TaskOutput, WorkError>>;

/// A call that waits for the test's reply. It panics if the test drops the sender.
enum Call {
    Worker(WorkerTask, Worker),
    Propose(Vec<DetailUpdate>, oneshot::Sender<Result<(), Rejection>>),
}

impl JobHost for mpsc::UnboundedSender<Call> {
    fn run_worker(
        &self,
        _: &Assignment,
        task: WorkerTask,
        _: &ActorRef<WorkerEvent>,
    ) -> BoxFuture<'_, Result<TaskOutput, WorkError>> {
        let (reply, replied) = oneshot::channel();
        let _ = self.send(Call::Worker(task, reply));
        Box::pin(async { replied.await.unwrap() })
    }

    fn propose(&self, updates: Vec<DetailUpdate>) -> BoxFuture<'_, Result<(), Rejection>> {
        let (reply, replied) = oneshot::channel();
        let _ = self.send(Call::Propose(updates, reply));
        Box::pin(async { replied.await.unwrap() })
    }

    fn report(&self, _: &Assignment, _: u64, _: u64, _: Option<&StreamReport>) {}
}

struct TestNode {
    supervisor: ActorRef<JobSupervisorMessage>,
    calls: mpsc::UnboundedReceiver<Call>,
}

impl TestNode {
    async fn assigned(from: &str, details: &[(&str, &str)]) -> Self {
        let key = ResourceKey { kind: "Job".parse().unwrap(), name: "j".parse().unwrap() };
        let spec = format!(r#"{{"model":"m","from":"{from}","to":"/out/"}}"#);
        let document =
            format!(r#"{{"apiVersion":"","kind":"","metadata":{{"name":"j"}},"spec":{spec}}}"#).into();
        let index = LogIndex::new(9);
        let at = LogTime::from_micros(0);
        let detail = |(name, text): &(&str, &str)| {
            (Arc::<str>::from(*name), Detail { text: (*text).into(), index, at })
        };
        let details = details.iter().map(detail).collect();
        let job = Resource {
            key,
            uid: index,
            revision: index,
            document,
            status: None,
            is_terminating: false,
            details,
        };
        let (host, calls) = mpsc::unbounded_channel::<Call>();
        let (supervisor, _) = Actor::spawn(None, JobSupervisor(Arc::new(host)), ()).await.unwrap();
        let assignments = assignments(&Arc::new(job), Assignee { node: 1, boot: 1 });
        assert!(supervisor.cast(JobSupervisorMessage::Assign(assignments)).is_ok());
        Self { supervisor, calls }
    }

    async fn worker(&mut self) -> (WorkerTask, Worker) {
        let Some(Call::Worker(task, worker)) = self.calls.recv().await else { panic!("expected a worker") };
        (task, worker)
    }

    /// Replies to the next proposal, and returns its details without the time that the work took.
    async fn proposal(&mut self, result: Result<(), Rejection>) -> Vec<String> {
        let Some(Call::Propose(updates, reply)) = self.calls.recv().await else {
            panic!("expected a proposal")
        };
        reply.send(result).unwrap();
        let formatted = |update: &DetailUpdate| {
            let (head, tail) = update.text.split_once(r#""nodeSeconds":"#).unwrap_or((&update.text, ""));
            format!(
                "{} after {}: {head}{}",
                update.about,
                update.after,
                tail.trim_start_matches(char::is_numeric)
            )
        };
        updates.iter().map(formatted).collect()
    }
}

#[tokio::test]
async fn a_failed_actor_is_restarted_without_any_poll_and_each_wait_is_longer() {
    for from in ["/in/", "kafka://b:9092/in"] {
        let mut node = TestNode::assigned(from, &[SCORING, PLAN, MINE]).await;
        let (first, mut worker) = node.worker().await;
        assert_eq!(first == WorkerTask::Consume { node: 1 }, from != "/in/");
        for (failure, least_millis) in [("its task panics", 50), ("it panics", 100), ("the log rejects", 200)]
        {
            let failed = Instant::now();
            if failure == "its task panics" {
                drop(worker);
            } else {
                worker.send(Err(WorkError::Transient("slow down".to_owned()))).unwrap();
            }
            if failure == "it panics" {
                drop(node.calls.recv().await);
            } else if failure == "the log rejects" {
                node.proposal(Err(Rejection::NotFounded)).await;
                node.proposal(Err(Rejection::NotFounded)).await;
            }
            // The supervisor has no timer, and gets no message but that of the link.
            let (again, next) = node.worker().await;
            assert_eq!(again, first, "{failure}");
            assert!(failed.elapsed() >= Duration::from_millis(least_millis), "{failure}");
            worker = next;
        }
    }
}

#[tokio::test]
async fn a_worker_ends_with_its_assignment_and_with_the_supervisor() {
    let mut node = TestNode::assigned("/in/", &[SCORING, PLAN, MINE]).await;
    let (_, mut worker) = node.worker().await;
    assert!(node.supervisor.cast(JobSupervisorMessage::Assign(Vec::new())).is_ok());
    worker.closed().await;

    let mut node = TestNode::assigned("kafka://b:9092/in", &[SCORING, MINE]).await;
    let (_, mut worker) = node.worker().await;
    node.supervisor.kill();
    worker.closed().await;
}

#[tokio::test]
async fn plans_and_results_are_stored_as_older_nodes_store_them() {
    let mut node =
        TestNode::assigned("/in/", &[("run A", r#"{"state":"planning","at":"","on":{"node":1,"boot":1}}"#)])
            .await;
    let plan = EncodedPlan("A".repeat(3_504));
    let fed = String::new();
    node.worker()
        .await
        .1
        .send(Ok(TaskOutput::Planned {
            plan,
            parts: 2,
            rows: None,
            fed,
            has_target: false,
            bad_rows_at: String::new(),
            warning: String::new(),
        }))
        .unwrap();
    let run = r#"run A after 9: {"state":"scoring","at":"","revision":0,"plan":{"asked":9,"pieces":2},"parts":2,"rows":0,"badRows":0,}"#;
    assert_eq!(node.proposal(Ok(())).await[1..], [r#".plan A/9/0001 after 0: {"plan":"AAAA"}"#, run]);

    let theirs = ("part A/0000", r#"{"on":{"node":1,"boot":0}}"#);
    for (result, stored) in [
        (
            Ok(TaskOutput::Scored {
                rows: 7,
                bad_rows: 1,
                first_bad_rows: Vec::new(),
                unknown_categories: Default::default(),
                warning: String::new(),
            }),
            r#"{"pieces":["0001-0-end"],"rows":7,"badRows":1,}"#,
        ),
        (
            Err(WorkError::Permanent("no\n column".to_owned())),
            r#"{"tries":1,"isHopeless":true,"rows":0,"badRows":0,,"why":"no column"}"#,
        ),
    ] {
        let mut node = TestNode::assigned("/in/", &[SCORING, PLAN, theirs, MINE]).await;
        let (task, worker) = node.worker().await;
        assert!(matches!(task, WorkerTask::Score(task) if task.plan.0 == "AAAA" && task.partition == 1));
        worker.send(result).unwrap();
        assert_eq!(node.proposal(Ok(())).await, [format!("part A/0001 after 9: {stored}")]);
    }
}
