//! Groups the values of a request by field, by rows or by columns, and makes a tensor of each field. Errors
//! name the row, counted from 1, and the field.

use std::borrow::Cow;
use std::collections::BTreeSet;

use starling_domain::models::DataType;
use starling_proto::inference::model_infer_request::InferInputTensor;
use starling_proto::inference::{InferParameter, ModelInferRequest};
use starling_resources::suggestions::did_you_mean_if_similar;
use starling_serving::context::SentDetails;
use starling_serving::request_schema::{Presence, RequestField, RequestSchema};
use starling_tensors::bytes_elements;
use starling_tensors::json_column::JsonColumn;
use starling_tensors::json_records::{Cell, Record, Records};
use starling_tensors::json_text::{Json, JsonKind};
use starling_tensors::missing::{MISSING_TEXT, UNREAD_PARAMETER, UNREAD_TYPE};
use starling_tensors::ranks::ItemId;

use super::matrix_rows::MatrixRows;
use super::sent_field::{SentField, located};
use super::{Dialect, PassThroughJson, is_same, is_single_value, originals, shortened};
use crate::RequestError;

/// Maximum number of names of fields that an error lists.
const LISTED_MAX: usize = 20;
/// Maximum number of values that the rows of a request may leave out. One empty row, `{}`, can omit thousands.
pub(super) const MISSING_VALUES_MAX: usize = 1 << 22;
/// Maximum number of rows for which memory is reserved before they are read.
const RESERVED_ROWS_MAX: usize = 1_024;

pub(super) struct JsonTable<'s, 'j> {
    schema: &'s RequestSchema,
    dialect: Dialect,
    /// One slot for each field of the schema, and then for each of its matrices (inputs with named columns).
    fields: Vec<Option<SentField<'s, 'j>>>,
    /// Number of fields that the request has.
    width: usize,
    /// Number of complete rows.
    rows: usize,
    /// Number of values that the next row has so far.
    values_in_row: usize,
    /// Whether the fields were sent separately, and `add_as_matrix` has joined them into one matrix.
    has_joined_columns: bool,
    /// Whether a name feeds the field with exactly that spelling, even if it also matches a field of the main
    /// version (normally the one with the most traffic).
    pub(super) prefers_exact_names: bool,
    /// Number of values that rows have left out.
    missing_count: usize,
}

impl<'s, 'j> JsonTable<'s, 'j> {
    pub(super) fn new(schema: &'s RequestSchema, dialect: Dialect) -> Self {
        let fields = (0..schema.fields.len() + schema.matrices.len()).map(|_| None).collect();
        Self {
            schema,
            dialect,
            fields,
            width: 0,
            rows: 0,
            values_in_row: 0,
            has_joined_columns: false,
            prefers_exact_names: false,
            missing_count: 0,
        }
    }

    /// Adds a list of rows. All are objects with fields, lists in a known order, or values for the only input.
    pub(super) fn add_rows(&mut self, rows: Json<'j>) -> Result<(), String> {
        let Some(records) = Records::new(rows) else {
            let cause = if self.schema.ranking.is_some() { ", so the request has no candidates" } else { "" };
            return Err(format!("the list has no rows{cause}"));
        };
        if let Some(order) = self.order_of(records.first) {
            return Ok(self.add_lists(&order, rows.elements())?);
        }
        if !self.is_record(records.first) {
            let index = self.only_field(records.first.kind())?;
            return rows
                .elements()
                .try_for_each(|row| self.add_value(index, row).and_then(|()| self.end_row()));
        }
        Ok(self.add_records(records)?)
    }

    /// [`Self::ordered_fields`] for a row that is a list.
    pub(super) fn order_of(&self, row: Json<'_>) -> Option<Vec<Option<usize>>> {
        if row.kind() == JsonKind::List { self.ordered_fields(|| row.elements().count()) } else { None }
    }

    /// A flat list such as `["M", 0.4]` is one row, unless each of its values can be a row of the only input.
    pub(super) fn order_of_flat_list(&self, list: Json<'_>) -> Option<Vec<Option<usize>>> {
        let is_flat =
            matches!(list.text()[1..].trim_start().as_bytes(), [first, ..] if !b"[{]".contains(first));
        if is_flat && self.schema.main.unnamed.is_none() { self.order_of(list) } else { None }
    }

