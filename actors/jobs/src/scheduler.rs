//! Decides the next steps of all jobs: which runs begin, which node does what, and which runs are over.
//!
//! The field `on` of a run or part is the node that it is assigned to, and `about` is the name of a detail. A stream's
//! parts are its consumers, one for each node.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use starling_domain::resources::{DetailUpdate, STATUS_BYTES_MAX};
use starling_domain::{LogIndex, Resource};
use starling_resources::document::spec_of;
use starling_resources::locations::covers;

use super::cron::{self, DueRuns};
use super::logged_attempts::TOKENS;
use super::lost_work::{self, AssigneeStatus, Members};
use super::run::{
    Assignee, FIRST_BAD_ROWS_MAX, Partition, RUNS_KEPT, Run, RunStage, SKIPPED, StoredPartition, StoredRun,
    UnknownCategories, active_run, delete_detail, format_time, id_after, next_id, partition_name, run_name,
    runs_of, set_detail,
};
use super::{IfMissed, IfRunning, Job, periods, schedule, successor};

/// Number of tries for one piece of work.
const TRIES_MAX: u32 = 5;
/// Pause after the first failure. Each further pause is four times as long, which makes seven minutes in all.
const TRY_AGAIN_AFTER: Duration = Duration::from_secs(5);
/// Number of failures after which the pause of a stream stops growing. A stream is never given up.
const STREAM_TRIES_MAX: u32 = 3;
/// If a consumer was assigned this long before its node came back, its earlier failures no longer count. This is
/// longer than the five minutes for which Kubernetes delays a restart.
const CONSUMER_FAILURES_EXPIRE_AFTER: Duration = Duration::from_mins(10);
/// Number of ended runs that are kept for each job, among those that the caller has named with an id of their own.
const NAMED_RUNS_KEPT: usize = 200;
/// A longer output address is not stored in the run, whose size is limited.
pub(super) const OUTPUT_ADDRESS_BYTES_MAX: usize = 400;
/// Maximum number of runs of one job that have not ended.
const RUNS_WAITING_MAX: usize = 2;
/// The same limit for jobs whose runs read different files, because their addresses contain the time.
pub(super) const DATED_RUNS_WAITING_MAX: usize = 100;

/// A job as the leader parses it once in each round.
pub(super) struct ParsedJob {
    pub resource: Arc<Resource>,
    /// `None` if a newer binary has written the job.
    pub job: Option<Job>,
    /// Label and digest of the version that a new run would use, or the reason why there is none.
    pub version: Result<(String, String), String>,
    pub runs: Vec<StoredRun>,
}

impl ParsedJob {
    pub(super) fn new(
        resource: &Arc<Resource>,
        job: Option<Job>,
        version: Result<(String, String), String>,
    ) -> Self {
        Self { resource: Arc::clone(resource), job, version, runs: runs_of(resource) }
    }
}

