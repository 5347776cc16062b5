//! Logs, metrics and traces of a node.

mod gpus;
mod log_buffer;
mod log_lines;
mod logs;
mod metrics;
mod otlp;

pub use gpus::{GpuInventory, Gpus};
pub use log_buffer::{BufferedLine, displayed_text, level_of, newest_lines};
pub use log_lines::write_stderr;
pub use logs::start_logs;
pub use metrics::Metrics;
pub use otlp::{ExportTasks, Exporter, Tracer};
