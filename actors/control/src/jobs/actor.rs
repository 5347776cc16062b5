//! Does one piece of work on this node: an actor that starts one process after the other.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use jiff::Timestamp;
use ractor::{Actor, ActorProcessingErr, ActorRef};
use serde_json::{Value, json};
use starling_domain::Version;
use starling_domain::resources::DetailUpdate;
use tokio_util::task::AbortOnDropHandle;

use super::Job;
use super::next::{Now, ended};
use super::order::{Order, Said, Task};
use super::pieces::{Pieces, Span};
use super::run::{PARTS_MAX, Part, PlanPlace, Run, Stage, number_of, plan_name, update};
use super::runner::{Assigned, JobRunner};
use super::schedule::fill_in;
use crate::resources::document::spec_of;
use crate::work_process::{self, Lost};

/// A process that is silent for this long is ended. A single run of a large model may take a while.
const SILENT_MAX: Duration = Duration::from_hours(1);
/// If a stream's process dies after this time, the failure counts as its first one.
const STREAM_IS_WELL_AFTER: Duration = Duration::from_mins(1);
/// Limits for a plan: the bytes in one detail, and the number of details.
const PLAN_PIECE_BYTES: usize = 3_500;
const PLAN_PIECES_MAX: usize = 300;
const WHY_BYTES_MAX: usize = 1_500;

pub(super) struct WorkActor;

pub(super) enum Message {
    Said(Said),
    /// The process is gone. The error says why if the process did not end by itself.
    Ended(Result<(), Death>),
}

pub(super) enum Death {
    /// The process could not be started.
    NotBegun { why: String, is_hopeless: bool },
    /// The process was killed, or has crashed.
    Died(String),
}

pub(super) struct AtWork {
    runner: Arc<JobRunner>,
    one: Assigned,
    pieces: Option<Pieces>,
    /// The rows that the model is scoring, if the process reports them.
    during: Option<(u64, u64)>,
    answer: Option<Said>,
    began: Instant,
    /// Task that runs the process. Both end when this value is dropped.
    process: Option<AbortOnDropHandle<()>>,
}

impl Actor for WorkActor {
    type Msg = Message;
    type State = AtWork;
    type Arguments = (Arc<JobRunner>, Assigned);

    async fn pre_start(
        &self,
        myself: ActorRef<Message>,
        (runner, one): Self::Arguments,
    ) -> Result<AtWork, ActorProcessingErr> {
        let is_stream = spec_of::<Job>(&one.job).is_some_and(|job| job.is_stream());
        let pieces = one.part.as_ref().filter(|_| !is_stream).map(|(number, _)| Pieces::new(*number));
        let (began, during, answer, process) = (Instant::now(), None, None, None);
        let mut state = AtWork { runner, one, pieces, during, answer, began, process };
        state.go_on(&myself);
        Ok(state)
    }

    async fn handle(
        &self,
        myself: ActorRef<Message>,
        message: Message,
        state: &mut AtWork,
    ) -> Result<(), ActorProcessingErr> {
        match message {
            Message::Said(Said::Progress { rows, bad_rows }) => {
                let before = state.pieces.as_ref().map_or((0, 0), |pieces| (pieces.rows, pieces.bad_rows));
                state.runner.note_progress(&state.one, before.0 + rows, before.1 + bad_rows, String::new());
            }
            Message::Said(Said::Streams(report)) => {
                let text = serde_json::to_string(&report).unwrap_or_default();
                state.runner.note_progress(&state.one, report.messages, report.dead, text);
            }
            Message::Said(Said::Runs { from, to }) => state.during = Some((from, to)),
            Message::Said(answer) => state.answer = Some(answer),
            Message::Ended(ended) => {
                if let Some(news) = state.judge(ended) {
                    state.say(news).await;
                    myself.stop(None);
                } else {
                    state.go_on(&myself);
                }
            }
        }
        Ok(())
    }
}

