//! Stores and queries the inference log, and measures quality and drift in its rows and in other tables.

pub mod features;
pub mod quality;
pub mod tables;
