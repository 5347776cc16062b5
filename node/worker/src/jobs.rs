//! `starling work`: a process that a node starts for jobs. It reads one request from standard input, reports
//! its progress on standard output, and ends with the node.
//! A run is first planned, which divides its input into parts. Nodes then score the parts, and the output is
//! committed. Kept columns are copied from the input to the output. A quarantine collects rows that cannot be scored.

use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use starling_api::process::exit;
use starling_connectors::lookups::LookedUpColumns;
use starling_connectors::remotes::through_node::RemoteAccess;
use starling_domain::models::DeviceKind;
use starling_engine::devices::Device;
use starling_engine::process::preload;
use starling_engine::process::thread_priority::Priority;
use starling_engine::{EngineOptions, PythonSettings};
use starling_jobs::protocol::WorkError::{self, Permanent, Transient};
use starling_jobs::protocol::{
    EncodedPlan, PlanTask, RowRange, ScoreTask, StartedStream, StreamReport, TaskOutput, WorkerEvent,
    WorkerRequest, WorkerTask,
};
use starling_jobs::run::{PARTITIONS_MAX, TABLE_ORDER_WARNING, UnknownCategories};
use starling_jobs::{Delivery, Job, OnOutage, Write, allowance_advice, dead_letters};
use starling_reason::Reason;
use starling_rows::mapping::{MapOptions, TableOrder};
use starling_rows::quarantine::Quarantine;
use starling_rows::scoring::{BatchHook, RowReceiver, quarantine_all, score};
use starling_rows::sink::{
    self, FilesRead, KeptColumns, OutputLayout, OutputSelection, OutputTypes, RunKey, SinkTarget, StagedSink,
    TypeChoice,
};
use starling_rows::source::{CsvFormatOptions, Plan, Planner, RecordBatch, Selection, Source};
use starling_rows::{RowsError, database, storage};
use starling_streams::{Stream, StreamStatus};

use super::job_log::JobLog;
use super::{emit, logged, read_request};
use crate::ScoringError;
use crate::scoring::credential_files::CredentialFiles;
use crate::scoring::local_scorer::{LocalScorer, ModelFile};
use crate::scoring::pipeline::{Pipeline, target_of, threads};
use crate::scoring::stream;
use crate::scoring::stream_scorer::{ModelLocation, StreamScorer};

/// Intended time for a part on one node. If a part fails, only this much work is lost.
const PART_SECONDS: f64 = 30.0;
/// In shorter parts, starting the process would take too large a share of the time.
const PART_SECONDS_MIN: f64 = 3.0;
/// Each node gets several parts, so that all nodes finish at about the same time.
const PARTS_PER_NODE: u64 = 3;
/// Time for which rows are scored to measure the speed.
const CALIBRATION: Duration = Duration::from_millis(500);
const CALIBRATION_ROWS: usize = 256;
const PROGRESS_EVERY: Duration = Duration::from_secs(1);
/// The warnings are stored with the run, whose size is limited. The log has all of them.
const WARNING_BYTES_MAX: usize = 1_000;

/// Reads a request, executes it and reports the result.
pub fn run() -> Result<(), ScoringError> {
    crate::prepare_locale().map_err(ScoringError::setup)?;
    let request = read_request(|request: &WorkerRequest| match request.task {
        WorkerTask::Consume { .. } => Priority::Normal,
        _ => Priority::Idle,
    })?;
    crate::allow_locations(&request.config.places);
    database::configure(request.config.databases.clone());
    crate::limit_memory();
    for library in &request.config.preload_libraries {
        preload::load_globally(library.as_ref()).map_err(ScoringError::setup)?;
    }
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
    let runtime = runtime.map_err(ScoringError::setup)?;
    emit(&WorkerEvent::Finished(runtime.block_on(execute(request)).map_err(|failure| failure.0)));
    runtime.shutdown_background();
    Ok(())
}

