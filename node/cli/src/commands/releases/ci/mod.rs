//! `starling ci`: tests a model locally before it is pushed, and compares it with the live version.
//!
//! The candidate is the model under test. The live version is downloaded from the cluster (`--against`), and both
//! run on this machine. Their input rows come from `--requests`, `--labels` or the cluster's inference log.

mod engines;
mod finite;
mod github;
mod limits;
mod report;
mod speed;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use indicatif::HumanCount;
use starling_api::signature_diff::incompatibility;
use starling_api::version_settings::ModelOptions;
use starling_connectors::lookups::LookedUpColumns;
use starling_domain::rollouts::with_open_classes;
use starling_engine::bundle::ModelKind;
use starling_engine::devices::Device;
use starling_engine::outputs::targets;
use starling_engine::{EngineContext, EngineOptions, native};
use starling_inference_log::quality::{MeasuredOutputs, ScoreCollector};
use starling_resources::duration;
use starling_resources::percent::Percent;
use starling_rows::compare::{Differences, ModelPair, OutputDifferences};
use starling_rows::mapping::{MapOptions, plan};
use starling_rows::model::{RowModel, Tensor};
use starling_rows::quarantine::Quarantine;
use starling_rows::scoring::{RowReceiver, score};
use starling_rows::source::Source;
use starling_rows::{RowsError, single_request};
use starling_worker::scoring::local_scorer::{LocalScorer, ModelFile};
use starling_worker::scoring::pipeline::{self, Pipeline};
use tempfile::NamedTempFile;
use tonic::Code;

use self::finite::FiniteOutputs;
use self::limits::Limit;
use self::report::{Check, Report};
use crate::CliError;
use crate::commands::predictions::run::open_model::{self, ClusterModelOptions};
use crate::commands::predictions::run::runtime_options;
use crate::commands::releases::compare;
use crate::commands::releases::logged_rows::{self, LoggedRows};
use crate::output::{self, OutputFormat};
use crate::packing::artifact::LocalArtifact;
use crate::packing::push_from::{self, LocalCopy};

/// Name of the check that compares the predictions of the live version and the new one.
const PREDICTIONS_CHECK: &str = "answers";
/// Name of the check that the inputs and outputs are compatible with the live version, as a rollout requires.
const SIGNATURE: &str = "signature";
/// Maximum number of logged requests that are replayed on both versions.
const REQUESTS_MAX: usize = 10_000;
/// Maximum number of different rows for measuring the speed.
const ROWS_TIMED_MAX: usize = 1_000;

#[derive(Debug, Args)]
#[command(after_help = "\
Runs without a node. Exit code 1 means that a check failed. In GitHub Actions,
the table is added to the job summary and the digest to the step's outputs.
Examples:
  starling ci churn.onnx --max-latency 5ms
  starling ci churn/ --against churn --slower-than-live 20%
  starling ci churn.onnx --labels holdout.parquet --min auc=0.8
  starling ci mlflow:churn@champion --against churn")]
