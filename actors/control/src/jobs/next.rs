//! Decides the next steps of all jobs: which runs begin, which node does what, and which runs are over. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};
use starling_domain::resources::DetailUpdate;
use starling_domain::{LogIndex, Resource};

use super::run::{
    Holder, KnownPart, KnownRun, Part, Run, Stage, forget, in_words, next_id, part_name, run_name, runs_of,
    update,
};
use super::schedule::{self, Due};
use super::{IfRunning, Job, covers};

/// Number of tries for one piece of work.
const TRIES_MAX: u32 = 5;
/// Pause after the first failure. Each further pause is four times as long, which makes seven minutes in all.
const TRY_AGAIN_AFTER: Duration = Duration::from_secs(5);
/// Number of failures after which the pause of a stream stops growing. A stream is never given up.
const STREAM_TRIES_MAX: u32 = 3;
/// Number of ended runs that the log keeps for each job.
const RUNS_KEPT: usize = 10;
/// Most runs of one job that have not ended.
const RUNS_WAITING_MAX: usize = 2;
/// The same limit for jobs whose runs read different files, because their addresses contain the time.
const RUNS_OF_TIMES_MAX: usize = 100;
/// If the last scheduled time lies further ahead than this, a wrong clock has noted it.
const CLOCK_AHEAD_MAX: SignedDuration = SignedDuration::from_mins(10);

/// A job, and the version that it would use now.
pub(super) struct Declared {
    pub resource: Arc<Resource>,
    /// `None` if a newer binary has written the job.
    pub job: Option<Job>,
    /// Label and digest of the version that a new run would use, or the reason why there is none.
    pub version: Result<(String, String), String>,
}

/// A node that works for jobs.
#[derive(Debug, Clone)]
pub(super) struct Worker {
    pub holder: Holder,
    /// Folders, buckets and other places that jobs may use on this node.
    pub places: Vec<String>,
    /// Whether the node takes no new work, because its memory is full or because it is being drained.
    pub is_full: bool,
    /// Whether the node is being drained, and gives up its streams too.
    pub is_draining: bool,
    /// Whether the node is shutting down. Other nodes take over its parts at once.
    pub is_stopping: bool,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Now {
    pub wall: Timestamp,
    pub log_micros: u64,
}

/// State of a job's schedule, kept as the detail `.schedule`.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Scheduled {
    /// The last scheduled time that was considered.
    last: String,
    /// Revision of the document with the schedule. A new revision starts the schedule anew.
    revision: u64,
}

const SCHEDULE: &str = ".schedule";
const DELETED: &str = "the job was deleted";
const CHANGED: &str = "the job was changed";

/// Returns the changes in the order in which they have to be written.
pub(super) fn next(declared: &[Declared], workers: &[Worker], now: Now) -> Vec<DetailUpdate> {
    let mut news = Vec::new();
    let known: Vec<(&Declared, Vec<KnownRun>)> =
        declared.iter().map(|one| (one, runs_of(&one.resource))).collect();
    let mut free: BTreeMap<Holder, &Worker> =
        workers.iter().filter(|worker| !worker.is_full).map(|worker| (worker.holder, worker)).collect();
    let staying = workers.iter().filter(|worker| !worker.is_stopping);
    let there: BTreeSet<Holder> = staying.map(|worker| worker.holder).collect();
    let mut open = Vec::new();
    for (declared, runs) in &known {
        news.extend(scheduled(declared, runs, now));
        news.extend(tidied(declared, runs));
        if declared.job.as_ref().is_some_and(Job::is_stream) {
            news.extend(streaming(declared, runs, workers, now));
            continue;
        }
        let mut is_first = true;
        for run in runs.iter().filter(|run| !run.run.state.is_over()) {
            for holder in holders(run) {
                free.remove(&holder);
            }
            match settled(declared, run, now) {
                Some(settled) => news.push(settled),
                // Runs of a job go one after the other, so that each finds what the one before it has
                // written.
                None if is_first => open.push((*declared, run)),
                None => {}
            }
            is_first = false;
        }
    }
    // The next free node goes to the job that has the fewest.
    let mut had: Vec<usize> = open.iter().map(|(_, run)| holders(run).count()).collect();
    let mut work: Vec<_> = open.iter().map(|(declared, run)| to_do(declared, run, &there, now)).collect();
    while !free.is_empty() {
        let reaches = |place: usize| {
            let job = open[place].0.job.as_ref()?;
            free.values().find(|worker| reaches_all(worker, job)).map(|worker| worker.holder)
        };
        let order = (0..open.len()).filter(|place| !work[*place].is_empty());
        let next =
            order.filter_map(|place| Some((place, reaches(place)?))).min_by_key(|(place, _)| had[*place]);
        let Some((place, holder)) = next else { break };
        free.remove(&holder);
        had[place] += 1;
        let (declared, run) = open[place];
        let nodes = declared
            .job
            .as_ref()
            .map_or(0, |job| workers.iter().filter(|worker| reaches_all(worker, job)).count());
        news.push(given(declared, run, work[place].remove(0), holder, nodes, now));
    }
    news
}

