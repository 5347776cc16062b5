//! Drift detection compares texts, files and embeddings by measurements such as length, brightness or norm. The
//! baseline rows decide which columns are of these kinds.

use std::collections::{BTreeMap, HashSet};

use datafusion::arrow::array::{Array, ArrayRef, AsArray};
use datafusion::arrow::compute::cast;
use datafusion::arrow::datatypes::{DataType, Float64Type};
use starling_rows::RowsError;
use starling_rows::times::WrittenTime;
use starling_statistics::drift::mean_vector::VectorSum;
use starling_statistics::drift::summary::GROUP_ROWS_MIN;
use starling_statistics::drift::{ColumnValues, embedding};
use starling_tensors::names::are_same_name;
use xxhash_rust::xxh3::xxh3_64;

use super::files::{FORMAT, LENGTH, NO_IMAGE};
use super::texts::{self, TextSurvey, VOCABULARY_BYTES_MAX, Vocabulary};
use super::{ELEMENTS_MAX, Feature};

/// The share of a text's words that are not in the baseline's vocabulary. Only a rise counts as drift: the share also
/// falls when the texts that built the vocabulary are sent again.
pub const UNKNOWN_WORDS: &str = "unknown words";
/// Unit vectors with fewer dimensions are compared element by element.
const DIMENSIONS_MIN: usize = 32;
/// Columns with fewer distinct vectors than this are also compared element by element. Their measurements would
/// not fill two histogram bins.
const DIFFERENT_VECTORS_MIN: u64 = 2 * GROUP_ROWS_MIN;
/// The vocabularies of all columns must fit into a reference, which is the stored summary of a baseline.
const VOCABULARIES_BYTES_MAX: usize = 24 << 10;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Kind {
    Text(Vocabulary),
    Image,
    Bytes,
    Embedding,
    /// Dates or times, in this zone if it is known. They are not measured, but counted by value.
    Time(Option<String>),
}

#[derive(Debug, Clone, PartialEq)]
pub struct Measured {
    pub kind: Kind,
    /// The number of values that are present.
    pub count: u64,
    /// The values of each measurement, by its name, such as `length`.
    pub by_name: BTreeMap<String, ColumnValues>,
    /// The sum of the vectors, if the column is an embedding.
    pub vectors: VectorSum,
    /// Hashes of the measured texts or vectors. Duplicates are skipped, because drift tests assume independent rows.
    seen: HashSet<u64>,
}

/// Columns whose kind the user has named.
#[derive(Debug, Clone, Default)]
pub struct DeclaredColumns {
    /// Their values are categories, also if they are many numbers or have several words.
    pub categorical: Vec<String>,
    pub embeddings: Vec<String>,
    /// The model's time inputs, each with its zone if it has one.
    pub times: BTreeMap<String, Option<String>>,
    /// Whether times count by their spelling, because some node knows no other way.
    pub has_times_as_text: bool,
}

/// Statistics from the first pass over a baseline.
#[derive(Debug, Default)]
pub(super) struct Survey {
    texts: BTreeMap<String, TextSurvey>,
    vectors: BTreeMap<String, VectorSurvey>,
    /// For each column of strings that has values, whether all are times.
    are_times: BTreeMap<String, bool>,
}

#[derive(Debug, Default)]
struct VectorSurvey {
    count: u64,
    with_unit_norm: u64,
    /// Hashes of the first [`DIFFERENT_VECTORS_MIN`] different vectors.
    different: HashSet<u64>,
    /// The minimum and maximum length.
    lengths: Option<(usize, usize)>,
}

fn are_vectors(column: &ArrayRef) -> bool {
    column.as_list_opt::<i32>().is_some_and(|lists| lists.values().data_type().is_numeric())
}

/// Calls `take` for each row, with `None` if its vector is null, is empty, or has a null or non-finite element.
fn for_each_vector(column: &ArrayRef, mut take: impl FnMut(Option<&[f64]>)) -> Result<(), RowsError> {
    for list in column.as_list::<i32>().iter() {
        let numbers = list.map(|list| cast(&list, &DataType::Float64)).transpose()?;
        let vector = numbers
            .as_ref()
            .filter(|it| it.null_count() == 0)
            .map(|it| &it.as_primitive::<Float64Type>().values()[..]);
        take(vector.filter(|it| !it.is_empty() && it.iter().all(|number| number.is_finite())));
    }
    Ok(())
}

