//! Holds the background data for SHAP values (factors), and builds requests that mix its rows with the explained
//! row.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::{BufMut, Bytes, BytesMut};
use serde_json::value::RawValue;
use starling_domain::Signature;
use starling_domain::models::{DataType, TensorSpec};
use starling_proto::inference::ModelInferRequest;
use starling_tensors::bytes_elements::{self, LENGTH_BYTES};
use starling_tensors::elements::number;
use starling_tensors::missing::{MISSING_PARAMETER, SENT_INPUT, with_missing_texts};
use starling_trees::plan::Value;

use super::ExplainerError;
use crate::sessions::local_model::TableInput;
use crate::tensor::check::{CheckedInput, CheckedRequest, InputData};
use crate::tensor::input_rules::{InputRules, missing_positions};
use crate::{InferError, message_tensors};

/// A longer value is a text and not a category. Its words would need factors of their own.
const CATEGORY_BYTES_MAX: usize = 128;

/// Background data: a sample of the model's inputs, with which explained rows are compared.
#[derive(Debug, Clone)]
pub struct Background(pub(super) InputRows);

impl Background {
    /// Maximum number of background rows.
    pub const ROWS_MAX: usize = 100;

    /// Like [`Self::new`], for the inputs of a request with raw contents, which may have missing values in
    /// every type.
    pub fn from_request(
        signature: &Signature,
        rules: &InputRules,
        rows: ModelInferRequest,
    ) -> Result<Self, ExplainerError> {
        let ModelInferRequest { inputs, raw_input_contents, .. } =
            super::adapt_missing_values(rows, signature, rules);
        let mut adjusted = signature.clone();
        let mut table = Vec::new();

        // An input in `absent_as` has a value even in rows that omit it, so treat it as required. It then gets factors.
        for spec in &mut adjusted.inputs {
            if rules.absent_as.contains_key(&spec.name) {
                spec.optional = false;
            }
        }

        let specs = signature.input_finder();
        for (input, raw) in inputs.into_iter().zip(raw_input_contents) {
            let spec = specs.position(&input.name).map(|index| &mut adjusted.inputs[index]);
            // Integers and booleans with missing values arrive as FP64, which has NaN for them.
            if let Some(spec) = spec
                && rules.is_table
                && input.datatype == DataType::Fp64.name()
            {
                spec.data_type = DataType::Fp64;
            }
            let gaps = input.parameters.get(MISSING_PARAMETER).and_then(missing_positions);
            let raw = gaps.and_then(|positions| with_missing_texts(&raw, positions)).unwrap_or(raw);
            table.push(TableInput { name: input.name, shape: input.shape, raw });
        }

        Self::new(&adjusted, table)
    }

    /// Takes inputs of the model, each with a row on its first axis for every row of the sample. A missing
    /// number is NaN. Inputs that the sample lacks, and inputs with a default, get no factors.
    pub fn new(signature: &Signature, inputs: Vec<TableInput>) -> Result<Self, ExplainerError> {
        let mut table = InputRows { rows: 0, inputs: vec![None; signature.inputs.len()] };
        let specs = signature.input_finder();
        for TableInput { name, shape, raw } in inputs {
            let refuse = |reason: &str| ExplainerError::Background(format!("input '{name}' {reason}"));
            let Some(index) = specs.position(&name) else {
                return Err(refuse("is not one of the model's"));
            };
            let spec = &signature.inputs[index];
            if spec.optional {
                continue;
            }
            if spec.shape.len() > 2 || shape.len() > 2 {
                return Err(ExplainerError::Images(spec.name.clone()));
            }
            if !message_tensors::fits(spec.data_type, &shape, &raw) {
                return Err(refuse("has contents that do not fit its type and shape"));
            }
            let rows = shape.first().map_or(0, |rows| *rows as usize);
            if !(1..=Self::ROWS_MAX).contains(&rows) {
                return Err(refuse(&format!("has {rows} rows; 1 to {} are allowed", Self::ROWS_MAX)));
            }
            if table.rows != 0 && table.rows != rows {
                return Err(refuse(&format!("has {rows} rows, and another one {}", table.rows)));
            }
            let width = shape.get(1).map_or(1, |width| *width as usize);
            if width == 0 {
                return Err(refuse("has no elements"));
            }
            if let Some(declared) =
                spec.shape.get(1).filter(|declared| ![-1, width as i64].contains(*declared))
            {
                return Err(refuse(&format!(
                    "has {width} elements in a row, and the model takes {declared}"
                )));
            }
            let cells = Cells::new(spec.data_type, width, raw);
            if spec.data_type == DataType::Bytes && cells.longest() > CATEGORY_BYTES_MAX {
                return Err(ExplainerError::Texts);
            }

            table.rows = rows;
            table.inputs[index] = Some(cells);
        }

        match table.columns() {
            0 if signature.inputs.iter().all(|spec| spec.optional) => Err(ExplainerError::OnlyDefaults),
            0 => Err(ExplainerError::Background("it has none of the model's inputs".to_owned())),
            _ => Ok(Self(table)),
        }
    }
}

