//! Generates the rows on which a plan (a compiled Python model) is compared with the original. They are the same on
//! every node. Probes are the notable values of a column, such as thresholds.

use bytes::Bytes;
use rand::rngs::SmallRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};
use serde::Deserialize;
use starling_domain::models::{DataType, TensorSpec};
use starling_tensors::elements::{Elements, number};
use starling_tensors::missing::MISSING_TEXT;
use starling_tensors::{bytes_elements, cast};
use starling_trees::plan::{Plan, Probes, Value};

use super::coverage::Coverage;
use super::model::{encode, width};
use super::{Comparison, test_texts};
use crate::tensor::check::{CheckedInput, CheckedRequest, InputData};

const ROWS: usize = 4_096;
/// A column with more categories than [`ROWS`] adds rows up to this number.
const ROWS_MAX: usize = 65_536;
/// Wide models get fewer rows.
const VALUES_MAX: usize = 1 << 22;
const REQUEST_ROWS: usize = 1_024;
/// Custom code may take milliseconds for each row, and its check ends between two requests.
const OWN_CODE_REQUEST_ROWS: usize = 256;
/// Libraries may add up a row alone in another order.
const SINGLE_ROWS: usize = 16;
const REFUSED_ROWS_MAX: usize = 64;
/// Each column also gets so many limits of any column, in case the plan compares the wrong one.
const SHARED_LIMITS_MAX: usize = 32;
const UNKNOWN_TEXT: &str = "not one of the categories";
/// 1e39 is finite only in double precision.
const RARE_NUMBERS: [f64; 8] = [f64::INFINITY, f64::NEG_INFINITY, 1e39, -1e39, -0.0, -1.0, 0.5, 987_654.0];
/// One in so many rows is like a row of the training, if the model has stored any.
const TYPICAL_EVERY: usize = 8;

/// A value for each input column.
pub(super) type Row<'a> = Vec<Value<'a>>;

#[derive(Default)]
pub(super) struct TestRows {
    /// Requests that the plan accepts.
    pub accepted: Vec<CheckedRequest>,
    /// The rows that take each side of the comparisons in a plan's expressions, and requests of single rows.
    pub covering: Vec<CheckedRequest>,
    /// Requests of one row with one value that the plan refuses.
    pub refused: Vec<CheckedRequest>,
    /// See [`Coverage::one_sided`].
    pub one_sided: Vec<usize>,
}

/// The values for one column.
pub(super) struct Choices<'a> {
    pub categories: Vec<Value<'a>>,
    /// Thresholds and their neighbours. There is at least one category or such a value.
    pub usual: Vec<Value<'a>>,
    /// The limits of comparisons and bins, and their neighbours.
    pub limits: Vec<Value<'a>>,
    /// Its value in each row that is like one of the training; `None` if a request cannot hold it.
    typical: Vec<Option<Value<'a>>>,
    pub gap: Option<Value<'a>>,
    pub rare: Vec<Value<'a>>,
    pub refused: Vec<Value<'a>>,
}

