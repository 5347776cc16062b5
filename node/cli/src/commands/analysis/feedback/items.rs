//! Opens a file of feedback in any format, and reads it item by item.

use std::fs::File;
use std::io::{self, BufReader, Cursor, Read};
use std::path::Path;

use starling_api::feedback_json::ItemDefaults;
use starling_proto::feedback::FeedbackItem;

use super::CliError;
use super::json_items::JsonItems;
#[cfg(feature = "tables")]
use super::table_items::TableItems;

/// The format is recognised from this many bytes.
pub(crate) const HEAD_BYTES_MAX: u64 = 4_096;

/// An item, or the reason why it is not valid.
pub(super) struct LocatedItem {
    /// Such as `line 7`.
    pub location: String,
    pub item: Result<FeedbackItem, String>,
}

pub(super) enum Items {
    Json(JsonItems),
    #[cfg(feature = "tables")]
    Table(Box<TableItems>),
}

impl Items {
    /// Each pair in `map` names a column of the table, and the feedback field that this column holds.
    pub(super) async fn open(
        file: &str,
        map: &[(String, String)],
        defaults: ItemDefaults,
    ) -> Result<Self, CliError> {
        let unreadable = |error: io::Error| CliError::Local(format!("{file} cannot be read: {error}"));
        let path = Path::new(file);
        let is_in_bucket = file.contains("://") && !file.starts_with("db://");
        if path.is_dir() || !path.exists() && (is_in_bucket || file.contains('*')) {
            return Self::table(file, None, map, defaults).await;
        }

        let mut source: Box<dyn Read> = match file {
            "-" => Box::new(io::stdin()),
            _ => Box::new(File::open(path).map_err(unreadable)?),
        };
        let mut head = Vec::new();
        source.by_ref().take(HEAD_BYTES_MAX).read_to_end(&mut head).map_err(unreadable)?;
        if head.is_empty() && path.is_file() {
            return Err(CliError::Local(format!("{file} is empty; check the export that wrote it")));
        }
        let is_json = is_json(&head, path);
        let source: Box<dyn Read> = Box::new(Cursor::new(head).chain(source));
        if !is_json {
            // A pipe cannot be opened a second time, so its open reader is passed on.
            return Self::table(file, (file == "-" || !path.is_file()).then_some(source), map, defaults)
                .await;
        }
        if !map.is_empty() {
            return Err(CliError::Local(format!(
                "--map is for tables such as CSV and Parquet, and {file} is JSON"
            )));
        }

        let reader = Box::new(BufReader::new(starling_tensors::encoding::utf8(source, None)));
        JsonItems::new(reader, file, defaults).map(Self::Json).map_err(unreadable)
    }

    #[cfg(feature = "tables")]
    async fn table(
        file: &str,
        piped: Option<Box<dyn Read>>,
        map: &[(String, String)],
        defaults: ItemDefaults,
    ) -> Result<Self, CliError> {
        Ok(Self::Table(Box::new(TableItems::open(file, piped, map, defaults).await?)))
    }

    #[cfg(not(feature = "tables"))]
    async fn table(
        file: &str,
        _: Option<Box<dyn Read>>,
        _: &[(String, String)],
        _: ItemDefaults,
    ) -> Result<Self, CliError> {
        Err(CliError::Local(format!("{file} is not JSON, and {}", crate::without_tables::left_out())))
    }

    /// Returns `None` at the end.
    pub(super) async fn next(&mut self) -> Result<Option<LocatedItem>, CliError> {
        match self {
            Self::Json(items) => items.read(),
            #[cfg(feature = "tables")]
            Self::Table(items) => items.read().await,
        }
    }

    /// The number of lines that are not rows of the table, and the description of the first.
    pub(super) fn unreadable(&self) -> Option<(u64, String)> {
        match self {
            Self::Json(_) => None,
            #[cfg(feature = "tables")]
            Self::Table(items) => items.unreadable(),
        }
    }
}

/// Guesses the format from a file's extension and first bytes. An empty file counts as JSON Lines, and so does one
/// in which only a later line starts like an object.
pub(crate) fn is_json(head: &[u8], path: &Path) -> bool {
    if path.extension().is_some_and(|ending| ending == "ndjson" || ending == "jsonl") {
        return true;
    }
    // The magic bytes of Parquet, Arrow, Avro, ZIP (Excel), gzip and Zstandard.
    if [&b"PAR1"[..], b"ARROW1", b"Obj\x01", b"PK", b"\x1f\x8b", b"\x28\xb5"]
        .iter()
        .any(|it| head.starts_with(it))
    {
        return false;
    }
    // This drops byte-order marks, and the zeroes of UTF-16.
    let text: Vec<u8> = head.iter().copied().filter(|byte| byte.is_ascii() && *byte != 0).collect();
    matches!(text.trim_ascii_start().first(), None | Some(b'{' | b'['))
        || text.windows(3).any(|it| it == b"\n{\"")
}