/// Rows of a model's inputs. Their elements, side by side, are the columns.
#[derive(Debug, Clone)]
pub(super) struct InputRows {
    pub rows: usize,
    /// By index in the signature. `None` if the rows lack the input, or if it has a default.
    pub inputs: Vec<Option<Cells>>,
}

/// The elements of one input.
#[derive(Debug, Clone)]
pub(super) struct Cells {
    /// FP64 instead of the type of the input if integers or booleans have missing values.
    pub data_type: DataType,
    /// Number of elements in a row.
    pub width: usize,
    raw: Bytes,
    /// Size of an element; 0 for BYTES.
    size: usize,
    /// Offset of each element, and the end of the last one; only for BYTES.
    starts: Vec<usize>,
}

impl Cells {
    /// The contents must fit the type and have whole rows.
    fn new(data_type: DataType, width: usize, raw: Bytes) -> Self {
        let size = data_type.element_bytes();
        let starts = if size.is_none() { bytes_elements::starts(&raw) } else { Vec::new() };
        Self { data_type, width, raw, size: size.unwrap_or(0), starts }
    }

    /// An element as it is stored in raw contents.
    fn get(&self, row: usize, element: usize) -> &[u8] {
        let index = row * self.width + element;
        match self.size {
            0 => &self.raw[self.starts[index]..self.starts[index + 1]],
            size => &self.raw[index * size..(index + 1) * size],
        }
    }

    /// NaN for types that are not numeric.
    fn number(&self, row: usize, element: usize) -> f64 {
        number(self.data_type, self.get(row, element)).unwrap_or(f64::NAN)
    }

    /// The elements of all rows as FP64.
    fn as_floats(&self) -> Vec<u8> {
        let rows = self.raw.len() / (self.size * self.width).max(1);
        let elements = (0..rows).flat_map(|row| (0..self.width).map(move |element| (row, element)));
        elements.flat_map(|(row, element)| self.number(row, element).to_le_bytes()).collect()
    }

    fn longest(&self) -> usize {
        self.starts.windows(2).map(|pair| pair[1] - pair[0] - LENGTH_BYTES).max().unwrap_or(0)
    }
}

impl InputRows {
    pub(super) fn columns(&self) -> usize {
        self.inputs.iter().flatten().map(|cells| cells.width).sum()
    }

    /// Columns of one input.
    pub(super) fn columns_of(&self, index: usize) -> Range<usize> {
        let width = |cells: &Option<Cells>| cells.as_ref().map_or(0, |cells| cells.width);
        let first = self.inputs.iter().take(index).map(width).sum();
        first..first + self.inputs.get(index).map_or(0, width)
    }

