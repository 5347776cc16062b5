//! Opens and runs models: ONNX, Python, tree ensembles and text models. It knows nothing of the cluster, so nodes,
//! workers and `starling run` use the same code.

// `testing.rs` names this crate as the other crates do.
#[cfg(test)]
extern crate self as starling_engine;

pub mod bundle;
pub mod category_rows;
mod cuda_libraries;
pub mod declared_batching;
pub mod devices;
pub mod error;
pub mod explanations;
pub mod golden;
pub mod gpu_context;
pub mod gpu_options;
pub mod gpus;
pub mod input_lengths;
mod library_search;
pub mod local_model;
pub mod log_pace;
pub mod memory;
pub mod message_tensors;
mod named_axes;
pub mod named_classes;
pub mod named_columns;
mod onnx_messages;
mod onnx_session;
mod output_kind;
pub mod output_map;
pub mod oversize;
pub mod preload;
pub mod probe_request;
pub mod process_groups;
mod python;
pub mod remote;
pub mod row_batches;
pub mod row_batching;
mod row_influence;
pub mod run_error;
pub mod run_stop;
pub mod runtime;
mod runtime_log;
pub mod session;
pub mod session_options;
mod session_pool;
mod shared_session;
mod signature;
mod telemetry_opt_out;
pub mod tensor;
pub mod tensorrt;
pub mod text;
pub mod text_file;
pub mod text_locale;
pub mod thread_priority;
pub mod time_limit;
pub mod trees;
mod trial;
mod unused_settings;
pub mod version_key;
mod zip_map;

#[cfg(test)]
mod testing;

pub use error::{InferError, LoadError};
pub use python::model_log::ExceptionLog;
pub use python::sample_file::{SAMPLE_TABLES, SampleReader, set_sample_reader};
pub use python::settings::{PythonSettings, has_fallen_back};
pub use runtime::{OnnxRuntime, OrtOptions};
pub use signature::Inspection;
pub use version_key::VersionKey;
