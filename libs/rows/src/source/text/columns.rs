//! The columns of text files, with their SQL types and traits, and how a plan stores them.
//! A plan divides a batch run into parts for the nodes. Traits are facts that decide whether a column may feed a model.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use datafusion::arrow::datatypes::{DataType, Field, FieldRef, Schema, SchemaRef};

use crate::column::ColumnTraits;
use crate::number_format::DecimalMark;
use crate::source::csv::agreed_mark;
use crate::source::json::exact_numbers;
use crate::typing::ColumnType;

/// Key in the schema's metadata for the decimal mark. It is set if the files' numbers prove exactly one mark.
const MARK: &str = "decimal_mark";
const COMMA: &str = "comma";
const POINT: &str = "point";
/// Metadata key that is set if the table also offers each value as its original text. Plans made by earlier
/// releases lack the key and are read without those texts, so that a resumed part numbers its rows as before.
const HAS_TEXTS: &str = "has_texts";
/// Metadata key that is set if every key in the JSON files has a column.
const HAS_ALL_KEYS: &str = "has_all_keys";
/// Metadata key that is set if at least one of the files is a workbook.
const HAS_WORKBOOK: &str = "has_workbook";

#[derive(Debug, Clone, PartialEq)]
pub(in crate::source) struct TextColumn {
    pub name: String,
    pub kind: ColumnType,
    /// The type of a column of lists or objects.
    pub nested: Option<DataType>,
    /// False for an empty column, whose type is unknown.
    pub has_values: bool,
    pub traits: ColumnTraits,
}

/// The columns of one or more files, and their decimal mark.
pub(in crate::source) struct TextColumns {
    pub columns: Vec<TextColumn>,
    /// The decimal marks seen in unambiguous values, such as `1,5` but not `1,500`.
    pub marks: BTreeSet<DecimalMark>,
    /// The files were searched for keys to their ends, so the reader need not look for further ones.
    pub has_all_keys: bool,
    /// The SQL table over the files has hidden columns with the original text of the values.
    pub has_texts: bool,
    pub has_workbook: bool,
}

impl TextColumn {
    /// Reads the column from the schema of a plan.
    fn new(field: &FieldRef) -> Self {
        let (kind, nested) = match field.data_type() {
            DataType::Boolean => (ColumnType::Boolean, None),
            DataType::Int64 => (ColumnType::Integer, None),
            DataType::Float64 => (ColumnType::Number, None),
            DataType::Utf8 => (ColumnType::Text, None),
            nested => (ColumnType::Text, Some(nested.clone())),
        };
        Self { name: field.name().clone(), kind, nested, has_values: true, traits: ColumnTraits::new(field) }
    }

    /// Merges the same column of another file into this one. Among the traits, `absent_in` names a file that lacks
    /// the column, `odd_value` is a string in a column that may be numeric, and `unclear_value` is a number such as
    /// `1,500` whose decimal mark is unknown.
    fn join(&mut self, other: Self) {
        if !self.has_values || !other.has_values {
            let absent_in = self.traits.absent_in.take();
            if !self.has_values {
                *self = other;
            }
            self.traits.absent_in = absent_in;
            return;
        }
        let kind = self.kind.wide_enough_for(other.kind);
        // If one file has numbers and another has strings, the column may be either. An `odd_value` marks that doubt,
        // with the word "text" as a placeholder if neither file has recorded an example.
        let texts = [&*self, &other].into_iter().filter(|one| one.kind == ColumnType::Text);
        let is_certainly_text =
            self.kind == other.kind && texts.clone().any(|one| one.traits.odd_value.is_none());
        let odd = texts.map(|one| one.traits.odd_value.clone().unwrap_or_else(|| "text".to_owned())).next();
        self.traits.odd_value = if kind == ColumnType::Text && !is_certainly_text { odd } else { None };
        self.traits.unclear_value = self.traits.unclear_value.take().or(other.traits.unclear_value);
        self.traits.has_long_numbers |= other.traits.has_long_numbers;
        self.kind = kind;
        if let (Some(own), Some(other)) = (&mut self.nested, &other.nested) {
            *own = joined_type(own, other);
        }
    }
}

/// A type for the values in the lists or objects of two files. Single values of different types are read as text.
fn joined_type(one: &DataType, other: &DataType) -> DataType {
    match (one, other) {
        (DataType::Null, known) | (known, DataType::Null) => known.clone(),
        (DataType::List(one), DataType::List(other)) => {
            DataType::new_list(joined_type(one.data_type(), other.data_type()), true)
        }
        (DataType::Struct(one), DataType::Struct(other)) => {
            let joined = one.iter().map(|own| {
                let others = other.find(own.name()).map_or(&DataType::Null, |(_, it)| it.data_type());
                Arc::new(Field::new(own.name(), joined_type(own.data_type(), others), true))
            });
            DataType::Struct(
                joined.chain(other.iter().filter(|it| one.find(it.name()).is_none()).cloned()).collect(),
            )
        }
        _ if one == other || one.is_nested() || other.is_nested() => one.clone(),
        _ => DataType::Utf8,
    }
}

