//! Configures access to model sources. The feature `tables` ends at this crate, so that builds with and
//! without it share all crates below.

use std::sync::Arc;

use starling_control::sources::{Buckets, SourceConfig};

/// Takes addresses and credentials from environment variables.
pub(crate) fn from_environment() -> SourceConfig {
    SourceConfig::new(SourceConfig::environment(), buckets())
}

/// Returns the reader for buckets.
#[cfg(feature = "tables")]
pub fn buckets() -> Option<Arc<dyn Buckets>> {
    Some(Arc::new(crate::bucket_reader::BucketReader::default()))
}

/// Returns nothing, because this build lacks the crate that reads buckets.
#[cfg(not(feature = "tables"))]
pub fn buckets() -> Option<Arc<dyn Buckets>> {
    None
}
