//! Tests the signatures of real files, and the reasons for refusing bad ones.

use super::*;
use crate::testing::{self, model_file, runtime};

fn inspect(name: &str) -> Result<Signature, String> {
    testing::inspect(&model_file(name)).map_err(|error| error.to_string())
}

/// Formats a signature as `x FP32 [-1, 4] -> y FP32 [-1, 4] batchable`.
fn text(signature: &Signature) -> String {
    let list = |specs: &[TensorSpec]| {
        let each = |spec: &TensorSpec| {
            let optional = if spec.optional { "?" } else { "" };
            format!("{}{optional} {} {:?}", spec.name, spec.data_type.name(), spec.shape)
        };
        specs.iter().map(each).collect::<Vec<_>>().join(", ")
    };
    let batchable = if signature.batchable { "batchable" } else { "one by one" };
    format!("{} -> {} {batchable}", list(&signature.inputs), list(&signature.outputs))
}

#[test]
fn signatures_are_read_as_the_models_mean_them() {
    let expected = [
        ("identity_fp32", "x FP32 [-1, 4] -> y FP32 [-1, 4] batchable"),
        ("identity_int64", "x INT64 [-1, 2] -> y INT64 [-1, 2] batchable"),
        ("identity_fp16", "x FP16 [-1, 2] -> y FP16 [-1, 2] batchable"),
        ("identity_bytes", "x BYTES [-1, 1] -> y BYTES [-1, 1] batchable"),
        ("identity_any_width", "x FP32 [-1, -1] -> y FP32 [-1, -1] batchable"),
        ("fixed_batch", "x FP32 [2, 3] -> y FP32 [2, 3] one by one"),
        ("matmul", "x FP32 [-1, 64] -> y FP32 [-1, 8] batchable"),
        (
            "mixed_inputs",
            "flag BOOL [-1, 2], count INT32 [-1, 2], code UINT8 [-1, 2], weight FP64 [-1, 2] -> \
             flag_out BOOL [-1, 2], count_out INT32 [-1, 2], code_out UINT8 [-1, 2], weight_out FP64 [-1, 2] batchable",
        ),
        ("lookup", "index INT64 [-1] -> y FP32 [-1, 2] batchable"),
        ("scalar", "x FP32 [] -> twice FP32 [], negative BOOL [] one by one"),
        ("default_input", "x FP32 [-1, 2], factor? FP32 [1] -> y FP32 [-1, 2] batchable"),
        ("sequence_even", "x FP32 [4, 2] -> y FP32 [-1, -1, -1] one by one"),
        ("sequence_ragged", "x FP32 [4, 2] -> y FP32 [] one by one"),
        ("nonzero", "x FP32 [-1, 3] -> y INT64 [2, -1] one by one"),
        ("no_inputs", " -> y INT64 [3] one by one"),
    ];
    for (name, signature) in expected {
        assert_eq!(text(&inspect(name).unwrap()), signature, "{name}");
    }
}

#[test]
fn exports_of_scikit_learn_give_a_label_and_a_matrix_of_probabilities() {
    assert_eq!(
        text(&inspect("classifier_int64").unwrap()),
        "X FP32 [-1, 2] -> output_label INT64 [-1], output_probability FP32 [-1, 3] batchable"
    );
    assert_eq!(
        text(&inspect("classifier_text").unwrap()),
        "X FP32 [-1, 2] -> output_label BYTES [-1], output_probability FP32 [-1, 3] batchable"
    );
}

#[test]
fn models_that_mix_rows_are_found_out_whatever_they_declare() {
    assert_eq!(text(&inspect("running_sum").unwrap()), "x FP32 [-1, 4] -> y FP32 [-1, 4] one by one");
    assert_eq!(text(&inspect("range_of_batch").unwrap()), "x FP32 [-1, 4] -> y FP32 [-1, 4] one by one");
    assert_eq!(text(&inspect("mean_over_rows").unwrap()), "x FP32 [-1, 4] -> y FP32 [1, 4] one by one");
}

#[test]
fn models_that_declare_one_answer_for_any_number_of_rows_are_known() {
    for (name, expected) in
        [("mean_over_rows", true), ("identity_fp32", false), ("running_sum", false), ("default_input", false)]
    {
        let session = ModelSession::open(&runtime(), &model_file(name), &SessionOptions::INSPECTION).unwrap();
        assert_eq!(declares_one_output_row(&session), expected, "{name}");
    }
}

#[test]
fn ordinary_models_share_runs_although_their_sums_are_rounded() {
    let models = model_file("matmul").parent().unwrap().parent().unwrap().to_owned();
    for file in [
        "testdata/wide.onnx",
        "testdata/transformer.onnx",
        "tiny/tiny.onnx",
        "trees/trees.onnx",
        "digits/digits-v1.onnx",
        "digits/digits-v2.onnx",
    ] {
        let inspection = runtime().inspect(&models.join(file), &VersionSettings::default()).unwrap();
        assert!(inspection.signature.batchable, "{file}: {:?}", inspection.notice);
        assert_eq!(inspection.notice, None, "{file}");
    }
}

#[test]
fn unproven_batching_is_used_only_if_the_settings_request_it_and_gets_a_notice() {
    let declared = VersionSettings { max_batch: 8, ..VersionSettings::default() };
    for (name, settings, batchable, message) in [
        ("offset_lookup", VersionSettings::default(), false, "no trial could show"),
        ("offset_lookup", declared, true, "no trial could show"),
        ("quantised", VersionSettings::default(), false, "by up to 0.18 %, as dynamic quantisation does"),
        ("quantised", declared, true, "by up to 0.18 %, as dynamic quantisation does"),
        ("running_sum", declared, false, "whatever max_batch says"),
    ] {
        let inspection = runtime().inspect(&model_file(name), &settings).unwrap();
        assert_eq!(inspection.signature.batchable, batchable, "{name}");
        let notice = if settings == declared { inspection.notice } else { inspection.speed_note }.unwrap();
        assert!(notice.contains(message), "{name}: {notice}");
    }
}

#[test]
fn bad_files_are_refused_with_the_reason_of_the_runtime() {
    for (name, reason) in [
        ("truncated", "the file is truncated: it ends after 1085 bytes"),
        ("not_onnx", "the file is not an ONNX model: it is a text that begins with 'this is a text file"),
        (
            "future_opset",
            "ONNX Runtime only *guarantees* support for models stamped with official released onnx opset versions. Opset 9999 is under development",
        ),
        (
            "optional_input",
            "'x' is Option<Tensor<f32>(n, 2)>, which cannot be served: inputs must be tensors",
        ),
        (
            "unknown_operator",
            "example.nowhere:Frobnicate(-1) is not a registered function/op; `custom_op_libraries` \
             (STARLING_CUSTOM_OP_LIBRARIES) names libraries with more",
        ),
        (
            "sequence_input",
            "'x' is Sequence<Tensor<f32>(n, 2)>, which cannot be served: inputs must be tensors",
        ),
    ] {
        let error = inspect(name).unwrap_err();
        assert!(error.contains(reason), "{name}: {error}");
        assert!(!error.contains("testdata"), "{name}: {error}");
    }
    let missing = inspect("no_such_file").unwrap_err();
    assert_eq!(missing, "the file cannot be read or written: No such file or directory (os error 2)");
}
