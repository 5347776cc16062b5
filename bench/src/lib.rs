//! A load generator for servers of the Open Inference Protocol.
//!
//! It shares its cores with the server that it measures, so it has to be efficient. Requests are encoded
//! once, each thread has its own event loop, and responses are read only up to their status. Latency is
//! measured from the time at which a request was scheduled to be sent, so a server that stalls cannot hide
//! it.
//!
//! [`access`] describes how to reach a server, [`server`] reads the inputs of a model, [`payload`] creates
//! requests for it, [`generator`] sends them according to a [`load::LoadSpec`], [`outcome`] holds the result,
//! [`plot`] draws it, and [`figures`] compares results.

pub mod access;
pub mod error;
pub mod figures;
pub mod generator;
pub mod load;
pub mod outcome;
pub mod payload;
pub mod plot;
pub mod server;
pub mod tls;

mod clock;
mod connection;
mod pacer;
mod path;
mod recorder;
mod schedule;
mod worker;

pub use error::BenchError;
