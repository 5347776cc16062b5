//! Compares logged rows with a reference or with an earlier period, for the command and for the node's worker.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use jiff::Timestamp;
use starling_control::duration;
use starling_control::record::drift_reference::{DriftReference, split_element};
use starling_proto::admin::{ColumnDrift, DriftPeriod, DriftResponse, DriftShare, DriftVerdict};
use starling_rows::RowsError;
use starling_rows::features::{self, Feature, FeatureSet};
use starling_rows::mapping::plan::listed;
use starling_rows::record::reruns::{OF_JOBS, Superseded};
use starling_statistics::InferenceError;
use starling_statistics::drift::shares::BinShares;
use starling_statistics::drift::summary::Summary;
use starling_statistics::drift::{ColumnValues, Drift, DriftMethod};
use starling_statistics::quality::Period;
use starling_tensors::names::are_one;
use tempfile::NamedTempFile;

use crate::ScoringError;

/// Most rows that are compared for each period. If there are more, a random sample is drawn.
const ROWS_MAX: u64 = 50_000;
/// Fewer rows allow no conclusion.
pub const ROWS_MIN: u64 = 50;
/// Most bins in the summary of a column.
pub const BINS_MAX: usize = 64;
/// Added to the name of a column when its share of missing values is compared.
const IS_MISSING: &str = " is missing";

/// Without a stated period, the current one is compared with the rest of this time.
const EARLIER_DEFAULT: Duration = Duration::from_hours(30 * 24);

/// The time from the start of the default earlier period to the end of the current one.
pub fn default_reach(last: Duration) -> Duration {
    EARLIER_DEFAULT.max(last.saturating_mul(2))
}

/// A time range, as SQL conditions and in words.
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

#[derive(Debug)]
struct ComparedColumn {
    /// The input or output that was compared, by its values or by its share of missing ones.
    column: String,
    name: String,
    drift: Drift,
    is_alarming: bool,
    psi: f64,
    source: String,
    shares: Option<BinShares>,
}

#[derive(Debug, Default)]
pub struct DriftReport {
    columns: Vec<ComparedColumn>,
    /// The columns that only an earlier period covers, beside those of a reference.
    other_columns: Vec<ComparedColumn>,
    /// Number of rows in the current period.
    pub rows: u64,
    baseline_rows: u64,
    /// Columns that were not compared, or only in part, each with the reason.
    left_out: BTreeMap<String, String>,
    periods: Vec<DriftPeriod>,
}

/// The successful predictions of a model that match a condition. The methods fail with [`ScoringError::TooFewRows`] if a period
/// has too few rows.
pub struct LoggedRows<'a, Query> {
    pub model: &'a str,
    pub condition: Option<&'a str>,
    /// Runs SQL, and returns the result as a Parquet file.
    pub query: Query,
}