/// Lets `?` classify the errors of other crates.
struct Failure(WorkError);

impl From<RowsError> for Failure {
    fn from(error: RowsError) -> Self {
        // An error of storage or of the model may be transient. An error in rows or columns is not.
        let is_transient = matches!(error, RowsError::Storage { .. } | RowsError::Model(_));
        // `logged` moves any quoted row data from the message to the node's log.
        let mut reason = logged(&error.reason());
        if let RowsError::TooManyBadRows { count, .. } = error {
            reason = format!("{reason}. Nothing was written. {}", allowance_advice(count, "maxErrors:"));
        }
        Self(if is_transient { Transient(reason) } else { Permanent(reason) })
    }
}

impl From<ScoringError> for Failure {
    fn from(error: ScoringError) -> Self {
        Self(Transient(error.to_string()))
    }
}

/// The request, in the types that reading and writing rows needs.
struct BatchJob {
    job: Job,
    run: RunKey,
    target: SinkTarget,
    to_template: String,
    csv: CsvFormatOptions,
    columns: OutputSelection,
    model: OnceLock<Arc<LocalScorer>>,
}

impl BatchJob {
    /// A plan without a `target` may belong to a run that an earlier release has begun, so the output is written its way.
    async fn new(request: &WorkerRequest, plan: Option<&Plan>) -> Result<Self, Failure> {
        let job = job_of(request)?;
        let target = match plan.and_then(|plan| plan.target.clone()) {
            Some(planned) => SinkTarget::from_plan(planned)?,
            None => {
                let target = target_of(
                    &job.to,
                    job.format,
                    job.write.or_else(|| job.only_new.then_some(Write::Append)),
                )?;
                let target = target.partitioned_by(job.partition_by.clone().unwrap_or_default())?;
                let target = if plan.is_some() { target.with_older_nodes() } else { target };
                target.resolve(job.keep.as_deref().unwrap_or_default()).await?
            }
        };

        let pairs = job.csv.pairs();
        let csv = CsvFormatOptions::new(pairs.iter().map(|(key, value)| (*key, value.as_str())));
        let csv = csv.map_err(|reason| Failure(Permanent(format!("csv: {reason}"))))?;
        Ok(Self {
            csv,
            columns: output_selection(&job, request)?,
            run: RunKey { job: request.job.clone(), number: request.run },
            target,
            to_template: request.to_template.clone(),
            job,
            model: OnceLock::new(),
        })
    }

    /// The files that earlier runs have read, which a job with `only_new` skips. Empty for other jobs.
    async fn files_read(&self) -> Result<FilesRead, RowsError> {
        if self.job.only_new {
            sink::files_read(&self.target, &self.to_template, &self.run).await
        } else {
            Ok(FilesRead::default())
        }
    }

    async fn choose_types(&self, source: &Source, names: &[String]) -> Result<TypeChoice, RowsError> {
        let kept = KeptColumns { names, are_named: self.job.keep.is_some(), text: &self.job.text };
        TypeChoice::new(&self.target, &self.to_template, source, kept).await
    }

    /// Errors do not name a column that was copied by default: in a file without a header, its name is row data.
    fn with_column_name(&self, error: RowsError, kept_columns: &[String]) -> RowsError {
        error.naming_column(|column| self.job.keep.is_none() && kept_columns.contains(column))
    }

    fn stored_warning(&self, warnings: &[Reason]) -> String {
        let warnings =
            self.target.warning().map(str::to_owned).into_iter().chain(warnings.iter().map(logged));
        let mut warning = Vec::from_iter(warnings).join(". Also, ");
        if warning.len() > WARNING_BYTES_MAX {
            crate::log(&warning);
            warning.truncate(warning.floor_char_boundary(WARNING_BYTES_MAX));
            warning.push_str("…; `starling logs` has the rest");
        }
        warning
    }