/// A node that works for jobs.
#[derive(Debug, Clone)]
pub(super) struct WorkerNode {
    pub assignee: Assignee,
    /// Folders, buckets and other locations that jobs may use on this node.
    pub locations: Vec<String>,
    /// Whether the node takes no new work, because its memory is full or because it is being drained.
    pub is_full: bool,
    /// Whether the node is being drained, and gives up its streams too.
    pub is_draining: bool,
    /// Whether the node is shutting down. Other nodes take over its parts at once.
    pub is_stopping: bool,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct SchedulerTime {
    pub wall: Timestamp,
    /// The time on the Raft log's clock, on which retry delays are measured.
    pub log_micros: u64,
}

const DELETED: &str = "the job was deleted";
/// The Raft log has this value as the only sign that a stream was stopped for a restart, so it must not change.
const CHANGED: &str = "the job was changed";
const STALE: &str = "its input has changed since it was planned";

/// Returns the changes in the order in which they have to be written.
pub(super) fn next_steps(
    jobs: &[ParsedJob],
    workers: &[WorkerNode],
    members: &Members,
    now: SchedulerTime,
) -> Vec<DetailUpdate> {
    let mut updates = Vec::new();
    let mut free: BTreeMap<Assignee, &WorkerNode> =
        workers.iter().filter(|worker| !worker.is_full).map(|worker| (worker.assignee, worker)).collect();

    // First, runs are created and ended. Each batch job with work left puts its oldest run into this list.
    let mut open = Vec::new();
    for parsed in jobs {
        let scheduled = scheduled_runs(parsed, now);
        // If the schedule has acted, a replacement run waits for the next round, because two new runs could get the
        // same id. For the same reason, only one run is replaced in each round.
        let mut may_create = scheduled.is_empty();
        updates.extend(scheduled);
        updates.extend(expired_details(parsed));
        if parsed.job.as_ref().is_some_and(Job::is_stream) {
            updates.extend(stream_steps(parsed, workers, members, now));
            continue;
        }

        let mut is_first = true;
        for run in parsed.runs.iter().filter(|run| !run.run.state.is_over()) {
            for assignee in assignees(run) {
                free.remove(&assignee);
            }

            match termination(parsed, run, now) {
                Some(Termination::End(update)) => updates.push(update),
                Some(Termination::Replace(reason)) if may_create => {
                    may_create = false;
                    updates.extend(successor::replace(parsed, run, reason, now.wall));
                }
                Some(Termination::Replace(_)) => {}
                // Runs of a job go one after the other, so that each finds what the one before it has
                // written.
                None if is_first => open.push((parsed, run)),
                None => {}
            }

            is_first = false;
        }
    }

    assign_free_nodes(&open, free, workers, members, now, &mut updates);

    // The work of a stopping node may have gone directly to another node.
    for release in open.iter().flat_map(|(parsed, run)| lost_work::releases(&parsed.resource, run, members)) {
        if !updates.iter().any(|update| update.uid == release.uid && update.about == release.about) {
            updates.push(release);
        }
    }
    updates
}

/// Gives the unassigned work of the `open` runs to the `free` nodes. Each goes to the run that has the fewest nodes.
/// A tie goes to the job whose last run ended longest ago, so that a backfill does not starve the others.
fn assign_free_nodes(
    open: &[(&ParsedJob, &StoredRun)],
    mut free: BTreeMap<Assignee, &WorkerNode>,
    workers: &[WorkerNode],
    members: &Members,
    now: SchedulerTime,
    updates: &mut Vec<DetailUpdate>,
) {
    let staying = workers.iter().filter(|worker| !worker.is_stopping);
    let available: BTreeSet<Assignee> = staying.map(|worker| worker.assignee).collect();

    // Both vectors are indexed like `open`.
    let mut node_counts: Vec<usize> = open.iter().map(|(_, run)| assignees(run).count()).collect();
    let mut work: Vec<_> =
        open.iter().map(|(parsed, run)| unassigned_work(parsed, run, &available, members, now)).collect();
    while !free.is_empty() {
        let free_node_for = |index: usize| {
            let (parsed, _) = open[index];
            let job = parsed.job.as_ref()?;
            free.values().find(|worker| may_use_all_locations(worker, job)).map(|worker| worker.assignee)
        };
        let with_work = (0..open.len()).filter(|index| !work[*index].is_empty());
        let next = with_work
            .filter_map(|index| Some((index, free_node_for(index)?)))
            .min_by_key(|(index, _)| (node_counts[*index], last_end(open[*index].0)));
        let Some((index, assignee)) = next else { break };

        free.remove(&assignee);
        node_counts[index] += 1;
        let (parsed, run) = open[index];
        let nodes = parsed
            .job
            .as_ref()
            .map_or(0, |job| workers.iter().filter(|worker| may_use_all_locations(worker, job)).count());
        updates.push(assign(parsed, run, work[index].remove(0), assignee, nodes, now));
    }
}

/// The log entry that ended the job's newest finished run, or else created the job. If new jobs always came first, a
/// series of them would starve the others.
fn last_end(job: &ParsedJob) -> LogIndex {
    let ends = job.runs.iter().filter(|stored| stored.run.state.is_over()).map(|stored| stored.index);
    ends.max().unwrap_or(job.resource.uid)
}

/// Returns a reason if no node may use all addresses of the job.
pub(super) fn access_problem(workers: &[WorkerNode], job: &Job) -> Option<String> {
    if workers.iter().any(|worker| may_use_all_locations(worker, job)) {
        return None;
    }
    let allowed = || workers.iter().flat_map(|worker| &worker.locations);
    let denied = job.locations().find(|address| !allowed().any(|location| covers(location, address)));
    let which = denied.unwrap_or_else(|| format!("all of {}", Vec::from_iter(job.locations()).join(", ")));
    Some(format!(
        "no node that is there may use {which}; the keys `job_places` and `databases` of nodes say what they may"
    ))
}

/// Returns a reason if the nodes that may use the job's addresses take no new work.
pub(super) fn capacity_problem(workers: &[WorkerNode], job: &Job) -> Option<String> {
    let mut allowed = workers.iter().filter(|worker| may_use_all_locations(worker, job)).peekable();
    let is_blocked = allowed.peek().is_some() && allowed.all(|worker| worker.is_full);
    let reason =
        "each node that may run it has under 10% free memory or is being drained; add memory or a node";
    is_blocked.then(|| reason.to_owned())
}

fn may_use_all_locations(worker: &WorkerNode, job: &Job) -> bool {
    job.locations().all(|address| worker.locations.iter().any(|location| covers(location, &address)))
}

fn assignees(run: &StoredRun) -> impl Iterator<Item = Assignee> {
    run.run.on.into_iter().chain(run.parts.values().filter_map(|stored| stored.part.on))
}

/// Returns new runs whose scheduled time has come.
fn scheduled_runs(parsed: &ParsedJob, now: SchedulerTime) -> Vec<DetailUpdate> {
    let ParsedJob { resource, runs, .. } = parsed;
    let Some(job) = &parsed.job else { return Vec::new() };
    let schedule = if resource.is_terminating { None } else { job.cron() };
    let Some(schedule) = schedule else {
        return Vec::from_iter(schedule::forget(resource));
    };
    let Some(last) = schedule.last_handled(resource, now.wall) else {
        return vec![schedule.mark_handled(resource, now.wall)];
    };
    let DueRuns { latest: Some(latest), run, .. } = cron::due(job, last, now.wall) else { return Vec::new() };
    let mut updates = vec![schedule.mark_handled(resource, latest)];
    let Some(at) = run else { return updates };

    // `ifRunning` ignores backfills, which have the time of their request in `asked`. A backfill neither replaces the
    // scheduled run, nor is cancelled by it.
    let active =
        Vec::from_iter(runs.iter().filter(|run| !run.run.state.is_over() && run.run.asked.is_empty()));
    let mut due =
        Some(Run { model: job.model.clone(), at: format_time(at), is_dated: true, ..Run::default() });

    // A waiting run will also find the files of later runs, so few need to wait, unless each reads its own period.
    let waiting_max = if job.has_time_placeholder() { DATED_RUNS_WAITING_MAX } else { RUNS_WAITING_MAX };
    match job.if_running {
        IfRunning::Skip if !active.is_empty() => return updates,
        IfRunning::Cancel => {
            let reason = "the next run was due";
            updates.extend(
                active.iter().map(|run| end_run(resource, run, RunStage::Cancelled, reason, now.wall)),
            );
        }
        _ if active.len() >= waiting_max => due = None,
        _ => {}
    }

    // Periods that got no run are stored as cancelled runs, so that users can see which output is missing.
    let skipped_run = |time: Timestamp| {
        let cause = if time == at { "too many runs were waiting" } else { "the cluster was unavailable" };
        Run {
            state: RunStage::Cancelled,
            model: job.model.clone(),
            at: format_time(time),
            is_dated: true,
            ended: format_time(now.wall),
            reason: format!("{SKIPPED}, because {cause}"),
            ..Run::default()
        }
    };

    let mut skipped = periods::without_run(job, runs.iter().map(|it| &it.run).chain(&due), last, at);

    // With `ifMissed: skip`, earlier periods were left out on purpose, so they do not count as missing.
    skipped.retain(|time| *time == at || job.if_missed == IfMissed::Run);

    let mut last_id = runs.last().map(|run| run.id.clone());
    for (time, run) in
        skipped.into_iter().map(|time| (time, skipped_run(time))).chain(due.map(|run| (at, run)))
    {
        let id = id_after(last_id.as_deref(), time);
        updates.push(set_detail(resource, run_name(&id), LogIndex::default(), &run));
        last_id = Some(id);
    }

    updates
}

/// Creates a run, which waits for a node.
pub fn new_run(job: &Resource, id: &str, at: Timestamp) -> DetailUpdate {
    let run = Run { model: current_model(job), at: format_time(at), ..Run::default() };
    set_detail(job, run_name(id), LogIndex::default(), &run)
}

/// Empty if the job's document cannot be read.
pub(super) fn current_model(job: &Resource) -> String {
    spec_of::<Job>(job).map(|job| job.model).unwrap_or_default()
}

/// Cancels a run at a user's request.
pub fn cancel_run(job: &Resource, stored: &StoredRun, reason: &str) -> DetailUpdate {
    if stored.run.state.is_over() {
        let run = Run { state: RunStage::Cancelled, reason: reason.to_owned(), ..stored.run.clone() };
        return set_detail(job, run_name(&stored.id), stored.index, &run);
    }
    end_run(job, stored, RunStage::Cancelled, reason, Timestamp::now())
}

pub(super) fn end_run(
    job: &Resource,
    stored: &StoredRun,
    state: RunStage,
    reason: &str,
    at: Timestamp,
) -> DetailUpdate {
    let sum =
        |field: fn(&Partition) -> u64| stored.parts.values().map(|stored| field(&stored.part)).sum::<u64>();
    let mut warning = stored.run.warning.clone();

    // Add the first warning of a part that the run does not have yet. A resumed run may have it from its earlier end.
    let added = stored.parts.values().map(|it| it.part.warning.as_str()).find(|it| !warning.contains(*it));
    let arithmetic = spec_of::<Job>(job).and_then(|job| job.arithmetic_warning());
    let arithmetic = arithmetic.filter(|it| !warning.contains(*it));
    for added in added.into_iter().chain(arithmetic) {
        warning = if warning.is_empty() { added.to_owned() } else { format!("{warning}. Also, {added}") };
    }

    let first_bad_rows = stored.parts.values().flat_map(|it| &it.part.first_bad_rows);
    let mut run = Run {
        state,
        warning,
        on: None,
        ended: format_time(at),
        has_started_commit: stored.run.has_started_commit || stored.run.state == RunStage::Committing,
        rows: sum(|part| part.rows),
        bad_rows: sum(|part| part.bad_rows),
        first_bad_rows: first_bad_rows.take(FIRST_BAD_ROWS_MAX).cloned().collect(),
        unknown_categories: UnknownCategories::sum(
            stored.parts.values().map(|it| &it.part.unknown_categories),
        ),
        node_seconds: stored.run.node_seconds + sum(|part| part.node_seconds),
        reason: reason.to_owned(),
        ..stored.run.clone()
    };
    let is_too_large = |run: &Run| serde_json::to_string(run).is_ok_and(|text| text.len() > STATUS_BYTES_MAX);
    while is_too_large(&run) && run.first_bad_rows.pop().is_some() {}
    set_detail(job, run_name(&stored.id), stored.index, &run)
}

enum Termination {
    End(DetailUpdate),
    /// The run is replaced by a new one, its successor, for this reason.
    Replace(&'static str),
}

/// Ends a run that has failed, or whose job or input has changed.
fn termination(parsed: &ParsedJob, stored: &StoredRun, now: SchedulerTime) -> Option<Termination> {
    let resource = &parsed.resource;
    let run = &stored.run;
    let end = |state: RunStage, reason: &str| {
        Some(Termination::End(end_run(resource, stored, state, reason, now.wall)))
    };

    // A commit whose plan stores the destination does not depend on the job's spec, so a change does not cancel it.
    let commits_its_plan = run.state == RunStage::Committing && run.has_target;
    let reason = match cancellation(resource, run) {
        Some(CHANGED) if commits_its_plan => None,
        reason => reason,
    };

    // A job that this binary cannot read can still be deleted.
    if let Some(reason) = reason.or_else(|| run.is_stale.then_some(STALE))
        && (parsed.job.is_some() || resource.is_terminating)
    {
        return if parsed.job.as_ref().is_some_and(|job| successor::is_needed(parsed, job, stored)) {
            Some(Termination::Replace(reason))
        } else {
            end(RunStage::Cancelled, reason)
        };
    }

    let job = parsed.job.as_ref()?;
    if run.tries >= TRIES_MAX {
        return end(RunStage::Failed, &run.reason);
    }
    let parts = || stored.parts.values().map(|stored| &stored.part);
    if let Some(part) = parts().find(|part| part.is_permanent || part.tries >= TRIES_MAX) {
        return end(RunStage::Failed, &part.reason);
    }
    let bad_rows: u64 = parts().map(|part| part.bad_rows).sum();
    if run.state == RunStage::Scoring && has_only_bad_rows(stored) {
        return end(
            RunStage::Failed,
            &format!("none of {bad_rows} rows could be scored, and nothing was written"),
        );
    }

    // A run that is committing has passed this check, and must not fail because the limit was lowered since.
    if bad_rows > job.errors_max() && run.state != RunStage::Committing {
        let advice = super::allowance_advice(bad_rows, "maxErrors:");
        return end(
            RunStage::Failed,
            &format!("{bad_rows} rows could not be scored. Nothing was written. {advice}"),
        );
    }

    match (&parsed.version, run.state) {
        (Err(reason), RunStage::Waiting) => end(RunStage::Failed, reason),
        _ => None,
    }
}

pub(super) fn has_only_bad_rows(stored: &StoredRun) -> bool {
    let parts = || stored.parts.values().map(|stored| &stored.part);
    parts().filter(|part| part.is_done() && part.rows == 0).count() == stored.run.parts as usize
        && parts().any(|part| part.bad_rows > 0)
}

/// Gives each node that may use the addresses one member of the stream's consumer group. Kafka assigns the
/// partitions to the members.
fn stream_steps(
    parsed: &ParsedJob,
    workers: &[WorkerNode],
    members: &Members,
    now: SchedulerTime,
) -> Vec<DetailUpdate> {
    let ParsedJob { resource, job: Some(job), runs, .. } = parsed else { return Vec::new() };

    let Some(stored) = active_run(runs) else {
        // A stream that was ended by hand stays ended. A stream that has failed continues after its document
        // was changed.
        let should_restart = runs.last().is_none_or(|last| {
            let was_edited_after_failure =
                last.run.state == RunStage::Failed && last.run.revision != resource.revision.get();
            last.run.reason == CHANGED || was_edited_after_failure
        });
        if should_restart && !resource.is_terminating {
            return vec![new_run(resource, &next_id(runs, now.wall), now.wall)];
        }
        return Vec::new();
    };

    let end = |state: RunStage, reason: &str| vec![end_run(resource, stored, state, reason, now.wall)];
    if let Some(reason) = cancellation(resource, &stored.run) {
        return end(RunStage::Cancelled, reason);
    }
    if let Some(failed) = stored.parts.values().find(|stored| stored.part.is_permanent) {
        return end(RunStage::Failed, &failed.part.reason);
    }
    if stored.run.state == RunStage::Waiting {
        let state = RunStage::Scoring;
        let started = format_time(now.wall);
        let revision = resource.revision.get();
        let run = Run { state, model: job.model.clone(), started, revision, ..stored.run.clone() };
        return vec![set_detail(resource, run_name(&stored.id), stored.index, &run)];
    }

    let mut updates = Vec::new();
    for worker in workers.iter().filter(|worker| may_use_all_locations(worker, job)) {
        let number = worker.assignee.node;
        let member = stored.parts.get(&number).cloned().unwrap_or_default();
        if let Some(assignee) = member.part.on
            && assignee != worker.assignee
            && !worker.is_stopping
        {
            let was_stable = has_passed(CONSUMER_FAILURES_EXPIRE_AFTER, member.changed_at_micros, now);
            let tries = if was_stable { 1 } else { member.part.tries + 1 };
            let part = Partition { on: None, tries, reason: lost_work::reason(assignee), ..member.part };
            updates.push(set_detail(resource, partition_name(&stored.id, number), member.index, &part));
            continue;
        }

        // The pause begins with the second failure. After the first one, the process was most likely killed.
        let pause = retry_delay(member.part.tries.saturating_sub(1).min(STREAM_TRIES_MAX));
        let waits = member.part.on.is_none() && !has_passed(pause, member.changed_at_micros, now);
        let on = if worker.is_draining || waits { None } else { Some(worker.assignee) };
        if on != member.part.on {
            let part = Partition { on, ..member.part };
            updates.push(set_detail(resource, partition_name(&stored.id, number), member.index, &part));
        }
    }

    // A stopping node may not have reported to a new leader.
    for (number, member) in &stored.parts {
        let is_stopping = member.part.on.is_some_and(|on| members.status(on) == AssigneeStatus::Stopping);
        if is_stopping && workers.iter().all(|worker| worker.assignee.node != *number) {
            let part = Partition { on: None, ..member.part.clone() };
            updates.push(set_detail(resource, partition_name(&stored.id, *number), member.index, &part));
        }
    }

    updates
}

/// Deletes the consumers of a stream whose nodes were removed from the cluster.
pub(super) fn removed_consumers(parsed: &ParsedJob, is_member: impl Fn(u64) -> bool) -> Vec<DetailUpdate> {
    if !parsed.job.as_ref().is_some_and(Job::is_stream) {
        return Vec::new();
    }
    let resource = &parsed.resource;
    let mut updates = Vec::new();
    // The parts of a stream are numbered by their nodes.
    for run in parsed.runs.iter().filter(|run| run.run.state == RunStage::Scoring && run.run.plan.is_none()) {
        for number in run.parts.keys().filter(|number| !is_member(**number)) {
            let about = partition_name(&run.id, *number);
            let detail = resource.details.get_key_value(about.as_str());
            updates.extend(detail.map(|(about, detail)| delete_detail(resource, about, detail)));
        }
    }
    updates
}

/// Returns the reason to cancel a run whose job was deleted or changed.
fn cancellation(job: &Resource, run: &Run) -> Option<&'static str> {
    let is_outdated = run.state != RunStage::Waiting && run.revision != job.revision.get();
    if job.is_terminating { Some(DELETED) } else { is_outdated.then_some(CHANGED) }
}

pub fn retry_delay(tries: u32) -> Duration {
    if tries == 0 { Duration::ZERO } else { TRY_AGAIN_AFTER * 4_u32.pow(tries - 1) }
}

fn has_passed(pause: Duration, since: u64, now: SchedulerTime) -> bool {
    now.log_micros.saturating_sub(since) >= pause.as_micros() as u64
}

enum Work {
    Plan,
    Part(u64, Box<StoredPartition>),
    Commit,
}

fn unassigned_work(
    parsed: &ParsedJob,
    stored: &StoredRun,
    available: &BTreeSet<Assignee>,
    members: &Members,
    now: SchedulerTime,
) -> Vec<Work> {
    let run = &stored.run;
    // Work needs a node if it can leave its own without a try, or if it has none and its retry delay is over.
    let needs_node = |on: Option<Assignee>, tries: u32, changed_at_micros: u64| match on {
        Some(assignee) => match members.status(assignee) {
            AssigneeStatus::Stopping | AssigneeStatus::Other => !available.contains(&assignee),
            AssigneeStatus::Unknown | AssigneeStatus::Vanished => false,
        },
        None => has_passed(retry_delay(tries), changed_at_micros, now),
    };
    let is_assignable = parsed.job.is_some() && needs_node(run.on, run.tries, stored.changed_at_micros);
    match run.state {
        RunStage::Waiting | RunStage::Planning if is_assignable => vec![Work::Plan],
        RunStage::Committing if is_assignable => vec![Work::Commit],
        RunStage::Scoring => {
            let part = |number: u64| stored.parts.get(&number).cloned().unwrap_or_default();
            let parts: Vec<(u64, StoredPartition)> =
                (0..u64::from(run.parts)).map(|number| (number, part(number))).collect();

            // Until the commit, predictions for the inference log exist only on the node that scored them. If that node
            // is gone, the part is scored again.
            let is_done = |part: &Partition| {
                part.is_done()
                    && part.logged.is_none_or(|logged| available.iter().any(|it| it.node == logged.node))
            };
            if parts.iter().all(|(_, stored)| is_done(&stored.part)) {
                return vec![Work::Commit];
            }

            let open = parts.into_iter().filter(|(_, stored)| {
                !is_done(&stored.part)
                    && needs_node(stored.part.on, stored.part.tries, stored.changed_at_micros)
            });
            open.map(|(number, stored)| Work::Part(number, Box::new(stored))).collect()
        }
        _ => Vec::new(),
    }
}

/// Returns the update that gives `work` to `assignee`. `nodes` is the number of nodes that could work for this job.
fn assign(
    parsed: &ParsedJob,
    stored: &StoredRun,
    work: Work,
    assignee: Assignee,
    nodes: usize,
    now: SchedulerTime,
) -> DetailUpdate {
    let job = &parsed.resource;
    let on = Some(assignee);
    let run = stored.run.clone();
    match work {
        Work::Part(number, stored_part) => {
            let part =
                Partition { on, pieces: Vec::new(), logged: None, rows: 0, bad_rows: 0, ..stored_part.part };
            set_detail(job, partition_name(&stored.id, number), stored_part.index, &part)
        }
        Work::Plan => {
            // The version is chosen at the first try, and later tries keep it.
            let (version, digest) = match &parsed.version {
                Ok((label, digest)) if run.version.is_empty() => (label.clone(), digest.clone()),
                _ => (run.version.clone(), run.digest.clone()),
            };
            let started = if run.started.is_empty() { format_time(now.wall) } else { run.started.clone() };
            let nodes = u32::try_from(nodes).unwrap_or(u32::MAX);
            let revision = job.revision.get();
            let to = parsed.job.as_ref().map(|job| job.fill(&job.to, &run));
            let to = to.filter(|to| to.len() <= OUTPUT_ADDRESS_BYTES_MAX).unwrap_or_default();
            let period = parsed.job.as_ref().map(|job| periods::period_of(job, &run)).unwrap_or_default();
            let state = RunStage::Planning;
            let model = current_model(job);
            let run = Run { state, model, on, version, digest, started, nodes, revision, to, period, ..run };
            set_detail(job, run_name(&stored.id), stored.index, &run)
        }
        Work::Commit => {
            let tries = if run.state == RunStage::Committing { run.tries } else { 0 };
            let run = Run { state: RunStage::Committing, on, tries, ..run };
            set_detail(job, run_name(&stored.id), stored.index, &run)
        }
    }
}

/// Deletes the parts and plans of runs that cannot be resumed, and old runs.
fn expired_details(parsed: &ParsedJob) -> Vec<DetailUpdate> {
    let ParsedJob { resource, runs, .. } = parsed;
    let ended_newest_first = || runs.iter().rev().filter(|it| it.run.state.is_over());
    let old_unnamed = ended_newest_first().filter(|it| it.run.run_id.is_empty()).skip(RUNS_KEPT);
    let old_named = ended_newest_first().filter(|it| !it.run.run_id.is_empty()).skip(NAMED_RUNS_KEPT);
    let mut expired_runs: BTreeSet<&str> = old_unnamed.chain(old_named).map(|run| run.id.as_str()).collect();
    if let Some(job) = &parsed.job {
        periods::keep_missing(
            job,
            &Vec::from_iter(runs.iter().map(|it| (it.id.as_str(), &it.run))),
            &mut expired_runs,
        );
    }

    let newest = runs.last().map(|run| run.id.as_str());
    let can_be_resumed = |id: &str| {
        let run = runs.iter().find(|run| run.id == id);
        run.is_some_and(|run| {
            !run.run.state.is_over() || (run.run.state != RunStage::Done && newest == Some(id))
        })
    };

    // These details are named `KIND RUN_ID` or `KIND RUN_ID/…`, as in `part 20261221T030000Z/0001`.
    let is_expired = |about: &str| match about.split_once(' ') {
        Some(("run", id)) => expired_runs.contains(id),
        // These say which attempt at each part goes into the inference log. They are kept as long as the run.
        Some((TOKENS, rest)) => rest
            .split('/')
            .next()
            .is_some_and(|id| expired_runs.contains(id) || runs.iter().all(|run| run.id != id)),
        Some(("part" | ".plan", rest)) => !can_be_resumed(rest.split('/').next().unwrap_or_default()),
        _ => false,
    };
    let expired = resource.details.iter().filter(|(about, _)| is_expired(about));

    expired.map(|(about, detail)| delete_detail(resource, about, detail)).collect()
}
