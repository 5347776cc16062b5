//! Reads columns as features for drift detection, which compares current rows with a baseline. A feature holds
//! numbers, counts of categories, or measurements such as the length of a text.

pub(crate) mod files;
pub mod inputs;
mod measured;
mod repeating;
mod texts;

use std::collections::BTreeMap;
use std::sync::Arc;

use datafusion::arrow::array::{Array, ArrayRef, AsArray};
use datafusion::arrow::compute::cast;
use datafusion::arrow::datatypes::{DataType, Float64Type};
use starling_rows::RowsError;
use starling_rows::quarantine::Quarantine;
use starling_rows::source::{Selection, Source};
use starling_rows::times::{self, WrittenTime};
use starling_statistics::drift::ColumnValues;
use starling_statistics::drift::summary::CATEGORY_BYTES_MAX;
use starling_tensors::missing::SENT_INPUT;

use self::measured::Survey;
pub use self::measured::{DeclaredColumns, Kind, Measured, UNKNOWN_WORDS};
pub use self::repeating::repeating;
pub use self::texts::Vocabulary;

/// Number of elements of a list that become features.
const ELEMENTS_MAX: usize = 256;
/// Maximum number of categories of a feature. A column with more holds identifiers, which are new in every
/// file.
const CATEGORIES_MAX: usize = 1_000;
const LONG_TEXTS: &str = "(long texts)";

/// A column, or one element of its lists.
#[derive(Debug, Clone, PartialEq)]
pub struct Feature {
    /// Values that are present.
    pub values: ColumnValues,
    /// Number of values that are missing or not finite.
    pub missing: u64,
    /// Replaces `values` for texts, files and embeddings.
    pub measured: Option<Measured>,
    /// For categories, the kind that the baseline has found.
    pub kind: Option<Kind>,
}

impl Feature {
    fn new(values: ColumnValues) -> Self {
        Self { values, missing: 0, measured: None, kind: None }
    }

    /// The number of values that are present.
    pub fn count(&self) -> u64 {
        self.measured.as_ref().map_or_else(|| self.values.count(), |measured| measured.count)
    }
}

#[derive(Debug, Clone, Default, PartialEq)]
pub struct FeatureSet {
    /// Features by name. For an element of a list, the name ends with its position, counted from 1.
    pub by_name: BTreeMap<String, Feature>,
    /// Columns that are ignored as a whole or in part, each with the reason.
    pub left_out: BTreeMap<String, String>,
    /// Whether these are the current rows, and not the baseline.
    is_current: bool,
}

/// Reads the baseline rows. Only they determine whether a column holds identifiers, texts or embeddings.
/// `paths` may have different columns.
pub async fn read_baseline(paths: &[String], declared: &DeclaredColumns) -> Result<FeatureSet, RowsError> {
    let mut survey = Survey::default();
    let mut features = FeatureSet::default();
    for_each_column(paths, |name, column| survey.add(name, column)).await?;
    let kinds = survey.kinds(declared, &[])?;
    for_each_column(paths, |name, column| features.add(name, column, kinds.get(name))).await?;
    features.finish_baseline();
    Ok(features)
}

/// Reads the current rows. The caller must limit their number, because all their categories are counted: any may be
/// one of the baseline's. `kind_of` returns the kind that the baseline has for a column.
pub async fn read_current(
    paths: &[String],
    kind_of: impl Fn(&str) -> Option<Kind>,
) -> Result<FeatureSet, RowsError> {
    let mut features = FeatureSet { is_current: true, ..FeatureSet::default() };
    for_each_column(paths, |name, column| features.add(name, column, kind_of(name).as_ref())).await?;
    Ok(features)
}

/// Returns the names of a table's columns, each with whether it has bytes.
pub async fn columns(path: String) -> Result<Vec<(String, bool)>, RowsError> {
    let source = open(path).await?;
    Ok(source
        .columns()
        .iter()
        .map(|column| (column.name().clone(), files::is_binary(column.data_type())))
        .collect())
}

/// Reads a small table as rows of texts. NULL is an empty text.
pub async fn text_rows(path: String) -> Result<Vec<Vec<String>>, RowsError> {
    let mut rows: Vec<Vec<String>> = Vec::new();
    let mut rows_read = BTreeMap::<String, usize>::new();
    for_each_column(&[path], |name, column| {
        let first = rows_read.entry(name.to_owned()).or_default();
        rows.resize_with(*first + column.len(), Vec::new);
        for (row, text) in rows[*first..].iter_mut().zip(cast(column, &DataType::Utf8)?.as_string::<i32>()) {
            row.push(text.unwrap_or_default().to_owned());
        }
        *first += column.len();
        Ok(())
    })
    .await?;
    Ok(rows)
}

async fn open(path: String) -> Result<Source, RowsError> {
    // Any number of bad rows is skipped, and none is saved.
    let quarantine = Arc::new(Quarantine::new(None, u64::MAX));
    Source::open(&Selection { from: vec![path], ..Selection::default() }, quarantine).await
}

