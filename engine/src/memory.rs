//! Reads from the files of Linux how much memory a process takes, and how much it may take.

use std::path::{Path, PathBuf};

use rustix::process::Pid;

pub const CONTROL_GROUPS: &str = "/sys/fs/cgroup";

/// Memory that this process may use: the limit of its control groups, or else the whole memory of the
/// machine. `None` if the kernel does not say.
pub fn memory_bytes() -> Option<u64> {
    let read = |path: &Path| std::fs::read_to_string(path).unwrap_or_default();
    let group = control_group(&read(Path::new("/proc/self/cgroup")));
    let limits: Vec<String> = group
        .ancestors()
        .take_while(|group| group.starts_with(CONTROL_GROUPS))
        .map(|group| read(&group.join("memory.max")))
        .collect();
    smallest_memory(&limits, &read(Path::new("/proc/meminfo")))
}

/// Memory that a process takes; `None` if there is none of this number.
pub fn resident_bytes(process: Pid) -> Option<u64> {
    let status = std::fs::read_to_string(format!("/proc/{}/status", process.as_raw_pid())).ok()?;
    field(&status, "VmRSS:").map(|kibibytes| kibibytes as u64 * 1024)
}

/// A group without a limit has the text `max`.
fn smallest_memory(limits: &[String], info: &str) -> Option<u64> {
    let whole = field(info, "MemTotal:").map(|kibibytes| kibibytes as u64 * 1024);
    limits.iter().filter_map(|limit| limit.trim().parse().ok()).chain(whole).min()
}

/// Folder with the limits of this process, in version 2 of control groups.
pub fn control_group(of_process: &str) -> PathBuf {
    let path = of_process.lines().find_map(|line| line.strip_prefix("0::/")).unwrap_or_default();
    Path::new(CONTROL_GROUPS).join(path)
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
    fn memory_is_what_the_strictest_of_all_groups_allows_or_the_machine_has() {
        let machine = "MemTotal:  4194304 kB\nMemFree: 1 kB\n";
        for (limits, bytes) in [
            (&["max\n", "2147483648\n", ""][..], Some(2 << 30)),
            (&["2147483648\n", "1073741824\n"], Some(1 << 30)),
            (&["max\n"], Some(4 << 30)),
            (&["99999999999999\n"], Some(4 << 30)),
        ] {
            let limits: Vec<String> = limits.iter().map(|limit| (*limit).to_owned()).collect();
            assert_eq!(smallest_memory(&limits, machine), bytes, "{limits:?}");
        }
        assert_eq!(smallest_memory(&[], ""), None);
    }
}
