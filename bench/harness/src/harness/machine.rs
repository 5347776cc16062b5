//! Describes the machine of a run, and reads the memory and processor time of a process.

use std::time::Duration;

use anyhow::{Context, Result};
use procfs::FromRead;
use procfs::process::Stat;
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};
use starling_bench::figures::Machine;

/// Reads the description of this machine. Works on Linux only.
pub fn read() -> Result<Machine> {
    let cpuinfo = read_file("/proc/cpuinfo")?;
    let processor = field_value(&cpuinfo, "model name").unwrap_or("an unnamed processor").to_owned();
    let meminfo = read_file("/proc/meminfo")?;
    let memory_kib: f64 = field_value(&meminfo, "MemTotal").and_then(first_number).unwrap_or(0.0);
    let load = read_file("/proc/loadavg")?;
    Ok(Machine {
        processor,
        cores: std::thread::available_parallelism()?.get(),
        memory_gib: memory_kib / f64::from(1 << 20),
        kernel: format!("Linux {}", read_file("/proc/sys/kernel/osrelease")?.trim()),
        load_before: first_number(&load).unwrap_or(0.0),
    })
}

/// Cores that this thread may use.
pub fn cores() -> Result<Vec<usize>> {
    let allowed = sched_getaffinity(None)?;
    Ok((0..CpuSet::MAX_CPU).filter(|core| allowed.is_set(*core)).collect())
}

/// Runs `work` on these cores only, including the threads and processes that it starts.
pub fn on_cores<T>(cores: &[usize], work: impl FnOnce() -> Result<T>) -> Result<T> {
    let before = sched_getaffinity(None)?;
    let mut only = CpuSet::new();
    cores.iter().for_each(|core| only.set(*core));
    sched_setaffinity(None, &only)?;
    let outcome = work();
    sched_setaffinity(None, &before)?;
    outcome
}

/// Resident memory of a process in bytes.
pub fn resident_bytes(pid: u32) -> Result<u64> {
    let status = read_file(&format!("/proc/{pid}/status"))?;
    let kib = field_value(&status, "VmRSS").and_then(first_number).context("no VmRSS in its status")?;
    Ok(kib as u64 * 1024)
}

/// Processor time that a process has used, in steps of 10 ms.
pub fn processor_time(pid: u32) -> Result<Duration> {
    let stat = Stat::from_file(format!("/proc/{pid}/stat"))?;
    Ok(Duration::from_secs_f64((stat.utime + stat.stime) as f64 / procfs::ticks_per_second() as f64))
}

/// Finds the value in the first line of the form `key: value`.
fn field_value<'a>(text: &'a str, key: &str) -> Option<&'a str> {
    let matching_value = |line: &'a str| {
        let (name, value) = line.split_once(':')?;
        (name.trim() == key).then(|| value.trim())
    };
    text.lines().find_map(matching_value)
}

fn first_number(text: &str) -> Option<f64> {
    text.split_whitespace().next()?.parse().ok()
}

fn read_file(path: &str) -> Result<String> {
    std::fs::read_to_string(path).with_context(|| format!("cannot read {path}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn work_stays_on_its_cores_with_the_threads_that_it_starts() {
        let all = cores().unwrap();
        let seen = on_cores(&all[..1], || Ok((cores()?, std::thread::spawn(cores).join().unwrap()?)));
        assert_eq!(seen.unwrap(), (all[..1].to_vec(), all[..1].to_vec()));
        assert_eq!(cores().unwrap(), all);
    }

    #[test]
    fn values_are_found_by_their_full_key() {
        let status = "VmRSSomething:\t1 kB\nVmRSS:\t   2048 kB\n";
        assert_eq!(field_value(status, "VmRSS").and_then(first_number), Some(2_048.0));
    }
}
