//! `starling model compile`: writes a Python model as a file that the native engine runs without Python.
//! `--compile` does the same before a push or a release.

use std::fs::Permissions;
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use clap::Args;
use starling_api::version_settings::{ModelOptions, VersionSpec};
use starling_engine::bundle::ModelKind;
use starling_engine::devices::Device;
use starling_engine::{CHAIN_NOTE, EngineOptions};
use starling_worker::scoring::local_scorer::{LocalScorer, ModelFile};
use tempfile::TempDir;

use crate::commands::predictions::run::{open_model, runtime_options};
use crate::interruption::unless_interrupted;
use crate::packing::artifact::LocalArtifact;
use crate::packing::push_from;
use crate::packing::push_from::LocalCopy;
use crate::{CliError, output};

#[derive(Debug, Args)]
#[command(after_help = "\
Needs a Python that can load the model. The file is written only if the native
engine predicts as the model's library does. It contains no code, so nodes need
no Python for it, and its push needs no right to push code.

Examples:
  starling model compile churn.joblib -o churn.starling
  starling model compile mlflow:churn@champion -o churn.starling")]
pub struct CompileArgs {
    /// A pickle, a CatBoost file, a folder with model.py or of MLflow, or a source such as mlflow:MODEL@ALIAS. Several
    /// pickles run in this order, as a pipeline
    #[arg(required = true)]
    model: Vec<PathBuf>,
    /// The file to write
    #[arg(short, long, value_name = "FILE")]
    output: PathBuf,
    /// Rows like those that the model was trained on, as for `starling model push`
    #[arg(long, value_name = "FILE")]
    sample: Option<PathBuf>,
    /// The predictions made during training for the rows of the sample, as for `starling model push`
    #[arg(long, value_name = "FILE")]
    sample_predictions: Option<PathBuf>,
    /// The steps of a pipeline that were pickled separately, as for `starling model push`
    #[arg(long, value_name = "FILES", value_delimiter = ',')]
    steps: Option<Vec<String>>,
    /// Allow a Python model from Hugging Face or a web server to run its code on this machine
    #[arg(long)]
    trust_code: bool,
}

pub async fn run(args: CompileArgs) -> Result<(), CliError> {
    output::require_replaceable(&args.output)?;
    unless_interrupted("nothing was written", Box::pin(compile(&args))).await
}

async fn compile(args: &CompileArgs) -> Result<(), CliError> {
    let options = ModelOptions::from_steps(args.steps.clone());
    let model = Box::pin(push_from::local_model_or_steps(&args.model, &options, args.trust_code)).await?;
    let mut input_paths =
        model.steps.iter().flat_map(|steps| &steps.files).map(Path::new).chain([model.path.as_path()]);
    if let Ok(output) = args.output.canonicalize()
        && input_paths.any(|input| input.canonicalize().is_ok_and(|input| input == output))
    {
        return Err(CliError::Local("--output names the model itself; choose another file".to_owned()));
    }

    let (scorer, _folder) =
        load(&model, &options, args.sample.as_deref(), args.sample_predictions.as_deref()).await?;
    save(&scorer, &model, &args.output)?;
    let engine = scorer.model().engine_note().unwrap_or_default();
    output::print_done(&format!("wrote {}: {engine}", args.output.display()))
}

/// Compiles the model of a push or a release. Returns the compiled file, and the settings that the compilation has not
/// used up. A model that needs no Python is returned as it is.
pub async fn before_push(
    model: LocalCopy,
    version: &VersionSpec,
) -> Result<(LocalCopy, VersionSpec), CliError> {
    let options = version.all_options();
    if options.requires_python_engine() {
        return Err(CliError::Local(
            "--compile makes a file that runs without Python; leave out --engine python".to_owned(),
        ));
    }
    let kind = ModelKind::running(&model.path, None);
    if !options.has_steps() && kind.is_ok_and(|kind| !kind.needs_python()) {
        return Ok((model, version.clone()));
    }

    let predictions = version.sample_predictions.as_deref();
    let (scorer, folder) =
        load(&model, &options.only_steps(), version.sample.as_deref(), predictions).await?;
    // The files of a tar, and the steps of `--steps`, are known only now.
    if scorer.model().compiled_file().is_none() && !scorer.model().runs_in_python() {
        return Ok((model, version.clone()));
    }

    let path = folder.path().join("model.starling");
    save(&scorer, &model, &path)?;
    output::note(&format!("compiled {model}: {}", scorer.model().engine_note().unwrap_or_default()));
    Ok((model.compiled_to(path, folder), version.after_compilation()))
}

/// Packs the model as a push does and loads it. Loading is what compiles it, so the result only has to be saved. Also
/// returns the temporary folder with the packed model.
async fn load(
    model: &LocalCopy,
    options: &ModelOptions,
    sample: Option<&Path>,
    sample_predictions: Option<&Path>,
) -> Result<(LocalScorer, TempDir), CliError> {
    let folder = tempfile::tempdir()
        .map_err(|error| CliError::Local(format!("cannot create temporary files for the model: {error}")))?;
    let path = folder.path().join("model");
    let artifact = LocalArtifact::read_with_options(&model.path, &[], sample, options)
        .and_then(|read| read.with_sample_predictions(sample_predictions));
    artifact.map_err(|error| model.name_source(error))?.save(&path)?;

    let file = ModelFile { name: model.to_string(), ..ModelFile::at(&path) };
    let engine_options = EngineOptions { tries_own_code: true, ..runtime_options(Device::Cpu)? };
    Ok((open_model::load(file, engine_options).await?, folder))
}

/// Writes the compiled file of a loaded model to `path`. `source` names the model in errors.
fn save(scorer: &LocalScorer, source: &LocalCopy, path: &Path) -> Result<(), CliError> {
    let model = scorer.model();
    let not_compiled = |reason: &str| CliError::No(format!("{source} is not compiled: {reason}"));
    let Some(contents) = model.compiled_file() else {
        let engine = model.engine_note().unwrap_or_default();
        return Err(not_compiled(reason_not_compiled(engine, model.runs_in_python())));
    };
    if model.signature().matrix.as_ref().is_some_and(|matrix| matrix.is_renamed) {
        return Err(not_compiled(
            "a compiled file cannot hold `columns` of starling.json; give --columns to the push instead",
        ));
    }
    if model.maps_outputs {
        return Err(not_compiled(
            "a compiled file cannot hold `output_map` of starling.json; give --map-output to the push instead",
        ));
    }

    write(path, contents)
        .map_err(|error| CliError::Local(format!("{} cannot be written: {error}", path.display())))
}

/// `engine_note` is the text that tells users which engine runs the model. If the model fell back to Python, the
/// note gives the reason after "because".
fn reason_not_compiled(engine_note: &str, runs_in_python: bool) -> &str {
    if engine_note.starts_with(CHAIN_NOTE) {
        return "only pickles compile; compile them alone, and use that file as a step";
    }
    if engine_note.starts_with("Python")
        && let Some((_, reason)) = engine_note.split_once("because ")
    {
        return reason;
    }
    if runs_in_python { "the version has engine: python" } else { "it needs no Python; push it as it is" }
}

/// Writes the file atomically.
fn write(path: &Path, contents: &[u8]) -> std::io::Result<()> {
    let folder =
        path.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or_else(|| Path::new("."));
    let mut file = tempfile::Builder::new().permissions(Permissions::from_mode(0o666)).tempfile_in(folder)?;
    file.write_all(contents)?;
    file.persist(path)?;
    Ok(())
}
