//! Converts requests and their responses to a table, with one row for each row that the model scored.
//! The propensity is the probability with which the request was assigned to its version.

use std::collections::{HashMap, HashSet};
use std::iter::repeat_n;
use std::sync::Arc;

use bytes::Bytes;
use datafusion::arrow::array::{
    ArrayRef, BooleanArray, Float64Array, Int32Array, Int64Array, ListArray, RecordBatch, StringArray,
    StructArray, TimestampMicrosecondArray, UInt32Array, new_null_array,
};
use datafusion::arrow::buffer::OffsetBuffer;
use datafusion::arrow::compute::{cast, nullif, take};
use datafusion::arrow::datatypes::{DataType, Field, FieldRef, Schema};
use indexmap::IndexMap;
use starling_rows::RowsError;
use starling_rows::mapping::from_tensors::{elements, texts_or_bytes};
use starling_rows::model::{Element, Tensor};
use starling_rows::sink::delta::storable;
use starling_tensors::bytes_elements;
use starling_tensors::missing::DROPPED_PARAMETER;

use super::column_names;

/// A value that belongs to an entire request is repeated in all its rows. If the copies would be larger than
/// this, only the first row has it.
const REPEATED_BYTES_MAX: usize = 1 << 20;
/// Maximum number of fields of `parameters` in a table, and the longest name of one. Callers choose these
/// names.
const PARAMETERS_MAX: usize = 1_024;
const PARAMETER_NAME_BYTES_MAX: usize = 256;

/// A recorded request with its decision and its response.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct LoggedRequest {
    /// Microseconds since 1970.
    pub time: i64,
    pub decision: String,
    pub version: String,
    pub epoch: u64,
    pub rollout: Option<String>,
    pub arm: Option<String>,
    pub propensity: f64,
    /// The node that received the request.
    pub node: u64,
    pub answered_by: Option<u64>,
    pub request_id: Option<String>,
    pub principal: String,
    pub key: Option<String>,
    pub latency_us: u64,
    /// `OK`, or a status code.
    pub outcome: String,
    pub error: Option<String>,
    /// Number of rows in the request.
    pub rows: usize,
    /// Number of following requests whose rows are appended to this request's `inputs`, `outputs` and `kept`.
    pub joined: usize,
    pub parameters: Vec<LoggedValue>,
    pub inputs: Vec<LoggedValue>,
    pub outputs: Vec<LoggedValue>,
    /// Pass-through fields and lookup keys.
    pub kept: Vec<LoggedValue>,
    /// If the request ranked its rows as candidate items, the rank of each row. Otherwise empty.
    pub ranks: Vec<RankedRow>,
}

#[derive(Debug, Clone, Default, PartialEq)]
pub struct RankedRow {
    pub rank: u32,
    /// The id of a returned item, and its hash.
    pub item: Option<String>,
    pub item_key: Option<String>,
}

/// A tensor, or a single value for all rows of a request.
#[derive(Debug, Clone, PartialEq)]
pub struct LoggedValue {
    /// Name that the model or the client uses.
    pub name: String,
    pub element: Element,
    /// Nesting depth of the lists in one row; 0 for a plain value.
    pub depth: usize,
    /// Lengths of the axes; empty if all rows share the value.
    pub shape: Vec<usize>,
    /// The elements, in the same format as in a [`Tensor`].
    pub raw: Bytes,
    /// Positions of the plain values that are null, in ascending order.
    pub missing: Vec<u64>,
    /// If each row is a flat list of its own length, these lengths; `None` for a row that is null.
    pub lengths: Vec<Option<usize>>,
}

#[derive(Debug, Clone, Default, PartialEq)]
pub struct ShadowOutput {
    /// Microseconds since 1970.
    pub time: i64,
    pub decision: String,
    pub model: String,
    pub version: String,
    pub live_version: String,
    pub latency_us: u64,
    /// Difference from the live response; `None` if both agree.
    pub difference: Option<String>,
    pub rows: usize,
    pub outputs: Vec<LoggedValue>,
}

#[derive(Debug, Clone, Default, PartialEq)]
pub struct LoggedReward {
    /// Microseconds since 1970.
    pub time: i64,
    pub decision: String,
    pub model: String,
    pub metric: Option<String>,
    pub value: Option<f64>,
    pub label: Option<String>,
    pub retracted: bool,
    pub verdict: String,
}