/// Generates the test rows in two halves. If the model takes a table and the comparison is not exact, the second half
/// has its integers and booleans as floats, with missing values and fractions.
/// Returns `None` if the plan accepts no value of some column.
pub(super) fn draw(
    inputs: &[TensorSpec],
    plan: &Plan,
    probes: &[Probes<'_>],
    sample: &CheckedRequest,
    is_table: bool,
    comparison: Comparison,
) -> Option<TestRows> {
    let mut random = SmallRng::seed_from_u64(0);
    let categories_max = probes.iter().map(|probes| probes.categories.len()).max().unwrap_or(0);
    let rows = categories_max.clamp(ROWS, ROWS_MAX).min(VALUES_MAX / probes.len().max(1)).div_ceil(2);
    let texts: Vec<Vec<String>> = probes.iter().map(|probes| test_texts::draw(probes, &mut random)).collect();

    let all_limits = probes.iter().flat_map(|probes| probes.limits.iter().copied());
    let step = all_limits.clone().count().div_ceil(SHARED_LIMITS_MAX).max(1);
    let shared_limits: Vec<f64> = all_limits.step_by(step).collect();
    let mut drawn = TestRows::default();
    let mut coverage = if plan.has_expressions() {
        Some(Coverage::new(plan, &rows_of(inputs, sample, rows)?)?)
    } else {
        None
    };
    for (half, as_floats) in [false, is_table && comparison == Comparison::Close].into_iter().enumerate() {
        let types = inputs.iter().flat_map(|spec| std::iter::repeat_n(spec.data_type, width(spec)));
        let columns = types.zip(probes).zip(&texts).map(|((data_type, probes), texts)| {
            Choices::new(probes, texts, &shared_limits, data_type, as_floats, is_table)
        });
        let mut columns: Vec<Choices<'_>> = columns.collect::<Option<_>>()?;
        let numbers = half * rows..(half + 1) * rows;
        let table: Vec<Row<'_>> = if let Some(coverage) = &mut coverage {
            coverage.remove_refused_values(&mut columns);
            let table = Some(coverage.table(&columns, numbers.collect())).filter(|it| !it.is_empty())?;
            drawn
                .covering
                .extend(coverage.search(&columns).chunks(REQUEST_ROWS).map(|rows| request(inputs, rows)));
            if half == 1 {
                drawn
                    .covering
                    .extend(coverage.single_request_rows(&columns).chunks(1).map(|row| request(inputs, row)));
                drawn.refused.extend(coverage.refused.chunks(1).map(|row| request(inputs, row)));
            }
            table
        } else {
            numbers.map(|row| Choices::draw_row(&columns, row, &mut random)).collect()
        };

        let request_rows = if plan.own_code.is_some() { OWN_CODE_REQUEST_ROWS } else { REQUEST_ROWS };
        drawn.accepted.extend(table.chunks(request_rows).map(|rows| request(inputs, rows)));
        if comparison == Comparison::Exact {
            drawn.covering.extend(table.rchunks(1).take(SINGLE_ROWS / 2).map(|row| request(inputs, row)));
        }
        let refused_positions =
            |(column, choices): (usize, &Choices<'_>)| (0..choices.refused.len()).map(move |at| (column, at));
        let mut refused: Vec<(usize, usize)> =
            columns.iter().enumerate().flat_map(refused_positions).collect();
        refused.shuffle(&mut random);

        for ((column, at), row) in refused.into_iter().zip(&table).take(REFUSED_ROWS_MAX / 2) {
            let mut row = row.clone();
            row[column] = columns[column].refused[at];
            drawn.refused.push(request(inputs, &[row]));
        }
    }

    drawn.one_sided = coverage.map(|coverage| coverage.one_sided).unwrap_or_default();
    Some(drawn)
}

/// Up to `rows_max` rows of a request. `None` unless all of its inputs have raw contents.
fn rows_of<'a>(inputs: &[TensorSpec], request: &'a CheckedRequest, rows_max: usize) -> Option<Vec<Row<'a>>> {
    let mut rows = vec![Vec::new(); request.rows.min(rows_max)];
    for (spec, input) in inputs.iter().zip(&request.inputs) {
        let InputData::Raw(raw) = &input.data else { return None };
        let elements = Elements::new(spec.data_type, raw);
        for index in 0..rows.len() * width(spec) {
            let element = elements.get(index)?;
            rows[index / width(spec)].push(match spec.data_type {
                DataType::Bytes if element == MISSING_TEXT => Value::Text(None),
                DataType::Bytes => Value::Text(str::from_utf8(element).ok()),
                data_type => Value::Number(number(data_type, element).unwrap_or(f64::NAN)),
            });
        }
    }
    Some(rows)
}

/// A cell of the reference rows, as `write_reference_rows` in `starling_runner/compiler/export.py` writes it.
#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum Cell {
    Number(String),
    Text(Option<String>),
}

/// Makes requests of the rows that come from the fitted model, and not from its plan. `None` if they are corrupt.
pub(super) fn from_reference(inputs: &[TensorSpec], json: &[u8]) -> Option<Vec<CheckedRequest>> {
    fn value<'a>((cell, spec): (&'a Cell, &TensorSpec)) -> Option<Value<'a>> {
        match (cell, spec.data_type == DataType::Bytes) {
            (Cell::Text(text), true) => Some(Value::Text(text.as_deref())),
            (Cell::Number(number), false) => number.parse().ok().map(Value::Number),
            _ => None,
        }
    }
    let rows: Vec<Vec<Cell>> = serde_json::from_slice(json).ok()?;
    let is_complete =
        |row: &Vec<Cell>| row.len() == inputs.len() && inputs.iter().all(|spec| width(spec) == 1);
    let table =
        rows.iter().map(|row| is_complete(row).then(|| row.iter().zip(inputs).map(value).collect())?);
    let table: Vec<Vec<Value<'_>>> = table.collect::<Option<_>>()?;
    Some(table.chunks(REQUEST_ROWS).map(|rows| request(inputs, rows)).collect())
}

impl<'a> Choices<'a> {
    fn new(
        probes: &Probes<'a>,
        texts: &'a [String],
        shared_limits: &[f64],
        data_type: DataType,
        as_floats: bool,
        is_table: bool,
    ) -> Option<Self> {
        let (gap, rare, mut usual) = match data_type {
            DataType::Bytes => (
                Value::Text(None),
                ["", UNKNOWN_TEXT].map(|it| Value::Text(Some(it))).to_vec(),
                texts.iter().map(|it| Value::Text(Some(it))).collect::<Vec<_>>(),
            ),
            _ => {
                let near = probes.numbers.iter().flat_map(|number| neighbours(*number));
                let is_comparable =
                    |number: &f64| !probes.is_mixed || number.is_infinite() || number.abs() <= 1.0;
                (
                    Value::Number(f64::NAN),
                    RARE_NUMBERS.into_iter().filter(is_comparable).map(Value::Number).collect(),
                    near.chain(shared_limits.iter().copied().filter(is_comparable))
                        .map(Value::Number)
                        .collect(),
                )
            }
        };

        if probes.categories.is_empty() {
            let plain = if data_type == DataType::Bytes {
                [Value::Text(Some("a")); 2]
            } else {
                [0.0, 1.0].map(Value::Number)
            };
            usual.extend(plain);
        }

        let sendable = |value: Value<'a>| match (value, data_type) {
            (Value::Text(text), _) => (text.is_some() || is_table).then_some(value),
            (Value::Number(_), DataType::Fp64) => Some(value),
            (Value::Number(number), DataType::Fp32) => Some(Value::Number((number as f32).into())),
            (Value::Number(number), _) => {
                let fits_floats = data_type != DataType::Bool || number.is_nan();
                let fits = as_floats && fits_floats
                    || cast(DataType::Fp64, &number.to_le_bytes(), data_type).is_some();
                fits.then_some(value)
            }
        };

