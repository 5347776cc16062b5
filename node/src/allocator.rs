//! Sets how soon the allocator returns free memory to the operating system.

#![allow(unsafe_code)]

use std::ffi::{c_int, c_long};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// `mi_option_purge_delay` of mimalloc's `mimalloc.h`, which the binding leaves out.
const PURGE_DELAY: c_int = 15;
/// The default of one second lets a burst of large requests take three times the memory that they need. The
/// default suits table processing, where each batch reuses the memory of the previous one.
const PURGE_DELAY_MILLIS: c_long = 10;

unsafe extern "C" {
    fn mi_option_set_default(option: c_int, value: c_long);
}

/// Makes the allocator return free memory soon, unless `MIMALLOC_PURGE_DELAY` sets a delay.
pub(crate) fn purge_soon() {
    // SAFETY: the function accepts any number, and ignores numbers that are not an option.
    unsafe { mi_option_set_default(PURGE_DELAY, PURGE_DELAY_MILLIS) }
}
