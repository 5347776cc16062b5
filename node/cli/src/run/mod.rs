//! `starling run`: scores the rows of files with a model in this process, with or without a node.

pub mod ci;
pub mod compare;
pub mod compile;
pub mod drift;
mod explained;
mod group;
mod lines;
mod logged_rows;
mod on_cluster;
mod open_model;
mod progress;
mod stream_progress;
mod summary;

use std::collections::BTreeMap;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use clap::Args;
use clap::builder::PossibleValue;
use starling_api::process::{exit, python, scratch};
use starling_api::version_settings::ModelOptions;
use starling_control::jobs::{
    CallOptions, Format, OnOutage, READS_OWN_OUTPUT, Values, Write, check_source, check_target, dead_letters,
    reads_own_output,
};
use starling_control::lookups::LookedUpColumns;
use starling_engine::devices::Device;
use starling_engine::{EngineOptions, PythonSettings, bundle, onnx::text_locale, preload};
use starling_rows::mapping::MapOptions;
use starling_rows::quarantine::Quarantine;
use starling_rows::scoring::{RowReceiver, score};
use starling_rows::sink::{self, Sink, SinkTarget};
use starling_rows::source::{CsvForm, RecordBatch, Selection, Source};
use starling_rows::stream::{Start, Stream};
use starling_rows::{RowsError, database};
use starling_serving::MAX_BATCH_MAX;
use starling_worker::scoring::local_scorer::{LocalScorer, ModelFile};
use starling_worker::scoring::pipeline::{Pipeline, target_of, threads};
use starling_worker::scoring::stream;
use starling_worker::scoring::stream_scorer::{ModelLocation, StreamScorer};
use starling_worker::{ScoringError, idle_priority};

use self::explained::{ExplainedModel, FactorArgs, FactorPlan};
use self::progress::RunProgress;
use self::stream_progress::StreamProgress;
use super::artifact::LocalArtifact;
use super::enum_arg::enum_parser;
use super::interruption::unless_interrupted;
use super::parameter_arg::{ParameterArg, name_and_value};
use super::{CliError, output};
use crate::push_from::LocalCopy;
use crate::run::open_model::ClusterModelOptions;
use crate::step_files::StepFiles;

/// Most rows that a dry run scores and shows.
const ROWS_SHOWN: usize = 5;

const EXAMPLES: &str = "\
Columns are matched to model inputs by name. If the model has one input for a
whole row, it gets the remaining numeric columns, except those named by --keep.
All columns are copied to the output, unless --keep selects some.
Examples:
  starling run churn.onnx --from customers.csv --dry-run
  starling run churn.onnx --from customers.csv --to scores.parquet --keep id
  starling run ./churn/ --from customers.csv --to scores.parquet
  starling run churn --from 'data/*.parquet' --to scores/ --where 'age > 18'
  starling run digits.onnx --from images.parquet --to - --map pixels=X
  starling run ./classifier/ --from photos/ --to labels.csv
  starling run churn --from s3://lake/new/ --to s3://lake/scores/ --on-cluster
  starling run churn --query 'SELECT inputs.* FROM churn' --to replay.parquet";

