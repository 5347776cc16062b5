//! `kind: VersionRetention`, which holds the `keepVersions` of a model: the leader deletes older versions that nothing
//! needs. `needs` decides which those are, `audit_checks` spares those with audited predictions, and `controller`
//! deletes the rest.

mod audit_checks;
mod controller;
mod needs;
#[cfg(test)]
mod tests;

use schemars::JsonSchema;
use serde::Deserialize;
use starling_domain::models::VERSIONS_PER_MODEL_MAX;
use starling_domain::{State, VersionLabel};
use starling_resources::signals::{Monitored, Probe, Signal};
use starling_resources::{FieldError, Kind, Subject};

pub(crate) use self::controller::RetentionController;
pub use self::needs::lost_and_required_fields;

/// At least two versions are kept: a new one and the one that it replaces.
const KEEP_MIN: usize = 2;

/// Deletes the old versions of a model. The resource has the name of its model.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct VersionRetention {
    /// Number of newest versions that always stay. Older ones are deleted once nothing needs them.
    pub keep: usize,
    /// Labels of versions that stay too. `starling apply` puts the `versions` of the model's manifest here.
    #[serde(default)]
    pub listed: Vec<String>,
}

impl Monitored for VersionRetention {
    const SIGNALS: &'static [(Signal, Probe)] = &[];
}

impl Kind for VersionRetention {
    const NAME: &'static str = "VersionRetention";
    const PLURAL: &'static str = "versionretentions";

    fn check(&self) -> Result<(), FieldError> {
        // If `keep` were the maximum, a model at that limit would refuse new versions, and none would ever be deleted.
        if !(KEEP_MIN..VERSIONS_PER_MODEL_MAX).contains(&self.keep) {
            let problem =
                format!("is {} and must be from {KEEP_MIN} to {}", self.keep, VERSIONS_PER_MODEL_MAX - 1);
            return Err(FieldError::new("spec.keep", problem));
        }
        for (index, label) in self.listed.iter().enumerate() {
            let parsed = label.parse::<VersionLabel>();
            parsed.map_err(|error| FieldError::new(format!("spec.listed[{index}]"), error.to_string()))?;
        }
        Ok(())
    }

    fn subject(name: &str, _: Option<Self>, _: &State) -> Subject {
        Subject::model(name)
    }

    fn summary(&self) -> String {
        format!("keeps the newest {} versions", self.keep)
    }
}
