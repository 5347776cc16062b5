//! SQLite has types for values, but not for columns. Its driver derives the type of a column from the first
//! rows, and refuses later rows that differ.

use super::sql;

/// A query for the widest kind of value in each column: 0 for NULL only, then integers, other numbers,
/// strings and bytes.
pub(super) fn kinds(query: &str, columns: usize) -> String {
    let names: Vec<String> = (0..columns).map(|index| format!("c{index}")).collect();
    let kind = |name: &String| {
        format!(
            "max(CASE typeof({name}) WHEN 'null' THEN 0 WHEN 'integer' THEN 1 WHEN 'real' THEN 2 WHEN 'text' THEN 3 ELSE 4 END)"
        )
    };
    let kinds: Vec<String> = names.iter().map(kind).collect();
    format!("WITH q({}) AS ({query}) SELECT {} FROM q", names.join(", "), kinds.join(", "))
}

/// Puts a row before those of the query that has a value of the right kind in each column.
pub(super) fn with_sample<'a>(query: &str, columns: impl Iterator<Item = (&'a str, i64)>) -> String {
    let sample = |(name, kind): (&str, i64)| {
        let value = match kind {
            0 => "NULL",
            1 => "0",
            2 => "0.5",
            3 => "''",
            _ => "x'00'",
        };
        format!("{value} AS {}", sql::quoted(name))
    };
    let samples: Vec<String> = columns.map(sample).collect();
    format!("SELECT {} UNION ALL SELECT * FROM ({query})", samples.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_first_row_shows_the_type_of_each_column() {
        let columns = [("id", 1), ("fee", 2), ("a \"note\"", 3), ("photo", 4), ("empty", 0)];
        assert_eq!(
            with_sample("SELECT * FROM t", columns.into_iter()),
            "SELECT 0 AS \"id\", 0.5 AS \"fee\", '' AS \"a \"\"note\"\"\", x'00' AS \"photo\", NULL AS \"empty\" \
             UNION ALL SELECT * FROM (SELECT * FROM t)"
        );
        assert!(kinds("SELECT * FROM t", 2).starts_with("WITH q(c0, c1) AS (SELECT * FROM t) SELECT max("));
    }
}
