//! Reads this process's memory limit and its cgroup's memory use from Linux.

use std::path::{Path, PathBuf};

use procfs::{FromRead, ProcessCGroups};

pub const CONTROL_GROUPS: &str = "/sys/fs/cgroup";

/// A group of version 1 without a limit has a number just below 2^63.
const NO_LIMIT_FROM: u64 = 1 << 62;
const QUERY_POOL_BYTES_MAX: u64 = 1 << 30;

/// The memory of a control group that has a limit.
#[derive(Debug, PartialEq, Eq)]
pub struct GroupMemory {
    pub limit: u64,
    /// Without the cached files that the kernel can drop.
    pub used: Option<u64>,
}

/// The distance to a hard limit.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Headroom {
    /// See [`free_bytes`].
    pub free: u64,
    /// The hard limit of the group with the least free memory.
    pub limit: u64,
}

/// Memory that this process may use: the limit of its control groups, or else the total memory of the
/// machine. `None` if the kernel does not report it.
pub fn memory_bytes() -> Option<u64> {
    group_memory().map(|group| group.limit).or_else(machine_bytes)
}

/// Memory that the sorts, joins and groups of one process may use before they spill to disk.
pub fn query_pool_bytes() -> u64 {
    query_share(memory_bytes())
}

/// A quarter of the memory, because the other processes of a node need the rest.
fn query_share(memory_bytes: Option<u64>) -> u64 {
    memory_bytes.map_or(QUERY_POOL_BYTES_MAX, |bytes| (bytes / 4).min(QUERY_POOL_BYTES_MAX))
}

/// The control group of this process with the strictest limit; `None` if the machine has less than any limit.
pub fn group_memory() -> Option<GroupMemory> {
    let group = strictest_group(&read(Path::new("/proc/self/cgroup")), Path::new(CONTROL_GROUPS))?;
    (group.limit < machine_bytes().unwrap_or(NO_LIMIT_FROM)).then_some(group)
}

fn machine_bytes() -> Option<u64> {
    field(&read(Path::new("/proc/meminfo")), "MemTotal:").map(|kibibytes| kibibytes as u64 * 1024)
}

/// Memory that this process can allocate before the kernel kills it; `None` without a hard limit. Cached files count as
/// free, and so does the swap space that its control groups may use.
pub(crate) fn free_bytes() -> Option<u64> {
    headroom().map(|headroom| headroom.free)
}

pub(super) fn headroom() -> Option<Headroom> {
    let swap_kibibytes = field(&read(Path::new("/proc/meminfo")), "SwapFree:").unwrap_or_default();
    let membership = read(Path::new("/proc/self/cgroup"));
    headroom_in_groups(&membership, Path::new(CONTROL_GROUPS), swap_kibibytes as u64 * 1024)
}

/// The names of files, and of fields of `memory.stat`, in one version of control groups.
struct Names {
    hard_limit: &'static str,
    /// Above this limit the kernel slows the whole group down.
    soft_limit: Option<&'static str>,
    usage: &'static str,
    /// The kernel can drop these. A file is active as soon as it was read twice, and stays so until memory is short.
    cached: &'static [&'static str],
    /// The memory that the kernel cannot drop.
    allocated: [&'static str; 2],
}

const VERSION_1: Names = Names {
    hard_limit: "memory.limit_in_bytes",
    soft_limit: None,
    usage: "memory.usage_in_bytes",
    cached: &["total_inactive_file", "total_active_file"],
    allocated: ["total_rss", "total_shmem"],
};
const VERSION_2: Names = Names {
    hard_limit: "memory.max",
    soft_limit: Some("memory.high"),
    usage: "memory.current",
    cached: &["inactive_file", "active_file", "slab_reclaimable"],
    allocated: ["anon", "shmem"],
};

/// A control group of this process, or one above it.
struct Group {
    folder: PathBuf,
    names: &'static Names,
    statistics: String,
}

impl Group {
    fn bytes(&self, file: &str) -> Option<u64> {
        read(&self.folder.join(file)).trim().parse().ok()
    }