    /// The fields of a row without names, if their order is known. A column that a release has dropped has no field.
    pub(super) fn ordered_fields(&self, width: impl FnOnce() -> usize) -> Option<Vec<Option<usize>>> {
        let order = self.schema.column_order(width)?;
        (!self.has_bound_input(order)).then(|| order.iter().map(|name| self.find(name)).collect())
    }

    /// Whether a lookup or an upstream model provides one of these columns, so that no request may have them all.
    fn has_bound_input(&self, columns: &[String]) -> bool {
        self.schema.has_lookups()
            && columns
                .iter()
                .filter_map(|name| self.schema.field(name)?.looked_up.as_ref())
                .any(|source| !source.is_overridable)
    }

    /// Adds rows that are lists with one value for each of `indexes`. A value without an index is left out.
    pub(super) fn add_lists(
        &mut self,
        indexes: &[Option<usize>],
        rows: impl Iterator<Item = Json<'j>>,
    ) -> Result<(), RequestError> {
        for row in rows {
            require_width(self.rows + 1, indexes.len(), row.elements().count())?;
            for (index, value) in indexes.iter().zip(row.elements()) {
                index.map_or(Ok(()), |index| self.add_value(index, value))?;
            }
            self.end_row()?;
        }
        Ok(())
    }

    /// Adds rows that are objects with fields.
    pub(super) fn add_records(&mut self, mut records: Records<'j>) -> Result<(), RequestError> {
        if self.add_as_matrix(|matrix| matrix.add_records(records.clone())).is_some() {
            return Ok(());
        }

        let mut indexes = Vec::with_capacity(self.fields.len());
        self.add_record(records.first.entries(), |index| indexes.push(index))?;

        let remaining = records.estimate_remaining().min(RESERVED_ROWS_MAX);
        if remaining > 0 {
            for column in self.fields.iter_mut().flatten().filter_map(|field| field.column.as_mut()) {
                column.reserve_rows(remaining + remaining / 8);
            }
        }

        while let Some(record) = records.next_record().map_err(|error| error.to_string())? {
            match record {
                Record::Repeated(cells) => {
                    for (index, cell) in indexes.iter().zip(cells) {
                        self.add_value(*index, *cell)?;
                    }
                    self.end_row()?;
                }
                Record::Other(row) if row.kind() == JsonKind::Object => {
                    self.add_record(row.entries(), |_| {})?
                }
                Record::Other(row) => {
                    let kind = row.kind().describe();
                    return Err(
                        format!("row {}: expected an object like row 1, got {kind}", self.rows + 1).into()
                    );
                }
            }
        }
        Ok(())
    }

    /// Adds the only row of a request, which is the value of one input.
    pub(super) fn add_vector(&mut self, input: &str, vector: Json<'j>) -> Result<(), RequestError> {
        self.add_value(self.index_of(input, None)?, vector)?;
        Ok(self.end_row()?)
    }

    /// Adds the only row of a request.
    pub(super) fn add_only_row(&mut self, entries: Vec<(Cow<'j, str>, Json<'j>)>) -> Result<(), String> {
        match self.add_as_matrix(|matrix| matrix.add_row(entries.iter().cloned(), |_, _| {})) {
            Some(()) => Ok(()),
            None => self.add_record(entries.into_iter(), |_| {}),
        }
    }

