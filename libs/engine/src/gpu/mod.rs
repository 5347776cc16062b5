//! Finds GPUs and their libraries, and prepares models for them.

pub(crate) mod cuda_libraries;
mod first_run;
pub mod gpu_context;
pub mod gpu_options;
pub mod gpus;
pub mod tensorrt;
