//! Detects changes to a stream's Kafka properties, and to the certificates and keys that they name.

use std::path::{Path, PathBuf};

use super::stream::properties;

pub struct CredentialFiles {
    properties: Option<PathBuf>,
    /// The properties and the files that they name, as first read. `None` if they could not be read.
    contents: Option<Vec<Vec<u8>>>,
    has_warned: bool,
}

impl CredentialFiles {
    /// Call this before the files are used, so that no change is missed.
    pub fn new(properties: Option<&Path>) -> Self {
        Self {
            properties: properties.map(Path::to_owned),
            contents: read(properties).ok(),
            has_warned: false,
        }
    }

    /// Invalid properties do not count as a change: the stream keeps its current ones.
    pub fn have_changed(&mut self) -> bool {
        let now = read(self.properties.as_deref());
        if let (Err(reason), false) = (&now, self.has_warned) {
            crate::log(&format!("the stream keeps its earlier Kafka properties: {reason}"));
        }
        self.has_warned = now.is_err();
        now.is_ok_and(|now| Some(now) != self.contents)
    }
}

fn read(file: Option<&Path>) -> Result<Vec<Vec<u8>>, crate::ScoringError> {
    let content = |(name, value): (String, String)| {
        // `ssl.ca.location` may also be a folder, or the word `probe`.
        let named = name.ends_with(".location").then(|| std::fs::read(&value).unwrap_or_default());
        [name.into_bytes(), value.into_bytes()].into_iter().chain(named)
    };
    Ok(properties(file)?.into_iter().flat_map(content).collect())
}
