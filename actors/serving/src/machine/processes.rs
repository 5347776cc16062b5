//! Measures the CPU time of this process and of all its descendants, such as Python models and job workers.
//!
//! The kernel adds a child's time to its parent only when the child has ended, so living descendants are looked up in
//! `/proc`.

use std::collections::{HashMap, HashSet};

use procfs::FromRead;
use procfs::process::Stat;
use rustix::io::Errno;
use rustix::process::{WaitId, WaitIdOptions, waitid};

use super::TICKS_PER_SECOND;

/// Descendants that are more generations away are not counted while they live.
const GENERATIONS_MAX: usize = 16;

/// CPU time between two measurements, in seconds.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(super) struct CpuTime {
    /// This process, and the living children that run at normal priority.
    pub serving: f64,
    /// Also the children that run at a lower priority, and those that have ended.
    pub total: f64,
}

/// Remembers the last measurement, so that the next one can report the difference.
#[derive(Debug, Default)]
pub(super) struct ProcessTree {
    last: Option<Reading>,
    /// Processes that are not descendants. Their files are read only once.
    unrelated: HashSet<u32>,
}

/// Cumulative CPU time in ticks.
#[derive(Debug, Default)]
struct Reading {
    own: u64,
    total: u64,
    /// The time of each child that runs at normal priority, with that of its own descendants.
    serving_children: HashMap<u32, u64>,
}

/// The fields of `/proc/PID/stat` that matter here.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Process {
    parent: u32,
    ticks: u64,
    /// The time of its children that have ended.
    reaped_ticks: u64,
    has_idle_priority: bool,
    niceness: i64,
}

impl ProcessTree {
    /// Returns the time used since the last call; nothing at the first call.
    pub(super) fn time_since_last_call(&mut self) -> CpuTime {
        let own_pid = std::process::id();
        let Some(own) = Process::read(own_pid) else { return CpuTime::default() };
        let listed = if has_children() { all_process_ids() } else { HashSet::new() };
        self.unrelated.retain(|id| listed.contains(id));
        let candidates = listed.into_iter().filter(|id| *id != own_pid && !self.unrelated.contains(id));
        let candidates = candidates.filter_map(|id| Some((id, Process::read(id)?))).collect();
        let reading = Reading::new(own_pid, own, &candidates, &mut self.unrelated);
        let time = self.last.as_ref().map(|last| reading.since(last));
        self.last = Some(reading);
        time.unwrap_or_default()
    }
}

impl Reading {
    /// Adds up the descendants of `own_pid` among the `candidates`, and adds the other candidates to `unrelated`.
    fn new(
        own_pid: u32,
        own: Process,
        candidates: &HashMap<u32, Process>,
        unrelated: &mut HashSet<u32>,
    ) -> Self {
        let mut reading = Self { own: own.ticks, total: own.ticks + own.reaped_ticks, ..Self::default() };
        let with_id = |id: u32| Some((id, candidates.get(&id)?));
        for (id, process) in candidates {
            let lineage = std::iter::successors(with_id(*id), |(_, process)| with_id(process.parent));
            let child = lineage.take(GENERATIONS_MAX).find(|(_, process)| process.parent == own_pid);
            let Some((child_id, child)) = child else {
                unrelated.insert(*id);
                continue;
            };
            let ticks = process.ticks + process.reaped_ticks;
            reading.total += ticks;
            if !child.has_idle_priority && child.niceness <= own.niceness {
                *reading.serving_children.entry(child_id).or_default() += ticks;
            }
        }
        reading
    }

    fn since(&self, earlier: &Self) -> CpuTime {
        let child_ticks = |(id, ticks): (&u32, &u64)| {
            ticks.saturating_sub(earlier.serving_children.get(id).copied().unwrap_or_default())
        };
        let children: u64 = self.serving_children.iter().map(child_ticks).sum();
        let serving = self.own.saturating_sub(earlier.own) + children;
        // The total falls if a descendant is orphaned.
        let total = self.total.saturating_sub(earlier.total).max(serving);
        CpuTime { serving: serving as f64 / TICKS_PER_SECOND, total: total as f64 / TICKS_PER_SECOND }
    }
}

impl Process {
    fn read(id: u32) -> Option<Self> {
        Self::parse(&std::fs::read(format!("/proc/{id}/stat")).ok()?)
    }

