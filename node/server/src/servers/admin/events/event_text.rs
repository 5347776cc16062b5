//! Formats events as human-readable text, and lists the objects that they concern. Does no I/O.
//! A *fence* makes a traffic switch atomic across nodes.

use std::borrow::Cow;

use serde_json::Value;
use starling_domain::resources::{DetailUpdate, StatusUpdate};
use starling_domain::rollouts::Weights;
use starling_domain::routes::fence::FenceEvent;
use starling_domain::{
    ClusterEvent, Event, MemberEvent, ModelEvent, Ordinal, PartsPerMillion, ResourceEvent, ResourceKey,
    RolloutEvent, RouteEvent, State,
};
use starling_monitoring::inference_log::drift::drift_reference::DriftReference;
use starling_resources::Kind;
use starling_rollouts::rollout::plan::outcome_name;
use starling_rollouts::rollout::quality_gate::verdict_text;
use starling_strings::join_first;

/// Maximum number of list items, such as status updates, that one line shows. The others are only counted.
const NAMED_MAX: usize = 3;

/// Describes an event in one line. `before` are the weights that the route had, if they are known. `label`
/// names a version of the event's model.
pub(super) fn describe(event: &Event, before: Option<&Weights>, label: &dyn Fn(Ordinal) -> String) -> String {
    match event {
        Event::Cluster(event) => describe_cluster(event),
        Event::Member(event) => describe_member(event),
        Event::Model(event) => describe_model(event, label),
        Event::Route(event) => describe_route(event, before, label),
        Event::Rollout(event) => describe_rollout(event, label),
        Event::Resource(event) => describe_resource(event),
    }
}

/// Names the objects that an event is about, such as `rollout/eta-v5` and `model/eta`, the most specific first.
pub(super) fn about(event: &Event, state: &State) -> Vec<String> {
    let model = model_of(event, state).map(|model| format!("model/{model}"));
    let objects: Vec<String> = match event {
        Event::Cluster(_) => vec!["cluster".to_owned()],
        Event::Member(event) => vec![format!("node/{}", node_of(event))],
        Event::Rollout(RolloutEvent::FeedbackRecorded { node, .. }) => vec![format!("node/{node}")],
        Event::Rollout(event) => event.rollout().map(|name| format!("rollout/{name}")).into_iter().collect(),
        Event::Resource(event) => {
            let mut objects: Vec<String> =
                keys(event).into_iter().map(|key| subject(key.kind.as_str(), key.name.as_str())).collect();
            objects.dedup();
            objects
        }
        Event::Model(_) | Event::Route(_) => Vec::new(),
    };
    objects.into_iter().chain(model).collect()
}

/// The model whose versions the event names.
pub(super) fn model_of<'a>(event: &'a Event, state: &'a State) -> Option<&'a str> {
    use ModelEvent::{
        ClassesSet, ColumnOrderSet, ContractSet, IdleTimeSet, InputFormsSet, JsonOutputsSet, MemorySet,
        ModelDeleted, OriginSet, PackagesSet, PlacementSet, ProvenanceSet, SizeSet, VersionDeleted,
        VersionFailed, VersionReady, VersionRegistered, VersionRetired, VersionRetried,
    };

    let model = match event {
        Event::Model(
            VersionRegistered { model, .. }
            | VersionReady { model, .. }
            | VersionFailed { model, .. }
            | VersionRetried { model, .. }
            | VersionRetired { model, .. }
            | VersionDeleted { model, .. }
            | ModelDeleted { model }
            | PlacementSet { model, .. }
            | IdleTimeSet { model, .. }
            | OriginSet { model, .. }
            | ClassesSet { model, .. }
            | MemorySet { model, .. }
            | PackagesSet { model, .. }
            | ContractSet { model, .. }
            | JsonOutputsSet { model, .. }
            | ColumnOrderSet { model, .. }
            | InputFormsSet { model, .. }
            | ProvenanceSet { model, .. }
            | SizeSet { model, .. },
        )
        | Event::Route(
            RouteEvent::RouteSet { model, .. }
            | RouteEvent::RouteConfigured { model, .. }
            | RouteEvent::RouteDeclared { model, .. }
            | RouteEvent::Fence(
                FenceEvent::RouteFenced { model, .. }
                | FenceEvent::RoutePrepared { model, .. }
                | FenceEvent::RouteActivated { model, .. }
                | FenceEvent::RouteSettled { model, .. }
                | FenceEvent::RouteDelayed { model, .. },
            ),
        ) => model,
        Event::Rollout(RolloutEvent::RolloutStarted { spec, .. }) => &spec.model,
        Event::Rollout(event) => &state.rollouts.get(event.rollout()?.as_str())?.spec.model,
        Event::Cluster(_) | Event::Member(_) | Event::Resource(_) => return None,
    };
    Some(model.as_str())
}

