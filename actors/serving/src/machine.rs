//! Measures how busy this node's machine is, from files of Linux. If a container may use only a part of the
//! machine, measures how busy that part is.

mod cores;
pub mod load;
mod processes;
pub mod version_usage;

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use procfs::{FromReadSI, KernelStats};
use rustix::process::{Resource, getrlimit};
use starling_engine::process::memory::{CONTROL_GROUPS, GroupMemory, field, group_memory};
use starling_engine::process::process_groups::TICKS_PER_SECOND;
use starling_proto::peer::NodeReport;
use starling_timing::unix_micros;

use crate::placement::memory_pressure::MemoryPressure;

/// Time over which the use of the processors is measured.
const CPU_WINDOW: Duration = Duration::from_mins(1);

/// Keeps earlier measurements, because the use of the processors is the difference between two of them.
#[derive(Debug, Default)]
struct Machine {
    /// The time of each measurement, with the cumulative busy CPU seconds.
    marks: VecDeque<(Instant, f64)>,
}

/// Total processor time at one moment.
#[derive(Debug, Clone, Copy, PartialEq)]
struct Cpu {
    busy_seconds: f64,
    processors: f64,
}

impl Machine {
    /// Returns the use of the processors over the last minute, and that of the memory without cached files,
    /// which the kernel can drop. Both are shares from 0 to 1. Reads a few small files of the kernel.
    fn measure_usage(&mut self, now: Instant) -> (Option<f64>, Option<f64>) {
        let read = |path: &Path| std::fs::read_to_string(path).unwrap_or_default();
        let machine = total_cpu(&read(Path::new("/proc/stat")));
        // A quota above the machine's processors is never reached.
        let cpu = cores::limited_cpu(&read(Path::new("/proc/self/cgroup")), Path::new(CONTROL_GROUPS))
            .filter(|group| machine.is_none_or(|machine| group.processors <= machine.processors))
            .or(machine);
        let memory = group_memory()
            .and_then(limited_memory)
            .or_else(|| total_memory(&read(Path::new("/proc/meminfo"))));
        (cpu.and_then(|cpu| self.share(now, cpu)), memory)
    }

    /// Stores a measurement, and returns the use of the processors since the oldest measurement.
    fn share(&mut self, now: Instant, cpu: Cpu) -> Option<f64> {
        while self.marks.front().is_some_and(|(at, _)| now.saturating_duration_since(*at) > CPU_WINDOW) {
            self.marks.pop_front();
        }
        self.marks.push_back((now, cpu.busy_seconds));
        let (at, before) = self.marks.front()?;
        let available_seconds = now.saturating_duration_since(*at).as_secs_f64() * cpu.processors;
        (available_seconds > 0.0).then(|| ((cpu.busy_seconds - before) / available_seconds).clamp(0.0, 1.0))
    }
}

/// Returns the function that adds this machine to the node's report. The report covers only the disk that holds
/// `data_dir`.
pub(crate) fn section(
    data_dir: PathBuf,
    pressure: Arc<MemoryPressure>,
) -> impl Fn(&mut NodeReport) + Send + Sync + 'static {
    let machine = Mutex::new(Machine::default());
    move |report: &mut NodeReport| {
        let section = report.machine.get_or_insert_default();
        (section.cpu, section.memory) = machine.lock().measure_usage(Instant::now());
        section.disk_free = disk_free(&data_dir);
        section.open_files = open_files();
        pressure.report(section, Instant::now().into());
        section.unix_us = unix_micros();
    }
}

/// Adds how far the clock of the node that sent this report is ahead of the clock here. Must be called when
/// the report arrives.
pub(crate) fn compare_clocks(report: &mut NodeReport) {
    if let Some(machine) = &mut report.machine {
        let ahead = i128::from(machine.unix_us) - i128::from(unix_micros());
        machine.clock_ahead_us = i64::try_from(ahead).unwrap_or(i64::MAX);
    }
}

