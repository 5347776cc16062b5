//! Fails a model whose outputs are NaN or infinite for any row that the checks give it.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};

use indicatif::HumanCount;
use starling_rows::mapping::from_tensors::non_finite_values;
use starling_rows::model::{ColumnSpec, RowModel, RunFailure, Tensor};

use super::report::Check;

/// A model whose outputs are inspected after each run.
pub(super) struct FiniteOutputs {
    model: Arc<dyn RowModel>,
    has_run: AtomicBool,
    /// Number of values that are not finite, and the first output that had one.
    values: AtomicU64,
    first_output: OnceLock<String>,
}

impl FiniteOutputs {
    pub(super) fn new(model: Arc<dyn RowModel>) -> Self {
        Self {
            model,
            has_run: AtomicBool::new(false),
            values: AtomicU64::new(0),
            first_output: OnceLock::new(),
        }
    }

    pub(super) fn has_run(&self) -> bool {
        self.has_run.load(Relaxed)
    }

    /// `rows` describes the rows that the model has scored.
    pub(super) fn failure(&self, rows: &str) -> Option<Check> {
        let output = self.first_output.get()?;
        Some(Check {
            found: HumanCount(self.values.load(Relaxed)).to_string(),
            wanted: "no NaN or infinity".to_owned(),
            ..Check::failed("outputs", format!("'{output}' is NaN or infinite for {rows}"))
        })
    }
}

impl RowModel for FiniteOutputs {
    fn inputs(&self) -> &[ColumnSpec] {
        self.model.inputs()
    }

    fn outputs(&self) -> &[ColumnSpec] {
        self.model.outputs()
    }

    fn takes_many_rows(&self) -> bool {
        self.model.takes_many_rows()
    }

    fn rows_max(&self) -> usize {
        self.model.rows_max()
    }

    fn run_bytes(&self) -> usize {
        self.model.run_bytes()
    }

    fn run(&self, inputs: Vec<Tensor>) -> Result<Vec<Tensor>, RunFailure> {
        let outputs = self.model.run(inputs)?;
        self.has_run.store(true, Relaxed);
        for output in &outputs {
            let values = non_finite_values(output);
            if values > 0 {
                self.values.fetch_add(values as u64, Relaxed);
                self.first_output.get_or_init(|| output.name.clone());
            }
        }
        Ok(outputs)
    }
}