/// The weights that are in force from this event on, if it changes them.
pub(super) fn new_weights(event: &Event) -> Option<&Weights> {
    match event {
        Event::Route(
            RouteEvent::RouteSet { weights, .. }
            | RouteEvent::Fence(FenceEvent::RouteActivated { weights, .. }),
        )
        | Event::Rollout(
            RolloutEvent::RolloutStarted { weights, .. }
            | RolloutEvent::RolloutAdvanced { weights, .. }
            | RolloutEvent::RolloutPublished { weights, .. }
            | RolloutEvent::RolloutFinished { weights, .. }
            | RolloutEvent::RolloutArmsSet { weights, .. }
            | RolloutEvent::RolloutArmsQuarantined { weights, .. },
        ) => Some(weights),
        _ => None,
    }
}

fn describe_cluster(event: &ClusterEvent) -> String {
    match event {
        ClusterEvent::ClusterFounded { .. } => "the cluster was founded".to_owned(),
        ClusterEvent::FeatureLevelRaised { level } => format!("feature level {level} is in force"),
        ClusterEvent::CheckpointTaken {} => "every node noted the digest of its state".to_owned(),
        ClusterEvent::HashKeySet { .. } => {
            "the secret key for hashes in the inference log was created".to_owned()
        }
    }
}

fn describe_member(event: &MemberEvent) -> String {
    let happened = match event {
        MemberEvent::NodeJoined { starling_version, .. } => {
            format!("joined with starling {starling_version}")
        }
        MemberEvent::NodeAnnounced { starling_version, .. } => {
            format!("came back with starling {starling_version}")
        }
        MemberEvent::NodeDrained { .. } => "is drained: it gets no work".to_owned(),
        MemberEvent::NodeUndrained { .. } => "gets work again".to_owned(),
        MemberEvent::NodeRemoved { .. } => "was removed".to_owned(),
        MemberEvent::NodeLabelsSet { .. } => "has other labels".to_owned(),
        MemberEvent::NodeHandedOver { stamp: Some(_), .. } => "has handed over its inference log".to_owned(),
        MemberEvent::NodeHandedOver { stamp: None, .. } => "logs predictions again".to_owned(),
        MemberEvent::NodeLost { .. } => "has not handed over its inference log before its removal".to_owned(),
        MemberEvent::NodeDiskRestored { .. } => {
            "has started from an older disk: logged rows may be missing, and forgotten ones may be back"
                .to_owned()
        }
    };
    format!("node {} {happened}", node_of(event))
}

fn node_of(event: &MemberEvent) -> starling_domain::NodeId {
    match event {
        MemberEvent::NodeJoined { node_id, .. }
        | MemberEvent::NodeAnnounced { node_id, .. }
        | MemberEvent::NodeDrained { node_id }
        | MemberEvent::NodeUndrained { node_id }
        | MemberEvent::NodeRemoved { node_id }
        | MemberEvent::NodeHandedOver { node_id, .. }
        | MemberEvent::NodeLost { node_id, .. }
        | MemberEvent::NodeDiskRestored { node_id, .. }
        | MemberEvent::NodeLabelsSet { node_id, .. } => *node_id,
    }
}