#[derive(Debug, Args)]
// `--version` names the model's version here.
#[command(disable_version_flag = true, after_help = EXAMPLES)]
pub struct RunArgs {
    /// A model file or folder, or the name of a deployed model
    model: String,
    /// Further pickles, which run after the first in this order, as a pipeline
    #[arg(value_name = "FILE")]
    later_steps: Vec<String>,
    /// Input files, patterns or folders (Parquet, Avro, CSV, JSON Lines or images); - reads standard input
    #[arg(long, value_name = "FILE", required_unless_present = "query", num_args = 1..)]
    from: Vec<String>,
    /// Output file, folder/ or Delta table; - writes to standard output
    #[arg(long, value_name = "FILE", required_unless_present = "dry_run")]
    to: Option<String>,
    /// Input columns to copy to the output [default: all]
    #[arg(long, value_name = "COLUMN,…", value_delimiter = ',')]
    keep: Option<Vec<String>>,
    /// Map one or more columns to a model input
    #[arg(long, value_name = "COLUMN,…=INPUT", value_parser = map_of)]
    map: Vec<(Vec<String>, String)>,
    /// A request parameter for a Python or MLflow model, the same for all rows. May be repeated
    #[arg(long, value_name = "NAME=VALUE", value_parser = name_and_value)]
    param: Vec<ParameterArg>,
    /// Further scores of a scikit-learn model to add to its outputs: decision_function, score_samples
    #[arg(long, value_name = "SCORE,…", value_delimiter = ',')]
    scores: Vec<String>,
    /// Score only rows that match this SQL condition
    #[arg(long, value_name = "CONDITION", conflicts_with = "query")]
    r#where: Option<String>,
    /// Score the result of this SQL query, in which --from is the table `input`. Without --from, the query
    /// reads the inference log, as `starling query` does
    #[arg(long, value_name = "SELECT")]
    query: Option<String>,
    /// Maximum number of rows to score
    #[arg(long, value_name = "ROWS")]
    limit: Option<usize>,
    /// Columns of CSV and JSON files to read as strings, even if they look like numbers
    #[arg(long, value_name = "COLUMN,…", value_delimiter = ',')]
    text: Vec<String>,
    /// CSV options, if they are not detected correctly: delimiter=';' decimal=, names=no quotes=no
    /// encoding=windows-1252 missing='?', and sheet=NAME for a workbook
    #[arg(long, value_name = "KEY=VALUE", value_parser = pair)]
    csv: Vec<(String, String)>,
    /// For a Kafka topic: the field of each message that holds the row, such as after
    #[arg(long, value_name = "FIELD")]
    value: Option<String>,
    /// For a Kafka topic: while a feature store fails, wait for it, or give inputs their defaults [default: wait]
    #[arg(long, value_name = "ACTION", value_parser = ["wait", "default"])]
    on_outage: Option<String>,
    #[command(flatten)]
    factors: FactorArgs,
    /// Maximum rows per model call. A value above 1 also declares that rows do not affect each other's
    /// predictions, which custom Python code needs to be batched [default: automatic]
    #[arg(long, value_name = "ROWS", value_parser = clap::value_parser!(u32).range(1..=i64::from(MAX_BATCH_MAX)))]
    max_batch: Option<u32>,
    #[command(flatten)]
    options: ModelOptions,
    /// The files of the steps besides `model`
    #[arg(skip)]
    other_files: Vec<String>,
    /// The model together with its options, if it has any
    #[arg(skip)]
    bundle: Option<String>,
    /// Show the column mapping and the first predictions, and write nothing
    #[arg(long)]
    dry_run: bool,
    /// Output format [default: by the file extension; Parquet for folders, CSV for standard output]
    #[arg(long, value_parser = enum_parser::<Format>(["parquet", "csv", "ndjson", "avro", "delta"]))]
    format: Option<Format>,
    /// What to do if the output exists [default: replace a file, append to a table, fail for a non-empty folder]
    #[arg(long, value_parser = enum_parser::<Write>([
        PossibleValue::new("append").help("Keep the existing rows"),
        PossibleValue::new("replace").help("Replace them once the new output is complete"),
        PossibleValue::new("fail").help("Fail without writing anything"),
    ]))]
    write: Option<Write>,
    /// File for rows that cannot be scored, with the reason [default: next to the output]
    #[arg(long, value_name = "FILE")]
    quarantine: Option<PathBuf>,
    /// Fail if more than this number of rows cannot be scored
    #[arg(long, value_name = "ROWS", default_value_t = 1000)]
    max_errors: u64,
    /// Version of the deployed model [default: the one with the most traffic]
    #[arg(long, default_value = "", hide_default_value = true)]
    version: String,
    /// Run as a batch job on the cluster; every node must be able to reach the files
    #[arg(long)]
    on_cluster: bool,
    /// Name of the job [default: derived from the model and the input]
    #[arg(long, value_name = "JOB", requires = "on_cluster")]
    name: Option<String>,
    /// Write the predictions to the model's inference log, with the columns of --keep
    #[arg(long, requires = "on_cluster")]
    capture: bool,
    /// Device to run the model on: cpu, cuda:0 or tensorrt:0
    #[arg(long, default_value = "cpu")]
    device: Device,
    /// Allow the code of a deployed Python model to run on this machine, with your permissions
    #[arg(long)]
    trust_code: bool,
}

