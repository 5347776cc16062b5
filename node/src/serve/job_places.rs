//! Warns at the start about job folders that can be read but not written to, because of a systemd unit or a
//! mount. A run would notice it only after scoring.

use std::io;
use std::path::Path;

/// Blocks for as long as a file system does not respond.
pub(super) fn check(places: &[String]) {
    for (place, error) in not_writable(places) {
        tracing::info!(
            place,
            %error,
            "jobs cannot write into this folder; under systemd, ReadWritePaths= of the unit allows it"
        );
    }
}

fn not_writable(places: &[String]) -> impl Iterator<Item = (&str, io::Error)> {
    let folders = places.iter().map(String::as_str).filter(|place| Path::new(place).is_absolute());
    folders.filter_map(|place| tempfile::tempfile_in(place).err().map(|error| (place, error)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn folders_are_tried_and_buckets_are_not() {
        let folder = tempfile::tempdir().unwrap();
        let places = [folder.path().display().to_string(), "/proc/self".into(), "s3://lake".into()];
        let found: Vec<&str> = not_writable(&places).map(|(place, _)| place).collect();
        assert_eq!(found, ["/proc/self"]);
    }
}