fn bytes_of(vector: &[f64]) -> Vec<u8> {
    vector.iter().flat_map(|number| number.to_le_bytes()).collect()
}

/// Calls `take` for each row, with `None` if its text is null or empty.
fn for_each_text(column: &ArrayRef, take: impl FnMut(Option<&str>)) -> Result<(), RowsError> {
    let texts = cast(column, &DataType::LargeUtf8)?;
    texts.as_string::<i64>().iter().map(|text| text.filter(|text| !text.is_empty())).for_each(take);
    Ok(())
}

impl Survey {
    pub(super) fn add(&mut self, name: &str, column: &ArrayRef) -> Result<(), RowsError> {
        if column.data_type().is_string() {
            let survey = self.texts.entry(name.to_owned()).or_default();
            let mut are_times = self.are_times.get(name).copied();
            for_each_text(column, |text| {
                let Some(text) = text else { return };
                survey.add(text);
                are_times = Some(are_times != Some(false) && WrittenTime::parse(text).is_some());
            })?;
            self.are_times.extend(are_times.map(|are_times| (name.to_owned(), are_times)));
            return Ok(());
        }
        if !are_vectors(column) {
            return Ok(());
        }
        let survey = self.vectors.entry(name.to_owned()).or_default();
        if !column.as_list::<i32>().values().data_type().is_floating() {
            return Ok(());
        }
        for_each_vector(column, |vector| {
            let Some(vector) = vector else { return };
            let (min_length, max_length) = survey.lengths.unwrap_or((usize::MAX, 0));
            survey.lengths = Some((min_length.min(vector.len()), max_length.max(vector.len())));
            survey.count += 1;
            if (survey.different.len() as u64) < DIFFERENT_VECTORS_MIN {
                survey.different.insert(xxh3_64(&bytes_of(vector)));
            }
            survey.with_unit_norm += u64::from(embedding::norm(vector) == 1.0);
        })
    }

    /// Decides which columns are texts or embeddings. `multi_column_inputs` names the lists that were built from
    /// several columns of a table. They count as embeddings only if the user declares that.
    pub(super) fn kinds(
        &self,
        DeclaredColumns { categorical, embeddings, times, has_times_as_text }: &DeclaredColumns,
        multi_column_inputs: &[&str],
    ) -> Result<BTreeMap<String, Kind>, RowsError> {
        if let Some(unknown) = embeddings.iter().find(|name| !self.vectors.contains_key(*name)) {
            return Err(RowsError::Refused(format!(
                "--embedding: '{unknown}' is not a compared list of numbers"
            )));
        }

        let texts = Vec::from_iter(
            self.texts.iter().filter(|(name, survey)| survey.is_free_text() && !categorical.contains(name)),
        );
        let bytes_max = VOCABULARY_BYTES_MAX.min(VOCABULARIES_BYTES_MAX / texts.len().max(1));
        let texts =
            texts.into_iter().map(|(name, survey)| (name.clone(), Kind::Text(survey.vocabulary(bytes_max))));

        let is_embedding = |(name, survey): &(&String, &VectorSurvey)| {
            if embeddings.contains(name) {
                return true;
            }
            // An undeclared embedding has a fixed length, and is either very long or mostly of unit norm.
            let dimensions = match survey.lengths {
                Some((min_length, max_length)) if min_length == max_length => min_length,
                _ => return false,
            };
            let are_unit_vectors = 2 * survey.with_unit_norm > survey.count;
            let is_recognized = dimensions > ELEMENTS_MAX || dimensions >= DIMENSIONS_MIN && are_unit_vectors;
            let is_varied = survey.different.len() as u64 >= survey.count.min(DIFFERENT_VECTORS_MIN);
            is_recognized && is_varied && !multi_column_inputs.contains(&name.as_str())
        };
        let vectors =
            self.vectors.iter().filter(is_embedding).map(|(name, _)| (name.clone(), Kind::Embedding));

        let time_kind = |(name, are_times): (&String, &bool)| {
            let kind = match times.iter().find(|(input, _)| are_same_name(input, name)) {
                // An input without a zone converts offsets to UTC.
                Some((_, zone)) => Kind::Time(Some(zone.as_deref().unwrap_or("UTC").to_owned())),
                None if *are_times && !categorical.contains(name) => Kind::Time(None),
                None => return None,
            };
            (!has_times_as_text).then(|| (name.clone(), kind))
        };

        Ok(texts.chain(vectors).chain(self.are_times.iter().filter_map(time_kind)).collect())
    }
}