/// Whether at least one node may use all addresses of the job.
pub(super) fn is_reached(workers: &[Worker], job: &Job) -> bool {
    workers.iter().any(|worker| reaches_all(worker, job))
}

/// Describes why no node can work for the job: an address that no node may use, or the combination of all of
/// them.
pub(super) fn unreached(workers: &[Worker], job: &Job) -> String {
    let is_reached = |address: &String| {
        workers.iter().any(|worker| worker.places.iter().any(|place| covers(place, address)))
    };
    let places = job.places().collect::<Vec<_>>();
    match places.iter().find(|address| !is_reached(address)) {
        Some(address) => address.clone(),
        None => format!("all of {}", places.join(", ")),
    }
}

fn reaches_all(worker: &Worker, job: &Job) -> bool {
    job.places().all(|address| worker.places.iter().any(|place| covers(place, &address)))
}

fn holders(run: &KnownRun) -> impl Iterator<Item = Holder> {
    run.run.on.into_iter().chain(run.parts.values().filter_map(|known| known.part.on))
}

/// Returns new runs whose scheduled time has come.
fn scheduled(declared: &Declared, runs: &[KnownRun], now: Now) -> Vec<DetailUpdate> {
    let resource = &declared.resource;
    let Some(job) = declared.job.as_ref().filter(|job| job.schedule.is_some() && !resource.is_going) else {
        return Vec::new();
    };
    let known = resource.details.get(SCHEDULE);
    let after = known.map(|known| known.index).unwrap_or_default();
    let revision = resource.revision.get();
    let note = |last: Timestamp| {
        update(resource, SCHEDULE.to_owned(), after, &Scheduled { last: last.to_string(), revision })
    };
    let noted = known.and_then(|known| serde_json::from_str::<Scheduled>(&known.text).ok());
    let last = noted.filter(|noted| noted.revision == revision);
    let last = last.and_then(|noted| noted.last.parse::<Timestamp>().ok());
    // A leader with a wrong clock may have noted the time.
    let last = last.filter(|last| last.duration_since(now.wall) <= CLOCK_AHEAD_MAX);
    let Some(last) = last else { return vec![note(now.wall)] };
    let Due { latest: Some(latest), run, .. } = schedule::due(job, last, now.wall) else { return Vec::new() };
    let mut news = vec![note(latest)];
    let Some(at) = run else { return news };
    let going: Vec<&KnownRun> = runs.iter().filter(|run| !run.run.state.is_over()).collect();
    match job.if_running {
        IfRunning::Skip if !going.is_empty() => return news,
        IfRunning::Cancel => {
            let why = "the next run was due";
            news.extend(going.iter().map(|run| ended(resource, run, Stage::Cancelled, why, now)));
        }
        // A waiting run will find all files, unless each run reads the files of its own time.
        _ if going.len() >= if job.names_its_time() { RUNS_OF_TIMES_MAX } else { RUNS_WAITING_MAX } => {
            return news;
        }
        _ => {}
    }
    news.push(begun(resource, &next_id(runs, at), at));
    news
}

/// Creates a run, which waits for a node.
pub fn begun(job: &Resource, id: &str, at: Timestamp) -> DetailUpdate {
    let run = Run { at: in_words(at), ..Run::default() };
    update(job, run_name(id), LogIndex::default(), &run)
}

/// Cancels a run because a person asked for it.
pub fn ended_by(job: &Resource, known: &KnownRun, why: &str) -> DetailUpdate {
    ended(job, known, Stage::Cancelled, why, Now { wall: Timestamp::now(), log_micros: 0 })
}

pub(super) fn ended(job: &Resource, known: &KnownRun, state: Stage, why: &str, now: Now) -> DetailUpdate {
    let sum = |of: fn(&Part) -> u64| known.parts.values().map(|known| of(&known.part)).sum::<u64>();
    let run = Run {
        state,
        on: None,
        ended: in_words(now.wall),
        rows: sum(|part| part.rows),
        bad_rows: sum(|part| part.bad_rows),
        node_seconds: known.run.node_seconds + sum(|part| part.node_seconds),
        why: why.to_owned(),
        ..known.run.clone()
    };
    update(job, run_name(&known.id), known.index, &run)
}