/// Gives a type to the parts of lists and objects that had no values. Text can hold any that appear later.
fn without_nulls(data_type: &DataType) -> DataType {
    let field = |field: &FieldRef| Arc::new(Field::new(field.name(), without_nulls(field.data_type()), true));
    match data_type {
        DataType::Null => DataType::Utf8,
        DataType::List(item) => DataType::List(field(item)),
        DataType::Struct(fields) => DataType::Struct(fields.iter().map(field).collect()),
        other => other.clone(),
    }
}

impl TextColumns {
    /// Merges the columns of several files. Each type is wide enough for all of them.
    pub(in crate::source) fn joined(files: Vec<(String, Self)>) -> Self {
        let marks: BTreeSet<DecimalMark> =
            files.iter().flat_map(|(_, file_columns)| &file_columns.marks).copied().collect();
        let mut has_all_keys = files.iter().all(|(_, file_columns)| file_columns.has_all_keys);
        let has_workbook = files.iter().any(|(_, file_columns)| file_columns.has_workbook);

        let names = files.iter().map(|(file, _)| file.clone()).collect::<Vec<_>>();
        let mut columns: Vec<TextColumn> = Vec::new();
        for (number, (file, file_columns)) in files.into_iter().enumerate() {
            let mut indexes: HashMap<String, usize> =
                columns.iter().enumerate().map(|(index, column)| (column.name.clone(), index)).collect();
            for mut column in file_columns.columns {
                // A file that shows no decimal mark uses the mark of the other files.
                if file_columns.marks.is_empty() && agreed_mark(&marks).is_some() {
                    column.traits.unclear_value = None;
                }
                match indexes.remove(&column.name) {
                    Some(index) => {
                        // A column of JSON objects may miss keys if the files disagree on its type.
                        has_all_keys &= columns[index].nested == column.nested;
                        columns[index].join(column);
                    }
                    None => {
                        column.traits.absent_in = if number > 0 { names.first().cloned() } else { None };
                        columns.push(column);
                    }
                }
            }

            // The columns that remain in `indexes` are missing from this file.
            for index in indexes.into_values() {
                columns[index].traits.absent_in.get_or_insert_with(|| file.clone());
            }
        }

        Self { columns, marks, has_all_keys, has_texts: true, has_workbook }
    }

    /// Schema for a plan. Columns named in `texts`, in lower case, become text.
    pub(in crate::source) fn into_schema(mut self, texts: &[String]) -> SchemaRef {
        for column in self.columns.iter_mut().filter(|column| texts.contains(&column.name.to_lowercase())) {
            column.kind = ColumnType::Text;
            column.nested = column.nested.as_ref().map(exact_numbers::as_text);
            column.traits.odd_value = None;
            column.traits.unclear_value = None;
            column.traits.has_long_numbers = false;
        }
        let field = |column: TextColumn| {
            let data_type = column.nested.as_ref().map_or_else(|| column.kind.arrow(), without_nulls);
            column.traits.attach_to(&Field::new(column.name, data_type, true))
        };
        let mut metadata = HashMap::from([(HAS_TEXTS.to_owned(), String::new())]);
        if let Some(mark) = agreed_mark(&self.marks) {
            let name = if mark == DecimalMark::Comma { COMMA } else { POINT };
            metadata.insert(MARK.to_owned(), name.to_owned());
        }
        if self.has_all_keys {
            metadata.insert(HAS_ALL_KEYS.to_owned(), String::new());
        }
        if self.has_workbook {
            metadata.insert(HAS_WORKBOOK.to_owned(), String::new());
        }
        let fields: Vec<Field> = self.columns.into_iter().map(field).collect();
        Arc::new(Schema::new_with_metadata(fields, metadata))
    }

    pub(in crate::source) fn new(schema: &SchemaRef) -> Self {
        let mark = match schema.metadata().get(MARK).map(String::as_str) {
            Some(COMMA) => Some(DecimalMark::Comma),
            Some(POINT) => Some(DecimalMark::Point),
            _ => None,
        };
        let has_texts = schema.metadata().contains_key(HAS_TEXTS);
        let has_all_keys = schema.metadata().contains_key(HAS_ALL_KEYS);
        let has_workbook = schema.metadata().contains_key(HAS_WORKBOOK);
        let columns = schema.fields().iter().map(TextColumn::new).collect();
        Self { columns, marks: mark.into_iter().collect(), has_all_keys, has_texts, has_workbook }
    }
}