/// A label as it was sent. It has either a decision or a request id.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct LoggedLabel {
    /// Time of arrival, in microseconds since 1970. Retention counts from it.
    pub time: i64,
    pub decision: Option<String>,
    pub request_id: Option<String>,
    /// `None` for all rows of the request.
    pub row: Option<i32>,
    /// Instead of the row, the hash of an item's id.
    pub item_key: Option<String>,
    pub model: String,
    pub observed_at: Option<i64>,
    pub value: Option<f64>,
    pub label: Option<String>,
    pub retracted: bool,
}

#[derive(Debug, Clone, PartialEq)]
pub enum InferenceLogRows {
    /// Predictions of a single model.
    Predictions(Vec<LoggedRequest>),
    /// Predictions of the shadows of all models.
    Shadows(Vec<ShadowOutput>),
    /// Feedback on the decisions of all models.
    Rewards(Vec<LoggedReward>),
    /// Labels for the predictions of a single model.
    Labels(Vec<LoggedLabel>),
}

impl InferenceLogRows {
    /// Leaves out the parameters that would add columns beyond the limit. Returns their number.
    pub(super) fn limit_parameters(&mut self, table: &Schema) -> usize {
        let Self::Predictions(requests) = self else { return 0 };
        let fields = fields_of(table, "parameters");
        let names = requests.iter().map(|one| one.parameters.iter().map(|value| value.name.as_str()));
        let columns: HashMap<String, String> = column_names::assign(names, fields)
            .into_iter()
            .map(|(name, column)| (name.to_owned(), column.to_ascii_lowercase()))
            .collect();
        let mut known: HashSet<String> =
            fields.iter().map(|field| field.name().to_ascii_lowercase()).collect();
        let mut left_out = 0;
        for request in requests {
            request.parameters.retain(|LoggedValue { name, .. }| {
                let has_capacity = known.len() < PARAMETERS_MAX && name.len() <= PARAMETER_NAME_BYTES_MAX
                    || name == DROPPED_PARAMETER;
                let column = &columns[name];
                let stays = known.contains(column) || (has_capacity && known.insert(column.clone()));
                left_out += usize::from(!stays);
                stays
            });
        }
        left_out
    }

    /// Leaves out the inputs of failed requests that are not UTF-8, unless that input is known to be binary. They would
    /// turn a text column into a binary one for all requests of the batch.
    pub(super) fn leave_out_stray_bytes(&mut self, table: &Schema) {
        let Self::Predictions(requests) = self else { return };
        let is_binary = |value: &LoggedValue| {
            value.element == Element::Bytes
                && bytes_elements::slices(&value.raw).any(|it| str::from_utf8(it).is_err())
        };
        let is_ok = |request: &LoggedRequest| request.outcome == "OK";
        if requests.iter().all(|request| is_ok(request) || !request.inputs.iter().any(is_binary)) {
            return;
        }
        let accepted = requests.iter().filter(|request| is_ok(request)).flat_map(|request| &request.inputs);
        let binary_inputs =
            fields_of(table, "inputs").iter().filter(|it| type_name(it.data_type()).starts_with("binary"));
        let known: HashSet<String> =
            (accepted.filter(|value| is_binary(value)).map(|value| value.name.as_str()))
                .chain(binary_inputs.map(|field| field.name().as_str()))
                .map(column_names::folded)
                .collect();
        for request in requests.iter_mut().filter(|request| !is_ok(request)) {
            request
                .inputs
                .retain(|value| !is_binary(value) || known.contains(&column_names::folded(&value.name)));
        }
    }

    /// Converts the rows for a table that already has these columns.
    pub(super) fn batch(&self, table: &Schema) -> Result<RecordBatch, RowsError> {
        match self {
            Self::Predictions(recorded) => predictions(recorded, table),
            Self::Shadows(answers) => shadows(answers, table),
            Self::Rewards(rewards) => to_batch(rewards_columns(rewards)),
            Self::Labels(labels) => to_batch(labels_columns(labels)),
        }
    }
}

type Columns<'a> = Vec<(&'a str, ArrayRef)>;

/// A record that fills one or more rows.
trait HasRows {
    fn rows(&self) -> usize;
}

