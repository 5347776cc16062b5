//! The types that a source table declares. Its files may have other types, or be missing a column that was
//! added later.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use datafusion::arrow::datatypes::{DataType, Schema};
use datafusion::common::tree_node::{Transformed, TreeNode as _};
use datafusion::error::DataFusionError;
use datafusion::logical_expr::{Expr, cast};
use serde::{Deserialize, Serialize};

use super::catalog::Catalog;
use super::files::InputFile;
use super::parquet::merged_schema::merged;
use super::partition::PartitionColumn;
use super::{Source, column, hidden_columns};
use crate::column::{ColumnTraits, is_text_form, only_declared};
use crate::convert::{is_same, plain};

/// The facts that decide the output type of a column that is copied from the input.
pub(crate) struct SourceColumn<'a> {
    pub name: &'a String,
    pub data_type: &'a DataType,
    /// `None` unless the source declares another type.
    pub declared: Option<&'a DataType>,
    /// Whether the values come from the names of folders, or from a table's log.
    pub is_partition: bool,
    /// Whether the values are also available as the unparsed strings of a text file.
    pub has_cells: bool,
    /// See [`crate::column::as_text_form`].
    pub is_text_form: bool,
    /// Whether the column is read as floats, which would change some numbers of a text file.
    pub loses_digits: bool,
}

#[derive(Default)]
pub(super) struct DeclaredColumns {
    /// The type in which a column is read, and the declared one.
    types: HashMap<String, (DataType, DataType)>,
    partitions: Vec<String>,
}

/// The columns of the Delta tables that the files belong to; `None` if there are other files.
fn table_schema(files: &[InputFile]) -> Option<Schema> {
    let mut tables: Vec<_> = files.iter().map(|file| file.table.as_ref()).collect::<Option<_>>()?;
    tables.dedup_by(|one, other| Arc::ptr_eq(one, other));
    merged(&Vec::from_iter(tables.into_iter().map(|it| ("", Schema::clone(it))))).ok()
}

/// The declared types of a Delta table's partition columns of timestamps and numbers. Such columns are read as
/// strings or integers, but SQL must compare their values: as a string, `2026-01-02T01:00:00Z` is later than
/// `2026-01-02 06:00:00`.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct PartitionTypes(BTreeMap<String, DataType>);

impl PartitionTypes {
    pub(super) fn new(files: &[InputFile], partitions: &[PartitionColumn]) -> Self {
        let Some(table) = table_schema(files) else { return Self::default() };
        let declared_type = |partition: &PartitionColumn| {
            let declared = table.field_with_name(&partition.name).ok()?.data_type();
            let needs_cast = if declared.is_integer() {
                !partition.field().data_type().is_integer()
            } else {
                declared.is_numeric() || matches!(declared, DataType::Timestamp(..))
            };
            needs_cast.then(|| (partition.name.clone(), declared.clone()))
        };
        Self(partitions.iter().filter_map(declared_type).collect())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Selects a column for a query.
    pub(super) fn select(&self, name: String) -> Expr {
        match self.0.get(&name) {
            Some(declared) => cast(column(name.clone()), declared.clone()).alias(name),
            None => column(name),
        }
    }

    /// Casts the partition columns that a condition reads.
    pub(super) fn cast_in(&self, condition: Expr) -> Result<Expr, DataFusionError> {
        let with_cast = |expr: Expr| -> Result<Transformed<Expr>, DataFusionError> {
            let declared = expr.try_as_col().and_then(|it| self.0.get(&it.name)).cloned();
            Ok(match declared {
                Some(declared) => Transformed::yes(cast(expr, declared)),
                None => Transformed::no(expr),
            })
        };
        Ok(condition.transform_up(with_cast)?.data)
    }
}

impl Catalog {
    /// Declares the types of a Delta table, and adds its columns that the files do not have. Leaves out the
    /// hidden columns that only its files have, such as those of row tracking.
    pub(super) fn follow_table(&mut self) {
        let Some(table) = table_schema(&self.files) else { return };
        let stored = self.found.schema.fields();
        let names = stored.iter().map(|it| it.name()).chain(self.partitions.iter().map(|it| &it.name));
        let names: HashSet<String> = names.map(|name| name.to_lowercase()).collect();
        let missing = table.fields().iter().filter(|it| !names.contains(&it.name().to_lowercase()));
        let missing = missing.map(|it| Arc::new(only_declared(it.name(), plain(it.data_type()))));
        let declared: HashSet<String> = table.fields().iter().map(|it| it.name().to_lowercase()).collect();
        let visible = stored.iter().filter(|it| declared.contains(&it.name().to_lowercase()));
        let fields = Vec::from_iter(visible.cloned().chain(missing));
        self.found.schema = Arc::new(Schema::new(fields));
        self.found.declared = Some(table);
    }

    /// Collects the partition columns, and the columns that are read in another type than the table declares.
    pub(super) fn declared(&self) -> DeclaredColumns {
        let partitions = self.partitions.iter().map(|it| it.name.clone()).collect();
        let Some(declared) = &self.found.declared else {
            return DeclaredColumns { types: HashMap::new(), partitions };
        };
        let declared: HashMap<_, _> =
            declared.fields().iter().map(|it| (it.name(), it.data_type())).collect();
        let fields =
            self.found.schema.fields().iter().cloned().chain(self.partitions.iter().map(|it| it.field()));
        let types = fields.filter_map(|field| {
            let other = declared.get(field.name()).filter(|it| !is_same(field.data_type(), it))?;
            Some((field.name().clone(), (field.data_type().clone(), plain(other))))
        });
        DeclaredColumns { types: types.collect(), partitions }
    }
}

impl Source {
    pub(crate) fn describe<'a>(&'a self, names: &'a [String]) -> Vec<SourceColumn<'a>> {
        let column_indexes = self.finder().0;
        let describe = |name: &'a String| {
            let index = *column_indexes.get(name.as_str())?;
            let data_type = self.rows.schema().fields()[index].data_type();
            // A query may have given the column another type.
            let declared = self.declared.types.get(name).filter(|(read, _)| read == data_type);
            let has_cells = column_indexes.contains_key(hidden_columns::written(name).as_str());
            let has_long_numbers = ColumnTraits::new(&self.rows.schema().fields()[index]).has_long_numbers;
            Some(SourceColumn {
                name,
                data_type,
                declared: declared.map(|(_, declared)| declared),
                is_text_form: is_text_form(&self.rows.schema().fields()[index]),
                is_partition: self.declared.partitions.contains(name),
                has_cells,
                loses_digits: has_long_numbers && has_cells && data_type.is_floating() && !self.keeps_texts,
            })
        };
        names.iter().filter_map(describe).collect()
    }
}
