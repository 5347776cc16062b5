//! The destination of a run, as its user has written it.

use std::collections::BTreeSet;
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::address::Partition;
use crate::storage::{Folder, is_in_bucket};
use crate::{RowsError, database};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum SinkFormat {
    Parquet,
    Csv,
    Ndjson,
    Avro,
    Delta,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum IfExists {
    /// Keeps the existing rows and adds the new ones.
    Append,
    /// Removes the existing rows once the new ones are complete.
    Replace,
    /// Fails without writing anything.
    Refuse,
}

impl SinkFormat {
    /// Extension of the files in a folder.
    pub(super) fn file_extension(self) -> &'static str {
        match self {
            Self::Parquet | Self::Delta => "parquet",
            Self::Csv => "csv",
            Self::Ndjson => "ndjson",
            Self::Avro => "avro",
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SinkTarget {
    pub(super) destination: Destination,
    /// `None` if the format depends on what a folder holds, or for a database.
    pub(super) format: Option<SinkFormat>,
    pub(crate) existing: Option<IfExists>,
    /// The partition columns of a Delta table that the run creates.
    pub(super) partition_by: Vec<String>,
    pub(super) placement: ResolvedTarget,
}

/// The table and partition that [`SinkTarget::resolve`] finds.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct ResolvedTarget {
    pub is_resolved: bool,
    pub is_in_delta_table: bool,
    /// Whether a node of an earlier release may write a chunk or commit them.
    pub is_shared_with_older_nodes: bool,
    /// The partition that the run writes. For Parquet files, it has the columns that appear only in folder names.
    pub partition: Partition,
    pub warning: Option<String>,
}

/// A file or folder is named as the user wrote it: by a path, or by an address in a bucket.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Destination {
    Stdout,
    File(String),
    Folder(String),
    Table(database::DatabaseAddress),
}

impl SinkTarget {
    /// Parses the destination. `-` is standard output. An existing folder, or a name that ends with `/`, is a
    /// folder. The extension of a file selects the format, unless `format` is given.
    pub fn parse(
        to: &str,
        format: Option<SinkFormat>,
        existing: Option<IfExists>,
    ) -> Result<Self, RowsError> {
        let to = to.strip_prefix("file://").unwrap_or(to);
        let path = Path::new(to);

        if let Some(table) = database::DatabaseAddress::parse(to) {
            let table = table?;
            if !table.is_table() {
                return Err(RowsError::file(
                    to,
                    "the output address must name a table, as in db://NAME/TABLE",
                ));
            }
            let placement =
                ResolvedTarget { partition: table.partition().clone(), ..ResolvedTarget::default() };
            let destination = Destination::Table(table);
            return Ok(Self { destination, format: None, existing, partition_by: Vec::new(), placement });
        }

        if to.contains("://") && !is_in_bucket(to) {
            return Err(RowsError::file(
                to,
                "the output must be a local path, or an address in s3://, gs:// or az://",
            ));
        }

        let destination = match to {
            "-" => Destination::Stdout,
            _ if to.ends_with('/') || path.is_dir() || format == Some(SinkFormat::Delta) => {
                Destination::Folder(to.to_owned())
            }
            _ => Destination::File(to.to_owned()),
        };

        let format = match (&destination, format) {
            (_, Some(format)) => Some(format),
            (Destination::Stdout, None) => Some(SinkFormat::Csv),
            (Destination::Folder(_) | Destination::Table(_), None) => None,
            (Destination::File(_), None) => Some(format_of(path)?),
        };

        if destination == Destination::Stdout && format == Some(SinkFormat::Delta) {
            return Err(RowsError::file("standard output", "a Delta table is a folder"));
        }

        Ok(Self {
            destination,
            format,
            existing,
            partition_by: Vec::new(),
            placement: ResolvedTarget::default(),
        })
    }

    /// Makes the target a Delta table with these partition columns, unless there are none.
    pub fn partitioned_by(self, partition_by: Vec<String>) -> Result<Self, RowsError> {
        let mut seen = BTreeSet::new();
        if let Some(repeated) = partition_by.iter().find(|column| !seen.insert(*column)) {
            return Err(RowsError::Refused(format!("the partition column '{repeated}' is named twice")));
        }
        match (&self.destination, self.format) {
            _ if partition_by.is_empty() => Ok(self),
            (Destination::Folder(_), None | Some(SinkFormat::Delta)) => {
                Ok(Self { format: Some(SinkFormat::Delta), partition_by, ..self })
            }
            _ => Err(RowsError::Refused(
                "only a Delta table, whose name ends with /, is partitioned by columns; for other formats, name the partition in the address, as in scores/dt=2026-12-26/".to_owned(),
            )),
        }
    }

    /// Writes as nodes of an earlier release do, and refuses targets that they would corrupt.
    pub fn with_older_nodes(mut self) -> Self {
        self.placement.is_shared_with_older_nodes = true;
        self
    }

    /// Known once the target is resolved.
    pub fn warning(&self) -> Option<&str> {
        self.placement.warning.as_deref()
    }

    pub(super) fn partition(&self) -> &Partition {
        &self.placement.partition
    }

    /// Whether the run replaces a whole table. Only such a run may change the table's columns.
    pub(super) fn replaces_all(&self) -> bool {
        self.existing == Some(IfExists::Replace) && self.partition().is_entire_table()
    }

    /// Whether the resolved target is in a database, or in a Delta table that exists.
    pub fn is_existing_table(&self) -> bool {
        self.is_database() || self.placement.is_in_delta_table
    }

    pub fn is_database(&self) -> bool {
        matches!(self.destination, Destination::Table(_))
    }

    /// Whether the output is text, so that copied columns can keep the text of the file.
    pub fn is_text_format(&self) -> bool {
        matches!(self.format, Some(SinkFormat::Csv | SinkFormat::Ndjson))
    }

    /// The file or folder; `None` for standard output. For an address in a bucket, only its last part; for a
    /// database, the name of the table.
    pub fn path(&self) -> Option<&Path> {
        match &self.destination {
            Destination::Stdout => None,
            Destination::Table(table) => Some(Path::new(table.table())),
            Destination::File(name) | Destination::Folder(name) if is_in_bucket(name) => {
                name.trim_end_matches('/').rsplit('/').next().map(Path::new)
            }
            Destination::File(name) | Destination::Folder(name) => Some(Path::new(name)),
        }
    }

    /// The folder that several processes write to, and its format. The target must be resolved.
    pub(super) fn shared_folder(&self) -> Result<(Folder, SinkFormat), RowsError> {
        match &self.destination {
            Destination::Folder(name) => {
                Ok((Folder::open(name)?, self.format.unwrap_or(SinkFormat::Parquet)))
            }
            Destination::Stdout => Err(RowsError::file("-", "several nodes write to a folder")),
            Destination::Table(table) => Err(RowsError::file(table, "there are no files in a database")),
            Destination::File(name) => {
                Err(RowsError::file(name, "several nodes write to a folder, so the address must end with /"))
            }
        }
    }
}

fn format_of(path: &Path) -> Result<SinkFormat, RowsError> {
    let name = path.file_name().unwrap_or_default().to_string_lossy().to_lowercase();
    let name = name.trim_end_matches(".gz").trim_end_matches(".zst");
    match name.rsplit_once('.').map(|(_, file_extension)| file_extension) {
        Some("parquet" | "pq") => Ok(SinkFormat::Parquet),
        Some("csv" | "tsv" | "txt") => Ok(SinkFormat::Csv),
        Some("ndjson" | "jsonl" | "json") => Ok(SinkFormat::Ndjson),
        Some("avro") => Ok(SinkFormat::Avro),
        _ => Err(RowsError::file(
            path.display(),
            "cannot determine the format from the file extension; use .parquet, .csv, .ndjson or .avro, or --format; a folder ends with /",
        )),
    }
}
