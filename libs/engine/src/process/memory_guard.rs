//! Kills a growing child process before the memory limit is reached. With cgroup v2, Kubernetes would otherwise kill
//! the node together with it.
//!
//! The guard is one thread of the node. Size alone kills nothing: a process must grow while free memory is below the
//! margin. Far from the margin, the guard reads no process, and without registered processes it does not wake up.
//! A process may also have a cap of its own, which holds without a cgroup too.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, OnceLock};
use std::thread::{self, Thread};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::process::{Pid, Signal, kill_process, kill_process_group};

use super::memory::{Headroom, headroom};
use super::process_groups::{Descendant, allocated_bytes, descendants, has_ended};

const MARGIN_BYTES_MIN: u64 = 32 << 20;
/// The margin includes this fraction of the limit, for page tables and other memory of the kernel.
const MARGIN_DIVISOR: u64 = 256;
/// The margin includes the growth during this time, in which the guard notices it and kills a process.
const REACTION_TIME: Duration = Duration::from_millis(30);
/// The fastest growth that the guard expects.
const BYTES_PER_SECOND_MAX: f64 = (8_u64 << 30) as f64;
const SLEEP_MIN: Duration = Duration::from_millis(10);
const SLEEP_MAX: Duration = Duration::from_secs(1);
/// Processes are read only within this distance of the margin.
const NEAR_BYTES: u64 = 256 << 20;
/// Processes are read again after free memory has changed by this much.
const STEP_BYTES: u64 = 8 << 20;
/// Longest wait for a killed process to return its memory.
const EXIT_TIME_MAX: Duration = Duration::from_secs(5);

/// The registered processes, by PID. The lock is held during a kill, so that the process is not reaped meanwhile.
static CHILDREN: Mutex<BTreeMap<i32, Child>> = Mutex::new(BTreeMap::new());
static THREAD: OnceLock<Thread> = OnceLock::new();

/// Why the guard has killed a process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum MemoryKill {
    #[error("the node killed it at {} MiB, because the memory limit of {} MiB was nearly reached", .bytes >> 20, .limit >> 20)]
    Limit { bytes: u64, limit: u64 },
    #[error("the node killed it, because it took more than {} MiB of memory", .cap >> 20)]
    Cap { cap: u64 },
}

struct Child {
    cap: Option<u64>,
    kill: Arc<OnceLock<MemoryKill>>,
}

/// The guard may kill a process and its descendants until this is released or dropped.
pub struct Registration {
    pid: i32,
    kill: Arc<OnceLock<MemoryKill>>,
}

impl Registration {
    pub fn new(pid: u32) -> Self {
        Self::with_cap(pid, None)
    }

    /// The process is also killed if it takes more than `cap` bytes, not counting its descendants.
    pub fn with_cap(pid: u32, cap: Option<u64>) -> Self {
        let registration = Self { pid: pid.cast_signed(), kill: Arc::default() };
        CHILDREN.lock().insert(registration.pid, Child { cap, kill: Arc::clone(&registration.kill) });
        if let Some(thread) = THREAD.get() {
            thread.unpark();
        }
        registration
    }

    /// Call this before the process is reaped, because its PID can then be reused.
    pub fn release(&self) {
        let mut children = CHILDREN.lock();
        if children.get(&self.pid).is_some_and(|child| Arc::ptr_eq(&child.kill, &self.kill)) {
            children.remove(&self.pid);
        }
    }

    /// `None` unless the guard has killed the process. It is set before the signal is sent.
    pub fn kill_reason(&self) -> Option<MemoryKill> {
        self.kill.get().copied()
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.release();
    }
}

/// Starts the guard. Only a node calls this, before it starts a process. Elsewhere, a registration has no effect.
pub fn start() -> io::Result<()> {
    let handle = thread::Builder::new().name("memory guard".to_owned()).spawn(run)?;
    let _ = THREAD.set(handle.thread().clone());
    Ok(())
}

