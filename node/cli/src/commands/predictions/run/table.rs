//! `starling run` for files and tables: scores them in this process. Rows that cannot be scored (bad rows) go to a
//! quarantine file.
//!
//! Rows flow from a `Source` through a scorer, which maps columns to inputs and runs the model, into a `Sink`. A
//! `SinkTarget` is the parsed `--to`, from which the sink is opened.

use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use starling_connectors::lookups::LookedUpColumns;
use starling_engine::EngineOptions;
use starling_rows::RowsError;
use starling_rows::quarantine::Quarantine;
use starling_rows::scoring::{RowReceiver, RowScorer, score};
use starling_rows::sink::{self, KeptColumns, OutputLayout, OutputTypes, Sink, SinkTarget, TypeChoice};
use starling_rows::source::{RecordBatch, Selection, Source};
use starling_worker::scoring::local_scorer::LocalScorer;
use starling_worker::scoring::pipeline::{Pipeline, target_of, threads};

use super::args::RunArgs;
use super::engine_options::runtime_options;
use super::explained::{ExplainedModel, FactorPlan};
use super::open_model::ClusterModelOptions;
use super::progress::RunProgress;
use super::stream::{create_scorer, stream_here};
use super::{lines, open_model, summary};
use crate::commands::releases::compare;
use crate::{CliError, output};

/// Maximum number of rows that a dry run scores and shows.
const ROWS_DISPLAYED: usize = 5;

/// Opens the model and the input, scores all rows and prints a summary. `target` is `None` for a dry run or a
/// topic. The model is stored in `loaded`, so that the caller can stop it after an interruption.
pub(super) async fn run_to_the_end(
    server: &str,
    mut args: RunArgs,
    target: Option<SinkTarget>,
    quarantine: Arc<Quarantine>,
    loaded: &OnceLock<Arc<LocalScorer>>,
) -> Result<(), CliError> {
    refuse_version_of_file(&args)?;
    if args.streams_lines() {
        // The model loads before any input arrives, so that the first line does not wait for it.
        let scorer = create_scorer(server, &args).await?;
        if !lines::input_is_table().await {
            return lines::score_lines(scorer, args.max_errors).await;
        }
    }
    if args.uses_topic() {
        return stream_here(server, args).await;
    }

    let target = match target {
        Some(target) => Some(target.resolve(args.keep.as_deref().unwrap_or_default()).await?),
        None => None,
    };
    target.iter().filter_map(SinkTarget::warning).for_each(warn);
    let runtime_options = runtime_options(args.device)?;
    let deployed = (!args.uses_model_file()).then_some((args.model.as_str(), args.version.as_str()));
    let deployed_name = deployed.map(|(name, _)| name.to_owned());

    // `--factors` adds SHAP values to the predictions.
    let factors = FactorPlan::new(&args.factors, server, deployed).await?;
    let model = load_model(server, &args, factors.as_ref(), runtime_options).await?;
    let _ = loaded.set(Arc::clone(&model));

    // `--query` without `--from` reads the inference log into a temporary file, which is deleted on return.
    let recorded = match args.query.take_if(|_| args.from.is_empty()) {
        Some(query) => Some(compare::all_recorded(server, query).await?),
        None => None,
    };
    args.from.extend(recorded.iter().map(|file| file.path().display().to_string()));
    let pipeline = Pipeline { model: Arc::clone(&model) as _, options: args.options() };
    let (selection, source) = open_input(&args, &pipeline, target.as_ref(), &quarantine).await?;

    model.check_batching(output::note);
    let mut scorer = map_columns(server, deployed_name.as_deref(), &pipeline, &source, &quarantine).await?;

    let explained = match factors {
        None => None,
        Some(factors) => Some(Arc::new(ExplainedModel::new(Arc::clone(&model), factors).await?)),
    };
    if let Some(explained) = &explained {
        scorer.model = Arc::clone(explained) as _;
    }
    let Some(target) = target else {
        summary::dry_run(source, scorer, threads(), args.max_errors).await?;
        return Ok(model.require_all_fields()?);
    };

    let kept = KeptColumns { names: &scorer.mapping.kept, are_named: args.keep.is_some(), text: &args.text };
    let types = Box::pin(output_types(&target, &source, &selection, kept)).await?;
    let source = source.with_types(Arc::clone(&types));
    let apply_limit = |rows: u64| selection.limit.map_or(rows, |max| rows.min(max as u64));
    let progress = RunProgress::new(
        source.known_rows().map(apply_limit),
        Box::new(source.share_read()),
        Arc::clone(&quarantine),
    );
    let writer = PredictionWriter {
        target,
        allows_empty: args.allow_empty,
        model: &model,
        quarantine: &quarantine,
        types,
        kept: scorer.mapping.kept.len(),
        sink: None,
        progress,
        rows: 0,
    };
    score_and_write(source, scorer, writer, &quarantine).await?;
    if let Some(explained) = explained {
        explained.warn_of_failures();
    }
    Ok(())
}