    /// Returns these rows, and after them the only row of a request with raw contents.
    pub(super) fn with_row(&self, signature: &Signature, row: &CheckedRequest) -> Result<Self, InferError> {
        let mut inputs = Vec::with_capacity(self.inputs.len());
        for ((spec, cells), input) in signature.inputs.iter().zip(&self.inputs).zip(&row.inputs) {
            let Some(cells) = cells else {
                inputs.push(None);
                continue;
            };

            let own = match &input.data {
                InputData::Raw(raw) if input.elements == cells.width => {
                    Cells::new(spec.data_type, cells.width, raw.clone())
                }
                InputData::Floats(raw) if input.elements == cells.width => {
                    Cells::new(DataType::Fp64, cells.width, raw.clone())
                }
                _ => {
                    return Err(InferError::InvalidArgument(format!(
                        "input '{}' has {} elements, but a row of the background has {}; factors are for one row at a time",
                        spec.name, input.elements, cells.width
                    )));
                }
            };
            let (data_type, joined) = if own.data_type == cells.data_type {
                (cells.data_type, [&*cells.raw, &*own.raw].concat())
            } else {
                (DataType::Fp64, [cells.as_floats(), own.as_floats()].concat())
            };

            inputs.push(Some(Cells::new(data_type, cells.width, joined.into())));
        }

        Ok(Self { rows: self.rows + 1, inputs })
    }

    /// The inputs and elements of all columns, in order.
    fn elements(&self) -> impl Iterator<Item = (&Cells, usize)> {
        let cells = self.inputs.iter().flatten();
        cells.flat_map(|cells| (0..cells.width).map(move |element| (cells, element)))
    }

    /// For each column, whether the last row differs there from any other.
    pub(super) fn last_row_differs(&self) -> Vec<bool> {
        let last = self.rows - 1;
        let differs = |(cells, element): (&Cells, usize)| {
            (0..last).any(|row| cells.get(row, element) != cells.get(last, element))
        };
        self.elements().map(differs).collect()
    }

    /// Builds one mixed row of numbers: `pick(column)` returns the stored row from which that column is copied.
    pub(super) fn numbers(&self, pick: impl Fn(usize) -> usize) -> Vec<f64> {
        let number =
            |(column, (cells, element)): (usize, (&Cells, usize))| cells.number(pick(column), element);
        self.elements().enumerate().map(number).collect()
    }