    /// Adds a Kafka message as the only row. Each value has the index of its field, and a flag for whether it is
    /// left out if it does not fit.
    pub(super) fn add_message(
        &mut self,
        values: impl Iterator<Item = (usize, Json<'j>, bool)>,
    ) -> Result<(), String> {
        for (index, value, may_leave_out) in values {
            match self.add_value(index, value) {
                Err(_) if may_leave_out => {
                    self.fields[index] = None;
                    self.width -= 1;
                }
                added => added?,
            }
        }
        self.end_row()
    }

    /// Fast path that writes the fields of each row straight into the model's matrix input. Returns `None` and changes
    /// nothing if the rows need the general path.
    fn add_as_matrix(&mut self, add: impl FnOnce(&mut MatrixRows<'s, 'j>) -> Option<()>) -> Option<()> {
        let mut matrix = MatrixRows::new(self.schema, self.dialect)?;
        add(&mut matrix)?;
        let width = self.schema.fields.len();
        let field = self.field_at(width);
        field.column = Some(matrix.column);
        field.shape = Some(vec![matrix.rows as i64, width as i64]);
        self.rows = matrix.rows;
        self.has_joined_columns = true;
        Some(())
    }

    /// `on_field` gets the index of each entry's field.
    fn add_record(
        &mut self,
        mut entries: impl Iterator<Item = (Cow<'j, str>, Json<'j>)>,
        mut on_field: impl FnMut(usize),
    ) -> Result<(), String> {
        let mut next = 0;
        while let Some((name, value)) = entries.next() {
            // Callers usually send the fields in the order of the signature.
            let index = match self.schema.fields.get(next) {
                Some(field) if is_same(&field.name, &name) && next < self.schema.main.field_count => next,
                _ => self.index_among(&name, Some(self.rows + 1), entries.by_ref().map(|(name, _)| name))?,
            };
            self.add_value(index, value)?;
            on_field(index);
            next = index + 1;
        }
        self.end_row()
    }

    /// Adds rows that are lists with one value for each of `names`.
    pub(super) fn add_split_rows(&mut self, names: Json<'j>, rows: Json<'j>) -> Result<(), String> {
        let mut indexes = Vec::new();
        let mut is_named = vec![false; self.fields.len()];
        for name in names.elements() {
            let name = name.as_str().ok_or("'columns' must be a list of strings")?;
            let index = self.index_among(&name, None, names.elements().filter_map(|name| name.as_str()))?;
            if std::mem::replace(&mut is_named[index], true) {
                return Err(located(None, &name, "is in 'columns' twice"));
            }
            indexes.push(index);
        }

        for row in rows.elements() {
            let number = self.rows + 1;
            let wanted = indexes.len();

            // As in pandas, the rows of one column need not be lists.
            let mut values = row.elements().chain((wanted == 1 && is_single_value(row)).then_some(row));
            for index in &indexes {
                let missing = || {
                    let problem =
                        format!("is missing; the row must be a list of {wanted} values, as 'columns' is");
                    located(Some(number), self.name_at(*index), problem)
                };
                let value = values.next().ok_or_else(missing)?;
                self.add_value(*index, value)?;
            }

            if values.next().is_some() {
                return Err(format!("row {number}: has more values than the {wanted} of 'columns'"));
            }

            self.end_row()?;
        }

        if self.rows == 0 { Err("'data' has no rows".to_owned()) } else { Ok(()) }
    }

    /// Adds an object with a whole tensor for each field, or the tensor of the only input.
    pub(super) fn add_columns(&mut self, columns: Json<'j>) -> Result<(), String> {
        let is_empty = |(name, value): (Cow<'_, str>, Json<'_>)| {
            self.lists_items(&name, value) && value.elements().next().is_none()
        };
        if let Some(ranking) = self.schema.ranking.as_ref()
            && columns.entries().any(is_empty)
        {
            return Err(ranking.no_candidates());
        }

        if self.is_record(columns) {
            for (name, tensor) in columns.entries() {
                let index = self.index_among(&name, None, columns.entries().map(|(name, _)| name))?;
                self.add_tensor(index, tensor)?;
            }
        } else {
            self.add_tensor(self.only_field(columns.kind())?, columns)?;
        }

        let lengths =
            || self.sent().filter_map(|field| Some((*field.shape.as_ref()?.first()? as usize, field.name)));
        let (rows, longest) = lengths().max().unwrap_or((1, ""));
        if self.dialect != Dialect::CommandLine {
            // A single value may belong to all rows, such as the query of a reranker.
            let short =
                lengths().find(|(length, _)| self.schema.batchable && *length != rows && *length != 1);
            if let Some((length, name)) = short {
                return Err(located(
                    Some(length + 1),
                    name,
                    format!("is missing; '{longest}' has {rows} rows"),
                ));
            }
        }

        self.rows = rows;
        self.check_required(None)
    }

    /// Whether this entry of an object is the list of items that the model should rank. Each item is one row.
    pub(super) fn lists_items(&self, name: &str, value: Json<'_>) -> bool {
        let is_items = |items: &str| self.find(name).is_some_and(|index| self.name_at(index) == items);
        self.schema
            .ranking
            .as_ref()
            .is_some_and(|ranking| value.kind() == JsonKind::List && is_items(&ranking.items))
    }

    /// Whether the value is an object with fields, and not a binary value, which is written as `{"b64": …}`.
    pub(super) fn is_record(&self, value: Json<'_>) -> bool {
        let is_bytes =
            || value.entries().next().is_some_and(|(key, _)| key == "b64" && !self.schema.main_knows(&key));
        value.kind() == JsonKind::Object && !is_bytes()
    }

    /// Facts about the original request that the tensors do not preserve.
    pub(super) fn as_sent(&self) -> SentDetails {
        let ids = self.sent().find(|field| field.described.is_some_and(|it| it.is_item_id));
        let texts = |field: &SentField<'_, '_>| {
            let mut raw = Vec::new();
            for value in &field.values {
                bytes_elements::push(&mut raw, ItemId::from_json(*value).text().unwrap_or(MISSING_TEXT));
            }
            raw.into()
        };
        SentDetails {
            has_joined_columns: self.has_joined_columns,
            item_ids: ids.map(texts),
            ..SentDetails::default()
        }
    }

    /// Adds the tensors to a request. Returns the number of rows, and the pass-through fields.
    pub(super) fn finish(
        mut self,
        request: &mut ModelInferRequest,
    ) -> Result<(usize, Vec<PassThroughJson>), String> {
        self.check_required(Some(1))?;
        request.inputs.reserve_exact(self.width);
        request.raw_input_contents.reserve_exact(self.width);
        let mut kept = Vec::new();
        let mut sent = Vec::new();
        for field in self.fields.iter_mut().flatten() {
            if let Err(error) = field.add_to(request, self.dialect) {
                field.fail(error)?;
            }
            if let Some(error) = field.unread.take() {
                request.inputs.push(InferInputTensor {
                    name: field.name.to_owned(),
                    datatype: UNREAD_TYPE.to_owned(),
                    shape: vec![self.rows as i64],
                    parameters: [(UNREAD_PARAMETER.to_owned(), InferParameter::text(error))].into(),
                    contents: None,
                });
                request.raw_input_contents.push(Default::default());
            }
            if field.described.is_some_and(|field| field.is_kept) {
                kept.extend(PassThroughJson::new(field.name, &field.values));
            }
            field.move_originals(&mut sent);
        }
        originals::add_to(request, self.schema, self.rows, sent)?;
        Ok((self.rows, kept))
    }

    fn sent(&self) -> impl Iterator<Item = &SentField<'s, 'j>> {
        self.fields.iter().flatten()
    }

    #[inline(always)]
    pub(super) fn add_value(&mut self, index: usize, value: impl Into<Cell<'j>>) -> Result<(), String> {
        let cell = value.into();
        let row = self.rows + 1;
        if self.field_at(index).rows < self.rows {
            self.fill_missing(index)?;
        }
        let field = self.field_at(index);
        let name = field.name;
        if field.rows >= row {
            return Err(located(Some(row), name, "is in the row twice"));
        }
        if let Err(problem) = field.push_row(cell) {
            field.fail(located(Some(row), name, problem))?;
        }
        self.values_in_row += 1;
        Ok(())
    }

    pub(super) fn end_row(&mut self) -> Result<(), String> {
        self.rows += 1;
        if std::mem::take(&mut self.values_in_row) != self.width {
            for index in 0..self.fields.len() {
                if self.fields[index].is_some() {
                    self.fill_missing(index)?;
                }
            }
        }
        Ok(())
    }

    /// Gives a field a missing value in each complete row that has left it out.
    fn fill_missing(&mut self, index: usize) -> Result<(), String> {
        let rows = self.rows;
        self.missing_count += rows.saturating_sub(self.field_at(index).rows);
        if self.missing_count > MISSING_VALUES_MAX {
            return Err(format!("the rows leave out more than {MISSING_VALUES_MAX} values; send fewer rows"));
        }
        let field = self.field_at(index);
        while field.rows < rows {
            if !field.push_gap() {
                let problem = "is missing; a field with several values must be in all rows or in none";
                field.fail(located(Some(field.rows), field.name, problem))?;
            }
        }
        Ok(())
    }

    /// Whether the object is a data frame as KServe's clients send it, such as `{"age": [41, 35]}` or
    /// `{"age": {"0": 41, "1": 35}}`. Each field must take a single value per row.
    pub(super) fn is_frame(&self, object: Json<'j>) -> bool {
        let is_column = |(name, column): (Cow<'_, str>, Json<'_>)| {
            let is_single = |field: &RequestField| matches!(field.shape[..], [-1] | [-1, 1]);
            let has_rows = match column.kind() {
                JsonKind::List => {
                    column.elements().next().is_some_and(|first| first.kind() != JsonKind::List)
                }
                _ => column.entries().next().is_some_and(|(row, _)| row.parse::<i64>().is_ok()),
            };
            has_rows
                && self.find(&name).and_then(|index| self.schema.fields.get(index)).is_some_and(is_single)
        };
        self.dialect == Dialect::Predict
            && object.entries().next().is_some()
            && object.entries().all(is_column)
    }

    /// Adds the rows of an object for which `is_frame` is true.
    pub(super) fn add_frame(&mut self, frame: Json<'j>) -> Result<(), String> {
        let mut columns = Vec::new();
        for (name, column) in frame.entries().take(self.fields.len() + 1) {
            // A column is either a list, whose cells have no row label, or an object whose keys are the row labels.
            let listed = column.elements().map(|value| (None, value));
            let cells = listed.chain(column.entries().map(|(row, value)| (Some(row), value)));
            columns.push((self.index_among(&name, None, frame.entries().map(|(name, _)| name))?, cells));
        }
        loop {
            let mut cells: Vec<_> = columns.iter_mut().map(|(index, cells)| (*index, cells.next())).collect();
            if cells.iter().all(|(_, cell)| cell.is_none()) {
                return Ok(());
            }
            let row_label = cells.iter().find_map(|(_, cell)| cell.as_ref()?.0.clone());
            for (index, cell) in &mut cells {
                let Some((_, value)) =
                    cell.take().filter(|(cell_label, _)| cell_label.is_none() || *cell_label == row_label)
                else {
                    let problem =
                        "is missing; all fields of a table must have the same rows, in the same order";
                    return Err(located(Some(self.rows + 1), self.name_at(*index), problem));
                };
                self.add_value(*index, value)?;
            }
            self.end_row()?;
        }
    }

    fn add_tensor(&mut self, index: usize, tensor: Json<'j>) -> Result<(), String> {
        let name = self.name_at(index);
        let field = self.field_at(index);
        if field.shape.is_some() {
            return Err(located(None, name, "is in the object twice"));
        }
        let is_list = tensor.kind() == JsonKind::List;
        for element in tensor.elements().chain((!is_list).then_some(tensor)) {
            let row =
                field.column.as_ref().is_none_or(|column| column.is_row(element)).then_some(field.rows + 1);
            if let Err(problem) = field.push(element, JsonColumn::push_slice) {
                field.fail(located(row, name, problem))?;
            }
        }
        let shape = match field.column.as_ref().map(|column| column.shape_of_tensor(is_list)) {
            Some(Ok(shape)) => shape,
            Some(Err(problem)) => {
                field.fail(located(None, name, problem))?;
                vec![field.rows as i64]
            }
            None => vec![field.rows as i64],
        };
        field.shape = Some(shape);
        Ok(())
    }

    fn check_required(&self, row: Option<usize>) -> Result<(), String> {
        // The command line may add the missing inputs later, from image files.
        if self.dialect == Dialect::CommandLine {
            return Ok(());
        }
        let sent =
            self.schema.matrices.iter().filter(|matrix| self.sent().any(|it| it.name == matrix.input.name));
        let sent_matrices: Vec<_> = sent.map(|matrix| matrix.column_finder()).collect();
        let is_in_matrix = |name: &str| sent_matrices.iter().any(|columns| columns.contains(name));
        // A version without column names explains itself why it does not take them.
        let is_sent_as_columns = |name: &str| {
            let mut matrices = self.schema.matrices.iter().filter(|matrix| matrix.input.name == name);
            matrices.any(|matrix| self.sent().any(|it| matrix.has_column(it.name)))
        };
        let missing = self.schema.fields.iter().zip(&self.fields).find(|(field, sent)| {
            let is_required = field.presence == Presence::Required;
            sent.is_none() && is_required && !is_in_matrix(&field.name) && !is_sent_as_columns(&field.name)
        });
        missing.map_or(Ok(()), |(field, _)| Err(located(row, &field.name, "is missing")))
    }

    fn name_at(&self, index: usize) -> &'s str {
        name_in(self.schema, index)
    }