fn refuse_version_of_file(args: &RunArgs) -> Result<(), CliError> {
    if args.uses_model_file() && !args.version.is_empty() {
        return Err(CliError::Local(format!(
            "--version is for a deployed model, but '{}' is a file or folder; leave it out, or run the command in another folder",
            args.model
        )));
    }
    Ok(())
}

async fn load_model(
    server: &str,
    args: &RunArgs,
    factors: Option<&FactorPlan>,
    runtime_options: EngineOptions,
) -> Result<Arc<LocalScorer>, CliError> {
    let version = factors.and_then(|factors| factors.version.as_ref()).unwrap_or(&args.version);
    let cluster_options =
        ClusterModelOptions { server, version, trusts_code: args.trust_code, max_batch: args.max_batch };
    let model = open_model::open(args.model_to_open(), cluster_options, runtime_options).await?;
    Ok(Arc::new(model.with_call_options(&args.call_options()).map_err(CliError::Local)?))
}

/// Opens the selected rows, after checking that the output is free and would overwrite no input.
async fn open_input(
    args: &RunArgs,
    pipeline: &Pipeline,
    target: Option<&SinkTarget>,
    quarantine: &Arc<Quarantine>,
) -> Result<(Selection, Source), CliError> {
    let csv = args.csv_options()?;
    let keeps_texts = target.is_some_and(SinkTarget::is_text_format);
    let unfiltered = pipeline.selection(args.from.clone(), &args.text);
    let selection = Selection {
        filter: args.r#where.clone(),
        query: args.query.clone(),
        limit: row_limit(args),
        csv,
        keeps_texts,
        ..unfiltered
    };
    for input_paths in [&selection.from[..], std::slice::from_ref(&args.model), &args.other_files] {
        require_separate(input_paths, target, quarantine).await?;
    }

    if let Some(target) = target.filter(|target| target.is_existing_table()) {
        starling_rows::sink::require_free(target).await?;
    }

    let source = Source::open(&selection, Arc::clone(quarantine)).await?;
    for note in source.notes() {
        output::note(note);
    }
    Ok((selection, source))
}

/// Maps the columns of the source to the model's inputs.
async fn map_columns(
    server: &str,
    deployed_name: Option<&str>,
    pipeline: &Pipeline,
    source: &Source,
    quarantine: &Arc<Quarantine>,
) -> Result<RowScorer, RowsError> {
    match (pipeline.scorer(source, &LookedUpColumns::default(), quarantine), deployed_name) {
        // The table may lack inputs that the cluster looks up in a feature store. Ask for their names, and retry.
        (Err(_), Some(name)) => {
            pipeline.scorer(source, &open_model::looked_up_inputs(server, name).await, quarantine)
        }
        (scorer, _) => scorer,
    }
}

fn row_limit(args: &RunArgs) -> Option<usize> {
    if args.dry_run { Some(args.limit.unwrap_or(ROWS_DISPLAYED).min(ROWS_DISPLAYED)) } else { args.limit }
}

