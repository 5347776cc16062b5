//! The storage format of commands. Numbers `0x01xx` are for the cluster, `0x02xx` for members, `0x03xx` for
//! models, `0x04xx` for routes, `0x07xx` for rollouts, `0x08xx` for resources. Numbers and versions are only
//! ever added.

#![allow(clippy::disallowed_names, reason = "the macro binds each field by its released name")]

use super::numbers::{Extended, numbered};
use super::rewards::{restore_rewards, store_rewards};
use super::settings::{restore_version, store_version};
use super::stored;
use crate::resources::ResourceCommand;
use crate::rollouts::commands::StepHeader;
use crate::rollouts::quality::QualityVerdict;
use crate::rollouts::{FeedbackDelta, RolloutCommand, RolloutSpec};
use crate::routes::fence::FenceCommand;
use crate::{ClusterCommand, Command, MemberCommand, ModelCommand, RouteCommand};

// `0x0101 Found { cluster_id }` gives a variant its type number and the order of its stored fields. `adds` names a
// field that grew in later versions. `others` lists the (number, version) pairs of the variants that are encoded by
// hand in `store` and decoded in `restore`. `stored` takes a type number, a schema version and the fields.
numbered! {
    Command {
        Cluster(ClusterCommand),
        Member(MemberCommand),
        Model(ModelCommand),
        Route(RouteCommand),
        Rollout(RolloutCommand),
        Resource(ResourceCommand),
    }
}

numbered! {
    ClusterCommand {
        0x0101 Found { cluster_id },
        0x0102 RaiseFeatureLevel { level },
        0x0103 Checkpoint {},
        0x0104 SetHashKey { key },
    }
}

numbered! {
    MemberCommand {
        0x0201 Join { node_uuid, addresses, labels, max_feature_level, starling_version },
        0x0202 Drain { node_id },
        0x0203 Undrain { node_id },
        0x0204 Remove { node_id },
        0x0205 SetLabels { node_id, labels },
        0x0206 SetHandedOver { node_id, stamp },
        0x0207 RemoveLost { node_id, is_non_voting, last_seen },
        0x0208 NoteRestoredDisk { node_id, since, until },
    }
}

numbered! {
    ModelCommand {
        0x0302 MarkReady { model, ordinal },
        0x0303 MarkFailed { model, ordinal, reason },
        0x0304 DeleteVersion { model, version },
        0x0305 DeleteModel { model },
        0x0307 Recall { model, version },
        0x0308 SetOrigin { model, ordinal, origin },
        0x0309 SetSize { model, ordinal, process_bytes },
        0x030a SetMemory { model, ordinal, process_bytes, shared_bytes },
        0x030b SetClasses { model, ordinal, classes },
    }
    others [(0x0301, 1), (0x0301, 2), (0x0301, 3), (0x0301, 4), (0x0301, 5), (0x0301, 6), (0x0301, 7), (0x0301, 8), (0x0301, 9), (0x0301, 10), (0x0306, 1), (0x0306, 2)]
    store {
        Self::RegisterVersion { model, label, digest, size_bytes, signature, settings, packages, contract, json_outputs, column_order, input_forms, provenance, is_detector } => {
            let leading = (model, label, digest, size_bytes);
            match (packages, contract) {
                _ if provenance.is_some() => {
                    let added = (settings.max_memory_bytes, &signature.matrix, packages, contract);
                    let forms = (&json_outputs[..], &column_order[..], input_forms);
                    stored(0x0301, 10, &((leading, signature, settings, added), forms, (provenance, is_detector)))
                }
                _ if !input_forms.is_empty() => {
                    let added = (settings.max_memory_bytes, &signature.matrix, packages, contract);
                    stored(0x0301, 9, &((leading, signature, settings, added), &json_outputs[..], &column_order[..], input_forms))
                }
                _ if !column_order.is_empty() => {
                    let added = (settings.max_memory_bytes, &signature.matrix, packages, contract);
                    stored(0x0301, 8, &((leading, signature, settings, added), &json_outputs[..], &column_order[..]))
                }
                _ if !json_outputs.is_empty() => {
                    let added = (settings.max_memory_bytes, &signature.matrix, packages, contract);
                    stored(0x0301, 7, &((leading, signature, settings, added), &json_outputs[..]))
                }
                (_, Some(contract)) => {
                    let added = (settings.max_memory_bytes, &signature.matrix, packages, contract);
                    stored(0x0301, 6, &(leading, signature, settings, added))
                }
                (None, None) => store_version(0x0301, leading, signature, settings),
                (Some(packages), None) => {
                    let added = (settings.max_memory_bytes, &signature.matrix, packages);
                    stored(0x0301, 5, &(leading, signature, settings, added))
                }
            }
        }
        Self::SetPlacement { model, replicas, idle_millis } => match idle_millis {
            None => stored(0x0306, 1, &(model, replicas)),
            Some(idle_millis) => stored(0x0306, 2, &(model, replicas, idle_millis)),
        },
    }
    restore(reader) {
        (0x0301, 1..=10) => {
            let (model, label, digest, size_bytes) = reader.next()?;
            let (signature, settings) = restore_version(reader)?;
            // Version 6 stores the packages as an `Option`, version 5 as a plain value, and older ones not at all.
            let packages = if reader.version >= 6 { reader.next()? } else { reader.part_since(5)? };
            // Likewise, the contract is an `Option` from version 7 on.
            let contract = if reader.version >= 7 { reader.next()? } else { reader.part_since(6)? };
            let json_outputs = reader.part_since::<Vec<String>>(7)?.unwrap_or_default().into();
            let column_order = reader.part_since::<Vec<String>>(8)?.unwrap_or_default().into();
            let input_forms = reader.part_since(9)?.unwrap_or_default();
            let (provenance, is_detector) = reader.part_since(10)?.unwrap_or((None, false));
            Some(Self::RegisterVersion { model, label, digest, size_bytes, signature, settings, packages, contract, json_outputs, column_order, input_forms, provenance, is_detector })
        }
        (0x0306, 1..=2) => {
            let (model, replicas) = reader.next()?;
            Some(Self::SetPlacement { model, replicas, idle_millis: reader.part_since(2)? })
        }
    }
}

