//! Counts the cores that this process may use, by its CPU affinity and the quotas of its control groups.

use std::path::{Path, PathBuf};

use procfs::{FromRead, ProcessCGroups};
use rustix::process::getpid;
use rustix::thread::sched_getaffinity;

use super::{CONTROL_GROUPS, Cpu, field};

/// The CPU limit of a control group.
struct Quota {
    cores: f64,
    usage: UsageFile,
}

/// The file with the CPU time of a control group, in each version of control groups.
enum UsageFile {
    Version1(PathBuf),
    Version2(PathBuf),
}

/// The result has a fraction if a quota has one. The standard library would round a limit of 1.9 cores down to 1.
pub(super) fn usable_cores() -> f64 {
    // The calling thread may be pinned to fewer cores than the main thread.
    let allowed = sched_getaffinity(Some(getpid())).map_or(1, |cores| cores.count().max(1));
    let quota = smallest_quota(&read(Path::new("/proc/self/cgroup")), Path::new(CONTROL_GROUPS));
    quota.map_or(f64::INFINITY, |quota| quota.cores).min(f64::from(allowed))
}

/// The limit and the CPU time of the group with the strictest quota; `None` if no group has a quota.
pub(super) fn limited_cpu(membership: &str, root: &Path) -> Option<Cpu> {
    let quota = smallest_quota(membership, root)?;
    let busy_seconds = match &quota.usage {
        UsageFile::Version1(file) => read(file).trim().parse::<f64>().ok()? / 1e9,
        UsageFile::Version2(file) => field(&read(file), "usage_usec")? / 1e6,
    };
    Some(Cpu { busy_seconds, processors: quota.cores })
}

/// The strictest CPU quota of the groups in `membership` and their parents. A container may see its own
/// group as `root` although `membership` has the path on the host, so folders that are missing are skipped.
fn smallest_quota(membership: &str, root: &Path) -> Option<Quota> {
    let mut quotas = Vec::new();
    for member in ProcessCGroups::from_read(membership.as_bytes()).into_iter().flatten() {
        let groups = Path::new(member.pathname.trim_start_matches('/')).ancestors();
        if member.controllers.is_empty() {
            quotas.extend(groups.filter_map(|group| quota_v2(&root.join(group))));
        } else if member.controllers.iter().any(|controller| controller == "cpu") {
            quotas.extend(groups.filter_map(|group| quota_v1(root, group)));
        }
    }
    quotas.into_iter().min_by(|left, right| left.cores.total_cmp(&right.cores))
}

fn quota_v2(folder: &Path) -> Option<Quota> {
    let limit = read(&folder.join("cpu.max"));
    let (quota, period) = limit.split_once(' ')?;
    Some(Quota { cores: in_cores(quota, period)?, usage: UsageFile::Version2(folder.join("cpu.stat")) })
}

fn quota_v1(root: &Path, group: &Path) -> Option<Quota> {
    let folder = root.join("cpu").join(group);
    let cores = in_cores(&read(&folder.join("cpu.cfs_quota_us")), &read(&folder.join("cpu.cfs_period_us")))?;
    let usage = UsageFile::Version1(root.join("cpuacct").join(group).join("cpuacct.usage"));
    Some(Quota { cores, usage })
}

/// A group without a limit has the quota `max` or `-1`.
fn in_cores(quota: &str, period: &str) -> Option<f64> {
    let quota: f64 = quota.trim().parse().ok()?;
    let period: f64 = period.trim().parse().ok()?;
    (quota > 0.0 && period > 0.0).then(|| quota / period)
}

fn read(path: &Path) -> String {
    std::fs::read_to_string(path).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_strictest_quota_counts_in_both_versions_of_control_groups() {
        let root = tempfile::tempdir().unwrap();
        for (file, text) in [
            ("pods/cpu.max", "150000 100000\n"),
            ("pods/cpu.stat", "usage_usec 2500000\nuser_usec 1\n"),
            ("cpuacct/cpuacct.usage", "4000000000\n"),
            ("pods/starling/cpu.max", "max 100000\n"),
            ("pods/small/cpu.max", "50000 100000\n"),
            ("cpu/cpu.cfs_quota_us", "250000\n"),
            ("cpu/cpu.cfs_period_us", "100000\n"),
            ("cpu/free/cpu.cfs_quota_us", "-1\n"),
            ("cpu/free/cpu.cfs_period_us", "100000\n"),
        ] {
            let file = root.path().join(file);
            std::fs::create_dir_all(file.parent().unwrap()).unwrap();
            std::fs::write(file, text).unwrap();
        }

        for (membership, cores) in [
            ("0::/pods/starling\n", Some(1.5)),
            ("0::/pods/small\n", Some(0.5)),
            ("0::/\n", None),
            ("3:cpuset:/\n2:cpu,cpuacct:/free\n0::/\n", Some(2.5)),
            ("2:cpu,cpuacct:/docker/only-on-the-host\n", Some(2.5)),
            ("3:cpuset:/\n", None),
        ] {
            let quota = smallest_quota(membership, root.path());
            assert_eq!(quota.map(|quota| quota.cores), cores, "{membership}");
        }

        for (membership, cpu) in [
            ("0::/pods/starling\n", Some(Cpu { busy_seconds: 2.5, processors: 1.5 })),
            ("2:cpu,cpuacct:/docker/only-on-the-host\n", Some(Cpu { busy_seconds: 4.0, processors: 2.5 })),
            ("0::/\n", None),
        ] {
            assert_eq!(limited_cpu(membership, root.path()), cpu, "{membership}");
        }
    }
}
