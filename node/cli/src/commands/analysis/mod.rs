//! The commands that analyze predictions: `query`, `feedback`, `quality`, `drift`, `explain`, `factors` and `forget`.

#[cfg(feature = "tables")]
pub(crate) mod drift;
pub(crate) mod explain;
pub(crate) mod factors;
pub(crate) mod feedback;
mod prediction_record;
pub(crate) mod quality;
pub(crate) mod query;