fn map_of(text: &str) -> Result<(Vec<String>, String), String> {
    let (columns, input) = text.rsplit_once('=').ok_or("it must be COLUMN=INPUT, or COLUMN,COLUMN=INPUT")?;
    Ok((columns.split(',').map(|column| column.trim().to_owned()).collect(), input.trim().to_owned()))
}

fn pair(text: &str) -> Result<(String, String), String> {
    let (key, value) = text.split_once('=').ok_or("it must be KEY=VALUE, such as delimiter=';'")?;
    let pair = (key.trim().to_owned(), value.to_owned());
    CsvForm::of([(pair.0.as_str(), pair.1.as_str())])?;
    Ok(pair)
}

/// Scores rows. If it is interrupted, it leaves no files behind.
pub fn run(server: &str, mut args: RunArgs) -> Result<(), CliError> {
    let arguments: Vec<PathBuf> =
        [&args.model].into_iter().chain(&args.later_steps).map(PathBuf::from).collect();
    let steps = StepFiles::of(&arguments, args.options.has_steps())?.map(LocalCopy::of_steps);
    if let Some([earlier @ .., last]) = steps.as_ref().and_then(|copy| Some(&copy.steps.as_ref()?.files[..]))
    {
        if args.on_cluster {
            return Err(CliError::Local(
                "--on-cluster needs a deployed model; push the steps first".to_owned(),
            ));
        }
        // The predictor names the model.
        (args.model, args.other_files) = (last.clone(), earlier.to_vec());
    }
    if !args.options.is_empty() && (args.on_cluster || !args.is_of_file()) {
        let why =
            "a deployed model keeps the options that it was pushed with; give them to `starling model push`";
        return Err(CliError::Local(why.to_owned()));
    }
    if args.on_outage.is_some() && (!args.is_of_topic() || args.is_of_file()) {
        return Err(CliError::Local(
            "--on-outage is for a Kafka topic that a deployed model scores".to_owned(),
        ));
    }
    if let Err((field, problem)) = args.call_options().check() {
        return Err(CliError::Local(format!("--{} {problem}", field.replace("params", "param"))));
    }
    if args.on_cluster {
        return super::on_runtime(on_cluster::run(server, args));
    }
    if !args.is_of_topic() {
        idle_priority::enter();
    }
    // `ensure` must be called while the process has a single thread.
    let scratch = scratch::of_command().map_err(|error| CliError::Local(format!("cannot start: {error}")))?;
    if let Err(reason) = text_locale::ensure(&scratch.join(scratch::LOCALE)) {
        output::remark(&format!("models that take texts apart may not run: {reason}"));
    }
    database::configure(databases()?);
    starling_worker::limit_memory();
    if let Some(unused) = bundle::unused_code(Path::new(&args.model)) {
        output::remark(&format!("{}: {unused}", args.model));
    }
    if !args.options.is_empty() || steps.is_some() {
        let model = steps.unwrap_or_else(|| LocalCopy::at(Path::new(&args.model)));
        let bundle = scratch.join("model.tar");
        let artifact = LocalArtifact::read_with_options(&model.path, &[], None, &args.options);
        artifact.map_err(|error| model.name_source(error))?.save(&bundle)?;
        args.bundle = Some(bundle.display().to_string());
    }
    let target = target(&args)?;
    let quarantine = Arc::new(quarantine(&args, target.as_ref())?);
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .map_err(|error| CliError::Local(format!("cannot start: {error}")))?;
    let loaded = OnceLock::new();
    let is_endless = args.is_of_topic() || args.is_of_lines();
    let left = if is_endless { "what was answered stays" } else { "nothing was written" };
    let work = run_to_the_end(server, args, target, Arc::clone(&quarantine), &loaded);
    let outcome = runtime.block_on(unless_interrupted(left, work));
    if matches!(outcome, Err(CliError::Interrupted(_))) {
        quarantine.discard();
    }
    if let Some(model) = loaded.get() {
        LocalScorer::stop(model);
        model.model().left_out_notice().inspect(|notice| output::remark(&format!("warning: {notice}")));
    }
    // Tasks that still wait for rows would never end.
    runtime.shutdown_background();
    outcome
}