impl AtWork {
    /// Starts the next process.
    fn go_on(&mut self, myself: &ActorRef<Message>) {
        (self.during, self.answer) = (None, None);
        let (runner, one, actor) = (Arc::clone(&self.runner), self.one.clone(), myself.clone());
        let task = task(&one, self.pieces.as_ref());
        let process = tokio::spawn(async move {
            let ended = match order(&runner, &one, task).await {
                Ok(order) => work(&order, runner.config.secret_file.as_deref(), &actor).await,
                Err(not_begun) => Err(not_begun),
            };
            let _ = actor.cast(Message::Ended(ended));
        });
        self.process = Some(AbortOnDropHandle::new(process));
    }

    /// Returns the result for the log, or `None` if the work goes on.
    fn judge(&mut self, ended: Result<(), Death>) -> Option<Vec<DetailUpdate>> {
        let answer = self.answer.take();
        let died = match (answer, ended) {
            (Some(Said::Failed { why, is_hopeless }), _)
            | (None, Err(Death::NotBegun { why, is_hopeless })) => {
                return Some(self.failed(why, is_hopeless));
            }
            (Some(answer), _) => return self.done(answer),
            (None, Err(Death::Died(why))) => why,
            (None, Ok(())) => "it ended without a word".to_owned(),
        };
        tracing::warn!(job = %self.one.job.key.name, work = self.one.about(), why = died, "a process died over a job's work");
        let Some(pieces) = &mut self.pieces else {
            self.one.run.run.has_died = true;
            return Some(self.failed(died, false));
        };
        match pieces.died(self.during) {
            Ok(()) => None,
            Err(when) => Some(self.failed(format!("the process that scores dies {when}: {died}"), false)),
        }
    }

    fn done(&mut self, answer: Said) -> Option<Vec<DetailUpdate>> {
        let seconds = self.began.elapsed().as_secs();
        let (job, run, asked) = (&self.one.job, &self.one.run, self.one.asked());
        let of_run = Run { node_seconds: run.run.node_seconds + seconds, ..run.run.clone() };
        match answer {
            Said::Scored { rows, bad_rows } => {
                let pieces = self.pieces.as_mut()?;
                let span = pieces.next()?;
                pieces.scored(span, rows, bad_rows);
                self.runner.note_progress(&self.one, pieces.rows, pieces.bad_rows, String::new());
                if pieces.next().is_some() {
                    return None;
                }
                let before = self.one.part.as_ref().map(|(_, known)| known.part.clone()).unwrap_or_default();
                let part = Part {
                    on: None,
                    pieces: std::mem::take(&mut pieces.written),
                    rows: pieces.rows,
                    bad_rows: pieces.bad_rows,
                    node_seconds: before.node_seconds + seconds,
                    ..before
                };
                Some(vec![update(job, self.one.about(), asked, &part)])
            }
            Said::Planned { parts: 0, .. } => Some(vec![self.over("there was nothing new", of_run)]),
            Said::Planned { plan, parts, rows, fed } => {
                tracing::info!(job = %job.key.name, run = self.one.run.id, parts, inputs = fed, "a job's run is planned");
                let pieces: Vec<&str> = plan
                    .as_bytes()
                    .chunks(PLAN_PIECE_BYTES)
                    .filter_map(|piece| str::from_utf8(piece).ok())
                    .collect();
                if pieces.len() > PLAN_PIECES_MAX {
                    let why =
                        "there are too many files for one run; choose fewer with a pattern, or with onlyNew";
                    return Some(self.failed(why.to_owned(), true));
                }
                let place = PlanPlace { asked: asked.get(), pieces: pieces.len() as u32 };
                let run = Run {
                    state: Stage::Scoring,
                    on: None,
                    tries: 0,
                    plan: Some(place),
                    parts,
                    expected_rows: rows,
                    fed,
                    ..of_run
                };
                let (id, none) = (&self.one.run.id, Default::default());
                let piece = |(number, piece): (usize, &&str)| {
                    update(job, plan_name(id, asked.get(), number as u32), none, &json!({ "plan": piece }))
                };
                let mut news: Vec<DetailUpdate> = pieces.iter().enumerate().map(piece).collect();
                news.push(update(job, self.one.about(), asked, &run));
                Some(news)
            }
            _ => Some(vec![self.over("", of_run)]),
        }
    }