impl<Query, Error> LoggedRows<'_, Query>
where
    Query: AsyncFn(String) -> Result<NamedTempFile, Error>,
    Error: From<ScoringError> + From<RowsError>,
{
    /// Compares the inputs and outputs that both periods have. `categorical` names columns whose numbers are categories.
    pub async fn against_period(
        &self,
        before: &SqlPeriod,
        now: &SqlPeriod,
        parts: &[Period],
        categorical: &[String],
    ) -> Result<DriftReport, Error> {
        const COLUMNS: &str = "inputs.*, outputs.*";
        let (before, baseline_rows) =
            self.read_enough(COLUMNS, before, None, features::read_baseline).await?;
        require_columns(categorical, before.by_name.keys().map(String::as_str))?;
        let summarize = |(name, earlier): (&String, &Feature)| {
            let summary = summary(&earlier.values, BINS_MAX, categorical.contains(name));
            (
                name.clone(),
                BaselineColumn {
                    summary,
                    present: count(&earlier.values),
                    missing: earlier.missing,
                    source: "",
                },
            )
        };
        let baseline: Vec<(String, BaselineColumn<'_>)> = before.by_name.iter().map(summarize).collect();
        let compare = |now: &FeatureSet| {
            let left_out = before.left_out.clone().into_iter().chain(now.left_out.clone()).collect();
            let mut report = DriftReport { baseline_rows, left_out, ..DriftReport::default() };
            for (name, column) in &baseline {
                if let Some(current) = now.by_name.get(name) {
                    report.add(name, column, current)?;
                }
            }
            Ok(report)
        };
        self.compare(COLUMNS, None, now, parts, compare).await
    }

    /// Compares the inputs that the reference's version was sent.
    pub async fn against_reference(
        &self,
        reference: &DriftReference,
        now: &SqlPeriod,
        parts: &[Period],
    ) -> Result<DriftReport, Error> {
        let compare = |now: &FeatureSet| {
            let (baseline_rows, left_out) = (reference.rows, reference.left_out.clone());
            let mut report = DriftReport { baseline_rows, left_out, ..DriftReport::default() };
            for (name, column) in &reference.columns {
                let Some(current) = logged_feature(now, name, reference) else {
                    let input = split_element(name).0;
                    let reason = now.left_out.get(input).map_or("no logged row has it", String::as_str);
                    report.left_out.insert(name.clone(), reason.to_owned());
                    continue;
                };
                let column = column.with_empty_strings_as_missing();
                let (summary, present, missing) = (column.summary(), column.count, column.missing);
                report.add(
                    name,
                    &BaselineColumn { summary, present, missing, source: &column.source },
                    current,
                )?;
            }
            Ok(report)
        };
        self.compare("inputs.*", Some(&reference.version), now, parts, compare).await
    }

    /// Compares the current period, and then each of its parts that has enough rows.
    async fn compare(
        &self,
        columns: &str,
        version: Option<&str>,
        now: &SqlPeriod,
        parts: &[Period],
        compare: impl Fn(&FeatureSet) -> Result<DriftReport, ScoringError>,
    ) -> Result<DriftReport, Error> {
        let (features, rows) = self.read_enough(columns, now, version, features::read_current).await?;
        let mut report = DriftReport { rows, ..compare(&features)?.beyond_chance() };
        for part in parts {
            let (features, rows) =
                self.read(columns, &SqlPeriod::absolute(*part), version, features::read_current).await?;
            let compared =
                features.map(|features| compare(&features)).transpose()?.unwrap_or_default().beyond_chance();
            let columns = compared
                .columns
                .into_iter()
                .map(|column| ComparedColumn { shares: None, ..column }.into_wire());
            report.periods.push(DriftPeriod {
                from_unix_us: part.from_us,
                until_unix_us: part.until_us,
                rows,
                columns: columns.collect(),
            });
        }
        Ok(report)
    }

    async fn read_enough(
        &self,
        columns: &str,
        period: &SqlPeriod,
        version: Option<&str>,
        read: impl AsyncFn(String) -> Result<FeatureSet, RowsError>,
    ) -> Result<(FeatureSet, u64), Error> {
        let (features, rows) = self.read(columns, period, version, read).await?;
        let features = features.ok_or_else(|| {
            let of_version = version.map(|version| format!(" for version {version}")).unwrap_or_default();
            ScoringError::TooFewRows(format!(
                "there are {rows} logged rows {}{of_version}, and at least {ROWS_MIN} are needed; choose other times",
                period.description
            ))
        })?;
        Ok((features, rows))
    }

    /// Counts all rows, and those of jobs.
    async fn count(&self, table: &str) -> Result<[f64; 2], Error> {
        let sql =
            format!("SELECT count(*) AS rows, count(*) FILTER (WHERE {OF_JOBS}) AS of_jobs FROM {table}");
        let file = (self.query)(sql).await?;
        let counted = features::read_current(file.path().display().to_string()).await?;
        Ok(["rows", "of_jobs"].map(|name| match counted.by_name.get(name) {
            Some(Feature { values: ColumnValues::Numbers(numbers), .. }) => {
                numbers.first().copied().unwrap_or_default()
            }
            _ => 0.0,
        }))
    }

    /// Returns a sample of the rows of a period unless they are too few, and the number of all of them.
    async fn read(
        &self,
        columns: &str,
        period: &SqlPeriod,
        version: Option<&str>,
        read: impl AsyncFn(String) -> Result<FeatureSet, RowsError>,
    ) -> Result<(Option<FeatureSet>, u64), Error> {
        let mut table = format!("\"{}\" WHERE outcome = 'OK' AND {}", self.model, period.start);
        table.extend(period.end.as_ref().map(|end| format!(" AND {end}")));
        table.extend(version.map(|version| format!(" AND version = '{}'", version.replace('\'', "''"))));
        table.extend(self.condition.map(|condition| format!(" AND ({condition})")));
        let [mut rows, of_jobs] = self.count(&table).await?;
        if of_jobs > 0.0 {
            let runs = format!(
                "SELECT DISTINCT principal, parameters FROM \"{}\" WHERE {OF_JOBS} AND {}",
                self.model, period.start
            );
            let superseded = Superseded::in_file((self.query)(runs).await?.path()).await?;
            if !superseded.is_empty() {
                table.extend(superseded.conditions().map(|condition| format!(" AND {condition}")));
                [rows, _] = self.count(&table).await?;
            }
        }
        if rows < ROWS_MIN as f64 {
            return Ok((None, rows as u64));
        }
        if rows > ROWS_MAX as f64 {
            table.push_str(&format!(" AND random() < {}", ROWS_MAX as f64 / rows));
        }
        let file = (self.query)(format!("SELECT {columns} FROM {table}")).await?;
        Ok((Some(read(file.path().display().to_string()).await?), rows as u64))
    }
}

pub fn summary(values: &ColumnValues, bins: usize, is_categorical: bool) -> Summary {
    if is_categorical { Summary::of_categories(values, bins) } else { Summary::of(values, bins) }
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

fn failed(column: &str, error: &InferenceError) -> ScoringError {
    ScoringError::Setup(format!("{column}: {error}"))
}

/// Finds a column of the reference in the inference log. The log may spell its name differently, and
/// appends the type if an earlier version had an input of the same name with another type.
fn logged_feature<'a>(logged: &'a FeatureSet, name: &str, reference: &DriftReference) -> Option<&'a Feature> {
    let has_values = |feature: &&Feature| count(&feature.values) > 0;
    let same = logged.by_name.get(name);
    if same.filter(has_values).is_some() {
        return same;
    }
    let (input, element) = split_element(name);
    let is_type =
        |word: &str| ["text", "boolean", "int", "float"].iter().any(|start| word.starts_with(start));
    let matches = |(other, _): &(&String, &Feature)| {
        let (other_input, other_element) = split_element(other);
        let without_type =
            other_input.rsplit_once('_').filter(|(_, word)| is_type(word)).map(|(name, _)| name);
        other_element == element
            && !reference.columns.contains_key(*other)
            && [other_input].into_iter().chain(without_type).any(|other| are_one(other, input))
    };
    let others = || logged.by_name.iter().filter(matches).map(|(_, feature)| feature);
    others().find(has_values).or(same).or_else(|| others().next())
}

