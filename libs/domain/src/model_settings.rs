//! The settings that users write as fields of a model, and that are stored as resources with the model's name.

use crate::handover::LOGGING_KIND;

/// A field of a model's manifest that is stored as a resource.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ModelSetting {
    /// The name of the field, under which users see the resource.
    pub field: &'static str,
    /// The kind of the stored resource.
    pub kind: &'static str,
    /// The key of the resource's `spec` that holds the field's value. `None` if the value is the entire `spec`.
    pub wrapper: Option<&'static str>,
}

/// Its resource also lists the versions of the manifest, which are exempt from deletion.
pub const KEEP_VERSIONS: ModelSetting = ModelSetting::new("keepVersions", "VersionRetention", Some("keep"));

pub const MODEL_SETTINGS: [ModelSetting; 10] = [
    ModelSetting::new("capture", LOGGING_KIND, None),
    ModelSetting::new("explanations", "Factors", None),
    ModelSetting::new("quality", "Quality", None),
    ModelSetting::new("passThrough", "PassThrough", Some("fields")),
    ModelSetting::new("inputs", "Inputs", None),
    ModelSetting::new("rank", "Ranking", None),
    ModelSetting::new("envelope", "Envelope", None),
    ModelSetting::new("env", "Env", None),
    ModelSetting::new("mlserver", "MlServer", None),
    KEEP_VERSIONS,
];

impl ModelSetting {
    const fn new(field: &'static str, kind: &'static str, wrapper: Option<&'static str>) -> Self {
        Self { field, kind, wrapper }
    }

    pub fn from_kind(kind: &str) -> Option<Self> {
        MODEL_SETTINGS.into_iter().find(|setting| setting.kind == kind)
    }
}

/// The name of a kind for users: its field in a model's manifest, or else the kind in lower case.
pub fn kind_label(kind: &str) -> String {
    ModelSetting::from_kind(kind)
        .map_or_else(|| kind.to_ascii_lowercase(), |setting| setting.field.to_owned())
}
