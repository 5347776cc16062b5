//! Builds a drift report: summarizes the columns of a baseline, and compares current columns with them. Does no
//! I/O. Texts, files and embeddings are compared by measurements, such as the share of unknown words.

use std::collections::{BTreeMap, BTreeSet};

use starling_inference_log::features::{Feature, Kind, Measured, UNKNOWN_WORDS, Vocabulary};
use starling_monitoring::inference_log::drift::drift_reference::TimeColumn;
use starling_monitoring::inference_log::drift::drift_reference::{
    ColumnKind, ReferenceColumn, StoredMean, split_element,
};
use starling_proto::admin::{ColumnDrift, DriftPeriod, DriftResponse, DriftShare, DriftVerdict};
use starling_statistics::drift::shares::BinShares;
use starling_statistics::drift::summary::Summary;
use starling_statistics::drift::{ColumnValues, Divisors, Drift, DriftMethod, embedding};
use starling_statistics::quality::Period;

use crate::ScoringError;

/// Maximum number of bins in the summary of a column.
pub const BINS_MAX: usize = 64;
/// Added to the name of a column when its share of missing values is compared.
const IS_MISSING: &str = " is missing";

const PRESENT: &str = "present";
const MISSING: &str = "missing";

fn presence(present: u64, missing: u64) -> BTreeMap<String, u64> {
    let counts = [(PRESENT, present), (MISSING, missing)].into_iter().filter(|(_, count)| *count > 0);
    counts.map(|(word, count)| (word.to_owned(), count)).collect()
}

#[derive(Debug)]
struct ComparedColumn {
    /// The input or output that was compared, by its values or by its share of missing ones.
    column: String,
    /// The name in the report, such as `age` or `age is missing`.
    name: String,
    drift: Drift,
    /// Whether the drift is strong enough for an alert.
    is_alarming: bool,
    /// The population stability index.
    psi: f64,
    source: String,
    shares: Option<BinShares>,
}

#[derive(Debug, Default)]
pub struct DriftReport {
    columns: Vec<ComparedColumn>,
    /// Columns that the reference (the stored summary of the training data) lacks, compared with an earlier period.
    other_columns: Vec<ComparedColumn>,
    /// Number of rows in the current period.
    pub rows: u64,
    baseline_rows: u64,
    /// Columns that were not compared, or only in part, each with the reason.
    left_out: BTreeMap<String, String>,
    periods: Vec<DriftPeriod>,
    pub(crate) notes: Vec<String>,
}

pub fn summarize(feature: &Feature, bins: usize, is_categorical: bool) -> ReferenceColumn {
    let column = |summary, count, missing| ReferenceColumn::new(summary, count, missing, String::new());
    let Some(Measured { kind, count, by_name, vectors, .. }) = &feature.measured else {
        let summarize = if is_categorical { Summary::from_categories } else { Summary::new };
        let mut counted = column(summarize(&feature.values, bins), feature.count(), feature.missing);
        if let Some(Kind::Time(zone)) = &feature.kind {
            counted.time = Some(TimeColumn { zone: zone.clone() });
        }
        return counted;
    };
    let (kind, vocabulary, bins) = match kind {
        Kind::Text(Vocabulary(filter)) => (ColumnKind::Text, &filter[..], bins),
        Kind::Image => (ColumnKind::Image, &[][..], bins),
        Kind::Bytes | Kind::Time(_) => (ColumnKind::Bytes, &[][..], bins),
        Kind::Embedding => (ColumnKind::Embedding, &[][..], bins.min(embedding::BINS)),
    };
    let mut summarized = ReferenceColumn::default().with_vocabulary(vocabulary);
    summarized.kind = Some(kind);
    summarized.count = *count;
    summarized.missing = feature.missing;
    summarized.mean = vectors.summary().map(StoredMean::new);
    for (name, values) in by_name {
        summarized.measurements.insert(name.clone(), column(Summary::new(values, bins), values.count(), 0));
    }
    summarized
}

pub(crate) fn kind_of(column: &ReferenceColumn) -> Option<Kind> {
    if let Some(TimeColumn { zone }) = &column.time {
        return Some(Kind::Time(zone.clone()));
    }
    Some(match column.kind? {
        ColumnKind::Text => Kind::Text(Vocabulary(column.vocabulary()?)),
        ColumnKind::Image => Kind::Image,
        ColumnKind::Bytes => Kind::Bytes,
        ColumnKind::Embedding => Kind::Embedding,
    })
}

/// Tests the values for drift; `None` if they cannot be compared. `divisors` says how many rows of each side count as
/// one independent sample.
fn compare(
    column: &str,
    name: String,
    baseline: &ReferenceColumn,
    current: &ColumnValues,
    divisors: Divisors,
) -> Result<Option<ComparedColumn>, ScoringError> {
    let summary = baseline.summary();
    let current = summary.in_common_precision(current);
    let found = summary
        .drift_with(baseline.count, &current, divisors)
        .map_err(|error| ScoringError::Setup(format!("{name}: {error}")))?;
    Ok(found.map(|drift| ComparedColumn {
        column: column.to_owned(),
        name,
        drift,
        is_alarming: false,
        psi: summary.psi(&current).unwrap_or_default(),
        source: baseline.source.clone(),
        shares: BinShares::new(&summary, &current),
    }))
}

