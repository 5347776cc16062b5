//! Scores tables and messages, for jobs and for `starling run`. `pipeline` connects a table to a `local_scorer`.
//! `stream_scorer` scores messages with one, or through a `cluster_scorer`.

mod cluster_scorer;
pub mod credential_files;
pub mod kept_fields;
pub mod local_scorer;
pub mod looked_up;
mod message_reader;
mod node_calls;
pub mod pipeline;
mod plain_values;
pub(crate) mod remote_calls;
pub mod stream;
mod stream_answers;
pub mod stream_scorer;
pub mod table_request;
