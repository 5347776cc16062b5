//! Reads the columns that a destination has before a run.
//! Earlier folders hold the output of the same job for other dates.

use std::collections::BTreeMap;

use datafusion::arrow::datatypes::{DataType, Fields};
use datafusion::parquet::arrow::parquet_to_arrow_schema;
use indexmap::IndexMap;

use super::{Columns, Kind};
use crate::RowsError;
use crate::address::{is_hidden, partition_value};
use crate::convert::{is_same, plain};
use crate::database::ExactType;
use crate::mapping::from_tensors::OUTPUT_PREFIX;
use crate::sink::earlier_folders::EarlierFolders;
use crate::sink::existing_rows::parquet_footer;
use crate::sink::{Destination, IfExists, SinkFormat, SinkTarget, delta};
use crate::source::with_int96_as_utc;
use crate::storage::Folder;

/// Number of earlier folders whose types count.
const FOLDERS_COMPARED: usize = 16;

#[derive(Default)]
pub(super) struct ExistingColumns {
    pub kind: Kind,
    pub types: Columns,
    /// For each database column in which the server may round or shift values, the type that it stores exactly.
    pub exact_types: BTreeMap<String, ExactType>,
    /// The partition columns of a Delta table, or those in the path of a folder.
    pub partitions: Vec<String>,
    /// The columns that must not be filled with nulls if the rows do not have them.
    pub required: Vec<String>,
    /// The columns whose types differ among the earlier folders.
    pub disputed: Vec<String>,
    /// True for a table, and for one in a series of dated folders: later runs adopt the types that this run writes.
    pub sets_types_of_later_runs: bool,
}

impl ExistingColumns {
    /// Ignores the folders of other dates. The target must be resolved.
    pub(super) async fn read(target: &SinkTarget) -> Result<Self, RowsError> {
        match (&target.destination, target.format) {
            (Destination::Table(table), _) => {
                let new = Self { sets_types_of_later_runs: true, ..Self::default() };
                let Some(table) = tokio::task::block_in_place(|| table.columns())? else { return Ok(new) };
                Ok(Self {
                    kind: Kind::Database { has_types: table.has_types },
                    types: types_of(table.schema.fields()),
                    exact_types: table.exact_types,
                    ..new
                })
            }
            (Destination::Folder(name), Some(SinkFormat::Delta)) => Self::read_delta(target, name).await,
            (Destination::Folder(name), Some(SinkFormat::Parquet)) => {
                let own = match Folder::existing(name)? {
                    Some(folder) if target.existing == Some(IfExists::Append) => types_in(&folder).await?,
                    _ => None,
                };
                Ok(Self {
                    kind: Kind::Folder { is_appended: own.is_some() },
                    types: own.unwrap_or_default(),
                    partitions: name
                        .split('/')
                        .filter_map(partition_value)
                        .map(|(column, _)| column)
                        .collect(),
                    ..Self::default()
                })
            }
            _ => Ok(Self::default()),
        }
    }

    async fn read_delta(target: &SinkTarget, name: &str) -> Result<Self, RowsError> {
        let new = Self { kind: Kind::NewDelta, sets_types_of_later_runs: true, ..Self::default() };
        let Some(folder) = Folder::existing(name)? else { return Ok(new) };
        let Some(table) = delta::writable(&folder, target).await? else { return Ok(new) };
        let snapshot = table.state().map_err(|error| RowsError::storage(name, error))?;
        let schema = snapshot.snapshot().arrow_schema();
        Ok(Self {
            kind: if delta::keeps_columns(&table, target) { Kind::Delta } else { Kind::NewDelta },
            types: types_of(schema.fields()),
            partitions: snapshot.metadata().partition_columns().to_vec(),
            required: schema
                .fields()
                .iter()
                .filter(|it| !it.is_nullable())
                .map(|it| it.name().clone())
                .collect(),
            ..new
        })
    }

    /// Adds each column's commonest type in the other dates' folders. A folder that is appended to keeps its own types.
    pub(super) async fn add_types_of_earlier_folders(
        &mut self,
        name: &str,
        template: &str,
    ) -> Result<(), RowsError> {
        let earlier =
            EarlierFolders::from_template(template).or_else(|| EarlierFolders::from_partition(name));
        let Some(earlier) = earlier else { return Ok(()) };

        self.sets_types_of_later_runs = true;
        let mut votes: IndexMap<String, Vec<DataType>> = IndexMap::new();
        for (column, data_type) in newest_types(earlier, name).await?.into_iter().flatten() {
            votes.entry(column).or_default().push(data_type);
        }

        // A model output is renamed with `OUTPUT_PREFIX` on days when an input column has the same name. If only some
        // days have the prefixed column, it is listed in `required`, so that this run does not add it with nulls.
        for (column, types) in &votes {
            let unprefixed = column.strip_prefix(OUTPUT_PREFIX).and_then(|name| votes.get(name));
            if unprefixed.is_some_and(|it| it.len() > types.len()) && !self.types.contains_key(column) {
                self.required.push(column.clone());
            }
        }

        for (column, types) in votes {
            let count = |one: &DataType| types.iter().filter(|other| is_same(one, other)).count();
            // `max_by_key` returns the last of equal maxima, so with `rev` the newest folder wins a tie.
            let Some(commonest) = types.iter().rev().max_by_key(|it| count(it)) else { continue };
            let chosen = self.types.entry(column.clone()).or_insert_with(|| commonest.clone());
            if count(chosen) < types.len() {
                self.disputed.push(column);
            }
        }
        Ok(())
    }
}

/// The columns of the newest folders other than `own`, the newest first.
async fn newest_types(mut earlier: EarlierFolders, own: &str) -> Result<Vec<Columns>, RowsError> {
    let own = Folder::existing(own)?.map(|folder| folder.url);
    let mut folder_columns = Vec::new();
    // Folders without a readable Parquet file do not count, so it may take several rounds to find enough.
    loop {
        let mut folders = Vec::new();
        while folder_columns.len() + folders.len() < FOLDERS_COMPARED
            && let Some(folder) = earlier.next().await?
        {
            if own.as_ref() != Some(&folder.url) {
                folders.push(folder);
            }
        }
        if folders.is_empty() {
            return Ok(folder_columns);
        }
        folder_columns
            .extend(futures::future::try_join_all(folders.iter().map(types_in)).await?.into_iter().flatten());
    }
}

/// The columns that have a type in the folder's oldest Parquet file; `None` if there is none, or it cannot be read.
async fn types_in(folder: &Folder) -> Result<Option<Columns>, RowsError> {
    let files =
        folder.entries("").await?.into_iter().flat_map(|it| it.objects).map(|it| it.location.to_string());
    let Some(oldest) = files.filter(|it| it.ends_with(".parquet") && !is_hidden(it)).min() else {
        return Ok(None);
    };
    let Ok(Some(footer)) = parquet_footer(folder, &oldest).await else { return Ok(None) };
    let footer = footer.file_metadata();
    let Ok(schema) = parquet_to_arrow_schema(footer.schema_descr(), footer.key_value_metadata()) else {
        return Ok(None);
    };
    let mut types = types_of(with_int96_as_utc(footer, &schema).unwrap_or(schema).fields());
    types.retain(|_, data_type| !data_type.is_null());
    Ok(Some(types))
}

fn types_of(fields: &Fields) -> Columns {
    fields.iter().map(|field| (field.name().clone(), plain(field.data_type()))).collect()
}
