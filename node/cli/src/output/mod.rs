//! Prints results as a table, JSON or YAML.

pub(crate) mod bars;
pub(crate) mod progress;

use std::fs;
use std::io::{ErrorKind, IsTerminal, Write};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use clap::ValueEnum;
use comfy_table::{ContentArrangement, Table, presets};
use serde::Serialize;
use starling_strings::shorten;

use super::CliError;

/// Longest line that is sure to fit a terminal.
pub const TERMINAL_CHARACTERS: usize = 80;
/// Number of spaces between two columns.
const GAP: usize = 2;
/// Prefix of a reason: an explanation, such as why a version failed, that is printed under its row of a table.
const INDENT: &str = "  ";
/// Minimum length of a truncated cell. A shorter one could not be understood.
const SHORTENED_CHARACTERS_MIN: usize = 12;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum)]
pub enum OutputFormat {
    /// A table
    #[default]
    Table,
    /// A table with more columns
    Wide,
    /// One JSON document
    Json,
    /// One YAML document
    Yaml,
}

/// Set while stdout is reserved for a command's final document.
static IS_STDOUT_RESERVED: AtomicBool = AtomicBool::new(false);

/// The output of a command that reports its progress.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum)]
pub enum ProgressFormat {
    /// Human-readable lines
    #[default]
    Text,
    /// One JSON document at the end. The lines go to stderr
    Json,
}

impl ProgressFormat {
    /// For JSON, sends all lines to stderr until [`print_document`] is called.
    pub fn begin(self) {
        IS_STDOUT_RESERVED.store(self == Self::Json, Ordering::Relaxed);
    }
}

/// Prints rows as a table, or the whole result as a document.
pub fn print<T: Serialize>(
    format: OutputFormat,
    answer: &T,
    columns: &[&str],
    rows: impl FnOnce(&T) -> Vec<Vec<String>>,
) -> Result<(), CliError> {
    match format {
        OutputFormat::Table | OutputFormat::Wide => print_table(columns, rows(answer)),
        OutputFormat::Json | OutputFormat::Yaml => print_document(format, answer),
    }
}

/// Prints the result as YAML if that is the format, and otherwise as JSON.
pub fn print_document<T: Serialize>(format: OutputFormat, answer: &T) -> Result<(), CliError> {
    let text = match format {
        OutputFormat::Yaml => serde_saphyr::to_string(answer).map_err(|error| error.to_string()),
        OutputFormat::Json | OutputFormat::Table | OutputFormat::Wide => {
            serde_json::to_string_pretty(answer).map_err(|error| error.to_string())
        }
    };
    let text = text.map_err(|reason| CliError::Local(format!("the response cannot be written: {reason}")))?;
    IS_STDOUT_RESERVED.store(false, Ordering::Relaxed);
    print_line(text.trim_end())
}

/// Prints a table without borders, as `kubectl` users expect.
pub fn print_table(columns: &[&str], rows: Vec<Vec<String>>) -> Result<(), CliError> {
    print_line(&table_lines(columns, rows).join("\n"))
}

/// Returns the lines that [`print_table`] prints.
pub fn table_lines(columns: &[&str], rows: Vec<Vec<String>>) -> Vec<String> {
    let mut table = Table::new();
    table.load_style(presets::NOTHING).set_content_arrangement(ContentArrangement::Disabled);
    table.set_header(columns.iter().map(|column| column.to_uppercase()));
    table.add_rows(rows);
    table.lines().map(|line| line.strip_prefix(' ').unwrap_or(&line).trim_end().to_owned()).collect()
}

/// Returns the lines of a table whose rows may have a reason. A reason may be long, so it is printed under
/// its row.
pub fn lines_with_reasons(columns: &[&str], rows: Vec<Vec<String>>, reasons: &[String]) -> Vec<String> {
    let mut table = table_lines(columns, rows).into_iter();
    let mut lines: Vec<String> = table.next().into_iter().collect();
    for (row, reason) in table.zip(reasons) {
        lines.push(row);
        if !reason.is_empty() {
            lines.push(format!("{INDENT}{}", reason.split_whitespace().collect::<Vec<_>>().join(" ")));
        }
    }
    lines
}

/// Prints lines. On a terminal, long reasons are word-wrapped. In a pipe or file, each stays on one line.
pub fn print_wrapped(lines: &[String]) -> Result<(), CliError> {
    if !std::io::stdout().is_terminal() {
        return print_line(&lines.join("\n"));
    }
    let lines: Vec<String> = lines.iter().map(|line| wrap_line(line, TERMINAL_CHARACTERS)).collect();
    print_line(&lines.join("\n"))
}

