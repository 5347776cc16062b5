//! Finds problems of running versions for `starling status`: faults, fallback packages, too few instances, and fields
//! that the inference log omits. A version has fallback packages if a node runs it with other packages than its files ask for.

use std::collections::{BTreeMap, BTreeSet};

use starling_connectors::contacts::message::Severity;
use starling_domain::{ModelName, Ordinal, State, VersionLabel};
use starling_proto::peer::NodeReport;
use starling_resources::signals::ObjectRef;

use super::Problem;

/// A version is reported if it was short of instances for this long, which is half of the minute that a report covers.
const SHORTAGE_MILLIS_MIN: u64 = 30_000;

pub(super) fn findings(state: &State, reports: &[&NodeReport]) -> Vec<Problem> {
    let mut fallback_nodes = BTreeMap::<_, Vec<String>>::new();
    let mut short_of_instances = BTreeMap::new();
    let mut faults = BTreeSet::new();
    for report in reports {
        for fault in &report.faults {
            faults.extend(
                version_names(state, fault.model_id, fault.ordinal).map(|version| (version, &fault.text)),
            );
        }
        for version in report.fallbacks.iter().filter_map(|it| version_names(state, it.model_id, it.ordinal))
        {
            fallback_nodes.entry(version).or_default().push(report.node_id.to_string());
        }
        let versions = report.load.iter().flat_map(|load| &load.versions);
        for version in versions {
            if version.lacked_instances_ms >= SHORTAGE_MILLIS_MIN
                && let Some((model, label)) = version_names(state, version.model_id, version.ordinal)
            {
                short_of_instances.insert(model, label);
            }
        }
    }

    let finding = |signal, model: &ModelName, reason| {
        Problem::new(
            signal,
            ObjectRef::model(model.as_str()),
            reason,
            format!("starling describe model {model}"),
        )
    };

    let fault_findings = faults.into_iter().map(|((model, label), text)| {
        let command = format!("starling describe version {model} {label}");
        Problem::new(
            "versionFault",
            ObjectRef::version(model.as_str(), label.as_str()),
            text.clone(),
            command,
        )
    });

    let fallback_findings = fallback_nodes.into_iter().map(|((model, label), nodes)| {
        let nodes = nodes.join(" and node ");
        let reason = format!(
            "version {label} runs with other packages than its files ask for on node {nodes}, so its predictions may differ; the log there has the reason"
        );
        finding("environmentFallback", model, reason)
    });

    let instance_findings = short_of_instances.into_iter().map(|(model, label)| {
        let reason = format!(
            "requests to version {label} keep queueing while cores are idle; if its code keeps no state between calls, set `stateless = True` in its model.py, or push it with a higher `--instances`"
        );
        finding("instancesShort", model, reason).with_severity(Severity::Info)
    });

    // Several nodes may report the same field.
    let mut unlogged = BTreeSet::new();
    for field in reports.iter().flat_map(|report| &report.unlogged_fields) {
        if let Some(model) = state.models.get(field.model.as_str()) {
            unlogged.insert((&model.name, &field.why));
        }
    }

    let log_findings =
        unlogged.into_iter().map(|(model, reason)| finding("fieldUnlogged", model, reason.clone()));
    fault_findings.chain(fallback_findings).chain(instance_findings).chain(log_findings).collect()
}

fn version_names(state: &State, model_id: u64, ordinal: u64) -> Option<(&ModelName, &VersionLabel)> {
    let model = state.models.iter().find(|model| model.id == model_id)?;
    Some((&model.name, &model.versions.get(&Ordinal::new(ordinal))?.label))
}

#[cfg(test)]
mod tests {
    use starling_proto::peer::node_report::{Load, load};
    use starling_proto::peer::readiness::VersionId;

    use super::*;
    use crate::test_states::TestState;

    #[test]
    fn a_fallback_and_a_lasting_lack_of_instances_are_named() {
        let mut cluster = TestState::default();
        cluster.register("churn");
        let model_id = cluster.state.models.get("churn").unwrap().id;
        let report = |node_id, lacked_instances_ms, fallbacks| {
            let versions = vec![load::Version { model_id, ordinal: 1, busy: 1.0, lacked_instances_ms }];
            NodeReport {
                node_id,
                fallbacks,
                load: Some(Load { versions, ..Load::default() }),
                ..NodeReport::default()
            }
        };
        assert_eq!(findings(&cluster.state, &[&report(1, 29_000, vec![])]), []);
        let fallen = vec![VersionId { model_id, ordinal: 1 }, VersionId { model_id, ordinal: 9 }];
        let found =
            findings(&cluster.state, &[&report(1, 30_000, fallen.clone()), &report(2, 60_000, fallen)]);
        let [fallback, instances] = &found[..] else { panic!("{found:?}") };
        assert!(fallback.finding.why.contains("on node 1 and node 2,"), "{}", fallback.finding.why);
        assert!(instances.finding.why.contains("`--instances`") && instances.finding.about == "model churn");
    }
}