pub struct CiArgs {
    /// The model file or folder, or a source such as mlflow:MODEL@ALIAS, as for `starling model push`
    #[arg(required_unless_present = "from")]
    model: Option<PathBuf>,
    /// Fetch the model from this source, as `starling model push --from` does
    #[arg(long, value_name = "SOURCE", conflicts_with = "model")]
    from: Option<PathBuf>,
    #[command(flatten)]
    options: ModelOptions,
    /// An additional golden sample (smoke test): a JSON file with a request and its expected response. May be
    /// repeated
    #[arg(long, value_name = "FILE")]
    golden: Vec<PathBuf>,
    /// Example input rows as Parquet, CSV or JSON, for a Python model that has no sample of its own
    #[arg(long, value_name = "FILE")]
    sample: Option<PathBuf>,
    /// The predictions made during training for the rows of the sample, as for `starling model push`
    #[arg(long, value_name = "FILE")]
    sample_predictions: Option<PathBuf>,
    /// Replay the logged requests of this deployed model through its live version and the new one: churn, or
    /// https://HOST:PORT/churn
    #[arg(long, value_name = "MODEL")]
    against: Option<String>,
    /// With --against: pass if the cluster does not have the model yet. Without this flag, a mistyped name is an error
    #[arg(long)]
    allow_new_model: bool,
    /// With --against: replay the requests of this period
    #[arg(long, value_name = "DURATION", default_value = "1d", value_parser = duration::parse_lookback)]
    last: Duration,
    /// Input rows to use instead of logged requests, in any format of `starling run`
    #[arg(long, value_name = "FILE")]
    requests: Option<PathBuf>,
    /// Maximum p99 latency for a single row, such as 5ms
    #[arg(long, value_name = "DURATION", value_parser = duration::micros)]
    max_latency: Option<u64>,
    /// How much slower than the live version the model may be, such as 20%; both are measured alternately
    #[arg(long, value_name = "PERCENT", requires = "against")]
    slower_than_live: Option<Percent>,
    /// Input rows with a column of ground truth labels
    #[arg(long, value_name = "FILE")]
    labels: Option<PathBuf>,
    /// The column of --labels that holds the ground truth
    #[arg(long, value_name = "COLUMN", default_value = "label")]
    label_column: String,
    /// The output to compare with --labels, or a column or target such as 'quantiles[2]' [default: the probability
    /// output for a classifier's metrics, the first floating-point output for a regression's]
    #[arg(long, value_name = "OUTPUT", requires = "labels")]
    score: Option<String>,
    /// The one of two classes that precision, recall, f1 and averagePrecision are about, or the label of an anomaly. Needed if the classes are words
    #[arg(long, value_name = "CLASS", requires = "labels")]
    positive: Option<String>,
    /// Minimum auc, averagePrecision, accuracy, precision, recall, f1 or r2 on --labels, such as auc=0.8. May be repeated
    #[arg(long, value_name = "MEASURE=NUMBER", requires = "labels", value_parser = limits::at_least)]
    min: Vec<Limit>,
    /// Maximum logLoss, brier, mae, rmse or mape on --labels, such as rmse=3.5. May be repeated
    #[arg(long, value_name = "MEASURE=NUMBER", requires = "labels", value_parser = limits::at_most)]
    max: Vec<Limit>,
    /// Columns of --requests and --labels that are not model inputs
    #[arg(long, value_name = "COLUMN,…", value_delimiter = ',')]
    keep: Vec<String>,
    /// Map one or more columns of --requests and --labels to a model input
    #[arg(long, value_name = "COLUMN,…=INPUT", value_parser = crate::commands::predictions::run::map_of)]
    map: Vec<(Vec<String>, String)>,
    /// Allow the code of a deployed Python model, or of one from Hugging Face or a web server, to run on this
    /// machine, with your permissions
    #[arg(long)]
    trust_code: bool,
    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    output: OutputFormat,
}

impl CiArgs {
    fn model(&self) -> &Path {
        self.model.as_deref().or(self.from.as_deref()).unwrap_or_else(|| Path::new(""))
    }
}

pub fn run(server: &str, args: CiArgs) -> Result<(), CliError> {
    if args.labels.is_some() && args.min.is_empty() && args.max.is_empty() {
        return Err(CliError::Local("--labels needs a limit: --min auc=0.8, or --max rmse=3.5".to_owned()));
    }
    let is_native = args.options.requires_native_engine() || native::is_required(args.model());
    if args.requests.is_some() && !is_native && args.against.is_none() && args.max_latency.is_none() {
        let reason = "--requests are rows for --against churn or --max-latency 5ms; name one of them";
        return Err(CliError::Local(reason.to_owned()));
    }
    let is_source = push_from::source_in(args.model())?.is_some();
    let given = args.golden.iter().chain(&args.sample).chain(&args.sample_predictions).map(PathBuf::as_path);
    let mut files = (!is_source).then(|| args.model()).into_iter().chain(given);
    if let Some(missing) = files.find(|file| !file.exists()) {
        return Err(CliError::Local(format!("{} does not exist", missing.display())));
    }
    crate::commands::predictions::run::until_interrupted(run_checks(server, args))
}