/// Runs a command that loads models and writes nothing.
fn until_interrupted(work: impl Future<Output = Result<(), CliError>>) -> Result<(), CliError> {
    let cannot = |error: std::io::Error| CliError::Local(format!("cannot start: {error}"));
    starling_worker::prepare_locale().map_err(cannot)?;
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
    let runtime = runtime.map_err(cannot)?;
    let outcome = runtime.block_on(unless_interrupted("nothing was changed", work));
    runtime.shutdown_background();
    outcome
}

/// Reads `STARLING_DATABASES=NAME=FILE,…`, as nodes do.
fn databases() -> Result<BTreeMap<String, PathBuf>, CliError> {
    let named = std::env::var("STARLING_DATABASES").unwrap_or_default();
    let named = named.split(',').filter(|one| !one.trim().is_empty());
    let pair = |one: &str| {
        let (name, file) = one.split_once('=').ok_or_else(|| {
            CliError::Local(format!("STARLING_DATABASES has '{one}', and must have pairs NAME=FILE"))
        })?;
        Ok((name.trim().to_owned(), PathBuf::from(file.trim())))
    };
    named.map(pair).collect()
}

/// The folder in which local commands keep compiled models and environments.
fn cache_folder() -> Option<PathBuf> {
    let named = |variable| std::env::var_os(variable).filter(|path| !path.is_empty()).map(PathBuf::from);
    let of_user = || named("XDG_CACHE_HOME").or_else(|| Some(named("HOME")?.join(".cache")));
    std::path::absolute(named("STARLING_CACHE").or_else(|| Some(of_user()?.join("starling")))?).ok()
}

/// Reads the custom operators in `STARLING_CUSTOM_OP_LIBRARIES=FILE,…` and what Python models need, as nodes do,
/// and loads the libraries that the operators need.
fn runtime_options(device: Device) -> Result<EngineOptions, CliError> {
    let named = |variable: &str| -> Vec<PathBuf> {
        let files = std::env::var(variable).unwrap_or_default();
        files.split(',').map(str::trim).filter(|file| !file.is_empty()).map(PathBuf::from).collect()
    };
    let interpreter = match named("STARLING_PYTHON").first() {
        Some(program) => Some(
            python::named(program)
                .map_err(|problem| CliError::Local(format!("STARLING_PYTHON: {problem}")))?,
        ),
        None => python::usual(),
    };
    let variables = named("STARLING_PYTHON_ENV").iter().map(|name| name.display().to_string()).collect();
    let cache = cache_folder();
    let environments = match std::env::var("STARLING_PYTHON_PACKAGES").unwrap_or_default().as_str() {
        "" | "installed" => None,
        "install" => {
            let reason =
                "STARLING_PYTHON_PACKAGES=install needs a folder for the packages; set STARLING_CACHE";
            Some(cache.as_ref().ok_or_else(|| CliError::Local(reason.to_owned()))?.join("environments"))
        }
        other => {
            return Err(CliError::Local(format!(
                "STARLING_PYTHON_PACKAGES is '{other}', and must be installed or install"
            )));
        }
    };
    let python = interpreter.map(|interpreter| PythonSettings {
        variables,
        environments,
        plans: cache.map(|cache| cache.join("plans")),
        devices: vec![device],
        ..PythonSettings::new(interpreter)
    });
    for library in named("STARLING_PRELOAD_LIBRARIES") {
        preload::load_globally(&library).map_err(|error| CliError::Local(error.to_string()))?;
    }
    let custom_op_libraries = named("STARLING_CUSTOM_OP_LIBRARIES");
    let cuda_tf32 = match std::env::var("STARLING_CUDA_TF32").unwrap_or_default().as_str() {
        "" | "false" => false,
        "true" => true,
        other => {
            return Err(CliError::Local(format!(
                "STARLING_CUDA_TF32 is '{other}', and must be true or false"
            )));
        }
    };
    Ok(EngineOptions {
        devices: vec![device],
        cuda_tf32,
        custom_op_libraries,
        has_data_beside: true,
        python,
        registered: None,
        engine_cache: None,
    })
}