    #[inline(always)]
    pub(super) fn field_at(&mut self, index: usize) -> &mut SentField<'s, 'j> {
        let schema = self.schema;
        let dialect = self.dialect;
        let width = &mut self.width;
        self.fields[index].get_or_insert_with(|| {
            *width += 1;
            Self::new_field(schema, dialect, index)
        })
    }

    #[inline(never)]
    fn new_field(schema: &'s RequestSchema, dialect: Dialect, index: usize) -> SentField<'s, 'j> {
        let name = name_in(schema, index);
        let is_lenient = dialect == Dialect::CommandLine;
        let described = schema.fields.get(index);
        let column =
            type_in(schema, index).map(|(data_type, shape)| JsonColumn::new(data_type, shape, is_lenient));
        let takes_sent = schema.takes_sent
            && (!schema.has_lookups() || described.is_some_and(|field| field.is_for_upstream));
        SentField::new(name, described, column, takes_sent)
    }

    pub(super) fn index_of(&self, name: &str, row: Option<usize>) -> Result<usize, String> {
        self.find(name).ok_or_else(|| located(row, name, self.no_such_field(name)))
    }

    /// Like `index_of`, but the error also names a required field that is neither in this row nor among `others`. The
    /// caller may have renamed it.
    fn index_among(
        &self,
        name: &str,
        row: Option<usize>,
        others: impl Iterator<Item = Cow<'j, str>>,
    ) -> Result<usize, String> {
        self.index_of(name, row).map_err(|problem| {
            let later = BTreeSet::from_iter(others.filter_map(|name| self.find(&name)));
            let is_sent = |index: usize| {
                later.contains(&index) || self.fields[index].as_ref().is_some_and(|it| it.rows > self.rows)
            };
            let mut unsent = self.schema.fields.iter().enumerate().filter(|(index, _)| !is_sent(*index));
            match unsent.find(|(_, field)| field.presence == Presence::Required) {
                Some((_, field))
                    if !problem.contains(&format!("'{}'", field.name)) && !problem.ends_with('?') =>
                {
                    format!("{problem}; field '{}' is missing", field.name)
                }
                _ => problem,
            }
        })
    }

