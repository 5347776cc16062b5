//! Answers the calls that read metrics, logs and logged predictions.

pub(crate) mod decisions;
pub(crate) mod drift;
pub(crate) mod explain;
pub(crate) mod factors;
mod logged_rows;
pub(crate) mod logs;
pub(crate) mod overview;
pub(crate) mod predictions;
pub(crate) mod query;
mod rates;
pub(crate) mod request_errors;
pub(crate) mod series;
pub(crate) mod shadows;
