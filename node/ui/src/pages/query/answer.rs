//! Reads as much of a query result as a page can show.

use std::fmt;

use futures::{Stream, TryStreamExt};
use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use serde::de::{Deserialize, Deserializer, IgnoredAny, MapAccess, Visitor};
use serde_json::Value;
use starling_proto::admin::QueryResponse;
use starling_proto::admin::query_response::{Column, Header, Part};
use tonic::Status;

/// Maximum number of result bytes to read. The rest is available as a download.
const BYTES_MAX: usize = 4 << 20;

#[derive(Debug, Default)]
pub(super) struct QueryResult {
    /// Number of all rows.
    pub(super) count: u64,
    /// Notes on rows that may be missing.
    pub(super) notes: Vec<String>,
    pub(super) columns: Vec<Column>,
    /// The first rows, with a cell for each column.
    pub(super) rows: Vec<Vec<Value>>,
}

/// Cells of a row in their order, since a result may have two columns of one name.
struct Row(Vec<Value>);

impl<'de> Deserialize<'de> for Row {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        struct Cells;

        impl<'de> Visitor<'de> for Cells {
            type Value = Row;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a row")
            }

            fn visit_map<A: MapAccess<'de>>(self, mut cells: A) -> Result<Row, A::Error> {
                let mut row = Vec::new();
                while let Some((IgnoredAny, cell)) = cells.next_entry()? {
                    row.push(cell);
                }
                Ok(Row(row))
            }
        }

        from.deserialize_map(Cells)
    }
}

/// Reads a result in JSON.
pub(super) async fn read(
    mut parts: impl Stream<Item = Result<QueryResponse, Status>> + Unpin,
) -> Result<QueryResult, Status> {
    let mut answer = QueryResult::default();
    let mut json = Vec::new();
    while json.len() < BYTES_MAX
        && let Some(QueryResponse { part }) = parts.try_next().await?
    {
        match part {
            Some(Part::Header(Header { rows, notes, columns })) => {
                answer = QueryResult { count: rows, notes, columns, rows: Vec::new() };
            }
            Some(Part::Chunk(chunk)) => json.extend_from_slice(&chunk),
            None => {}
        }
    }
    answer.rows = rows(&json);
    Ok(answer)
}

/// Reads an array that has one row on each line, and whose end may be missing.
fn rows(json: &[u8]) -> Vec<Vec<Value>> {
    let row = |line: &[u8]| {
        let line = line.strip_prefix(b"[").unwrap_or(line);
        let line = line.strip_suffix(b",").or_else(|| line.strip_suffix(b"]")).unwrap_or(line);
        serde_json::from_slice::<Row>(line).ok()
    };
    json.split(|byte| *byte == b'\n').map_while(row).map(|Row(cells)| cells).collect()
}

/// The moment in a cell. Without a zone, it is in UTC.
pub(super) fn moment(cell: &Value) -> Option<Timestamp> {
    let text = cell.as_str()?;
    let in_utc =
        || text.parse::<DateTime>().ok()?.to_zoned_datetime(TimeZone::UTC).ok().map(|at| at.timestamp());
    text.parse().ok().or_else(in_utc)
}

#[cfg(test)]
mod tests {
    use futures::stream;
    use serde_json::json;

    use super::*;

    #[tokio::test]
    async fn the_cells_of_an_answer_are_read_in_order() {
        let column = |name: &str| Column { name: name.to_owned(), datatype: "text".to_owned() };
        let header = Header { rows: 2, notes: vec!["x".to_owned()], columns: vec![column("b"), column("a")] };
        let chunk = |text: &'static str| Part::Chunk(text.as_bytes().into());
        let parts = [
            Part::Header(header),
            chunk("[{\"b\":\"<b>&\\\"\\n\",\"a\":nu"),
            chunk("ll},\n{\"b\":[1],\"b\":2.5}]\n"),
        ];
        let parts = stream::iter(parts.map(|part| Ok(QueryResponse { part: Some(part) })));
        let answer = read(parts).await.unwrap();
        assert_eq!((answer.count, answer.columns[1].name.as_str()), (2, "a"));
        assert_eq!(answer.rows, [vec![json!("<b>&\"\n"), json!(null)], vec![json!([1]), json!(2.5)]]);
    }

    #[tokio::test]
    async fn the_words_of_an_error_are_kept() {
        let parts = stream::iter([Err(Status::invalid_argument("table 'x' is not found"))]);
        assert_eq!(read(parts).await.unwrap_err().message(), "table 'x' is not found");
    }

    #[test]
    fn a_row_that_was_cut_off_is_left_out() {
        for (json, count) in [("[]\n", 0), ("", 0), ("[{\"a\":1}]\n", 1), ("[{\"a\":1},\n{\"a\":", 1)] {
            assert_eq!(rows(json.as_bytes()).len(), count, "{json}");
        }
    }

    #[test]
    fn times_of_all_kinds_are_read() {
        for (text, expected) in [
            ("2026-12-22T14:32:07.5Z", "2026-12-22T14:32:07.5Z"),
            ("2026-12-22T14:32:00", "2026-12-22T14:32:00Z"),
            ("2026-12-22", "2026-12-22T00:00:00Z"),
        ] {
            assert_eq!(moment(&json!(text)).unwrap().to_string(), expected);
        }
        assert_eq!(moment(&json!("eta")), None);
    }
}
