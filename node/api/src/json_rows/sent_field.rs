//! The values that a request has for one field, and the tensor that they become. A pass-through field (`is_kept`) is
//! repeated in the response.

use std::fmt::Display;
use std::rc::Rc;

use starling_domain::models::DataType;
use starling_engine::tensor::input_rules::{missing_parameter, positions_parameter};
use starling_proto::inference::infer_parameter::ParameterChoice;
use starling_proto::inference::model_infer_request::InferInputTensor;
use starling_proto::inference::{InferParameter, ModelInferRequest};
use starling_serving::request_schema::{Presence, RequestField};
use starling_tensors::Contents;
use starling_tensors::json_column::{self, ColumnError, JsonColumn};
use starling_tensors::json_records::Cell;
use starling_tensors::json_text::Json;
use starling_tensors::missing::{
    ABSENT_PARAMETER, FRACTION_PARAMETER, NULL_PARAMETER, STRINGS_PARAMETER, UNREAD_PARAMETER,
};
use starling_tensors::packed::PACKED_PARAMETER;

use super::originals::{self, Original};
use super::{Dialect, shortened, untyped};

pub(super) struct SentField<'s, 'j> {
    pub name: &'s str,
    /// The schema's description of the field; `None` for a matrix input whose named columns are the schema's fields.
    pub described: Option<&'s RequestField>,
    /// Collects the tensor's values. `None` if no version has the field as an input, or once `unread` is set.
    pub column: Option<JsonColumn<'s>>,
    /// The value of each row, for a pass-through field or a field without a column.
    pub values: Vec<Json<'j>>,
    pub rows: usize,
    /// The zero-based indexes of the rows that have left the field out.
    pub absent: Vec<usize>,
    /// Set if the field was sent as a complete tensor.
    pub shape: Option<Vec<i64>>,
    /// The first error of a field that the serving version may ignore. Its further values are skipped.
    pub unread: Option<String>,
    /// The rows, counted from 0, whose values do not have the input's type. `None` if no version takes such values.
    pub originals: Option<Vec<(usize, Json<'j>)>>,
    /// The error for the first of the `originals` that does not convert.
    unconverted: Option<String>,
}

impl<'s, 'j> SentField<'s, 'j> {
    pub(super) fn new(
        name: &'s str,
        described: Option<&'s RequestField>,
        column: Option<JsonColumn<'s>>,
        takes_sent: bool,
    ) -> Self {
        Self {
            name,
            described,
            column,
            values: Vec::new(),
            rows: 0,
            absent: Vec::new(),
            shape: None,
            unread: None,
            originals: takes_sent.then(Vec::new),
            unconverted: None,
        }
    }

    /// Adds the value that the next row has for the field.
    #[inline(always)]
    pub(super) fn push_row(&mut self, cell: Cell<'j>) -> Result<(), ColumnError> {
        if let (Some(sent), Some(field)) = (&mut self.originals, self.described)
            && let Some(data_type) = field.data_type
            && !originals::has_input_type(field, cell.json)
        {
            sent.push((self.rows, cell.json));
            return self.push_converted(cell.json, data_type, &field.shape);
        }
        self.push(
            cell.json,
            #[inline(always)]
            |column, _| column.push_row(cell),
        )
    }

    #[cold]
    fn push_converted(
        &mut self,
        value: Json<'j>,
        data_type: DataType,
        shape: &[i64],
    ) -> Result<(), ColumnError> {
        let (text, error) = originals::converted(value, data_type, shape);
        if let (None, Some(error)) = (&self.unconverted, error) {
            self.unconverted = Some(located(Some(self.rows + 1), self.name, error));
        }
        self.push(value, |column, _| column.push_row(Json::parse(text.as_bytes()).unwrap_or(Json::NULL)))
    }

    pub(super) fn move_originals(&mut self, all: &mut Vec<Original<'j>>) {
        if let Some(sent) = self.originals.take().filter(|sent| !sent.is_empty()) {
            let name = Rc::<str>::from(self.name);
            all.extend(sent.into_iter().map(|(row, value)| Original { row, name: Rc::clone(&name), value }));
        }
    }

    /// Adds the value of the next row. `push` writes it to the column, if the field has one.
    #[inline(always)]
    pub(super) fn push(
        &mut self,
        value: Json<'j>,
        push: impl FnOnce(&mut JsonColumn<'s>, Json<'j>) -> Result<(), ColumnError>,
    ) -> Result<(), ColumnError> {
        self.rows += 1;
        match &mut self.column {
            None if self.unread.is_some() => {}
            Some(column) => push(column, value)?,
            None => untyped::check(value, self.described.is_some_and(|field| field.is_lookup_key))?,
        }
        if self.described.is_some_and(|field| field.is_kept || !field.is_input()) {
            self.values.push(value);
        }
        Ok(())
    }

