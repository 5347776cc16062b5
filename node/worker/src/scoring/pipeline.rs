//! Connects a table to a model. `starling run` and jobs differ only in how they open the table and keep the output.

use std::sync::Arc;

use starling_connectors::lookups::LookedUpColumns;
use starling_jobs::{Format, Write};
use starling_rows::RowsError;
use starling_rows::mapping::{ColumnGuess, MapOptions, plan};
use starling_rows::model::RowModel;
use starling_rows::quarantine::Quarantine;
use starling_rows::scoring::RowScorer;
use starling_rows::sink::{IfExists, SinkFormat, SinkTarget};
use starling_rows::source::{Selection, Source};

use super::looked_up;

pub struct Pipeline {
    pub model: Arc<dyn RowModel>,
    pub options: MapOptions,
}

impl Pipeline {
    /// Selects all rows. The columns that feed string inputs, and those in `text`, are read as strings.
    pub fn selection(&self, from: Vec<String>, text: &[String]) -> Selection {
        let mut texts = plan::texts(self.model.inputs(), &self.options);
        texts.extend(text.iter().map(|column| column.to_lowercase()));
        Selection { from, texts, has_large_batches: self.model.has_costly_runs(), ..Selection::default() }
    }

    /// Maps the columns of the table to the inputs. `looked_up` are the inputs that the deployed model reads from a
    /// feature store. If the table lacks one of them, the error suggests a join.
    pub fn scorer(
        &self,
        source: &Source,
        looked_up: &LookedUpColumns,
        quarantine: &Arc<Quarantine>,
    ) -> Result<RowScorer, RowsError> {
        match self.scorer_with_guess(source, looked_up, quarantine)? {
            (scorer, None) => Ok(scorer),
            (_, Some(guess)) => Err(guess.refusal()),
        }
    }

    /// Like [`Self::scorer`]; see [`plan::plan_with_guess`].
    pub(crate) fn scorer_with_guess(
        &self,
        source: &Source,
        looked_up: &LookedUpColumns,
        quarantine: &Arc<Quarantine>,
    ) -> Result<(RowScorer, Option<ColumnGuess>), RowsError> {
        let columns = source.columns();
        let inputs = self.model.inputs();
        let names = columns.iter().map(|column| column.name());
        if let Some(advice) = looked_up::advice(looked_up, names, inputs, &self.options) {
            return Err(RowsError::Refused(advice));
        }
        let (mapping, guess) = plan::plan_with_guess(&columns, inputs, &self.options)?;
        let model = Arc::clone(&self.model);
        let quarantine = Arc::clone(quarantine);
        Ok((RowScorer { model, mapping, quarantine, watch: None, log: None }, guess))
    }
}

/// Number of batches that are scored at the same time.
pub fn threads() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

/// The destination of a command or of a job.
pub fn target_of(to: &str, format: Option<Format>, write: Option<Write>) -> Result<SinkTarget, RowsError> {
    let format = format.map(|format| match format {
        Format::Parquet => SinkFormat::Parquet,
        Format::Csv => SinkFormat::Csv,
        Format::Ndjson => SinkFormat::Ndjson,
        Format::Avro => SinkFormat::Avro,
        Format::Delta => SinkFormat::Delta,
    });
    let existing = write.map(|write| match write {
        Write::Append => IfExists::Append,
        Write::Replace => IfExists::Replace,
        Write::Fail => IfExists::Refuse,
    });
    SinkTarget::parse(to, format, existing)
}
