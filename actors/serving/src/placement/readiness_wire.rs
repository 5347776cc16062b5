//! Converts a node's report of its loaded versions to the gRPC messages that it streams to its peers, and back.

use std::sync::Arc;

use starling_domain::{NodeId, Ordinal};
use starling_engine::Notes;
use starling_engine::outputs::output_classes;
use starling_proto::peer::Readiness;
use starling_proto::peer::node_report::VersionFault;
use starling_proto::peer::readiness::{FailedVersion, LoadedVersion, VersionId as WireId};

use super::readiness_view::{EnvReport, LoadFailure, NodeReadiness};
use crate::routing::routing_table::VersionId;

/// Maximum number of faults in one report to the leader.
const REPORTED_FAULTS_MAX: usize = 256;

impl NodeReadiness {
    /// Returns a message with the changes since the report that was `sent` last, or with the whole report.
    pub fn to_wire(&self, sent: Option<&Self>) -> Readiness {
        let mut message = Readiness {
            only_changes: sent.is_some(),
            installs_nothing: self.installs_nothing,
            has_strict_budget: self.has_strict_budget,
            ..Readiness::default()
        };

        let nothing = Self::default();
        for id in self.changed_since(sent.unwrap_or(&nothing)) {
            let model_id = id.model_id;
            let ordinal = id.ordinal.get();
            let wire_id = WireId { model_id, ordinal };
            message.changed.extend(message.only_changes.then_some(wire_id));
            message.loading.extend(self.loading.contains(&id).then_some(wire_id));
            message.in_use.extend(self.in_use.contains(&id).then_some(wire_id));
            message.awaited.extend(self.awaited.contains(&id).then_some(wire_id));
            message.displaced.extend(self.displaced.contains(&id).then_some(wire_id));

            if let Some(&max_batch) = self.loaded.get(&id) {
                let batching_notice = self.batching_notices.get(&id).cloned().unwrap_or_default();
                let engine = self.engines.get(&id).cloned().unwrap_or_default();
                let classes = self.classes.get(&id).map_or(&[][..], |classes| classes);
                let notes = self.notes.get(&id).cloned().unwrap_or_default();
                message.loaded.push(LoadedVersion {
                    model_id,
                    ordinal,
                    max_batch,
                    batching_notice,
                    engine,
                    classes: output_classes::to_wire(classes),
                    packages: self.packages.get(&id).cloned().unwrap_or_default(),
                    remote: self.remotes.get(&id).cloned().unwrap_or_default(),
                    warnings: notes.faults,
                    speed: notes.speed,
                    details: notes.details,
                    env_hash: self.envs.get(&id).map(|env| env.hash.clone()).unwrap_or_default(),
                    env_failure: self.envs.get(&id).map(|env| env.failure.clone()).unwrap_or_default(),
                });
            }

            if let Some(LoadFailure { reason, refused, attempt, lacks_memory }) =
                self.failed.get(&id).cloned()
            {
                message.failed.push(FailedVersion {
                    model_id,
                    ordinal,
                    reason,
                    refused,
                    attempt,
                    lacks_memory,
                });
            }
        }

        message
    }

    /// The versions that run with other Python packages than they declare, because the declared ones failed.
    pub(crate) fn fallbacks_to_wire(&self) -> Vec<WireId> {
        let fallen = self.notes.keys().filter(|id| self.has_fallen_back(**id));
        fallen.map(|id| WireId { model_id: id.model_id, ordinal: id.ordinal.get() }).collect()
    }

    pub(crate) fn faults_to_wire(&self, this_node: NodeId) -> Vec<VersionFault> {
        let of_loads =
            self.notes.iter().flat_map(|(id, notes)| notes.faults.iter().map(move |it| (id, it.clone())));
        // A fallback is a finding of its own.
        let of_loads = of_loads.filter(|(_, fault)| !Notes::is_fallback(fault));
        let of_envs = self.envs.iter().filter(|(_, env)| !env.failure.is_empty()).map(|(id, env)| {
            (
                id,
                format!(
                    "node {this_node} runs it with an earlier `env`; correct the new one, with which {}",
                    env.failure
                ),
            )
        });
        let to_wire = |(id, text): (&VersionId, String)| VersionFault {
            model_id: id.model_id,
            ordinal: id.ordinal.get(),
            text,
        };
        of_envs.chain(of_loads).take(REPORTED_FAULTS_MAX).map(to_wire).collect()
    }