    fn over(&self, why: &str, run: Run) -> DetailUpdate {
        let known = super::run::KnownRun { run, ..self.one.run.clone() };
        ended(&self.one.job, &known, Stage::Done, why, now())
    }

    fn failed(&self, why: String, is_hopeless: bool) -> Vec<DetailUpdate> {
        // Errors of databases and buckets have several lines, but are shown in tables.
        let mut why = why.split_whitespace().collect::<Vec<_>>().join(" ");
        why.truncate(why.floor_char_boundary(WHY_BYTES_MAX));
        let Assigned { job, run, part } = &self.one;
        let seconds = self.began.elapsed().as_secs();
        vec![match part {
            Some((_, known)) => {
                let was_well = self.pieces.is_none() && self.began.elapsed() >= STREAM_IS_WELL_AFTER;
                let tries = if was_well { 1 } else { known.part.tries + 1 };
                let node_seconds = known.part.node_seconds + seconds;
                let part = Part { on: None, tries, is_hopeless, why, node_seconds, ..known.part.clone() };
                update(job, self.one.about(), known.index, &part)
            }
            None if is_hopeless => ended(job, run, Stage::Failed, &why, now()),
            None => {
                let (tries, node_seconds) = (run.run.tries + 1, run.run.node_seconds + seconds);
                let failed = Run { on: None, tries, why, node_seconds, ..run.run.clone() };
                update(job, self.one.about(), run.index, &failed)
            }
        }]
    }

    async fn say(&self, news: Vec<DetailUpdate>) {
        if let Err(rejected) = self.runner.say(news).await {
            let failed = self.failed(format!("the log does not take it: {rejected}"), true);
            if let Err(error) = self.runner.say(failed).await {
                tracing::error!(error, "the end of a job's work cannot be recorded");
            }
        }
    }
}

fn now() -> Now {
    Now { wall: Timestamp::now(), log_micros: 0 }
}

fn task(one: &Assigned, pieces: Option<&Pieces>) -> Task {
    let run = &one.run;
    let (Some(pieces), Some((number, _))) = (pieces, &one.part) else {
        return match run.run.state {
            // A placeholder for streams. `order` replaces it with `Task::Stream`.
            Stage::Scoring => Task::Commit { pieces: Vec::new() },
            Stage::Committing => {
                let written = run.parts.values().flat_map(|known| known.part.pieces.iter().cloned());
                Task::Commit { pieces: written.collect() }
            }
            _ => Task::Plan { nodes: run.run.nodes, parts_max: PARTS_MAX, is_blind: run.run.has_died },
        };
    };
    let nothing = Span { from: 0, to: Some(0), is_careful: false, is_deadly: false };
    let span = pieces.next().unwrap_or(nothing);
    Task::Score {
        plan: plan(one),
        part: *number,
        piece: pieces.name(span),
        from: span.from,
        to: span.to,
        is_careful: span.is_careful,
        quarantine: span.is_deadly.then(|| "the process that scored it died".to_owned()),
    }
}

/// Reads the plan from the log.
fn plan(one: &Assigned) -> String {
    let Some(place) = one.run.run.plan else { return String::new() };
    let piece = |number| {
        let detail = one.job.details.get(plan_name(&one.run.id, place.asked, number).as_str())?;
        let text: Value = serde_json::from_str(&detail.text).ok()?;
        Some(text["plan"].as_str()?.to_owned())
    };
    (0..place.pieces).filter_map(piece).collect()
}

