//! Fast path for a model whose fields are the named columns of one matrix of floats: one tensor costs much
//! less than one for each column. `None` means that the rows need the general path, which also describes
//! their errors.

use starling_domain::models::DataType;
use starling_serving::request_schema::{RequestField, RequestSchema};
use starling_tensors::json_column::JsonColumn;
use starling_tensors::json_records::{Record, Records};
use starling_tensors::json_text::{Json, JsonKind};

use super::{Dialect, Entry, is_same};

pub(super) struct MatrixRows<'s, 'j> {
    schema: &'s RequestSchema,
    pub column: JsonColumn<'s>,
    pub rows: usize,
    /// The values of the current row, in the order of the columns.
    values: Vec<Option<Json<'j>>>,
}

impl<'s, 'j> MatrixRows<'s, 'j> {
    pub(super) fn new(schema: &'s RequestSchema, dialect: Dialect) -> Option<Self> {
        let [matrix] = &schema.matrices[..] else { return None };
        let data_type = matrix.input.data_type;
        let is_column = |(field, column): (&RequestField, &String)| {
            field.name == *column && field.data_type == Some(data_type)
        };
        let applies = dialect != Dialect::CommandLine
            && schema.is_plain()
            && matches!(data_type, DataType::Fp32 | DataType::Fp64)
            && schema.fields.len() == matrix.columns.len()
            && schema.fields.iter().zip(&matrix.columns).all(is_column);
        applies.then(|| Self {
            schema,
            column: JsonColumn::new(data_type, &matrix.input.shape, false),
            rows: 0,
            values: vec![None; matrix.columns.len()],
        })
    }

    /// Adds rows that are objects. A `Repeated` record has the keys of the first one, in the same order.
    pub(super) fn add_records(&mut self, mut records: Records<'j>) -> Option<()> {
        let mut positions = vec![0; self.values.len()];
        self.add_row(records.first.entries(), |column, position| positions[column] = position)?;
        while let Some(record) = records.next_record().ok()? {
            match record {
                Record::Repeated(cells) => {
                    for position in &positions {
                        self.column.push_slice(cells[*position]).ok()?;
                    }
                    self.rows += 1;
                }
                Record::Other(row) => self.add_row(row.entries(), |_, _| {})?,
            }
        }
        Some(())
    }

    /// `on_column` gets the index of each column, with its position in the row.
    pub(super) fn add_row(
        &mut self,
        entries: impl Iterator<Item = Entry<'j>>,
        mut on_column: impl FnMut(usize, usize),
    ) -> Option<()> {
        for (position, (name, value)) in entries.enumerate() {
            let is_in_order =
                self.schema.fields.get(position).is_some_and(|field| is_same(&field.name, &name));
            let column = if is_in_order { position } else { self.schema.position(&name)? };
            if value.kind() == JsonKind::List || self.values[column].replace(value).is_some() {
                return None;
            }
            on_column(column, position);
        }
        self.rows += 1;
        self.values.iter_mut().try_for_each(|value| self.column.push_slice(value.take()?).ok())
    }
}
