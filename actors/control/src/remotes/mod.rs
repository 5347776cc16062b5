//! Services that serve remote versions: their documents, their clients, and the formats of their calls.

mod caller_parts;
mod client;
mod json_replies;
mod json_rows;
mod outcome;
mod registry;
mod spec;
mod tensors;
pub mod through_node;

pub use registry::Remotes;
pub use spec::Remote;