/// Returns a result for each measurement of a text or file, or a single result for an embedding.
fn compare_measurements(
    column: &str,
    baseline: &ReferenceColumn,
    current: &Measured,
) -> Result<Vec<ComparedColumn>, ScoringError> {
    let mut all = Vec::new();
    for (name, earlier) in &baseline.measurements {
        let Some(values) = current.by_name.get(name) else { continue };
        let Some(mut compared) =
            compare(column, format!("{column} {name}"), earlier, values, Divisors::NONE)?
        else {
            continue;
        };
        // Only a rise in unknown words counts as drift.
        if let (UNKNOWN_WORDS, ColumnValues::Numbers(shares)) = (name.as_str(), values) {
            let mean_share = shares.iter().sum::<f64>() / shares.len() as f64;
            compared.drift.has_drifted &= mean_share > earlier.summary().mean();
        }
        all.push(compared);
    }

    if baseline.kind != Some(ColumnKind::Embedding) {
        return Ok(all);
    }

    let worst = all.into_iter().min_by(|one, other| {
        one.drift.p_value.total_cmp(&other.drift.p_value).then(other.psi.total_cmp(&one.psi))
    });
    let mean_drift = baseline.mean.as_ref().and_then(|mean| mean.read()?.drift(&current.vectors));

    // Report the stronger of two results: that of the worst measurement, and the drift of the mean vector. The
    // histogram is that of the worst measurement in either case.
    let verdict = |worst: ComparedColumn| {
        let candidates = [worst.drift.for_embedding(mean_drift.is_some())].into_iter().chain(mean_drift);
        let stronger = |one: &Drift, other: &Drift| {
            one.has_drifted.cmp(&other.has_drifted).then(other.p_value.total_cmp(&one.p_value))
        };
        Some(ComparedColumn { name: column.to_owned(), drift: candidates.max_by(stronger)?, ..worst })
    };
    Ok(Vec::from_iter(worst.and_then(verdict)))
}

impl DriftReport {
    pub(crate) fn new(baseline_rows: u64, left_out: BTreeMap<String, String>) -> Self {
        Self { baseline_rows, left_out, ..Self::default() }
    }

    pub(crate) fn leave_out(&mut self, column: &str, reason: &str) {
        self.left_out.insert(column.to_owned(), reason.to_owned());
    }

    /// Compares the values of a column or their measurements, and its share of missing ones.
    pub(crate) fn add(
        &mut self,
        column: &str,
        baseline: &ReferenceColumn,
        current: &Feature,
        divisors: Divisors,
    ) -> Result<(), ScoringError> {
        let present = current.count();
        let is_same_kind =
            current.measured.as_ref().is_some_and(|it| kind_of(baseline).as_ref() == Some(&it.kind));
        let found = match (baseline.kind, &current.measured) {
            (None, None) => {
                Vec::from_iter(compare(column, column.to_owned(), baseline, &current.values, divisors)?)
            }
            (Some(_), Some(measured)) if is_same_kind => compare_measurements(column, baseline, measured)?,
            (None, Some(_)) => {
                self.leave_out(
                    column,
                    "it has files, which the reference has not measured; store the reference again",
                );
                return Ok(());
            }
            (Some(_), _) => Vec::new(),
        };

        if found.is_empty() && present > 0 {
            let reason = match baseline.summary() {
                _ if is_same_kind => "the reference has too few different values",
                _ if baseline.kind.is_some() => {
                    "the reference and the inference log have different kinds of values"
                }
                Summary::Numbers(_) => "the reference has numbers, and the inference log has strings",
                Summary::Categories { .. } => "no value is frequent enough in the reference",
            };
            self.leave_out(column, reason);
        }

        self.columns.extend(found);

        // Compare the share of missing values as an additional column with two categories.
        if baseline.missing + current.missing > 0 {
            let mut named = BTreeMap::from([PRESENT, MISSING].map(|name| (name.to_owned(), 0)));
            named.extend(presence(baseline.count, baseline.missing));
            let summary = Summary::Categories { named, other: 0 };
            let rows = baseline.count + baseline.missing;
            let baseline = ReferenceColumn::new(summary, rows, 0, baseline.source.clone());
            let current = ColumnValues::Categories(presence(present, current.missing));
            self.columns.extend(compare(
                column,
                format!("{column}{IS_MISSING}"),
                &baseline,
                &current,
                divisors,
            )?);
        }
        Ok(())
    }

    pub(crate) fn add_period(&mut self, part: Period, rows: u64, compared: Self) {
        let columns =
            compared.columns.into_iter().map(|column| ComparedColumn { shares: None, ..column }.into_wire());
        self.periods.push(DriftPeriod {
            from_unix_us: part.from_us,
            until_unix_us: part.until_us,
            rows,
            columns: columns.collect(),
        });
    }

