//! Detects drift, for `starling drift` and the node's worker. Rows of the inference log are compared with an
//! earlier period, or with a reference: a stored summary of a table, usually the training data. Columns that
//! repeat one value in all rows of a request (`Repetition`) are tested with a smaller sample size.

mod predictions;
mod repetition;

use std::collections::BTreeMap;
use std::fmt::Display;
use std::time::Duration;

use jiff::Timestamp;
use starling_inference_log::features::{self, DeclaredColumns, Feature, FeatureSet, Kind};
use starling_inference_log::tables::reruns::{JOB_ROWS_CONDITION, SupersededRuns};
use starling_monitoring::inference_log::drift::drift_reference::{
    ColumnKind, DriftReference, IS_IGNORED, ReferenceColumn, split_element,
};
use starling_monitoring::inference_log::drift::logged_outputs::LoggedOutputs;
use starling_resources::duration;
use starling_rows::RowsError;
use starling_rows::mapping::plan::listed;
use starling_statistics::drift::ColumnValues;
use starling_statistics::drift::mean_vector::VECTORS_MIN;
use starling_statistics::quality::Period;
use starling_strings::{sql_identifier, sql_string};
use starling_tensors::names::are_same_name;
use tempfile::NamedTempFile;

use self::repetition::{Repetition, TOO_FEW_REQUESTS};
use crate::ScoringError;
use crate::drift_report::{BINS_MAX, DriftReport, kind_of, summarize};

/// Maximum number of rows that are compared for each period. If there are more, a random sample is drawn.
const ROWS_MAX: u64 = 50_000;
/// Maximum number of rows that are compared for file inputs. It is lower because each file is decoded.
const FILE_ROWS_MAX: u64 = 500;
/// Fewer rows allow no conclusion.
pub const ROWS_MIN: u64 = 50;
/// By default, the earlier period starts this long before the end of the current one, and ends where that one starts.
const EARLIER_DEFAULT: Duration = Duration::from_hours(30 * 24);

/// The time from the start of the default earlier period to the end of the current one.
pub fn default_lookback(last: Duration) -> Duration {
    EARLIER_DEFAULT.max(last.saturating_mul(2))
}

/// A time range, as SQL conditions and as a description.
#[derive(Debug, Clone)]
pub struct SqlPeriod {
    start: String,
    end: Option<String>,
    description: String,
}

fn ago(time: Duration) -> String {
    format!("now() - interval '{} seconds'", time.as_secs())
}

fn description(time: Duration) -> String {
    duration::from_millis(time.as_secs().saturating_mul(1_000))
}

impl SqlPeriod {
    pub fn last(length: Duration) -> Self {
        Self {
            start: format!("time > {}", ago(length)),
            end: None,
            description: format!("of the last {}", description(length)),
        }
    }

    /// Both times count back from now.
    pub fn between(start: Duration, end: Duration) -> Self {
        Self {
            start: format!("time > {}", ago(start)),
            end: Some(format!("time <= {}", ago(end))),
            description: format!("between {} and {} ago", description(start), description(end)),
        }
    }

    /// The end is not included.
    pub fn absolute(Period { from_us, until_us }: Period) -> Self {
        let [start, end] = [from_us, until_us]
            .map(|micros| Timestamp::from_microsecond(micros.max(0)).unwrap_or(Timestamp::MAX));
        let description = format!("between {start:.0} and {end:.0}");
        Self { start: format!("time >= '{start}'"), end: Some(format!("time < '{end}'")), description }
    }

    /// Both times count back from `until_us`, or from now.
    pub fn before(until_us: Option<i64>, start: Duration, end: Duration) -> Self {
        match until_us {
            None if end.is_zero() => Self::last(start),
            None => Self::between(start, end),
            Some(until_us) => {
                let [from_us, until_us] = [start, end]
                    .map(|time| until_us.saturating_sub(i64::try_from(time.as_micros()).unwrap_or(i64::MAX)));
                Self::absolute(Period { from_us, until_us })
            }
        }
    }
}

/// Ends the error for a period with too few rows.
pub(crate) const CHOOSE_OTHER_TIMES: &str = "; choose other times";