    /// Builds the result of planning. `fed` describes which columns feed which inputs.
    fn planned(
        &self,
        mut plan: Plan,
        fed: String,
        types: Option<OutputTypes>,
        warnings: &[Reason],
    ) -> Result<TaskOutput, Failure> {
        plan.target = self.target.to_plan(types);
        let parts = plan.parts() as u32;
        let rows = plan.rows();
        let has_target = plan.target.is_some();
        let bad_rows_at = self.target.bad_rows_place();
        let warning = self.stored_warning(warnings);
        Ok(TaskOutput::Planned {
            plan: EncodedPlan(plan.to_text()?),
            parts,
            rows,
            fed,
            has_target,
            bad_rows_at,
            warning,
        })
    }

    /// Loads the model, and selects the rows.
    async fn open(&self, request: &WorkerRequest, threads: usize) -> Result<(Pipeline, Selection), Failure> {
        let Self { job, target, csv, .. } = self;
        let model = open_model(request, threads).await?.with_call_options(&job.call_options());
        let model = Arc::new(model.map_err(|reason| Failure(Permanent(reason)))?);
        let _ = self.model.set(Arc::clone(&model));
        let pipeline = Pipeline { model, options: mapping_options(job) };
        let filter = job.filter.clone();
        let query = job.query.clone();
        let csv = csv.clone();
        let all = pipeline.selection(job.from.all(), &job.text);
        Ok((pipeline, Selection { filter, query, csv, keeps_texts: target.is_text_format(), ..all }))
    }
}

async fn execute(request: WorkerRequest) -> Result<TaskOutput, Failure> {
    match &request.task {
        WorkerTask::Plan(task) => plan_run(&request, BatchJob::new(&request, None).await?, *task).await,
        WorkerTask::Compare(plan) => {
            let plan = Plan::from_text(&plan.0)?;
            let has_changed = has_input_changed(&BatchJob::new(&request, Some(&plan)).await?, &plan).await?;
            Ok(TaskOutput::Compared { has_changed })
        }
        WorkerTask::Score(task) => {
            let plan = Plan::from_text(&task.plan.0)?;
            score_part(&request, &BatchJob::new(&request, Some(&plan)).await?, &plan, task).await
        }
        WorkerTask::Commit { pieces: parts, plan, is_empty } => {
            let plan =
                plan.as_ref().ok_or_else(|| Failure(Permanent("the run's plan is gone".to_owned())))?;
            let batch = BatchJob::new(&request, Some(&Plan::from_text(&plan.0)?)).await?;
            if *is_empty && batch.job.allow_empty != Some(true) {
                sink::require_no_removal(&batch.target).await?;
            }
            sink::commit(&batch.target, &batch.run, parts).await?;
            Ok(TaskOutput::Committed)
        }
        WorkerTask::Consume { node } => consume(&request, *node).await,
    }
}

fn output_selection(job: &Job, request: &WorkerRequest) -> Result<OutputSelection, Failure> {
    let started = request.started.parse::<jiff::Timestamp>().map(jiff::Timestamp::as_microsecond);
    let time = job.time_column.clone().map(|name| started.map(|time_us| (name, time_us))).transpose();
    Ok(OutputSelection {
        outputs: job.outputs.clone(),
        version: job.version_column.clone().map(|name| (name, request.version.clone())),
        time: time.map_err(|error| Failure(Permanent(format!("the run has no start time: {error}"))))?,
    })
}

fn mapping_options(job: &Job) -> MapOptions {
    let maps = job.map.iter().map(|(input, columns)| (columns.all(), input.clone())).collect();
    MapOptions { maps, keep: job.keep.clone() }
}

fn job_of(request: &WorkerRequest) -> Result<Job, Failure> {
    serde_json::from_value(request.spec.clone()).map_err(|error| Failure(Permanent(error.to_string())))
}

