//! Scoring tables uses only the cores that others leave idle, so that a node on this machine answers first.

#![allow(unsafe_code)]

/// Lets this thread, and all that it starts, run only when nothing else does. Has no effect if that is not
/// permitted.
pub fn enter() {
    let priority = libc::sched_param { sched_priority: 0 };
    // SAFETY: the pointer refers to a whole structure that outlives the call, and the call does not keep it;
    // 0 stands for the calling thread.
    let _ = unsafe { libc::sched_setscheduler(0, libc::SCHED_IDLE, &raw const priority) };
}
