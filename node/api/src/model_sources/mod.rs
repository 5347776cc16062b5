//! Helpers for models fetched from [sources](starling_control::sources): records their origin, and unpacks
//! archives.

mod archive;

use starling_control::sources::ResolvedSource;
use starling_proto::admin::Origin;

pub use archive::unpack_compressed;

/// `has_additions` indicates whether the version gets options or samples besides the files of its source.
pub fn origin(source: &ResolvedSource, has_additions: bool) -> Origin {
    Origin {
        source: source.source.clone(),
        run: source.run.clone().unwrap_or_default(),
        fingerprint: source.version_fingerprint(has_additions),
    }
}