fn wrap_line(line: &str, characters_max: usize) -> String {
    if line.chars().count() <= characters_max || !line.starts_with(INDENT) {
        return line.to_owned();
    }
    let mut text = String::new();
    let mut line_width = 0;
    for word in line.split_whitespace() {
        // Each word counts with the space before it. A line's first word has none, hence the `- 1` below.
        let characters = word.chars().count() + 1;
        if text.is_empty() {
            text += INDENT;
            line_width = INDENT.len() - 1;
        } else if line_width + characters > characters_max {
            text += &format!("\n{INDENT}{INDENT}");
            line_width = 2 * INDENT.len() - 1;
        } else {
            text.push(' ');
        }
        text += word;
        line_width += characters;
    }
    text
}

/// Truncates the cells of one column, so that the table fits a terminal. `index` is the index of the column.
pub fn shorten_column(columns: &[&str], rows: &mut [Vec<String>], index: usize) {
    let width = |column: usize| {
        let cells = rows.iter().filter_map(|row| row.get(column)).map(|cell| cell.chars().count());
        cells.max().unwrap_or_default().max(columns[column].len())
    };
    let others = (0..columns.len()).filter(|column| *column != index);
    let taken: usize = others.map(|column| width(column) + GAP).sum();
    let available = TERMINAL_CHARACTERS.saturating_sub(taken).max(SHORTENED_CHARACTERS_MIN);
    for cell in rows.iter_mut().filter_map(|row| row.get_mut(index)) {
        *cell = shorten(cell, available).into_owned();
    }
}

/// Prints a line of a result to stdout. If the reader has gone (`| head`), the command ends, because nobody
/// would see the rest.
pub fn print_line(line: &str) -> Result<(), CliError> {
    print_text(&format!("{line}\n"))
}

/// Like [`print_line`], for a text that already has its line ends.
pub fn print_text(text: &str) -> Result<(), CliError> {
    if IS_STDOUT_RESERVED.load(Ordering::Relaxed) {
        note(text.trim_end_matches('\n'));
        return Ok(());
    }
    let mut stdout = std::io::stdout().lock();
    match stdout.write_all(text.as_bytes()).and_then(|()| stdout.flush()) {
        Err(error) if error.kind() == ErrorKind::BrokenPipe => Err(CliError::NobodyReads),
        Err(error) => Err(CliError::Local(format!("stdout: {error}"))),
        Ok(()) => Ok(()),
    }
}

/// Prints a line about a change to the cluster. The command continues if stdout is closed, because carrying out
/// only half of the changes would be worse.
pub fn print_done(line: &str) -> Result<(), CliError> {
    match print_line(line) {
        Err(CliError::NobodyReads) => Ok(()),
        printed => printed,
    }
}

/// Refuses devices and pipes, such as `/dev/null`, because a new file would replace them.
pub fn require_replaceable(path: &Path) -> Result<(), CliError> {
    // `/dev/stdout` is a link to the file that the shell has opened.
    let is_descriptor_link = fs::read_link(path).is_ok_and(|to| to.starts_with("/proc"));
    match fs::metadata(path) {
        Ok(metadata) if is_descriptor_link || !(metadata.is_file() || metadata.is_dir()) => {
            Err(CliError::Local(format!(
                "{}: it is a device or a pipe, and a file would replace it",
                path.display()
            )))
        }
        _ => Ok(()),
    }
}

/// Prints a line to stderr. Ignores errors, on which `eprintln!` would panic.
pub fn note(line: &str) {
    let _ = writeln!(std::io::stderr().lock(), "{line}");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_column_is_cut_to_what_the_others_leave_of_a_terminal() {
        let columns = ["name", "is", "state"];
        let row = |name: &str, is: &str, state: &str| [name, is, state].map(str::to_owned).to_vec();
        let mut rows = vec![row("nightly", &"x".repeat(100), "done"), row("b", "short", "")];
        shorten_column(&columns, &mut rows, 1);
        let lines = table_lines(&columns, rows);
        assert_eq!(lines[0].chars().count(), TERMINAL_CHARACTERS);
        assert_eq!(lines[1], format!("nightly  {}…  done", "x".repeat(63)));
        assert_eq!(lines[2], "b        short");
    }

    #[test]
    fn a_reason_stands_under_its_row_and_is_broken_between_words() {
        let rows = vec![vec!["a".to_owned()], vec!["b".to_owned()]];
        let lines = lines_with_reasons(&["name"], rows, &["one two\nthree four".to_owned(), String::new()]);
        assert_eq!(lines, ["NAME", "a", "  one two three four", "b"]);
        assert_eq!(wrap_line(&lines[2], 12), "  one two\n    three\n    four");
        assert_eq!(wrap_line("  one two th", 12), "  one two th");
        assert_eq!(wrap_line("a row of the table", 12), "a row of the table");
    }
}
