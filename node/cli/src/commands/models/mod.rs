//! The commands that deploy models: `model`, `apply`, `get` and `describe`.

mod after_push;
pub(crate) mod apply;
mod captured_names;
#[cfg(feature = "tables")]
pub(crate) mod compile;
mod decisions;
pub(crate) mod describe;
mod export_onnx;
pub(crate) mod get;
mod golden;
pub(crate) mod import_mlserver;
mod import_triton;
pub(crate) mod model;
pub(crate) mod notes;
mod output_meaning;
pub(crate) mod pull;

#[cfg(not(feature = "tables"))]
pub(crate) use crate::without_tables as compile;
