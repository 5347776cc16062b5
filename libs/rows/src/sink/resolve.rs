//! Finds the table and the partition behind the output address of a batch run, and stores them in the target.
//!
//! For example, `scores/dt=2026-12-26/` is the partition `dt=2026-12-26` of `scores/`, which may be an existing Delta
//! table, a new one, or a plain folder. Parquet files in a plain folder normally omit the column `dt`, because readers
//! take it from the folder's name.

use serde::{Deserialize, Serialize};

use super::existing_rows::parquet_footer;
use super::partition::{PartitionBinding, other_values_warning};
use super::target::ResolvedTarget;
use super::{Destination, IfExists, OutputTypes, SinkFormat, SinkTarget, other_layouts};
use crate::RowsError;
use crate::address::{EnclosingTable, Partition, TableKind, partition_value};
use crate::source::Source;
use crate::storage::Folder;

/// A resolved target in the plan of a run, so that all parts and the commit agree.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlannedTarget {
    to: String,
    format: Option<SinkFormat>,
    existing: Option<IfExists>,
    partition_by: Vec<String>,
    partition: Partition,
    /// The output types. `None` if an older node, which would ignore them, may score a part of the run, or if
    /// the input is not read until the part is scored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub types: Option<OutputTypes>,
}

impl SinkTarget {
    /// Finds the table and partition that the address refers to, without creating anything. `kept` has the input
    /// columns that the user has named for copying to the output.
    pub async fn resolve(mut self, kept: &[String]) -> Result<Self, RowsError> {
        let (name, is_folder) = match &self.destination {
            _ if self.placement.is_resolved => return Ok(self),
            Destination::Folder(name) => (name.clone(), true),
            Destination::File(name) => (name.clone(), false),
            Destination::Stdout | Destination::Table(_) => return Ok(self),
        };
        self.placement.is_resolved = true;
        // A hidden folder is not part of the table around it, unless it is the table's metadata folder.
        let holds_rows = |table: &EnclosingTable| {
            !table.is_hidden() || table.inside.first().is_some_and(|first| first == table.kind.folder())
        };
        match EnclosingTable::new(&name, TableKind::ALL).await?.filter(holds_rows) {
            Some(table) => self.enter_table(&name, table, is_folder)?,
            None if !is_folder => {}
            None if self.format == Some(SinkFormat::Delta) => self.resolve_new_table(&name).await?,
            None => self.resolve_plain_folder(&name, kept).await?,
        }
        if self.placement.is_shared_with_older_nodes && !self.partition().is_entire_table() {
            return Err(RowsError::file(name, "it is a partition of a Delta table; upgrade all nodes first"));
        }
        Ok(self)
    }

    /// Redirects the target to the existing table that contains its address.
    fn enter_table(&mut self, name: &str, table: EnclosingTable, is_folder: bool) -> Result<(), RowsError> {
        let EnclosingTable { kind, root, inside } = table;
        let refused = |reason: String| Err(RowsError::file(name, reason));
        if kind != TableKind::Delta {
            return refused(format!(
                "it is inside the {kind:?} table {root}, which cannot be written to; write to another folder, and load its files with the tool that made the table"
            ));
        }
        let may_be_table = is_folder && self.format.is_none_or(|format| format == SinkFormat::Delta);
        match inside.iter().map(|segment| partition_value(segment)).collect() {
            Some(values) if may_be_table => self.placement.partition = Partition(values),
            _ if inside.is_empty() => {
                return refused("it is a Delta table; other files would not belong to it".to_owned());
            }
            _ => {
                return refused(format!(
                    "it is inside the Delta table {root}, where other files would not belong; name the table, or one of its partitions as in dt=2026-12-26/, without another format"
                ));
            }
        }
        self.destination = Destination::Folder(root);
        self.format = Some(SinkFormat::Delta);
        self.placement.is_in_delta_table = true;
        Ok(())
    }

    async fn resolve_new_table(&mut self, name: &str) -> Result<(), RowsError> {
        let (root, partition) =
            Partition::at_end_of(name, |column| self.partition_by.iter().any(|it| it == column));
        let replaces_all = partition.is_entire_table() && self.existing == Some(IfExists::Replace);
        if !replaces_all && let Some(file) = other_layouts::outside_new_table(root).await? {
            let reason = format!(
                "it has files such as {file}, which a new Delta table would hide; convert the folder first, as with `deltalake.convert_to_deltalake`, or write to another one"
            );
            return Err(RowsError::file(root, reason));
        }
        let (_, unused) = Partition::at_end_of(root, |_| true);
        self.placement.warning = unused.columns().last().map(|column| {
            format!("this folder becomes a Delta table of its own; with `partitionBy: [{column}]` or --partition-by, it becomes a partition of one table")
        });
        self.destination = Destination::Folder(root.to_owned());
        self.placement.partition = partition;
        Ok(())
    }

