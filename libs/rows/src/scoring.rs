//! Scores rows with a model. Several batches are scored at the same time, and the predictions (answers) keep
//! the order of the rows. A run is one call of the model, and kept columns are copied from the input to the
//! output.
//!
//! ```text
//! read ──(batches)──► score, on several threads ──(answers)──► write
//! ```

use std::sync::Arc;

use bytes::Bytes;
use datafusion::arrow::array::{Array, ArrayRef, BooleanArray, RecordBatch, UInt32Array};
use datafusion::arrow::compute::{concat, filter_record_batch, take_record_batch};
use datafusion::arrow::datatypes::{DataType, FieldRef, Schema};
use futures::StreamExt;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use crate::RowsError;
use crate::mapping::to_tensors::{self, InputValues, InvalidRows};
use crate::mapping::{InputColumns, Mapping, NeededKeys, from_tensors};
use crate::model::{ColumnSpec, RowModel, RunFailure, Tensor};
use crate::quarantine::{BadRow, Cause, Quarantine};
use crate::scored_runs::{RunLog, log_run};
use crate::source::{LocatedBatch, RowStream, Source};

/// Largest size of the inputs for one run: many rows of numbers, or a few images.
const RUN_BYTES_MAX: usize = 16 << 20;
/// A run has at least this many rows, if they are not too large: it reads the weights once for all of them.
const RUN_ROWS_MIN: usize = 64;
/// Number of batches that wait for the next step.
const BATCHES_AHEAD: usize = 2;

/// Function that is called before each run of a model, with the positions of its rows among all rows read.
pub type BatchHook = Box<dyn Fn(std::ops::Range<u64>) + Send + Sync>;

/// A model with the columns that feed it.
pub struct RowScorer {
    pub model: Arc<dyn RowModel>,
    /// Columns that feed the model.
    pub mapping: Mapping,
    /// Quarantine for rows that the model cannot score.
    pub quarantine: Arc<Quarantine>,
    /// Function that is called before each run.
    pub watch: Option<BatchHook>,
    /// Receives each successful run for the inference log.
    pub log: Option<Arc<dyn RunLog>>,
}

/// Reasons why the rows of a request were not scored.
pub enum RequestFailure {
    Refused(String),
    /// The request's rows cannot be stacked into one tensor per input, for example because their lengths differ.
    Ragged,
}

/// Receives the scored rows in their order.
#[allow(async_fn_in_trait)]
pub trait RowReceiver {
    /// Receives a batch with the copied columns and the predictions.
    async fn receive(&mut self, rows: RecordBatch) -> Result<(), RowsError>;
}

/// Scores all rows of the source, with up to `threads` batches at the same time. With one thread, a batch
/// starts only after the previous one has ended.
pub async fn score(
    source: Source,
    scorer: RowScorer,
    threads: usize,
    receiver: &mut impl RowReceiver,
) -> Result<(), RowsError> {
    let scorer = Arc::new(scorer);
    let columns = source.columns_kept(&scorer.mapping.kept)?;
    let mut rows = scorer.read(source).await?;

    // Reading, scoring and writing each continue while the others are busy. The tasks end when this is
    // dropped.
    let mut tasks = JoinSet::new();
    let (sender, batches) = mpsc::channel(BATCHES_AHEAD);
    tasks.spawn(async move {
        while let Some(batch) = rows.next().await {
            if sender.send(batch).await.is_err() {
                break;
            }
        }
    });

    let (sender, mut answers) = mpsc::channel(BATCHES_AHEAD);
    tasks.spawn(score_batches(Arc::clone(&scorer), threads, batches, sender));

    let mut is_empty = true;
    while let Some(rows) = answers.recv().await {
        if let Some(rows) = rows? {
            receiver.receive(rows).await?;
            is_empty = false;
        }
    }

    // If a task has panicked, not all rows were processed.
    while let Some(ended) = tasks.join_next().await {
        ended.map_err(RowsError::unusable)?;
    }

    if is_empty {
        // An empty batch shows readers of the output which columns it has.
        receiver.receive(scorer.empty_output_batch(columns)?).await?;
    }
    Ok(())
}

