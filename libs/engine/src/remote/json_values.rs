//! Finds the tensor for JSON values that come without a type: a column of a sample, or a field of a service's answers.

use serde_json::Value;
use starling_domain::models::DataType;
use starling_tensors::Scalar;

use crate::output_map::column_of;
use crate::tensor::columns_out::OutputColumn;

/// Takes one value for each row. Lists of one length add an axis. Numbers are INT64 if all are written as whole ones.
/// Values that fit no tensor become their JSON texts, and so do all if `is_text` says that texts are expected.
pub fn column_of_json(rows: &[&Value], is_text: bool) -> Option<OutputColumn> {
    let (mut shape, mut values) = (vec![rows.len() as i64], rows.to_vec());
    while let Some(length) = common_length(&values) {
        shape.push(length as i64);
        values = values.iter().filter_map(|value| value.as_array()).flatten().collect();
    }
    let given = || values.iter().filter(|value| !value.is_null());
    let types: &[DataType] = match given().next() {
        None if is_text => &[DataType::Bytes],
        Some(_) if given().all(|value| value.is_string()) => &[DataType::Bytes],
        _ if is_text => &[],
        Some(_) if given().all(|value| value.is_boolean()) => &[DataType::Bool, DataType::Fp64],
        Some(_) if given().all(|value| value.is_i64()) => &[DataType::Int64, DataType::Fp64],
        _ if given().all(|value| value.is_number()) => &[DataType::Fp64],
        _ => &[],
    };
    let scalars = || values.iter().filter_map(|value| Scalar::from_json(value));
    types.iter().find_map(|data_type| column_of(*data_type, shape.clone(), scalars())).or_else(|| {
        let texts = Vec::from_iter(rows.iter().map(|row| (!row.is_null()).then(|| row.to_string())));
        let texts = texts.iter().map(|text| text.as_deref().map_or(Scalar::Null, Scalar::Text));
        column_of(DataType::Bytes, vec![rows.len() as i64], texts)
    })
}

/// `None` unless all values are lists of one length, which is not 0.
fn common_length(values: &[&Value]) -> Option<usize> {
    let length = values.first()?.as_array()?.len();
    (length > 0 && values.iter().all(|value| value.as_array().is_some_and(|it| it.len() == length)))
        .then_some(length)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn values_get_the_narrowest_type_that_holds_them_all() {
        for (rows, data_type, shape) in [
            (json!([1, 2]), DataType::Int64, vec![2]),
            (json!([1, null]), DataType::Fp64, vec![2]),
            (json!([1.0, 2]), DataType::Fp64, vec![2]),
            (json!([true, false]), DataType::Bool, vec![2]),
            (json!(["a", null]), DataType::Bytes, vec![2]),
            (json!([[0.5, 1], [2, 3]]), DataType::Fp64, vec![2, 2]),
            (json!([[1], [2, 3]]), DataType::Bytes, vec![2]),
            (json!([{ "a": 1 }, 2]), DataType::Bytes, vec![2]),
        ] {
            let column = column_of_json(&Vec::from_iter(rows.as_array().unwrap()), false).unwrap();
            assert_eq!((column.data_type, column.shape), (data_type, shape), "{rows}");
        }
    }
}
