//! The temporary folder of a `starling` process, the Python that it starts, and its end.

pub mod exit;
pub mod python;
pub mod scratch;
