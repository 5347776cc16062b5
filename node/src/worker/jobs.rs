//! `starling work`: a process that a node starts for jobs. It reads one order from standard input, reports
//! its progress on standard output, and ends with the node.

use std::sync::Arc;
use std::time::{Duration, Instant};

use starling_control::jobs::order::{Order, Said, StreamReport, Task};
use starling_control::jobs::{Delivery, Job, dead_letters};
use starling_rows::RowsError;
use starling_rows::mapping::{self, Mapping, Wishes, plan};
use starling_rows::model::Model;
use starling_rows::quarantine::Quarantine;
use starling_rows::scoring::{Receiver, Scorer, quarantine_all, score};
use starling_rows::sink::{self, RunKey, StagedSink, Target};
use starling_rows::source::{CsvForm, Plan, Planner, RecordBatch, Selection, Source};
use starling_rows::stream::Stream;
use starling_rows::{database, memory, storage};
use starling_serving::engine::devices::Device;
use starling_serving::engine::{preload, text_locale};
use starling_serving::{Equipment, PythonSettings, machine};

use super::{begin, say};
use crate::cli::CliError;
use crate::cli::run::answers::{By, MessageAnswers};
use crate::cli::run::scored_by::{OfCluster, ScoredBy};
use crate::cli::run::{stream, target_of};

/// Intended time for a part on one node. If a part fails, only this much work is lost.
const PART_SECONDS: f64 = 30.0;
/// In shorter parts, starting the process would take too large a share of the time.
const PART_SECONDS_MIN: f64 = 3.0;
/// Each node gets several parts, so that all nodes finish at about the same time.
const PARTS_PER_NODE: u64 = 3;
/// Time for which rows are scored to measure the speed.
const TRIAL: Duration = Duration::from_millis(500);
const TRIAL_ROWS: usize = 256;
const PROGRESS_EVERY: Duration = Duration::from_secs(1);

/// Reads an order, carries it out and reports the result.
pub fn run() -> Result<(), CliError> {
    let wrong = |error: &dyn std::fmt::Display| CliError::Local(error.to_string());
    // `lend` must be called while the process has a single thread.
    let locale = tempfile::tempdir().map_err(|error| wrong(&error))?;
    let _ = text_locale::lend(locale.path());
    let order: Order = begin(|order: &Order| matches!(order.task, Task::Stream { .. }))?;
    storage::allow_only(&order.folders);
    database::know(order.databases.clone());
    if let Some(bytes) = machine::memory_bytes() {
        memory::know(bytes);
    }
    for library in &order.preload_libraries {
        preload::load_globally(library).map_err(|error| wrong(&error))?;
    }
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
    let runtime = runtime.map_err(|error| wrong(&error))?;
    let said = match runtime.block_on(carry_out(order)) {
        Ok(said) => said,
        Err(Failure { why, is_hopeless }) => Said::Failed { why, is_hopeless },
    };
    say(&said);
    runtime.shutdown_background();
    Ok(())
}

struct Failure {
    why: String,
    is_hopeless: bool,
}

impl From<RowsError> for Failure {
    fn from(error: RowsError) -> Self {
        // An error of storage or of the model may pass. An error in rows or columns does not.
        let may_pass = matches!(error, RowsError::Storage { .. } | RowsError::Model(_));
        Self { why: error.to_string(), is_hopeless: !may_pass }
    }
}

impl From<CliError> for Failure {
    fn from(error: CliError) -> Self {
        Self { why: error.to_string(), is_hopeless: false }
    }
}

/// The order, in the types that reading and writing rows needs.
struct Given {
    job: Job,
    run: RunKey,
    target: Target,
    wishes: Wishes,
    csv: CsvForm,
}

