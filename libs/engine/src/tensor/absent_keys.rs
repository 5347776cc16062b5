//! Gives a model that takes records, such as one behind a `DictVectorizer`, a value for each key that a row leaves out.
//! That value is the key's substitute. Such a model treats an absent key differently from a null.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use starling_domain::models::DataType;
use starling_proto::inference::ModelInferRequest;
use starling_tensors::bytes_elements;
use starling_tensors::missing::{ABSENT_PARAMETER, MISSING_PARAMETER, Substitute};

use super::gaps::packing_of;
use super::input_rules::{missing_parameter, missing_positions};
use crate::{InferError, message_tensors};

/// Maximum number of values that are added for the inputs that a request lacks.
const ADDED_MAX: usize = 1 << 23;

/// Keyed by input name.
pub type Substitutes = BTreeMap<String, Substitute>;

/// Fills in the substitute for each absent key. The signature check later reports malformed inputs, and any input
/// that is still missing because it has no substitute.
pub(super) fn fill(substitutes: &Substitutes, request: &mut ModelInferRequest) -> Result<(), InferError> {
    let refuse = |reason: String| Err(InferError::InvalidArgument(reason));
    if request.inputs.is_empty() {
        return refuse("the rows have none of the model's keys; one row needs one at least".to_owned());
    }

    // First fill the inputs that only some rows have, and count the rows.
    let mut rows = 0;
    for index in 0..request.inputs.len() {
        let sent = message_tensors::input(request, index);
        // The byte count limits the rows, because a shape such as `[n, 0]` can claim any number of them.
        let own_rows = sent.raw.zip(sent.shape.first()).map(|(raw, rows)| raw.len().min(*rows as usize));
        rows = rows.max(own_rows.unwrap_or_default());
        let input = &mut request.inputs[index];

        // This parameter lists the rows that left the key out.
        let Some(absent_rows) = input.parameters.remove(ABSENT_PARAMETER) else { continue };
        let Some(substitute) = substitutes.get(&input.name) else { continue };
        let positions = missing_positions(&absent_rows).unwrap_or_default();
        if fill_input(substitute, &positions, request, index).is_none() {
            let row = positions.first().map_or(1, |row| row.saturating_add(1));
            let name = &request.inputs[index].name;
            return refuse(format!(
                "row {row}, field '{name}': is missing; this model needs it in every row"
            ));
        }
    }

    // Then add the inputs that no row has.
    let needed_substitutes = needed_substitutes(substitutes, request);
    if rows.saturating_mul(needed_substitutes.len()) > ADDED_MAX {
        return refuse(format!("the rows leave out more than {ADDED_MAX} values; send fewer rows"));
    }

    for (name, substitute) in needed_substitutes {
        let (data_type, element) = match substitute {
            Substitute::Zero => (DataType::Fp64, 0_f64.to_le_bytes().to_vec()),
            Substitute::MissingNumber => (DataType::Fp64, f64::NAN.to_le_bytes().to_vec()),
            Substitute::MissingText => (DataType::Bytes, bytes_elements::single("")),
            Substitute::Text(text) => (DataType::Bytes, bytes_elements::single(text)),
            Substitute::Default { data_type, .. } => {
                (*data_type, substitute.element(*data_type).unwrap_or_default())
            }
            Substitute::Nothing => continue,
        };
        message_tensors::push_input(request, name, data_type, vec![rows as i64], element.repeat(rows).into());
        if let Some(added) = request.inputs.last_mut()
            && *substitute == Substitute::MissingText
            && rows > 0
        {
            added.parameters.extend([missing_parameter(&Vec::from_iter(0..rows))]);
        }
    }
    Ok(())
}

fn needed_substitutes<'a>(
    substitutes: &'a Substitutes,
    request: &ModelInferRequest,
) -> Vec<(&'a String, &'a Substitute)> {
    let sent = BTreeSet::from_iter(request.inputs.iter().map(|input| input.name.as_str()));
    Vec::from_iter(substitutes.iter().filter(|(name, _)| !sent.contains(name.as_str())))
}

