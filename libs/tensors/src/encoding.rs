//! Converts text to UTF-8. An encoding is never guessed.

use std::io::Read;

use encoding_rs::{Encoding, UTF_8};
use encoding_rs_io::DecodeReaderBytesBuilder;

/// Decodes a text by its byte-order mark, which is removed, or else as `stated`. Without either, the bytes pass
/// unchanged, so that the caller can report where they are not UTF-8.
pub fn utf8<R: Read>(source: R, stated: Option<&'static Encoding>) -> impl Read + use<R> {
    let stated = stated.filter(|encoding| *encoding != UTF_8);
    let mut builder = DecodeReaderBytesBuilder::new();
    builder.encoding(stated).bom_override(true).strip_bom(true).utf8_passthru(stated.is_none()).build(source)
}