impl Given {
    fn new(order: &Order) -> Result<Self, Failure> {
        let unread = |error: serde_json::Error| Failure { why: error.to_string(), is_hopeless: true };
        let job: Job = serde_json::from_value(order.spec.clone()).map_err(unread)?;
        let target = target_of(&job.to, job.format, job.write)?;
        let maps = job.map.iter().map(|(input, columns)| (columns.all(), input.clone())).collect();
        let wishes = Wishes { maps, keep: job.keep.clone() };
        let said = job.csv.pairs();
        let csv = CsvForm::of(said.iter().map(|(key, value)| (*key, value.as_str())));
        let csv = csv.map_err(|why| Failure { why: format!("csv: {why}"), is_hopeless: true })?;
        Ok(Self { csv, run: RunKey { job: order.job.clone(), number: order.run }, target, wishes, job })
    }

    fn selection(&self, model: &dyn Model) -> Selection {
        let mut texts = plan::texts(model.inputs(), &self.wishes);
        texts.extend(self.job.text.iter().map(|column| column.to_lowercase()));
        let (from, filter, query) = (self.job.from.all(), self.job.filter.clone(), self.job.query.clone());
        let csv = self.csv.clone();
        let keeps_texts = self.target.is_of_texts();
        Selection { from, filter, query, texts, limit: None, csv, keeps_texts }
    }
}

async fn carry_out(order: Order) -> Result<Said, Failure> {
    if let Task::Stream { .. } = &order.task {
        return answer_stream(order).await;
    }
    let given = Given::new(&order)?;
    match &order.task {
        Task::Stream { .. } => Ok(Said::Committed),
        Task::Commit { pieces } => {
            sink::commit(&given.target, &given.run, pieces).await?;
            Ok(Said::Committed)
        }
        Task::Plan { .. } => plan_run(&order, &given).await,
        Task::Score { .. } => score_piece(&order, &given).await,
    }
}

/// Answers messages until the node ends this process.
async fn answer_stream(order: Order) -> Result<Said, Failure> {
    let Task::Stream { server, group, writer, properties } = order.task else { return Ok(Said::Committed) };
    let unread = |error: serde_json::Error| Failure { why: error.to_string(), is_hopeless: true };
    let job: Job = serde_json::from_value(order.spec).map_err(unread)?;
    let by = By::cluster(&server, &job.model, job.version.as_deref().unwrap_or_default()).await?;
    let maps = job.map.iter().map(|(input, columns)| (columns.all(), input.clone())).collect();
    let wishes = Wishes { maps, keep: job.keep.clone() };
    let mut properties = stream::properties(properties.as_deref())?;
    // All jobs of the node share the file with properties. Two jobs in one group would share their messages.
    if let Some(named) = properties.get_mut("group.id") {
        *named = format!("{named}-{group}");
    }
    let stream = Stream {
        dead_letters: dead_letters(&job.to, job.dead_letters.as_deref()),
        from: job.from.all().remove(0),
        to: job.to,
        group,
        writer,
        is_exactly_once: job.delivery == Delivery::ExactlyOnce,
        start: stream::start(job.start.as_deref()),
        properties,
        speedup: starling_control::test_speedup::speedup(),
    };
    let runtime = tokio::runtime::Handle::current();
    let answers = MessageAnswers { runtime, by, wishes, values: job.values, part: job.value };
    let say = |report: StreamReport| say(&Said::Streams(report));
    Ok(stream::run(stream, answers, say, give_up).await.map(|()| Said::Committed)?)
}

/// Ends this process. The node starts another one, which continues.
fn give_up() -> ! {
    say(&Said::Failed { why: "the broker's client did not answer".to_owned(), is_hopeless: false });
    std::process::exit(i32::from(starling_node::exit::FAILED))
}

