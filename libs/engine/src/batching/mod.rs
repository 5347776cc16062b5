//! Decides which rows may share a call of a model, and joins and splits requests accordingly.

pub mod declared_batching;
pub mod oversize;
pub mod request_rows;
pub(crate) mod row_influence;
pub mod single_row_models;
mod unrequested_runs;
