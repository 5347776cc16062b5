//! The process that runs models: its memory, libraries, children and thread priorities.

pub mod memory;
pub mod memory_guard;
pub mod preload;
pub mod process_groups;
pub mod thread_priority;
