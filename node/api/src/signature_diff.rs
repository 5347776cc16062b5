//! Describes in one line how the inputs and outputs of two versions differ.

use starling_domain::Signature;
use starling_domain::codec::FEATURE_LEVEL_MIN;
use starling_domain::models::{NameFinder, TensorSpec};
use starling_domain::rollouts::{difference_at, newly_required};
use starling_strings::{join_first, shorten};
use starling_tensors::names::are_same_name;

/// Maximum number of differences that are described in full.
const SPELT_OUT_MAX: usize = 4;
/// Maximum number of characters of a name that are shown.
const NAME_CHARACTERS_MAX: usize = 60;

/// Describes the differences if `candidate` could break callers of `stable`. A rollout is then refused, and
/// `starling ci` fails.
pub fn incompatibility(stable: &Signature, candidate: &Signature) -> Option<String> {
    let has_no_earlier_spelling = |name: &String| earlier_spelling(stable, candidate, name).is_none();
    let breaks_callers = has_conflict(stable, candidate)
        || newly_required(stable, candidate).iter().any(has_no_earlier_spelling);
    breaks_callers.then(|| differences(stable, candidate))
}

/// Whether a tensor of `new` breaks the callers of `old`, given that nodes convert inputs between number types.
fn has_conflict(old: &Signature, new: &Signature) -> bool {
    // The check depends on a cluster's feature level. Every cluster that accepts changes has at least this one.
    let find_conflict = difference_at(FEATURE_LEVEL_MIN);
    find_conflict(old, new).is_some()
}

/// Returns the old name of a required input that was only respelled, such as `UserAge` for the `name` `user_age`.
/// Its type and shape must be compatible too. If a model takes one matrix, each named column counts as an input.
pub fn earlier_spelling(old: &Signature, new: &Signature, name: &str) -> Option<String> {
    let old = old.by_column();
    let new = new.by_column();
    let is_replaced = |input: &&TensorSpec| {
        !input.optional
            && are_same_name(&input.name, name)
            && new.inputs.iter().all(|other| other.name != input.name)
    };
    let before = old.inputs.iter().find(is_replaced)?;
    let now = new.inputs.iter().find(|input| input.name == name)?;
    let signature_with_only = |input: &TensorSpec| Signature {
        inputs: vec![TensorSpec { name: name.to_owned(), ..input.clone() }],
        outputs: Vec::new(),
        batchable: true,
        matrix: None,
    };
    if has_conflict(&signature_with_only(before), &signature_with_only(now)) {
        return None;
    }
    Some(before.name.clone())
}

/// Describes how `new` differs from `old`. Empty if they are equal.
pub fn differences(old: &Signature, new: &Signature) -> String {
    let (old, new) = old.in_common_form(new);
    let mut changes = between("input", &old.inputs, &new.inputs);
    changes.extend(between("output", &old.outputs, &new.outputs));
    join_first(changes, SPELT_OUT_MAX, ", ")
}

fn between(kind: &str, old: &[TensorSpec], new: &[TensorSpec]) -> Vec<String> {
    let in_old = NameFinder::new(old, |spec| spec.name.as_str());
    let in_new = NameFinder::new(new, |spec| spec.name.as_str());
    let changed = new.iter().filter_map(|now| match in_old.get(&now.name) {
        None => Some(format!("{kind} {} {} is new", name(now), format_type_and_shape(now))),
        Some(before) if format_type_and_shape(before) != format_type_and_shape(now) => Some(format!(
            "{kind} {} is {} instead of {}",
            name(now),
            format_type_and_shape(now),
            format_type_and_shape(before)
        )),
        Some(_) => None,
    });
    let gone = old.iter().filter(|before| !in_new.contains(&before.name));
    changed.chain(gone.map(|before| format!("{kind} {} is gone", name(before)))).collect()
}

fn name(spec: &TensorSpec) -> String {
    format!("'{}'", shorten(&spec.name, NAME_CHARACTERS_MAX))
}

/// Formats type and shape, such as `FP32 [-1,4]`.
fn format_type_and_shape(spec: &TensorSpec) -> String {
    let lengths: Vec<String> = spec.shape.iter().map(i64::to_string).collect();
    let optional = if spec.optional { ", which may be left out" } else { "" };
    format!("{} [{}]{optional}", spec.data_type.name(), lengths.join(","))
}

#[cfg(test)]
mod tests {
    use starling_domain::models::DataType;

    use super::*;

    fn spec(name: &str, data_type: DataType, shape: &[i64]) -> TensorSpec {
        TensorSpec { name: name.to_owned(), data_type, shape: shape.to_vec(), optional: false }
    }

    fn signature(inputs: &[TensorSpec], outputs: &[TensorSpec]) -> Signature {
        Signature { inputs: inputs.to_vec(), outputs: outputs.to_vec(), batchable: true, matrix: None }
    }

    #[test]
    fn added_removed_and_changed_tensors_are_listed_with_types_and_shapes() {
        use DataType::{Fp32, Int64};
        let old = signature(
            &[spec("x", Fp32, &[-1, 4]), spec("age", Int64, &[-1])],
            &[spec("scores", Fp32, &[-1, 10])],
        );
        let new = signature(
            &[spec("x", Fp32, &[-1, 5]), spec("tenure", Int64, &[-1])],
            &[spec("scores", Fp32, &[-1, 11])],
        );
        assert_eq!(
            differences(&old, &new),
            "input 'x' is FP32 [-1,5] instead of FP32 [-1,4], input 'tenure' INT64 [-1] is new, \
             input 'age' is gone, output 'scores' is FP32 [-1,11] instead of FP32 [-1,10]"
        );
        assert_eq!(differences(&old, &old), "");
    }

    #[test]
    fn a_thousand_differences_are_one_line() {
        let inputs: Vec<TensorSpec> = (0..1_000)
            .map(|number| spec(&format!("{number}-{}", "x".repeat(1_000)), DataType::Fp32, &[]))
            .collect();
        let message = differences(&signature(&[], &[]), &signature(&inputs, &[]));
        assert!(message.ends_with(", and 996 more"), "{message}");
        assert!(message.len() < 500, "{message}");
    }
}