/// Shows all checks, even if one of them cannot be made.
async fn run_checks(server: &str, args: CiArgs) -> Result<(), CliError> {
    let model = Box::pin(push_from::local_model(args.model(), args.trust_code)).await?;
    let mut report = Report::new(&model.to_string());
    let checked = Box::pin(check(server, &model, &args, &mut report)).await;
    if let Err(error) = &checked {
        report.add(Check::failed("all checks", format!("the checks did not finish: {error}")));
    }
    // The result is shown even if GitHub's files cannot be written.
    let written = github::write_results(&report);
    match args.output {
        OutputFormat::Table | OutputFormat::Wide => output::print_wrapped(&report.lines())?,
        OutputFormat::Json | OutputFormat::Yaml => output::print_document(args.output, &report)?,
    }
    written?;
    checked?;
    match report.failed() {
        0 => Ok(()),
        failed => Err(CliError::No(format!("{failed} of {} checks failed", report.checks.len()))),
    }
}

/// Loads the model and the live version, and adds each check that applies to the report: signature, speed, engines,
/// predictions, quality and finite outputs.
async fn check(server: &str, model: &LocalCopy, args: &CiArgs, report: &mut Report) -> Result<(), CliError> {
    let runtime_options = load_runtime().await?;

    // Temporary files are deleted when this function returns.
    let pushed = NamedTempFile::new()
        .map_err(|error| CliError::Local(format!("cannot create temporary files for the model: {error}")))?;
    let candidate = match open(&model.path, pushed.path(), args, runtime_options.clone(), report).await {
        Ok(candidate) => candidate,
        Err(error) => {
            report.add(Check::failed("model", model.name_source(error).to_string()));
            return Ok(());
        }
    };

    let measured = choose_measured_outputs(&candidate, args)?;

    // `finite` notices NaN and infinite outputs in every run of `watched`.
    let finite = Arc::new(FiniteOutputs::default());
    let watched = finite.watch(Arc::clone(&candidate).for_replay());

    // Without `--against`, the model name is empty. An empty `version` selects the live version.
    let (server, name) =
        args.against.as_deref().map_or((server, ""), |against| resolve_target(server, against));
    let cluster_options =
        ClusterModelOptions { server, version: "", trusts_code: args.trust_code, max_batch: None };
    let live = match name {
        "" => None,
        name => live_version(
            open_model::download(name, cluster_options, runtime_options.clone()).await,
            &candidate,
            args.allow_new_model,
            report,
        )?,
    };

    let pair = live.clone().map(|live| Pair::new(live.for_replay(), watched.clone(), args));

    // If the versions cannot be compared, the remaining checks run as if there were no live version.
    let (live, pair) = match pair.transpose() {
        Ok(pair) => (live, pair),
        Err(refused) => {
            report.add(Check::failed(PREDICTIONS_CHECK, refused.to_string()));
            (None, None)
        }
    };

    let logged = match (&args.requests, &live) {
        (None, Some(live)) => logged_requests(server, name, args, [live, &candidate].map(Arc::clone)).await?,
        _ => None,
    };
    let rows = Rows::given(args);
    let labelled = Rows::labelled(args);

    if args.max_latency.is_some() || (args.slower_than_live.is_some() && live.is_some()) {
        let rows = real_or_synthetic_rows(&candidate, rows.as_ref(), logged.as_ref()).await?;
        speed::check(&candidate, live.as_ref(), rows, args, report).await?;
    }

    // Compare the compiled model with its Python original. A precompiled file (`Trees`) has no original.
    if candidate.model().has_compiled_code() && !matches!(ModelKind::new(&model.path), Ok(ModelKind::Trees)) {
        let in_python = pack_for_python(&model.path, args)?;
        let rows = single_rows(&candidate, rows.as_ref(), logged.as_ref(), REQUESTS_MAX).await?;
        report.add(if rows.is_empty() {
            engines::without_rows(args, live.is_some())
        } else {
            Box::pin(engines::check(&candidate, in_python, runtime_options, rows)).await?
        });
    }

    if let Some(pair) = pair {
        report.add(compare_with_live(pair, logged.as_ref(), rows.iter().chain(&labelled)).await?);
    }

    if let Some(labelled) = &labelled {
        check_quality(&candidate, watched.clone(), measured, labelled, args, report).await?;
    }

    let has_live = live.is_some();
    let failure = check_finite(&finite, &candidate, &*watched, rows.as_ref(), logged.as_ref(), has_live);
    if let Some(failure) = failure.await? {
        report.add(failure);
    }
    Ok(())
}