fn describe_model(event: &ModelEvent, label: &dyn Fn(Ordinal) -> String) -> String {
    match event {
        ModelEvent::VersionRegistered { model, label, .. } => format!("{model}: {label} was pushed"),
        ModelEvent::VersionReady { model, ordinal } => format!("{model}: {} is ready", label(*ordinal)),
        ModelEvent::VersionFailed { model, ordinal, reason } => {
            format!("{model}: {} cannot be loaded: {reason}", label(*ordinal))
        }
        ModelEvent::VersionRetried { model, ordinal } => {
            format!("{model}: {} is loaded again", label(*ordinal))
        }
        ModelEvent::VersionRetired { model, ordinal } => {
            format!("{model}: {} gets no requests any more and is unloaded", label(*ordinal))
        }
        ModelEvent::VersionDeleted { model, ordinal } => format!("{model}: {} was deleted", label(*ordinal)),
        ModelEvent::ModelDeleted { model } => format!("{model} was deleted"),
        ModelEvent::PlacementSet { model, replicas: 0 } => format!("{model}: every node loads it"),
        ModelEvent::PlacementSet { model, replicas: 1 } => format!("{model}: 1 node loads it"),
        ModelEvent::PlacementSet { model, replicas } => format!("{model}: {replicas} nodes load it"),
        ModelEvent::IdleTimeSet { model, idle_millis: 0 } => format!("{model}: its versions stay loaded"),
        ModelEvent::IdleTimeSet { model, idle_millis } => {
            let idle = starling_resources::duration::from_millis(*idle_millis);
            format!("{model}: a version is unloaded after {idle} without requests")
        }
        ModelEvent::OriginSet { model, ordinal, origin } => {
            let run = origin.run.as_ref().map(|run| format!(", run {run}")).unwrap_or_default();
            format!("{model}: {} came from {}{run}", label(*ordinal), origin.address())
        }
        ModelEvent::ProvenanceSet { model, ordinal, provenance, .. } => {
            let notes = provenance.notes.iter().map(|(name, text)| format!(", {name} {text}"));
            format!(
                "{model}: {} was pushed by {}{}",
                label(*ordinal),
                provenance.pushed_by.as_str(),
                String::from_iter(notes)
            )
        }
        ModelEvent::ClassesSet { model, ordinal, .. } => {
            format!("{model}: the classes of {} are stored", label(*ordinal))
        }
        ModelEvent::ContractSet { model, ordinal, .. } => {
            format!("{model}: {} has the request and response shape of a service", label(*ordinal))
        }
        ModelEvent::JsonOutputsSet { model, ordinal, outputs } => {
            format!("{model}: {} returns JSON values in {}", label(*ordinal), outputs.join(", "))
        }
        ModelEvent::ColumnOrderSet { model, ordinal, .. } => {
            format!("{model}: {} reads rows without names in its callers' order", label(*ordinal))
        }
        ModelEvent::InputFormsSet { model, ordinal, .. } => {
            format!("{model}: {} has inputs that it converts itself, such as times", label(*ordinal))
        }
        ModelEvent::PackagesSet { model, ordinal, packages } => {
            format!("{model}: {} has a list of its packages ({})", label(*ordinal), packages.lines().count())
        }
        ModelEvent::MemorySet { model, ordinal, shared_bytes: 0 } => {
            format!("{model}: {} runs in processes of its own", label(*ordinal))
        }
        ModelEvent::MemorySet { model, ordinal, shared_bytes } => {
            format!(
                "{model}: {} takes {} MiB in the native engine",
                label(*ordinal),
                shared_bytes.div_ceil(1 << 20)
            )
        }
        ModelEvent::SizeSet { model, ordinal, process_bytes } => {
            format!(
                "{model}: the process of {} takes {} MiB",
                label(*ordinal),
                process_bytes.div_ceil(1 << 20)
            )
        }
    }
}