    /// Like [`Self::numbers`], with the texts too. A missing text is stored as invalid UTF-8, and becomes `None`.
    pub(super) fn values(&self, pick: impl Fn(usize) -> usize) -> Vec<Value<'_>> {
        let values = self.elements().enumerate().map(|(column, (cells, element))| match cells.data_type {
            DataType::Bytes => {
                Value::Text(str::from_utf8(&cells.get(pick(column), element)[LENGTH_BYTES..]).ok())
            }
            _ => Value::Number(cells.number(pick(column), element)),
        });
        values.collect()
    }

    /// Returns one element with its type. A string comes without its length.
    pub(super) fn element(&self, row: usize, column: usize) -> Option<(DataType, &[u8])> {
        let (cells, element) = self.elements().nth(column)?;
        let length_bytes = if cells.data_type == DataType::Bytes { LENGTH_BYTES } else { 0 };
        Some((cells.data_type, &cells.get(row, element)[length_bytes..]))
    }

    /// Builds a request of mixed rows: `pick(row, column)` returns the stored row from which that cell is copied.
    /// Everything else comes from `template`, a request with a single row.
    pub(super) fn request(
        &self,
        signature: &Signature,
        template: &CheckedRequest,
        rows: Range<usize>,
        pick: impl Fn(usize, usize) -> usize,
    ) -> CheckedRequest {
        let mut inputs = Vec::with_capacity(template.inputs.len());
        let mut first_column = 0;
        for ((spec, given), cells) in signature.inputs.iter().zip(&template.inputs).zip(&self.inputs) {
            let Some(cells) = cells else {
                let originals = if spec.name == SENT_INPUT {
                    self.mixed_originals(signature, given, rows.clone(), &pick)
                } else {
                    None
                };
                inputs.push(originals.unwrap_or_else(|| repeat_for_rows(spec, given, rows.len())));
                continue;
            };
            let mut raw = BytesMut::new();
            for row in rows.clone() {
                for element in 0..cells.width {
                    raw.put_slice(cells.get(pick(row, first_column + element), element));
                }
            }
            first_column += cells.width;
            let data = if cells.data_type == spec.data_type { InputData::Raw } else { InputData::Floats };
            inputs.push(stacked(given, rows.len(), data(raw.freeze())));
        }
        inputs.extend(template.inputs.iter().skip(signature.inputs.len()).map(copy_of_raw));
        let rows = rows.len();
        let concatenable = template.concatenable;
        CheckedRequest { id: String::new(), inputs, rows, concatenable, raw: true, wanted: None }
    }

    /// Builds [`SENT_INPUT`] for mixed rows, or returns `None` if the explained row has no originals. An original
    /// replaces the value of its input, so a row that takes this input from the background must not have it.
    fn mixed_originals(
        &self,
        signature: &Signature,
        given: &CheckedInput,
        rows: Range<usize>,
        pick: &impl Fn(usize, usize) -> usize,
    ) -> Option<CheckedInput> {
        let InputData::Raw(raw) = &given.data else { return None };
        let json = bytes_elements::slices(raw).next()?;
        let originals: BTreeMap<String, &RawValue> = serde_json::from_slice(json).ok()?;
        let explained_row = self.rows - 1;

        let mut objects = Vec::with_capacity(rows.len());
        for row in rows {
            let mut kept = BTreeMap::new();
            for (name, original) in &originals {
                let index = signature.inputs.iter().position(|spec| spec.name == *name);
                let mut columns = index.map_or(0..0, |index| self.columns_of(index));
                if columns.all(|column| pick(row, column) == explained_row) {
                    kept.insert(name, original);
                }
            }
            objects.push(serde_json::to_vec(&kept).ok()?);
        }
        let (joined, _) = bytes_elements::join(objects.iter().map(Vec::as_slice));
        Some(stacked(given, objects.len(), InputData::Raw(joined)))
    }

    /// The first row as a request. `None` if the rows lack an input that the model requires.
    pub(super) fn first_row(&self, signature: &Signature) -> Option<CheckedRequest> {
        let input = |(spec, cells): (&TensorSpec, &Option<Cells>)| match cells {
            Some(cells) => {
                let width = cells.width as i64;
                let shape = match spec.shape.as_slice() {
                    [-1] | [1] => vec![1],
                    [_] => vec![width],
                    _ => vec![1, width],
                };
                Some(CheckedInput { shape, elements: cells.width, data: InputData::Absent })
            }
            None => spec.optional.then(CheckedInput::absent),
        };
        let inputs = signature.inputs.iter().zip(&self.inputs).map(input).collect::<Option<Vec<_>>>()?;
        let concatenable = signature.batchable;
        let template =
            CheckedRequest { id: String::new(), inputs, rows: 1, concatenable, raw: true, wanted: None };
        Some(self.request(signature, &template, 0..1, |_row, _column| 0))
    }
}

/// Repeats the explained row's value `rows` times, for an input that the background lacks.
fn repeat_for_rows(spec: &TensorSpec, given: &CheckedInput, rows: usize) -> CheckedInput {
    match &given.data {
        // An optional input without a row axis applies to the whole run, so one copy is enough.
        InputData::Raw(_) if spec.optional && spec.shape.first() != Some(&-1) => copy_of_raw(given),
        InputData::Raw(raw) => stacked(given, rows, InputData::Raw(raw.repeat(rows).into())),
        InputData::Floats(raw) => stacked(given, rows, InputData::Floats(raw.repeat(rows).into())),
        InputData::Typed(_) | InputData::Packed(..) | InputData::Absent => CheckedInput::absent(),
    }
}

/// Copies an input that applies to a whole run, such as the model's parameters, which follow its inputs.
pub(super) fn copy_of_raw(given: &CheckedInput) -> CheckedInput {
    let InputData::Raw(raw) = &given.data else { return CheckedInput::absent() };
    CheckedInput { shape: given.shape.clone(), elements: given.elements, data: InputData::Raw(raw.clone()) }
}

/// Returns `data` in the shape of the single-row input `given`, with `rows` rows. A single row may have no row
/// axis.
fn stacked(given: &CheckedInput, rows: usize, data: InputData) -> CheckedInput {
    let mut shape = given.shape.clone();
    if let Some(first) = shape.first_mut()
        && rows > 1
    {
        *first = rows as i64;
    }
    CheckedInput { shape, elements: given.elements * rows, data }
}