/// Replaces the missing values at `positions` by the substitute. `None` if the input cannot hold it.
fn fill_input(
    substitute: &Substitute,
    positions: &BTreeSet<usize>,
    request: &mut ModelInferRequest,
    index: usize,
) -> Option<()> {
    let sent = message_tensors::input(request, index);
    let Some((data_type, raw)) = sent.data_type().zip(sent.raw) else { return Some(()) };

    let packing = packing_of(&request.inputs[index]);
    let with_element = |element: &[u8]| {
        let chosen = |(at, own)| if positions.contains(&at) { element } else { own };
        bytes_elements::join(bytes_elements::slices(&raw).enumerate().map(chosen)).0.to_vec()
    };

    let filled = match (substitute, packing, data_type.element_bytes()) {
        (Substitute::MissingNumber | Substitute::MissingText, ..) => return Some(()),
        (Substitute::Zero | Substitute::Default { .. }, Some(packing), _) => {
            with_element(&substitute.element(packing.data_type)?)
        }
        (Substitute::Zero | Substitute::Default { .. }, None, Some(size)) => {
            let own = substitute.element(data_type)?;
            let mut filled = raw.to_vec();
            let elements = filled.chunks_exact_mut(size).enumerate();
            elements
                .filter(|(at, _)| positions.contains(at))
                .for_each(|(_, element)| element.copy_from_slice(&own));
            filled
        }
        (Substitute::Text(text) | Substitute::Default { text, .. }, None, None) => {
            // Only explicit nulls stay marked as missing.
            let parameters = &mut request.inputs[index].parameters;
            let gaps = parameters.remove(MISSING_PARAMETER).and_then(|gaps| missing_positions(&gaps));
            let nulls = Vec::from_iter(gaps.unwrap_or_default().difference(positions).copied());
            parameters.extend((!nulls.is_empty()).then(|| missing_parameter(&nulls)));
            with_element(text.as_bytes())
        }
        _ => return None,
    };
    message_tensors::replace_input(request, index, data_type, filled);

    Some(())
}

/// The substitutes that a request needs, as JSON for the inference log; empty if it needs none.
pub fn note(substitutes: &Substitutes, request: &ModelInferRequest) -> String {
    if substitutes.is_empty() {
        return String::new();
    }
    let marked = request.inputs.iter().filter(|input| input.parameters.contains_key(ABSENT_PARAMETER));
    let marked = marked.filter_map(|input| substitutes.get_key_value(&input.name));
    let needed = BTreeMap::from_iter(marked.chain(needed_substitutes(substitutes, request)));
    if needed.is_empty() { String::new() } else { serde_json::to_string(&needed).unwrap_or_default() }
}

/// Fills in the substitutes from a logged [`note`], so that a replay gets the same values as the original run.
pub fn with_logged_substitutes<'a>(note: &str, request: &'a ModelInferRequest) -> Cow<'a, ModelInferRequest> {
    if note.is_empty() {
        return Cow::Borrowed(request);
    }
    let Ok(substitutes) = serde_json::from_str::<Substitutes>(note) else { return Cow::Borrowed(request) };
    let mut filled = request.clone();
    if fill(&substitutes, &mut filled).is_ok() { Cow::Owned(filled) } else { Cow::Borrowed(request) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tensor::input_rules::positions_parameter;

    fn with_gaps() -> ModelInferRequest {
        let mut request = ModelInferRequest::default();
        let numbers = [f64::NAN, f64::NAN].map(f64::to_le_bytes).concat();
        message_tensors::push_input(&mut request, "km", DataType::Fp64, vec![2], numbers.into());
        message_tensors::push_input(&mut request, "zone", DataType::Bytes, vec![2], vec![0; 8].into());
        request.inputs[1].parameters.extend([missing_parameter(&[0, 1])]);
        for input in &mut request.inputs {
            input.parameters.extend([positions_parameter(ABSENT_PARAMETER, &[1])]);
        }
        request
    }

    #[test]
    fn only_the_gaps_that_are_no_nulls_are_filled_and_the_log_gets_the_same() {
        let substitutes =
            [("km", Substitute::Zero), ("tolls", Substitute::Zero), ("zone", Substitute::Text("?".into()))];
        let substitutes = Substitutes::from(substitutes.map(|(name, it)| (name.to_owned(), it)));
        let mut filled = with_gaps();
        fill(&substitutes, &mut filled).unwrap();
        let expected =
            [[f64::NAN, 0.0].map(f64::to_le_bytes).concat(), b"\0\0\0\0\x01\0\0\0?".to_vec(), vec![0; 16]];
        assert_eq!(filled.raw_input_contents, expected);
        assert_eq!(filled.inputs[1].parameters, [missing_parameter(&[0])].into());
        assert_eq!(*with_logged_substitutes(&note(&substitutes, &with_gaps()), &with_gaps()), filled);
        assert_eq!(note(&substitutes, &filled), "");
    }

    #[test]
    fn a_key_without_a_substitute_is_needed_and_a_claimed_length_costs_nothing() {
        let needed = Substitutes::from([("km".to_owned(), Substitute::Nothing)]);
        assert!(
            fill(&needed, &mut with_gaps())
                .unwrap_err()
                .to_string()
                .contains("row 2, field 'km': is missing")
        );
        let mut request = ModelInferRequest::default();
        message_tensors::push_input(
            &mut request,
            "other",
            DataType::Fp64,
            vec![1 << 40, 0],
            Vec::new().into(),
        );
        fill(&Substitutes::from([("km".to_owned(), Substitute::Zero)]), &mut request).unwrap();
        assert_eq!(request.inputs[1].shape, [0]);
    }
}
