//! Finds the runs of jobs that a later run for the same time or period has superseded. Quality and drift leave out
//! their rows.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use datafusion::arrow::array::{ArrayRef, AsArray, StringArray};
use datafusion::arrow::compute::cast;
use datafusion::arrow::datatypes::DataType;
use starling_rows::RowsError;
use starling_strings::sql_string;

use super::scan::{LogField, LogFiles};

/// A job's rows are recognized by their principal, because a caller can forge parameters but not the principal.
const JOB_PRINCIPAL_PREFIX: &str = "job:";
/// The SQL condition for rows that jobs have logged.
pub const JOB_ROWS_CONDITION: &str = "principal LIKE 'job:%'";

/// The ids of the superseded runs, by the principal of their job.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct SupersededRuns(BTreeMap<String, BTreeSet<String>>);

impl SupersededRuns {
    /// Takes the principal, the time or the period, and the id of each run. The ids of a job's runs increase.
    fn among(runs: BTreeSet<[String; 3]>) -> Self {
        let mut superseded = Self::default();
        // The set is sorted, so a run is superseded if the next one has the same job and time.
        for ([job, time, run], [next_job, next_time, _]) in runs.iter().zip(runs.iter().skip(1)) {
            if job.starts_with(JOB_PRINCIPAL_PREFIX) && (job, time) == (next_job, next_time) {
                superseded.0.entry(job.clone()).or_default().insert(run.clone());
            }
        }
        superseded
    }

    /// Whether a run may have logged its rows at an earlier time than the run that it supersedes.
    fn has_event_times(log: &LogFiles) -> bool {
        !log.types_of(&parameter("event_time")).is_empty()
    }

    /// Finds at least the superseded runs that have logged from this time on.
    pub async fn in_log(log: &LogFiles, from_us: i64) -> Result<Self, RowsError> {
        let from_us = if Self::has_event_times(log) { i64::MIN } else { from_us };
        let mut runs = BTreeSet::new();
        // Earlier releases logged only `scheduled_for`. Times and periods differ in format, so they can share one set.
        for time in ["scheduled_for", "scheduled_period"].map(parameter) {
            if !log.types_of(&time).is_empty() {
                Self::add_runs(log, from_us, time, &mut runs).await?;
            }
        }
        Ok(Self::among(runs))
    }

    async fn add_runs(
        log: &LogFiles,
        from_us: i64,
        time: LogField,
        runs: &mut BTreeSet<[String; 3]>,
    ) -> Result<(), RowsError> {
        let [job, run] = Self::fields();
        let fields = [job, time, run];
        for group in log.row_groups(from_us..i64::MAX).await? {
            for batch in group.read(&fields, None).await? {
                let batch = batch?;
                let columns = batch.fields.iter().map(|types| texts(types)).collect::<Option<Vec<_>>>();
                let Some([jobs, times, ids]) = columns.as_deref() else { break };
                // Adjacent rows mostly belong to one run, which is inserted only once.
                let mut last = None;
                for ((job, time), id) in jobs.iter().zip(times).zip(ids) {
                    if let (Some(job), Some(time), Some(id)) = (job, time, id)
                        && job.starts_with(JOB_PRINCIPAL_PREFIX)
                        && last != Some([job, time, id])
                    {
                        last = Some([job, time, id]);
                        runs.insert([job, time, id].map(str::to_owned));
                    }
                }
            }
        }
        Ok(())
    }

    /// Reads a Parquet file with the columns `principal` and `parameters` of the log. Also returns whether the log
    /// has rows with `eventTime`, so that runs must be looked for at all times.
    pub async fn in_file(path: &Path) -> Result<(Self, bool), RowsError> {
        let log = LogFiles::from_file(path).await?;
        Ok((Self::in_log(&log, i64::MIN).await?, Self::has_event_times(&log)))
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// A note for a report, if rows are left out.
    pub(crate) fn note(&self) -> Option<String> {
        let runs: usize = self.0.values().map(BTreeSet::len).sum();
        (runs > 0).then(|| {
            format!("Runs of jobs that are left out, because a later run was for the same time: {runs}.")
        })
    }

    /// For each job, an SQL condition that holds for the rows that count.
    pub fn conditions(&self) -> impl Iterator<Item = String> {
        self.0.iter().map(|(job, runs)| {
            let runs = Vec::from_iter(runs.iter().map(|run| sql_string(run))).join(", ");
            format!("NOT coalesce(principal = {} AND parameters.run IN ({runs}), false)", sql_string(job))
        })
    }

    /// The fields that [`Self::leave_out`] needs.
    pub(crate) fn fields() -> [LogField; 2] {
        [LogField::column("principal"), parameter("run")]
    }

    pub(crate) fn leave_out(&self, is_wanted: &mut [bool], jobs: &[ArrayRef], runs: &[ArrayRef]) {
        let (Some(jobs), Some(runs)) = (texts(jobs), texts(runs)) else { return };
        for ((is_wanted, job), run) in is_wanted.iter_mut().zip(&jobs).zip(&runs) {
            let (Some(job), Some(run)) = (job, run) else { continue };
            if self.0.get(job).is_some_and(|superseded| superseded.contains(run)) {
                *is_wanted = false;
            }
        }
    }
}

fn parameter(name: &str) -> LogField {
    LogField::named("parameters", name).spelled_exactly(true)
}

/// Picks the strings from `types`, which has one array for each type of a field. Jobs log these fields only as strings.
fn texts(types: &[ArrayRef]) -> Option<StringArray> {
    let texts = types.iter().find(|values| values.data_type().is_string())?;
    Some(cast(texts, &DataType::Utf8).ok()?.as_string().clone())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_later_run_of_the_same_job_for_the_same_time_supersedes() {
        let runs = [
            "job:a 26 1",
            "job:a 27 2",
            "job:a 26 3",
            "job:a 26 4",
            "job:b 27 5",
            "token:x 26 6",
            "token:x 26 7",
        ];
        let runs = runs
            .map(|run| <[String; 3]>::try_from(Vec::from_iter(run.split(' ').map(str::to_owned))).unwrap());
        let expected = [("job:a".to_owned(), ["1", "3"].map(str::to_owned).into())];
        assert_eq!(SupersededRuns::among(runs.into()), SupersededRuns(expected.into()));
    }
}