        // Drops the values that no request can hold, and returns the accepted ones and the refused ones.
        let split = |values: Vec<Value<'a>>| -> (Vec<_>, Vec<_>) {
            values.into_iter().filter_map(sendable).partition(|value| !probes.refuses(*value))
        };
        let (mut gap, mut refused) = split(vec![gap]);
        let (rare, refused_rare) = split(rare);
        let (categories, refused_keys) = split(probes.categories.clone());
        let (usual, _) = split(usual);
        refused.extend(refused_rare.into_iter().chain(refused_keys.into_iter().take(2)));
        let near_limits =
            probes.limits.iter().flat_map(|limit| neighbours(*limit).into_iter().chain([limit - 1.0]));
        let (limits, refused_limits) = split(near_limits.map(Value::Number).collect());
        refused.extend(refused_limits);
        let typical = |number: &f64| {
            let value = sendable(Value::Number(*number)).or_else(|| sendable(Value::Number(number.round())));
            value.filter(|value| !probes.refuses(*value))
        };
        let typical = probes.typical.iter().map(typical).collect();
        let has_values = !categories.is_empty() || !usual.is_empty();
        has_values.then(|| Self { categories, usual, limits, typical, gap: gap.pop(), rare, refused })
    }

    pub(super) fn draw_row(columns: &[Self], row: usize, random: &mut SmallRng) -> Row<'a> {
        columns.iter().map(|choices| choices.draw(row, columns.len(), random)).collect()
    }

    /// The first rows have each category once. Most rows have no rare value in any column, because a huge one hides the
    /// effect of all others.
    pub(super) fn draw(&self, row: usize, columns: usize, random: &mut SmallRng) -> Value<'a> {
        let chosen = match self.categories.get(row) {
            Some(category) => Some(category),
            None if !self.typical.is_empty() && row.is_multiple_of(TYPICAL_EVERY) => {
                self.typical[row / TYPICAL_EVERY % self.typical.len()].as_ref()
            }
            None if random.random_ratio(1, 10) => self.gap.as_ref(),
            None if random.random_ratio(1, 4 * columns as u32 + 8) => self.rare.choose(random),
            None if !self.limits.is_empty() && random.random_ratio(1, 3) => self.limits.choose(random),
            None if random.random_ratio(1, 2) => self.categories.choose(random),
            None => None,
        };
        let any = || self.usual.choose(random).or_else(|| self.categories.choose(random));
        chosen.or_else(any).copied().unwrap_or(Value::Number(f64::NAN))
    }
}

/// A number, its neighbours in both precisions, and the integers around it.
fn neighbours(number: f64) -> [f64; 8] {
    let single = number as f32;
    let singles = [single, single.next_up(), single.next_down()].map(f64::from);
    [
        number,
        number.next_up(),
        number.next_down(),
        singles[0],
        singles[1],
        singles[2],
        number.floor(),
        number.floor() + 1.0,
    ]
}

pub(super) fn request(inputs: &[TensorSpec], rows: &[Vec<Value<'_>>]) -> CheckedRequest {
    let mut end = 0;
    let input = |spec: &TensorSpec| {
        let columns = end..end + width(spec);
        end = columns.end;

        let mut texts = Vec::new();
        let mut numbers = Vec::new();
        for value in rows.iter().flat_map(|row| &row[columns.clone()]) {
            match value {
                Value::Text(text) => {
                    bytes_elements::push(&mut texts, text.map_or(MISSING_TEXT, str::as_bytes))
                }
                Value::Number(number) => numbers.push(*number),
            }
        }

        let data = match spec.data_type {
            DataType::Bytes => InputData::Raw(texts.into()),
            DataType::Fp32 | DataType::Fp64 => InputData::Raw(encode(spec.data_type, numbers)),
            own_type => {
                let floats = encode(DataType::Fp64, numbers);
                match cast(DataType::Fp64, &floats, own_type) {
                    Some(raw) => InputData::Raw(Bytes::from(raw)),
                    None => InputData::Floats(floats),
                }
            }
        };

        let shape = [rows.len() as i64].into_iter().chain(spec.shape[1..].iter().copied()).collect();
        CheckedInput { shape, elements: rows.len() * columns.len(), data }
    };

    let inputs = inputs.iter().map(input).collect();
    CheckedRequest {
        id: String::new(),
        inputs,
        rows: rows.len(),
        concatenable: true,
        raw: true,
        wanted: None,
    }
}
