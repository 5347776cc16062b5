//! Storage formats of the types that are not stored field by field. Names are checked when they are read. Fields that
//! were added later are stored after all others. In `stored_as!`, the first closure encodes the in-memory value
//! (`live`), and the second decodes the stored one (`frozen`).

use std::collections::BTreeSet;
use std::sync::Arc;

use uuid::Uuid;

use super::{CodecError, Decode, Encode, invalid, stored_as, stored_without};
use crate::bucket::BUCKETS;
use crate::models::{Phase, Version};
use crate::ownership::{BucketRange, OwnershipTable};
use crate::resources::{Detail, Resource, ResourceKey};
use crate::rollouts::learning::PRIMARY;
use crate::rollouts::spec::{Experiment, GATE_WINDOW, Gate, Millis, OnFailure, Pause, Reward, StopRule};
use crate::rollouts::{Learning, Measure, RewardCell, RewardSum, RewardTotals};
use crate::{
    ArmName, ClusterId, KindName, LogIndex, MetricName, ModelName, NodeUuid, Ordinal, PartsPerMillion,
    Principal, RequestId, ResourceName, Rollout, RolloutName, Route, RuleName, VersionLabel,
};

macro_rules! names {
    ($( $name:ident $what:literal, )*) => {
        $( stored_as!($name as String, |live| live.as_str(), |text| text.parse().map_err(invalid($what))); )*
    };
}

names! {
    ModelName "model name",
    RuleName "rule name",
    RolloutName "rollout name",
    ArmName "arm name",
    MetricName "metric name",
    KindName "kind",
    ResourceName "resource name",
    VersionLabel "version label",
}

stored_as!(ClusterId as [u8; 16], |live| live.uuid().into_bytes(), |id| Ok(Self::new(Uuid::from_bytes(id))));
stored_as!(NodeUuid as [u8; 16], |live| live.uuid().into_bytes(), |id| Ok(Self::new(Uuid::from_bytes(id))));
stored_as!(RequestId as [u8; 16], |live| live.uuid().into_bytes(), |id| Ok(Self::new(Uuid::from_bytes(id))));
stored_as!(PartsPerMillion as u32, |live| live.get(), |value| Self::new(value).map_err(invalid("weight")));
stored_as!(Principal as String, |live| live.as_str(), |name| Ok(Self::named(&name)));

// True for `Hold`.
stored_as!(OnFailure as bool, |live| *live == OnFailure::Hold, |holds| Ok(if holds {
    Self::Hold
} else {
    Self::Rollback
}));

// `None` if the step waits for an approval.
stored_as!(
    Pause as Option<Millis>,
    |live| match live {
        Pause::For(pause) => Some(pause),
        Pause::UntilApproved => None,
    },
    |pause| Ok(pause.map_or(Self::UntilApproved, Self::For))
);

// `stored_without!` stores only the fields in braces. The fields after the braces are decoded as the given defaults,
// and `additions.rs` and `rewards.rs` store their real values.
stored_without!(Gate { test, min_samples, alpha } window: GATE_WINDOW);
stored_without!(Reward { kind, higher_is_better, labels } missing: None);
stored_without!(StopRule { probability_best, min_rewards } expected_loss: None);
stored_without!(Measure { what, version, value, lower, upper, samples } threshold: None, alpha: None);
stored_without!(RewardSum { rollout, started_at, arm, epoch, cluster, slice, totals } metric: PRIMARY);
stored_without!(RewardCell { slice, arm, stratum, cluster } metric: PRIMARY);
stored_without!(
    Experiment<V> {
        arms, metric, alpha, correction, decide_automatically, enrolment, min_rewards, max_duration
    }
    guardrails: Vec::new()
);
stored_without!(Version { ordinal, label, digest, size_bytes, signature, settings, phase } origin: None, process_bytes: 0, shared_bytes: None, standing: None, packages: None, contract: None, json_outputs: Vec::new(), column_order: Vec::new(), input_forms: Default::default(), classes: None, provenance: None, is_detector: false);
stored_without!(Route { epoch, weights, table } rules: Vec::new(), shadows: Vec::new(), fence: None, declared: None);
stored_without!(
    Rollout {
        name, spec, started_by, started_at, started, started_wall, revision, phase, stage, stage_since, approved,
        before, after, evidence, epochs, strata, learning
    }
    quarantined: BTreeSet::new(),
    verdicts: Vec::new()
);

/// This format has no `Retired`. Such a version is stored as `Ready`, and a snapshot lists it as retired separately.
#[derive(Encode, Decode)]
enum PhaseV1 {
    Registered,
    Ready,
    Failed(String),
}

stored_as!(
    Phase as PhaseV1,
    |live| match live {
        Phase::Registered => PhaseV1::Registered,
        Phase::Ready | Phase::Retired => PhaseV1::Ready,
        Phase::Failed(reason) => PhaseV1::Failed(reason.clone()),
    },
    |frozen| Ok(match frozen {
        PhaseV1::Registered => Self::Registered,
        PhaseV1::Ready => Self::Ready,
        PhaseV1::Failed(reason) => Self::Failed(reason),
    })
);

/// Rewards are summed by slice, which is a period of time. This holds the newest slice, the first and last slice of
/// each span whose rewards were dropped, and the rewards of the primary metric.
type LearningForm = (u32, Vec<(u32, u32)>, Vec<(RewardCell, RewardTotals)>);
stored_as!(
    Learning as LearningForm,
    |live| {
        let cells: Vec<_> = live.cells().filter(|(cell, _)| cell.metric == PRIMARY).collect();
        (live.newest_slice(), live.dropped(), cells)
    },
    |(newest_slice, dropped, cells)| {
        let mut live = Self::default();
        live.see_slice(newest_slice);
        for (cell, totals) in cells {
            live.add(cell, totals);
        }
        // The dropped spans must be restored after the cells. A slice that was still in progress when its rewards
        // were dropped can be in such a span and have cells too, which `add` would otherwise refuse.
        for (first, last) in dropped {
            live.refuse_slices(first, last);
        }
        Ok(live)
    }
);

// The end of each range of hash buckets, and the version that serves it. A range begins where the previous one ends.
stored_as!(
    OwnershipTable as Vec<(u32, Ordinal)>,
    |live| live.intervals().iter().map(|interval| (interval.end, interval.owner)).collect::<Vec<_>>(),
    |frozen| {
        let damaged =
            |reason: &str| CodecError::Damaged { what: "ownership table", reason: reason.to_owned() };
        let mut intervals = Vec::with_capacity(frozen.len());
        let mut start = 0;
        for (end, owner) in frozen {
            if end <= start {
                return Err(damaged("intervals are out of order"));
            }
            intervals.push(BucketRange { start, end, owner });
            start = end;
        }
        if start != BUCKETS {
            return Err(damaged("intervals do not cover all buckets"));
        }
        Ok(Self::from_intervals(intervals))
    }
);

type ResourceForm =
    (ResourceKey, LogIndex, LogIndex, Arc<str>, Option<Arc<str>>, bool, Vec<(Arc<str>, Detail)>);
stored_as!(
    Resource as ResourceForm,
    |live| {
        let details: Vec<_> = live.details.iter().collect();
        (&live.key, live.uid, live.revision, &live.document, &live.status, live.is_terminating, details)
    },
    |(key, uid, revision, document, status, is_terminating, details)| {
        let details = details.into_iter().collect();
        Ok(Self { key, uid, revision, document, status, is_terminating, details })
    }
);