type ScoredBatchResult = Result<Option<RecordBatch>, RowsError>;

/// Sends the predictions for the batches in their order.
async fn score_batches(
    scorer: Arc<RowScorer>,
    threads: usize,
    mut batches: mpsc::Receiver<Result<LocatedBatch, RowsError>>,
    answers: mpsc::Sender<ScoredBatchResult>,
) {
    let batches = futures::stream::poll_fn(move |context| batches.poll_recv(context));
    let answered = batches.map(move |batch| {
        let scorer = Arc::clone(&scorer);
        async move {
            let batch = batch?;
            let answered = tokio::task::spawn_blocking(move || scorer.score_batch(&batch)).await;
            answered.unwrap_or_else(|error| Err(RowsError::Model(error.to_string())))
        }
    });
    // One extra batch is converted to tensors while all of the model's threads are busy.
    let at_once = if threads > 1 { threads + 1 } else { 1 };
    let mut answered = std::pin::pin!(answered.buffered(at_once));
    while let Some(rows) = answered.next().await {
        if answers.send(rows).await.is_err() {
            break;
        }
    }
}

/// Puts all rows of the source into quarantine for the same reason.
pub async fn quarantine_all(source: Source, scorer: &RowScorer, reason: &str) -> Result<(), RowsError> {
    let mut read = scorer.read(source).await?;
    while let Some(batch) = read.next().await {
        let batch = batch?;
        for row in 0..batch.len() {
            scorer.reject(&batch, row, None, Cause::Model, reason.to_owned())?;
        }
    }
    Ok(())
}

impl RowScorer {
    async fn read(&self, source: Source) -> Result<RowStream, RowsError> {
        let logged = self.log.as_ref().map(|log| log.columns().to_vec()).unwrap_or_default();
        let source = source.with_needed_keys(NeededKeys::new(&self.mapping, self.model.inputs()));
        source.with_logged(logged).read(&self.mapping.fed(self.model.inputs()), &self.mapping.kept).await
    }

    /// Scores a batch; `None` if none of its rows could be scored. Blocks the thread.
    pub fn score_batch(&self, batch: &LocatedBatch) -> Result<Option<RecordBatch>, RowsError> {
        let fed = batch.fed()?;
        let (kept, invalid) = batch.output_types().convert_kept(batch.kept()?)?;
        let (remaining, converted) = self.convert_valid_rows(batch, fed, invalid)?;

        let mut answers = PredictionCollector::new(&self.mapping.kept, self.lists());
        let mut answered = Vec::with_capacity(remaining.len());
        let mut begin = 0;
        let mut end = 0;
        let mut row_bytes = 0;
        while begin < remaining.len() {
            if begin == end {
                // Finds the next group of rows, `begin..end`, that can be stacked into one tensor per input.
                let same_shape =
                    converted.iter().map(|values| values.same_shape_from(begin, remaining.len())).min();
                end = begin + same_shape.unwrap_or(1);
                row_bytes = tensors(&converted, begin, 1).iter().map(|tensor| tensor.raw.len()).sum();
            }

            let count = self.rows_at_once(row_bytes).min(end - begin);

            // The first row and the row count of each run that is still to do.
            let mut spans = vec![(begin, count)];
            while let Some((from, count)) = spans.pop() {
                if let Some(watch) = &self.watch {
                    let position = |index: usize| batch.position(remaining[index] as usize);
                    watch(position(from)..position(from + count - 1) + 1);
                }

                let columns = to_tensors::float_columns(&converted, from..from + count);
                let outputs =
                    columns.and_then(|(element, columns)| self.model.run_columns(element, &columns));
                match outputs.unwrap_or_else(|| self.model.run(tensors(&converted, from, count))) {
                    Ok(outputs) => {
                        answers.add(&outputs, count)?;
                        let rows = &remaining[from..from + count];
                        answered.extend_from_slice(rows);
                        if let Some(log) = &self.log {
                            log_run(&**log, batch, rows, tensors(&converted, from, count), &outputs)?;
                        }
                    }
                    Err(RunFailure::Model(reason)) => return Err(RowsError::Model(reason)),
                    Err(RunFailure::Rows(reason)) if count == 1 => {
                        self.reject(batch, remaining[from] as usize, None, Cause::Model, reason)?;
                    }
                    Err(RunFailure::Late(reason)) if count == 1 => {
                        self.reject(batch, remaining[from] as usize, None, Cause::Late, reason)?;
                    }
                    // One of the rows is at fault. The halves are scored separately to find it.
                    Err(RunFailure::Rows(_) | RunFailure::Late(_)) => {
                        let half = count / 2;
                        spans.push((from + half, count - half));
                        spans.push((from, half));
                    }
                }
            }

            begin += count;
        }

        if answered.is_empty() {
            return Ok(None);
        }

        let needs_no_filter = answered.len() == batch.len() || kept.num_columns() == 0;
        let kept =
            if needs_no_filter { kept } else { take_record_batch(&kept, &UInt32Array::from(answered))? };
        answers.with_columns(kept).map(Some)
    }

