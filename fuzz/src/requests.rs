//! The signatures against which requests are read, and the properties of an accepted request.

use std::sync::LazyLock;

use starling_domain::Signature;
use starling_domain::models::{DataType, NamedMatrix, TensorSpec};
use starling_engine::tensor::check::{InputData, check};
use starling_proto::inference::{InferTensorContents, ModelInferRequest};
use starling_tensors::{element_count, elements};
use strum::VariantArray;

/// The first byte of an input chooses one. `seeds.py` knows their names and their number.
pub static SIGNATURES: LazyLock<[Signature; 8]> = LazyLock::new(|| {
    let optional = |spec| TensorSpec { optional: true, ..spec };
    let matrix = spec("x", DataType::Fp32, &[-1, 2]);
    let columns = vec!["age".to_owned(), "amount".to_owned()];
    let named = NamedMatrix { input: matrix.clone(), columns, is_renamed: false };
    let all_types =
        DataType::VARIANTS.iter().map(|&data_type| optional(spec(data_type.name(), data_type, &[-1])));
    [
        signature(vec![matrix.clone()]),
        signature(vec![spec("x", DataType::Fp64, &[-1, -1])]),
        signature(vec![spec("x", DataType::Bytes, &[-1])]),
        signature(vec![spec("x", DataType::Fp16, &[-1, 2])]),
        signature(vec![
            spec("age", DataType::Int64, &[-1]),
            spec("amount", DataType::Fp64, &[-1]),
            spec("plan", DataType::Bytes, &[-1]),
            optional(spec("paid", DataType::Bool, &[-1])),
        ]),
        Signature { matrix: Some(named), ..signature(vec![matrix]) },
        signature(all_types.collect()),
        Signature { batchable: false, ..signature(vec![spec("x", DataType::Uint8, &[1, 2])]) },
    ]
});

fn spec(name: &str, data_type: DataType, shape: &[i64]) -> TensorSpec {
    TensorSpec { name: name.to_owned(), data_type, shape: shape.to_vec(), optional: false }
}

fn signature(inputs: Vec<TensorSpec>) -> Signature {
    let outputs = vec![spec("label", DataType::Int64, &[-1]), spec("scores", DataType::Fp32, &[-1, 2])];
    Signature { inputs, outputs, batchable: true, matrix: None }
}

/// If the engine accepts the request, it must fit the signature to the byte.
pub fn assert_fits(signature: &Signature, request: ModelInferRequest) -> Option<()> {
    let checked = check("m", signature, request).ok()?;
    assert_eq!(checked.inputs.len(), signature.inputs.len());
    assert!(checked.wanted.iter().flatten().all(|index| *index < signature.outputs.len()));

    for (spec, input) in signature.inputs.iter().zip(&checked.inputs) {
        let count = match &input.data {
            InputData::Raw(raw) => elements::count(spec.data_type, raw),
            InputData::Typed(contents) => Some(typed_elements(contents)),
            InputData::Absent if spec.optional => continue,
            other => panic!("a signature alone does not allow {other:?}"),
        };
        assert_eq!(count, Some(input.elements));
        assert_eq!(count, element_count(&input.shape));
        assert_eq!(input.shape.len(), spec.shape.len());
        assert!(input.shape.iter().zip(&spec.shape).all(|(found, wanted)| found == wanted || *wanted == -1));
    }
    Some(())
}

fn typed_elements(contents: &InferTensorContents) -> usize {
    let counts = [
        contents.bool_contents.len(),
        contents.int_contents.len(),
        contents.int64_contents.len(),
        contents.uint_contents.len(),
        contents.uint64_contents.len(),
        contents.fp32_contents.len(),
        contents.fp64_contents.len(),
        contents.bytes_contents.len(),
    ];
    assert!(counts.iter().filter(|count| **count > 0).count() <= 1, "{counts:?}");
    counts.iter().sum()
}
