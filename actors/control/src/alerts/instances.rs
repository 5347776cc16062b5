//! Findings about versions that need more instances.

use std::collections::BTreeMap;

use starling_domain::{Ordinal, State};
use starling_proto::admin::Finding;
use starling_proto::peer::NodeReport;

use super::built_in::found;
use crate::contacts::message::Severity;

/// Half of the minute that nodes report on.
const LACKED_MILLIS_MIN: u64 = 30_000;

/// One finding for each model whose requests keep queueing beside idle cores.
pub(super) fn findings<'a>(state: &State, reports: impl Iterator<Item = &'a NodeReport>) -> Vec<Finding> {
    let mut by_model = BTreeMap::new();
    let versions = reports.flat_map(|report| &report.load).flat_map(|load| &load.versions);
    for lacking in versions.filter(|version| version.lacked_instances_ms >= LACKED_MILLIS_MIN) {
        let Some(model) = state.models.iter().find(|model| model.id == lacking.model_id) else { continue };
        let version = model.versions.get(&Ordinal::new(lacking.ordinal));
        by_model.extend(version.map(|version| (&model.name, &version.label)));
    }
    let finding = |(model, label)| {
        let why = format!(
            "requests to version {label} keep queueing while cores are idle; push it with a higher `--instances`, unless its code keeps state between calls"
        );
        let finding = found("instancesShort", format!("model {model}"), why, format!("starling describe model {model}"));
        Finding { severity: Severity::Info.name().to_owned(), ..finding }
    };
    by_model.into_iter().map(finding).collect()
}
