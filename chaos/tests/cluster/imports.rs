//! Tests the import of a Triton model repository.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use starling_chaos::cluster::{ClusterConfig, TestCluster};
use starling_chaos::process::run_to_end;
use starling_chaos::site::TestPaths;
use starling_chaos::wait::HANG_LIMIT;

use crate::site;

/// Writes two models: digits in two versions, and a matrix that is stored in a separate file.
fn write_repository(site: &TestPaths, root: &Path) -> Result<()> {
    let copy = |from: PathBuf, to: &str| -> Result<()> {
        let to = root.join(to);
        std::fs::create_dir_all(to.parent().context("a file in a folder")?)?;
        std::fs::copy(&from, to).with_context(|| format!("{} to {}", from.display(), root.display()))?;
        Ok(())
    };
    copy(site.digits_v1(), "digits/1/model.onnx")?;
    copy(site.digits_v2(), "digits/2/model.onnx")?;
    let config = "name: \"digits\"\nbackend: \"onnxruntime\"\nmax_batch_size: 8\nversion_policy { all {} }\n\
                  instance_group [ { count: 2 kind: KIND_CPU } ]\n\
                  dynamic_batching {\n  preferred_batch_size: [ 4, 8 ]\n  max_queue_delay_microseconds: 500\n}\n";
    std::fs::write(root.join("digits/config.pbtxt"), config)?;
    let external = site.models.join("../testdata/external");
    copy(external.join("model.onnx"), "matrix/7/model.onnx")?;
    copy(external.join("weights/w.bin"), "matrix/7/weights/w.bin")
}

#[tokio::test]
async fn a_triton_repository_is_imported_and_answers_as_it_did() -> Result<()> {
    let site = site()?;
    let mut cluster = TestCluster::start(&site, ClusterConfig::patient(), 1).await?;
    let root = tempfile::tempdir()?;
    write_repository(&site, root.path())?;
    let server = cluster.nodes()[0].grpc().to_string();
    let folder = root.path().to_string_lossy().into_owned();
    let run = async |args: &[&str]| {
        let args: Vec<&str> = ["--server", &server].into_iter().chain(args.iter().copied()).collect();
        run_to_end(&site, &args, HANG_LIMIT).await
    };
    let admin = cluster.admin()?;

    let (code, text) = run(&["model", "import-triton", &folder, "--dry-run"]).await?;
    assert_eq!(code, Some(0), "{text}");
    assert!(text.contains("2 models with 3 versions would be imported, 0 not, 1 warnings"), "{text}");
    assert!(text.contains("matrix: version-7"), "{text}");
    assert!(admin.versions("").await?.is_empty(), "a dry run changes nothing");

    let (code, text) = run(&["model", "import-triton", &folder]).await?;
    assert_eq!(code, Some(0), "{text}");
    assert!(text.contains("2 models with 3 versions imported, 0 not, 1 warnings"), "{text}");
    assert!(text.contains("matrix: version-7"), "{text}");
    let warning = "digits/config.pbtxt:7: dynamic_batching.preferred_batch_size: ";
    assert!(text.contains(warning), "{text}");
    assert!(text.contains("`max_queue` and `max_queue_time` hold for digits, matrix"), "{text}");
    let digits = admin.versions("digits").await?;
    let labels: Vec<&str> = digits.iter().map(|version| version.label.as_str()).collect();
    assert_eq!(labels, ["version-1", "version-2"]);
    let settings = digits[1].settings.context("settings")?;
    let batching = settings.batching.context("batching")?;
    assert_eq!((batching.max_batch, batching.max_queue_delay_us, settings.instances), (8, 500, 2));
    let routes = admin.routes("digits").await?;
    assert_eq!((routes[0].weights.len(), routes[0].weights[0].version.as_str()), (1, "version-2"));

    let input = root.path().join("input.json");
    std::fs::write(&input, "[[1, 1], [2, 0]]")?;
    let input = input.to_string_lossy().into_owned();
    let (code, text) = run(&["predict", "matrix", "--input", &input]).await?;
    assert_eq!(code, Some(0), "{text}");
    // The result is [[1, 1], [2, 0]] times [[1, 2], [3, 4]].
    let numbers: String = text.chars().filter(|c| !c.is_whitespace()).collect();
    assert!(numbers.contains("[[4.0,6.0],[2.0,4.0]]"), "{text}");

    // A second import finds all models in the cluster. It names a model that cannot be served, and fails
    // because of it.
    std::fs::create_dir_all(root.path().join("torch/1"))?;
    std::fs::write(root.path().join("torch/config.pbtxt"), "backend: \"pytorch\"\n")?;
    let (code, text) = run(&["model", "import-triton", &folder]).await?;
    assert_eq!(code, Some(1), "{text}");
    assert!(text.contains("version-2 was there already"), "{text}");
    assert!(
        text.contains("skipped: torch: config.pbtxt line 1: backend: 'pytorch' is another runtime"),
        "{text}"
    );
    assert!(text.contains("2 models with 3 versions imported, 1 not"), "{text}");
    Ok(())
}