/// Scores messages until the node ends this process.
async fn consume(request: &WorkerRequest, node: u64) -> Result<TaskOutput, Failure> {
    let job = job_of(request)?;
    let group = format!("starling-{}", request.job);

    // With the same transactional id, the next process on this node ends the transactions that this one leaves open.
    let writer = format!("{group}-{node}");

    starling_api::client::connection::set_user_agent(format!("job:{}", request.job_name));
    let model = ModelLocation::cluster(
        &request.config.server,
        &job.model,
        job.version.as_deref().unwrap_or_default(),
        job.on_outage.unwrap_or(OnOutage::Wait),
    )
    .await?;

    let options = mapping_options(&job);
    let parameters = job.call_options().request_parameters();
    let mut credentials = CredentialFiles::new(request.config.kafka_properties.as_deref());
    let mut properties = stream::properties(request.config.kafka_properties.as_deref())?;

    // All jobs of the node share the properties file, so a consumer group from it gets a suffix for this job.
    // Otherwise Kafka would divide the messages among the jobs.
    if let Some(named) = properties.get_mut("group.id") {
        *named = format!("{named}-{group}");
    }

    let from = job.from.all().remove(0);
    let mut started = request.begun.clone().filter(|started| started.from == from);
    let stream = Stream {
        dead_letters: dead_letters(&job.to, job.dead_letters.as_deref()),
        from: from.clone(),
        to: job.to,
        group,
        writer,
        is_exactly_once: job.delivery == Delivery::ExactlyOnce,
        start: stream::start(job.start.as_deref()),
        started_in: started.as_ref().map(|started| started.group.clone()),
        properties,
        speedup: starling_raft::test_speedup::speedup(),
    };

    let runtime = tokio::runtime::Handle::current();
    let answers = StreamScorer {
        runtime,
        model,
        options,
        values: job.values,
        row_path: job.value,
        parameters,
        has_left_out_fields: false.into(),
        unseen_fields: Arc::default(),
        refused_input: Arc::default(),
    };

    let mut last_warning = String::new();
    let on_report = move |report: StreamReport, status: &StreamStatus| {
        // Tells the node in which consumer group the stream has started, unless it knows that already.
        let current = status.started_in.clone().map(|group| StartedStream { group, from: from.clone() });
        if let Some(current) = current
            && started.as_ref() != Some(&current)
        {
            started = Some(current.clone());
            emit(&WorkerEvent::StreamBegun(current));
        }

        if status.is_warning && report.reason != last_warning {
            last_warning.clone_from(&report.reason);
            crate::log(&last_warning);
        }

        emit(&WorkerEvent::StreamProgress(report));

        // Reports come between batches, so no transaction is open.
        if credentials.have_changed() {
            crate::log(
                "the Kafka properties or their certificates have changed, so the stream connects again",
            );
            emit(&WorkerEvent::Finished(Ok(TaskOutput::Outdated)));
            exit::end(0);
        }
    };
    Ok(stream::run(stream, answers, on_report, give_up).await.map(|()| TaskOutput::Committed)?)
}

/// Ends this process. The node starts another one, which continues.
fn give_up() -> ! {
    emit(&WorkerEvent::Finished(Err(Transient("the broker's client did not answer".to_owned()))));
    exit::end(exit::FAILED)
}

