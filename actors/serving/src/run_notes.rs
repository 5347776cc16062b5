//! Says how a version has read a request, so that the inference log has the values that the model got.

use std::sync::Arc;

use starling_engine::tensor::resolved_cells::ResolvedCells;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RunNotes {
    /// The version has repeated the inputs with a single row for all rows.
    pub has_repeated_rows: bool,
    pub resolved_cells: ResolvedCells,
    /// The inputs in which it has converted Feast's seconds to times.
    pub feast_times: Vec<String>,
}

impl RunNotes {
    /// Most requests have no notes, and need no allocation.
    pub(crate) fn unless_empty(self) -> Option<Arc<Self>> {
        (self != Self::default()).then(|| Arc::new(self))
    }
}