    /// Updates the report with the next message of its stream.
    pub fn apply(&mut self, message: &Readiness) {
        let id = |model_id, ordinal| VersionId { model_id, ordinal: Ordinal::new(ordinal) };
        let from_wire = |wire: &WireId| id(wire.model_id, wire.ordinal);
        if !message.only_changes {
            *self = Self::default();
        }
        self.installs_nothing = message.installs_nothing;
        self.has_strict_budget = message.has_strict_budget;

        for changed in &message.changed {
            self.remove(from_wire(changed));
        }

        for version in &message.loaded {
            let id = id(version.model_id, version.ordinal);
            self.loaded.insert(id, version.max_batch);
            let classes = output_classes::from_wire(&version.classes);
            self.classes.extend((!classes.is_empty()).then(|| (id, Arc::from(classes))));
            self.engines.extend((!version.engine.is_empty()).then(|| (id, version.engine.clone())));
            self.remotes.extend((!version.remote.is_empty()).then(|| (id, version.remote.clone())));
            self.packages.extend((!version.packages.is_empty()).then(|| (id, version.packages.clone())));
            let env = EnvReport { hash: version.env_hash.clone(), failure: version.env_failure.clone() };
            self.envs.extend((!env.hash.is_empty()).then_some((id, env)));
            let notes = Notes {
                faults: version.warnings.clone(),
                speed: version.speed.clone(),
                details: version.details.clone(),
            };
            self.notes.extend((notes != Notes::default()).then_some((id, notes)));
            if !version.batching_notice.is_empty() {
                self.batching_notices.insert(id, version.batching_notice.clone());
            }
        }

        for FailedVersion { model_id, ordinal, reason, refused, attempt, lacks_memory } in
            message.failed.clone()
        {
            self.failed.insert(id(model_id, ordinal), LoadFailure { reason, refused, attempt, lacks_memory });
        }

        self.loading.extend(message.loading.iter().map(from_wire));
        self.in_use.extend(message.in_use.iter().map(from_wire));
        self.awaited.extend(message.awaited.iter().map(from_wire));
        self.displaced.extend(message.displaced.iter().map(from_wire));
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use starling_domain::models::{OutputClasses, Pick};

    use super::*;

    /// Puts a version into one of the states that a report can describe.
    fn set(report: &mut NodeReadiness, model_id: u64, state: u32, is_in_use: bool) {
        let id = VersionId { model_id, ordinal: Ordinal::new(1) };
        report.remove(id);
        report.in_use.extend(is_in_use.then_some(id));
        report.awaited.extend((is_in_use && state < 2).then_some(id));
        report.displaced.extend((state == 0).then_some(id));
        report.loading.extend((state == 1).then_some(id));
        report.loaded.extend((2..5).contains(&state).then_some((id, state)));
        report.batching_notices.extend((state == 4).then(|| (id, "not batched".to_owned())));
        let pick = Some(Pick { column: 1, class: Some("yes".into()), is_by_name: true });
        let picked =
            OutputClasses { classes: vec!["no".into(), "yes".into()], pick, ..OutputClasses::default() };
        report.classes.extend((state == 3).then(|| (id, Arc::from([picked]))));
        report.engines.extend((state == 3).then(|| (id, "trees".to_owned())));
        report.packages.extend((state == 4).then(|| (id, "Python 3.12.4".to_owned())));
        let notes = Notes { details: vec!["another version".to_owned()], ..Notes::default() };
        report.notes.extend((state == 4).then_some((id, notes)));
        let failure = LoadFailure::new("no such operator", state == 5);
        report.failed.extend((state >= 5).then_some((id, failure)));
    }

    proptest! {
        #[test]
        fn changes_add_up_to_the_complete_report(
            rounds in prop::collection::vec(prop::collection::vec((0..150_u64, 0..7_u32, any::<bool>()), 0..40), 1..8),
        ) {
            let mut report = NodeReadiness::default();
            let mut sent = None;
            let mut from_changes = NodeReadiness::default();
            let mut from_snapshot = NodeReadiness::default();
            for changes in rounds {
                for (model_id, state, is_in_use) in &changes {
                    set(&mut report, *model_id, *state, *is_in_use);
                }
                let message = report.to_wire(sent.as_ref());
                prop_assert!(message.changed.len() <= changes.len());
                from_changes.apply(&message);
                from_snapshot.apply(&report.to_wire(None));
                prop_assert_eq!(&from_changes, &report);
                prop_assert_eq!(&from_snapshot, &report);
                sent = Some(report.clone());
            }
            let nothing = Readiness { only_changes: true, ..Readiness::default() };
            prop_assert_eq!(report.to_wire(sent.as_ref()), nothing);
        }
    }
}