async fn open_model(request: &WorkerRequest, threads: usize) -> Result<LocalScorer, Failure> {
    let mut last_failure = Failure(Transient("this node has no device".to_owned()));
    let named = request.config.devices.iter().filter_map(|device| device.parse().ok()).collect();

    // Python models may also have GPUs that ONNX Runtime cannot use.
    let devices: Vec<Device> = request.config.python.as_ref().map_or(named, |python| python.devices.clone());
    let devices = match request.device {
        DeviceKind::Any => devices,
        // Parts go to any node, so one without that kind of device uses what it has.
        wanted => starling_engine::devices::choose(&devices, wanted).unwrap_or(devices),
    };

    // Tree ensembles run on the CPU if it is among the devices.
    let has_cpu = devices.contains(&Device::Cpu);

    // A GPU may have no memory left for another session. The next device is tried then.
    for device in devices {
        let custom_op_libraries = request.config.custom_op_libraries.iter().map(PathBuf::from).collect();
        let python = request.config.python.clone();
        let python = python.map(|python| PythonSettings { devices: vec![device], ..python });
        let runtime_options = EngineOptions {
            devices: if has_cpu && device.is_gpu() { vec![device, Device::Cpu] } else { vec![device] },
            cuda_tf32: request.config.cuda_tf32,
            custom_op_libraries,
            python,
            registered: request.signature.clone().map(Arc::new),
            ..EngineOptions::default()
        };

        let model = job_of(request)?.model;
        let server = request.config.server.clone();
        let remote = Some(RemoteAccess { model, server, secret_file: None });
        match LocalScorer::open(
            ModelFile {
                remote,
                max_run_time_millis: request.max_run_time_millis,
                ..ModelFile::at(&request.model)
            },
            runtime_options,
            threads,
        )
        .await
        {
            Ok(model) => return Ok(model),
            Err(ScoringError::Refused(reason)) => return Err(Failure(Permanent(reason))),
            Err(error) => {
                last_failure =
                    Failure(Transient(logged(&Reason::quoting("the model cannot be loaded", error))))
            }
        }
    }

    Err(last_failure)
}

/// Whether the input has changed since the plan was made. A database always counts as changed. So does input that
/// cannot be used any more, which a new plan will report.
async fn has_input_changed(batch: &BatchJob, plan: &Plan) -> Result<bool, Failure> {
    let selection = Selection { from: batch.job.from.all(), csv: batch.csv.clone(), ..Selection::default() };
    if storage::is_in_database(&selection.from[0]) {
        return Ok(true);
    }
    match Planner::inspect(&selection, &mut batch.files_read().await?.names).await {
        Ok(Some(planner)) => Ok(!planner.plan(u64::MAX).await?.has_input_of(plan)),
        Err(error @ RowsError::Storage { .. }) => Err(error.into()),
        Ok(None) | Err(_) => Ok(true),
    }
}