/// Ends a run that has failed, or whose job was changed or deleted.
fn settled(declared: &Declared, known: &KnownRun, now: Now) -> Option<DetailUpdate> {
    let (resource, run) = (&declared.resource, &known.run);
    let end = |state: Stage, why: &str| Some(ended(resource, known, state, why, now));
    if resource.is_going {
        return end(Stage::Cancelled, DELETED);
    }
    let job = declared.job.as_ref()?;
    if run.state != Stage::Waiting && run.revision != resource.revision.get() {
        return end(Stage::Cancelled, CHANGED);
    }
    if run.tries >= TRIES_MAX {
        return end(Stage::Failed, &run.why);
    }
    let parts = || known.parts.values().map(|known| &known.part);
    if let Some(part) = parts().find(|part| part.is_hopeless || part.tries >= TRIES_MAX) {
        return end(Stage::Failed, &part.why);
    }
    let bad_rows: u64 = parts().map(|part| part.bad_rows).sum();
    if bad_rows > job.errors_max() {
        return end(
            Stage::Failed,
            &format!("{bad_rows} rows could not be scored; maxErrors allows {}", job.errors_max()),
        );
    }
    match (&declared.version, run.state) {
        (Err(why), Stage::Waiting) => end(Stage::Failed, why),
        _ => None,
    }
}

/// Gives each node that may use the addresses one member of the stream's consumer group. Kafka assigns the
/// partitions to the members.
fn streaming(declared: &Declared, runs: &[KnownRun], workers: &[Worker], now: Now) -> Vec<DetailUpdate> {
    let (resource, Some(job)) = (&declared.resource, &declared.job) else { return Vec::new() };
    let Some(known) = runs.iter().find(|run| !run.run.state.is_over()) else {
        // A stream that was ended by hand stays ended. A stream that has failed goes on after its document
        // was changed.
        let goes_on = runs.last().is_none_or(|last| {
            let is_mended = last.run.state == Stage::Failed && last.run.revision != resource.revision.get();
            last.run.why == CHANGED || is_mended
        });
        let begins = goes_on && !resource.is_going;
        return begins.then(|| begun(resource, &next_id(runs, now.wall), now.wall)).into_iter().collect();
    };
    if let Some(ended) = ended_stream(resource, known, now) {
        return vec![ended];
    }
    if known.run.state == Stage::Waiting {
        let (state, began, revision) = (Stage::Scoring, in_words(now.wall), resource.revision.get());
        let run = Run { state, began, revision, ..known.run.clone() };
        return vec![update(resource, run_name(&known.id), known.index, &run)];
    }
    let mut news = Vec::new();
    for worker in workers.iter().filter(|worker| reaches_all(worker, job)) {
        let Ok(number) = u32::try_from(worker.holder.node) else { continue };
        let member = known.parts.get(&number).cloned().unwrap_or_default();
        // The pause begins with the second failure. After the first one, the process was most likely killed.
        let pause = again_after(member.part.tries.saturating_sub(1).min(STREAM_TRIES_MAX));
        let waits = member.part.on.is_none() && !has_passed(pause, member.said_at, now);
        let on = if worker.is_draining || waits { None } else { Some(worker.holder) };
        if on != member.part.on {
            let part = Part { on, ..member.part };
            news.push(update(resource, part_name(&known.id, number), member.index, &part));
        }
    }
    news
}

/// Deletes the consumers of a stream whose nodes were removed from the cluster.
pub(super) fn removed_consumers(declared: &Declared, is_member: impl Fn(u64) -> bool) -> Vec<DetailUpdate> {
    if !declared.job.as_ref().is_some_and(Job::is_stream) {
        return Vec::new();
    }
    let resource = &declared.resource;
    let mut news = Vec::new();
    // The parts of a stream are numbered by their nodes.
    for run in
        runs_of(resource).iter().filter(|run| run.run.state == Stage::Scoring && run.run.plan.is_none())
    {
        for number in run.parts.keys().filter(|number| !is_member(u64::from(**number))) {
            let about = part_name(&run.id, *number);
            let detail = resource.details.get_key_value(about.as_str());
            news.extend(detail.map(|(about, detail)| forget(resource, about, detail)));
        }
    }
    news
}

