//! Process exit, and the exit codes that docs/reference/cli-conventions.md documents.
#![allow(unsafe_code)]

use std::io::{self, Write};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use parking_lot::Mutex;

use crate::process::scratch;

pub const SUCCESS: u8 = 0;
/// The command failed; the reason is on stderr.
pub const FAILED: u8 = 1;
/// A flag or setting is wrong. Nothing was done, and another try would fail in the same way.
pub const CANNOT_START: u8 = 2;
/// The main thread has panicked. Every Rust program uses this code.
pub const PANICKED: u8 = 101;

/// Commands flush their own output and check the result, so this only limits the wait for a reader that hangs.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// Ends the process, after it has flushed its output and removed its temporary files. Any thread may call this,
/// and the first call decides the code. A node first stores its data and exports its telemetry (`serve/`).
///
/// `std::process::exit` and a return from `main` would run the static destructors of C libraries. A thread that
/// is still inside ONNX Runtime then crashes, and the process ends with a signal instead of its code.
pub fn end(code: u8) -> ! {
    static ENDING: Mutex<()> = Mutex::new(());
    let _first = ENDING.lock();
    flush_output();
    scratch::remove();
    // SAFETY: `_exit` has no preconditions.
    unsafe { libc::_exit(i32::from(code)) }
}

/// Uses a thread of its own, because another thread may hold the lock of stdout while it waits for a reader.
fn flush_output() {
    let (done, is_done) = mpsc::channel();
    let _ = thread::Builder::new().spawn(move || {
        let _ = io::stdout().flush();
        // Custom operators and database drivers print through the C library.
        // SAFETY: a null pointer means all open streams, and each is locked while it is flushed.
        unsafe { libc::fflush(std::ptr::null_mut()) };
        let _ = done.send(());
    });
    let _ = is_done.recv_timeout(FLUSH_TIMEOUT);
}