async fn load_runtime() -> Result<EngineOptions, CliError> {
    // Weights in external files are not allowed, because a node has only the files that were pushed.
    let runtime_options = EngineOptions { has_external_data: false, ..runtime_options(Device::Cpu)? };
    let runtime_loaded = tokio::task::spawn_blocking(EngineContext::find_and_load).await;
    let runtime_loaded = runtime_loaded.map_err(|error| CliError::Local(error.to_string()))?;
    runtime_loaded.map_err(|error| CliError::Local(error.to_string()))?;
    Ok(runtime_options)
}

/// The outputs whose quality is measured.
struct Measured {
    outputs: MeasuredOutputs,
    /// The class of each column of the score. Empty if they are unknown.
    score_classes: Vec<String>,
}

fn choose_measured_outputs(candidate: &LocalScorer, args: &CiArgs) -> Result<Measured, CliError> {
    let outputs = &candidate.signature().outputs;
    let classes = candidate.model().classes();
    let score = args.score.as_deref();
    let target = if args.labels.is_some() { limits::measured_target(outputs, classes, score)? } else { None };
    let measured = target.map_or_else(|| limits::measured_outputs(outputs, classes, score), Ok);
    let mut measured = measured.map_err(|reason| CliError::Local(format!("--score: {reason}")))?;
    if candidate.model().is_detector {
        // A detector's score has no known threshold, so its class counts with `--score` too.
        measured.class = targets::class_output(outputs);
    }
    let named_score = if target.is_some() { None } else { measured.score };
    let score_classes = named_score.map(|(output, _)| limits::score_classes(classes, &outputs[output]));
    Ok(Measured { outputs: measured, score_classes: score_classes.unwrap_or_default() })
}

/// Packs the model so that it runs in Python, without being compiled.
fn pack_for_python(model: &Path, args: &CiArgs) -> Result<LocalArtifact, CliError> {
    let artifact =
        LocalArtifact::read_with_options(model, &[], args.sample.as_deref(), &args.options.in_python())?;
    artifact.with_sample_predictions(args.sample_predictions.as_deref())
}

/// Scores the labelled rows, and adds a check for each limit.
async fn check_quality(
    candidate: &LocalScorer,
    watched_candidate: Arc<dyn RowModel>,
    measured: Measured,
    labelled: &Rows<'_>,
    args: &CiArgs,
    report: &mut Report,
) -> Result<(), CliError> {
    let (model, mut quality) = ScoreCollector::from_model(watched_candidate, measured.outputs);
    quality.set_score_classes(&measured.score_classes);
    quality.is_detector = candidate.model().is_detector;
    quality.set_positive(args.positive.as_deref());
    let refused = score_file(model, labelled.file, &labelled.options, &mut quality).await;
    let refused = refused.map_err(explain_labels_error)?;
    for limit in args.min.iter().chain(&args.max) {
        report.add(limit.check(&quality, refused.first().as_deref()));
    }
    Ok(())
}

/// Returns a failed check if any output was NaN or infinite. `rows` are those of `--requests`.
async fn check_finite(
    finite: &FiniteOutputs,
    candidate: &Arc<LocalScorer>,
    watched_candidate: &dyn RowModel,
    rows: Option<&Rows<'_>>,
    logged: Option<&LoggedRows>,
    has_live: bool,
) -> Result<Option<Check>, CliError> {
    // The check for NaN and infinite outputs needs predictions. Make them now if the checks above have not.
    let has_unscored_requests = !has_live && rows.is_some();
    let mut scored_rows = "the given rows";
    if !finite.has_run() || has_unscored_requests {
        if rows.is_none() {
            scored_rows = "its sample, or a made-up row; --labels, or --requests with --max-latency, gives it real rows";
        }
        let rows = real_or_synthetic_rows(candidate, rows, logged).await?;
        // A model may reject a synthetic row, which is not a failure.
        tokio::task::block_in_place(|| rows.into_iter().for_each(|row| drop(watched_candidate.run(row))));
    }

    Ok(finite.failure(scored_rows))
}