impl HasRows for LoggedRequest {
    fn rows(&self) -> usize {
        self.rows
    }
}

/// Consecutive requests, of which the first holds the inputs, outputs and pass-through fields of all.
struct JoinedRequests<'a> {
    first: &'a LoggedRequest,
    rows: usize,
}

impl HasRows for JoinedRequests<'_> {
    fn rows(&self) -> usize {
        self.rows
    }
}

impl HasRows for ShadowOutput {
    fn rows(&self) -> usize {
        self.rows
    }
}

impl HasRows for LoggedReward {
    fn rows(&self) -> usize {
        1
    }
}

impl HasRows for LoggedLabel {
    fn rows(&self) -> usize {
        1
    }
}

fn to_batch(columns: Columns<'_>) -> Result<RecordBatch, RowsError> {
    Ok(RecordBatch::try_from_iter_with_nullable(
        columns.into_iter().map(|(name, column)| (name, column, true)),
    )?)
}

fn predictions(recorded: &[LoggedRequest], table: &Schema) -> Result<RecordBatch, RowsError> {
    let mut columns = vec![
        ("time", times(recorded, |one| one.time)),
        ("decision", texts(recorded, |one| Some(&one.decision))),
        ("row", indexes(recorded)),
        ("version", texts(recorded, |one| Some(&one.version))),
        ("epoch", numbers(recorded, |one| Some(one.epoch))),
        ("rollout", texts(recorded, |one| one.rollout.as_deref())),
        ("arm", texts(recorded, |one| one.arm.as_deref())),
        ("propensity", floats(recorded, |one| Some(one.propensity))),
        ("node", numbers(recorded, |one| Some(one.node))),
        ("answered_by", numbers(recorded, |one| one.answered_by)),
        ("request_id", texts(recorded, |one| one.request_id.as_deref())),
        ("principal", texts(recorded, |one| Some(&one.principal))),
        ("key", texts(recorded, |one| one.key.as_deref())),
        ("latency_us", numbers(recorded, |one| Some(one.latency_us))),
        ("outcome", texts(recorded, |one| Some(&one.outcome))),
        ("error", texts(recorded, |one| one.error.as_deref())),
    ];

    // Only the tables of rankers have these columns.
    if recorded.iter().any(|one| !one.ranks.is_empty()) || table.index_of("rank").is_ok() {
        let rows = || recorded.iter().flat_map(|one| (0..one.rows).map(|row| one.ranks.get(row)));
        columns
            .push(("rank", Arc::new(Int32Array::from_iter(rows().map(|row| Some(row?.rank.cast_signed()))))));
        columns
            .push(("item_key", Arc::new(StringArray::from_iter(rows().map(|row| row?.item_key.as_deref())))));
        columns.push(("item", Arc::new(StringArray::from_iter(rows().map(|row| row?.item.as_deref())))));
    }

    add_struct_column(&mut columns, "parameters", recorded, |one| &one.parameters, table)?;
    let mut groups = Vec::new();
    let mut rest = recorded;
    while let Some(first) = rest.first() {
        let (group, after) = rest.split_at(rest.len().min(first.joined + 1));
        groups.push(JoinedRequests { first, rows: group.iter().map(|one| one.rows).sum() });
        rest = after;
    }

    add_struct_column(&mut columns, "inputs", &groups, |group| &group.first.inputs, table)?;
    add_struct_column(&mut columns, "outputs", &groups, |group| &group.first.outputs, table)?;
    add_struct_column(&mut columns, "kept", &groups, |group| &group.first.kept, table)?;
    to_batch(columns)
}

fn shadows(answers: &[ShadowOutput], table: &Schema) -> Result<RecordBatch, RowsError> {
    let mut columns = vec![
        ("time", times(answers, |one| one.time)),
        ("decision", texts(answers, |one| Some(&one.decision))),
        ("row", indexes(answers)),
        ("model", texts(answers, |one| Some(&one.model))),
        ("version", texts(answers, |one| Some(&one.version))),
        ("live_version", texts(answers, |one| Some(&one.live_version))),
        ("latency_us", numbers(answers, |one| Some(one.latency_us))),
        ("difference", texts(answers, |one| one.difference.as_deref())),
    ];
    add_struct_column(&mut columns, "outputs", answers, |one| &one.outputs, table)?;
    to_batch(columns)
}