async fn run_to_the_end(
    server: &str,
    mut args: RunArgs,
    target: Option<SinkTarget>,
    quarantine: Arc<Quarantine>,
    loaded: &OnceLock<Arc<LocalScorer>>,
) -> Result<(), CliError> {
    if args.is_of_file() && !args.version.is_empty() {
        return Err(CliError::Local(format!(
            "--version is for a deployed model, but '{}' is a file or folder; leave it out, or run the command in another folder",
            args.model
        )));
    }
    if args.is_of_lines() {
        return lines::answer_lines(answers(server, &args).await?).await;
    }
    if args.is_of_topic() {
        return stream_here(server, args).await;
    }
    let runtime_options = runtime_options(args.device)?;
    let deployed = (!args.is_of_file()).then_some((args.model.as_str(), args.version.as_str()));
    let deployed_name = deployed.map(|(name, _)| name.to_owned());
    let factors = FactorPlan::of(&args.factors, server, deployed).await?;
    let version = factors.as_ref().and_then(|factors| factors.version.as_ref()).unwrap_or(&args.version);
    let of_cluster =
        ClusterModelOptions { server, version, trusts_code: args.trust_code, max_batch: args.max_batch };
    let model = open_model::open(args.model_to_open(), of_cluster, runtime_options).await?;
    let model = Arc::new(model.with_call_options(&args.call_options()).map_err(CliError::Local)?);
    let _ = loaded.set(Arc::clone(&model));
    // The temporary file is deleted when this function returns.
    let recorded = match args.query.take_if(|_| args.from.is_empty()) {
        Some(query) => Some(compare::recorded(server, query).await?),
        None => None,
    };
    args.from.extend(recorded.iter().map(|file| file.path().display().to_string()));
    let pipeline = Pipeline { model: Arc::clone(&model) as _, options: args.options() };
    let limit =
        if args.dry_run { Some(args.limit.unwrap_or(ROWS_SHOWN).min(ROWS_SHOWN)) } else { args.limit };
    let known_rows = |rows: u64| limit.map_or(rows, |max| rows.min(max as u64));
    let said = args.csv.iter().map(|(key, value)| (key.as_str(), value.as_str()));
    let csv = CsvForm::of(said).map_err(|reason| CliError::Local(format!("--csv {reason}")))?;
    let keeps_texts = target.as_ref().is_some_and(SinkTarget::is_of_texts);
    let all = pipeline.selection(args.from, &args.text);
    let selection = Selection { filter: args.r#where, query: args.query, limit, csv, keeps_texts, ..all };
    for read in [&selection.from[..], std::slice::from_ref(&args.model), &args.other_files] {
        require_apart(read, target.as_ref(), &quarantine).await?;
    }
    let source = Source::open(&selection, Arc::clone(&quarantine)).await?;
    for note in source.notes() {
        output::remark(note);
    }
    model.check_batching(output::remark);
    let mut scorer = match (pipeline.scorer(&source, &LookedUpColumns::default(), &quarantine), deployed_name)
    {
        // The cluster is asked only if its lookups may explain a mistake.
        (Err(_), Some(name)) => {
            pipeline.scorer(&source, &open_model::looked_up_inputs(server, &name).await, &quarantine)?
        }
        (scorer, _) => scorer?,
    };
    let explained = match factors {
        None => None,
        Some(factors) => Some(Arc::new(ExplainedModel::new(model, factors).await?)),
    };
    if let Some(explained) = &explained {
        scorer.model = Arc::clone(explained) as _;
    }
    let Some(target) = target else { return summary::dry_run(source, scorer, threads()).await };
    let progress = RunProgress::new(
        source.known_rows().map(known_rows),
        Box::new(source.share_read()),
        Arc::clone(&quarantine),
    );
    let begun = Instant::now();
    let fed = scorer.mapping.describe(scorer.model.inputs());
    let mut answers = Answers { target, sink: None, progress, rows: 0 };
    let outcome = score(source, scorer, threads(), &mut answers).await;
    let Answers { sink, progress, rows, .. } = answers;
    progress.finish();
    if let Err(error) = outcome {
        // The reasons help the user even if there are no answers.
        let kept = quarantine.finish().ok().flatten();
        return Err(match (CliError::from(error), kept) {
            (CliError::No(reason), Some(path)) => CliError::No(format!(
                "{reason}. All of them are in {}; --max-errors allows more",
                path.display()
            )),
            (error, _) => error,
        });
    }
    if rows == 0
        && let Some(first) = quarantine.first()
    {
        quarantine.finish()?;
        let count = quarantine.count();
        return Err(CliError::No(format!(
            "none of {count} rows could be scored, and nothing was written. The first: {first}"
        )));
    }
    if let Some(sink) = sink {
        sink.finish().await?;
    }
    summary::print(rows, begun.elapsed(), &fed, &quarantine)?;
    if let Some(explained) = explained {
        explained.warn_of_failures();
    }
    Ok(())
}

/// Refuses answers and bad rows that would replace one of these files.
async fn require_apart(
    read: &[String],
    target: Option<&SinkTarget>,
    quarantine: &Quarantine,
) -> Result<(), CliError> {
    if let Some(target) = target {
        target.require_apart(read).await?;
    }
    let Some(path) = quarantine.path() else { return Ok(()) };
    let path = path.display().to_string();
    let bad_rows = SinkTarget::parse(&path, Some(sink::SinkFormat::Ndjson), None)?;
    bad_rows.require_apart(read).await.map_err(|_| {
        CliError::Local(format!(
            "{path}: the bad rows would take the place of a file that is read; --quarantine names another one"
        ))
    })
}

impl RunArgs {
    fn options(&self) -> MapOptions {
        // `--keep ''` keeps none.
        let named =
            |columns: &Vec<String>| columns.iter().filter(|column| !column.is_empty()).cloned().collect();
        MapOptions { maps: self.map.clone(), keep: self.keep.as_ref().map(named) }
    }

    fn call_options(&self) -> CallOptions {
        CallOptions {
            params: self.param.iter().map(|it| (it.name.clone(), it.value.clone())).collect(),
            written: self.param.iter().map(|it| (it.name.clone(), it.written.clone())).collect(),
            scores: self.scores.clone(),
        }
    }

    fn model_to_open(&self) -> &str {
        self.bundle.as_ref().unwrap_or(&self.model)
    }

    /// Whether the model is a file, and not a model of the cluster.
    fn is_of_file(&self) -> bool {
        let path = Path::new(&self.model);
        path.exists() || path.extension().is_some_and(|ending| ending == "onnx")
    }

    fn is_of_topic(&self) -> bool {
        self.from.iter().any(|from| starling_rows::stream::is_topic(from))
    }

    /// Whether lines are answered as they arrive.
    fn is_of_lines(&self) -> bool {
        let is_piped = self.from == ["-"] && self.to.as_deref() == Some("-");
        is_piped && self.is_plain() && matches!(self.format, Some(Format::Ndjson))
    }

    /// Whether each row is answered on its own.
    fn is_plain(&self) -> bool {
        let is_whole = self.r#where.is_none() && self.query.is_none() && self.limit.is_none();
        !self.dry_run && is_whole && self.factors.top.is_none()
    }
}

async fn answers(server: &str, args: &RunArgs) -> Result<StreamScorer, CliError> {
    let model = match args.is_of_file() {
        false if args.max_batch.is_some() => {
            let why = "--max-batch is for a model that runs on this machine; the cluster batches these messages by the settings of the version";
            return Err(CliError::Local(why.to_owned()));
        }
        false => {
            let uses_defaults = args.on_outage.as_deref() == Some("default");
            let on_outage = if uses_defaults { OnOutage::Default } else { OnOutage::Wait };
            ModelLocation::cluster(server, &args.model, &args.version, on_outage).await?
        }
        true => {
            let file =
                ModelFile { max_batch: args.max_batch, ..ModelFile::at(args.model_to_open().as_ref()) };
            let model = open_model::load(file, runtime_options(args.device)?).await?;
            let model = model.with_call_options(&args.call_options()).map_err(CliError::Local)?;
            model.check_batching(output::remark);
            ModelLocation::here(model)
        }
    };
    let options = args.options();
    let (runtime, row_path) = (tokio::runtime::Handle::current(), args.value.clone());
    let (parameters, has_left_out_fields) = (args.call_options().request_parameters(), false.into());
    Ok(StreamScorer {
        runtime,
        model,
        options,
        values: Values::Json,
        row_path,
        parameters,
        has_left_out_fields,
    })
}

/// Runs until Ctrl-C. Messages that were answered by then are neither lost nor answered again.
async fn stream_here(server: &str, args: RunArgs) -> Result<(), CliError> {
    let (from, to) = (args.from.first().cloned().unwrap_or_default(), args.to.clone().unwrap_or_default());
    if args.from.len() > 1 || !args.is_plain() {
        let why = "a stream has one topic, and all of its messages: --where, --query, --limit, --factors and --dry-run are for files";
        return Err(CliError::Local(why.to_owned()));
    }
    check_source(&from).map_err(|problem| CliError::Local(format!("--from {problem}")))?;
    check_target(&to).map_err(|problem| CliError::Local(format!("--to {problem}")))?;
    if reads_own_output(&from, &to, None) {
        return Err(CliError::Local(format!("--from {READS_OWN_OUTPUT}")));
    }
    let answers = answers(server, &args).await?;
    let names = group::names(&args.model, args.is_of_file(), &from, &to);
    let properties = std::env::var_os("STARLING_KAFKA_PROPERTIES").map(PathBuf::from);
    let mut properties = stream::properties(properties.as_deref())?;
    properties.entry("group.id".to_owned()).or_insert(names.now);
    let stream = Stream {
        dead_letters: dead_letters(&to, None),
        from,
        to,
        // The process id is not enough, because all processes in containers have the same one.
        writer: format!("{}-{}", names.before, uuid::Uuid::new_v4().simple()),
        group: names.before,
        is_exactly_once: true,
        start: Start::Earliest,
        properties,
        speedup: starling_raft::test_speedup::speedup(),
    };
    let mut progress = StreamProgress::begin(&stream);
    Ok(stream::run(
        stream,
        answers,
        move |report, is_warning| progress.show(&report, is_warning),
        begin_again,
    )
    .await?)
}

/// Replaces this process by a new one with the same command line.
fn begin_again() -> ! {
    output::remark("the broker's client does not answer; all begins again");
    let mut command = std::process::Command::new("/proc/self/exe");
    let failed = command.args(std::env::args_os().skip(1)).env("TMPDIR", scratch::remove()).exec();
    output::remark(&failed.to_string());
    exit::end(exit::FAILED)
}

fn target(args: &RunArgs) -> Result<Option<SinkTarget>, CliError> {
    let Some(to) = args.to.as_ref().filter(|_| !args.dry_run) else { return Ok(None) };
    let is_topic = |address: &String| starling_rows::stream::is_topic(address);
    match (args.from.iter().any(is_topic), is_topic(to)) {
        (true, true) => return Ok(None),
        (false, false) => {}
        _ => return Err(CliError::Local("a topic's answers go to a topic, and only those".to_owned())),
    }
    Ok(Some(target_of(to, args.format, args.write)?))
}

fn quarantine(args: &RunArgs, target: Option<&SinkTarget>) -> Result<Quarantine, CliError> {
    let answers = target.and_then(SinkTarget::path);
    answers.map_or(Ok(()), output::require_replaceable)?;
    let path = match &args.quarantine {
        _ if args.dry_run => None,
        // The user does not want to keep the bad rows.
        Some(path) if path == Path::new("/dev/null") => None,
        Some(path) => Some(path.clone()),
        None => answers.map(beside),
    };
    path.as_deref().map_or(Ok(()), output::require_replaceable)?;
    if let (Some(bad_rows), Some(answers)) = (&path, answers)
        && std::path::absolute(bad_rows).ok() == std::path::absolute(answers).ok()
    {
        return Err(CliError::Local("--quarantine and --to name the same file".to_owned()));
    }
    Ok(Quarantine::new(path, args.max_errors))
}

/// Returns a path such as `scores.parquet.bad-rows.ndjson`. If the answers are a folder, the file stands
/// beside it, because readers of the folder would take it for rows.
fn beside(answers: &Path) -> PathBuf {
    let mut name = answers.file_name().unwrap_or_default().to_owned();
    name.push(".bad-rows.ndjson");
    answers.with_file_name(name)
}

/// Opens the output with the first answers, because they determine its columns.
struct Answers {
    target: SinkTarget,
    sink: Option<Sink>,
    progress: RunProgress,
    rows: u64,
}

impl RowReceiver for Answers {
    async fn receive(&mut self, rows: RecordBatch) -> Result<(), RowsError> {
        let sink = match &mut self.sink {
            Some(sink) => sink,
            none => none.insert(Sink::open(&self.target, rows.schema()).await?),
        };
        self.rows += rows.num_rows() as u64;
        sink.write(rows).await?;
        self.progress.scored(self.rows);
        Ok(())
    }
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