fn describe_route(event: &RouteEvent, before: Option<&Weights>, label: &dyn Fn(Ordinal) -> String) -> String {
    match event {
        RouteEvent::RouteSet { model, weights }
        | RouteEvent::Fence(FenceEvent::RouteActivated { model, weights, .. }) => {
            let before = before.filter(|before| *before != weights);
            let before = before
                .map(|before| format!(", before {}", format_weights(before, label)))
                .unwrap_or_default();
            format!("{model}: {}{before}", describe_split(weights, "gets", label))
        }
        RouteEvent::RouteDeclared { model, weights } => {
            let share = |(label, weight): &(_, starling_domain::PartsPerMillion)| {
                format!("{label}={}", starling_resources::percent::percent(weight.get()))
            };
            format!(
                "{model}: its manifest has the route {}",
                Vec::from_iter(weights.iter().map(share)).join(" ")
            )
        }
        RouteEvent::RouteConfigured { model, rules, shadows } => {
            format!("{model}: {} and {}", count(rules.len(), "rule"), count(shadows.len(), "shadow"))
        }
        RouteEvent::Fence(FenceEvent::RouteFenced { model, when_cut_off: Some(when) }) => {
            format!("{model}: a fence, {} for nodes that are cut off", when.as_str())
        }
        RouteEvent::Fence(FenceEvent::RouteFenced { model, when_cut_off: None }) => {
            format!("{model}: no fence any more")
        }
        RouteEvent::Fence(FenceEvent::RoutePrepared { model, weights }) => {
            format!(
                "{model}: {} as soon as every node can go by it",
                describe_split(weights, "will get", label)
            )
        }
        RouteEvent::Fence(FenceEvent::RouteSettled { model, .. }) => {
            format!("{model}: every node goes by the new route")
        }
        RouteEvent::Fence(FenceEvent::RouteDelayed { model, waits_for }) => {
            let waits = waits_for.iter().map(|awaited| format!("node {}: {}", awaited.node, awaited.reason));
            format!("{model}: the new route waits for {}", join_first_few(waits))
        }
    }
}

/// Uses the wording of `starling rollout history`.
fn describe_rollout(event: &RolloutEvent, label: &dyn Fn(Ordinal) -> String) -> String {
    let (happened, reason): (Cow<'_, str>, &str) = match event {
        RolloutEvent::RolloutStarted { .. } => ("started".into(), ""),
        RolloutEvent::RolloutPaused { .. } => ("paused".into(), ""),
        RolloutEvent::RolloutResumed { .. } => ("resumed".into(), ""),
        RolloutEvent::RolloutApproved { .. } => ("approved".into(), ""),
        RolloutEvent::RolloutAdvanced { stage, reason, .. } => {
            (format!("stage {}", stage + 1).into(), reason)
        }
        RolloutEvent::RolloutHeld { reason, .. } => ("held".into(), reason),
        RolloutEvent::RolloutPublished { reason, .. } => ("published".into(), reason),
        RolloutEvent::RolloutFinished { ending, reason, .. } => (outcome_name(*ending).into(), reason),
        RolloutEvent::RolloutMeasured { verdict, .. } => {
            (format!("measured: {}", verdict_text(verdict)).into(), "")
        }
        RolloutEvent::RolloutArmsSet { .. } => ("arms set".into(), ""),
        RolloutEvent::RolloutArmsQuarantined { reason, .. } => ("arms taken out".into(), reason),
        RolloutEvent::RolloutLearningDropped { rewards, .. } => {
            (format!("{rewards} rewards forgotten").into(), "")
        }
        RolloutEvent::FeedbackRecorded { node, .. } => return format!("node {node} sent rewards"),
    };

    let name = event.rollout().map(ToString::to_string).unwrap_or_default();
    let weights = match event {
        RolloutEvent::RolloutStarted { weights, .. }
        | RolloutEvent::RolloutAdvanced { weights, .. }
        | RolloutEvent::RolloutPublished { weights, .. }
        | RolloutEvent::RolloutFinished { weights, .. }
        | RolloutEvent::RolloutArmsSet { weights, .. }
        | RolloutEvent::RolloutArmsQuarantined { weights, .. } => {
            format!(", {}", describe_split(weights, "gets", label))
        }
        _ => String::new(),
    };
    format!("rollout {name}: {happened}{weights}{}", after_colon(reason))
}

/// Names a drift reference by its model and version, because its generated name means little to users.
fn drift_reference_name(key: &ResourceKey, document: &str) -> Option<String> {
    if key.kind.as_str() != DriftReference::NAME {
        return None;
    }
    let document: serde_json::Value = serde_json::from_str(document).ok()?;
    let spec = &document["spec"];
    Some(format!("the drift reference of {} {}", spec["model"].as_str()?, spec["version"].as_str()?))
}

