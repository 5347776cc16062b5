//! Reads feedback from JSON Lines or from a JSON list. The file may be larger than memory.

use std::io::{self, BufRead, Read};

use starling_api::feedback_json::ItemDefaults;

use super::CliError;
use super::items::LocatedItem;

const ITEM_BYTES_MAX: usize = 64 << 10;

pub(super) struct JsonItems {
    reader: Box<dyn BufRead>,
    file: String,
    defaults: ItemDefaults,
    form: Form,
    /// Number of the line or list element that was read most recently, counted from 1.
    number: u64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Form {
    Lines,
    List,
    /// The closing bracket of the list was read.
    AfterList,
}

impl JsonItems {
    pub(super) fn new(mut reader: Box<dyn BufRead>, file: &str, defaults: ItemDefaults) -> io::Result<Self> {
        let (blank_lines, first) = skip_whitespace(&mut reader)?;
        let (form, number) = if first == Some(b'[') { (Form::List, 0) } else { (Form::Lines, blank_lines) };
        if form == Form::List {
            reader.consume(1);
        }
        Ok(Self { reader, file: file.to_owned(), defaults, form, number })
    }

    /// Returns `None` at the end.
    pub(super) fn read(&mut self) -> Result<Option<LocatedItem>, CliError> {
        loop {
            self.number += 1;
            let location =
                format!("{} {}", if self.form == Form::Lines { "line" } else { "item" }, self.number);
            let unreadable =
                |file: &str, reason: &str| CliError::Local(format!("{file}: {location}: {reason}"));
            let bytes = match self.form {
                Form::Lines => self.line(),
                Form::List => self.element().map(Some),
                Form::AfterList => self.end().map(|()| None),
            };
            let Some(bytes) = bytes.map_err(|error| unreadable(&self.file, &error.to_string()))? else {
                return Ok(None);
            };
            let text = std::str::from_utf8(&bytes)
                .map_err(|_| unreadable(&self.file, "this is not UTF-8; save the file as UTF-8"))?;
            if !text.trim().is_empty() {
                return Ok(Some(LocatedItem {
                    item: self.defaults.item_of_text(text.trim()).map_err(String::from),
                    location,
                }));
            }
        }
    }

    fn line(&mut self) -> io::Result<Option<Vec<u8>>> {
        let mut line = Vec::new();
        match Read::take(&mut self.reader, ITEM_BYTES_MAX as u64).read_until(b'\n', &mut line)? {
            0 => Ok(None),
            ITEM_BYTES_MAX if !line.ends_with(b"\n") => Err(too_long()),
            _ => Ok(Some(line)),
        }
    }

    /// Reads up to the comma or bracket that ends an element of the list.
    fn element(&mut self) -> io::Result<Vec<u8>> {
        let mut element = Vec::new();
        let mut depth = 0_u32;
        let mut is_in_string = false;
        let mut is_escaped = false;
        while element.len() < ITEM_BYTES_MAX {
            let next = self.reader.fill_buf()?.first().copied();
            let byte = next.ok_or_else(|| io::Error::other("the file ends before the list does"))?;
            self.reader.consume(1);
            match byte {
                _ if is_escaped => is_escaped = false,
                b'\\' if is_in_string => is_escaped = true,
                b'"' => is_in_string = !is_in_string,
                _ if is_in_string => {}
                b',' if depth == 0 => return Ok(element),
                b']' if depth == 0 => {
                    self.form = Form::AfterList;
                    return Ok(element);
                }
                b'{' | b'[' => depth += 1,
                b'}' | b']' => depth = depth.saturating_sub(1),
                _ => {}
            }
            element.push(byte);
        }
        Err(too_long())
    }

    fn end(&mut self) -> io::Result<()> {
        match skip_whitespace(&mut self.reader)? {
            (_, None) => Ok(()),
            (_, Some(_)) => Err(io::Error::other("there is more text after the list")),
        }
    }
}

/// Returns the number of line ends that were skipped, and the next byte without consuming it.
fn skip_whitespace(reader: &mut impl BufRead) -> io::Result<(u64, Option<u8>)> {
    let mut lines = 0;
    loop {
        match reader.fill_buf()?.first().copied() {
            Some(byte) if byte.is_ascii_whitespace() => lines += u64::from(byte == b'\n'),
            next => return Ok((lines, next)),
        }
        reader.consume(1);
    }
}

fn too_long() -> io::Error {
    io::Error::other(format!("it is longer than {ITEM_BYTES_MAX} bytes"))
}
