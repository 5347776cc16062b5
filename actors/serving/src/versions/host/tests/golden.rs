//! A version is loaded only if it reproduces its golden samples.

use std::fs;
use std::path::Path;

use serde_json::json;

use super::*;
use crate::versions::testing::{host, inspect, key, model_file};

const DIFFERENCE: &str = "golden sample 'ones.json' is not reproduced: output 'y' differs in 1 of 8 elements, most at [0, 2]: expected 3.5, got 3, an error of 5e-1; allowed are rtol 1e-5 and atol 0e0";

/// `matmul` with a sample of ones, for which output j is j + 1.
fn folder_with(third_output: f64) -> tempfile::TempDir {
    let sample = json!({
        "request": {"inputs": [{"name": "x", "datatype": "FP32", "shape": [1, 64], "data": vec![1.0; 64]}]},
        "response": {"outputs": [{
            "name": "y", "datatype": "FP32", "shape": [1, 8], "data": [[1, 2, third_output, 4, 5, 6, 7, 8]]
        }]}
    });
    let folder = tempfile::tempdir().unwrap();
    fs::copy(model_file("matmul"), folder.path().join("model.onnx")).unwrap();
    fs::create_dir(folder.path().join("golden")).unwrap();
    fs::write(folder.path().join("golden/ones.json"), sample.to_string()).unwrap();
    folder
}

#[tokio::test]
async fn a_version_whose_samples_do_not_hold_is_not_loaded() {
    let host = host().await;
    let signature = Arc::new(inspect(&model_file("matmul")).unwrap());
    let invalid = folder_with(3.5);
    let load = |path: &Path| {
        host.load(key("matmul"), path.to_owned(), Arc::clone(&signature), VersionSettings::default())
    };
    let error = load(invalid.path()).await.err().unwrap().to_string();
    assert_eq!(error, format!("version 1 of model 'matmul' cannot be loaded: {DIFFERENCE}"));
    assert!(host.all().is_empty());

    let right = folder_with(3.0);
    let version = load(right.path()).await.unwrap();
    assert_eq!(version.statistics().execution_count, 1, "the sample has gone through the queue");
}