async fn open_model(order: &Order, threads: usize) -> Result<Arc<ScoredBy>, Failure> {
    let path = order.model.display().to_string();
    let mut refused = Failure { why: "this node has no device".to_owned(), is_hopeless: false };
    let named = order.devices.iter().filter_map(|device| device.parse().ok()).collect();
    // Python models may also have GPUs that ONNX Runtime cannot use.
    let devices: Vec<Device> = order.python.as_ref().map_or(named, |python| python.devices.clone());
    // A GPU may have no memory left for another session. The next device is tried then.
    for device in devices {
        let custom_op_libraries = order.custom_op_libraries.clone();
        let python = order.python.clone();
        let python = python.map(|python| PythonSettings { devices: vec![device], ..python });
        let equipment = Equipment {
            devices: vec![device],
            cuda_tf32: order.cuda_tf32,
            custom_op_libraries,
            python,
            ..Equipment::default()
        };
        match ScoredBy::open(&path, OfCluster::NONE, equipment, threads).await {
            Ok(model) => return Ok(Arc::new(model)),
            Err(error) => refused = error.into(),
        }
    }
    Err(refused)
}

async fn plan_run(order: &Order, given: &Given) -> Result<Said, Failure> {
    let Task::Plan { nodes, parts_max, is_blind } = &order.task else {
        return Err(Failure { why: "this is no plan".to_owned(), is_hopeless: true });
    };
    let (nodes, parts_max) = (*nodes, *parts_max);
    sink::require_free(&given.target).await?;
    given.target.require_apart(&given.job.from.all()).await?;
    let model = open_model(order, threads()).await?;
    let mut selection = given.selection(&*model);
    if storage::is_in_database(&selection.from[0]) {
        match sink::stage_input(&given.target, &given.run, &selection).await? {
            Some(address) => (selection.from, selection.query) = (vec![address], None),
            None => {
                let plan = Plan::of_database().to_text()?;
                return Ok(Said::Planned { plan, parts: 1, rows: None, fed: String::new() });
            }
        }
    }
    let known =
        if given.job.only_new { sink::files_read(&given.target, &given.run).await? } else { Vec::new() };
    let Some(planner) = Planner::look(&selection, &known).await? else {
        return Ok(Said::Planned { plan: String::new(), parts: 0, rows: None, fed: String::new() });
    };
    // The mapping is decided once and early, because all parts have the columns of the plan.
    let columns = planner.open(&selection).await?.columns();
    let mapping = plan::plan(&columns, model.inputs(), &given.wishes, mapping::Rows::OfTable)?;
    let fed = mapping.in_words(model.inputs());
    let per_second = match is_blind {
        false => rows_per_second(&planner, &selection, &mapping, &model).await?,
        true => 0.0,
    };
    let all = planner.rows();
    let spread = all.div_ceil(u64::from(nodes.max(1)) * PARTS_PER_NODE);
    let rows = if *is_blind { spread } else { (per_second * PART_SECONDS) as u64 };
    let rows = rows.min(spread).max((per_second * PART_SECONDS_MIN) as u64);
    let plan = planner.plan(rows.max(all.div_ceil(parts_max)).max(1)).await?;
    if plan.parts() as u64 > parts_max {
        let why = format!(
            "there are more than {parts_max} parts; choose fewer files with a pattern, or use Parquet"
        );
        return Err(Failure { why, is_hopeless: true });
    }
    if given.job.only_new {
        let names = known.iter().map(String::as_str).chain(plan.files());
        sink::note_files_read(&given.target, &given.run, names).await?;
    }
    Ok(Said::Planned { plan: plan.to_text()?, parts: plan.parts() as u32, rows: plan.rows(), fed })
}

/// Measures the speed with the first rows. This also shows early if they do not fit the model.
async fn rows_per_second(
    planner: &Planner,
    selection: &Selection,
    mapping: &Mapping,
    model: &Arc<ScoredBy>,
) -> Result<f64, Failure> {
    let mut rows = TRIAL_ROWS;
    loop {
        let selection = Selection { limit: Some(rows), ..selection.clone() };
        let (source, mapping) = (planner.open(&selection).await?, mapping.clone());
        let quarantine = Arc::new(Quarantine::new(None, u64::MAX));
        let scorer = Scorer { model: Arc::clone(model) as Arc<dyn Model>, mapping, quarantine, watch: None };
        let (began, mut counted) = (Instant::now(), Counted(0));
        score(source, scorer, threads(), &mut counted).await?;
        let took = began.elapsed();
        if took >= TRIAL || counted.0 < rows {
            return Ok(rows as f64 / took.as_secs_f64().max(1e-3));
        }
        rows *= 8;
    }
}

