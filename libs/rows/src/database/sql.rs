//! Names and queries in the form that SQL statements need.

/// Splits a name into the schema, if it has one, and the table.
pub(super) fn split(table: &str) -> (Option<&str>, &str) {
    match table.rsplit_once('.') {
        Some((schema, table)) => (Some(schema), table),
        None => (None, table),
    }
}

/// Removes comments and semicolons after the last word of a query, so that it can be nested in another one. A
/// query that ends within quotes or a comment stays unchanged.
pub(super) fn without_end(query: &str) -> &str {
    let mut offset = 0;
    let mut end = 0;
    while let Some(first) = query[offset..].chars().next() {
        let Some((length, is_word)) = token(&query[offset..], first) else { return query };
        offset += length;
        if is_word {
            end = offset;
        }
    }
    &query[..end]
}

/// Length of the first token, and whether the query needs it. `None` if the token has no end.
fn token(rest: &str, first: char) -> Option<(usize, bool)> {
    let is_word_character = |letter: char| letter.is_alphanumeric() || letter == '_' || letter == '$';
    // Length up to the next closing `mark`, after an opening mark of `begin` bytes.
    let until = |begin: usize, mark: &str| Some((begin + rest[begin..].find(mark)? + mark.len(), true));
    if rest.starts_with("--") {
        return Some((rest.find('\n').unwrap_or(rest.len()), false));
    }
    if rest.starts_with("/*") {
        return Some((comment(rest)?, false));
    }

    match first {
        ';' => Some((1, false)),
        'e' | 'E' if rest[1..].starts_with('\'') => Some((escaped_text(rest)?, true)),
        // A doubled quote is read as the end of one text and the beginning of the next.
        '\'' => until(1, "'"),
        '"' => until(1, "\""),
        '`' => until(1, "`"),
        '$' => match rest[1..].split_once('$') {
            // PostgreSQL also has strings in the form $tag$ … $tag$.
            Some((tag, _)) if tag.chars().all(|letter| letter.is_alphanumeric() || letter == '_') => {
                until(tag.len() + 2, &rest[..tag.len() + 2])
            }
            _ => Some((1, true)),
        },
        _ if first.is_whitespace() => Some((first.len_utf8(), false)),
        _ if is_word_character(first) => {
            Some((rest.find(|letter: char| !is_word_character(letter)).unwrap_or(rest.len()), true))
        }
        _ => Some((first.len_utf8(), true)),
    }
}

/// Length of a comment, which may contain other comments.
fn comment(rest: &str) -> Option<usize> {
    let mut offset = 0;
    let mut depth = 0;
    loop {
        let next = offset + rest[offset..].find(['/', '*'])?;
        match rest.get(next..next + 2) {
            Some("/*") => depth += 1,
            Some("*/") => depth -= 1,
            _ => {
                offset = next + 1;
                continue;
            }
        }
        offset = next + 2;
        if depth == 0 {
            return Some(offset);
        }
    }
}

/// Length of a text in PostgreSQL's form E'…', where a backslash escapes the next character.
fn escaped_text(rest: &str) -> Option<usize> {
    let mut is_escaped = false;
    for (offset, letter) in rest.char_indices().skip(2) {
        match letter {
            _ if is_escaped => is_escaped = false,
            '\\' => is_escaped = true,
            '\'' if rest[offset..].starts_with("''") => is_escaped = true,
            '\'' => return Some(offset + 1),
            _ => {}
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use datafusion::arrow::util::display::array_value_to_string;
    use datafusion::prelude::SessionContext;
    use proptest::prelude::*;
    use starling_strings::{sql_identifier, sql_string};

    use super::*;

    #[test]
    fn what_stands_behind_a_query_goes_and_nothing_else_does() {
        for (query, left) in [
            ("SELECT 1 -- all", "SELECT 1"),
            ("SELECT 1; -- all\n ;\n", "SELECT 1"),
            ("SELECT 1 /* a /* b */ c */ ;", "SELECT 1"),
            ("-- first\nSELECT 1 -- one\n + 2", "-- first\nSELECT 1 -- one\n + 2"),
            ("SELECT '; -- it''s'", "SELECT '; -- it''s'"),
            ("SELECT E'it\\'s -- ' -- x", "SELECT E'it\\'s -- '"),
            (r"SELECT E'a''b\'c';", r"SELECT E'a''b\'c'"),
            ("SELECT \"a--b\" FROM t;", "SELECT \"a--b\" FROM t"),
            ("SELECT $a$ ' -- $a$ -- x", "SELECT $a$ ' -- $a$"),
            ("SELECT a$b, 'ä' FROM tä --x", "SELECT a$b, 'ä' FROM tä"),
            ("SELECT 'open -- x", "SELECT 'open -- x"),
            ("SELECT 1 /* open", "SELECT 1 /* open"),
            ("SELECT 4 / 2 * 1;", "SELECT 4 / 2 * 1"),
        ] {
            assert_eq!(without_end(query), left);
        }
    }

    #[test]
    fn a_table_may_have_a_schema() {
        assert_eq!(split("Lake.Scores"), (Some("Lake"), "Scores"));
        assert_eq!(split("scores"), (None, "scores"));
        assert_eq!(sql_identifier("a \"b\""), "\"a \"\"b\"\"\"");
    }

    /// Most characters are quotes or other syntax, so that doubled quotes are common.
    const TEXT: &str = r#"(''|""|['"\\;.`$ \n]|--|/\*|[aA]|\PC){1,12}"#;

    proptest! {
        #[test]
        fn datafusion_returns_quoted_strings_and_names_unchanged(text in TEXT, name in TEXT) {
            let sql = format!("SELECT {} AS {}", sql_string(&text), sql_identifier(&name));
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            let rows = runtime.block_on(SessionContext::new().sql(&sql)).unwrap();
            let rows = runtime.block_on(rows.collect()).unwrap();

            prop_assert_eq!(rows[0].schema_ref().field(0).name(), &name);
            prop_assert_eq!(array_value_to_string(rows[0].column(0), 0).unwrap(), text);
        }
    }
}
