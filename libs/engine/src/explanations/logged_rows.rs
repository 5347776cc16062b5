//! Prepares rows of the inference log or of a table for the model that explains them.

use bytes::Bytes;
use starling_domain::Signature;
use starling_domain::models::DataType;
use starling_proto::inference::ModelInferRequest;
use starling_tensors::missing::MISSING_PARAMETER;
use starling_tensors::{bytes_elements, cast};

use crate::tensor::input_rules::InputRules;

/// Fits a request with raw contents to a model that rejects missing values. Such a model gets empty strings
/// for missing ones, and rows that lack an integer or a boolean are left out: another version has answered them.
pub fn adapt_missing_values(
    mut rows: ModelInferRequest,
    signature: &Signature,
    rules: &InputRules,
) -> ModelInferRequest {
    if rules.is_table {
        return rows;
    }
    let count = rows.inputs.first().and_then(|input| input.shape.first()).map_or(0, |rows| *rows as usize);
    let mut stays = vec![true; count];
    // Integers and booleans with missing values arrive as FP64 with NaN. This lists the index and declared type of
    // such inputs, which are cast back after the rows that cannot be cast have been dropped.
    let mut narrowed = Vec::new();
    let specs = signature.input_finder();
    for (index, (input, raw)) in rows.inputs.iter_mut().zip(&rows.raw_input_contents).enumerate() {
        input.parameters.remove(MISSING_PARAMETER);
        let declared = specs.get(&input.name).map(|spec| spec.data_type);
        if let Some(declared) =
            declared.filter(|it| input.datatype == DataType::Fp64.name() && !it.is_float())
        {
            for (stays, row) in stays.iter_mut().zip(split_rows(&input.datatype, raw, count)) {
                *stays &= cast(DataType::Fp64, row, declared).is_some();
            }
            narrowed.push((index, declared));
        }
    }
    if !stays.contains(&true) || narrowed.is_empty() {
        return rows;
    }
    for (input, raw) in rows.inputs.iter_mut().zip(&mut rows.raw_input_contents) {
        let kept = split_rows(&input.datatype, raw, count).into_iter().zip(&stays);
        let kept: Vec<&[u8]> = kept.filter_map(|(row, stays)| stays.then_some(row)).collect();
        input.shape.iter_mut().take(1).for_each(|length| *length = kept.len() as i64);
        *raw = kept.concat().into();
    }
    for (index, declared) in narrowed {
        let raw = &mut rows.raw_input_contents[index];
        *raw = cast(DataType::Fp64, raw, declared).unwrap_or_default().into();
        declared.name().clone_into(&mut rows.inputs[index].datatype);
    }
    rows
}

fn split_rows<'a>(datatype: &str, raw: &'a Bytes, rows: usize) -> Vec<&'a [u8]> {
    if datatype != DataType::Bytes.name() {
        return raw.chunks((raw.len() / rows.max(1)).max(1)).collect();
    }
    let starts = bytes_elements::starts(raw);
    let starts: Vec<usize> =
        starts.iter().copied().step_by(((starts.len() - 1) / rows.max(1)).max(1)).collect();
    starts.windows(2).map(|pair| &raw[pair[0]..pair[1]]).collect()
}

#[cfg(test)]
mod tests {
    use starling_domain::models::TensorSpec;

    use super::*;
    use crate::tensor::input_rules::missing_parameter;

    #[test]
    fn a_model_without_gaps_gets_empty_strings_and_no_rows_that_lack_an_integer() {
        let age =
            TensorSpec { name: "age".into(), data_type: DataType::Int8, shape: vec![-1], optional: false };
        let signature = Signature { inputs: vec![age], outputs: Vec::new(), batchable: true, matrix: None };
        let request = |datatype: &str, ages: Vec<u8>, plans: &[&str]| {
            let mut request = ModelInferRequest::default();
            let shape = vec![plans.len() as i64];
            request.push_raw("age", datatype, shape.clone(), ages);
            request.push_raw(
                "plan",
                "BYTES",
                shape,
                plans.iter().flat_map(bytes_elements::single).collect::<Vec<_>>(),
            );
            request
        };
        let mut logged =
            request("FP64", [1.0, f64::NAN, 3.0].map(f64::to_le_bytes).concat(), &["a", "b", ""]);
        logged.inputs[1].parameters.extend([missing_parameter(&[2])]);
        let table = InputRules { is_table: true, ..InputRules::default() };
        assert_eq!(adapt_missing_values(logged.clone(), &signature, &table), logged);
        assert_eq!(
            adapt_missing_values(logged, &signature, &InputRules::default()),
            request("INT8", vec![1, 3], &["a", ""])
        );
    }
}
