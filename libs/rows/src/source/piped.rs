//! Opens standard input and pipes, which can be read only once.

use std::os::unix::fs::FileTypeExt;
use std::path::PathBuf;
use std::{fs, io};

use tempfile::NamedTempFile;

use super::catalog::text_format;
use super::csv::CsvFormatOptions;
use super::format::{self, RecognisedSource};
use super::text::opened::{ByteSource, OpenedText};
use super::text::table::TextFormat;
use crate::RowsError;
use crate::storage::FileHandle;

const STDIN: &str = "standard input";

pub(super) enum PipedInput {
    Text(OpenedText, TextFormat),
    /// A copy of the entire input: the other formats have their index at the end.
    Copy(NamedTempFile),
}

/// Returns the rows of standard input, or of a pipe such as `<(…)` in a shell, and its name. Returns `None` for
/// other addresses.
pub(super) async fn open(
    from: &[String],
    form: &CsvFormatOptions,
) -> Result<Option<(String, PipedInput)>, RowsError> {
    let is_pipe = |address: &&String| fs::metadata(address).is_ok_and(|found| found.file_type().is_fifo());
    let (name, pipe) = match from {
        [only] if only == "-" => (STDIN.to_owned(), None),
        [only] if is_pipe(&only) => (only.clone(), Some(FileHandle::local(PathBuf::from(only))?)),
        several => match several.iter().find(is_pipe) {
            Some(pipe) => {
                let reason = "it is a pipe, which cannot be read together with other sources; save its rows to a file first";
                return Err(RowsError::file(pipe, reason));
            }
            None => return Ok(None),
        },
    };
    let source_name = name.clone();
    let form = form.clone();
    // While this waits for the first rows, Ctrl-C must still end the command.
    let opened = tokio::task::spawn_blocking(move || {
        let source: ByteSource = match pipe {
            Some(pipe) => pipe.open()?,
            None => Box::new(io::stdin()),
        };
        begin(source, &form, &source_name)
    });
    let opened = opened.await.unwrap_or_else(|error| Err(RowsError::unusable(error)));
    Ok(Some((name, opened?)))
}

fn begin(source: ByteSource, form: &CsvFormatOptions, name: &str) -> Result<PipedInput, RowsError> {
    let recognised =
        format::recognise_source(source, form).map_err(|reason| RowsError::file(name, reason))?;
    let RecognisedSource { format, mut source, note } = recognised;
    let Some(format) = text_format(format) else {
        let mut temp_file = NamedTempFile::new()?;
        io::copy(&mut source, &mut temp_file)?;
        return Ok(PipedInput::Copy(temp_file));
    };
    // The source is UTF-8 by now.
    let mut text = OpenedText::new(source, &CsvFormatOptions::default())?;
    text.note = note;
    Ok(PipedInput::Text(text, format))
}