    fn statistic(&self, name: &str) -> u64 {
        field(&self.statistics, name).unwrap_or_default() as u64
    }

    /// The lowest of the hard limit and `other`.
    fn limit(&self, other: Option<u64>) -> Option<u64> {
        // Version 1 shows here the limit of a parent that a container cannot see.
        let parent_limit = self.statistic("hierarchical_memory_limit");
        let limits = self.bytes(self.names.hard_limit).into_iter().chain([parent_limit]).chain(other);
        limits.filter(|limit| (1..NO_LIMIT_FROM).contains(limit)).min()
    }

    fn allocated(&self) -> u64 {
        self.names.allocated.iter().map(|name| self.statistic(name)).sum()
    }

    /// The rest of version 2's limit on swap space.
    fn free_swap(&self) -> Option<u64> {
        Some(self.bytes("memory.swap.max")?.saturating_sub(self.bytes("memory.swap.current")?))
    }

    /// The rest of version 1's limit on the sum of memory and swap space.
    fn free_with_swap(&self) -> Option<u64> {
        let own_limit = self.bytes("memory.memsw.limit_in_bytes")?;
        let limits = [own_limit, self.statistic("hierarchical_memsw_limit")];
        let limit = limits.into_iter().filter(|limit| *limit > 0).min()?;
        Some(limit.saturating_sub(self.allocated() + self.statistic("total_swap")))
    }
}

/// A container may see its own group as `root` although `membership` has the path on the host. So some of these folders
/// may be missing, and then have no limit.
fn groups(membership: &str, root: &Path) -> Vec<Group> {
    let mut groups = Vec::new();
    for member in ProcessCGroups::from_read(membership.as_bytes()).into_iter().flatten() {
        let (root, names) = if member.controllers.is_empty() {
            (root.to_owned(), &VERSION_2)
        } else if member.controllers.iter().any(|controller| controller == "memory") {
            (root.join("memory"), &VERSION_1)
        } else {
            continue;
        };
        for group in Path::new(member.pathname.trim_start_matches('/')).ancestors() {
            let folder = root.join(group);
            groups.push(Group { statistics: read(&folder.join("memory.stat")), folder, names });
        }
    }
    groups
}

fn strictest_group(membership: &str, root: &Path) -> Option<GroupMemory> {
    let memory_of = |group: &Group| {
        let limit = group.limit(group.names.soft_limit.and_then(|file| group.bytes(file)))?;
        let cached: u64 = group.names.cached.iter().map(|name| group.statistic(name)).sum();
        let used = group.bytes(group.names.usage).map(|used| used.saturating_sub(cached));
        Some(GroupMemory { limit, used })
    };
    groups(membership, root).iter().filter_map(memory_of).min_by_key(|group| group.limit)
}

/// `machine_swap` is the free swap space of the machine.
fn headroom_in_groups(membership: &str, root: &Path, machine_swap: u64) -> Option<Headroom> {
    let groups = groups(membership, root);
    let limited = groups.iter().filter_map(|group| {
        let limit = group.limit(None)?;
        Some(Headroom { free: limit.saturating_sub(group.allocated()), limit })
    });
    let mut headroom = limited.min_by_key(|headroom| headroom.free)?;

    if machine_swap > 0 {
        let swap = groups.iter().filter_map(Group::free_swap).fold(machine_swap, u64::min);
        headroom.free = groups.iter().filter_map(Group::free_with_swap).fold(headroom.free + swap, u64::min);
    }
    Some(headroom)
}

fn read(path: &Path) -> String {
    std::fs::read_to_string(path).unwrap_or_default()
}