/// The successful predictions of a model that match a condition. The methods fail with [`ScoringError::TooFewRows`]
/// if a period has too few rows.
pub struct LoggedRows<'a, Query> {
    pub model: &'a str,
    pub condition: Option<&'a str>,
    /// Columns that are not compared with an earlier period.
    pub ignored: &'a [String],
    pub outputs: &'a LoggedOutputs,
    /// Runs SQL, and returns the result as a Parquet file.
    pub query: Query,
}

/// The logged rows of one period.
struct PeriodRows {
    /// SQL of the form `"model" WHERE …`, to follow `FROM`. Conditions can be appended with `AND`.
    sql: String,
    rows: u64,
    /// Whether any request has several rows.
    has_batches: bool,
}

struct Sample {
    source: PeriodRows,
    /// Parquet files with different columns. Empty if the rows are too few.
    files: Vec<NamedTempFile>,
    /// The columns that cannot be compared, each with the reason.
    left_out: BTreeMap<String, String>,
}

impl Sample {
    fn paths(&self) -> Vec<String> {
        self.files.iter().map(path_of).collect()
    }

    fn require_enough(self, period: &SqlPeriod, versions: &[String]) -> Result<Self, ScoringError> {
        if !self.files.is_empty() {
            return Ok(self);
        }
        let version_suffix =
            versions.first().map(|version| format!(" for version {version}")).unwrap_or_default();
        Err(ScoringError::TooFewRows(format!(
            "there are {} logged rows {}{version_suffix}, and at least {ROWS_MIN} are needed{CHOOSE_OTHER_TIMES}",
            self.source.rows, period.description
        )))
    }
}

struct SqlColumn {
    expression: String,
    name: String,
    /// Whether the values are files, such as images.
    has_files: bool,
}

impl SqlColumn {
    /// Whether the column is compared as a star selects it. A query of such columns needs no subquery, whose planning
    /// time grows with the square of its columns.
    fn is_plain(&self) -> bool {
        !self.has_files && self.expression == sql_identifier(&self.name)
    }
}

/// The columns that are compared.
struct SelectedColumns<'a> {
    /// The SQL select list, such as `inputs.*`.
    wildcards: &'a str,
    /// The versions whose rows are read; empty for all versions.
    versions: &'a [String],
    /// A separate selection for the outputs, if only some versions have the same classes and can be compared.
    outputs: Option<Box<Self>>,
    /// Empty until a period has had enough rows.
    columns: Vec<SqlColumn>,
}

impl<'a> SelectedColumns<'a> {
    fn new(wildcards: &'a str, versions: &'a [String]) -> Self {
        Self { wildcards, versions, outputs: None, columns: Vec::new() }
    }
}