pub fn count(values: &ColumnValues) -> u64 {
    match values {
        ColumnValues::Numbers(numbers) => numbers.len() as u64,
        ColumnValues::Words(description) => description.values().sum(),
    }
}

const PRESENT: &str = "present";
const MISSING: &str = "missing";

fn presence(present: u64, missing: u64) -> BTreeMap<String, u64> {
    let counts = [(PRESENT, present), (MISSING, missing)].into_iter().filter(|(_, count)| *count > 0);
    counts.map(|(word, count)| (word.to_owned(), count)).collect()
}

/// A column of the training data or of an earlier period.
struct BaselineColumn<'a> {
    summary: Summary,
    /// Numbers of rows with and without a value.
    present: u64,
    missing: u64,
    source: &'a str,
}

impl DriftReport {
    /// Compares the values of a column, and its share of missing ones.
    fn add(
        &mut self,
        column: &str,
        baseline: &BaselineColumn<'_>,
        current: &Feature,
    ) -> Result<(), ScoringError> {
        let mut compare = |name: String, summary: &Summary, rows: u64, current: &ColumnValues| {
            let found = summary.drift(rows, current).map_err(|error| failed(&name, &error))?;
            let (shares, psi) = (BinShares::of(summary, current), summary.psi(current).unwrap_or_default());
            let (column, source) = (column.to_owned(), baseline.source.to_owned());
            self.columns.extend(found.map(|drift| ComparedColumn {
                column,
                name,
                drift,
                is_alarming: false,
                psi,
                source,
                shares,
            }));
            Ok::<_, ScoringError>(found.is_some())
        };
        let (present, values) =
            (count(&current.values), baseline.summary.in_common_precision(&current.values));
        if !compare(column.to_owned(), &baseline.summary, baseline.present, &values)? && present > 0 {
            let reason = match baseline.summary {
                Summary::Numbers(_) => "the reference has numbers, and the inference log has strings",
                Summary::Categories { .. } => "no value is frequent enough in the reference",
            };
            self.left_out.insert(column.to_owned(), reason.to_owned());
        }
        if baseline.missing + current.missing > 0 {
            let mut named = BTreeMap::from([PRESENT, MISSING].map(|name| (name.to_owned(), 0)));
            named.extend(presence(baseline.present, baseline.missing));
            let (summary, rows) =
                (Summary::Categories { named, other: 0 }, baseline.present + baseline.missing);
            let current = ColumnValues::Words(presence(present, current.missing));
            compare(format!("{column}{IS_MISSING}"), &summary, rows, &current)?;
        }
        Ok(())
    }