async fn for_each_column(
    paths: &[String],
    mut take: impl FnMut(&str, &ArrayRef) -> Result<(), RowsError>,
) -> Result<(), RowsError> {
    for path in paths {
        let source = open(path.clone()).await?;
        let names: Vec<String> = source.columns().iter().map(|column| column.name().clone()).collect();
        let mut rows = source.read(&[], &names).await?;
        while let Some(batch) = rows.next().await {
            let batch = batch?.kept()?;
            names.iter().zip(batch.columns()).try_for_each(|(name, column)| take(name, column))?;
        }
    }
    Ok(())
}

impl FeatureSet {
    fn add(&mut self, name: &str, column: &ArrayRef, kind: Option<&Kind>) -> Result<(), RowsError> {
        if name == SENT_INPUT {
            return Ok(());
        }

        // A column of file measurements needs no `kind`. `finish_baseline` decides later whether they are images.
        if let Some(kind) = kind.into_iter().chain([&Kind::Bytes]).find(|kind| kind.fits(column)) {
            let empty_feature = || Feature::new(ColumnValues::Numbers(Vec::new()));
            return self.by_name.entry(name.to_owned()).or_insert_with(empty_feature).measure(
                kind,
                column,
                self.is_current,
            );
        }

        if let Some(lists) =
            column.as_list_opt::<i32>().filter(|lists| lists.values().data_type().is_numeric())
        {
            for row in (0..lists.len()).filter(|row| lists.is_valid(*row)) {
                let list = lists.value(row);
                if list.len() > ELEMENTS_MAX {
                    let reason = format!("only the first {ELEMENTS_MAX} elements of its lists are compared");
                    self.left_out.insert(name.to_owned(), reason);
                }
                let elements = cast(&list.slice(0, list.len().min(ELEMENTS_MAX)), &DataType::Float64)?;
                for (index, number) in elements.as_primitive::<Float64Type>().iter().enumerate() {
                    push(&mut self.by_name, format!("{name}[{}]", index + 1), number);
                }
            }
            return Ok(());
        }

        if column.data_type().is_nested() {
            let reason = "nested columns are compared only if they are lists of numbers";
            self.left_out.insert(name.to_owned(), reason.to_owned());
            return Ok(());
        }
        if column.data_type().is_numeric() {
            let numbers = cast(column, &DataType::Float64)?;
            for number in numbers.as_primitive::<Float64Type>() {
                push(&mut self.by_name, name.to_owned(), number);
            }
            return Ok(());
        }

        let texts = cast(column, &DataType::Utf8)?;
        let feature = self
            .by_name
            .entry(name.to_owned())
            .or_insert_with(|| Feature::new(ColumnValues::Categories(BTreeMap::new())));

        feature.kind = kind.cloned();
        let zone = if let Some(Kind::Time(zone)) = kind {
            Some(zone.as_deref().and_then(times::zone))
        } else {
            None
        };

        // An empty string counts as missing. Models that take no nulls get one in place of a null, so the inference
        // log may have either form.
        let present = || texts.as_string::<i32>().iter().flatten().filter(|text| !text.is_empty());
        feature.missing += (texts.len() - present().count()) as u64;

        if let ColumnValues::Categories(categories) = &mut feature.values {
            for text in present() {
                let time =
                    zone.as_ref().and_then(|zone| Some(WrittenTime::parse(text)?.spelled(zone.as_ref())));
                let text = time.as_deref().unwrap_or(text);
                let category = match text {
                    _ if categories.len() <= CATEGORIES_MAX => text,
                    // A baseline column with this many categories is dropped as an identifier, so stop counting.
                    _ if !self.is_current => break,
                    // No baseline has such a long string as a category.
                    _ if text.len() > CATEGORY_BYTES_MAX => LONG_TEXTS,
                    _ => text,
                };
                *categories.entry(category.to_owned()).or_default() += 1;
            }
        }
        Ok(())
    }

    /// Makes the decisions that need all rows of a baseline.
    fn finish_baseline(&mut self) {
        self.by_name
            .values_mut()
            .flat_map(|feature| &mut feature.measured)
            .for_each(Measured::finish_file_baseline);
        let is_identifier = |values: &ColumnValues| matches!(values, ColumnValues::Categories(categories) if categories.len() > CATEGORIES_MAX);
        for (name, _) in self.by_name.extract_if(.., |_, feature| is_identifier(&feature.values)) {
            let reason =
                format!("it has more than {CATEGORIES_MAX} distinct values, so it looks like an identifier");
            self.left_out.insert(name, reason);
        }
    }
}

fn push(features: &mut BTreeMap<String, Feature>, name: String, number: Option<f64>) {
    let empty_feature = || Feature::new(ColumnValues::Numbers(Vec::new()));
    let feature = features.entry(name).or_insert_with(empty_feature);
    match (&mut feature.values, number.filter(|number| number.is_finite())) {
        (ColumnValues::Numbers(numbers), Some(number)) => numbers.push(number),
        _ => feature.missing += 1,
    }
}