numbered! {
    RouteCommand {
        Fence(FenceCommand),
        0x0401 Set { model, weights, expected_epoch },
        0x0402 Configure { model, rules, shadows, expected_epoch },
        0x0407 Declare { model, weights },
    }
}

numbered! {
    FenceCommand {
        0x0403 Set { model, when_cut_off },
        0x0404 Activate { model, prepared_at, witnesses },
        0x0405 Settle { model, at, witnesses },
        0x0406 Delay { model, waits_for },
    }
}

numbered! {
    RolloutCommand {
        0x0701 Start { name, spec, again } adds spec: RolloutSpec,
        0x0702 Pause { name },
        0x0703 Resume { name },
        0x0704 Promote { name, full, winner },
        0x0705 Abort { name, reason },
        0x0706 Undo { name },
        0x0707 SetArms { name, arms },
        0x0708 DropLearning { name, from, to },
        0x0709 Advance { step, stage } adds step: StepHeader,
        0x070a RollBack { step } adds step: StepHeader,
        0x070b Hold { step } adds step: StepHeader,
        0x070c Publish { step, weights } adds step: StepHeader,
        0x070d Conclude { step, winner } adds step: StepHeader,
        0x0710 Steer { name, expected_revision, act },
        0x0711 RecordVerdict { name, run, verdict } adds verdict: QualityVerdict,
    }
    others [(0x070e, 1), (0x070e, 2), (0x070e, 3), (0x070f, 1)]
    store {
        Self::RecordFeedback(FeedbackDelta { node, sequence, sums, credits }) => {
            // `()` stands for the field `previous`, which only the corresponding event has.
            store_rewards(0x070e, (node, sequence), sums, credits, ())
        }
        Self::Quarantine { step, arms } => {
            // `more` returns the fields that the step's own encoding leaves out.
            stored(0x070f, 1, &(step, step.more().unwrap_or_default(), arms))
        }
    }
    restore(reader) {
        (0x070e, 1..=3) => {
            let (node, sequence) = reader.next()?;
            let (sums, credits, ()) = restore_rewards(reader)?;
            Some(Self::RecordFeedback(FeedbackDelta { node, sequence, sums, credits }))
        }
        (0x070f, 1) => {
            let (step, more, arms): (StepHeader, _, _) = reader.next()?;
            Some(Self::Quarantine { step: step.with_additions(Some(more)), arms })
        }
    }
}

numbered! {
    ResourceCommand {
        0x0801 Put { key, document, needs, expected },
        0x0802 SetStatuses { statuses },
        0x0803 Delete { key, uid, at_once },
        0x0804 SetDetails { details },
        0x0805 SetDetailsTogether { details },
    }
}
