//! `starling.json`: the user's settings for a text model.

use std::collections::BTreeMap;

use serde::Deserialize;

use super::prompts::PromptsConfig;
use super::task::TextTask;

/// The file may lie in the folder from the beginning; `starling model push` writes it from its flags.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct TextSettings {
    pub task: Option<TextTask>,
    /// Replaces the folder's own limit on the tokens of a text.
    pub max_tokens: Option<usize>,
    pub pooling: Option<String>,
    /// Whether vectors get the length 1, if the folder has no `modules.json`. Without it they do.
    pub normalize: Option<bool>,
    prompts: Option<BTreeMap<String, Option<String>>>,
    default_prompt_name: Option<String>,
    /// See [`crate::gpu::gpu_options`].
    #[serde(rename = "gpu_options")]
    _gpu_options: Option<serde::de::IgnoredAny>,
    /// See [`crate::output_map`].
    #[serde(rename = "output_map")]
    _output_map: Option<serde::de::IgnoredAny>,
    /// See [`crate::output_classes`].
    #[serde(rename = "classes")]
    _classes: Option<serde::de::IgnoredAny>,
}

impl TextSettings {
    pub(super) fn prompts(&self) -> PromptsConfig {
        PromptsConfig { prompts: self.prompts.clone(), default_prompt_name: self.default_prompt_name.clone() }
    }
}