    /// Rejects the invalid rows and converts the rest again, until all remaining rows fit. Returns their indexes in the
    /// batch, and their values. `invalid` has the rows whose kept columns do not fit.
    fn convert_valid_rows(
        &self,
        batch: &LocatedBatch,
        mut current: RecordBatch,
        mut invalid: InvalidRows,
    ) -> Result<(Vec<u32>, Vec<InputValues<'_>>), RowsError> {
        let mut remaining: Vec<u32> = (0..batch.len() as u32).collect();
        let mut cause = Cause::ColumnType;
        loop {
            if !invalid.is_empty() {
                for (row, (column, reason)) in &invalid {
                    self.reject(
                        batch,
                        remaining[*row] as usize,
                        Some(column.clone()),
                        cause,
                        reason.clone(),
                    )?;
                }
                let fits: BooleanArray =
                    (0..current.num_rows()).map(|row| Some(!invalid.contains_key(&row))).collect();
                current = filter_record_batch(&current, &fits)?;
                let mut fits = fits.iter();
                remaining.retain(|_| fits.next().flatten().unwrap_or(false));
            }

            let mut missing = 0;
            match to_tensors::convert(&current, self.model.inputs(), &self.mapping.feeds, &mut missing)? {
                Ok(converted) => {
                    self.quarantine.passed().missing(missing);
                    for values in converted.iter().filter(|values| values.unknown_categories > 0) {
                        self.quarantine.passed().count_unknown(&values.spec.name, values.unknown_categories);
                    }
                    return Ok((remaining, converted));
                }
                Err(rows) => {
                    invalid = rows;
                    cause = Cause::Input;
                }
            }
        }
    }

    /// Rebuilds one request from its rows in the inference log, and scores it in a single run. Returns the
    /// predictions without any kept columns. Blocks the thread.
    pub fn score_request(
        &self,
        rows: &RecordBatch,
    ) -> Result<Result<RecordBatch, RequestFailure>, RowsError> {
        let count = rows.num_rows();
        let refused = |reason| Ok(Err(RequestFailure::Refused(reason)));
        let fed = || self.model.inputs().iter().zip(&self.mapping.feeds);
        let inputs = Vec::from_iter(fed().map(|(input, feed)| as_logged(input, feed, rows)));
        let converted = match to_tensors::convert(rows, &inputs, &self.mapping.feeds, &mut 0)? {
            Ok(converted) => converted,
            Err(invalid) => {
                let (column, reason) = invalid.into_values().next().unwrap_or_default();
                return refused(format!("column '{column}': {reason}"));
            }
        };

        if converted.iter().any(|values| values.same_shape_from(0, count) < count) {
            return Ok(Err(RequestFailure::Ragged));
        }

        let in_one_row = fed().filter(|(input, feed)| is_in_one_row(input, feed, rows));
        let in_one_row = Vec::from_iter(in_one_row.map(|(input, _)| input.name.as_str()));
        let tensor = |values| request_tensor(values, count, &in_one_row);
        let outputs = match self.model.run(converted.iter().map(tensor).collect()) {
            Ok(outputs) => {
                Vec::from_iter(outputs.into_iter().map(|output| repeat_for_each_row(output, count)))
            }
            Err(RunFailure::Rows(reason) | RunFailure::Late(reason)) => return refused(reason),
            Err(RunFailure::Model(reason)) => return Err(RowsError::Model(reason)),
        };

        let mut answers = PredictionCollector::new(&self.mapping.kept, self.lists());
        answers.add(&outputs, count)?;
        answers.with_columns(RecordBatch::new_empty(Arc::new(Schema::empty()))).map(Ok)
    }