struct Counted(usize);

impl Receiver for Counted {
    async fn receive(&mut self, rows: RecordBatch) -> Result<(), RowsError> {
        self.0 += rows.num_rows();
        Ok(())
    }
}

fn threads() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

async fn score_piece(order: &Order, given: &Given) -> Result<Said, Failure> {
    let Task::Score { plan, part, piece, from, to, is_careful, quarantine: deadly } = &order.task else {
        return Err(Failure { why: "this is no part".to_owned(), is_hopeless: true });
    };
    let (plan, part, from) = (Plan::from_text(plan)?, *part as usize, *from);
    let threads = if *is_careful { 1 } else { threads() };
    let model = open_model(order, threads).await?;
    let selection = given.selection(&*model);
    plan.require_unchanged(part).await?;
    let folder = tempfile::tempdir().map_err(RowsError::from)?;
    let path = folder.path().join("bad-rows");
    let quarantine = Arc::new(Quarantine::new(Some(path), given.job.errors_max()));
    // Unreadable lines have no number among the rows. They are reported by the process that reads to the end
    // of the part.
    let unread =
        if to.is_none() { Arc::clone(&quarantine) } else { Arc::new(Quarantine::new(None, u64::MAX)) };
    let end = to.unwrap_or(u64::MAX);
    let open =
        async |from: u64| Source::open_part(&plan, part, from..end, &selection, Arc::clone(&unread)).await;
    let source = open(from).await?;
    let mapping = plan::plan(&source.columns(), model.inputs(), &given.wishes, mapping::Rows::OfTable)?;
    let source = match deadly {
        None => source,
        Some(reason) => {
            quarantine_all(source, &mapping, model.inputs(), &quarantine, reason).await?;
            open(end).await?
        }
    };
    let watch: Option<starling_rows::scoring::Watch> = is_careful.then(|| {
        let watch = move |rows: std::ops::Range<u64>| {
            say(&Said::Runs { from: from + rows.start, to: from + rows.end });
        };
        Box::new(watch) as _
    });
    let scorer = Scorer { model, mapping, quarantine: Arc::clone(&quarantine), watch };
    let mut answers = Answers {
        given,
        piece,
        sink: None,
        rows: 0,
        quarantine: Arc::clone(&quarantine),
        said: Instant::now(),
    };
    score(source, scorer, threads, &mut answers).await?;
    let Answers { sink, rows, .. } = answers;
    plan.require_unchanged(part).await?;
    if let Some(bad) = quarantine.finish()? {
        sink::stage_bad_rows(&given.target, &given.run, piece, bad).await?;
    }
    if let Some(sink) = sink {
        sink.finish().await?;
    }
    Ok(Said::Scored { rows, bad_rows: quarantine.count() })
}

/// Opens the output with the first answers, because they determine its columns.
struct Answers<'a> {
    given: &'a Given,
    piece: &'a str,
    sink: Option<StagedSink>,
    rows: u64,
    quarantine: Arc<Quarantine>,
    said: Instant,
}

impl Receiver for Answers<'_> {
    async fn receive(&mut self, rows: RecordBatch) -> Result<(), RowsError> {
        let sink = match &mut self.sink {
            Some(sink) => sink,
            none => {
                let opened = StagedSink::open(&self.given.target, &self.given.run, self.piece, rows.schema());
                none.insert(opened.await?)
            }
        };
        self.rows += rows.num_rows() as u64;
        sink.write(rows).await?;
        if self.said.elapsed() >= PROGRESS_EVERY {
            self.said = Instant::now();
            say(&Said::Progress { rows: self.rows, bad_rows: self.quarantine.count() });
        }
        Ok(())
    }
}