fn run() {
    let mut history = History::default();
    loop {
        if CHILDREN.lock().is_empty() {
            history = History::default();
            thread::park();
            continue;
        }

        let distance = history.enforce_limit().min(enforce_caps());
        // A registration ends only the second sleep, because a rate over a shorter time would be noise.
        thread::sleep(SLEEP_MIN);
        thread::park_timeout(sleep_time(distance) - SLEEP_MIN);
    }
}

#[derive(Default)]
struct History {
    /// When the last check started, and the free memory that it found.
    last_check: Option<(Instant, u64)>,
    /// `None` far from the margin, and after a kill.
    last_reading: Option<Reading>,
}

/// The free memory and the processes, by PID, at one time.
struct Reading {
    free: u64,
    processes: BTreeMap<i32, Descendant>,
}

impl History {
    /// Kills at most one process. Returns the bytes that are left until the margin.
    fn enforce_limit(&mut self) -> u64 {
        let started = Instant::now();
        let Some(Headroom { free, limit }) = headroom() else {
            *self = Self::default();
            return u64::MAX;
        };
        let last_check = self.last_check.replace((started, free));
        let bytes_per_second = last_check.map_or(0.0, |(at, last_free)| {
            last_free.saturating_sub(free) as f64 / at.elapsed().as_secs_f64()
        });
        let distance = free.saturating_sub(margin(limit, bytes_per_second));
        if distance > NEAR_BYTES {
            self.last_reading = None;
            return distance;
        }
        if self.last_reading.as_ref().is_some_and(|last| last.free.abs_diff(free) < STEP_BYTES) {
            return distance;
        }

        let roots: BTreeSet<i32> = CHILDREN.lock().keys().copied().collect();
        let reading = Reading { free, processes: descendants(&roots) };
        if distance == 0
            && let Some(last) = self.last_reading.take()
            && let Some((pid, process)) = choose(&last, &reading)
        {
            // A worker is in the group of the node, whose leader is not among these processes.
            let group = reading.processes.contains_key(&process.group).then_some(process.group);
            kill(process.root, pid, group, MemoryKill::Limit { bytes: process.bytes, limit });
        } else {
            self.last_reading = Some(reading);
        }
        distance
    }
}

/// Kills the processes that exceed their caps. Returns the fewest bytes that another one has left.
fn enforce_caps() -> u64 {
    let caps = Vec::from_iter(CHILDREN.lock().iter().filter_map(|(pid, child)| Some((*pid, child.cap?))));
    let mut distance = u64::MAX;
    for (pid, cap) in caps {
        match cap.checked_sub(allocated_bytes(pid).unwrap_or_default()) {
            Some(left) => distance = distance.min(left),
            None => kill(pid, pid, None, MemoryKill::Cap { cap }),
        }
    }
    distance
}

fn margin(limit: u64, bytes_per_second: f64) -> u64 {
    let growth = bytes_per_second.min(BYTES_PER_SECOND_MAX) * REACTION_TIME.as_secs_f64();
    MARGIN_BYTES_MIN + limit / MARGIN_DIVISOR + growth as u64
}

fn sleep_time(distance: u64) -> Duration {
    Duration::from_secs_f64(distance as f64 / BYTES_PER_SECOND_MAX).clamp(SLEEP_MIN, SLEEP_MAX)
}

/// The process that grew most, if all processes together caused at least half of the fall of free memory. A process
/// counts from its first reading, because a fork starts with the size of its parent and takes no memory for it.
fn choose(before: &Reading, after: &Reading) -> Option<(i32, Descendant)> {
    let fall = before.free.saturating_sub(after.free).cast_signed();
    let growths = after.processes.iter().filter_map(|(pid, process)| {
        let growth = process.bytes.cast_signed() - before.processes.get(pid)?.bytes.cast_signed();
        Some((growth, *pid, *process))
    });
    let total: i64 = growths.clone().map(|(growth, ..)| growth).sum();
    let (_, pid, process) = growths.max_by_key(|(growth, ..)| *growth)?;
    (fall > 0 && total * 2 >= fall).then_some((pid, process))
}