    /// Number of rows for a run, if each has this size. The runtime plans its memory once for each batch size,
    /// so only powers of two and the model's own limit are used.
    fn rows_at_once(&self, row_bytes: usize) -> usize {
        if !self.model.takes_many_rows() {
            return 1;
        }
        let rows_in = |bytes: usize| bytes / row_bytes.max(1);
        let rows = rows_in(self.model.run_bytes()).max(RUN_ROWS_MIN).min(rows_in(RUN_BYTES_MAX));
        self.model.rows_max().min(1 << rows.max(1).ilog2())
    }

    /// Builds a batch without rows that has the columns of the output.
    fn empty_output_batch(&self, kept: Vec<FieldRef>) -> Result<RecordBatch, RowsError> {
        let kept = RecordBatch::new_empty(Arc::new(Schema::new(kept)));
        let outputs = Vec::from_iter(self.model.outputs().iter().map(|spec| self.empty_output(spec)));
        let mut answers = PredictionCollector::new(&self.mapping.kept, self.lists());
        answers.add(&outputs, 0)?;
        answers.with_columns(kept)
    }

    fn empty_output(&self, spec: &ColumnSpec) -> Tensor {
        let (shape, classes) = match self.model.matrix_columns(&spec.name) {
            Some(matrix) if spec.row_axes().len() <= 1 => (vec![0, i64::from(matrix.width)], matrix.classes),
            _ => ([0].iter().chain(spec.row_axes()).map(|axis| (*axis).max(0)).collect(), None),
        };
        let name = spec.name.clone();
        Tensor { name, element: spec.element, shape, raw: Bytes::new(), classes, is_json: false }
    }

    /// The outputs that are written as lists: those of variable length if an input has a variable length too, and
    /// those that the model wants as lists.
    fn lists(&self) -> Vec<String> {
        let varies = |spec: &&ColumnSpec| spec.row_axes().contains(&-1);
        let inputs_vary = self.model.inputs().iter().any(|input| varies(&input));
        let is_always_list =
            |spec: &&ColumnSpec| self.model.keeps_lists() && !matches!(spec.row_axes(), [] | [1]);
        let outputs =
            self.model.outputs().iter().filter(|spec| inputs_vary && varies(spec) || is_always_list(spec));
        outputs.map(|output| output.name.clone()).collect()
    }

    fn reject(
        &self,
        batch: &LocatedBatch,
        row: usize,
        column: Option<String>,
        cause: Cause,
        reason: String,
    ) -> Result<(), RowsError> {
        self.quarantine.take(BadRow {
            origin: batch.origin(row),
            column,
            cause,
            reason,
            values: batch.values(row),
        })
    }
}