fn rewards_columns(rewards: &[LoggedReward]) -> Columns<'static> {
    vec![
        ("time", times(rewards, |one| one.time)),
        ("decision", texts(rewards, |one| Some(&one.decision))),
        ("model", texts(rewards, |one| Some(&one.model))),
        ("metric", texts(rewards, |one| one.metric.as_deref())),
        ("value", floats(rewards, |one| one.value)),
        ("label", texts(rewards, |one| one.label.as_deref())),
        ("retracted", Arc::new(BooleanArray::from_iter(repeated(rewards, |one| Some(one.retracted))))),
        ("verdict", texts(rewards, |one| Some(&one.verdict))),
    ]
}

fn labels_columns(labels: &[LoggedLabel]) -> Columns<'static> {
    let observed_at = TimestampMicrosecondArray::from_iter(repeated(labels, |one| one.observed_at));
    vec![
        ("time", times(labels, |one| one.time)),
        ("decision", texts(labels, |one| one.decision.as_deref())),
        ("request_id", texts(labels, |one| one.request_id.as_deref())),
        ("row", Arc::new(Int32Array::from_iter(repeated(labels, |one| one.row)))),
        ("model", texts(labels, |one| Some(&one.model))),
        ("observed_at", Arc::new(observed_at.with_timezone("UTC"))),
        ("value", floats(labels, |one| one.value)),
        ("label", texts(labels, |one| one.label.as_deref())),
        ("retracted", Arc::new(BooleanArray::from_iter(repeated(labels, |one| Some(one.retracted))))),
        ("item_key", texts(labels, |one| one.item_key.as_deref())),
    ]
}

fn repeated<'a, T: HasRows, V: Clone + 'a>(
    all: &'a [T],
    value: impl Fn(&'a T) -> V + 'a,
) -> impl Iterator<Item = V> + 'a {
    all.iter().flat_map(move |one| repeat_n(value(one), one.rows()))
}

fn texts<T: HasRows>(all: &[T], text: fn(&T) -> Option<&str>) -> ArrayRef {
    Arc::new(repeated(all, text).collect::<StringArray>())
}

fn numbers<T: HasRows>(all: &[T], number: fn(&T) -> Option<u64>) -> ArrayRef {
    Arc::new(repeated(all, move |one| number(one).map(u64::cast_signed)).collect::<Int64Array>())
}

fn floats<T: HasRows>(all: &[T], number: fn(&T) -> Option<f64>) -> ArrayRef {
    Arc::new(repeated(all, number).collect::<Float64Array>())
}

fn times<T: HasRows>(all: &[T], time: fn(&T) -> i64) -> ArrayRef {
    Arc::new(TimestampMicrosecondArray::from_iter_values(repeated(all, time)).with_timezone("UTC"))
}

/// Index of each row in its request.
fn indexes<T: HasRows>(all: &[T]) -> ArrayRef {
    Arc::new(Int32Array::from_iter_values(all.iter().flat_map(|one| 0..one.rows() as i32)))
}

fn add_struct_column<T: HasRows>(
    columns: &mut Columns<'_>,
    name: &'static str,
    all: &[T],
    values: fn(&T) -> &[LoggedValue],
    table: &Schema,
) -> Result<(), RowsError> {
    let known = fields_of(table, name).to_vec();
    columns.extend(struct_column(all, values, known)?.map(|column| (name, column)));
    Ok(())
}

/// The fields of a struct column; empty if the table has no such column.
pub(super) fn fields_of<'a>(table: &'a Schema, column: &str) -> &'a [FieldRef] {
    match table.field_with_name(column).map(Field::data_type) {
        Ok(DataType::Struct(fields)) => &fields[..],
        _ => &[],
    }
}

