//! `starling run`: scores the rows of files with a model in this process, with or without a node.

mod args;
mod engine_options;
mod explained;
mod group;
mod lines;
mod on_cluster;
pub(crate) mod open_model;
mod progress;
mod stream;
mod stream_progress;
mod summary;
mod table;

use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use starling_api::process::scratch;
use starling_engine::bundle;
use starling_engine::onnx::text_locale;
use starling_engine::process::thread_priority::Priority;
use starling_rows::{RowsError, database};
use starling_worker::ScoringError;
use starling_worker::scoring::local_scorer::LocalScorer;

pub use self::args::RunArgs;
pub(crate) use self::args::{map_of, pair};
pub(crate) use self::engine_options::{databases, runtime_options};
use self::table::{quarantine, run_to_the_end, target};
use crate::interruption::unless_interrupted;
use crate::packing::artifact::LocalArtifact;
use crate::packing::push_from::LocalCopy;
use crate::packing::step_files::StepArguments;
use crate::{CliError, output};

/// Scores rows. If it is interrupted, it leaves no files behind.
pub fn run(server: &str, mut args: RunArgs) -> Result<(), CliError> {
    let arguments: Vec<PathBuf> =
        [&args.model].into_iter().chain(&args.later_steps).map(PathBuf::from).collect();
    let steps = StepArguments::parse(&arguments, args.options.has_steps())?;
    if let Some([earlier @ .., last]) = steps.as_ref().map(StepArguments::locations).as_deref() {
        if args.on_cluster {
            return Err(CliError::Local(
                "--on-cluster needs a deployed model; push the steps first".to_owned(),
            ));
        }
        // The last step, which is the predictor, gives the model its name.
        args.model = last.clone();
        args.other_files = earlier.to_vec();
    }

    if !args.options.is_empty() && (args.on_cluster || !args.uses_model_file()) {
        let cause =
            "a deployed model keeps the options that it was pushed with; give them to `starling model push`";
        return Err(CliError::Local(cause.to_owned()));
    }
    if args.on_outage.is_some() && (!args.uses_topic() || args.uses_model_file()) {
        return Err(CliError::Local(
            "--on-outage is for a Kafka topic that a deployed model scores".to_owned(),
        ));
    }
    if let Err((field, problem)) = args.call_options().check() {
        return Err(CliError::Local(format!("--{} {problem}", field.replace("params", "param"))));
    }
    if args.on_cluster {
        return crate::on_runtime(on_cluster::run(server, args));
    }

    if !args.uses_topic()
        && let Err(error) = Priority::Idle.apply()
    {
        output::note(&format!(
            "this run competes with requests, because it cannot lower its priority: {error}"
        ));
    }

    // `text_locale::ensure` must be called while the process has a single thread.
    let scratch =
        scratch::for_command().map_err(|error| CliError::Local(format!("cannot start: {error}")))?;
    if let Err(reason) = text_locale::ensure(&scratch.join(scratch::LOCALE)) {
        output::note(&format!("models that tokenize text may not run: {reason}"));
    }
    database::configure(databases()?);
    starling_worker::limit_memory();
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .map_err(|error| CliError::Local(format!("cannot start: {error}")))?;

    // Options and steps are packed with the model into a tar, as for a push, but without samples.
    let path = Path::new(&args.model);
    let needs_packing = bundle::needs_entry(path) || bundle::is_compressed_bundle(path);
    if !args.options.is_empty() || steps.is_some() || needs_packing {
        let model = match steps {
            Some(steps) => runtime.block_on(steps.gather(args.trust_code))?,
            None => LocalCopy::at(Path::new(&args.model)),
        };
        let bundle = scratch.join("model.tar");
        let artifact = LocalArtifact::read_with_options(&model.path, &[], None, &args.options);
        artifact.map_err(|error| model.name_source(error))?.save(&bundle)?;
        args.bundle = Some(bundle.display().to_string());
    } else if let Ok(contents) = bundle::Contents::new(Path::new(&args.model), &[]) {
        contents.check_parts(true).map_err(|error| CliError::Local(format!("{}: {error}", args.model)))?;
    }

    let target = target(&args)?;
    let quarantine = Arc::new(quarantine(&args, target.as_ref())?);
    let loaded_model = OnceLock::new();
    let is_endless = args.uses_topic() || args.streams_lines();
    let interruption_note =
        if is_endless { "the predictions written so far are kept" } else { "nothing was written" };
    let work = run_to_the_end(server, args, target, Arc::clone(&quarantine), &loaded_model);
    let outcome = runtime.block_on(unless_interrupted(interruption_note, work));
    if matches!(outcome, Err(CliError::Interrupted(_))) {
        quarantine.discard();
    }

    if let Some(model) = loaded_model.get() {
        LocalScorer::stop(model);
    }

    // Do not wait for the remaining tasks: one that is blocked reading input may never end.
    runtime.shutdown_background();
    outcome
}

/// Runs `work` on a new runtime until it ends or is interrupted. For commands that load models and change nothing.
pub(crate) fn until_interrupted(work: impl Future<Output = Result<(), CliError>>) -> Result<(), CliError> {
    let start_error = |error: std::io::Error| CliError::Local(format!("cannot start: {error}"));
    starling_worker::prepare_locale().map_err(start_error)?;
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
    let runtime = runtime.map_err(start_error)?;
    let outcome = runtime.block_on(unless_interrupted("nothing was changed", work));
    runtime.shutdown_background();
    outcome
}

impl From<RowsError> for CliError {
    fn from(error: RowsError) -> Self {
        match error {
            RowsError::NobodyReads => Self::NobodyReads,
            RowsError::TooManyBadRows { .. } | RowsError::Model(_) => Self::No(error.to_string()),
            RowsError::Refused(_)
            | RowsError::NoColumn { .. }
            | RowsError::Unusable(_)
            | RowsError::NothingRecorded
            | RowsError::File { .. }
            | RowsError::Storage { .. }
            | RowsError::NoSuchColumn { .. }
            | RowsError::NoFile { .. }
            | RowsError::Changed { .. } => Self::Local(error.to_string()),
        }
    }
}

impl From<ScoringError> for CliError {
    fn from(error: ScoringError) -> Self {
        match error {
            ScoringError::Setup(reason) => Self::Local(reason),
            ScoringError::Refused(_) | ScoringError::Unexplainable(_) | ScoringError::TooFewRows(_) => {
                Self::No(error.to_string())
            }
            ScoringError::Rows(error) => error.into(),
            ScoringError::Client(error) => error.into(),
        }
    }
}
