//! Builds an example row that resembles the training data, for a model that was pushed without a sample.

use bytes::Bytes;
use starling_domain::models::{DataType, TensorSpec};
use starling_tensors::cast;
use starling_trees::plan::Probes;

/// Sets each float column of `row` to the median of its probes: the training values or thresholds that the compiled
/// model stores. Categorical columns are unchanged.
pub(super) fn build(inputs: &[TensorSpec], row: &[Bytes], probes: &[Probes<'_>]) -> Vec<Bytes> {
    let mut columns = probes.iter();
    let typical = |(spec, raw): (&TensorSpec, &Bytes)| {
        let count = spec.data_type.element_bytes().map_or(1, |size| raw.len() / size);
        let input_probes = Vec::from_iter(columns.by_ref().take(count));
        let numbers =
            if spec.data_type.is_float() { cast(spec.data_type, raw, DataType::Fp64) } else { None };
        let replaced = numbers.and_then(|numbers| {
            let (originals, _) = numbers.as_chunks::<8>();
            let chosen = originals
                .iter()
                .zip(input_probes)
                .map(|(original, probes)| median(probes).map_or(*original, f64::to_le_bytes));
            cast(DataType::Fp64, &Vec::from_iter(chosen).concat(), spec.data_type)
        });
        replaced.filter(|replaced| replaced.len() == raw.len()).map_or_else(|| raw.clone(), Bytes::from)
    };
    inputs.iter().zip(row).map(typical).collect()
}

/// The median, rounded to three significant digits. `None` for a categorical column.
fn median(probes: &Probes<'_>) -> Option<f64> {
    if !probes.categories.is_empty() {
        return None;
    }
    let known = [&probes.typical, &probes.limits, &probes.numbers].into_iter().find(|it| !it.is_empty())?;
    let mut numbers = Vec::from_iter(known.iter().copied().filter(|number| number.is_finite()));
    numbers.sort_by(f64::total_cmp);
    let middle = numbers.get(numbers.len() / 2)?;
    format!("{middle:.2e}").parse().ok()
}