/// Checks that a rollout could replace the `downloaded` version by the candidate. Returns `None` if the candidate
/// would be the model's first version.
fn live_version(
    downloaded: Result<LocalScorer, CliError>,
    candidate: &LocalScorer,
    may_be_new: bool,
    report: &mut Report,
) -> Result<Option<Arc<LocalScorer>>, CliError> {
    let live = match downloaded {
        Err(CliError::Refused(status)) if may_be_new && status.code() == Code::NotFound => {
            let reason = format!("there is no live version, so nothing was compared: {}", status.message());
            report.add(Check::informational(PREDICTIONS_CHECK, reason));
            return Ok(None);
        }
        downloaded => downloaded?,
    };
    let live_signature =
        with_open_classes(live.signature(), [live.model().classes(), candidate.model().classes()]);
    report.add(match incompatibility(&live_signature, candidate.signature()) {
        None => Check::passed(
            SIGNATURE,
            "its inputs and outputs can replace those of the live version".to_owned(),
        ),
        Some(differences) => Check::failed(
            SIGNATURE,
            format!("a rollout from the live version would be refused: {differences}"),
        ),
    });
    Ok(Some(Arc::new(live.in_form_of(candidate))))
}

/// Returns `None` if the model has no inference log.
async fn logged_requests(
    server: &str,
    model: &str,
    args: &CiArgs,
    versions: [Arc<LocalScorer>; 2],
) -> Result<Option<LoggedRows>, CliError> {
    let dropped = compare::dropped_names(server, model, &versions).await?;
    let is_captured = dropped.is_some();
    match LoggedRows::fetch(
        server,
        model,
        &versions,
        args.last,
        None,
        REQUESTS_MAX,
        dropped.unwrap_or_default(),
    )
    .await
    {
        Err(CliError::Refused(_)) if !is_captured => Ok(None),
        logged => logged.map(Some),
    }
}

/// Scores the rows of a file. The receiver gets the pass-through columns (`options.keep`) before the predictions.
/// Returns the rows that could not be scored.
async fn score_file(
    model: Arc<dyn RowModel>,
    rows: &Path,
    options: &MapOptions,
    receiver: &mut impl RowReceiver,
) -> Result<Arc<Quarantine>, RowsError> {
    // Any number of bad rows is tolerated, and they are not written to a file.
    let quarantine = Arc::new(Quarantine::new(None, u64::MAX));
    let pipeline = Pipeline { model, options: options.clone() };
    let selection = pipeline.selection(vec![rows.display().to_string()], &[]);
    let source = Source::open(&selection, Arc::clone(&quarantine)).await?;
    let scorer = pipeline.scorer(&source, &LookedUpColumns::default(), &quarantine)?;
    score(source, scorer, pipeline::threads(), receiver).await?;
    Ok(quarantine)
}

/// Explains why the file of `--labels` cannot be read. The label column is added to `--keep` internally, so the
/// original error may name a flag that the user has not typed.
fn explain_labels_error(error: RowsError) -> CliError {
    let advice = "--label-column names the column with the ground truth, --keep others that are not inputs";
    if let RowsError::NoColumn { option: plan::KEEP, problem } = error {
        return CliError::Local(format!("--labels: {}; {advice}", problem.with_quotation()));
    }
    match error.into() {
        CliError::Local(reason) => CliError::Local(format!("--labels: {reason}")),
        other => other,
    }
}

/// Packs the model into `pushed` as a push does, and loads it from there as a node does, with its golden samples.
async fn open(
    model: &Path,
    pushed: &Path,
    args: &CiArgs,
    runtime_options: EngineOptions,
    report: &mut Report,
) -> Result<Arc<LocalScorer>, CliError> {
    let artifact =
        LocalArtifact::read_with_options(model, &args.golden, args.sample.as_deref(), &args.options)?
            .with_sample_predictions(args.sample_predictions.as_deref())?;
    report.digest.clone_from(&artifact.sha256);
    artifact.save(pushed)?;
    let pushed = pushed.display().to_string();
    let typed_path = model.display().to_string();
    let opened =
        LocalScorer::open(ModelFile::at(pushed.as_ref()), runtime_options, pipeline::threads()).await;
    let opened = opened.map_err(|error| CliError::Local(error.to_string().replace(&pushed, &typed_path)))?;
    let samples = match artifact.golden_samples() {
        Some(0) => "has no golden samples".to_owned(),
        Some(samples) => format!("golden samples that it reproduces: {samples}"),
        None => "reproduces the golden samples that it has".to_owned(),
    };
    report.add(Check::passed("model", samples));
    for warning in opened.model().warnings() {
        output::note(&format!("warning: {typed_path}: {warning}"));
        report.add(Check::informational("warning", warning.clone()));
    }
    Ok(Arc::new(opened))
}