fn describe_resource(event: &ResourceEvent) -> String {
    match event {
        ResourceEvent::ResourcePut { key, document, .. } => {
            let name = drift_reference_name(key, document).unwrap_or_else(|| named(key));
            format!("{name} was applied")
        }
        ResourceEvent::ResourceStatusesSet { statuses } => {
            let status = |update: &StatusUpdate| format!("{}: {}", named(&update.key), state(&update.status));
            join_first_few(statuses.iter().map(status))
        }
        ResourceEvent::ResourceDetailsSet { details } => {
            let detail = |update: &DetailUpdate| {
                format!("{}, {}: {}", named(&update.key), update.about, state(&update.text))
            };
            let visible: Vec<String> = details.iter().filter(|update| !is_note(update)).map(detail).collect();
            match (visible.is_empty(), details.first()) {
                (true, Some(update)) => format!("{}: notes of its controller", named(&update.key)),
                _ => join_first_few(visible.into_iter()),
            }
        }
        ResourceEvent::ResourceGoing { key } => format!("{} is being deleted", named(key)),
        ResourceEvent::ResourceDeleted { key } => format!("{} was deleted", named(key)),
    }
}

fn keys(event: &ResourceEvent) -> Vec<&ResourceKey> {
    match event {
        ResourceEvent::ResourcePut { key, .. }
        | ResourceEvent::ResourceGoing { key }
        | ResourceEvent::ResourceDeleted { key } => vec![key],
        ResourceEvent::ResourceStatusesSet { statuses } => {
            statuses.iter().map(|update| &update.key).collect()
        }
        ResourceEvent::ResourceDetailsSet { details } => details.iter().map(|update| &update.key).collect(),
    }
}

/// Names a resource, such as `job nightly`.
fn named(key: &ResourceKey) -> String {
    format!("{} {}", key.kind.label(), key.name)
}

/// Identifies a resource in the field `about` of an event, such as `job/nightly`. It has the stored kind.
pub(super) fn subject(kind: &str, name: &str) -> String {
    format!("{}/{name}", kind.to_ascii_lowercase())
}

/// Formats the `state` field of a status or detail as `state: reason`.
fn state(json: &str) -> String {
    let fields: Value = serde_json::from_str(json).unwrap_or_default();
    let text = |field: &str| fields[field].as_str().unwrap_or_default();
    let state = if text("state").is_empty() { "changed" } else { text("state") };
    let reason = if text("why").is_empty() { text("reason") } else { text("why") };
    format!("{state}{}", after_colon(reason))
}

fn after_colon(reason: &str) -> String {
    if reason.is_empty() { String::new() } else { format!(": {reason}") }
}

/// Joins the first few parts, and counts the others.
fn join_first_few(parts: impl ExactSizeIterator<Item = String>) -> String {
    join_first(parts, NAMED_MAX, "; ")
}

fn count(count: usize, singular: &str) -> String {
    if count == 1 { format!("1 {singular}") } else { format!("{count} {singular}s") }
}

/// Returns a text such as `v4 gets 90%, v5 10%`.
fn describe_split(weights: &Weights, verb: &str, label: &dyn Fn(Ordinal) -> String) -> String {
    let Some(((first, weight), others)) = weights.split_first() else {
        return "no version gets traffic".to_owned();
    };
    let first = format!("{} {verb} {}", label(*first), percent(*weight));
    let others = others.iter().map(|(ordinal, weight)| format!("{} {}", label(*ordinal), percent(*weight)));
    [first].into_iter().chain(others).collect::<Vec<_>>().join(", ")
}

/// Returns a text such as `v4`, or `v4 90%, v5 10%`.
fn format_weights(weights: &Weights, label: &dyn Fn(Ordinal) -> String) -> String {
    if let [(only, _)] = weights.as_slice() {
        return label(*only);
    }
    let shares = weights.iter().map(|(ordinal, weight)| format!("{} {}", label(*ordinal), percent(*weight)));
    shares.collect::<Vec<_>>().join(", ")
}

fn percent(weight: PartsPerMillion) -> String {
    format!("{}%", f64::from(weight.get()) / 10_000.0)
}

/// Whether the event has only notes that a controller keeps for itself.
pub(super) fn is_internal(event: &Event) -> bool {
    match event {
        Event::Resource(ResourceEvent::ResourceDetailsSet { details }) => details.iter().all(is_note),
        // `VersionRegistered` reports the same push.
        Event::Model(ModelEvent::ProvenanceSet { .. }) => true,
        _ => false,
    }
}