    fn beyond_chance(mut self) -> Self {
        let tests = self.columns.len();
        for column in &mut self.columns {
            column.drift = column.drift.beyond_chance(tests);
            column.is_alarming = column.drift.is_alarming(tests);
        }
        self
    }

    /// Adds the columns that this report lacks.
    pub fn with_other_columns(mut self, of: Self) -> Self {
        let known: BTreeSet<&String> = self.columns.iter().map(|compared| &compared.column).collect();
        self.other_columns = of.columns.into_iter().filter(|other| !known.contains(&other.column)).collect();
        self
    }

    pub fn verdict(&self) -> DriftVerdict {
        let mut by_column = BTreeMap::new();
        for compared in self.columns.iter().chain(&self.other_columns) {
            *by_column.entry(&compared.column).or_insert(false) |= compared.is_alarming;
        }
        let drifted =
            by_column.iter().filter(|(_, is_alarming)| **is_alarming).map(|(name, _)| (*name).clone());
        DriftVerdict { columns: by_column.len() as u32, drifted: drifted.collect() }
    }

    pub fn into_response(self) -> DriftResponse {
        let alert = Some(self.verdict());
        let Self { columns, other_columns, rows, baseline_rows, left_out, periods } = self;
        let [columns, other_columns] = [columns, other_columns].map(|mut columns| {
            columns.sort_by_key(|column| !column.drift.has_drifted);
            columns.into_iter().map(ComparedColumn::into_wire).collect()
        });
        DriftResponse {
            columns,
            other_columns,
            alert,
            rows,
            baseline_rows,
            left_out,
            periods,
            ..DriftResponse::default()
        }
    }
}

impl ComparedColumn {
    fn into_wire(self) -> ColumnDrift {
        let Self { name, drift, is_alarming, psi, source, shares, .. } = self;
        let measure = match drift.measure {
            DriftMethod::KolmogorovSmirnov => "Kolmogorov-Smirnov p",
            DriftMethod::KolmogorovSmirnovDistance => "Kolmogorov-Smirnov distance",
            DriftMethod::ChiSquared => "chi-squared p",
            DriftMethod::JensenShannon => "Jensen-Shannon distance",
        };
        let (drifted, measure, score, p_value) =
            (drift.has_drifted, measure.to_owned(), drift.score, drift.chance);
        let mut wire = ColumnDrift {
            name,
            source,
            drifted,
            measure,
            score,
            p_value,
            threshold: drift.threshold,
            psi,
            alarming: is_alarming,
            ..ColumnDrift::default()
        };
        let share = |category, [baseline, current]: [f64; 2]| DriftShare { category, baseline, current };
        match shares {
            None => {}
            Some(BinShares::Numbers { low, high, bins }) => {
                (wire.low, wire.high) = (low, high);
                wire.bins = bins.into_iter().map(|bin| share(None, bin)).collect();
            }
            Some(BinShares::Categories { named, other }) => {
                wire.categories = named.into_iter().map(|(name, shares)| share(Some(name), shares)).collect();
                wire.categories.extend((other != [0.0; 2]).then(|| share(None, other)));
            }
        }
        wire
    }
}