/// Scores all rows, finishes the output and prints the summary.
async fn score_and_write(
    source: Source,
    scorer: RowScorer,
    mut writer: PredictionWriter<'_>,
    quarantine: &Quarantine,
) -> Result<(), CliError> {
    let started = Instant::now();
    let input_mapping = scorer.mapping.describe(scorer.model.inputs());
    if let Some(warning) = scorer.mapping.warning(scorer.model.inputs()) {
        output::note(&format!("warning: {warning}"));
    }
    let outcome = score(source, scorer, threads(), &mut writer).await;
    let PredictionWriter { target, sink, progress, rows, .. } = writer;
    progress.finish();

    if let Err(error) = outcome {
        // The quarantine file is kept although the run failed, because it explains each bad row.
        let quarantine_path = quarantine.finish().ok().flatten();
        let RowsError::TooManyBadRows { count, .. } = error else { return Err(error.into()) };
        let written = if target.path().is_some() { " Nothing was written." } else { "" };
        let location = quarantine_path.map(|path| format!(" The bad rows so far are in {}.", path.display()));
        return Err(summary::too_many_bad_rows(
            &format!("{error}.{written}{}", location.unwrap_or_default()),
            count,
        ));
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

    if let Some((sink, _)) = sink {
        sink.warning().into_iter().for_each(warn);
        sink.finish().await?;
    }

    summary::print(rows, started.elapsed(), &input_mapping, quarantine)
}

/// Chooses the types of the input columns that are copied to the output (`kept`). May read the input an extra time to
/// verify them.
async fn output_types(
    target: &SinkTarget,
    source: &Source,
    selection: &Selection,
    kept: KeptColumns<'_>,
) -> Result<Arc<OutputTypes>, RowsError> {
    let mut choice = TypeChoice::new(target, "", source, kept).await?;
    if choice.needs_verification() && source.is_repeatable() {
        let discarded = Arc::new(Quarantine::new(None, u64::MAX));
        choice.verify(Source::open(selection, discarded).await?, || ()).await?;
    }
    let (types, warnings) = choice.finish();
    warnings.iter().for_each(|warning| warn(warning.with_quotation()));
    Ok(types)
}

fn warn(warning: &str) {
    output::note(&format!("warning: {warning}"));
}

/// Fails if the output or the quarantine file would overwrite one of the files in `read`.
async fn require_separate(
    read: &[String],
    target: Option<&SinkTarget>,
    quarantine: &Quarantine,
) -> Result<(), CliError> {
    if let Some(target) = target {
        target.require_separate(read).await?;
    }
    let Some(path) = quarantine.path() else { return Ok(()) };
    let path = path.display().to_string();
    let bad_rows = SinkTarget::parse(&path, Some(sink::SinkFormat::Ndjson), None)?;
    bad_rows.require_separate(read).await.map_err(|_| {
        CliError::Local(format!(
            "{path}: the bad rows would overwrite an input file; --quarantine names another one"
        ))
    })
}

pub(super) fn target(args: &RunArgs) -> Result<Option<SinkTarget>, CliError> {
    if args.dry_run {
        return Ok(None);
    }
    let Some(to) = args.to.as_ref() else { return Ok(None) };
    let is_topic = |address: &String| starling_streams::is_topic(address);
    let reads_topic = args.from.iter().any(is_topic);
    if reads_topic != is_topic(to) {
        return Err(CliError::Local("if --from or --to is a Kafka topic, both must be topics".to_owned()));
    }
    if reads_topic {
        if !args.partition_by.is_empty() {
            return Err(CliError::Local("--partition-by is for a Delta table".to_owned()));
        }
        return Ok(None);
    }
    Ok(Some(target_of(to, args.format, args.write)?.partitioned_by(args.partition_by.clone())?))
}

pub(super) fn quarantine(args: &RunArgs, target: Option<&SinkTarget>) -> Result<Quarantine, CliError> {
    let output_path = target.and_then(SinkTarget::path);
    output_path.map_or(Ok(()), output::require_replaceable)?;
    let path = match &args.quarantine {
        _ if args.dry_run => None,
        // The user does not want to keep the bad rows.
        Some(path) if path == Path::new("/dev/null") => None,
        Some(path) => Some(path.clone()),
        None => output_path.map(default_quarantine_path),
    };
    path.as_deref().map_or(Ok(()), output::require_replaceable)?;
    if let (Some(bad_rows), Some(output_path)) = (&path, output_path)
        && std::path::absolute(bad_rows).ok() == std::path::absolute(output_path).ok()
    {
        return Err(CliError::Local("--quarantine and --to name the same file".to_owned()));
    }
    // A dry run shows its predictions before it applies the limit.
    Ok(Quarantine::new(path, if args.dry_run { u64::MAX } else { args.max_errors }))
}

/// Returns a path such as `scores.parquet.bad-rows.ndjson`. If the predictions are a folder or one of its
/// partitions, the file is written next to that folder, because its readers would take it for rows:
/// `scores/day=1` gives `scores.day=1.bad-rows.ndjson`.
fn default_quarantine_path(output_path: &Path) -> PathBuf {
    let is_partition =
        |path: &Path| path.file_name().is_some_and(|name| name.as_encoded_bytes().contains(&b'='));
    let root =
        output_path.ancestors().find(|path| !is_partition(path)).filter(|root| root.file_name().is_some());
    let root = root.unwrap_or(output_path);
    let mut name = root.file_name().unwrap_or_default().to_owned();
    for partition in output_path.strip_prefix(root).into_iter().flatten() {
        name.push(".");
        name.push(partition);
    }
    name.push(".bad-rows.ndjson");
    root.with_file_name(name)
}

/// Opens the output only when the first predictions arrive, because they determine its columns.
struct PredictionWriter<'a> {
    target: SinkTarget,
    allows_empty: bool,
    model: &'a LocalScorer,
    quarantine: &'a Quarantine,
    /// Number of columns that come from the input.
    kept: usize,
    types: Arc<OutputTypes>,
    sink: Option<(Sink, OutputLayout)>,
    progress: RunProgress,
    rows: u64,
}

impl RowReceiver for PredictionWriter<'_> {
    async fn receive(&mut self, rows: RecordBatch) -> Result<(), RowsError> {
        self.model.require_all_fields()?;
        let (sink, layout) = match &mut self.sink {
            Some(open) => open,
            unopened => {
                // Only a run without any rows begins with an empty batch. If all were bad, it fails for that reason.
                if rows.num_rows() == 0 && self.quarantine.count() == 0 && !self.allows_empty {
                    sink::require_no_removal(&self.target).await?;
                }
                let layout = OutputLayout::new(&self.types, &rows, self.kept)?;
                layout.warnings.iter().for_each(|warning| warn(warning.with_quotation()));
                layout.notice().inspect(|notice| output::note(notice));
                unopened.insert((Sink::open(&self.target, layout.schema()).await?, layout))
            }
        };
        self.rows += rows.num_rows() as u64;
        sink.write(layout.apply(rows)?).await?;
        self.progress.scored(self.rows);
        Ok(())
    }
}
