//! Measures the memory and CPU time of the processes of Python models, including their children.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;
use procfs::FromRead;
use procfs::process::Stat;

use crate::process::memory::field;

/// Maximum number of ancestors of a process that are examined. The PIDs may change during a pass, and so form
/// a cycle.
const ANCESTORS_MAX: usize = 64;
/// `/proc` counts CPU time in hundredths of a second, regardless of the kernel's timer frequency.
pub const TICKS_PER_SECOND: f64 = 100.0;

/// The process groups of one version. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct ProcessGroups {
    shared: Arc<Mutex<Groups>>,
    /// Whether the groups that this clone adds belong to extra instances.
    adds_extra: bool,
}

#[derive(Debug, Default)]
struct Groups {
    by_leader: BTreeMap<i32, Group>,
    usage: Option<ProcessUsage>,
}

#[derive(Debug)]
struct Group {
    is_extra: bool,
    /// At the last measurement.
    ticks: u64,
}

/// The latest measurement of all processes of a version.
#[derive(Debug, Clone, Copy)]
pub struct ProcessUsage {
    pub at: Instant,
    /// Includes the processes that have ended.
    pub cpu_seconds: f64,
    /// `cpu_seconds` at the first measurement, which is mostly the time of the load.
    pub first_cpu_seconds: f64,
    /// 0 while no process runs.
    pub bytes: u64,
}

/// A group counts for its version until this is dropped.
#[derive(Debug)]
pub(crate) struct Membership {
    groups: ProcessGroups,
    leader: i32,
}

#[derive(Debug, Clone, Copy)]
struct Process {
    parent: i32,
    group: i32,
    /// Its CPU time, with that of its ended children.
    ticks: u64,
}

/// A process that the memory guard may kill.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Descendant {
    /// The registered process that it descends from, or its own PID.
    pub root: i32,
    pub group: i32,
    /// See [`allocated_bytes`].
    pub bytes: u64,
}

/// The sums over one group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Measurement {
    bytes: u64,
    ticks: u64,
}

impl ProcessGroups {
    /// The clone for an extra instance. Its memory does not count for the budget, so it causes no evictions.
    #[must_use]
    pub fn for_extra_instance(&self) -> Self {
        Self { adds_extra: true, ..self.clone() }
    }

    pub(crate) fn add(&self, leader: i32) -> Membership {
        self.shared.lock().by_leader.insert(leader, Group { is_extra: self.adds_extra, ticks: 0 });
        Membership { groups: self.clone(), leader }
    }

    pub fn is_empty(&self) -> bool {
        self.shared.lock().by_leader.is_empty()
    }

    /// `None` until [`measure`] has seen the version.
    pub fn usage(&self) -> Option<ProcessUsage> {
        self.shared.lock().usage
    }
}

impl Groups {
    /// Updates `usage`, and returns the memory without extra instances.
    fn record(&mut self, measurements: &HashMap<i32, Measurement>, at: Instant) -> u64 {
        let mut cpu_seconds = self.usage.map_or(0.0, |usage| usage.cpu_seconds);
        let mut bytes = 0;
        let mut budget_bytes = 0;
        for (leader, group) in &mut self.by_leader {
            let Some(measured) = measurements.get(leader) else { continue };
            // The sum falls if a worker ends and no parent in the group waits for it.
            cpu_seconds += measured.ticks.saturating_sub(group.ticks) as f64 / TICKS_PER_SECOND;
            group.ticks = measured.ticks;
            bytes += measured.bytes;
            budget_bytes += if group.is_extra { 0 } else { measured.bytes };
        }

        let first_cpu_seconds = self.usage.map_or(cpu_seconds, |usage| usage.first_cpu_seconds);
        self.usage = Some(ProcessUsage { at, cpu_seconds, first_cpu_seconds, bytes });
        budget_bytes
    }
}

impl Drop for Membership {
    fn drop(&mut self) {
        self.groups.shared.lock().by_leader.remove(&self.leader);
    }
}

/// Measures all versions in one pass over the processes. Returns the memory of each without its extra instances.
/// Blocking.
pub fn measure(versions: &[ProcessGroups]) -> Vec<u64> {
    let leaders_of = |groups: &ProcessGroups| Vec::from_iter(groups.shared.lock().by_leader.keys().copied());
    let at = Instant::now();
    let measurements = measure_groups(Path::new("/proc"), &versions.iter().flat_map(leaders_of).collect());
    versions.iter().map(|groups| groups.shared.lock().record(&measurements, at)).collect()
}

/// The memory of one group; 0 if it has ended. Blocking.
pub(crate) fn group_bytes(leader: i32) -> u64 {
    measure_groups(Path::new("/proc"), &[leader].into()).get(&leader).map_or(0, |group| group.bytes)
}

/// These processes, the members of the groups that they lead, and all their descendants, by PID. Blocking.
pub(super) fn descendants(roots: &BTreeSet<i32>) -> BTreeMap<i32, Descendant> {
    let all = all_processes(Path::new("/proc"));
    let root_of = |pid: i32| {
        let ancestors = std::iter::successors(Some(pid), |pid| Some(all.get(pid)?.parent));
        let mut ids =
            ancestors.take(ANCESTORS_MAX).filter_map(|pid| Some([pid, all.get(&pid)?.group])).flatten();
        ids.find(|id| roots.contains(id))
    };
    let descendants = all.iter().filter_map(|(&pid, process)| {
        Some((pid, Descendant { root: root_of(pid)?, group: process.group, bytes: allocated_bytes(pid)? }))
    });
    descendants.collect()
}