fn tensors(converted: &[InputValues<'_>], from: usize, count: usize) -> Vec<Tensor> {
    converted.iter().map(|values| values.tensor(from..from + count)).collect()
}

/// If the inputs of a request differ in length, the log has each complete input in a single row.
fn is_in_one_row(input: &ColumnSpec, feed: &InputColumns, rows: &RecordBatch) -> bool {
    let column = feed.columns().first().and_then(|name| rows.column_by_name(name));
    rows.num_rows() == 1
        && input.shape.first() == Some(&-1)
        && column.is_some_and(|it| depth(it.data_type()) == input.shape.len())
}

/// A ranker's input with a fixed number of candidates is logged with a row for each.
fn has_row_per_candidate(input: &ColumnSpec, feed: &InputColumns, rows: &RecordBatch) -> bool {
    let count = rows.num_rows();
    let column = feed.columns().first().and_then(|name| rows.column_by_name(name));
    let [first, inner @ ..] = &input.shape[..] else { return false };
    let lists = if inner == [1] { 0 } else { inner.len() };
    count > 1 && *first == count as i64 && column.is_some_and(|it| depth(it.data_type()) == lists)
}

/// The input with the shape that it has in the logged `rows` of a request.
fn as_logged(input: &ColumnSpec, feed: &InputColumns, rows: &RecordBatch) -> ColumnSpec {
    let shape = if has_row_per_candidate(input, feed, rows) {
        [&[-1], &input.shape[1..]].concat()
    } else if is_in_one_row(input, feed, rows) {
        [&[1], &input.shape[..]].concat()
    } else {
        input.shape.clone()
    };
    ColumnSpec { shape, ..input.clone() }
}

/// An input that belongs to the entire request is repeated in each of its `count` logged rows, but the model takes it
/// once. `in_one_row` names the inputs for which [`is_in_one_row`] holds.
fn request_tensor(values: &InputValues<'_>, count: usize, in_one_row: &[&str]) -> Tensor {
    let mut first = values.tensor(0..1);
    if in_one_row.contains(&first.name.as_str()) {
        // Removes the row axis that `as_logged` has added.
        first.shape.remove(0);
    }
    let is_shared = values.spec.shape.first() != Some(&-1)
        && (1..count).all(|row| values.tensor(row..row + 1).raw == first.raw);
    if is_shared { first } else { values.tensor(0..count) }
}

/// The number of lists around each element.
fn depth(data_type: &DataType) -> usize {
    if let DataType::List(element) = data_type { 1 + depth(element.data_type()) } else { 0 }
}

/// Repeats an output that belongs to an entire request, unless the copies would be too large.
fn repeat_for_each_row(output: Tensor, rows: usize) -> Tensor {
    if rows == 1 || output.shape.first() == Some(&(rows as i64)) || output.raw.len() * rows > RUN_BYTES_MAX {
        return output;
    }
    let axes = output.shape.strip_prefix(&[1]).unwrap_or(&output.shape);
    Tensor { shape: [&[rows as i64], axes].concat(), raw: output.raw.repeat(rows).into(), ..output }
}

/// Collects the predictions of several runs.
struct PredictionCollector<'a> {
    /// Names of the kept columns.
    kept: &'a [String],
    /// Names of the outputs that are written as lists.
    lists: Vec<String>,
    fields: Vec<FieldRef>,
    /// For each field, one array per run.
    columns: Vec<Vec<ArrayRef>>,
}

impl<'a> PredictionCollector<'a> {
    fn new(kept: &'a [String], lists: Vec<String>) -> Self {
        Self { kept, lists, fields: Vec::new(), columns: Vec::new() }
    }

    fn add(&mut self, outputs: &[Tensor], rows: usize) -> Result<(), RowsError> {
        let columns =
            from_tensors::columns(outputs, rows, self.kept, &self.lists).map_err(RowsError::Model)?;
        if self.fields.is_empty() {
            self.fields = columns.iter().map(|(field, _)| Arc::clone(field)).collect();
            self.columns = vec![Vec::new(); columns.len()];
        }
        for (index, (field, values)) in columns.into_iter().enumerate() {
            if self.fields.get(index) != Some(&field) {
                let reason = format!(
                    "output '{}' has a different type or shape for some rows than for others",
                    field.name()
                );
                return Err(RowsError::Model(reason));
            }
            self.columns[index].push(values);
        }
        Ok(())
    }

    fn with_columns(self, kept: RecordBatch) -> Result<RecordBatch, RowsError> {
        let fields: Vec<FieldRef> = kept.schema_ref().fields().iter().cloned().chain(self.fields).collect();
        let mut columns = kept.columns().to_vec();
        for parts in self.columns {
            let parts: Vec<&dyn Array> = parts.iter().map(AsRef::as_ref).collect();
            columns.push(concat(&parts)?);
        }
        Ok(RecordBatch::try_new(Arc::new(Schema::new(fields)), columns)?)
    }
}