impl<Query, Error> LoggedRows<'_, Query>
where
    Query: AsyncFn(String) -> Result<NamedTempFile, Error>,
    Error: From<ScoringError> + From<RowsError> + Display,
{
    /// Compares the inputs and outputs that both periods have. `parts` are subperiods of `now`, such as its days, which
    /// also get a result each.
    pub async fn against_period(
        &self,
        before: &SqlPeriod,
        now: &SqlPeriod,
        parts: &[Period],
        declared: &DeclaredColumns,
    ) -> Result<DriftReport, Error> {
        let versions = self.comparable_versions(before, now).await?;
        let mut selected = if versions.is_empty() {
            SelectedColumns::new("inputs.*, outputs.*", &[])
        } else {
            SelectedColumns {
                outputs: Some(Box::new(SelectedColumns::new("outputs.*", &versions))),
                ..SelectedColumns::new("inputs.*", &[])
            }
        };

        let sample = self.sample(&mut selected, before).await?.require_enough(before, &[])?;
        let earlier_repetition = self.find_repetition(&selected, &sample).await?;
        let declared = &DeclaredColumns { times: self.outputs.time_inputs.clone(), ..declared.clone() };
        let mut before = features::read_baseline(&sample.paths(), declared).await?;
        require_columns(&declared.categorical, before.by_name.keys().map(String::as_str))?;
        leave_out_ignored(&mut before, self.ignored, &BTreeMap::new());

        let summarize = |(name, earlier): (&String, &Feature)| {
            (name.clone(), summarize(earlier, BINS_MAX, declared.categorical.contains(name)))
        };
        let baseline: BTreeMap<String, ReferenceColumn> = before.by_name.iter().map(summarize).collect();
        let compare = |now: &FeatureSet, repetition: &Repetition| {
            let left_out =
                [&sample.left_out, &before.left_out, &now.left_out].into_iter().flat_map(BTreeMap::clone);
            let mut report = DriftReport::new(sample.source.rows, left_out.collect());
            for (name, column) in &baseline {
                let Some(current) = now.by_name.get(name) else { continue };
                match repetition.against_period(&earlier_repetition, name) {
                    Some(divisors) => report.add(name, column, current, divisors)?,
                    None => report.leave_out(name, TOO_FEW_REQUESTS),
                }
            }
            Ok(report)
        };
        self.compare(selected, now, parts, |name| kind_of(baseline.get(name)?), compare).await
    }

    /// Compares the reference with the logged inputs of the model version for which it was stored.
    pub async fn against_reference(
        &self,
        reference: &DriftReference,
        now: &SqlPeriod,
        parts: &[Period],
    ) -> Result<DriftReport, Error> {
        let compare = |now: &FeatureSet, repetition: &Repetition| {
            let mut report = DriftReport::new(reference.rows, reference.left_out.clone());
            for (name, column) in &reference.columns {
                let Some(current) = logged_feature(now, name, reference) else {
                    let reason = now.left_out.get(split_element(name).0);
                    report.leave_out(name, reason.map_or("no logged row has it", String::as_str));
                    continue;
                };
                let Some(divisors) = repetition.against_table(reference.rows, name) else {
                    report.leave_out(name, TOO_FEW_REQUESTS);
                    continue;
                };

                let names = if let ColumnValues::Categories(counts) = &current.values {
                    Some(counts.keys())
                } else {
                    None
                };
                let column = column.with_empty_strings_as_missing();
                report.add(
                    name,
                    &column.with_names(&reference.sha256, names.into_iter().flatten()),
                    current,
                    divisors,
                )?;
            }

            report.notes = advice_on(reference);
            Ok(report)
        };

        let measured =
            Vec::from_iter(reference.columns.iter().filter(|(_, it)| it.kind.is_some() || it.time.is_some()));
        let kind_of = |logged: &str| {
            let (_, column) = measured
                .iter()
                .copied()
                .find(|(name, _)| *name == logged || is_logged_as(logged, name, reference))?;
            kind_of(column)
        };

        let selected = SelectedColumns::new("inputs.*", std::slice::from_ref(&reference.version));
        self.compare(selected, now, parts, kind_of, compare).await
    }

    /// Compares the current period, and then each of its parts that has enough rows.
    async fn compare(
        &self,
        mut selected: SelectedColumns<'_>,
        now: &SqlPeriod,
        parts: &[Period],
        kind_of: impl Fn(&str) -> Option<Kind>,
        compare: impl Fn(&FeatureSet, &Repetition) -> Result<DriftReport, ScoringError>,
    ) -> Result<DriftReport, Error> {
        let sample = self.sample(&mut selected, now).await?.require_enough(now, selected.versions)?;
        let repetition = self.find_repetition(&selected, &sample).await?;
        let mut features = features::read_current(&sample.paths(), &kind_of).await?;
        features.left_out.extend(sample.left_out);
        let mut report = compare(&features, &repetition)?.beyond_chance();
        report.rows = sample.source.rows;
        for part in parts {
            let sample = self.sample(&mut selected, &SqlPeriod::absolute(*part)).await?;
            let part_repetition = self.repetition(repetition.columns.clone(), &sample).await?;
            let compared =
                compare(&features::read_current(&sample.paths(), &kind_of).await?, &part_repetition)?;
            report.add_period(*part, sample.source.rows, compared.beyond_chance());
        }
        Ok(report)
    }

    /// Counts all rows, those of jobs, and those that are not the first of their request.
    async fn count(&self, table: &str) -> Result<[f64; 3], Error> {
        let job_count_sql = format!("count(*) FILTER (WHERE {JOB_ROWS_CONDITION})");
        self.numbers(["count(*)", &job_count_sql, "count(*) FILTER (WHERE \"row\" > 0)"], table).await
    }

    /// Evaluates SQL aggregates over `table`. NULL becomes 0.
    async fn numbers<const N: usize>(&self, aggregates: [&str; N], table: &str) -> Result<[f64; N], Error> {
        let named: [String; N] = std::array::from_fn(|index| format!("{} AS n{index}", aggregates[index]));
        let file = (self.query)(format!("SELECT {} FROM {table}", named.join(", "))).await?;
        let counted = features::read_current(&[path_of(&file)], |_| None).await?;
        Ok(std::array::from_fn(|index| match counted.by_name.get(&format!("n{index}")) {
            Some(Feature { values: ColumnValues::Numbers(numbers), .. }) => {
                numbers.first().copied().unwrap_or_default()
            }
            _ => 0.0,
        }))
    }

    /// Lists the columns of a query. The inference log stores a batch of strings as bytes if any of them is not UTF-8,
    /// so an input may have twin columns, such as `x` and `x_binary`. Twins are merged into one column, which counts as
    /// text if most of its values are UTF-8, and otherwise as files.
    async fn columns(&self, select: &str) -> Result<Vec<SqlColumn>, Error> {
        let first = (self.query)(format!("{select} LIMIT 1")).await?;
        let all = features::columns(path_of(&first)).await?;
        let mut columns = Vec::from_iter(all.iter().map(|(name, is_binary)| SqlColumn {
            expression: sql_identifier(name),
            name: name.clone(),
            has_files: *is_binary,
        }));
        for (binary, _) in all.iter().filter(|(_, is_binary)| *is_binary) {
            let is_twin = |text: &str| {
                text.strip_suffix("_text") == Some(binary) || binary.strip_suffix("_binary") == Some(text)
            };
            let twin = all.iter().find(|(name, is_binary)| !is_binary && is_twin(name)).map(|(name, _)| name);
            let bytes = sql_identifier(binary);
            let texts = twin.map_or_else(|| "NULL".to_owned(), |text| sql_identifier(text));
            let as_bytes = format!("coalesce({bytes}, CAST({texts} AS BYTEA))");
            let as_texts = format!("coalesce({texts}, TRY_CAST({bytes} AS VARCHAR))");
            let counts = [&as_bytes, &as_texts].map(|values| format!("count({values})"));
            let [present, text_count] =
                self.numbers([&counts[0], &counts[1]], &format!("({select})")).await?;
            let has_files = 2.0 * text_count <= present;
            // The merged column takes the name without the suffix.
            let name = twin.filter(|it| it.len() < binary.len()).unwrap_or(binary);
            columns.retain(|SqlColumn { name, .. }| name != binary && Some(name) != twin);
            let expression = if has_files { as_bytes } else { as_texts };
            columns.push(SqlColumn { expression, name: name.clone(), has_files });
        }
        Ok(columns)
    }

    /// Selects and counts the rows of a period, except those of job runs that a later run has superseded. An empty
    /// `versions` selects all versions.
    async fn rows_of(&self, period: &SqlPeriod, versions: &[String]) -> Result<PeriodRows, Error> {
        let mut table = format!("\"{}\" WHERE outcome = 'OK' AND {}", self.model, period.start);
        table.extend(period.end.as_ref().map(|end| format!(" AND {end}")));
        let versions = Vec::from_iter(versions.iter().map(|version| sql_string(version)));
        table.extend((!versions.is_empty()).then(|| format!(" AND version IN ({})", versions.join(", "))));
        table.extend(self.condition.map(|condition| format!(" AND ({condition})")));
        let [mut rows, job_rows, non_first_rows] = self.count(&table).await?;
        if job_rows > 0.0 {
            let superseded = self.superseded_runs(period).await?;
            if !superseded.is_empty() {
                table.extend(superseded.conditions().map(|condition| format!(" AND {condition}")));
                [rows, ..] = self.count(&table).await?;
            }
        }
        Ok(PeriodRows { sql: table, rows: rows as u64, has_batches: non_first_rows > 0.0 })
    }

    async fn superseded_runs(&self, period: &SqlPeriod) -> Result<SupersededRuns, Error> {
        let all = format!(
            "SELECT DISTINCT principal, parameters FROM \"{}\" WHERE {JOB_ROWS_CONDITION}",
            self.model
        );
        let recent = (self.query)(format!("{all} AND {}", period.start)).await?;
        let (superseded, has_event_times) = SupersededRuns::in_file(recent.path()).await?;
        if !has_event_times {
            return Ok(superseded);
        }

        let (superseded, _) = SupersededRuns::in_file((self.query)(all).await?.path()).await?;
        Ok(superseded)
    }

    async fn text_rows(&self, sql: String) -> Result<Vec<Vec<String>>, Error> {
        let file = (self.query)(sql).await?;
        Ok(features::text_rows(path_of(&file)).await?)
    }

    /// The versions with the same classes as the one that has most current rows. Empty if all outputs are comparable.
    async fn comparable_versions(&self, before: &SqlPeriod, now: &SqlPeriod) -> Result<Vec<String>, Error> {
        if !self.outputs.has_classes() {
            return Ok(Vec::new());
        }
        let both = self.rows_of(&SqlPeriod { start: before.start.clone(), ..now.clone() }, &[]).await?;
        let sql = format!(
            "SELECT version, count(*) FILTER (WHERE {}) AS recent FROM {} GROUP BY version ORDER BY recent DESC, version",
            now.start, both.sql
        );
        let rows = self.text_rows(sql).await?;
        let mut logged = rows.iter().filter_map(|row| row.first());
        let busiest = logged.next();
        let compatible = busiest.map(|version| self.outputs.versions_like(version)).unwrap_or_default();
        Ok(if logged.all(|version| compatible.contains(version)) { Vec::new() } else { compatible })
    }

    /// Samples the rows of a period. Outputs that come from fewer versions than the inputs are sampled separately.
    async fn sample(&self, selected: &mut SelectedColumns<'_>, period: &SqlPeriod) -> Result<Sample, Error> {
        let mut sample = self.sample_columns(selected, period).await?;
        if let Some(outputs) = &mut selected.outputs
            && !sample.files.is_empty()
        {
            let Sample { files, left_out, .. } = self.sample_columns(outputs, period).await?;
            if files.is_empty() {
                let versions = listed(outputs.versions.iter().map(String::as_str));
                let reason = format!(
                    "the versions with the current classes ({versions}) have too few rows {}",
                    period.description
                );
                sample.left_out.insert("outputs".to_owned(), reason);
            }
            sample.files.extend(files);
            sample.left_out.extend(left_out);
        }
        Ok(sample)
    }

    async fn sample_columns(
        &self,
        selected: &mut SelectedColumns<'_>,
        period: &SqlPeriod,
    ) -> Result<Sample, Error> {
        let wildcards = selected.wildcards;
        let source = self.rows_of(period, selected.versions).await?;
        let table = source.sql.clone();
        let rows = source.rows as f64;
        let mut sample = Sample { source, files: Vec::new(), left_out: BTreeMap::new() };
        if sample.source.rows < ROWS_MIN {
            return Ok(sample);
        }

        let sample_sql = |rows_max: u64| {
            if sample.source.rows > rows_max {
                format!("SELECT {wildcards} FROM {table} AND random() < {}", rows_max as f64 / rows)
            } else {
                format!("SELECT {wildcards} FROM {table}")
            }
        };

        let all = sample_sql(ROWS_MAX);
        let file_sample_sql = sample_sql(FILE_ROWS_MAX);
        if selected.columns.is_empty() {
            selected.columns = self.columns(&file_sample_sql).await?;
        }
        if selected.columns.iter().all(SqlColumn::is_plain) {
            sample.files.push((self.query)(all).await?);
            return Ok(sample);
        }

        // Logged files, such as images, stay on the nodes. The query returns only their measurements.
        let (files, others): (Vec<_>, Vec<_>) = selected.columns.iter().partition(|column| column.has_files);
        let facts = select_list(&files, "image_facts");
        let others = select_list(&others, "");
        if !others.is_empty() {
            sample.files.push((self.query)(format!("SELECT {others} FROM ({all})")).await?);
        }
        if files.is_empty() {
            return Ok(sample);
        }

        match (self.query)(format!("SELECT {facts} FROM ({file_sample_sql})")).await {
            Ok(file) => sample.files.push(file),
            // Nodes of earlier releases lack the SQL function `image_facts`.
            Err(error) if !others.is_empty() => {
                sample.left_out.extend(files.iter().map(|SqlColumn { name, .. }| {
                    (name.clone(), format!("its files cannot be measured: {error}"))
                }));
            }
            Err(error) => return Err(error),
        }

        Ok(sample)
    }
}

