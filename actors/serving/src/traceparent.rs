//! The header `traceparent` of W3C Trace Context. It names the trace that a request belongs to, and the span
//! of its caller.

use std::fmt;

/// No version may have this number.
const INVALID_VERSION: u128 = 0xff;
const SAMPLED: u128 = 1;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Traceparent {
    pub trace_id: u128,
    /// The span of the caller; 0 if the trace begins here.
    pub span_id: u64,
    /// Whether the caller records its part of the trace.
    pub is_sampled: bool,
}

impl Traceparent {
    /// Begins a trace with a random id.
    pub fn new_trace() -> Self {
        Self { trace_id: rand::random(), span_id: 0, is_sampled: true }
    }

    /// Returns `None` if the text is invalid. Versions after 00 may have more fields.
    pub fn read(text: &str) -> Option<Self> {
        let mut fields = text.trim().splitn(5, '-');
        let mut number = |digits| hexadecimal(fields.next()?, digits);
        let version = number(2)?;
        let trace_id = number(32)?;
        let span_id = number(16)?;
        let flags = number(2)?;
        let has_more = fields.next().is_some();
        let span_id = u64::try_from(span_id).ok()?;
        let is_valid =
            version != INVALID_VERSION && trace_id != 0 && span_id != 0 && (version > 0 || !has_more);
        is_valid.then_some(Self { trace_id, span_id, is_sampled: flags & SAMPLED == SAMPLED })
    }
}

impl fmt::Display for Traceparent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { trace_id, span_id, is_sampled } = self;
        write!(f, "00-{trace_id:032x}-{span_id:016x}-{:02x}", u8::from(*is_sampled))
    }
}

/// Reads a number of exactly this many digits. Capital letters are invalid.
fn hexadecimal(text: &str, digits: usize) -> Option<u128> {
    let is_digit = |byte: u8| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
    if text.len() != digits || !text.bytes().all(is_digit) {
        return None;
    }
    u128::from_str_radix(text, 16).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected results are those of OpenTelemetry for Python.
    #[test]
    fn a_header_is_read_as_other_services_read_it() {
        const TRACE: &str = "0af7651916cd43dd8448eb211c80319c";
        const SPAN: &str = "b7ad6b7169203331";
        let valid = |version: &str, rest: &str| format!("{version}-{TRACE}-{SPAN}-{rest}");
        for (text, sampled) in [
            (valid("00", "01"), Some(true)),
            (valid("00", "00"), Some(false)),
            (valid("00", "03"), Some(true)),
            (valid("cc", "01"), Some(true)),
            (valid("cc", "01-what-the-future-holds"), Some(true)),
            (valid("00", "01-more"), None),
            (valid("ff", "01"), None),
            (format!("00-{}-{SPAN}-01", "0".repeat(32)), None),
            (format!("00-{TRACE}-{}-01", "0".repeat(16)), None),
            (format!("00-{}-{SPAN}-01", TRACE.to_uppercase()), None),
            (valid("00", "1"), None),
            (format!("00-{}-{SPAN}-01", &TRACE[..31]), None),
            (format!(" {} ", valid("00", "01")), Some(true)),
            (String::new(), None),
        ] {
            let expected = sampled.map(|is_sampled| Traceparent {
                trace_id: 0x0af7_6519_16cd_43dd_8448_eb21_1c80_319c,
                span_id: 0xb7ad_6b71_6920_3331,
                is_sampled,
            });
            assert_eq!(Traceparent::read(&text), expected, "{text}");
        }
    }

    #[test]
    fn what_is_written_is_read_again() {
        let text = "00-0000000000000000000000000000000a-000000000000000b-01";
        assert_eq!(Traceparent::read(text).unwrap().to_string(), text);
    }
}
