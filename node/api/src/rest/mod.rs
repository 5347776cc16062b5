//! The JSON of the Open Inference Protocol, with Triton's binary tensor data. The REST port and streams use it.

pub mod decode;
pub mod encode;
mod parameters_json;
pub mod uploads;
