//! Counts the known terms of a text and weighs them, as a `CountVectorizer` and a `TfidfTransformer` do.

mod analyzer;
mod characters;
mod token_pattern;

use foldhash::HashMap;
use serde::Deserialize;

use super::chunk::Entry;
use super::data::{Data, Section, Texts, require};
use crate::TreeError;
use crate::groups::Groups;
use crate::heap::bytes_of;
use analyzer::{Analyzer, Scratch, StoredAnalyzer};

/// To limit memory, the terms found in a long text are merged into its counts in batches of at least this size.
const UNCOUNTED_MIN: usize = 1 << 16;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct StoredVectorizer {
    column: usize,
    analyzer: StoredAnalyzer,
    vocabulary: Texts,
    is_binary: bool,
    is_sublinear: bool,
    weights: Option<Section>,
    norm: Option<Norm>,
}

#[derive(Debug, Clone, Copy, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Norm {
    L1,
    L2,
}

#[derive(Debug)]
pub(super) struct Vectorizer {
    /// A missing value in this column counts as an empty string.
    pub column: usize,
    analyzer: Analyzer,
    vocabulary: HashMap<Box<[u8]>, u32>,
    /// Whether a term counts once at most.
    is_binary: bool,
    /// Whether a count becomes one plus its logarithm.
    is_sublinear: bool,
    /// The inverse document frequency of each term.
    weights: Option<Vec<f64>>,
    norm: Option<Norm>,
}

impl Vectorizer {
    pub(super) fn read(stored: StoredVectorizer, data: &Data<'_>) -> Result<Self, TreeError> {
        let StoredVectorizer { column, analyzer, vocabulary, is_binary, is_sublinear, weights, norm } =
            stored;
        let terms = data.texts(&vocabulary)?;
        let weights = weights.map(|it| data.floats(it)).transpose()?;
        let count = terms.len();
        let vocabulary: HashMap<_, _> = terms.into_iter().map(Box::from).zip(0..).collect();
        let fits = vocabulary.len() == count && weights.as_ref().is_none_or(|weights| weights.len() == count);
        require(fits, "its vocabulary is corrupt")?;
        let analyzer = Analyzer::read(analyzer, data)?;
        Ok(Self { column, analyzer, vocabulary, is_binary, is_sublinear, weights, norm })
    }

    /// Number of known terms.
    pub(super) fn len(&self) -> usize {
        self.vocabulary.len()
    }

    pub(super) fn heap_bytes(&self) -> usize {
        self.vocabulary.capacity() * size_of::<(Box<[u8]>, u32)>()
            + self.vocabulary.keys().map(|term| term.len()).sum::<usize>()
            + self.weights.as_ref().map_or(0, bytes_of)
            + self.analyzer.heap_bytes()
    }

    /// Returns the known terms of each text, in the order of their indexes.
    pub(super) fn terms<'a>(&self, texts: impl Iterator<Item = &'a str>) -> Groups<Entry> {
        let mut all = Groups::new();
        let mut scratch = Scratch::default();
        let mut uncounted = Vec::new();
        let mut counts = Vec::new();
        for text in texts {
            self.analyzer.for_each_term(text, &mut scratch, |term| {
                uncounted.extend(self.vocabulary.get(term));
                if uncounted.len() >= UNCOUNTED_MIN.max(counts.len()) {
                    count(&mut uncounted, &mut counts);
                }
            });
            count(&mut uncounted, &mut counts);
            self.weigh(&mut counts);
            all.push(counts.drain(..));
        }
        all
    }

    fn weigh(&self, counts: &mut [Entry]) {
        for (term, value) in counts.iter_mut() {
            if self.is_binary {
                *value = 1.0;
            } else if self.is_sublinear && *value > 1.0 {
                *value = value.ln() + 1.0;
            }
            if let Some(weights) = &self.weights {
                *value *= weights[*term as usize];
            }
        }
        let length: f64 = match self.norm {
            None => return,
            Some(Norm::L1) => counts.iter().map(|(_, value)| value.abs()).sum(),
            Some(Norm::L2) => counts.iter().map(|(_, value)| value * value).sum::<f64>().sqrt(),
        };
        if length != 0.0 {
            counts.iter_mut().for_each(|(_, value)| *value /= length);
        }
    }

    /// Returns words and characters for test texts. The words are up to `count` terms from all over the vocabulary,
    /// and some stop words. The characters are ones that the analyzer treats in different ways.
    pub(super) fn examples(&self, count: usize) -> (Vec<&str>, Vec<char>) {
        let step = self.len().div_ceil(count).max(1);
        let spread = self.vocabulary.iter().filter(|(_, index)| (**index as usize).is_multiple_of(step));
        let mut stop_words: Vec<&[u8]> = self.analyzer.stop_words().collect();
        stop_words.sort_unstable();
        stop_words.truncate(self.len().min(count).div_ceil(8));
        let mut words: Vec<&str> = spread
            .map(|(term, _)| &**term)
            .chain(stop_words)
            .filter_map(|it| str::from_utf8(it).ok())
            .collect();
        words.sort_unstable();
        (words, self.analyzer.characters(count / 8))
    }
}

/// Moves terms into the sorted counts.
fn count(uncounted: &mut Vec<u32>, counts: &mut Vec<Entry>) {
    let has_earlier = !counts.is_empty();
    uncounted.sort_unstable();
    counts.extend(uncounted.chunk_by(u32::eq).map(|equal| (equal[0], equal.len() as f64)));
    uncounted.clear();
    if has_earlier {
        counts.sort_by_key(|(term, _)| *term);
        counts.dedup_by(|(term, occurrences), (kept_term, total)| {
            let is_same = *term == *kept_term;
            if is_same {
                *total += *occurrences;
            }
            is_same
        });
    }
}