/// Builds an SQL select list that applies `function` to each column. An empty `function` leaves the values unchanged.
fn select_list(columns: &[&SqlColumn], function: &str) -> String {
    let items = columns.iter().map(|SqlColumn { expression, name, .. }| {
        format!("{function}({expression}) AS {}", sql_identifier(name))
    });
    Vec::from_iter(items).join(", ")
}

/// Advises storing the reference again if it has flaws that references from earlier releases can have.
fn advice_on(reference: &DriftReference) -> Vec<String> {
    let command =
        format!("`starling drift {} --version {} --reference FILE`", reference.model, reference.version);
    let named = |predicate: fn(&ReferenceColumn) -> bool| {
        let found = Vec::from_iter(
            reference.columns.iter().filter(|(_, it)| predicate(it)).map(|(name, _)| name.as_str()),
        );
        (!found.is_empty()).then(|| listed(found.into_iter()))
    };
    let sentences = named(ReferenceColumn::names_a_sentence).map(|columns| {
        format!("the reference names values of four words or more in {columns}, which every viewer can read; unless they are categories, replace it with {command}")
    });
    let means = named(|it| it.kind == Some(ColumnKind::Embedding) && it.mean.is_none()).map(|columns| {
        format!("the reference has no mean vector for {columns}, so a new topic may go unnoticed; {command} stores one, from {VECTORS_MIN} distinct vectors of one length")
    });
    sentences.into_iter().chain(means).collect()
}

