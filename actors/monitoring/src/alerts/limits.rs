//! Warns in `starling status` when the cluster nears a size limit, such as the maximum number of models.

use starling_domain::State;
use starling_domain::members::MEMBERS_MAX;
use starling_domain::models::{MODELS_MAX, VERSIONS_PER_MODEL_MAX};
use starling_domain::resources::{DETAILS_FOR_STARTS_MAX, DOCUMENTS_BYTES_MAX, RESOURCES_MAX};
use starling_raft::gossip::RUNNING_NODES_DESIGNED_FOR;
use starling_resources::all_named;
use starling_resources::signals::ObjectRef;

use super::Problem;

/// A limit is reported once this percentage of it is used.
const NEAR_PERCENT: usize = 80;

struct Limit<'a> {
    used: usize,
    max: usize,
    what: &'static str,
    /// Explains what is refused at the limit, and what to do.
    advice: &'a str,
}

impl Limit<'_> {
    fn finding(&self, subject: ObjectRef, command: &str) -> Option<Problem> {
        let Self { used, max, what, advice } = *self;
        (used * 100 >= max * NEAR_PERCENT).then(|| {
            let reason = format!("it has {used} of at most {max} {what}; {advice}");
            Problem::new("limitNear", subject, reason, command.to_owned())
        })
    }
}

/// `running` is the number of members that are not down.
pub(super) fn findings(state: &State, running: usize) -> Vec<Problem> {
    let resources = &state.resources;
    let cluster_limits = [
        (
            Limit {
                used: state.models.iter().count(),
                max: MODELS_MAX,
                what: "models",
                advice: "more are refused, so delete unused ones with `starling model delete`",
            },
            "starling get models",
        ),
        (
            Limit {
                used: state.members.iter().count(),
                max: MEMBERS_MAX,
                what: "members",
                advice: "more cannot join, so remove replaced ones with `starling node remove`, or shorten `forget_after`",
            },
            "starling get nodes",
        ),
        (
            Limit {
                used: running,
                max: RUNNING_NODES_DESIGNED_FOR,
                what: "running nodes that gossip is designed for",
                advice: "gossip may leave out further ones, so use larger machines, or a second cluster",
            },
            "starling get nodes",
        ),
        (
            Limit {
                used: resources.iter().count(),
                max: RESOURCES_MAX,
                what: "resources",
                advice: "more are refused, so delete expired silences and tokens, and unused jobs and alerts",
            },
            "starling get silences",
        ),
        (
            Limit {
                used: resources.documents_bytes(),
                max: DOCUMENTS_BYTES_MAX,
                what: "bytes of resources",
                advice: "more are refused, so delete unused ones; old versions take their drift references with them",
            },
            "starling get driftreferences",
        ),
        (
            Limit {
                used: resources.details(),
                max: DETAILS_FOR_STARTS_MAX,
                what: "runs, partitions, alert states and other details",
                advice: "then no job can be started for a date, so delete unused jobs and old versions",
            },
            "starling get jobs",
        ),
    ];

    let crowded = state
        .models
        .iter()
        .filter(|model| model.versions.len() * 100 >= VERSIONS_PER_MODEL_MAX * NEAR_PERCENT);
    let model_findings = crowded.filter_map(|model| {
        let advice = &advice_on_versions(state, model.name.as_str());
        let limit =
            Limit { used: model.versions.len(), max: VERSIONS_PER_MODEL_MAX, what: "versions", advice };
        limit.finding(ObjectRef::model(model.name.as_str()), &format!("starling get versions {}", model.name))
    });
    cluster_limits
        .iter()
        .filter_map(|(limit, command)| limit.finding(ObjectRef::Cluster, command))
        .chain(model_findings)
        .collect()
}

fn advice_on_versions(state: &State, model: &str) -> String {
    // The controller of `keepVersions` counts the versions that only their audited predictions keep.
    let resource = all_named(state, "VersionRetention").find(|resource| resource.key.name.as_str() == model);
    let status =
        resource.and_then(|it| serde_json::from_str::<serde_json::Value>(it.status.as_deref()?).ok());
    let count = status.and_then(|status| status["audited"].as_u64());
    format!(
        "more are refused, so set `keepVersions` in its manifest, or delete old ones; for {} with audited predictions, shorten `capture.retention`, or add `--force`",
        count.map_or_else(|| "those".to_owned(), |count| format!("the {count}"))
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_states::TestState;

    #[test]
    fn running_nodes_have_a_limit_of_their_own() {
        assert_eq!(findings(&State::default(), 204), []);
        let found = findings(&State::default(), 205);
        assert!(found[0].finding.why.starts_with("it has 205 of at most 256 running nodes"), "{found:?}");
    }

    #[test]
    fn a_limit_is_reported_with_its_remedy_from_four_fifths_on() {
        let mut cluster = TestState::default();
        for _ in 0..799 {
            cluster.register("hourly");
            cluster.join();
        }
        assert_eq!(findings(&cluster.state, 3), []);
        cluster.register("hourly");
        cluster.join();
        let found = Vec::from_iter(
            findings(&cluster.state, 3)
                .into_iter()
                .map(|it| format!("{} {}: {}", it.finding.signal, it.subject, it.finding.why)),
        );
        let [members, versions] = &found[..] else { panic!("{found:?}") };
        assert!(members.starts_with("limitNear cluster: it has 800 of at most 1000 members;"), "{members}");
        assert!(
            versions.starts_with("limitNear model hourly: it has 800 of at most 1000 versions;"),
            "{versions}"
        );
        assert!(versions.contains("`keepVersions`"), "{versions}");
    }
}
