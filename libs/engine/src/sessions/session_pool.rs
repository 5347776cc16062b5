//! A pool of sessions for the threads that run a model outside a node.
//!
//! If each session is a process that must load the model itself, the pool starts with one. It starts more only when
//! all are busy and the job has run for as long as loading takes, so that a small job does not wait for them to load.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

use super::session::ModelSession;
use super::session_options::SessionOptions;
use crate::EngineContext;

/// Longest time that `stop` waits for terminated runs to end.
const STOP_TIME_MAX: Duration = Duration::from_secs(5);
/// Maximum number of processes that may crash consecutively. One bad row causes several crashes, because its batch
/// is bisected to find it.
const CONSECUTIVE_CRASHES_MAX: u32 = 20;

pub(super) struct SessionPool {
    sessions: Mutex<Sessions>,
    returned: Condvar,
    /// `None` if sessions run in this process.
    processes: Option<Processes>,
}

struct Sessions {
    idle: Vec<ModelSession>,
    busy: usize,
    /// Number of processes that are loading the model.
    loading: usize,
    /// Maximum number of processes at the same time.
    processes_max: usize,
    consecutive_crashes: u32,
    is_stopped: bool,
}

/// Specifies how processes that load the model are started.
pub(super) struct Processes {
    pub runtime: EngineContext,
    pub path: PathBuf,
    pub options: SessionOptions,
    pub count_max: usize,
    /// Time before which no second process is started.
    pub single_process_until: Instant,
}

impl SessionPool {
    pub(super) fn new(idle: Vec<ModelSession>, processes: Option<Processes>) -> Self {
        let sessions = Sessions {
            idle,
            busy: 0,
            loading: 0,
            processes_max: processes.as_ref().map_or(0, |processes| processes.count_max),
            consecutive_crashes: 0,
            is_stopped: false,
        };
        Self { sessions: Mutex::new(sessions), returned: Condvar::new(), processes }
    }

    /// Waits until a session is idle, or starts another process. Returns `None` after `stop`, and an error if
    /// there is no process, and none can be started.
    pub(super) fn take(&self) -> Option<Result<ModelSession, String>> {
        let mut sessions = self.sessions.lock();
        while !sessions.is_stopped {
            if let Some(session) = sessions.idle.pop() {
                sessions.busy += 1;
                return Some(Ok(session));
            }

            let now = Instant::now();
            let processes = self.processes.as_ref();
            let processes =
                processes.filter(|processes| sessions.allow_another(now >= processes.single_process_until));
            let Some(processes) = processes else {
                self.returned.wait(&mut sessions);
                continue;
            };

            sessions.loading += 1;
            drop(sessions);
            let opened = ModelSession::open(&processes.runtime, &processes.path, &processes.options);
            sessions = self.sessions.lock();
            sessions.loading -= 1;
            self.returned.notify_all();

            match opened {
                Ok(session) => sessions.idle.push(session),
                Err(error) if sessions.count() == 0 => return Some(Err(error.to_string())),
                // The pool stops growing, and uses the processes that it has.
                Err(_) => sessions.processes_max = sessions.count(),
            }
        }
        None
    }

    /// Takes a session back. If its process has ended, another one may replace it: then this returns true.
    pub(super) fn give_back(&self, session: ModelSession) -> bool {
        let session = Some(session).filter(|session| session.loss().is_none());
        let mut sessions = self.sessions.lock();
        sessions.busy -= 1;
        sessions.consecutive_crashes = if session.is_some() { 0 } else { sessions.consecutive_crashes + 1 };
        let is_replaced = session.is_none()
            && !sessions.is_stopped
            && sessions.consecutive_crashes <= CONSECUTIVE_CRASHES_MAX;
        sessions.idle.extend(session);
        self.returned.notify_all();
        is_replaced
    }

    /// Takes back a session whose call was ended for being late. Returns whether the search for the row may go on. Only
    /// a single row counts as a crash, because a batch may just be slow.
    pub(super) fn give_back_late(&self, session: ModelSession, rows: usize) -> bool {
        // A process was killed with its call, even if its end is not visible yet.
        let session = self.processes.is_none().then_some(session);
        let mut sessions = self.sessions.lock();
        sessions.busy -= 1;
        sessions.consecutive_crashes += u32::from(rows <= 1);
        sessions.idle.extend(session);
        self.returned.notify_all();
        !sessions.is_stopped && sessions.consecutive_crashes <= CONSECUTIVE_CRASHES_MAX
    }

    /// Lets no other run begin, has `end_runs` end the current ones, and waits for them for a few seconds.
    pub(super) fn stop(&self, end_runs: impl FnOnce()) {
        let mut sessions = self.sessions.lock();
        sessions.is_stopped = true;
        end_runs();
        self.returned.notify_all();
        self.returned.wait_while_for(&mut sessions, |sessions| sessions.busy > 0, STOP_TIME_MAX);
    }
}

impl Sessions {
    fn count(&self) -> usize {
        self.idle.len() + self.busy + self.loading
    }

    /// Whether another process may be started. The first one always may, and further ones only if `may_grow`.
    fn allow_another(&self, may_grow: bool) -> bool {
        self.count() == 0 || may_grow && self.count() < self.processes_max
    }
}

/// Maximum number of processes for `runs` concurrent runs, if each process takes `process_bytes`. Half of the
/// machine's memory is left to other programs.
pub(super) fn processes_max(runs: usize, process_bytes: u64, machine_bytes: Option<u64>) -> usize {
    let in_memory = machine_bytes.unwrap_or_default() / 2 / process_bytes.max(1);
    runs.min(in_memory as usize).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn there_is_a_process_for_each_core_that_has_the_memory() {
        for (runs, process_bytes, machine_bytes, expected) in [
            (8, 1 << 30, Some(64 << 30), 8),
            (8, 1 << 30, Some(8 << 30), 4),
            (8, 6 << 30, Some(8 << 30), 1),
            (8, 1 << 30, None, 1),
            (1, 0, Some(8 << 30), 1),
        ] {
            assert_eq!(processes_max(runs, process_bytes, machine_bytes), expected);
        }
    }

    #[test]
    fn a_lost_process_is_replaced_at_once_and_further_ones_follow_if_they_are_worth_it() {
        for (busy, loading, may_grow, expected) in [
            (0, 0, false, true),
            (1, 0, false, false),
            (1, 0, true, true),
            (1, 1, true, true),
            (2, 1, true, false),
            (0, 1, false, false),
        ] {
            let sessions = Sessions {
                idle: Vec::new(),
                busy,
                loading,
                processes_max: 3,
                consecutive_crashes: 0,
                is_stopped: false,
            };
            assert_eq!(sessions.allow_another(may_grow), expected, "{busy} {loading} {may_grow}");
        }
    }
}