/// The resident memory of a process that the kernel cannot drop; `None` if the process is ending. PSS would divide
/// shared pages, but takes too long to read.
pub(super) fn allocated_bytes(pid: i32) -> Option<u64> {
    let status = status(pid);
    Some((field(&status, "RssAnon:")? + field(&status, "RssShmem:")?) as u64 * 1024)
}

pub(super) fn has_ended(pid: i32) -> bool {
    let status = status(pid);
    status.is_empty() || status.contains("\nState:\tZ")
}

/// Empty if there is no such process.
fn status(pid: i32) -> String {
    String::from_utf8_lossy(&std::fs::read(format!("/proc/{pid}/status")).unwrap_or_default()).into_owned()
}

fn all_processes(root: &Path) -> HashMap<i32, Process> {
    let entries = std::fs::read_dir(root).into_iter().flatten().flatten();
    let processes = entries.filter_map(|entry| {
        let pid = entry.file_name().to_str()?.parse::<i32>().ok()?;
        let stat = Stat::from_file(entry.path().join("stat")).ok()?;
        let ticks = (stat.utime + stat.stime).saturating_add_signed(stat.cutime + stat.cstime);
        Some((pid, Process { parent: stat.ppid, group: stat.pgrp, ticks }))
    });
    processes.collect()
}

/// Measures each group, by its leader. A process counts if it or an ancestor is in the group, because a worker
/// may start a group of its own.
fn measure_groups(root: &Path, leaders: &BTreeSet<i32>) -> HashMap<i32, Measurement> {
    let read = |pid: i32, file: &str| std::fs::read(root.join(pid.to_string()).join(file)).ok();
    let all = all_processes(root);
    let mut members: HashMap<i32, Vec<i32>> = HashMap::new();
    for (pid, process) in &all {
        let ancestors = std::iter::successors(Some(process), |process| all.get(&process.parent));
        if let Some(member) = ancestors.take(ANCESTORS_MAX).find(|process| leaders.contains(&process.group)) {
            members.entry(member.group).or_default().push(*pid);
        }
    }
    let bytes = |pid: i32, file: &str, name: &str| {
        Some(field(&String::from_utf8_lossy(&read(pid, file)?), name)? as u64 * 1024)
    };
    let group_memory = |pids: &[i32]| {
        // Forked workers share most of their pages. PSS divides these among them, but is slower to read than RSS.
        let proportional_bytes = |pid| (pids.len() > 1).then(|| bytes(pid, "smaps_rollup", "Pss:"))?;
        pids.iter()
            .filter_map(|pid| proportional_bytes(*pid).or_else(|| bytes(*pid, "status", "VmRSS:")))
            .sum()
    };
    let sums = |pids: &[i32]| Measurement {
        bytes: group_memory(pids),
        ticks: pids.iter().map(|pid| all[pid].ticks).sum(),
    };
    members.into_iter().map(|(leader, pids)| (leader, sums(&pids))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_group_has_its_workers_and_their_shared_pages_count_once() {
        let root = tempfile::tempdir().unwrap();
        for (number, parent, group, resident, proportional) in [
            (1, 0, 1, 9_000, Some(9_000)),
            (10, 1, 10, 100, Some(70)),
            (20, 1, 20, 300, Some(150)),
            (21, 20, 20, 310, Some(160)),
            (22, 21, 22, 40, None),
            (23, 1, 20, 5, Some(3)),
        ] {
            let folder = root.path().join(number.to_string());
            std::fs::create_dir(&folder).unwrap();
            let fields = format!("S {parent} {group} 1 0 -1 64 99 99 99 99 1 2 3 4 20{}", " 0".repeat(34));
            let stat = [format!("{number} ").as_bytes(), b"(a) 7 \xff) ", fields.as_bytes()].concat();
            std::fs::write(folder.join("stat"), stat).unwrap();
            std::fs::write(folder.join("status"), format!("Name: a\nVmRSS:\t {resident} kB\n")).unwrap();
            if let Some(proportional) = proportional {
                std::fs::write(folder.join("smaps_rollup"), format!("Rss: 1 kB\nPss: {proportional} kB\n"))
                    .unwrap();
            }
        }
        let expected = [
            (10, Measurement { bytes: 100 << 10, ticks: 10 }),
            (20, Measurement { bytes: (150 + 160 + 40 + 3) << 10, ticks: 40 }),
        ];
        assert_eq!(measure_groups(root.path(), &[10, 20, 30].into()), expected.into());
    }

    #[test]
    fn a_child_is_a_descendant_until_it_ends_and_its_parent_is_not() {
        let mut child =
            std::process::Command::new("cat").stdin(std::process::Stdio::piped()).spawn().unwrap();
        let pid = child.id().cast_signed();
        let this_process = std::process::id().cast_signed();
        assert_eq!(Vec::from_iter(descendants(&[pid].into()).into_keys()), [pid]);
        assert_eq!(descendants(&[this_process].into())[&pid].root, this_process);
        assert!(!has_ended(pid));

        child.wait().unwrap();
        assert!(has_ended(pid));
        assert_eq!(allocated_bytes(pid), None);
    }

    #[test]
    fn an_extra_instance_counts_for_usage_but_not_for_the_budget_and_its_time_stays() {
        let groups = ProcessGroups::default();
        let _first = groups.add(10);
        let extra = groups.for_extra_instance().add(20);
        let record = |ticks| {
            let measurements = [10, 20].map(|leader| (leader, Measurement { bytes: 7, ticks }));
            let budget_bytes = groups.shared.lock().record(&measurements.into(), Instant::now());
            let usage = groups.usage().unwrap();
            (budget_bytes, usage.bytes, usage.cpu_seconds)
        };
        assert_eq!(record(100), (7, 14, 2.0));
        drop(extra);
        assert_eq!(record(150), (7, 7, 2.5));
    }
}
