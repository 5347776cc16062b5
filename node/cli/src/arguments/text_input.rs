//! Reads a file that was named on the command line; `-` is standard input.

use std::fs::File;
use std::io::{Read, stdin};
use std::path::Path;

use starling_engine::text_file;

use crate::CliError;

/// More than any request or manifest needs.
const BYTES_MAX: u64 = 1 << 30;

pub fn read(path: &Path) -> Result<String, CliError> {
    let is_stdin = path == Path::new("-");
    let text = if is_stdin {
        text_file::read(stdin().lock(), BYTES_MAX)
    } else {
        text_file::read_file(path, BYTES_MAX)
    };
    let name = || if is_stdin { "standard input".to_owned() } else { path.display().to_string() };
    text.map_err(|error| CliError::Local(format!("{} cannot be read: {error}", name())))
}

/// Reads a file that is ASCII except for its comments, such as PEM.
pub fn bytes(path: &Path) -> Result<Vec<u8>, CliError> {
    let mut bytes = Vec::new();
    let read = File::open(path).and_then(|file| {
        starling_tensors::encoding::utf8(file, None).take(BYTES_MAX).read_to_end(&mut bytes)
    });
    match read {
        Ok(_) => Ok(bytes),
        Err(error) => Err(CliError::Local(format!("{} cannot be read: {error}", path.display()))),
    }
}