/// The names of a controller's internal details start with a dot.
fn is_note(update: &DetailUpdate) -> bool {
    update.about.starts_with('.')
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use starling_domain::models::{Origin, VersionSettings};
    use starling_domain::rollouts::RolloutOutcome;
    use starling_domain::rollouts::spec::{RolloutSpec, Strategy};
    use starling_domain::routes::fence::{FenceAcks, PendingNode, WhenCutOff};
    use starling_domain::{
        Addresses, ArtifactDigest, ClusterId, FeatureLevel, LogIndex, NodeId, NodeUuid, Signature,
    };
    use uuid::Uuid;

    use super::*;

    fn weights(shares: &[(u64, u32)]) -> Weights {
        let share =
            |(ordinal, ppm): &(u64, u32)| (Ordinal::new(*ordinal), PartsPerMillion::new(*ppm).unwrap());
        shares.iter().map(share).collect()
    }

    fn cluster_and_members() -> Vec<(Event, &'static str)> {
        let node_id = NodeId::new(1_003);
        let labels = BTreeMap::new();
        let max_feature_level = FeatureLevel::new(9);
        let member = |event, words| (Event::Member(event), words);

        let joined = MemberEvent::NodeJoined {
            node_id,
            node_uuid: NodeUuid::new(Uuid::nil()),
            addresses: Addresses::default(),
            labels: labels.clone(),
            max_feature_level,
            starling_version: "0.4.0".to_owned(),
        };

        let announced = MemberEvent::NodeAnnounced {
            node_id,
            addresses: Addresses::default(),
            labels: labels.clone(),
            max_feature_level,
            starling_version: "0.5.0".to_owned(),
        };

        vec![
            (
                Event::Cluster(ClusterEvent::ClusterFounded { cluster_id: ClusterId::new(Uuid::nil()) }),
                "the cluster was founded",
            ),
            (
                Event::Cluster(ClusterEvent::FeatureLevelRaised { level: max_feature_level }),
                "feature level 9 is in force",
            ),
            (Event::Cluster(ClusterEvent::CheckpointTaken {}), "every node noted the digest of its state"),
            member(joined, "node 1003 joined with starling 0.4.0"),
            member(announced, "node 1003 came back with starling 0.5.0"),
            member(MemberEvent::NodeDrained { node_id }, "node 1003 is drained: it gets no work"),
            member(MemberEvent::NodeUndrained { node_id }, "node 1003 gets work again"),
            member(MemberEvent::NodeRemoved { node_id }, "node 1003 was removed"),
            member(MemberEvent::NodeLabelsSet { node_id, labels }, "node 1003 has other labels"),
        ]
    }

    fn models() -> Vec<(Event, &'static str)> {
        let model = "eta".parse::<starling_domain::ModelName>().unwrap();
        let ordinal = Ordinal::new(5);
        let of = |event, words| (Event::Model(event), words);

        let registered = ModelEvent::VersionRegistered {
            model: model.clone(),
            ordinal,
            label: "autumn".parse().unwrap(),
            digest: ArtifactDigest::new([7; 32]),
            size_bytes: 3,
            signature: Signature { inputs: Vec::new(), outputs: Vec::new(), batchable: true, matrix: None },
            settings: VersionSettings::default(),
        };

        let reason = "no room".to_owned();
        let origin = Origin { source: "mlflow:eta/5".to_owned(), run: Some("eb04".to_owned()) };
        vec![
            of(registered, "eta: autumn was pushed"),
            of(ModelEvent::VersionReady { model: model.clone(), ordinal }, "eta: v5 is ready"),
            of(
                ModelEvent::VersionFailed { model: model.clone(), ordinal, reason },
                "eta: v5 cannot be loaded: no room",
            ),
            of(ModelEvent::VersionRetried { model: model.clone(), ordinal }, "eta: v5 is loaded again"),
            of(
                ModelEvent::VersionRetired { model: model.clone(), ordinal },
                "eta: v5 gets no requests any more and is unloaded",
            ),
            of(ModelEvent::VersionDeleted { model: model.clone(), ordinal }, "eta: v5 was deleted"),
            of(ModelEvent::ModelDeleted { model: model.clone() }, "eta was deleted"),
            of(ModelEvent::PlacementSet { model: model.clone(), replicas: 0 }, "eta: every node loads it"),
            of(ModelEvent::PlacementSet { model: model.clone(), replicas: 2 }, "eta: 2 nodes load it"),
            of(
                ModelEvent::IdleTimeSet { model: model.clone(), idle_millis: 3_600_000 },
                "eta: a version is unloaded after 1h without requests",
            ),
            of(ModelEvent::OriginSet { model, ordinal, origin }, "eta: v5 came from mlflow:eta/5, run eb04"),
        ]
    }

    fn routes() -> Vec<(Event, &'static str)> {
        let model = || "eta".parse().unwrap();
        let of = |event, words| (Event::Route(event), words);
        let fence = |event, words| (Event::Route(RouteEvent::Fence(event)), words);
        let waits_for = vec![PendingNode { node: NodeId::new(1_003), reason: "v5 is not loaded".to_owned() }];
        let all = weights(&[(5, 1_000_000)]);
        let witnesses = FenceAcks::default();
        vec![
            of(RouteEvent::RouteSet { model: model(), weights: all.clone() }, "eta: v5 gets 100%, before v4"),
            of(
                RouteEvent::RouteSet { model: model(), weights: weights(&[(4, 875_000), (5, 125_000)]) },
                "eta: v4 gets 87.5%, v5 12.5%, before v4",
            ),
            of(
                RouteEvent::RouteConfigured { model: model(), rules: Vec::new(), shadows: Vec::new() },
                "eta: 0 rules and 0 shadows",
            ),
            fence(
                FenceEvent::RouteFenced { model: model(), when_cut_off: Some(WhenCutOff::Refuse) },
                "eta: a fence, refuse for nodes that are cut off",
            ),
            fence(FenceEvent::RouteFenced { model: model(), when_cut_off: None }, "eta: no fence any more"),
            fence(
                FenceEvent::RoutePrepared { model: model(), weights: all.clone() },
                "eta: v5 will get 100% as soon as every node can go by it",
            ),
            fence(
                FenceEvent::RouteActivated { model: model(), weights: all, witnesses: witnesses.clone() },
                "eta: v5 gets 100%, before v4",
            ),
            fence(
                FenceEvent::RouteSettled { model: model(), at: LogIndex::new(7), witnesses },
                "eta: every node goes by the new route",
            ),
            fence(
                FenceEvent::RouteDelayed { model: model(), waits_for },
                "eta: the new route waits for node 1003: v5 is not loaded",
            ),
        ]
    }

    fn rollouts() -> Vec<(Event, &'static str)> {
        let name = || "eta-v5".parse().unwrap();
        let of = |event, words| (Event::Rollout(event), words);
        let half = || weights(&[(4, 500_000), (5, 500_000)]);
        let all = || weights(&[(4, 1_000_000)]);
        let reason = || "too slow".to_owned();
        let evidence = Vec::new;
        let strategy = Strategy::Canary { to: Ordinal::new(5), steps: Vec::new() };
        let spec = RolloutSpec::new("eta".parse().unwrap(), Ordinal::new(4), strategy);

        let feedback = RolloutEvent::FeedbackRecorded {
            node: NodeId::new(1_003),
            sequence: 1,
            sums: Vec::new(),
            credits: Vec::new(),
            previous: None,
        };

        vec![
            of(
                RolloutEvent::RolloutStarted { name: name(), spec: Box::new(spec), weights: half() },
                "rollout eta-v5: started, v4 gets 50%, v5 50%",
            ),
            of(RolloutEvent::RolloutPaused { name: name() }, "rollout eta-v5: paused"),
            of(RolloutEvent::RolloutResumed { name: name() }, "rollout eta-v5: resumed"),
            of(RolloutEvent::RolloutApproved { name: name() }, "rollout eta-v5: approved"),
            of(
                RolloutEvent::RolloutAdvanced {
                    name: name(),
                    stage: 1,
                    weights: half(),
                    reason: String::new(),
                    evidence: evidence(),
                },
                "rollout eta-v5: stage 2, v4 gets 50%, v5 50%",
            ),
            of(
                RolloutEvent::RolloutHeld { name: name(), reason: reason(), evidence: evidence() },
                "rollout eta-v5: held: too slow",
            ),
            of(
                RolloutEvent::RolloutPublished {
                    name: name(),
                    weights: half(),
                    reason: reason(),
                    evidence: evidence(),
                },
                "rollout eta-v5: published, v4 gets 50%, v5 50%: too slow",
            ),
            of(
                RolloutEvent::RolloutFinished {
                    name: name(),
                    ending: RolloutOutcome::RolledBack,
                    weights: all(),
                    reason: reason(),
                    evidence: evidence(),
                },
                "rollout eta-v5: rolled back, v4 gets 100%: too slow",
            ),
            of(
                RolloutEvent::RolloutArmsSet { name: name(), arms: Vec::new(), weights: half() },
                "rollout eta-v5: arms set, v4 gets 50%, v5 50%",
            ),
            of(
                RolloutEvent::RolloutArmsQuarantined {
                    name: name(),
                    arms: vec![Ordinal::new(5)],
                    weights: all(),
                    reason: reason(),
                    evidence: evidence(),
                },
                "rollout eta-v5: arms taken out, v4 gets 100%: too slow",
            ),
            of(
                RolloutEvent::RolloutLearningDropped {
                    name: name(),
                    first_slice: 0,
                    last_slice: 1,
                    rewards: 7,
                },
                "rollout eta-v5: 7 rewards forgotten",
            ),
            of(feedback, "node 1003 sent rewards"),
        ]
    }

    fn resources() -> Vec<(Event, &'static str)> {
        let key =
            |kind: &str, name: &str| ResourceKey { kind: kind.parse().unwrap(), name: name.parse().unwrap() };
        let of = |event, words| (Event::Resource(event), words);

        let detail = |about: &str, text: &str| DetailUpdate {
            key: key("Alert", "errors"),
            uid: LogIndex::new(3),
            about: about.into(),
            after: LogIndex::new(0),
            text: text.into(),
            is_last: false,
        };

        let status = StatusUpdate {
            key: key("Contact", "ops"),
            uid: LogIndex::new(3),
            revision: LogIndex::new(3),
            status: r#"{"state":"failing","reason":"it answered with 404"}"#.into(),
        };

        let fires = detail("model eta", r#"{"state":"firing","why":"errorRatio is 2%"}"#);
        let many = vec![fires.clone(), fires.clone(), fires.clone(), fires.clone(), detail(".plan", "{}")];
        vec![
            of(
                ResourceEvent::ResourcePut { key: key("Job", "nightly"), document: "{}".into() },
                "job nightly was applied",
            ),
            of(
                ResourceEvent::ResourceStatusesSet { statuses: vec![status] },
                "contact ops: failing: it answered with 404",
            ),
            of(
                ResourceEvent::ResourceDetailsSet { details: vec![fires] },
                "alert errors, model eta: firing: errorRatio is 2%",
            ),
            of(
                ResourceEvent::ResourceDetailsSet { details: many },
                "alert errors, model eta: firing: errorRatio is 2%; alert errors, model eta: firing: errorRatio is 2%; \
                 alert errors, model eta: firing: errorRatio is 2%; and 1 more",
            ),
            of(
                ResourceEvent::ResourceDetailsSet { details: vec![detail(".plan", "{}")] },
                "alert errors: notes of its controller",
            ),
            of(ResourceEvent::ResourceGoing { key: key("Job", "nightly") }, "job nightly is being deleted"),
            of(ResourceEvent::ResourceDeleted { key: key("Job", "nightly") }, "job nightly was deleted"),
        ]
    }

    #[test]
    fn every_kind_of_event_has_words() {
        let before = weights(&[(4, 1_000_000)]);
        let label = |ordinal: Ordinal| format!("v{ordinal}");
        let all = [cluster_and_members(), models(), routes(), rollouts(), resources()].concat();
        for (event, expected) in &all {
            assert_eq!(describe(event, Some(&before), &label), *expected);
        }
        let kinds: BTreeSet<&str> = all.iter().map(|(event, _)| event.kind()).collect();
        assert_eq!(kinds.len(), 43);
    }

    #[test]
    fn an_event_names_what_it_is_about() {
        let all = [cluster_and_members(), models(), routes(), rollouts(), resources()];
        let found: Vec<Vec<String>> = all
            .iter()
            .filter_map(|events| events.last())
            .map(|(event, _)| about(event, &State::default()))
            .collect();
        assert_eq!(found, [["node/1003"], ["model/eta"], ["model/eta"], ["node/1003"], ["job/nightly"]]);
        assert_eq!(about(&rollouts()[0].0, &State::default()), ["rollout/eta-v5", "model/eta"]);
    }
}