fn ended_stream(resource: &Resource, known: &KnownRun, now: Now) -> Option<DetailUpdate> {
    let end = |state: Stage, why: &str| Some(ended(resource, known, state, why, now));
    if resource.is_going {
        return end(Stage::Cancelled, DELETED);
    }
    if known.run.state != Stage::Waiting && known.run.revision != resource.revision.get() {
        return end(Stage::Cancelled, CHANGED);
    }
    let hopeless = known.parts.values().find(|known| known.part.is_hopeless)?;
    end(Stage::Failed, &hopeless.part.why)
}

pub(crate) fn again_after(tries: u32) -> Duration {
    if tries == 0 { Duration::ZERO } else { TRY_AGAIN_AFTER * 4_u32.pow(tries - 1) }
}

fn has_passed(pause: Duration, since: u64, now: Now) -> bool {
    now.log_micros.saturating_sub(since) >= pause.as_micros() as u64
}

enum Work {
    Plan,
    Part(u32, Box<KnownPart>),
    Commit,
}

fn to_do(declared: &Declared, known: &KnownRun, there: &BTreeSet<Holder>, now: Now) -> Vec<Work> {
    let run = &known.run;
    let is_free = |on: Option<Holder>, tries: u32, said_at: u64| match on {
        Some(holder) => !there.contains(&holder),
        None => has_passed(again_after(tries), said_at, now),
    };
    let is_mine = declared.job.is_some() && is_free(run.on, run.tries, known.said_at);
    match run.state {
        Stage::Waiting | Stage::Planning if is_mine => vec![Work::Plan],
        Stage::Committing if is_mine => vec![Work::Commit],
        Stage::Scoring => {
            let part = |number: u32| known.parts.get(&number).cloned().unwrap_or_default();
            let parts: Vec<(u32, KnownPart)> = (0..run.parts).map(|number| (number, part(number))).collect();
            if parts.iter().all(|(_, known)| known.part.is_done()) {
                return vec![Work::Commit];
            }
            let open = parts.into_iter().filter(|(_, known)| {
                !known.part.is_done() && is_free(known.part.on, known.part.tries, known.said_at)
            });
            open.map(|(number, known)| Work::Part(number, Box::new(known))).collect()
        }
        _ => Vec::new(),
    }
}

fn given(
    declared: &Declared,
    known: &KnownRun,
    work: Work,
    holder: Holder,
    nodes: usize,
    now: Now,
) -> DetailUpdate {
    let (job, on, run) = (&declared.resource, Some(holder), known.run.clone());
    match work {
        Work::Part(number, known_part) => {
            let part = Part { on, ..known_part.part };
            update(job, part_name(&known.id, number), known_part.index, &part)
        }
        Work::Plan => {
            let (version, digest) = match (&declared.version, run.version.is_empty()) {
                (Ok((label, digest)), true) => (label.clone(), digest.clone()),
                _ => (run.version.clone(), run.digest.clone()),
            };
            let began = if run.began.is_empty() { in_words(now.wall) } else { run.began.clone() };
            let nodes = u32::try_from(nodes).unwrap_or(u32::MAX);
            let revision = job.revision.get();
            let run = Run { state: Stage::Planning, on, version, digest, began, nodes, revision, ..run };
            update(job, run_name(&known.id), known.index, &run)
        }
        Work::Commit => {
            let tries = if run.state == Stage::Committing { run.tries } else { 0 };
            let run = Run { state: Stage::Committing, on, tries, ..run };
            update(job, run_name(&known.id), known.index, &run)
        }
    }
}

/// Deletes the parts and plans of runs that cannot be resumed, and old runs.
fn tidied(declared: &Declared, runs: &[KnownRun]) -> Vec<DetailUpdate> {
    let resource = &declared.resource;
    let ended = runs.iter().filter(|run| run.run.state.is_over()).count();
    let old = ended.saturating_sub(RUNS_KEPT);
    let gone: BTreeSet<&str> =
        runs.iter().filter(|run| run.run.state.is_over()).take(old).map(|run| run.id.as_str()).collect();
    let newest = runs.last().map(|run| run.id.as_str());
    let can_be_resumed = |id: &str| {
        let run = runs.iter().find(|run| run.id == id);
        run.is_some_and(|run| {
            !run.run.state.is_over() || (run.run.state != Stage::Done && newest == Some(id))
        })
    };
    let is_left = |about: &str| match about.split_once(' ') {
        Some(("run", id)) => gone.contains(id),
        Some(("part" | ".plan", rest)) => !can_be_resumed(rest.split('/').next().unwrap_or_default()),
        _ => false,
    };
    let left = resource.details.iter().filter(|(about, _)| is_left(about));
    left.map(|(about, detail)| forget(resource, about, detail)).collect()
}