/// Free share of the disk's blocks or inodes, whichever is lower, without those reserved for root.
fn disk_free(folder: &Path) -> Option<f64> {
    // Tests that expect a clean status must not depend on how full the machine's disk is.
    if let Ok(share) = std::env::var("STARLING_TEST_DISK_FREE") {
        return share.parse().ok();
    }
    let disk = rustix::fs::statvfs(folder).ok()?;
    // A file system without a limit on inodes reports a total of 0.
    let inodes = if disk.f_files > 0 { disk.f_favail as f64 / disk.f_files as f64 } else { 1.0 };
    (disk.f_blocks > 0).then(|| (disk.f_bavail as f64 / disk.f_blocks as f64).min(inodes))
}

/// Open files and connections of this process, as a share of its limit.
fn open_files() -> Option<f64> {
    let folder = Path::new("/proc/self/fd");
    let open = match std::fs::metadata(folder).ok()?.len() {
        // Before Linux 6.2 the size of the folder was not the number of its entries.
        0 => std::fs::read_dir(folder).ok()?.count() as u64,
        open => open,
    };
    let limit = getrlimit(Resource::Nofile).current.filter(|limit| *limit > 0)?;
    Some(open as f64 / limit as f64)
}

fn total_cpu(stat: &str) -> Option<Cpu> {
    let KernelStats { total, cpu_time, .. } =
        KernelStats::from_read(stat.as_bytes(), procfs::current_system_info()).ok()?;
    // `user` includes the time of guests.
    let others: u64 = [total.irq, total.softirq, total.steal].into_iter().flatten().sum();
    let busy_seconds = (total.user + total.nice + total.system + others) as f64 / TICKS_PER_SECOND;
    (!cpu_time.is_empty()).then_some(Cpu { busy_seconds, processors: cpu_time.len() as f64 })
}

fn limited_memory(group: GroupMemory) -> Option<f64> {
    Some((group.used? as f64 / group.limit as f64).min(1.0))
}

fn total_memory(info: &str) -> Option<f64> {
    let total = field(info, "MemTotal:")?;
    let available = field(info, "MemAvailable:")?;
    (total > 0.0).then(|| (1.0 - available / total).clamp(0.0, 1.0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_container_uses_its_own_limits_and_otherwise_those_of_the_machine() {
        let machine = "cpu  100 0 50 900 50 0 25 25 7 0\ncpu0 1 2 3 4\ncpu1 1 2 3 4\nintr 7\n\
                       ctxt 1\nbtime 1\nprocesses 1\n";
        assert_eq!(total_cpu(machine), Some(Cpu { busy_seconds: 2.0, processors: 2.0 }));
        assert_eq!(limited_memory(GroupMemory { limit: 1000, used: Some(500) }), Some(0.5));
        assert_eq!(total_memory("MemTotal:  8000 kB\nMemFree: 1 kB\nMemAvailable:  2000 kB\n"), Some(0.75));
        assert_eq!((total_cpu(""), total_memory("")), (None, None));
    }

    #[test]
    fn the_share_is_that_of_the_last_minute() {
        let mut machine = Machine::default();
        let started = Instant::now();
        let mut measure_usage = |seconds: u64, busy_seconds: f64| {
            machine.share(started + Duration::from_secs(seconds), Cpu { busy_seconds, processors: 2.0 })
        };
        assert_eq!(measure_usage(0, 100.0), None);
        assert_eq!(measure_usage(10, 105.0), Some(0.25));
        assert_eq!(measure_usage(60, 120.0), Some(20.0 / 120.0));
        assert_eq!(measure_usage(70, 220.0), Some(115.0 / 120.0));
        assert_eq!(measure_usage(200, 220.0), None);
    }

    #[test]
    fn each_open_file_takes_one_of_those_that_the_limit_allows() {
        let limit = getrlimit(Resource::Nofile).current.unwrap() as f64;
        let files: Vec<_> = (0..100).map(|_| std::fs::File::open("/dev/null").unwrap()).collect();
        let open = open_files().unwrap() * limit;
        assert!(open >= files.len() as f64 && open <= limit, "{open} of {limit}");
    }

    #[test]
    fn this_machine_has_memory_in_use() {
        let (_, memory) = Machine::default().measure_usage(Instant::now());
        assert!(memory.is_some_and(|memory| memory > 0.0 && memory <= 1.0), "{memory:?}");
    }
}
