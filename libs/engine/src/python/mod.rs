//! Runs Python models, each in a process of its own.
//!
//! The node starts the interpreter with the package `libs/engine/python/starling_runner/`, which loads the model and
//! runs it. Requests and responses are in shared memory, and their locations are sent over a socket. If the process
//! ends, its instance ends with it, and another one runs the requests again. The process never outlives the node.

pub(crate) mod breakage;
mod command;
mod description;
pub(crate) mod model_env;
pub(crate) mod model_log;
mod model_process;
mod python_session;
mod run_folder;
pub(crate) mod sample_file;
pub(crate) mod settings;
mod shared_memory;
mod starting;
pub(crate) mod variables;
mod wire;

pub(super) use command::{ExportInstructions, Tracing};
pub(super) use description::Description;
pub use description::EQUALS_TRAINING;
pub(super) use model_process::ModelProcess;
pub(super) use python_session::PythonSession;
pub(super) use starting::{Export, OpenError, PLAN_BYTES_MAX, StartingProcess};
pub(super) use wire::CallFrame;

#[cfg(test)]
mod tests;
