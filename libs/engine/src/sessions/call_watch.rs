//! Ends the calls of a model outside a node that exceed its version's `maxRunTime`.
//!
//! The limit was chosen for requests, but a job's call has many more rows and runs at idle priority. So a call gets
//! more time for its rows, and the time that it waits for a CPU does not count.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};
use std::{fs, io, thread};

use parking_lot::Mutex;
use procfs::FromRead;
use procfs::process::Schedstat;

use crate::runs::run_stop::RunStop;

const CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// The rows of a call may take this many times as long as they would at the slowest known rate.
const SLOWDOWN_MAX: u32 = 10;
/// Most time beyond the limit, while no call has succeeded.
const FIRST_EXTRA_TIME_MAX: Duration = Duration::from_mins(10);

/// The time that each thread has waited for a CPU since its start, by thread id.
type CpuWaits = HashMap<u32, Duration>;

pub(super) struct CallWatch {
    pub(super) limit: Duration,
    calls: Mutex<Calls>,
}

#[derive(Default)]
struct Calls {
    running: Vec<Call>,
    /// Handles that were not ended, for later calls.
    spare: Vec<Arc<RunStop>>,
    /// Longest time per row of a successful call.
    slowest_row: Option<Duration>,
    is_stopped: bool,
}

struct Call {
    stop: Arc<RunStop>,
    rows: u32,
    /// The first check that saw the call. Its time counts from there, so that short calls read nothing from `/proc`.
    first_check: Option<(Instant, Arc<CpuWaits>)>,
    is_late: bool,
}

impl CallWatch {
    /// Starts a thread, which ends after the returned value is dropped.
    pub(super) fn start(limit: Duration) -> io::Result<Arc<Self>> {
        let watch = Arc::new(Self { limit, calls: Mutex::default() });
        let weak = Arc::downgrade(&watch);
        thread::Builder::new().name("call-watch".to_owned()).spawn(move || {
            while let Some(watch) = Weak::upgrade(&weak) {
                watch.end_late_calls();
                thread::sleep(CHECK_INTERVAL);
            }
        })?;
        Ok(watch)
    }

    /// Makes a call with a cancellation handle of its own. Also returns whether the call was late, and so was ended.
    pub(super) fn run<T, E: From<ort::Error>>(
        &self,
        rows: usize,
        call: impl FnOnce(&RunStop) -> Result<T, E>,
    ) -> (Result<T, E>, bool) {
        let rows = u32::try_from(rows).unwrap_or(u32::MAX).max(1);
        let stop = match self.begin(rows) {
            Ok(stop) => stop,
            Err(error) => return (Err(error.into()), false),
        };
        let started = Instant::now();
        let result = call(&stop);
        let row_time = started.elapsed() / rows;

        let mut calls = self.calls.lock();
        let index = calls.running.iter().position(|call| Arc::ptr_eq(&call.stop, &stop));
        let is_late = index.is_some_and(|index| calls.running.swap_remove(index).is_late);
        if result.is_ok() {
            calls.slowest_row = calls.slowest_row.max(Some(row_time));
        }
        if !is_late {
            calls.spare.push(stop);
        }
        (result, is_late)
    }

    fn begin(&self, rows: u32) -> ort::Result<Arc<RunStop>> {
        let mut calls = self.calls.lock();
        let stop = match calls.spare.pop() {
            Some(stop) => stop,
            None => Arc::new(RunStop::new()?),
        };
        if calls.is_stopped {
            stop.end()?;
        }
        calls.running.push(Call { stop: Arc::clone(&stop), rows, first_check: None, is_late: false });
        Ok(stop)
    }

    /// Ends the current calls and all later ones.
    pub(super) fn stop(&self) {
        let mut calls = self.calls.lock();
        calls.is_stopped = true;
        calls.running.iter().for_each(|call| drop(call.stop.end()));
    }

    fn end_late_calls(&self) {
        if self.calls.lock().running.is_empty() {
            return;
        }
        let mut waits = CpuWaits::new();
        read_cpu_waits(std::process::id(), &mut waits);
        let waits = Arc::new(waits);

        let mut calls = self.calls.lock();
        let slowest_row = calls.slowest_row;
        for call in calls.running.iter_mut().filter(|call| !call.is_late) {
            let (since, earlier) =
                call.first_check.get_or_insert_with(|| (Instant::now(), Arc::clone(&waits)));
            let taken = since.elapsed().saturating_sub(longest_wait(earlier, &waits));
            if taken > allowed_time(self.limit, call.rows, slowest_row) {
                call.is_late = true;
                drop(call.stop.end());
            }
        }
    }
}

fn allowed_time(limit: Duration, rows: u32, slowest_row: Option<Duration>) -> Duration {
    limit.saturating_add(match slowest_row {
        Some(row_time) => row_time.saturating_mul(rows).saturating_mul(SLOWDOWN_MAX),
        None => limit.saturating_mul(rows.saturating_sub(1)).min(FIRST_EXTRA_TIME_MAX),
    })
}

/// The longest time that any thread has waited between two readings.
fn longest_wait(earlier: &CpuWaits, now: &CpuWaits) -> Duration {
    let waits =
        now.iter().map(|(id, wait)| wait.saturating_sub(earlier.get(id).copied().unwrap_or_default()));
    waits.max().unwrap_or_default()
}

/// Adds the threads of a process and of its descendants. Those that end meanwhile are left out.
fn read_cpu_waits(process: u32, waits: &mut CpuWaits) {
    for task in fs::read_dir(format!("/proc/{process}/task")).into_iter().flatten().flatten() {
        let id = task.file_name().to_str().and_then(|name| name.parse::<u32>().ok());
        let times = Schedstat::from_file(task.path().join("schedstat")).ok();
        waits.extend(id.zip(times.map(|times| Duration::from_nanos(times.run_delay))));

        let children = fs::read_to_string(task.path().join("children")).unwrap_or_default();
        for child in children.split(' ').filter_map(|child| child.parse().ok()) {
            read_cpu_waits(child, waits);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn a_call_gets_time_for_its_rows() {
        for (rows, slowest_row, seconds) in [
            (1, None, 2),
            (20, None, 40),
            (10_000, None, 602),
            (1, Some(SECOND), 12),
            (100, Some(SECOND / 10), 102),
        ] {
            assert_eq!(
                allowed_time(2 * SECOND, rows, slowest_row),
                seconds * SECOND,
                "{rows} {slowest_row:?}"
            );
        }
    }

    #[test]
    fn only_waits_during_the_call_count() {
        let earlier = CpuWaits::from([(1, 50 * SECOND), (2, SECOND)]);
        let now = CpuWaits::from([(1, 51 * SECOND), (3, 4 * SECOND)]);
        assert_eq!(longest_wait(&earlier, &now), 4 * SECOND);
    }
}
