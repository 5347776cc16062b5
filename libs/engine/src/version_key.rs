use starling_domain::{ModelName, Ordinal};

/// Identifies a version by the name of its model and its ordinal (its sequence number in that model).
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct VersionKey {
    pub model: ModelName,
    pub ordinal: Ordinal,
}
