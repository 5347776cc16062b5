//! The interface of a model, as far as this crate needs it.

use std::iter::successors;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
/// The element type of a tensor, renamed to avoid confusion with Arrow's `DataType`.
pub use starling_tensors::DataType as Element;
use starling_tensors::bytes_elements;
use starling_tensors::categories::KnownCategories;
use starling_tensors::missing::Substitute;

/// Name of the optional input with the parameters of each row's request, and of its column.
pub const PARAMETERS_INPUT: &str = "starling_parameters";

/// An input or output of a model.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ColumnSpec {
    /// Name in the model.
    pub name: String,
    pub element: Element,
    /// Lengths of the axes, -1 for any length. A first axis of length -1 or 1 counts the rows.
    pub shape: Vec<i64>,
    /// The model has a default for this input.
    pub optional: bool,
    /// The model never reads this optional input, so no column is converted for it.
    pub is_ignored: bool,
    /// The input takes missing values whatever its type. A missing text is then `MISSING_TEXT`, and integers
    /// or booleans are sent as FP64 if they have missing values or fractions.
    pub takes_gaps: bool,
    /// For a matrix, the names of its columns; empty if the model has none for them.
    pub column_names: Vec<String>,
    /// For a text input, the categories that the model was trained on.
    pub categories: Option<Arc<KnownCategories>>,
    /// Set if the model takes records (dictionaries), of which this input is a key. It is the value to use if a JSON
    /// row omits the key, or a table has no such column. It does not apply to an empty cell, which is null.
    pub absent_as: Option<Substitute>,
}

impl ColumnSpec {
    /// A required input, or an output, of which nothing else is known.
    pub fn new(name: &str, element: Element, shape: &[i64]) -> Self {
        let name = name.to_owned();
        let shape = shape.to_vec();
        Self {
            name,
            element,
            shape,
            optional: false,
            is_ignored: false,
            takes_gaps: false,
            column_names: Vec::new(),
            categories: None,
            absent_as: None,
        }
    }

    /// Axes of the value for a single row.
    pub fn row_axes(&self) -> &[i64] {
        starling_tensors::table_cells::row_axes(&self.shape)
    }
}

#[cfg(test)]
pub(crate) fn spec(name: &str, element: Element, shape: &[i64]) -> ColumnSpec {
    ColumnSpec::new(name, element, shape)
}

/// A tensor as the protocol transfers it: little-endian and row-major, each text after its length.
#[derive(Debug, Clone, PartialEq)]
pub struct Tensor {
    /// Name of the input or output.
    pub name: String,
    pub element: Element,
    /// Lengths of the axes.
    pub shape: Vec<i64>,
    pub raw: Bytes,
    /// For a matrix of probabilities, the class of each column.
    pub classes: Option<Arc<[String]>>,
    /// Whether each string is a JSON text, which JSON formats copy instead of quoting it.
    pub is_json: bool,
}

impl Tensor {
    /// One tensor for each of the `rows` on the first axis. The tensor of a single row need not have such an axis.
    pub fn split_rows(&self, rows: usize) -> Vec<Self> {
        if rows <= 1 {
            return vec![self.clone()];
        }

        let starts = self.row_starts(rows);
        (0..rows).map(|row| self.rows(&starts, &(row..row + 1))).collect()
    }

    /// The offset of each row in the raw contents, and their end.
    pub fn row_starts(&self, rows: usize) -> Vec<usize> {
        if self.element != Element::Bytes {
            return (0..=rows).map(|row| row * (self.raw.len() / rows)).collect();
        }
        let mut texts = bytes_elements::slices(&self.raw);
        let width = texts.clone().count() / rows;
        let next = |start: &usize| {
            let row = texts.by_ref().take(width);
            let row_bytes: usize = row.map(|text| bytes_elements::LENGTH_BYTES + text.len()).sum();
            Some(start + row_bytes)
        };
        successors(Some(0), next).take(rows + 1).collect()
    }

    /// `starts` is the result of [`Self::row_starts`].
    pub fn rows(&self, starts: &[usize], rows: &Range<usize>) -> Self {
        let shape = std::iter::once(rows.len() as i64).chain(self.shape.iter().skip(1).copied()).collect();
        Self { shape, raw: self.raw.slice(starts[rows.start]..starts[rows.end]), ..self.clone() }
    }
}

pub struct MatrixColumns {
    pub width: u32,
    /// The [`Tensor::classes`] that a run would return.
    pub classes: Option<Arc<[String]>>,
}

/// Reasons why a run returned no prediction.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RunFailure {
    /// The model refuses these rows, but may accept others.
    #[error("{0}")]
    Rows(String),
    /// Like `Rows`, for a call that was ended at its time limit.
    #[error("{0}")]
    Late(String),
    /// The model fails for all rows.
    #[error("{0}")]
    Model(String),
}

pub trait RowModel: Send + Sync + 'static {
    /// Inputs, in the order of the model.
    fn inputs(&self) -> &[ColumnSpec];

    /// Outputs, in the order of the model.
    fn outputs(&self) -> &[ColumnSpec];

    /// Whether one run may take many rows, and scores each as if it were alone.
    fn takes_many_rows(&self) -> bool;

    /// Maximum number of rows in one run, if it may take many.
    fn rows_max(&self) -> usize {
        usize::MAX
    }

    /// Whether an output with several values is always written as a list, even in addition to a column for
    /// each class.
    fn keeps_lists(&self) -> bool {
        false
    }

    /// The columns of an output that is a matrix, if they are known without a run.
    fn matrix_columns(&self, _output: &str) -> Option<MatrixColumns> {
        None
    }

    /// The input size of one run, in bytes, that gives the best throughput.
    fn run_bytes(&self) -> usize;

    /// Whether the fixed cost of a run is so high that rows should be read in large batches.
    fn has_costly_runs(&self) -> bool {
        false
    }

    /// Scores the rows on the first axis of the tensors. Blocks the thread. Several threads may call this at
    /// the same time.
    fn run(&self, inputs: Vec<Tensor>) -> Result<Vec<Tensor>, RunFailure>;

    /// Like [`Self::run`], for the raw columns of a matrix of floats. Returns `None` if the model needs tensors.
    fn run_columns(&self, _: Element, _: &[Bytes]) -> Option<Result<Vec<Tensor>, RunFailure>> {
        None
    }
}

/// A model whose outputs pass through a function after each run.
pub struct MapOutputs<F>(pub Arc<dyn RowModel>, pub F);

impl<F: Fn(Vec<Tensor>) -> Vec<Tensor> + Send + Sync + 'static> RowModel for MapOutputs<F> {
    fn inputs(&self) -> &[ColumnSpec] {
        self.0.inputs()
    }

    fn outputs(&self) -> &[ColumnSpec] {
        self.0.outputs()
    }

    fn takes_many_rows(&self) -> bool {
        self.0.takes_many_rows()
    }

    fn rows_max(&self) -> usize {
        self.0.rows_max()
    }

    fn run_bytes(&self) -> usize {
        self.0.run_bytes()
    }

    fn run(&self, inputs: Vec<Tensor>) -> Result<Vec<Tensor>, RunFailure> {
        self.0.run(inputs).map(&self.1)
    }
}