    /// Adds a row that leaves the field out. Returns false if its column cannot have a missing value.
    pub(super) fn push_gap(&mut self) -> bool {
        self.absent.push(self.rows);
        self.rows += 1;
        if self.described.is_some_and(|field| field.is_kept || !field.is_input()) {
            self.values.push(Json::NULL);
        }
        let has_default =
            self.described.is_some_and(|it| it.presence == Presence::Optional && it.looked_up.is_none());
        self.column.as_mut().is_none_or(|column| column.push_gap(has_default))
    }

    /// Returns the error, or defers it for an optional input, because only the serving version knows whether it
    /// ignores that input. Errors of pass-through fields and lookups are never deferred.
    pub(super) fn fail(&mut self, error: String) -> Result<(), String> {
        let is_plain = |it: &RequestField| !it.is_kept && !it.is_lookup_key && it.looked_up.is_none();
        let may_defer = self
            .described
            .is_some_and(|it| it.presence == Presence::Optional && it.is_input() && is_plain(it));
        if !may_defer {
            return Err(error);
        }
        self.column = None;
        self.unread = Some(error);
        Ok(())
    }

    /// Adds the field's tensor to a request, if it has one.
    pub(super) fn add_to(&mut self, request: &mut ModelInferRequest, dialect: Dialect) -> Result<(), String> {
        let Self { name, described, .. } = *self;
        let mut tensor = InferInputTensor { name: name.to_owned(), ..InferInputTensor::default() };
        let contents = match &mut self.column {
            None if self.unread.is_some() => Ok(None),
            None => {
                tensor.shape = vec![self.values.len() as i64];
                json_column::untyped(&self.values, described.is_some_and(|field| field.is_lookup_key))
            }
            Some(column) => {
                column.end();
                let is_binary = described.is_some_and(|field| field.data_type == Some(DataType::Bytes));
                if dialect == Dialect::Mlflow && is_binary && !column.has_bytes {
                    tensor.parameters.insert(STRINGS_PARAMETER.to_owned(), InferParameter::TRUE);
                }
                let no_rows =
                    || located(None, name, "has no axis for rows, so a request can have only one row");
                tensor.shape = self.shape.take().or_else(|| column.shape_of_rows()).ok_or_else(no_rows)?;
                if dialect != Dialect::Message || column.data_type() != DataType::Bytes {
                    for (name, row) in first_unusual_rows(column) {
                        tensor.parameters.insert(name, row);
                    }
                }
                column.finish().map(Some)
            }
        };

        if let Some(Contents { data_type, raw, missing, packing }) =
            contents.map_err(|problem| located(None, name, problem))?
        {
            data_type.name().clone_into(&mut tensor.datatype);
            if !missing.is_empty() {
                tensor.parameters.extend([missing_parameter(&missing)]);
            }
            if !self.absent.is_empty() {
                tensor.parameters.extend([positions_parameter(ABSENT_PARAMETER, &self.absent)]);
            }
            if let Some(packing) = packing {
                tensor
                    .parameters
                    .insert(PACKED_PARAMETER.to_owned(), InferParameter::text(packing.to_parameter()));
            }
            if let Some(error) = self.unconverted.take() {
                tensor.parameters.insert(UNREAD_PARAMETER.to_owned(), InferParameter::text(error));
            }
            request.inputs.push(tensor);
            request.raw_input_contents.push(raw.into());
        }
        Ok(())
    }
}

/// Returns parameters with the first row that has a missing value, and the first that has a fraction. Only the
/// serving version knows whether its input takes such values.
fn first_unusual_rows(column: &JsonColumn<'_>) -> impl Iterator<Item = (String, InferParameter)> + use<> {
    let rows = [(NULL_PARAMETER, column.first_null_row), (FRACTION_PARAMETER, column.first_fraction_row)];
    let parameter = |row: usize| InferParameter::from(ParameterChoice::Uint64Param(row as u64));
    // Rows count from 1, and 0 means that there is no such row.
    rows.into_iter().filter(|(_, row)| *row > 0).map(move |(name, row)| (name.to_owned(), parameter(row)))
}

/// Formats an error with its row, counted from 1, and its field.
#[cold]
pub(super) fn located(row: Option<usize>, field: &str, problem: impl Display) -> String {
    let row = row.map(|row| format!("row {row}, ")).unwrap_or_default();
    format!("{row}field '{}': {problem}", shortened(field))
}