async fn order(runner: &JobRunner, one: &Assigned, task: Task) -> Result<Order, Death> {
    let hopeless = |why: String| Death::NotBegun { why, is_hopeless: true };
    let job = spec_of::<Job>(&one.job).ok_or_else(|| hopeless("this node cannot read the job".to_owned()))?;
    let cluster = runner.consensus.cluster_id().uuid().simple().to_string();
    let key = format!("{}-{}", &cluster[..8], one.job.uid);
    let (task, model) = match job.is_stream() {
        // The node's server runs the model for a stream, whichever version a request gets.
        true => (stream(runner, &key), PathBuf::new()),
        false => (task, fetched(runner, one, &job).await?),
    };
    let settings = version(runner, one, &job).map(|version| version.settings).unwrap_or_default();
    let python = runner.config.python.clone();
    let document: Value = serde_json::from_str(&one.job.document).unwrap_or_default();
    let mut spec = document["spec"].clone();
    let at = one.run.run.at.parse::<Timestamp>().unwrap_or_default().to_zoned(job.zone());
    let from: Vec<String> = job.from.all().iter().map(|address| fill_in(address, &at)).collect();
    (spec["from"], spec["to"]) = (json!(from), json!(fill_in(&job.to, &at)));
    Ok(Order {
        spec,
        job: key,
        run: number_of(&one.run.id),
        model,
        devices: runner.config.devices.clone(),
        cuda_tf32: runner.config.cuda_tf32,
        preload_libraries: runner.config.preload_libraries.iter().map(Into::into).collect(),
        custom_op_libraries: runner.config.custom_op_libraries.iter().map(Into::into).collect(),
        python: python.map(|python| python.for_version(&settings)),
        databases: runner.config.databases.clone(),
        folders: runner.config.places.iter().filter(|place| place.starts_with('/')).map(Into::into).collect(),
        task,
    })
}

fn stream(runner: &JobRunner, key: &str) -> Task {
    let me = runner.me();
    Task::Stream {
        server: runner.config.server.clone(),
        group: format!("starling-{key}"),
        // The next process on this node ends the transactions that this one leaves open.
        writer: format!("starling-{key}-{}", me.node),
        properties: runner.config.kafka_properties.clone(),
    }
}

async fn fetched(runner: &JobRunner, one: &Assigned, job: &Job) -> Result<PathBuf, Death> {
    let version = version(runner, one, job).ok_or_else(|| Death::NotBegun {
        why: format!("version {} of model '{}' was deleted", one.run.run.version, job.model),
        is_hopeless: true,
    })?;
    let fetched =
        runner.artefacts.ensure_local(version.digest, version.size_bytes, runner.config.load_timeout);
    fetched.await.map_err(|error| Death::NotBegun { why: error.to_string(), is_hopeless: false })
}

fn version(runner: &JobRunner, one: &Assigned, job: &Job) -> Option<Arc<Version>> {
    let state = runner.consensus.applied().state;
    let model = state.models.get(&job.model)?;
    let run = &one.run.run;
    let same_file = || model.versions.values().filter(|version| version.digest.to_string() == run.digest);
    // Versions with the same file may have different settings.
    same_file()
        .find(|version| version.label.to_string() == run.version)
        .or_else(|| same_file().next())
        .cloned()
}

/// Runs the process until it ends. If the future is dropped, the process is killed.
async fn work(order: &Order, secret_file: Option<&Path>, actor: &ActorRef<Message>) -> Result<(), Death> {
    let hear = |line: &str| match serde_json::from_str(line) {
        Ok(said) => drop(actor.cast(Message::Said(said))),
        Err(error) => tracing::warn!(%error, line, "a process that works for a job said what it should not"),
    };
    work_process::run("work", order, secret_file, SILENT_MAX, hear).await.map_err(|lost| match lost {
        Lost::NotBegun(_) => Death::NotBegun { why: lost.to_string(), is_hopeless: false },
        Lost::Died(_) | Lost::Silent(_) => Death::Died(lost.to_string()),
    })
}