/// The number after `name`, in a file with a name and a number on each line.
pub fn field(text: &str, name: &str) -> Option<f64> {
    let mut words =
        text.lines().find(|line| line.split_whitespace().next() == Some(name))?.split_whitespace();
    words.nth(1)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queries_take_a_quarter_of_the_memory_and_a_gibibyte_at_most() {
        assert_eq!([None, Some(2 << 30), Some(64 << 30)].map(query_share), [1 << 30, 1 << 29, 1 << 30]);
    }

    #[test]
    fn the_strictest_limit_counts_in_both_versions_of_control_groups() {
        let root = tempfile::tempdir().unwrap();
        for (file, text) in [
            ("pod/memory.max", "1000\n"),
            ("pod/memory.current", "700\n"),
            (
                "pod/memory.stat",
                "anon 400\nshmem 50\ninactive_file 50\nactive_file 130\nslab_reclaimable 20\n",
            ),
            ("pod/node/memory.max", "2000\n"),
            ("pod/no-swap/memory.swap.max", "0\n"),
            ("pod/no-swap/memory.swap.current", "0\n"),
            ("pod/some-swap/memory.swap.max", "30\n"),
            ("pod/some-swap/memory.swap.current", "10\n"),
            ("pod/any-swap/memory.swap.max", "max\n"),
            ("pod/any-swap/memory.swap.current", "10\n"),
            ("memory/swap/memory.limit_in_bytes", "1000\n"),
            ("memory/swap/memory.memsw.limit_in_bytes", "1050\n"),
            ("memory/swap/memory.stat", "total_rss 400\ntotal_swap 20\n"),
            ("free/memory.max", "max\n"),
            ("free/memory.high", "max\n"),
            ("slowed/memory.max", "900\n"),
            ("slowed/memory.high", "800\n"),
            ("slowed/memory.current", "100\n"),
            ("memory/task/memory.limit_in_bytes", "9223372036854771712\n"),
            ("memory/task/memory.usage_in_bytes", "50\n"),
            ("memory/task/memory.stat", "hierarchical_memory_limit 700\n"),
            ("memory/memory.limit_in_bytes", "9223372036854771712\n"),
            ("memory/pod/memory.limit_in_bytes", "3000\n"),
            ("memory/pod/memory.usage_in_bytes", "900\n"),
            (
                "memory/pod/memory.stat",
                "inactive_file 1\ntotal_inactive_file 100\ntotal_active_file 200\ntotal_rss 500\n",
            ),
        ] {
            let file = root.path().join(file);
            std::fs::create_dir_all(file.parent().unwrap()).unwrap();
            std::fs::write(file, text).unwrap();
        }

        for (membership, expected) in [
            ("0::/pod/node\n", Some((1000, 500))),
            ("0::/free\n", None),
            ("0::/slowed\n", Some((800, 100))),
            ("4:memory:/task\n", Some((700, 50))),
            ("5:cpu:/other\n4:memory:/pod/on-the-host\n0::/\n", Some((3000, 600))),
            ("4:memory:/\n", None),
            ("", None),
        ] {
            let expected = expected.map(|(limit, used)| GroupMemory { limit, used: Some(used) });
            assert_eq!(strictest_group(membership, root.path()), expected, "{membership}");
        }

        for (membership, machine_swap, expected) in [
            ("0::/pod/node\n", 0, Some((550, 1000))),
            ("0::/slowed\n", 0, Some((900, 900))),
            ("0::/free\n", 100, None),
            ("0::/pod/node\n", 100, Some((650, 1000))),
            ("0::/pod/no-swap\n", 100, Some((550, 1000))),
            ("0::/pod/some-swap\n", 100, Some((570, 1000))),
            ("0::/pod/any-swap\n", 100, Some((650, 1000))),
            ("4:memory:/pod/on-the-host\n", 0, Some((2500, 3000))),
            ("4:memory:/pod/on-the-host\n", 100, Some((2600, 3000))),
            ("4:memory:/swap\n", 100, Some((630, 1000))),
            ("4:memory:/swap\n", 10, Some((610, 1000))),
        ] {
            let expected = expected.map(|(free, limit)| Headroom { free, limit });
            assert_eq!(headroom_in_groups(membership, root.path(), machine_swap), expected, "{membership}");
        }
    }
}
