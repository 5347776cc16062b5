//! Compares versions that take different inputs. Each version receives the inputs that it knows, so only the inputs
//! that both take must agree.

use super::first_difference;
use crate::models::TensorSpec;
use crate::{FeatureLevel, Signature};

/// Feature level from which versions with different inputs can share traffic, and a rollout can have `newInputs`.
pub const NEW_INPUTS_SINCE: FeatureLevel = FeatureLevel::new(14);

/// Like [`first_difference`], but ignores which inputs each version takes and needs.
pub fn first_conflict(old: &Signature, new: &Signature) -> Option<String> {
    let (old, new) = old.in_common_form(new);
    first_difference(&shared(&old, &new), &shared(&new, &old))
}

/// Names of the inputs that `new` requires and `old` does not, in the order of `new`.
pub fn newly_required(old: &Signature, new: &Signature) -> Vec<String> {
    let (old, new) = old.in_common_form(new);
    let old_inputs = old.input_finder();
    let was_required = |name: &str| old_inputs.get(name).is_some_and(|before| !before.optional);
    let added = new.inputs.iter().filter(|input| !input.optional && !was_required(&input.name));
    added.map(|input| input.name.clone()).collect()
}

/// The signature with only the inputs that `other` takes too.
fn shared(signature: &Signature, other: &Signature) -> Signature {
    let theirs = other.input_finder();
    let is_shared = |input: &&TensorSpec| theirs.contains(&input.name);
    let inputs = signature.inputs.iter().filter(is_shared);
    Signature {
        inputs: inputs.map(|input| TensorSpec { optional: false, ..input.clone() }).collect(),
        outputs: signature.outputs.clone(),
        batchable: signature.batchable,
        matrix: None,
    }
}
