//! Measures the memory of the processes of Python models, including their children.

use std::collections::{BTreeSet, HashMap};
use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::memory::field;

/// Maximum number of ancestors of a process that are examined. The PIDs may change during a pass, and so form
/// a cycle.
const ANCESTORS_MAX: usize = 64;

/// The process groups of one version, each by the PID of its leader. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct ProcessGroups(Arc<Mutex<BTreeSet<i32>>>);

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
}

impl ProcessGroups {
    pub(crate) fn add(&self, leader: i32) -> Membership {
        self.0.lock().insert(leader);
        Membership { groups: self.clone(), leader }
    }

    pub fn is_empty(&self) -> bool {
        self.0.lock().is_empty()
    }
}

impl Drop for Membership {
    fn drop(&mut self) {
        self.groups.0.lock().remove(&self.leader);
    }
}

/// The memory of each version, from one pass over all processes. Blocking.
pub fn measure(versions: &[ProcessGroups]) -> Vec<u64> {
    let leaders: Vec<BTreeSet<i32>> = versions.iter().map(|groups| groups.0.lock().clone()).collect();
    let sizes = sizes(Path::new("/proc"), &leaders.iter().flatten().copied().collect());
    leaders.iter().map(|leaders| leaders.iter().filter_map(|leader| sizes.get(leader)).sum()).collect()
}

/// The memory of one group; 0 if it has ended. Blocking.
pub(crate) fn group_bytes(leader: i32) -> u64 {
    sizes(Path::new("/proc"), &[leader].into()).get(&leader).copied().unwrap_or(0)
}

/// The bytes of each group, by its leader. A process counts if it or an ancestor is in the group, because a worker
/// may start a group of its own.
fn sizes(root: &Path, leaders: &BTreeSet<i32>) -> HashMap<i32, u64> {
    let read = |pid: i32, file: &str| std::fs::read(root.join(pid.to_string()).join(file)).ok();
    let entries = std::fs::read_dir(root).into_iter().flatten().flatten();
    let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok());
    let all: HashMap<i32, Process> =
        pids.filter_map(|pid| Some((pid, parse(&read(pid, "stat")?)?))).collect();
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
    members.into_iter().map(|(leader, pids)| (leader, group_memory(&pids))).collect()
}

/// Parses `/proc/PID/stat`, which starts with `PID (NAME) STATE PARENT GROUP`. The name may have any characters.
fn parse(stat: &[u8]) -> Option<Process> {
    let after_name = stat.rsplit(|byte| *byte == b')').next()?;
    let mut fields =
        str::from_utf8(after_name).ok()?.split_whitespace().skip(1).map(|field| field.parse().ok());
    Some(Process { parent: fields.next()??, group: fields.next()?? })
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
            std::fs::write(folder.join("stat"), format!("{number} (a) 7 b) S {parent} {group} 1 0")).unwrap();
            std::fs::write(folder.join("status"), format!("Name: a\nVmRSS:\t {resident} kB\n")).unwrap();
            if let Some(proportional) = proportional {
                std::fs::write(folder.join("smaps_rollup"), format!("Rss: 1 kB\nPss: {proportional} kB\n"))
                    .unwrap();
            }
        }
        let expected = [(10, 100 << 10), (20, (150 + 160 + 40 + 3) << 10)];
        assert_eq!(sizes(root.path(), &[10, 20, 30].into()), expected.into());
    }
}