/// Whether `name` means this column, or the list whose element it is.
pub fn refers_to_column(name: &str, column: &str) -> bool {
    let (input, element) = split_element(column);
    let (named_input, named_element) = split_element(name);
    are_same_name(named_input, input) && (named_element.is_empty() || named_element == element)
}

/// Moves the `ignored` columns to `features.left_out`. `sources` maps each element of a list to the table column that
/// it came from, and ignoring that column also ignores the element.
pub fn leave_out_ignored(features: &mut FeatureSet, ignored: &[String], sources: &BTreeMap<String, String>) {
    let is_ignored = |column: &String| ignored.iter().any(|name| refers_to_column(name, column));
    for (name, _) in features
        .by_name
        .extract_if(.., |name, _| is_ignored(name) || sources.get(name).is_some_and(is_ignored))
    {
        features.left_out.insert(name, IS_IGNORED.to_owned());
    }
}

/// Fails unless each name of `--categorical` is one of the columns.
pub fn require_columns<'a>(
    categorical: &[String],
    columns: impl Iterator<Item = &'a str> + Clone,
) -> Result<(), ScoringError> {
    let Some(unknown) = categorical.iter().find(|name| !columns.clone().any(|column| column == *name)) else {
        return Ok(());
    };
    Err(ScoringError::Setup(format!(
        "--categorical: '{unknown}' is not one of the compared columns: {}",
        listed(columns)
    )))
}

