//! Partition columns: their values are in the names of the folders.

use std::sync::Arc;

use datafusion::arrow::datatypes::{Field, FieldRef, Schema, SchemaRef};
use datafusion::scalar::ScalarValue;

use super::files::InputFile;
use crate::RowsError;
use crate::column::ColumnTraits;
use crate::typing::ColumnType;

#[derive(Debug, Clone)]
pub(super) struct PartitionColumn {
    pub name: String,
    kind: ColumnType,
}

/// Leaves out the partition columns that only some files contain, so that all rows get them from their folders.
pub(super) fn without_partly_stored(
    schema: &SchemaRef,
    files: &[InputFile],
    notes: &mut Vec<String>,
) -> SchemaRef {
    let mut is_kept = |field: &&FieldRef| {
        let is_in_folders = |file: &InputFile| file.partitions.iter().any(|(name, _)| name == field.name());
        let Some(file) = ColumnTraits::new(field).absent_in else { return true };
        if !files.iter().all(is_in_folders) {
            return true;
        }
        notes.push(format!(
            "'{}' is taken from the names of the folders, because {file} does not have it",
            field.name()
        ));
        false
    };
    let fields = Vec::from_iter(schema.fields().iter().filter(&mut is_kept).cloned());
    Arc::new(Schema::new_with_metadata(fields, schema.metadata().clone()))
}

/// The partition columns, which must be the same for every file. Columns in `known` are skipped, because the
/// files themselves contain them.
pub(super) fn columns(files: &[InputFile], known: &[&str]) -> Result<Vec<PartitionColumn>, RowsError> {
    let names = |file: &InputFile| -> Vec<String> {
        file.partitions
            .iter()
            .map(|(name, _)| name.clone())
            .filter(|name| !known.contains(&name.as_str()))
            .collect()
    };
    let Some(first) = files.first() else { return Ok(Vec::new()) };
    let expected = names(first);
    if let Some(other) = files.iter().find(|file| names(file) != expected) {
        let reason =
            format!("the file is partitioned by {:?}, and {} by {expected:?}", names(other), first.name);
        return Err(RowsError::file(&other.name, reason));
    }
    let kind = |name: &str| {
        let values = files.iter().filter_map(|file| value(file, name));
        let declared = first.table.as_ref().and_then(|table| table.field_with_name(name).ok());
        match ColumnType::new(values) {
            ColumnType::Integer if !declared.is_some_and(|field| field.data_type().is_string()) => {
                ColumnType::Integer
            }
            _ => ColumnType::Text,
        }
    };
    Ok(expected.into_iter().map(|name| PartitionColumn { kind: kind(&name), name }).collect())
}

fn value<'a>(file: &'a InputFile, name: &str) -> Option<&'a str> {
    file.partitions.iter().find(|(known, _)| known == name)?.1.as_deref()
}

impl PartitionColumn {
    /// Name, and whether the column holds integers, for a [`Plan`](super::Plan).
    pub(super) fn to_plan(&self) -> (String, bool) {
        (self.name.clone(), self.kind == ColumnType::Integer)
    }

    pub(super) fn from_plan((name, is_integer): &(String, bool)) -> Self {
        let kind = if *is_integer { ColumnType::Integer } else { ColumnType::Text };
        Self { name: name.clone(), kind }
    }

    pub(super) fn field(&self) -> FieldRef {
        Arc::new(Field::new(&self.name, self.kind.arrow(), true))
    }

    /// The value that all rows of the file have.
    pub(super) fn value(&self, file: &InputFile) -> ScalarValue {
        let text = value(file, &self.name);
        match self.kind {
            ColumnType::Integer => ScalarValue::Int64(text.and_then(|text| text.trim().parse().ok())),
            _ => ScalarValue::Utf8(text.map(str::to_owned)),
        }
    }
}