/// Gathers values in a struct column, with a field for each name and type. If versions use a name for
/// different types, a later type gets a field of its own, such as `age_text`.
fn struct_column<T: HasRows>(
    all: &[T],
    values: fn(&T) -> &[LoggedValue],
    mut fields: Vec<FieldRef>,
) -> Result<Option<ArrayRef>, RowsError> {
    // Most requests have the names of the one before, so these are looked up once for all of them.
    let groups: Vec<&[T]> = all.chunk_by(|one, next| has_same_names(values(one), values(next))).collect();
    let names = groups.iter().map(|requests| values(&requests[0]).iter().map(|value| value.name.as_str()));
    let names = column_names::assign(names, &fields);
    let mut columns: IndexMap<(&str, Element, usize), ValueCollector> = IndexMap::new();
    let mut rows = 0;
    for requests in groups {
        // For each value, caches its element type and depth in the previous request, and its index in `columns`.
        let mut last_columns = vec![None; values(&requests[0]).len()];
        for one in requests {
            for (value, last) in values(one).iter().zip(&mut last_columns) {
                let Some(lengths) = lengths(value, one.rows()) else { continue };
                let form = (value.element, lengths.len());
                let (_, column) = last.filter(|(known, _)| *known == form).unwrap_or_else(|| {
                    let entry = columns.entry((names[value.name.as_str()].as_str(), form.0, form.1));
                    let column = entry.index();
                    entry.or_default();
                    (form, column)
                });
                *last = Some((form, column));
                columns[column].add(rows, one.rows(), value, &lengths);
            }
            rows += one.rows();
        }
    }

    let mut found: Vec<Option<ArrayRef>> = vec![None; fields.len()];

    // Some readers of the tables ignore upper and lower case.
    let mut indexes: HashMap<String, usize> =
        fields.iter().map(|field| field.name().to_ascii_lowercase()).zip(0..).collect();
    for ((name, element, depth), column) in columns {
        let column = column.finish(element, depth, rows)?;
        let mut name = name.to_owned();

        // Appends the type to the name until it names a new field, or an unused field of the same type.
        loop {
            let index = *indexes.entry(name.to_ascii_lowercase()).or_insert(fields.len());
            if index == fields.len() {
                fields.push(Arc::new(Field::new(&name, column.data_type().clone(), true)));
                found.push(Some(column));
                break;
            }
            if fields[index].data_type() == column.data_type() && found[index].is_none() {
                found[index] = Some(column);
                break;
            }
            name = format!("{name}_{}", type_name(column.data_type()));
        }
    }

    if fields.is_empty() {
        return Ok(None);
    }

    let filled = fields.iter().zip(found);
    let filled =
        filled.map(|(field, column)| column.unwrap_or_else(|| new_null_array(field.data_type(), rows)));
    let filled = filled.collect();
    Ok(Some(Arc::new(StructArray::try_new(fields.into(), filled, None)?)))
}

fn has_same_names(values: &[LoggedValue], others: &[LoggedValue]) -> bool {
    values.iter().map(|value| &value.name).eq(others.iter().map(|value| &value.name))
}

pub(super) fn type_name(data_type: &DataType) -> String {
    match data_type {
        DataType::List(inner) => format!("{}s", type_name(inner.data_type())),
        DataType::Utf8 => "text".to_owned(),
        other => other.to_string().to_lowercase().replace(|letter: char| !letter.is_alphanumeric(), ""),
    }
}

/// Lengths of the lists in one row, the outermost first. `None` if the value does not match its shape.
fn lengths(value: &LoggedValue, rows: usize) -> Option<Vec<usize>> {
    if !value.lengths.is_empty() {
        // Each row has its own length in `value.lengths`. The 0 is a placeholder for that one level of lists.
        return (value.lengths.len() == rows).then(|| vec![0]);
    }
    let inner = match value.shape.split_first() {
        None => return Some(Vec::new()),
        Some((first, inner)) if *first == rows => inner,
        Some(_) if rows == 1 => &value.shape,
        Some(_) => return None,
    };
    let per_row: usize = inner.iter().product();
    // A value that was declared plain, but does not have exactly one element in each row, becomes a list.
    let depth = if value.depth == 0 && per_row != 1 { 1 } else { value.depth };
    if depth == 0 {
        return Some(Vec::new());
    }
    // The last `depth - 1` axes stay, padded with axes of length 1. Those before them merge into the outermost list.
    // A row of shape [2, 3, 4] gives [6, 4] at depth 2, and [1, 2, 3, 4] at depth 4.
    let innermost = inner.get((inner.len() + 1).saturating_sub(depth)..).unwrap_or_default();
    let innermost_size: usize = innermost.iter().product();
    let first = per_row.checked_div(innermost_size).unwrap_or(0);
    let missing = depth - 1 - innermost.len();
    Some([first].into_iter().chain(repeat_n(1, missing)).chain(innermost.iter().copied()).collect())
}