/// Whether a column of the inference log may be this column of the reference. The log may spell its name differently,
/// and appends the type if an earlier version had an input of the same name with another type.
fn is_logged_as(logged: &str, name: &str, reference: &DriftReference) -> bool {
    let (input, element) = split_element(name);
    let (logged_input, logged_element) = split_element(logged);
    let is_type = |word: &str| {
        ["text", "boolean", "int", "float", "binary"].iter().any(|start| word.starts_with(start))
    };
    let without_type = logged_input.rsplit_once('_').filter(|(_, word)| is_type(word)).map(|(name, _)| name);
    logged_element == element
        && !reference.columns.contains_key(logged)
        && [logged_input].into_iter().chain(without_type).any(|logged| are_same_name(logged, input))
}

/// Finds the logged column for the reference's column `name`. If several match, the first with values is preferred.
fn logged_feature<'a>(logged: &'a FeatureSet, name: &str, reference: &DriftReference) -> Option<&'a Feature> {
    let same = logged.by_name.get(name);
    let others =
        logged.by_name.iter().filter(|(other, _)| is_logged_as(other, name, reference)).map(|(_, it)| it);
    let mut all = same.into_iter().chain(others);
    all.clone().find(|feature| feature.count() > 0).or_else(|| all.next())
}

fn path_of(file: &NamedTempFile) -> String {
    file.path().display().to_string()
}