    /// Returns the index in `fields` for a name from the request, which may be spelled differently.
    pub(super) fn find(&self, name: &str) -> Option<usize> {
        let RequestSchema { fields, matrices, .. } = self.schema;
        let matrix_index =
            || Some(fields.len() + matrices.iter().position(|matrix| matrix.input.name == name)?);
        let is_main_matrix = self.schema.main.matrix.as_ref().is_some_and(|matrix| matrix.name == name);
        let exact = if is_main_matrix { None } else { self.schema.position(name) };
        match exact {
            Some(_) if self.prefers_exact_names => exact,
            Some(_) => self.schema.resolve_name(name),
            None => matrix_index().or_else(|| self.schema.resolve_name(name)),
        }
    }

    /// Finds the field for values that come without a name. The order of several inputs is never guessed.
    pub(super) fn only_field(&self, kind: JsonKind) -> Result<usize, String> {
        let fields = &self.schema.fields;
        let main = &self.schema.main;
        let is_list = kind == JsonKind::List;
        let matrix = if is_list { main.matrix.as_ref().map(|matrix| &matrix.name) } else { None };
        let named_matrix = self.schema.matrices.iter().find(|it| Some(&it.input.name) == matrix);
        // No order fits a width of 0, so this gives only the order of separate inputs.
        let columns = named_matrix.map(|it| it.columns.as_slice()).or_else(|| self.schema.column_order(|| 0));
        if is_list && columns.is_some_and(|columns| self.has_bound_input(columns)) {
            return Err(format!(
                "row 1: a lookup or an upstream model provides some of the model's columns; send the other fields by name ({})",
                self.names()
            ));
        }
        if let Some(name) = matrix.or(main.unnamed.as_ref()) {
            return self.index_of(name, None);
        }
        let needed = only((0..fields.len()).filter(|index| fields[*index].presence != Presence::Optional));
        let first_matrix = (is_list && !self.schema.matrices.is_empty()).then_some(fields.len());
        needed
            .or(first_matrix)
            .or_else(|| only((0..fields.len()).filter(|index| fields[*index].is_input())))
            .ok_or_else(|| {
                let advice = if is_list { self.order_advice() } else { String::new() };
                format!(
                    "row 1: expected an object with the model's fields ({}), got {}{advice}",
                    self.names(),
                    kind.describe()
                )
            })
    }

