//! Warns at the start about job folders that can be read but not written to, because of a systemd unit or a
//! mount. A run would notice it only after scoring.

use std::io;
use std::path::Path;

/// Blocks for as long as a file system does not respond.
pub(super) fn check(locations: &[String]) {
    for (location, error) in not_writable(locations) {
        tracing::info!(
            place = location,
            %error,
            "jobs cannot write into this folder; under systemd, ReadWritePaths= of the unit allows it"
        );
    }
}

fn not_writable(locations: &[String]) -> impl Iterator<Item = (&str, io::Error)> {
    let folders = locations.iter().map(String::as_str).filter(|location| Path::new(location).is_absolute());
    folders.filter_map(|location| tempfile::tempfile_in(location).err().map(|error| (location, error)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn folders_are_tried_and_buckets_are_not() {
        let folder = tempfile::tempdir().unwrap();
        let locations = [folder.path().display().to_string(), "/proc/self".into(), "s3://lake".into()];
        let found: Vec<&str> = not_writable(&locations).map(|(location, _)| location).collect();
        assert_eq!(found, ["/proc/self"]);
    }
}
