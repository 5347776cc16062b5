//! Facts about a column besides its name and type. They are stored with the Arrow field, and so in the plan
//! of a job too.

use std::collections::HashMap;

use datafusion::arrow::datatypes::{DataType, Field, FieldRef, Metadata};
use starling_tensors::categories::{Cells, OF_WORKBOOK};

use crate::typing::ColumnType;

const ODD_VALUE: &str = "odd_value";
const UNCLEAR_VALUE: &str = "unclear_value";
const ABSENT_IN: &str = "absent_in";
const LONG_NUMBERS: &str = "long_numbers";
const WRITTEN_AS: &str = "written_as";
const JSON_TEXTS: &str = "json_texts";
const CELLS: &str = "cells";
const ONLY_DECLARED: &str = "only_declared";
const IMAGE_FILES: &str = "image_files";
const TEXT_FORM: &str = "text_form";

/// Facts that decide whether a column may feed an input.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ColumnTraits {
    /// A value that is not a number, in a column that may hold numbers. Empty if the column has no values.
    pub odd_value: Option<String>,
    /// A number that can be read in two ways, such as `12.500`, if nothing in the files shows which is
    /// correct.
    pub unclear_value: Option<String>,
    /// The first file that does not have the column.
    pub absent_in: Option<String>,
    /// Whether a number has more digits than a float holds.
    pub has_long_numbers: bool,
}

impl ColumnTraits {
    pub(crate) fn new(field: &Field) -> Self {
        let get = |key: &str| field.metadata().get(key).cloned();
        Self {
            odd_value: get(ODD_VALUE),
            unclear_value: get(UNCLEAR_VALUE),
            absent_in: get(ABSENT_IN),
            has_long_numbers: get(LONG_NUMBERS).is_some(),
        }
    }

    pub(crate) fn attach_to(self, field: &Field) -> Field {
        let all = [
            (ODD_VALUE, self.odd_value),
            (UNCLEAR_VALUE, self.unclear_value),
            (ABSENT_IN, self.absent_in),
            (LONG_NUMBERS, self.has_long_numbers.then(String::new)),
        ];
        let known = all.into_iter().filter_map(|(key, value)| Some((key.to_owned(), value?)));
        let metadata = field.metadata().clone().into_iter().chain(known);
        field.clone().with_metadata(metadata.collect::<Metadata>())
    }

    /// Removes the traits from the field: they describe the files that were read, not the output.
    pub(crate) fn detach_from(field: &Field) -> Field {
        let mut metadata = field.metadata().clone();
        metadata.retain(|key, _| {
            ![ODD_VALUE, UNCLEAR_VALUE, ABSENT_IN, LONG_NUMBERS, ONLY_DECLARED, JSON_TEXTS, TEXT_FORM]
                .contains(&key.as_str())
        });
        field.clone().with_metadata(metadata)
    }
}

/// A column that keeps values of the type `kind` as text, spelled exactly as in the file.
pub(crate) fn written(name: &str, kind: ColumnType) -> Field {
    let metadata = HashMap::from([(WRITTEN_AS.to_owned(), kind.name().to_owned())]);
    Field::new(name, DataType::Utf8, true).with_metadata(metadata)
}

/// Marks the strings of a model's output as JSON texts; see [`crate::model::Tensor::is_json`].
pub(crate) fn as_json_texts(mut field: Field) -> Field {
    field.metadata_mut().insert(JSON_TEXTS.to_owned(), String::new());
    field
}

pub(crate) fn has_json_texts(field: &Field) -> bool {
    field.metadata().contains_key(JSON_TEXTS)
}

/// Removes that mark, for formats that would store it with the column.
pub(crate) fn without_json_mark(field: &Field) -> Field {
    let mut field = field.clone();
    field.metadata_mut().remove(JSON_TEXTS);
    field
}

/// Marks the strings of a column as cells of a CSV file or a workbook.
pub(crate) fn as_cells(mut field: Field, cells: Cells) -> Field {
    let origin = if cells == Cells::OfWorkbook { OF_WORKBOOK } else { "" };
    field.metadata_mut().insert(CELLS.to_owned(), origin.to_owned());
    field
}

pub(crate) fn cells_of(field: &Field) -> Option<Cells> {
    Some(if field.metadata().get(CELLS)? == OF_WORKBOOK { Cells::OfWorkbook } else { Cells::OfText })
}

/// Marks a column whose strings are a database's values of another type, such as IP addresses.
pub(crate) fn as_text_form(mut field: Field) -> Field {
    field.metadata_mut().insert(TEXT_FORM.to_owned(), String::new());
    field
}

/// Such a column feeds an input only by its name.
pub(crate) fn is_text_form(field: &Field) -> bool {
    field.metadata().contains_key(TEXT_FORM)
}

/// A column that the table's schema declares, but that is in none of the selected files.
pub(crate) fn only_declared(name: &str, data_type: DataType) -> Field {
    Field::new(name, data_type, true)
        .with_metadata(HashMap::from([(ONLY_DECLARED.to_owned(), String::new())]))
}

/// Such a column is null in the output, and feeds no input.
pub(crate) fn is_only_declared(field: &Field) -> bool {
    field.metadata().contains_key(ONLY_DECLARED)
}

/// A column with the bytes of image files.
pub(crate) fn images(name: &str) -> Field {
    Field::new(name, DataType::Binary, true)
        .with_metadata(HashMap::from([(IMAGE_FILES.to_owned(), String::new())]))
}

/// Such a column feeds a bytes input, and is too large to be copied to the output unless the user requests
/// it.
pub(crate) fn holds_images(field: &Field) -> bool {
    field.metadata().contains_key(IMAGE_FILES)
}

/// Type of the values that a text column holds; `None` if they are ordinary strings.
pub(crate) fn written_as(field: &FieldRef) -> Option<ColumnType> {
    ColumnType::named(field.metadata().get(WRITTEN_AS)?)
}
