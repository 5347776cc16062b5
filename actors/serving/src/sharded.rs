//! A value that many threads add to without contention. Each thread has its own part, unless there are more
//! threads than parts.

use std::cell::Cell;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::{Mutex, MutexGuard};

const PARTS: usize = 16;

#[derive(Debug)]
pub(crate) struct Sharded<T> {
    parts: Vec<Mutex<T>>,
}

impl<T: Default> Default for Sharded<T> {
    fn default() -> Self {
        Self { parts: (0..PARTS).map(|_| Mutex::default()).collect() }
    }
}

impl<T: Default> Sharded<T> {
    /// The part of the calling thread. Must be held only briefly.
    pub(crate) fn local(&self) -> MutexGuard<'_, T> {
        self.parts[this_thread() % PARTS].lock()
    }

    /// Reads one part after the other.
    pub(crate) fn for_each(&self, mut read: impl FnMut(&T)) {
        self.parts.iter().for_each(|part| read(&part.lock()));
    }

    /// Takes every part and leaves an empty one.
    pub(crate) fn take_all(&self) -> Vec<T> {
        self.parts.iter().map(|part| std::mem::take(&mut *part.lock())).collect()
    }
}

/// A small number for this thread, unique until it is reduced to the number of parts.
fn this_thread() -> usize {
    static NEXT: AtomicUsize = AtomicUsize::new(0);
    thread_local! {
        static NUMBER: Cell<usize> = Cell::new(NEXT.fetch_add(1, Ordering::Relaxed));
    }
    NUMBER.with(Cell::get)
}
