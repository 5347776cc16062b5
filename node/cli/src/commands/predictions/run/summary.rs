//! Prints the result of a run, and the predictions of a dry run.

use std::time::Duration;

use indicatif::{HumanCount, HumanDuration};
use starling_rows::RowsError;
use starling_rows::mapping::InputColumns;
use starling_rows::pretty_table::render;
use starling_rows::quarantine::Quarantine;
use starling_rows::scoring::{RowReceiver, RowScorer, score};
use starling_rows::source::{RecordBatch, Source};
use starling_tensors::missing::SENT_INPUT;

use crate::{CliError, output};

/// Prints to stderr, because stdout may hold the predictions.
pub(super) fn print(
    rows: u64,
    took: Duration,
    input_mapping: &str,
    quarantine: &Quarantine,
) -> Result<(), CliError> {
    let per_second = HumanCount((rows as f64 / took.as_secs_f64().max(0.001)) as u64);
    let took = if took < Duration::from_secs(60) {
        format!("{:.1} s", took.as_secs_f64())
    } else {
        HumanDuration(took).to_string()
    };
    let plural = |count: u64| if count == 1 { "row" } else { "rows" };
    output::note(&format!("{} {} scored in {took}, {per_second} per second", HumanCount(rows), plural(rows)));
    output::note(&format!("the model read {input_mapping}"));
    quarantine.passed().notes().iter().for_each(|message| output::note(message));
    let quarantine_path = quarantine.finish()?;
    if let Some(first) = quarantine.first() {
        let they = if quarantine.count() == 1 { "It is" } else { "They are" };
        let location =
            quarantine_path.map(|path| format!(" {they} in {}.", path.display())).unwrap_or_default();
        let bad = HumanCount(quarantine.count());
        let rows = plural(quarantine.count());
        output::note(&format!("{bad} {rows} could not be scored.{location} The first: {first}"));
    }
    Ok(())
}

/// Prints which columns feed which inputs, then some predictions.
pub(super) async fn dry_run(
    source: Source,
    scorer: RowScorer,
    threads: usize,
    max_errors: u64,
) -> Result<(), CliError> {
    let inputs = scorer.model.inputs().iter().zip(&scorer.mapping.feeds);
    let rows = inputs.filter(|(input, _)| input.name != SENT_INPUT).map(|(input, feed)| {
        let from = match feed {
            InputColumns::Default if !input.optional => "no column".to_owned(),
            InputColumns::Default => "its default".to_owned(),
            _ => feed.columns().join(", "),
        };
        vec![input.name.clone(), format!("{} {:?}", input.element.name(), input.shape), from]
    });
    output::print_table(&["input", "type", "from"], rows.collect())?;
    if let Some(rows) = source.known_rows() {
        output::print_line(&format!("\nrows: {}", HumanCount(rows)))?;
    }
    let quarantine = std::sync::Arc::clone(&scorer.quarantine);
    let mut answers = Preview(Vec::new());
    score(source, scorer, threads, &mut answers).await?;
    output::print_line("")?;
    output::print_line(&render(&answers.0)?)?;
    let Some(first) = quarantine.first() else { return Ok(()) };
    let message = format!("{} of these rows could not be scored. The first: {first}", quarantine.count());
    if quarantine.count() > max_errors {
        return Err(too_many_bad_rows(&format!("{message}."), quarantine.count()));
    }
    output::note(&message);
    Ok(())
}

pub(super) fn too_many_bad_rows(message: &str, count: u64) -> CliError {
    CliError::No(format!("{message} {}", starling_jobs::allowance_advice(count, "--max-errors")))
}

struct Preview(Vec<RecordBatch>);

impl RowReceiver for Preview {
    async fn receive(&mut self, rows: RecordBatch) -> Result<(), RowsError> {
        self.0.push(rows);
        Ok(())
    }
}
