//! Keeps part of the disk free for the Raft log, the event history and snapshots, which a node needs to start.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use rustix::fs::{FallocateFlags, fallocate, statvfs};
use rustix::io::Errno;

const MEBIBYTE: u64 = 1 << 20;
/// The log grows by 8 MiB at a time.
const KEPT_FREE_MIN_BYTES: u64 = 24 * MEBIBYTE;
const KEPT_FREE_MAX_BYTES: u64 = 1024 * MEBIBYTE;
/// With less free space than this a node may fail to start.
const NEEDED_TO_START_BYTES: u64 = 16 * MEBIBYTE;

/// The disk is too full for an artifact, or for feedback.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "the disk of {folder} is full: {free} are free and {needed} are needed, {kept} of them for the log, the history and snapshots; free space or enlarge the disk; the usual causes are the inference log (`capture.retention`), Python environments and old versions (`starling model delete`)",
    folder = folder.display(), free = describe(*free_bytes), needed = describe(*needed_bytes), kept = describe(*kept_free_bytes)
)]
pub struct DiskFull {
    /// Folder for which space was needed.
    pub folder: PathBuf,
    /// Free space of its disk.
    pub free_bytes: u64,
    /// Space that would have to be free, including `kept_free_bytes`.
    pub needed_bytes: u64,
    /// Space that is reserved for the log, the history and snapshots.
    pub kept_free_bytes: u64,
}

/// A twentieth of the disk within the limits above, but never more than a third of the disk.
fn kept_free_bytes(disk_bytes: u64) -> u64 {
    (disk_bytes / 20).clamp(KEPT_FREE_MIN_BYTES, KEPT_FREE_MAX_BYTES).min(disk_bytes / 3)
}

/// The reserve of the disk on which this folder is, or will be made.
pub fn reserve_of(folder: &Path) -> u64 {
    let disk = folder.ancestors().find_map(|folder| statvfs(folder).ok());
    disk.map_or(0, |disk| kept_free_bytes(disk.f_blocks.saturating_mul(disk.f_frsize)))
}

/// Checks whether `bytes` more may be used in this folder, for data that the node can do without.
pub fn check_space(folder: &Path, bytes: u64) -> io::Result<Result<(), DiskFull>> {
    let disk = statvfs(folder)?;
    let kept_free_bytes = kept_free_bytes(disk.f_blocks.saturating_mul(disk.f_frsize));
    let free_bytes = disk.f_bavail.saturating_mul(disk.f_frsize);
    let needed_bytes = bytes.saturating_add(kept_free_bytes);
    if free_bytes >= needed_bytes {
        return Ok(Ok(()));
    }
    Ok(Err(DiskFull { folder: folder.to_owned(), free_bytes, needed_bytes, kept_free_bytes }))
}

/// The free space beyond the reserve, on the disk with this folder.
pub fn spare_bytes(folder: &Path) -> io::Result<u64> {
    let disk = statvfs(folder)?;
    let reserve = kept_free_bytes(disk.f_blocks.saturating_mul(disk.f_frsize));
    Ok(disk.f_bavail.saturating_mul(disk.f_frsize).saturating_sub(reserve))
}

/// Whether the disk may be too full to open the log.
pub fn is_too_full_to_start(folder: &Path) -> io::Result<bool> {
    let disk = statvfs(folder)?;
    Ok(disk.f_bavail.saturating_mul(disk.f_frsize) < NEEDED_TO_START_BYTES)
}

/// Reserves blocks of the disk for a file, so that no other file gets them. If the file system cannot do
/// that, blocks are taken as they are written.
pub fn allocate(file: &File, bytes: u64) -> io::Result<()> {
    if bytes == 0 {
        return Ok(());
    }
    match rustix::io::retry_on_intr(|| fallocate(file, FallocateFlags::KEEP_SIZE, 0, bytes)) {
        Err(Errno::OPNOTSUPP | Errno::NOSYS) => Ok(()),
        allocated => Ok(allocated?),
    }
}

fn describe(bytes: u64) -> String {
    match bytes / MEBIBYTE {
        0 => format!("{bytes} bytes"),
        mebibytes @ 1..10_240 => format!("{mebibytes} MiB"),
        mebibytes => format!("{} GiB", mebibytes / 1024),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_twentieth_of_the_disk_is_left_and_some_of_the_smallest_and_no_more_than_needed_of_the_largest() {
        const GIBIBYTE: u64 = 1024 * MEBIBYTE;
        for (disk_bytes, kept_bytes) in [
            (0, 0),
            (64 * MEBIBYTE, 22_369_621),
            (200 * MEBIBYTE, 24 * MEBIBYTE),
            (10 * GIBIBYTE, 512 * MEBIBYTE),
            (4096 * GIBIBYTE, GIBIBYTE),
        ] {
            assert_eq!(kept_free_bytes(disk_bytes), kept_bytes, "{disk_bytes}");
        }
    }

    #[test]
    fn a_full_disk_is_named_with_what_is_free_what_is_needed_and_what_to_do() {
        let folder = tempfile::tempdir().unwrap();
        assert_eq!(check_space(folder.path(), 0).unwrap(), Ok(()));
        let refusal = check_space(folder.path(), u64::MAX).unwrap().unwrap_err();
        assert_eq!(refusal.needed_bytes, u64::MAX);

        let refusal = DiskFull {
            folder: "/data/artefacts".into(),
            free_bytes: 23 * MEBIBYTE,
            needed_bytes: 28 * MEBIBYTE,
            kept_free_bytes: 22 * MEBIBYTE,
        };
        assert_eq!(
            refusal.to_string(),
            "the disk of /data/artefacts is full: 23 MiB are free and 28 MiB are needed, 22 MiB of them for the log, the history and snapshots; free space or enlarge the disk; the usual causes are the inference log (`capture.retention`), Python environments and old versions (`starling model delete`)"
        );
    }
}
