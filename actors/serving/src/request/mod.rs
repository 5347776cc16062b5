//! Serves a request in five stages. [`serve`] calls them for one request, and [`rows`] for the rows of a stream.
//!
//! ```text
//! route → prepare → run → record → respond
//! ```
//!
//! Each optional step, such as ranking, has its own file and one field of `Prepared`.
#![warn(clippy::match_bool)]

pub mod decision_parameters;
pub mod error_texts;
mod fenced;
pub mod model_config;
pub(super) mod model_queries;
mod on_peers;
mod paired_run;
pub mod pass_through;
mod prepare;
mod ranking;
pub mod recent_data;
pub mod recent_decisions;
pub mod record;
mod respond;
pub(super) mod route;
pub mod rows;
mod run;
pub mod serve;
pub(crate) mod underived;
mod upstream;
pub mod wrong_input;
