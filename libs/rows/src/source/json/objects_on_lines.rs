//! Puts each JSON object on a line of its own, if the file is one list or its objects span several lines.

use std::io::{self, Cursor, ErrorKind, Read};

use crate::source::text::opened::{ByteSource, peek};

/// Longer than the first line of nearly every file with one object per line.
const HEAD_BYTES: u64 = 64 << 10;
const CHUNK_BYTES: u64 = 64 << 10;

/// Rewrites a list of objects, or objects that span lines, to one object per line. Other content is unchanged.
pub(in crate::source) fn on_lines(source: ByteSource) -> io::Result<ByteSource> {
    let (head, source) = peek(source, HEAD_BYTES)?;
    Ok(if is_list_of_objects(&head) || is_object_over_lines(&head) {
        Box::new(ObjectLines {
            source,
            arranged: Cursor::default(),
            state: State::default(),
            list: if head.trim_ascii_start().starts_with(b"[") { List::Ahead } else { List::Closed },
        })
    } else {
        source
    })
}

fn is_list_of_objects(head: &[u8]) -> bool {
    let first = head.trim_ascii_start().strip_prefix(b"[").map(<[u8]>::trim_ascii_start);
    first.is_some_and(|first| first.starts_with(b"{"))
}

/// Whether the first object continues on the second line. That line must begin with a key: if it begins with
/// another object, the first line is merely truncated.
fn is_object_over_lines(head: &[u8]) -> bool {
    let mut lines = head.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii).filter(|line| !line.is_empty());
    let (Some(first), Some(second)) = (lines.next(), lines.next()) else { return false };
    let mut state = State::default();
    first.iter().for_each(|byte| _ = state.advance(*byte));
    first.starts_with(b"{") && state.depth > 0 && !state.is_in_string && second.starts_with(b"\"")
}

/// Parser state at the current byte.
#[derive(Default)]
struct State {
    /// Number of open lists and objects.
    depth: u32,
    is_in_string: bool,
    is_escaped: bool,
    /// The current output line is not empty.
    has_started: bool,
}

impl State {
    /// Returns whether the byte belongs to a string.
    fn advance(&mut self, byte: u8) -> bool {
        if self.is_in_string {
            let is_end = byte == b'"' && !self.is_escaped;
            self.is_escaped = byte == b'\\' && !self.is_escaped;
            self.is_in_string = !is_end;
            return true;
        }
        match byte {
            b'"' => self.is_in_string = true,
            b'{' | b'[' => self.depth += 1,
            b'}' | b']' => self.depth = self.depth.saturating_sub(1),
            _ => {}
        }
        false
    }
}

/// How far the outermost list has been read. Files that are not a list begin as `Closed`.
#[derive(PartialEq)]
enum List {
    /// The opening bracket is still to be removed.
    Ahead,
    Open,
    Closed,
}

struct ObjectLines {
    source: ByteSource,
    arranged: Cursor<Vec<u8>>,
    state: State,
    list: List,
}

impl ObjectLines {
    /// Values between the objects get a line too, so that they are reported as bad rows.
    fn arrange(&mut self, byte: u8, to: &mut Vec<u8>) {
        let is_between = self.state.depth == 0 && !self.state.is_in_string;
        if is_between && self.list == List::Ahead && !self.state.has_started && byte == b'[' {
            self.list = List::Open;
            return;
        }
        if is_between && (byte.is_ascii_whitespace() || matches!(byte, b',' | b']')) {
            if byte == b']' {
                self.list = List::Closed;
            }
            if std::mem::take(&mut self.state.has_started) {
                to.push(b'\n');
            }
            return;
        }
        let belongs_to_string = self.state.advance(byte);
        self.state.has_started = true;
        to.push(if !belongs_to_string && matches!(byte, b'\n' | b'\r') { b' ' } else { byte });
        if byte == b'}' && !belongs_to_string && self.state.depth == 0 {
            to.push(b'\n');
            self.state.has_started = false;
        }
    }
}

impl Read for ObjectLines {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            let count = self.arranged.read(buffer)?;
            if count > 0 || buffer.is_empty() {
                return Ok(count);
            }
            let mut chunk = Vec::new();
            if self.source.by_ref().take(CHUNK_BYTES).read_to_end(&mut chunk)? == 0 {
                if self.list == List::Open {
                    let reason = "its JSON list has no end, so rows may be missing; write the file again";
                    return Err(io::Error::new(ErrorKind::UnexpectedEof, reason));
                }
                return Ok(0);
            }
            let mut arranged = Vec::with_capacity(chunk.len() + 64);
            for byte in chunk {
                self.arrange(byte, &mut arranged);
            }
            self.arranged = Cursor::new(arranged);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn arranged(text: &str) -> String {
        let mut read = String::new();
        on_lines(Box::new(Cursor::new(text.to_owned()))).unwrap().read_to_string(&mut read).unwrap();
        read
    }

    #[test]
    fn each_object_gets_a_line_however_it_was_written() {
        for (text, expected) in [
            ("[{\"a\": 1}, {\"a\": [2, {}]}]\n", "{\"a\": 1}\n{\"a\": [2, {}]}\n"),
            ("[\r\n  {\r\n    \"a\": \"x],\\\"}\"\r\n  }\r\n]", "{      \"a\": \"x],\\\"}\"    }\n"),
            ("{\n\"a\": 1\n}\n{\n\"a\": 2\n}\n", "{ \"a\": 1 }\n{ \"a\": 2 }\n"),
            ("[{\"a\": 1}, 7, [8], \"x,y\"]", "{\"a\": 1}\n7\n[8]\n\"x,y\"\n"),
        ] {
            assert_eq!(arranged(text), expected);
        }
    }

    #[test]
    fn a_list_that_is_cut_off_is_refused() {
        for text in ["[{\"a\": 1}", "[{\"a\": 1},\n", "[{\"a\": 1}, {\"a\": [2]"] {
            let mut lines = on_lines(Box::new(Cursor::new(text))).unwrap();
            let refused = lines.read_to_string(&mut String::new()).unwrap_err().to_string();
            assert!(refused.starts_with("its JSON list has no end"), "{refused}");
        }
    }

    #[test]
    fn everything_else_stays_as_it_is() {
        for text in
            ["{\"a\": 1}\n{\"a\": 2}\n", "{\"a\": 1,\n{\"a\": 2}\n", "[1, 2]\n", "a,b\n[1],2\n", "", "{\n"]
        {
            assert_eq!(arranged(text), text);
        }
    }
}