#[cfg(test)]
mod tests {
    use datafusion::arrow::array::AsArray;
    use datafusion::arrow::datatypes::Float32Type;
    use parking_lot::Mutex;

    use super::*;
    use crate::mapping::InputColumns;
    use crate::model::Element;
    use crate::source::{BATCH_ROWS, Selection};

    /// Doubles numbers, and refuses rows with negative ones. The first row is scored only after the first of
    /// the second batch.
    struct Doubles {
        specs: [ColumnSpec; 1],
        second_has_run: (std::sync::mpsc::Sender<()>, Mutex<std::sync::mpsc::Receiver<()>>),
        largest_run: Mutex<usize>,
    }

    impl RowModel for Doubles {
        fn inputs(&self) -> &[ColumnSpec] {
            &self.specs
        }

        fn outputs(&self) -> &[ColumnSpec] {
            &self.specs
        }

        fn takes_many_rows(&self) -> bool {
            true
        }

        fn run_bytes(&self) -> usize {
            1_000
        }

        fn run(&self, mut inputs: Vec<Tensor>) -> Result<Vec<Tensor>, RunFailure> {
            let mut tensor = inputs.remove(0);
            let (numbers, _) = tensor.raw.as_chunks::<4>();
            let numbers: Vec<f32> = numbers.iter().map(|number| f32::from_le_bytes(*number)).collect();
            if numbers.iter().any(|number| *number < 0.0) {
                return Err(RunFailure::Rows("it is negative".to_owned()));
            }
            if numbers.contains(&0.0) {
                self.second_has_run.1.lock().recv().unwrap();
            }
            if numbers.contains(&(BATCH_ROWS as f32)) {
                self.second_has_run.0.send(()).unwrap();
            }
            let mut largest = self.largest_run.lock();
            *largest = numbers.len().max(*largest);
            tensor.raw = numbers.iter().flat_map(|number| (number * 2.0).to_le_bytes()).collect();
            Ok(vec![Tensor { name: "twice".to_owned(), ..tensor }])
        }
    }

    struct All(Vec<f32>);

    impl RowReceiver for All {
        async fn receive(&mut self, rows: RecordBatch) -> Result<(), RowsError> {
            let answers = rows.column_by_name("twice").unwrap().as_primitive::<Float32Type>();
            self.0.extend(answers.values());
            Ok(())
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn answers_keep_the_order_of_the_rows_whichever_batch_is_done_first() {
        let file = tempfile::Builder::new().suffix(".csv").tempfile().unwrap();
        let numbers = (0..3 * BATCH_ROWS as i32).map(|number| if number == 700 { -1 } else { number });
        let lines: String = numbers.map(|number| format!("{number}\n")).collect();
        std::fs::write(file.path(), format!("x\n{lines}")).unwrap();
        let selection = Selection { from: vec![file.path().display().to_string()], ..Selection::default() };
        let quarantine = Arc::new(Quarantine::new(None, 1));
        let source = Source::open(&selection, Arc::clone(&quarantine)).await.unwrap();

        let spec = ColumnSpec::new("x", Element::Fp32, &[-1, 1]);
        let (sender, receiver) = std::sync::mpsc::channel();
        let model = Arc::new(Doubles {
            specs: [spec],
            second_has_run: (sender, Mutex::new(receiver)),
            largest_run: Mutex::new(0),
        });
        let mapping =
            Mapping { feeds: vec![InputColumns::Column("x".to_owned())], kept: Vec::new(), keeps_all: false };
        let scorer = RowScorer {
            model: Arc::clone(&model) as Arc<dyn RowModel>,
            mapping,
            quarantine: Arc::clone(&quarantine),
            watch: None,
            log: None,
        };

        let mut all = All(Vec::new());
        score(source, scorer, 2, &mut all).await.unwrap();
        let expected: Vec<f32> =
            (0..3 * BATCH_ROWS).filter(|number| *number != 700).map(|number| number as f32 * 2.0).collect();
        assert_eq!(all.0, expected);
        assert!(quarantine.first().unwrap().ends_with("line 702: it is negative"));
        assert_eq!(*model.largest_run.lock(), 128);
    }
}
