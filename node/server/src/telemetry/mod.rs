//! Logs, metrics and traces of a node.

mod gpus;
mod log_buffer;
mod log_lines;
mod logs;
mod metrics;
mod otlp;

pub(crate) use gpus::Gpus;
pub(crate) use log_buffer::{BufferedLine, level_of, newest_lines};
pub(crate) use log_lines::write_stderr;
pub(crate) use logs::start_logs;
pub(crate) use metrics::Metrics;
pub(crate) use otlp::{ExportTasks, Exporter, Tracer};