    /// Explains how to state the order of the inputs. Empty if that would not make a row without names valid.
    pub(super) fn order_advice(&self) -> String {
        let inputs = self.schema.fields.iter().take(self.schema.main.field_count);
        let inputs = inputs.filter(|field| field.presence != Presence::Optional);
        let is_column = |field: &RequestField| matches!(field.shape[..], [-1 | 1] | [-1 | 1, 1]);
        if !inputs.clone().all(is_column) || self.dialect == Dialect::CommandLine || self.schema.has_lookups()
        {
            return String::new();
        }
        let names = listed(inputs, ",");
        format!("; for rows without names, release the model with `--columns '{names}'`, in your order")
    }

    fn no_such_field(&self, name: &str) -> String {
        let mut inputs = self.schema.fields.iter().filter(|field| field.is_input());
        let hint = match (inputs.next(), inputs.next()) {
            (Some(matrix), None) if matches!(matrix.shape[..], [_, width] if width > 1) => format!(
                "; '{}' takes each row as a list of {} values, and a push with --columns gives them names",
                matrix.name, matrix.shape[1]
            ),
            _ => did_you_mean_if_similar(
                shortened(name),
                self.schema.fields.iter().map(|field| field.name.as_str()),
            )
            .unwrap_or_else(|| {
                "; to send a field that is no input, list it under `passThrough` in the model's manifest"
                    .to_owned()
            }),
        };
        format!("the model has no such field; it has {}{hint}", self.names())
    }