/// Collects the values of one name and type.
#[derive(Default)]
struct ValueCollector {
    raw: Vec<u8>,
    /// Lengths of the lists at each level.
    lengths: Vec<Vec<usize>>,
    /// For each row of the batch, the index of its value among the collected ones; `None` for NULL.
    indexes: Vec<Option<u32>>,
    collected_count: u32,
    /// Whether each element is a missing value.
    missing_mask: Vec<bool>,
}

impl ValueCollector {
    /// Adds the value of a request with `rows` rows, which follow `before` earlier rows of the batch.
    fn add(&mut self, before: usize, rows: usize, value: &LoggedValue, lengths: &[usize]) {
        let is_shared = value.shape.is_empty();
        let value_count = if is_shared { 1 } else { rows as u32 };
        self.lengths.resize(lengths.len(), Vec::new());

        // The number of lists at the current level. After the innermost level, it is the number of elements.
        let mut lists = value_count as usize;
        for (known, length) in self.lengths.iter_mut().zip(lengths) {
            if value.lengths.is_empty() {
                known.extend(repeat_n(*length, lists));
                lists *= length;
            } else {
                known.extend(value.lengths.iter().map(|length| length.unwrap_or_default()));
                lists = value.lengths.iter().flatten().sum();
            }
        }

        self.raw.extend_from_slice(&value.raw);
        let first = self.missing_mask.len();
        self.missing_mask.resize(first + lists, false);

        for position in value.missing.iter().map(|position| *position as usize).filter(|it| *it < lists) {
            self.missing_mask[first + position] = true;
        }

        self.indexes.resize(before, None);
        let is_stored_once = value.raw.len().saturating_mul(rows) > REPEATED_BYTES_MAX;
        let index = |row: usize| {
            let position = if is_shared { 0 } else { row as u32 };
            let is_left_out =
                (is_shared && row > 0 && is_stored_once) || value.lengths.get(row) == Some(&None);
            (!is_left_out).then_some(self.collected_count + position)
        };
        self.indexes.extend((0..rows).map(index));

        self.collected_count += value_count;
    }

    fn finish(mut self, element: Element, depth: usize, rows: usize) -> Result<ArrayRef, RowsError> {
        let elements = match element {
            Element::Bytes => {
                texts_or_bytes(&self.raw).ok_or_else(|| "a string tensor is truncated".to_owned())
            }
            _ => elements(&Tensor {
                name: String::new(),
                element,
                shape: Vec::new(),
                raw: self.raw.into(),
                classes: None,
                is_json: false,
            }),
        };
        let elements = elements.map_err(RowsError::Refused)?;
        let mut values = cast(&elements, &storable(elements.data_type()))?;
        if self.missing_mask.contains(&true) {
            values = nullif(&values, &BooleanArray::from(self.missing_mask))?;
        }
        for lengths in self.lengths.drain(..).rev().take(depth) {
            let field = Arc::new(Field::new("element", values.data_type().clone(), true));
            values = Arc::new(ListArray::try_new(field, OffsetBuffer::from_lengths(lengths), values, None)?);
        }
        self.indexes.resize(rows, None);
        Ok(take(&values, &UInt32Array::from(self.indexes), None)?)
    }
}

#[cfg(test)]
pub(super) mod tests {
    use datafusion::arrow::util::pretty::pretty_format_batches;

    use super::*;

    pub fn singles(name: &str, depth: usize, shape: &[usize], values: &[f32]) -> LoggedValue {
        let raw = values.iter().flat_map(|value| value.to_le_bytes()).collect::<Vec<u8>>().into();
        LoggedValue {
            name: name.into(),
            element: Element::Fp32,
            depth,
            shape: shape.into(),
            raw,
            missing: vec![],
            lengths: vec![],
        }
    }

    pub fn text(name: &str, shape: &[usize], text: &str) -> LoggedValue {
        let raw = [&(text.len() as u32).to_le_bytes()[..], text.as_bytes()].concat().into();
        LoggedValue { element: Element::Bytes, raw, ..singles(name, 0, shape, &[]) }
    }

