//! Reads rows from files, scores them with a model, and writes the predictions to files.
//!
//! ```text
//! source ──► record batches ──► columns to tensors ──► the model ──► tensors to columns ──► sink
//! ```

mod address;
mod column;
pub mod compare;
mod convert;
pub mod cores;
pub mod database;
pub mod error;
pub mod identifiers;
pub mod json_infinity;
pub mod mapping;
pub mod memory;
pub mod messages;
pub mod model;
mod number_format;
pub mod objects;
pub mod pictures;
pub mod pretty_table;
pub mod quarantine;
pub mod sample;
pub mod scored_runs;
pub mod scoring;
pub mod single_request;
pub mod sink;
pub mod source;
pub mod storage;
pub mod times;
pub mod typing;
pub mod unknown_names;
mod written_numbers;

pub use error::RowsError;