    pub(super) fn names(&self) -> String {
        listed(self.schema.fields.iter().filter(|field| field.is_in_examples()), ", ")
    }
}

pub(super) fn require_width(row: usize, expected: usize, width: usize) -> Result<(), RequestError> {
    let error = || format!("row {row}: expected {expected} values, got {width}").into();
    if width == expected { Ok(()) } else { Err(error()) }
}

fn listed<'f>(fields: impl Iterator<Item = &'f RequestField>, separator: &str) -> String {
    let mut names: Vec<&str> = fields.map(|field| field.name.as_str()).take(LISTED_MAX + 1).collect();
    if let Some(beyond) = names.get_mut(LISTED_MAX) {
        *beyond = "…";
    }
    if names.is_empty() { "none".to_owned() } else { names.join(separator) }
}

fn only(mut indexes: impl Iterator<Item = usize>) -> Option<usize> {
    let first = indexes.next()?;
    indexes.next().is_none().then_some(first)
}

/// The name of the field or matrix at `index`. The matrices are numbered after the schema's fields.
pub(super) fn name_in(schema: &RequestSchema, index: usize) -> &str {
    match schema.fields.get(index) {
        Some(field) => &field.name,
        None => &schema.matrices[index - schema.fields.len()].input.name,
    }
}

/// The type and shape at `index`, numbered as in [`name_in`]; `None` if no version takes it.
pub(super) fn type_in(schema: &RequestSchema, index: usize) -> Option<(DataType, &[i64])> {
    if let Some(field) = schema.fields.get(index) {
        return Some((field.data_type?, &field.shape));
    }
    let listed = &schema.matrices[index - schema.fields.len()].input;
    let main_matrix = schema.main.matrix.as_ref().filter(|matrix| matrix.name == listed.name);
    let matrix = main_matrix.unwrap_or(listed);
    // If versions differ in their columns, the serving version checks the width.
    let has_known_shape =
        main_matrix.is_some() || schema.matrices.iter().all(|other| other.input.shape == matrix.shape);
    Some((matrix.data_type, if has_known_shape { &matrix.shape } else { &[-1, -1] }))
}