    pub fn one(decision: &str, rows: usize, inputs: Vec<LoggedValue>) -> LoggedRequest {
        LoggedRequest {
            decision: decision.into(),
            outcome: "OK".into(),
            rows,
            inputs,
            ..LoggedRequest::default()
        }
    }

    #[test]
    fn a_gap_in_a_list_is_a_null_element_and_leaves_the_other_rows_alone() {
        let lists = LoggedValue { missing: vec![1], ..singles("x", 1, &[2, 2], &[1.0, 0.0, 3.0, 4.0]) };
        let table = render(&[one("A", 2, vec![lists])], &Schema::empty(), &["inputs"]);
        assert!(table.contains("{x: [1.0, ]}") && table.contains("{x: [3.0, 4.0]}"), "{table}");
    }

    #[test]
    fn lists_keep_their_own_lengths() {
        let lengths = vec![Some(2), None, Some(0), Some(1)];
        let lists = LoggedValue { lengths, ..singles("x", 1, &[4], &[1.0, 2.0, 3.0]) };
        let table = render(&[one("A", 4, vec![lists])], &Schema::empty(), &["inputs"]);
        let rows: Vec<&str> =
            table.lines().skip(3).take(4).map(|line| line.trim_matches(['|', ' '])).collect();
        assert_eq!(rows, ["{x: [1.0, 2.0]}", "{x: }", "{x: []}", "{x: [3.0]}"]);
    }

    fn render(recorded: &[LoggedRequest], table: &Schema, columns: &[&str]) -> String {
        let batch = predictions(recorded, table).unwrap();
        let indexes: Vec<usize> = columns.iter().map(|name| batch.schema().index_of(name).unwrap()).collect();
        pretty_format_batches(&[batch.project(&indexes).unwrap()]).unwrap().to_string()
    }

    #[test]
    fn each_row_of_a_request_is_a_row_and_lists_stay_lists() {
        let first = vec![
            singles("age", 0, &[2, 1], &[41.0, 7.0]),
            singles("pixels", 1, &[2, 2], &[1.0, 2.0, 3.0, 4.0]),
        ];
        let mut second = one("B", 1, vec![singles("pixels", 1, &[1, 1], &[5.0])]);
        second.parameters = vec![text("channel", &[], "web")];
        let formatted = render(
            &[one("A", 2, first), second],
            &Schema::empty(),
            &["decision", "row", "parameters", "inputs"],
        );
        assert_eq!(
            formatted,
            "\
+----------+-----+----------------+---------------------------------+
| decision | row | parameters     | inputs                          |
+----------+-----+----------------+---------------------------------+
| A        | 0   | {channel: }    | {age: 41.0, pixels: [1.0, 2.0]} |
| A        | 1   | {channel: }    | {age: 7.0, pixels: [3.0, 4.0]}  |
| B        | 0   | {channel: web} | {age: , pixels: [5.0]}          |
+----------+-----+----------------+---------------------------------+"
        );
    }

    #[test]
    fn what_is_long_and_of_all_rows_stands_in_the_first() {
        let mut long = one("A", 5_000, Vec::new());
        long.parameters = vec![text("note", &[], &"x".repeat(1 << 20)), text("channel", &[], "web")];
        let batch = predictions(&[long], &Schema::empty()).unwrap();
        let parameters = batch.column_by_name("parameters").unwrap();
        let parameters = parameters.as_any().downcast_ref::<StructArray>().unwrap();
        let missing = |name: &str| parameters.column_by_name(name).unwrap().null_count();
        assert_eq!((missing("note"), missing("channel")), (4_999, 0));
    }

    #[test]
    fn what_another_version_takes_by_the_same_name_has_a_column_of_its_own() {
        let old =
            predictions(&[one("A", 1, vec![singles("age", 0, &[1, 1], &[41.0])])], &Schema::empty()).unwrap();
        let new = one("B", 1, vec![text("age", &[1, 1], "old"), text("odd name", &[1], "=1+1")]);
        let formatted = render(&[new], &old.schema(), &["inputs"]);
        assert!(formatted.contains("{age: , age_text: old, odd_name: =1+1}"), "{formatted}");
    }
}
