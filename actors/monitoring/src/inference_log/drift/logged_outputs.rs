//! Describes the outputs and time inputs of a model's versions for drift detection.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use starling_domain::State;
use starling_domain::models::OutputClasses;

use crate::inference_log::cases::redacted_names;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LoggedOutputs {
    /// Class names by version label and output name. Outputs without named classes are left out.
    classes: BTreeMap<String, BTreeMap<String, Vec<String>>>,
    /// The field names that the inference log drops or hashes.
    pub redacted: Vec<String>,
    /// The time inputs, each with its zone in the newest version that takes it.
    #[serde(default)]
    pub time_inputs: BTreeMap<String, Option<String>>,
}

impl LoggedOutputs {
    pub fn new(redacted: Vec<String>) -> Self {
        Self { redacted, ..Self::default() }
    }

    pub fn from_state(state: &State, model: &str) -> Self {
        let mut outputs = Self::new(redacted_names(state, model));
        for version in state.models.get(model).into_iter().flat_map(|model| model.versions.values()) {
            outputs.add_version(version.label.as_str(), version.classes.as_deref().unwrap_or_default());
            outputs.time_inputs.extend(version.input_forms.times.clone());
        }
        outputs
    }

    /// Adds the class names of a version. If an output selects one element, only that element's class is added.
    pub fn add_version(&mut self, label: &str, outputs: &[OutputClasses]) {
        let by_output = self.classes.entry(label.to_owned()).or_default();
        for output in outputs {
            let classes = output
                .pick
                .as_ref()
                .map_or_else(|| output.classes.clone(), |pick| Vec::from_iter(pick.class.clone()));
            if !classes.is_empty() {
                by_output.insert(output.output.clone(), classes);
            }
        }
    }

    pub fn has_classes(&self) -> bool {
        self.classes.values().any(|by_output| !by_output.is_empty())
    }

    /// The versions that have the same class names as version `label`, or no class names at all. The result is empty
    /// if version `label` itself has no class names.
    pub fn versions_like(&self, label: &str) -> Vec<String> {
        let Some(own) = self.classes.get(label).filter(|own| !own.is_empty()) else { return Vec::new() };
        self.classes
            .iter()
            .filter(|(_, classes)| classes.is_empty() || *classes == own)
            .map(|(label, _)| label.clone())
            .collect()
    }
}