#[cfg(test)]
mod tests {
    use datafusion::arrow::array::{ListArray, StringArray};
    use datafusion::arrow::datatypes::Int64Type;
    use starling_statistics::drift::summary::{Summary, scrambled};

    use super::*;

    #[test]
    fn what_is_not_looked_at_is_named() {
        let lists = |length: i64| -> ArrayRef {
            let list = Some((0..length).map(Some));
            Arc::new(ListArray::from_iter_primitive::<Int64Type, _, _>([list, None]))
        };
        let texts = |count: i64| -> ArrayRef {
            Arc::new(StringArray::from_iter_values((0..count).map(|number| number.to_string())))
        };
        let mut features = FeatureSet::default();
        for (name, column) in
            [("short", lists(2)), ("pixels", lists(257)), ("city", texts(1_000)), ("customer", texts(1_001))]
        {
            features.add(name, &column, None).unwrap();
        }
        features.finish_baseline();
        let left_out = [
            ("customer", "it has more than 1000 distinct values, so it looks like an identifier"),
            ("pixels", "only the first 256 elements of its lists are compared"),
        ];
        let found = features.left_out.iter().map(|(name, reason)| (name.as_str(), reason.as_str()));
        assert_eq!(found.collect::<Vec<_>>(), left_out);
        let is_there = |name: &str| features.by_name.contains_key(name);
        let names = ["short[2]", "pixels[256]", "pixels[257]", "city", "customer"];
        assert_eq!(names.map(is_there), [true, true, false, true, false]);
    }

    #[test]
    fn a_text_gets_the_same_features_however_often_it_repeats() {
        let word =
            |number: u64| ["card", "loan", "rent", "fee", "late", "refund"][scrambled(number) as usize % 6];
        let corpus = Vec::from_iter(
            (0..80).map(|text| Vec::from_iter((0..5 + text % 7).map(|at| word(20 * text + at))).join(" ")),
        );
        let read = |copies: fn(usize) -> usize, declared: &DeclaredColumns| {
            let texts =
                corpus.iter().enumerate().flat_map(|(at, text)| std::iter::repeat_n(text, copies(at)));
            let column: ArrayRef = Arc::new(StringArray::from_iter_values(Vec::from_iter(texts)));
            let mut survey = Survey::default();
            let mut features = FeatureSet::default();
            survey.add("q", &column).unwrap();
            features.add("q", &column, survey.kinds(declared, &[]).unwrap().get("q")).unwrap();
            let feature = features.by_name.remove("q").unwrap();
            assert_eq!((feature.count(), feature.missing), (column.len() as u64, 0));
            feature.measured.map(|it| (it.kind, it.by_name))
        };
        let once = read(|_| 1, &DeclaredColumns::default());
        assert!(matches!(once, Some((Kind::Text(_), _))));
        for copies in [|_| 3, |_| 50, |at| 1 + 400 / (at + 1)] as [fn(usize) -> usize; 3] {
            assert_eq!(read(copies, &DeclaredColumns::default()), once);
        }
        assert_eq!(
            read(|_| 5, &DeclaredColumns { categorical: vec!["q".to_owned()], ..DeclaredColumns::default() }),
            None
        );
    }

    /// Gray bitmaps of 16 rows, whose widths and brightness vary.
    fn pictures(seed: u64, brightest: u64) -> FeatureSet {
        let bitmap = |number: u64| {
            let width = 4 * (1 + scrambled(number) % 8) as u32;
            let gray = (scrambled(!number) % brightest) as u8;
            let header =
                [54 + 48 * width, 0, 54, 40, width, 16, 24 << 16 | 1, 0, 0, 0, 0, 0, 0].map(u32::to_le_bytes);
            [&b"BM"[..], header.as_flattened(), &vec![gray; 48 * width as usize]].concat()
        };
        let bitmaps = Vec::from_iter((60 * seed..60 * seed + 60).map(bitmap));
        let mut features = FeatureSet::default();
        features.add("x", &files::facts(bitmaps.iter().map(|it| Some(&it[..]))).unwrap(), None).unwrap();
        features.finish_baseline();
        features
    }

    #[test]
    fn darker_pictures_are_found_and_unchanged_ones_rarely_drift() {
        let drifted = |before: &FeatureSet, now: &FeatureSet| {
            let [before, now] = [before, now].map(|it| &it.by_name["x"].measured.as_ref().unwrap().by_name);
            let has_drifted = |name: &&String| {
                let drift = Summary::new(&before[*name], 64).drift(60, &now[*name]).unwrap().unwrap();
                drift.beyond_chance(before.len()).has_drifted
            };
            Vec::from_iter(before.keys().filter(has_drifted).cloned())
        };
        let samples = Vec::from_iter((0..=200).map(|seed| pictures(seed, 256)));
        assert_eq!(drifted(&samples[0], &pictures(1, 128)), ["brightness"]);
        assert!(samples.windows(2).filter(|pair| !drifted(&pair[0], &pair[1]).is_empty()).count() <= 10);
    }
}