/// Checks the input and the destination, measures the scoring speed, and divides the input into parts.
async fn plan_run(
    request: &WorkerRequest,
    mut batch: BatchJob,
    task: PlanTask,
) -> Result<TaskOutput, Failure> {
    let PlanTask { nodes, skips_calibration } = task;
    sink::require_free(&batch.target).await?;
    batch.target.require_separate(&batch.job.from.all()).await?;
    let (pipeline, mut selection) = batch.open(request, threads()).await?;

    // Rows of a database may be exported to a file first.
    let mut losses = database::ExportLosses::default();
    if storage::is_in_database(&selection.from[0]) {
        match sink::stage_input(&batch.target, &batch.run, &selection).await? {
            Some((address, lost)) => {
                losses = lost;
                selection.from = vec![address];
                selection.query = None;
            }
            None => return batch.planned(Plan::from_database(), String::new(), None, &[]),
        }
    }

    let mut earlier_files = batch.files_read().await?;
    let Some(mut planner) = Planner::inspect(&selection, &mut earlier_files.names).await? else {
        return Ok(TaskOutput::NothingNew);
    };

    // Takes the columns of a Delta table from its schema, and not only from its files.
    planner.follow_table();

    // Mistakes in the mapping show here already, because all parts have the columns of the plan.
    let discarded = Arc::new(Quarantine::new(None, u64::MAX));
    let source = planner.open(&selection).await?.with_losses(losses);
    let (scorer, table_order) = pipeline.scorer_in_any_order(&source, &request.looked_up, &discarded)?;
    let fed = scorer.mapping.describe_without_values(pipeline.model.inputs(), &pipeline.options);
    let order_warning = check_order(table_order.as_ref(), &fed, request)?;
    batch.target.fit_to(planner.open(&selection).await?, &scorer.mapping.kept).await?;

    let mut choice = batch.choose_types(&source, &scorer.mapping.kept).await?;
    if choice.needs_verification() {
        choice.verify(source, heartbeat()).await?;
    }
    let (types, mut warnings) = choice.finish();
    warnings.splice(..0, order_warning);

    if earlier_files.is_incomplete {
        warnings.insert(0, "the folders of other dates cannot be listed, so `onlyNew` may score their files again; allow listing them".into());
    }

    let mut rows_per_second = 0.0;
    if !skips_calibration {
        let calibration = calibrate(&planner, &selection, &pipeline, &types).await?;
        rows_per_second = calibration.rows_per_second;
        if let Some(rows) = calibration.sample {
            let kept = scorer.mapping.kept.len();
            let rows = batch.columns.apply(rows, &types, kept)?;
            warnings.extend(OutputLayout::new(&types, &rows, kept)?.warnings);
        }
    }

    // Aim for parts of `PART_SECONDS`. Shrink them so that each node gets several, but not below `PART_SECONDS_MIN`.
    let total_rows = planner.rows();
    let balanced_part_rows = total_rows.div_ceil(u64::from(nodes.max(1)) * PARTS_PER_NODE);
    let rows = if skips_calibration { balanced_part_rows } else { (rows_per_second * PART_SECONDS) as u64 };
    let rows = rows.min(balanced_part_rows).max((rows_per_second * PART_SECONDS_MIN) as u64);
    let plan = planner.plan(rows.max(total_rows.div_ceil(PARTITIONS_MAX)).max(1)).await?;
    if plan.parts() as u64 > PARTITIONS_MAX {
        let reason = format!(
            "there are more than {PARTITIONS_MAX} parts; choose fewer files with a pattern, or use Parquet"
        );
        return Err(Failure(Permanent(reason)));
    }

    if batch.job.only_new {
        let names = earlier_files.names.iter().map(String::as_str).chain(plan.files());
        sink::save_files_read(&batch.target, &batch.run, names).await?;
    }

    if plan.parts() == 0 {
        return Ok(TaskOutput::NothingNew);
    }

    batch.planned(plan, fed, Some(Arc::unwrap_or_clone(types)), &warnings)
}

/// Refuses to fill a matrix in the order of the table, unless the job's newest successful run has read the same
/// columns. Such a job is older than this check, and gets a warning.
fn check_order(
    order: Option<&TableOrder>,
    fed: &str,
    request: &WorkerRequest,
) -> Result<Option<Reason>, Failure> {
    let Some(order) = order else { return Ok(None) };
    let advice = order.advice_for_job();
    if request.fed_before.as_deref() == Some(fed) {
        return Ok(Some(format!("{TABLE_ORDER_WARNING}; {advice}").into()));
    }
    let input = order.input_name();
    Err(Failure(Permanent(format!(
        "cannot determine in which order the columns feed the input '{input}'; {advice}"
    ))))
}

/// Returns a function that keeps the node from ending this process as unresponsive.
fn heartbeat() -> impl FnMut() {
    let mut reported_at = Instant::now();
    move || {
        if reported_at.elapsed() >= PROGRESS_EVERY {
            reported_at = Instant::now();
            emit(&WorkerEvent::Progress { rows: 0, bad_rows: 0 });
        }
    }
}

