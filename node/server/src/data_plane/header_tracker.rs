//! Detects whether a connection is receiving the *head* (request line and headers) of an HTTP/1.1 request. hyper has a
//! single time limit for slow heads and for connections that are idle between two requests. To limit only slow heads,
//! each connection notes when it reads and when it responds.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

/// First bytes of an HTTP/2 connection. No method of HTTP/1.1 begins with them.
const HTTP2_PREFIX: &[u8] = b"PRI ";

/// Counters of one connection. Only one task at a time increments them.
#[derive(Debug, Default)]
pub(super) struct HeaderTracker {
    is_http2: AtomicBool,
    /// Number of reads that returned data.
    reads: AtomicU64,
    /// Value of `reads` when the last request was answered.
    reads_at_last_response: AtomicU64,
    is_responding: AtomicBool,
    /// Number of complete heads.
    received: AtomicU64,
}

impl HeaderTracker {
    pub(super) fn is_http2(&self) -> bool {
        self.is_http2.load(Relaxed)
    }

    /// Sequence number of the head that has started and is not complete; `None` if there is no such head.
    pub(super) fn pending_head(&self) -> Option<u64> {
        let is_awaited = !self.is_http2.load(Relaxed)
            && !self.is_responding.load(Relaxed)
            && self.reads.load(Relaxed) != self.reads_at_last_response.load(Relaxed);
        is_awaited.then(|| self.received.load(Relaxed))
    }

    /// Marks a request with a complete head as being answered, until the returned value is dropped.
    pub(super) fn begin_response(&self) -> ResponseGuard<'_> {
        if !self.is_http2.load(Relaxed) {
            self.is_responding.store(true, Relaxed);
            self.received.store(self.received.load(Relaxed) + 1, Relaxed);
        }
        ResponseGuard(self)
    }

    /// Records that the bytes read so far do not begin a head.
    pub(super) fn note_request_end(&self) {
        self.reads_at_last_response.store(self.reads.load(Relaxed), Relaxed);
    }

    pub(super) fn note_read(&self, read: &[u8]) {
        if read.is_empty() || self.is_http2.load(Relaxed) {
            return;
        }
        let reads = self.reads.load(Relaxed);
        if reads == 0 && read.starts_with(HTTP2_PREFIX) {
            self.is_http2.store(true, Relaxed);
        }
        self.reads.store(reads + 1, Relaxed);
    }
}

pub(super) struct ResponseGuard<'a>(&'a HeaderTracker);

impl Drop for ResponseGuard<'_> {
    fn drop(&mut self) {
        let Self(heads) = self;
        if !heads.is_http2.load(Relaxed) {
            heads.note_request_end();
            heads.is_responding.store(false, Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_head_is_awaited_from_its_first_byte_to_its_last() {
        let heads = HeaderTracker::default();
        assert_eq!(heads.pending_head(), None, "nothing has come yet");
        heads.note_read(b"POST / HT");
        assert_eq!(heads.pending_head(), Some(0));
        let begin_response = heads.begin_response();
        assert_eq!(heads.pending_head(), None);
        heads.note_read(b"the body");
        drop(begin_response);
        assert_eq!(heads.pending_head(), None, "the connection is idle");
        heads.note_read(b"G");
        assert_eq!(heads.pending_head(), Some(1));
    }

    #[test]
    fn http2_sends_other_things_than_heads() {
        let heads = HeaderTracker::default();
        heads.note_read(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n");
        heads.note_read(b"a ping");
        assert_eq!(heads.pending_head(), None);
    }
}
