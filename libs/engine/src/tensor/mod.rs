//! Converts tensors between the protocol and the runtime: checks requests, joins their contents to a batch,
//! and divides the outputs into responses.
//!
//! ```text
//! request → check → (queue) → columns_in → session → columns_out → responses
//! ```

pub mod absent_keys;
pub mod classification;
pub mod data_type;

pub mod check;
pub(crate) mod columns_in;
pub(crate) mod columns_out;
pub mod feast_times;
pub mod gaps;
pub mod input_rules;
mod packed_inputs;
pub mod resolved_cells;
pub mod respond;
pub mod scores;
pub(crate) mod string_tensor;
pub mod written_parameters;

pub use respond::KEEP_LIST_PARAMETER;
