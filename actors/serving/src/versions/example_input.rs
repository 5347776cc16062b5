//! Keeps the sample that was pushed with a version, to offer it as an example request. Unlike the request for
//! probes, it never comes from a client.

use std::sync::OnceLock;

use starling_domain::Signature;
use starling_domain::models::{DataType, TensorSpec};
use starling_engine::batching::oversize::SplitRequest;
use starling_engine::runs::probe_request::is_small;
use starling_engine::tensor::check::{CheckedInput, CheckedRequest, InputData};
use starling_engine::tensor::input_rules::InputRules;
use starling_proto::admin::ModelSampleResponse;
use starling_proto::admin::model_sample_response::Input;
use starling_tensors::media::binary_elements;
use starling_tensors::missing::without_missing_texts;

#[derive(Default)]
pub(crate) struct ExampleInput {
    first_row: OnceLock<Vec<Input>>,
    /// The names of the inputs whose sample has bytes that are not text.
    binary: OnceLock<Vec<String>>,
}

impl ExampleInput {
    /// Keeps the first row of this sample, unless the row is too large or another one is kept already.
    pub(crate) fn offer(&self, signature: &Signature, sample: &CheckedRequest) {
        let binary = signature.inputs.iter().zip(&sample.inputs).filter(|(spec, input)| {
            matches!(&input.data, InputData::Raw(raw) if spec.data_type == DataType::Bytes && binary_elements(raw) > 0)
        });
        self.binary.get_or_init(|| binary.map(|(spec, _)| spec.name.clone()).collect());
        let first_row =
            sample.concatenable.then(|| SplitRequest::new(sample, signature).parts(1).next()).flatten();
        let sample = first_row.as_ref().unwrap_or(sample);
        // Samples have raw contents, so only absent inputs are skipped.
        let input = |(spec, input): (&TensorSpec, &CheckedInput)| match &input.data {
            InputData::Raw(raw) => {
                // A copy, because a slice would keep all rows in memory.
                let (contents, missing) = match spec.data_type {
                    DataType::Bytes => without_missing_texts(raw),
                    _ => (raw.to_vec().into(), Vec::new()),
                };
                Some(Input {
                    name: spec.name.clone(),
                    datatype: spec.data_type.name().to_owned(),
                    shape: input.shape.clone(),
                    contents,
                    missing: missing.into_iter().map(|position| position as u32).collect(),
                })
            }
            InputData::Typed(_) | InputData::Floats(_) | InputData::Packed(..) | InputData::Absent => None,
        };
        if is_small(sample) {
            self.first_row
                .get_or_init(|| signature.inputs.iter().zip(&sample.inputs).filter_map(input).collect());
        }
    }

    /// Returns the example. An input is listed as binary if its sample is binary, or if `rules` declares it so.
    pub(crate) fn response(&self, rules: &InputRules) -> ModelSampleResponse {
        ModelSampleResponse {
            inputs: self.first_row.get().cloned().unwrap_or_default(),
            binary_inputs: self.binary.get().into_iter().flatten().chain(&rules.binary).cloned().collect(),
            // A compiled model has replaced the placeholders by typical values.
            has_placeholders: rules.is_sample_made_up && !rules.is_compiled,
        }
    }
}
