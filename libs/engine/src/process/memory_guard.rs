//! Kills a growing child process before the memory limit is reached. With cgroup v2, Kubernetes would otherwise kill
//! the node together with it.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;

/// The registered processes, by PID.
static CHILDREN: Mutex<BTreeMap<i32, Child>> = Mutex::new(BTreeMap::new());

/// Why the guard has killed a process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum MemoryKill {
    #[error("the node killed it at {} MiB, because the memory limit of {} MiB was nearly reached", .bytes >> 20, .limit >> 20)]
    Limit { bytes: u64, limit: u64 },
}

struct Child {
    kill: Arc<OnceLock<MemoryKill>>,
}

/// The guard may kill a process and its descendants until this is released or dropped.
pub struct Registration {
    pid: i32,
    kill: Arc<OnceLock<MemoryKill>>,
}

impl Registration {
    pub fn new(pid: u32) -> Self {
        let registration = Self { pid: pid.cast_signed(), kill: Arc::default() };
        CHILDREN.lock().insert(registration.pid, Child { kill: Arc::clone(&registration.kill) });
        registration
    }

    /// Call this before the process is reaped, because its PID can then be reused.
    pub fn release(&self) {
        let mut children = CHILDREN.lock();
        if children.get(&self.pid).is_some_and(|child| Arc::ptr_eq(&child.kill, &self.kill)) {
            children.remove(&self.pid);
        }
    }

    /// `None` unless the guard has killed the process. It is set before the signal is sent.
    pub fn kill_reason(&self) -> Option<MemoryKill> {
        self.kill.get().copied()
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.release();
    }
}