/// Splits `https://HOST:PORT/churn` into the server and the model. A name alone is a model of `server`.
fn resolve_target<'a>(server: &'a str, against: &'a str) -> (&'a str, &'a str) {
    against.trim_end_matches('/').rsplit_once('/').unwrap_or((server, against))
}

/// Rows of a file, and what its columns are for.
struct Rows<'a> {
    file: &'a Path,
    options: MapOptions,
}

impl<'a> Rows<'a> {
    fn given(args: &'a CiArgs) -> Option<Self> {
        let options = MapOptions { maps: args.map.clone(), keep: Some(args.keep.clone()) };
        Some(Self { file: args.requests.as_deref()?, options })
    }

    /// The ground truth is the first pass-through column.
    fn labelled(args: &'a CiArgs) -> Option<Self> {
        let keep = [std::slice::from_ref(&args.label_column), &args.keep].concat();
        let options = MapOptions { maps: args.map.clone(), keep: Some(keep) };
        Some(Self { file: args.labels.as_deref()?, options })
    }
}

/// Returns the first rows of the file or else of the inference log, each as a separate request.
async fn single_rows(
    model: &Arc<LocalScorer>,
    rows: Option<&Rows<'_>>,
    logged: Option<&LoggedRows>,
    rows_max: usize,
) -> Result<Vec<Vec<Tensor>>, CliError> {
    if let Some(Rows { file, options }) = rows {
        return Ok(single_request::each_alone(file, model.inputs(), options, rows_max).await?);
    }
    let Some(logged) = logged else { return Ok(Vec::new()) };
    logged.each_alone(Arc::clone(model) as _, rows_max).await
}

/// Returns single rows to measure with: synthetic ones if there are no others.
async fn real_or_synthetic_rows(
    model: &Arc<LocalScorer>,
    rows: Option<&Rows<'_>>,
    logged: Option<&LoggedRows>,
) -> Result<Vec<Vec<Tensor>>, CliError> {
    let mut requests = single_rows(model, rows, logged, ROWS_TIMED_MAX).await?;
    if requests.is_empty() {
        requests.extend(model.synthetic_row());
    }
    Ok(requests)
}

/// The live version and the candidate.
struct Pair {
    /// Replays requests from the inference log.
    for_log: ModelPair,
    /// Scores a file. Its columns are read once for both versions, so their inputs must have the same names and types.
    for_files: Result<ModelPair, RowsError>,
}

impl Pair {
    /// Fails if the versions can be compared neither on a file's rows nor on logged requests.
    fn new(live: Arc<dyn RowModel>, candidate: Arc<dyn RowModel>, args: &CiArgs) -> Result<Self, RowsError> {
        let can_replay_log = args.requests.is_none() && ModelPair::are_compatible(&live, &candidate);
        match ModelPair::new(Arc::clone(&live), Arc::clone(&candidate)) {
            Err(refused) if !can_replay_log => Err(refused),
            for_files => Ok(Self { for_log: ModelPair::separate(live, candidate), for_files }),
        }
    }
}