/// Measures the speed with the first rows. This also shows early if they do not fit the model.
async fn calibrate(
    planner: &Planner,
    selection: &Selection,
    pipeline: &Pipeline,
    types: &Arc<OutputTypes>,
) -> Result<Calibration, Failure> {
    let mut rows = CALIBRATION_ROWS;
    loop {
        let selection = Selection { limit: Some(rows), ..selection.clone() };
        let source = planner.open(&selection).await?;
        let discarded = Arc::new(Quarantine::new(None, u64::MAX));
        let (scorer, _) = pipeline.scorer_in_any_order(&source, &LookedUpColumns::default(), &discarded)?;
        let started = Instant::now();
        let mut calibration = Calibration::default();
        score(source.with_types(Arc::clone(types)), scorer, threads(), &mut calibration).await?;
        let took = started.elapsed();
        if took >= CALIBRATION || calibration.rows < rows {
            return Ok(Calibration {
                rows_per_second: rows as f64 / took.as_secs_f64().max(1e-3),
                ..calibration
            });
        }
        rows *= 8;
    }
}

#[derive(Default)]
struct Calibration {
    rows: usize,
    rows_per_second: f64,
    /// Shows the types of the outputs.
    sample: Option<RecordBatch>,
}

impl RowReceiver for Calibration {
    async fn receive(&mut self, rows: RecordBatch) -> Result<(), RowsError> {
        self.rows += rows.num_rows();
        self.sample.get_or_insert(rows);
        Ok(())
    }
}

/// Scores a range of rows of one part, and stages the output and the bad rows for the commit.
async fn score_part(
    request: &WorkerRequest,
    batch: &BatchJob,
    plan: &Plan,
    task: &ScoreTask,
) -> Result<TaskOutput, Failure> {
    let ScoreTask { partition, piece: part_name, range, .. } = task;
    let RowRange { from, to, reports_each_batch, is_poison_row } = *range;
    let part = *partition as usize;
    let threads = if reports_each_batch { 1 } else { threads() };
    let (pipeline, selection) = batch.open(request, threads).await?;
    plan.require_unchanged(part).await?;
    let folder = tempfile::tempdir().map_err(RowsError::from)?;
    let path = folder.path().join("bad-rows");
    let quarantine = Arc::new(Quarantine::new(Some(path), batch.job.errors_max()));

    // Unreadable lines have no number among the rows. They are reported by the process that reads to the end
    // of the part.
    let unreadable_lines =
        if to.is_none() { Arc::clone(&quarantine) } else { Arc::new(Quarantine::new(None, u64::MAX)) };
    let end = to.unwrap_or(u64::MAX);
    let open = async |from: u64| {
        Source::open_part(plan, part, from..end, &selection, Arc::clone(&unreadable_lines)).await
    };
    let mut source = open(from).await?;
    let (mut scorer, table_order) =
        pipeline.scorer_in_any_order(&source, &LookedUpColumns::default(), &quarantine)?;
    let inputs = pipeline.model.inputs();

    let mapping = &scorer.mapping;
    let (types, warning) =
        part_types(request, batch, plan, &source, &mapping.kept, table_order.as_ref()).await?;

    let log = match (request.log.clone(), &request.signature) {
        (Some(log), Some(signature)) => {
            Some(Arc::new(JobLog::new(log, signature, inputs, &batch.job, &source, mapping, from)?))
        }
        _ => None,
    };

    scorer.watch = reports_each_batch.then(|| report_batches(from));
    scorer.log = log.clone().map(|log| log as _);

    // This row has crashed an earlier process. It becomes a bad row, and an empty range is scored instead.
    if is_poison_row {
        quarantine_all(source.with_types(Arc::clone(&types)), &scorer, "the process that scored it died")
            .await?;
        source = open(end).await?;
    }

    let source = source.with_types(Arc::clone(&types));
    let kept_columns = scorer.mapping.kept.clone();
    let with_column_name = |error| batch.with_column_name(error, &kept_columns);

    let mut writer = PartWriter {
        batch,
        part: part_name,
        kept: kept_columns.len(),
        types: &types,
        sink: None,
        rows: 0,
        quarantine: &quarantine,
        reported_at: Instant::now(),
    };

    score(source, scorer, threads, &mut writer).await.map_err(with_column_name)?;
    plan.require_unchanged(part).await?;
    if let Some(log) = &log {
        log.finish()?;
    }

    if let Some((sink, layout)) = writer.sink.take() {
        sink.finish().await.map_err(with_column_name)?;
        layout.notice().inspect(|notice| crate::log(notice));
    }

    writer.into_output(&warning, log.as_deref()).await
}

