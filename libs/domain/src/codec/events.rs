//! The storage format of events, which are kept forever. Numbers `0x81xx` are for the cluster, `0x82xx` for
//! members, `0x83xx` for models, `0x84xx` for routes, `0x87xx` for rollouts, `0x88xx` for resources. Numbers
//! and versions are only ever added.

#![allow(clippy::disallowed_names, reason = "the macro binds each field by its released name")]

use super::numbers::{Extended, numbered};
use super::rewards::{restore_rewards, store_rewards};
use super::settings::{restore_version, store_version};
use super::stored;
use crate::resources::ResourceEvent;
use crate::rollouts::quality::QualityVerdict;
use crate::rollouts::{Measure, RolloutEvent, RolloutSpec};
use crate::routes::fence::FenceEvent;
use crate::{ClusterEvent, Event, MemberEvent, ModelEvent, RouteEvent};

// `0x8101 ClusterFounded { cluster_id }` gives a variant its type number and the order of its stored fields. `adds`
// names a field that grew in later versions. `others` lists the (number, version) pairs of the variants that are
// encoded by hand in `store` and decoded in `restore`. `stored` takes a type number, a schema version and the fields.
numbered! {
    Event {
        Cluster(ClusterEvent),
        Member(MemberEvent),
        Model(ModelEvent),
        Route(RouteEvent),
        Rollout(RolloutEvent),
        Resource(ResourceEvent),
    }
}

numbered! {
    ClusterEvent {
        0x8101 ClusterFounded { cluster_id },
        0x8102 FeatureLevelRaised { level },
        0x8103 CheckpointTaken {},
        0x8104 HashKeySet { key },
    }
}

numbered! {
    MemberEvent {
        0x8201 NodeJoined { node_id, node_uuid, addresses, labels, max_feature_level, starling_version },
        0x8202 NodeAnnounced { node_id, addresses, labels, max_feature_level, starling_version },
        0x8203 NodeDrained { node_id },
        0x8204 NodeUndrained { node_id },
        0x8205 NodeRemoved { node_id },
        0x8206 NodeLabelsSet { node_id, labels },
        0x8207 NodeHandedOver { node_id, stamp },
        0x8208 NodeLost { node_id, is_non_voting, last_seen },
        0x8209 NodeDiskRestored { node_id, since, until },
    }
}

numbered! {
    ModelEvent {
        0x8302 VersionReady { model, ordinal },
        0x8303 VersionFailed { model, ordinal, reason },
        0x8304 VersionRetried { model, ordinal },
        0x8305 VersionDeleted { model, ordinal },
        0x8306 ModelDeleted { model },
        0x8307 PlacementSet { model, replicas },
        0x8308 VersionRetired { model, ordinal },
        0x8309 OriginSet { model, ordinal, origin },
        0x830a IdleTimeSet { model, idle_millis },
        0x830b SizeSet { model, ordinal, process_bytes },
        0x830c MemorySet { model, ordinal, shared_bytes },
        0x830d PackagesSet { model, ordinal, packages },
        0x830e ClassesSet { model, ordinal, classes },
        0x830f ContractSet { model, ordinal, contract },
        0x8310 JsonOutputsSet { model, ordinal, outputs },
        0x8311 ColumnOrderSet { model, ordinal, columns },
        0x8312 InputFormsSet { model, ordinal, forms },
        0x8313 ProvenanceSet { model, ordinal, provenance, is_detector },
    }
    others [(0x8301, 1), (0x8301, 2), (0x8301, 3), (0x8301, 4)]
    store {
        Self::VersionRegistered { model, ordinal, label, digest, size_bytes, signature, settings } => {
            store_version(0x8301, (model, ordinal, label, digest, size_bytes), signature, settings)
        }
    }
    restore(reader) {
        (0x8301, 1..=4) => {
            let (model, ordinal, label, digest, size_bytes) = reader.next()?;
            let (signature, settings) = restore_version(reader)?;
            Some(Self::VersionRegistered { model, ordinal, label, digest, size_bytes, signature, settings })
        }
    }
}

numbered! {
    RouteEvent {
        Fence(FenceEvent),
        0x8401 RouteSet { model, weights },
        0x8402 RouteConfigured { model, rules, shadows },
        0x8408 RouteDeclared { model, weights },
    }
}

numbered! {
    FenceEvent {
        0x8403 RouteFenced { model, when_cut_off },
        0x8404 RoutePrepared { model, weights },
        0x8405 RouteActivated { model, weights, witnesses },
        0x8406 RouteSettled { model, at, witnesses },
        0x8407 RouteDelayed { model, waits_for },
    }
}

numbered! {
    RolloutEvent {
        0x8701 RolloutStarted { name, spec, weights } adds spec: RolloutSpec,
        0x8702 RolloutPaused { name },
        0x8703 RolloutResumed { name },
        0x8704 RolloutAdvanced { name, stage, weights, reason, evidence } adds evidence: Vec<Measure>,
        0x8705 RolloutHeld { name, reason, evidence } adds evidence: Vec<Measure>,
        0x8706 RolloutPublished { name, weights, reason, evidence } adds evidence: Vec<Measure>,
        0x8707 RolloutFinished { name, ending, weights, reason, evidence } adds evidence: Vec<Measure>,
        0x8708 RolloutArmsSet { name, arms, weights },
        0x8709 RolloutLearningDropped { name, first_slice, last_slice, rewards },
        0x870b RolloutApproved { name },
        0x870d RolloutMeasured { name, verdict } adds verdict: QualityVerdict,
    }
    others [(0x870a, 1), (0x870a, 2), (0x870a, 3), (0x870c, 1)]
    store {
        Self::FeedbackRecorded { node, sequence, sums, credits, previous } => {
            store_rewards(0x870a, (node, sequence), sums, credits, previous)
        }
        Self::RolloutArmsQuarantined { name, arms, weights, reason, evidence } => {
            // `more` returns the fields that the evidence's own encoding leaves out.
            stored(0x870c, 1, &(name, arms, weights, reason, evidence, evidence.more().unwrap_or_default()))
        }
    }
    restore(reader) {
        (0x870a, 1..=3) => {
            let (node, sequence) = reader.next()?;
            let (sums, credits, previous) = restore_rewards(reader)?;
            Some(Self::FeedbackRecorded { node, sequence, sums, credits, previous })
        }
        (0x870c, 1) => {
            let (name, arms, weights, reason, evidence): (_, _, _, _, Vec<Measure>) = reader.next()?;
            let evidence = evidence.with_additions(Some(reader.next()?));
            Some(Self::RolloutArmsQuarantined { name, arms, weights, reason, evidence })
        }
    }
}

numbered! {
    ResourceEvent {
        0x8801 ResourcePut { key, document },
        0x8802 ResourceStatusesSet { statuses },
        0x8803 ResourceGoing { key },
        0x8804 ResourceDeleted { key },
        0x8805 ResourceDetailsSet { details },
    }
}
