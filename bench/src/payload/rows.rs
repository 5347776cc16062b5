//! Counts the rows of a request.

use starling_proto::inference::ModelInferRequest;

use crate::server::ModelInputs;

/// Returns the first axis of the first input whose first axis has no fixed length. If the server does not
/// report the signature, uses the first input. Returns 1 if the model does not take rows.
pub fn rows_of(request: &ModelInferRequest, signature: &ModelInputs) -> u64 {
    let has_free_axis = |name: &str| {
        let spec = signature.inputs.iter().find(|spec| spec.name == name);
        spec.map_or(signature.inputs.is_empty(), |spec| spec.shape.first() == Some(&-1))
    };
    let input = request.inputs.iter().find(|input| has_free_axis(&input.name));
    let first_axis = input.and_then(|input| input.shape.first());
    first_axis.and_then(|rows| u64::try_from(*rows).ok()).unwrap_or(1)
}

#[cfg(test)]
mod tests {
    use starling_proto::inference::model_infer_request::InferInputTensor;

    use super::*;
    use crate::server::InputSpec;

    #[test]
    fn rows_are_counted_where_they_stand() {
        type Shapes = &'static [(&'static str, &'static [i64])];
        let cases: [(Shapes, Shapes, u64); 5] = [
            (&[("x", &[-1, 4])], &[("x", &[3, 4])], 3),
            (&[("k", &[1]), ("x", &[-1, 4])], &[("k", &[1]), ("x", &[3, 4])], 3),
            (&[("image", &[224, 224])], &[("image", &[224, 224])], 1),
            (&[], &[("x", &[5, 4])], 5),
            (&[], &[("x", &[])], 1),
        ];
        for (takes, sent, rows) in cases {
            let inputs = takes.iter().map(|(name, shape)| InputSpec {
                name: (*name).to_owned(),
                datatype: "FP32".to_owned(),
                shape: shape.to_vec(),
            });
            let signature =
                ModelInputs { model: "m".to_owned(), version: String::new(), inputs: inputs.collect() };
            let inputs = sent.iter().map(|(name, shape)| InferInputTensor {
                name: (*name).to_owned(),
                shape: shape.to_vec(),
                ..InferInputTensor::default()
            });
            let request = ModelInferRequest { inputs: inputs.collect(), ..ModelInferRequest::default() };
            assert_eq!(rows_of(&request, &signature), rows, "{takes:?} {sent:?}");
        }
    }
}