    /// Refuses a folder whose layout conflicts with the output, and decides which partition columns Parquet files
    /// leave to the names of their folders.
    async fn resolve_plain_folder(&mut self, name: &str, kept: &[String]) -> Result<(), RowsError> {
        let folder = Folder::existing(name)?;
        if let Some(folder) = &folder
            && let Some(below) = folder.partition_folders().await?.first()
        {
            let reason = format!(
                "it has partitions such as {below}/, and files next to them would belong to none; name one in the address"
            );
            return Err(RowsError::file(name, reason));
        }
        let (root, mut partition) = Partition::at_end_of(name, |_| true);
        let format = *self.format.get_or_insert(SinkFormat::Parquet);
        if self.existing != Some(IfExists::Append)
            && let Some(other) = other_layouts::same_partition(name, format).await
        {
            let reason = format!(
                "{other} has rows of the same partition, which would stay; write to that folder, move its files here, or keep both with --write append"
            );
            return Err(RowsError::file(name, reason));
        }
        if format != SinkFormat::Parquet
            || partition.is_entire_table()
            || self.placement.is_shared_with_older_nodes
        {
            return Ok(());
        }

        let earlier_columns = match columns_below(folder).await? {
            Some(columns) => columns,
            // This process may have access only to the partition.
            None => {
                columns_below(Folder::existing(root).ok().flatten()).await.ok().flatten().unwrap_or_default()
            }
        };

        let reason_to_keep = |column: &String| {
            if kept.iter().any(|it| it.eq_ignore_ascii_case(column)) {
                Some("`keep` names it")
            } else {
                earlier_columns.contains(column).then_some("earlier files have it")
            }
        };

        self.placement.warning = partition.0.iter().find_map(|(column, _)| {
            Some(format!("the files have the column '{column}' because {}, so pandas cannot read all partitions together", reason_to_keep(column)?))
        });

        // The columns that remain in the partition are omitted from the files.
        partition.0.retain(|(column, _)| reason_to_keep(column).is_none());
        self.placement.partition = partition;
        Ok(())
    }

    /// Keeps the partition columns in the files if some rows have different values than the address. This is
    /// decided up front, because the chunks are written independently.
    /// `kept` are the columns of `source` that reach the output.
    pub async fn fit_to(&mut self, source: Source, kept: &[String]) -> Result<(), RowsError> {
        let columns = Vec::from_iter(
            kept.iter().filter(|it| self.partition().columns().any(|own| own == *it)).cloned(),
        );
        if self.format != Some(SinkFormat::Parquet) || columns.is_empty() {
            return Ok(());
        }
        let mut batches = source.read(&[], &columns).await?;
        while let Some(batch) = batches.next().await {
            let rows = batch?.kept()?;
            if let Some(column) =
                PartitionBinding::new(self.partition(), rows.schema()).differing_column(&rows)?
            {
                self.placement.warning = Some(other_values_warning(column));
                self.placement.partition = Partition::default();
                break;
            }
        }
        Ok(())
    }

    /// The target as a plan stores it; `None` unless the destination is a folder or a table.
    pub fn to_plan(&self, types: Option<OutputTypes>) -> Option<PlannedTarget> {
        let to = match &self.destination {
            Destination::Folder(name) => name.clone(),
            Destination::Table(table) => table.written().to_owned(),
            Destination::Stdout | Destination::File(_) => return None,
        };
        let partition_by = self.partition_by.clone();
        let partition = self.partition().clone();
        Some(PlannedTarget {
            to,
            format: self.format,
            existing: self.existing,
            partition_by,
            partition,
            types,
        })
    }

    pub fn from_plan(planned: PlannedTarget) -> Result<Self, RowsError> {
        let PlannedTarget { to, format, existing, partition_by, partition, .. } = planned;
        let destination = match crate::database::DatabaseAddress::parse(&to) {
            Some(table) => Destination::Table(table?),
            None => Destination::Folder(to),
        };
        let placement = ResolvedTarget { is_resolved: true, partition, ..ResolvedTarget::default() };
        Ok(Self { destination, format, existing, partition_by, placement })
    }
}

/// The columns of one Parquet file in the folder or below it.
async fn columns_below(folder: Option<Folder>) -> Result<Option<Vec<String>>, RowsError> {
    let Some(folder) = folder else { return Ok(None) };
    let Some(file) = folder.any_parquet_file().await? else { return Ok(None) };
    let footer = parquet_footer(&folder, &file).await?;
    Ok(footer
        .map(|it| it.file_metadata().schema().get_fields().iter().map(|it| it.name().to_owned()).collect()))
}