    /// Corrects the result of each column for multiple testing.
    pub(crate) fn beyond_chance(mut self) -> Self {
        let tests = self.columns.len();
        for column in &mut self.columns {
            column.drift = column.drift.beyond_chance(tests);
            column.is_alarming = column.drift.is_alarming(tests);
        }
        self
    }

    /// Adds the columns that this report lacks.
    pub fn with_other_columns(mut self, additional: Self) -> Self {
        let known: BTreeSet<&str> = self.columns.iter().map(|compared| compared.column.as_str()).collect();
        // One report may compare a list as one embedding (`x`), and the other element by element (`x[1]`, `x[2]`).
        let lists: BTreeSet<&str> = known.iter().map(|name| split_element(name).0).collect();
        let is_known = |name: &str| {
            known.contains(name) || lists.contains(name) || known.contains(split_element(name).0)
        };
        self.other_columns =
            additional.columns.into_iter().filter(|other| !is_known(&other.column)).collect();
        self
    }

    /// Counts the compared columns, and names those that have drifted enough for an alert.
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
        let Self { columns, other_columns, rows, baseline_rows, left_out, periods, notes } = self;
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
            notes,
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
            DriftMethod::MeanDistance => "distance of the means",
            DriftMethod::OtherLength => "other length of the vectors",
        };

        let drifted = drift.has_drifted;
        let measure = measure.to_owned();
        let score = drift.score;
        let p_value = drift.p_value;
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
                wire.low = low;
                wire.high = high;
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

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use starling_inference_log::features;
    use starling_statistics::drift::summary::scrambled;

    use super::*;

    /// Numbers between 0 and 1.
    fn random(seed: u64) -> impl FnMut() -> f64 {
        let mut state = seed << 32;
        move || {
            state += 1;
            scrambled(state) as f64 / u64::MAX as f64
        }
    }

    /// A few words are frequent, and most are rare. All languages have the same letters and lengths.
    fn text(random: &mut impl FnMut() -> f64, language: u64) -> Value {
        let word = |number: u64| {
            String::from_iter(
                scrambled(language << 32 | number).to_le_bytes().map(|it| char::from(b'a' + it % 26)),
            )
        };
        let length = 4 + (12.0 * random()) as usize;
        json!(Vec::from_iter((0..length).map(|_| word(5_000_f64.powf(random()) as u64))).join(" "))
    }

    /// A unit vector whose dimensions share one factor.
    fn vector(random: &mut impl FnMut() -> f64, shift: u64) -> Value {
        let factor = random() - 0.5;
        let vector =
            Vec::from_iter((0..32).map(|at| factor + random() - 0.5 + 0.15 * (shift * (at % 2)) as f64));
        let norm = vector.iter().map(|it| it * it).sum::<f64>().sqrt();
        vector.iter().map(|it| it / norm).collect()
    }

    /// Returns the columns that are compared, each with whether it has drifted.
    async fn compared(before: Vec<Value>, now: Vec<Value>) -> Vec<(String, bool)> {
        let folder = tempfile::tempdir().unwrap();
        let write = |name: &str, values: Vec<Value>| {
            let lines =
                String::from_iter(values.into_iter().map(|value| format!("{}\n", json!({ "x": value }))));
            std::fs::write(folder.path().join(name), lines).unwrap();
            [folder.path().join(name).display().to_string()]
        };
        let before =
            features::read_baseline(&write("before.jsonl", before), &Default::default()).await.unwrap();
        let stored = json!(summarize(&before.by_name["x"], BINS_MAX, false)).to_string();
        let baseline: ReferenceColumn = serde_json::from_str(&stored).unwrap();
        let now = features::read_current(&write("now.jsonl", now), |_| kind_of(&baseline)).await.unwrap();
        let mut report = DriftReport::default();
        report.add("x", &baseline, &now.by_name["x"], Divisors::NONE).unwrap();
        report.beyond_chance().into_response().columns.into_iter().map(|it| (it.name, it.drifted)).collect()
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn another_language_and_a_shifted_embedding_are_found_and_unchanged_data_rarely_drifts() {
        for (is_text, changed) in [(true, "x unknown words"), (false, "x")] {
            let rows = |seed: u64, count: usize, change: u64| {
                let random = &mut random(seed);
                Vec::from_iter(
                    (0..count).map(|_| if is_text { text(random, change) } else { vector(random, change) }),
                )
            };
            let found = compared(rows(0, 200, 0), rows(1, 300, 1)).await;
            assert_eq!((&found[0], found.len()), (&(changed.to_owned(), true), if is_text { 3 } else { 1 }));
            assert!(
                compared(rows(0, 200, 0), rows(0, 200, 0)).await.iter().all(|it| !it.1),
                "the training data"
            );
            let mut alarms = 0;
            for seed in 1..=200 {
                let found = compared(rows(2 * seed, 100, 0), rows(2 * seed + 1, 50, 0)).await;
                alarms += u32::from(found.iter().any(|(_, has_drifted)| *has_drifted));
            }
            assert!(alarms <= 10, "{alarms} alarms for {changed}");
        }
    }
}