/// Returns the types of the `kept` columns, and a warning about them, which may be empty.
async fn part_types(
    request: &WorkerRequest,
    batch: &BatchJob,
    plan: &Plan,
    source: &Source,
    kept: &[String],
    table_order: Option<&TableOrder>,
) -> Result<(Arc<OutputTypes>, String), Failure> {
    match plan.target.as_ref().and_then(|target| target.types.clone()) {
        Some(types) => Ok((Arc::new(types), String::new())),
        None if plan.reads_database() => {
            // A database's columns are not known when the run is planned, so its runs store no `fed`.
            let order_warning = check_order(table_order, "", request)?;
            let (types, mut warnings) = batch.choose_types(source, kept).await?.finish();
            warnings.splice(..0, order_warning);
            Ok((types, batch.stored_warning(&warnings)))
        }
        None => Ok((Arc::new(OutputTypes::float_widths(&batch.target).await?), String::new())),
    }
}

/// Returns a hook that reports the rows of each batch to the node. `from` is the first row that is scored.
fn report_batches(from: u64) -> BatchHook {
    Box::new(move |rows| emit(&WorkerEvent::BatchStarted { from: from + rows.start, to: from + rows.end }))
}

/// Opens the output with the first predictions, because they determine its columns.
struct PartWriter<'a> {
    batch: &'a BatchJob,
    part: &'a str,
    /// Number of columns that come from the input.
    kept: usize,
    types: &'a OutputTypes,
    sink: Option<(StagedSink, OutputLayout)>,
    rows: u64,
    quarantine: &'a Quarantine,
    reported_at: Instant,
}

impl PartWriter<'_> {
    /// Stages the bad rows of a part whose output is finished, and builds its result.
    async fn into_output(self, warning: &str, log: Option<&JobLog>) -> Result<TaskOutput, Failure> {
        let Self { batch, part, rows, quarantine, .. } = self;

        // SQLite allows one writer at a time, so the bad rows are staged only after the output is finished.
        if let Some(bad) = quarantine.finish()? {
            sink::stage_bad_rows(&batch.target, &batch.run, part, bad).await?;
        }

        let warnings =
            [warning].into_iter().chain(log.iter().flat_map(|log| &log.warnings).map(String::as_str));
        let warning = Vec::from_iter(warnings.filter(|it| !it.is_empty())).join(". Also, ");
        let unknown_categories = UnknownCategories(quarantine.passed().unknown_categories());
        Ok(TaskOutput::Scored {
            rows,
            bad_rows: quarantine.count(),
            first_bad_rows: quarantine.first_places(),
            unknown_categories,
            warning,
        })
    }
}

impl RowReceiver for PartWriter<'_> {
    async fn receive(&mut self, rows: RecordBatch) -> Result<(), RowsError> {
        if let (None, Some(model)) = (&self.batch.job.outputs, self.batch.model.get()) {
            model.require_all_fields()?;
        }
        let rows = self.batch.columns.apply(rows, self.types, self.kept)?;
        let (sink, layout) = match &mut self.sink {
            Some(open) => open,
            none => {
                let layout = OutputLayout::new(self.types, &rows, self.kept)?;
                let opened =
                    StagedSink::open(&self.batch.target, &self.batch.run, self.part, layout.schema());
                none.insert((opened.await?, layout))
            }
        };
        self.rows += rows.num_rows() as u64;
        sink.write(layout.apply(rows)?).await?;
        if self.reported_at.elapsed() >= PROGRESS_EVERY {
            self.reported_at = Instant::now();
            emit(&WorkerEvent::Progress { rows: self.rows, bad_rows: self.quarantine.count() });
        }
        Ok(())
    }
}
