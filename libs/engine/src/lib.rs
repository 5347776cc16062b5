//! Opens and runs models: ONNX, Python, tree ensembles and text models. It knows nothing of the cluster, so nodes,
//! workers and `starling run` use the same code.

// Lets `testing.rs` refer to this crate as `starling_engine`, as other crates do.
#[cfg(test)]
extern crate self as starling_engine;

pub mod batching;
pub mod bundle;
mod chain;
pub mod devices;
pub mod error;
pub mod explanations;
pub mod golden;
pub mod gpu;
pub mod input_lengths;
pub mod json_outputs;
pub mod log_pace;
pub mod message_tensors;
pub mod mlserver;
mod named_axes;
pub mod named_columns;
pub mod native;
mod notes;
pub mod onnx;
pub mod outputs;
pub mod parameters;
pub mod process;
mod python;
pub mod remote;
pub mod runs;
pub mod runtime;
pub mod secrets;
pub mod sessions;
mod signature;
pub mod tensor;
pub mod text;
pub mod text_file;
mod unused_settings;
pub mod version_key;

#[cfg(test)]
mod testing;

pub use chain::CHAIN_NOTE;
pub use error::{InferError, LoadError};
pub use notes::Notes;
pub use python::EQUALS_TRAINING;
pub use python::breakage::{Evidence, is_memory_kill};
pub use python::model_env::ModelEnv;
pub use python::model_log::ExceptionLog;
pub use python::sample_file::{SAMPLE_TABLES, SampleReader, prediction_tables, set_sample_reader};
pub use python::settings::PythonSettings;
pub use python::variables::is_reserved_variable;
pub use runtime::{EngineContext, EngineOptions};
pub use signature::Inspection;
pub use version_key::VersionKey;