/// Compares the predictions of both models on the logged rows, or else on the first of the `tables` that has rows.
async fn compare_with_live<'a>(
    Pair { for_log, for_files }: Pair,
    logged: Option<&LoggedRows>,
    tables: impl Iterator<Item = &'a Rows<'a>>,
) -> Result<Check, CliError> {
    let failed = |count: u64, first: &str| {
        Check::failed(
            PREDICTIONS_CHECK,
            format!("{} rows cannot be scored by both versions. The first: {first}", HumanCount(count)),
        )
    };

    let mut comparison = Differences::default();
    let mut note = String::new();
    if let Some(logged) = logged {
        let skipped = logged.replay(Arc::new(for_log), &mut comparison).await?;
        if let Some(first) = &skipped.refusal {
            return Ok(failed(skipped.refused, first));
        }
        note.extend(logged_rows::left_out(&skipped).map(|note| format!("; {note}")));
        if comparison.rows > 0 {
            return Ok(Check::informational(
                PREDICTIONS_CHECK,
                differences(&comparison, "recorded rows") + &note,
            ));
        }
    }

    let for_files = for_files.map(Arc::new);
    let mut empty_file = None;
    for rows in tables {
        let pair = match &for_files {
            Ok(pair) => Arc::clone(pair),
            Err(refused) => return Ok(Check::failed(PREDICTIONS_CHECK, refused.to_string())),
        };
        let refused = score_file(pair, rows.file, &rows.options, &mut comparison).await?;
        if let Some(first) = refused.first() {
            return Ok(failed(refused.count(), &first));
        }
        if comparison.rows > 0 {
            return Ok(Check::informational(PREDICTIONS_CHECK, differences(&comparison, "rows") + &note));
        }
        empty_file = empty_file.or(Some(rows.file));
    }

    if let Some(file) = empty_file {
        let reason =
            format!("{} has no rows, so nothing was compared; give a file with rows", file.display());
        return Ok(Check::failed(PREDICTIONS_CHECK, reason));
    }

    if !note.is_empty() {
        return Ok(Check::informational(PREDICTIONS_CHECK, format!("nothing was compared{note}")));
    }

    let advice = "turn on the model's inference log (`capture`), or give rows with --requests";
    Ok(Check::informational(
        PREDICTIONS_CHECK,
        format!("there are no logged rows, so nothing was compared; {advice}"),
    ))
}

fn differences(comparison: &Differences, row_kind: &str) -> String {
    let all = HumanCount(comparison.rows);
    let line = |(name, stats): (&String, &OutputDifferences)| {
        let share = stats.rows as f64 / comparison.rows as f64 * 100.0;
        let mean = stats.sum / comparison.rows as f64;
        format!("{name} differs in {share:.1}%, by {mean:.4} on average and {:.4} at most", stats.largest)
    };
    let differing: Vec<String> =
        comparison.outputs.iter().filter(|(_, stats)| stats.rows > 0).map(line).collect();
    if differing.is_empty() {
        format!("the same predictions as the live version for {all} {row_kind}")
    } else {
        format!("compared with the live version on the same {all} {row_kind}: {}", differing.join("; "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_model_of_the_cluster_may_be_named_with_its_server() {
        for (against, expected) in [
            ("churn", ("localhost:8001", "churn")),
            ("https://10.0.0.1:8001/churn", ("https://10.0.0.1:8001", "churn")),
            ("10.0.0.1:8001/churn/", ("10.0.0.1:8001", "churn")),
        ] {
            assert_eq!(resolve_target("localhost:8001", against), expected);
        }
    }

    #[test]
    fn only_a_missing_column_is_about_the_column_with_the_truth() {
        let problem = "there is no column 'label'; there are age, truth".into();
        let missing = explain_labels_error(RowsError::NoColumn { option: plan::KEEP, problem }).to_string();
        assert!(
            missing.starts_with(
                "--labels: there is no column 'label'; there are age, truth; --label-column names"
            )
        );
        assert_eq!(
            explain_labels_error(RowsError::Refused("no.csv: No such file".into())).to_string(),
            "--labels: no.csv: No such file"
        );
    }

    #[test]
    fn differences_are_reported_for_each_output_that_has_some() {
        let of = |rows, sum, largest| OutputDifferences { rows, sum, largest };
        let outputs = [("label".to_owned(), of(0, 0.0, 0.0)), ("score".to_owned(), of(50, 20.0, 0.75))];
        let mut found = Differences { rows: 2_000, outputs: outputs.into(), largest: Vec::new() };
        assert_eq!(
            differences(&found, "rows"),
            "compared with the live version on the same 2,000 rows: score differs in 2.5%, by 0.0100 on average and 0.7500 at most"
        );
        found.outputs.remove("score");
        assert_eq!(differences(&found, "rows"), "the same predictions as the live version for 2,000 rows");
    }
}
