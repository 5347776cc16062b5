//! Scores tables and messages, for jobs and for `starling run`.

mod cluster_scorer;
pub mod local_scorer;
pub mod looked_up;
pub mod pipeline;
mod row_calls;
pub mod stream;
mod stream_answers;
pub mod stream_scorer;
pub mod table_request;
