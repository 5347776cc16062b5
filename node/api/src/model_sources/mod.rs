//! The parts of the [sources](starling_control::sources) of models that need this crate: buckets and archives.

mod archive;
#[cfg(feature = "tables")]
pub mod buckets;

use std::sync::Arc;

use starling_control::sources::{Buckets, ResolvedSource, SourceConfig};
use starling_proto::admin::Origin;

pub use archive::unpack_compressed;

/// Takes addresses and credentials from environment variables.
pub fn config() -> SourceConfig {
    SourceConfig::new(SourceConfig::environment(), buckets())
}

/// `has_additions` says whether the version gets options or samples besides the files of its source.
pub fn origin(source: &ResolvedSource, has_additions: bool) -> Origin {
    Origin {
        source: source.source.clone(),
        run: source.run.clone().unwrap_or_default(),
        fingerprint: source.version_fingerprint(has_additions),
    }
}

/// Returns the reader for buckets.
#[cfg(feature = "tables")]
pub fn buckets() -> Option<Arc<dyn Buckets>> {
    Some(Arc::new(buckets::BucketReader::default()))
}

/// Returns nothing, because this build lacks the crate that reads buckets.
#[cfg(not(feature = "tables"))]
pub fn buckets() -> Option<Arc<dyn Buckets>> {
    None
}