/// Kills `pid`, which is the registered process `root` or its descendant, and the `group`. Waits for its end.
fn kill(root: i32, pid: i32, group: Option<i32>, reason: MemoryKill) {
    {
        let children = CHILDREN.lock();
        let Some(child) = children.get(&root) else { return };
        if allocated_bytes(pid).is_none() {
            return;
        }
        if pid == root || group == Some(root) {
            let _ = child.kill.set(reason);
        }
        if let Some(group) = group.and_then(Pid::from_raw) {
            let _ = kill_process_group(group, Signal::KILL);
        } else if let Some(process) = Pid::from_raw(pid) {
            let _ = kill_process(process, Signal::KILL);
        }
    }
    // A worker cannot know why its Python process has ended, so the log is the only record of that.
    tracing::warn!(pid, "a child process took too much memory: {reason}");

    let deadline = Instant::now() + EXIT_TIME_MAX;
    while !has_ended(pid) && Instant::now() < deadline {
        thread::sleep(SLEEP_MIN);
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::process::{Command, Stdio};

    use super::*;

    const MIB: u64 = 1 << 20;

    fn reading(free: u64, sizes: &[(i32, u64)]) -> Reading {
        let processes =
            sizes.iter().map(|&(pid, size)| (pid, Descendant { root: 1, group: 1, bytes: size * MIB }));
        Reading { free: free * MIB, processes: processes.collect() }
    }

    #[test]
    fn the_process_that_grew_most_is_chosen_if_children_caused_the_fall() {
        let before = reading(40, &[(1, 900), (2, 50)]);
        for (case, after, expected) in [
            ("the smaller one grows", reading(20, &[(1, 902), (2, 68)]), Some(2)),
            ("both cause half", reading(20, &[(1, 906), (2, 54)]), Some(1)),
            ("the node grows", reading(20, &[(1, 904), (2, 54)]), None),
            ("one takes what the other frees", reading(20, &[(1, 880), (2, 70)]), None),
            ("a fork", reading(20, &[(1, 900), (2, 50), (3, 900)]), None),
            ("free memory rises", reading(50, &[(2, 70)]), None),
            ("all have ended", reading(20, &[]), None),
        ] {
            assert_eq!(choose(&before, &after).map(|(pid, _)| pid), expected, "{case}");
        }
    }

    #[test]
    fn only_a_registered_process_above_its_cap_is_killed() {
        for (cap, is_released, is_killed) in [(1, false, true), (1, true, false), (1024 * MIB, false, false)]
        {
            let mut child = Command::new("cat").stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
            // After this echo, the process has started and has allocated memory.
            child.stdin.as_mut().unwrap().write_all(b"x").unwrap();
            child.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
            let registration = Registration::with_cap(child.id(), Some(cap));
            if is_released {
                registration.release();
            }

            enforce_caps();
            registration.release();
            assert_eq!(child.wait().unwrap().success(), !is_killed);
            assert_eq!(registration.kill_reason(), is_killed.then_some(MemoryKill::Cap { cap }));
        }
    }

    #[test]
    fn the_margin_grows_with_the_limit_and_with_the_rate_up_to_a_bound() {
        let margins = [0.0, 1e9, f64::INFINITY].map(|rate| margin(1024 * MIB, rate) / MIB);
        assert_eq!(margins, [36, 64, 281]);
        assert_eq!(margin(65_536 * MIB, 0.0), 288 * MIB);
    }

    #[test]
    fn the_guard_sleeps_longer_far_from_the_margin() {
        assert_eq!(
            [0, 1024 * MIB, u64::MAX].map(sleep_time),
            [SLEEP_MIN, Duration::from_millis(125), SLEEP_MAX]
        );
    }
}
