//! Where the artifact of a version came from.

use serde::{Serialize, Serializer};

use super::super::{FeatureLevel, Rejection};
use crate::codec::{Decode, Encode};

/// Feature level from which versions can have an origin.
pub const ORIGINS_SINCE: FeatureLevel = FeatureLevel::new(11);
/// Feature level from which a source may end with a fingerprint, which identifies the model there. Older nodes would
/// show the fingerprint as part of the address.
pub const FINGERPRINTS_SINCE: FeatureLevel = FeatureLevel::new(13);
const FINGERPRINT_MARK: &str = "#fingerprint=";
/// Longest text of an origin.
const TEXT_BYTES_MAX: usize = 2 << 10;

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode, Serialize)]
pub struct Origin {
    /// Location outside of the cluster, such as `mlflow:churn/2`. It may end with a fingerprint, so that the
    /// storage format is that of earlier releases. [`Self::address`] and [`Self::fingerprint`] return the two
    /// parts.
    #[serde(serialize_with = "serialize_address")]
    pub source: String,
    /// Run that has trained the model, if the source knows it.
    pub run: Option<String>,
}

impl Origin {
    /// An empty fingerprint is left out.
    pub fn new(address: &str, run: Option<String>, fingerprint: &str) -> Self {
        let mark = if fingerprint.is_empty() { "" } else { FINGERPRINT_MARK };
        Self { source: format!("{address}{mark}{fingerprint}"), run }
    }

    pub fn address(&self) -> &str {
        split(&self.source).0
    }

    /// Identifies the model at its source. It is empty for versions of earlier releases.
    pub fn fingerprint(&self) -> &str {
        split(&self.source).1
    }
}

/// Returns the address and the fingerprint.
fn split(source: &str) -> (&str, &str) {
    source.rsplit_once(FINGERPRINT_MARK).unwrap_or((source, ""))
}

fn serialize_address<S: Serializer>(source: &str, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(split(source).0)
}

pub(super) fn require_small_origin(origin: &Origin) -> Result<(), Rejection> {
    let longest = origin.source.len().max(origin.run.as_ref().map_or(0, String::len));
    if longest > TEXT_BYTES_MAX {
        let what = "the number of bytes in the source or run of a version".to_owned();
        return Err(Rejection::LimitReached { what, limit: TEXT_BYTES_MAX as u64 });
    }
    Ok(())
}