impl Kind {
    /// Whether a column has values of this kind to measure.
    pub(super) fn fits(&self, column: &ArrayRef) -> bool {
        match self {
            Self::Text(_) => column.data_type().is_string(),
            Self::Embedding => are_vectors(column),
            Self::Time(_) => false,
            Self::Image | Self::Bytes => super::files::has_file_facts(column),
        }
    }
}

impl Feature {
    /// Measures a column that fits the kind.
    pub(super) fn measure(
        &mut self,
        kind: &Kind,
        column: &ArrayRef,
        is_current: bool,
    ) -> Result<(), RowsError> {
        let measured = self.measured.get_or_insert_with(|| Measured {
            kind: kind.clone(),
            count: 0,
            by_name: BTreeMap::new(),
            vectors: VectorSum::default(),
            seen: HashSet::new(),
        });

        let present_before = measured.count;
        match kind {
            Kind::Text(vocabulary) => for_each_text(column, |text| {
                let Some(text) = text else { return };
                let Some(hash) = measured.count_and_deduplicate(text.as_bytes()) else { return };
                measured.add_number(LENGTH, Some(text.chars().count() as f64));
                measured.add_category("script", texts::main_script(text));
                // Half of the baseline's texts built the vocabulary. They would understate the share of unknown words.
                if is_current || !texts::builds_vocabulary(hash) {
                    measured.add_number(UNKNOWN_WORDS, vocabulary.unknown_share(text));
                }
            })?,
            Kind::Embedding => {
                let name = |at: usize| if at == 0 { "norm".to_owned() } else { format!("projection {at}") };
                let names: [String; embedding::MEASUREMENTS] = std::array::from_fn(name);
                for_each_vector(column, |vector| {
                    let Some(vector) = vector else { return };
                    let Some(hash) = measured.count_and_deduplicate(&bytes_of(vector)) else { return };
                    measured.vectors.add(hash, vector);
                    names
                        .iter()
                        .zip(embedding::measure(vector))
                        .for_each(|(name, it)| measured.add_number(name, Some(it)));
                })?;
            }
            Kind::Time(_) => {}
            Kind::Image | Kind::Bytes => {
                // Files arrive already measured, as a struct. Its only text field is the format, null if missing.
                let facts = column.as_struct();
                for (name, values) in facts.column_names().into_iter().zip(facts.columns()) {
                    match values.as_primitive_opt::<Float64Type>() {
                        Some(numbers) => numbers.iter().for_each(|number| measured.add_number(name, number)),
                        None => for_each_text(values, |format| {
                            format.into_iter().for_each(|format| measured.add_category(name, format));
                            measured.count += u64::from(format.is_some());
                        })?,
                    }
                }
            }
        }

        self.missing += column.len() as u64 - (measured.count - present_before);
        Ok(())
    }
}

impl Measured {
    /// Counts a value, and returns its hash unless it was seen before.
    fn count_and_deduplicate(&mut self, value: &[u8]) -> Option<u64> {
        self.count += 1;
        let hash = xxh3_64(value);
        let is_new = self.seen.insert(hash);
        is_new.then_some(hash)
    }

    fn add_number(&mut self, name: &str, number: Option<f64>) {
        let Some(number) = number.filter(|number| number.is_finite()) else { return };
        match self.by_name.get_mut(name) {
            Some(ColumnValues::Numbers(numbers)) => numbers.push(number),
            _ => drop(self.by_name.insert(name.to_owned(), ColumnValues::Numbers(vec![number]))),
        }
    }

    fn add_category(&mut self, name: &str, word: &str) {
        let values =
            self.by_name.entry(name.to_owned()).or_insert_with(|| ColumnValues::Categories(BTreeMap::new()));
        if let ColumnValues::Categories(words) = values {
            *words.entry(word.to_owned()).or_default() += 1;
        }
    }

    /// Decides whether the files of a baseline are images, and keeps only the measurements of their kind.
    pub(super) fn finish_file_baseline(&mut self) {
        let Some(ColumnValues::Categories(formats)) = self.by_name.get(FORMAT) else { return };
        let are_images = 2 * formats.get(NO_IMAGE).copied().unwrap_or_default() < self.count;
        self.kind = if are_images { Kind::Image } else { Kind::Bytes };
        self.by_name.retain(|name, _| if are_images { name != LENGTH } else { name == LENGTH });
    }
}
