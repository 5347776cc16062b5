//! Serves a request: admits it, routes it, answers it and records the decision.

pub mod accounting;
pub mod classification;
pub mod decision_parameters;
pub(super) mod dispatch;
pub mod error_texts;
mod fenced;
pub mod model_config;
pub(super) mod model_queries;
pub mod pass_through;
pub mod ranking;
pub mod recent_data;
pub mod recent_decisions;
pub mod rows;
pub mod serve;