    fn parse(stat: &[u8]) -> Option<Self> {
        let stat = Stat::from_read(stat).ok()?;
        Some(Self {
            parent: stat.ppid.try_into().ok()?,
            ticks: stat.utime + stat.stime,
            reaped_ticks: (stat.cutime + stat.cstime).try_into().ok()?,
            has_idle_priority: stat.policy == Some(libc::SCHED_IDLE.cast_unsigned()),
            niceness: stat.nice,
        })
    }
}

/// Checks for child processes without reaping any. A node that has none need not list `/proc`.
fn has_children() -> bool {
    let options = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
    !matches!(waitid(WaitId::All, options), Err(Errno::CHILD))
}

fn all_process_ids() -> HashSet<u32> {
    let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect()
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader};
    use std::process::{Command, Stdio};

    use super::*;

    const NODE: u32 = 10;

    fn process(parent: u32, ticks: u64, reaped_ticks: u64) -> Process {
        Process { parent, ticks, reaped_ticks, has_idle_priority: false, niceness: 0 }
    }

    fn worker(ticks: u64) -> Process {
        Process { has_idle_priority: true, ..process(NODE, ticks, 0) }
    }

    fn reading(own: Process, others: &[(u32, Process)]) -> Reading {
        Reading::new(NODE, own, &others.iter().copied().collect(), &mut HashSet::new())
    }

    #[test]
    fn batch_workers_count_only_in_the_total_and_nothing_counts_twice_when_a_process_ends() {
        let stranger = (99, process(1, 5_000, 0));
        let first = reading(process(1, 100, 0), &[(11, process(NODE, 100, 0)), stranger]);
        // The model 11 has started a helper, and the worker 20 has started a model.
        let living = [
            (11, process(NODE, 200, 0)),
            (12, process(11, 50, 0)),
            (20, worker(100)),
            (21, process(20, 300, 0)),
            stranger,
        ];
        let second = reading(process(1, 150, 0), &living);
        assert_eq!(second.since(&first), CpuTime { serving: 2.0, total: 6.0 });
        // The helper and the worker have ended, each after one more second.
        let third = reading(process(1, 150, 500), &[(11, process(NODE, 200, 150)), stranger]);
        assert_eq!(third.since(&second), CpuTime { serving: 1.0, total: 2.0 });
    }

    #[test]
    fn a_child_that_is_nicer_than_its_node_counts_only_in_the_total() {
        let node = Process { niceness: 5, ..process(1, 0, 0) };
        let model = Process { niceness: 5, ..process(NODE, 100, 0) };
        let upkeep = Process { niceness: 15, ..process(NODE, 200, 0) };
        let time = reading(node, &[(11, model), (12, upkeep)]).since(&reading(node, &[]));
        assert_eq!(time, CpuTime { serving: 1.0, total: 3.0 });
    }

    #[test]
    fn a_name_with_parentheses_and_invalid_utf8_does_not_shift_the_fields() {
        let stat = b"42 (a) b\xff (c) S 7 42 42 0 -1 4194304 90 0 0 0 11 22 33 44 15 -5 1 0 500 1000 100 \
                    18446744073709551615 1 1 1 0 0 0 0 0 0 0 0 0 17 1 0 5 0 0 0\n";
        let expected =
            Process { parent: 7, ticks: 33, reaped_ticks: 77, has_idle_priority: true, niceness: -5 };
        assert_eq!(Process::parse(stat), Some(expected));
        assert_eq!(Process::parse(b""), None);
    }

    #[test]
    fn the_time_of_a_living_child_is_counted() {
        let mut tree = ProcessTree::default();
        tree.time_since_last_call();
        let script =
            "import sys, time\nwhile time.process_time() < 0.3: pass\nprint(flush=True)\nsys.stdin.read()";
        let mut command = Command::new("python3");
        let mut child =
            command.args(["-c", script]).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        BufReader::new(child.stdout.take().unwrap()).read_line(&mut String::new()).unwrap();
        let time = tree.time_since_last_call();
        let ticks = tree.last.unwrap().serving_children[&child.id()];
        child.wait().unwrap();
        assert!(ticks >= 25 && time.serving >= 0.25, "{ticks} ticks, {time:?}");
    }
}
