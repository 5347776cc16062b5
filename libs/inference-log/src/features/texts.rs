//! Recognizes free text, and measures its length, its script and its share of unknown words.
//! Drift detection compares these measurements with those of a baseline, whose stored summary is called a reference.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap, HashSet};

use icu_properties::props::{Ideographic, Script};
use icu_properties::{CodePointMapData, CodePointSetData, PropertyNamesLong};
use starling_statistics::drift::summary::{GROUP_ROWS_MIN, scrambled};
use unicode_segmentation::UnicodeSegmentation;
use xxhash_rust::xxh3::xxh3_64;

/// Words and scripts are counted only in the beginning of a long text.
const READ_BYTES_MAX: usize = 4_096;
/// Words first seen beyond this limit are too rare for a vocabulary.
const COUNTED_WORDS_MAX: usize = 200_000;
pub(super) const VOCABULARY_BYTES_MAX: usize = 8 << 10;
/// With these settings, about one unknown word in a hundred is taken for a known one.
const BITS_PER_WORD: usize = 10;
const HASHES: u64 = 7;
/// A column with fewer distinct texts of several words than this is treated as categorical.
const PROSE_MIN: usize = 50;

/// A Bloom filter of words. Stored references depend on its hashes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Vocabulary(pub Vec<u8>);

impl Vocabulary {
    /// The byte and the mask of each bit of a word.
    fn bits(&self, word: u64) -> impl Iterator<Item = (usize, u8)> + use<> {
        let bits = 8 * self.0.len().max(1) as u64;
        (0..HASHES)
            .map(move |hash| scrambled(word.wrapping_add(hash)) % bits)
            .map(|bit| (bit as usize / 8, 1 << (bit % 8)))
    }

    /// `None` for a text without words.
    pub(super) fn unknown_share(&self, text: &str) -> Option<f64> {
        let mut all = 0_u32;
        let mut unknown = 0_u32;
        for word in words(text) {
            all += 1;
            unknown += u32::from(
                !self.bits(word).all(|(at, mask)| self.0.get(at).is_some_and(|byte| byte & mask != 0)),
            );
        }
        (all > 0).then(|| f64::from(unknown) / f64::from(all))
    }
}

fn beginning(text: &str) -> &str {
    &text[..text.floor_char_boundary(READ_BYTES_MAX)]
}

/// The hashes of the words in lower case. Numbers are not words, so a date in a text is nothing new.
fn words(text: &str) -> impl Iterator<Item = u64> {
    let words = beginning(text).unicode_words().filter(|word| !word.contains(|it: char| it.is_numeric()));
    words.map(|word| xxh3_64(word.to_lowercase().as_bytes()))
}

/// The script that has the most letters, such as `Latin`.
pub(super) fn main_script(text: &str) -> &'static str {
    let mut counts = BTreeMap::<Script, usize>::new();
    for letter in beginning(text).chars().filter(|it| it.is_alphabetic()) {
        *counts.entry(CodePointMapData::<Script>::new().get(letter)).or_default() += 1;
    }
    let script = counts.into_iter().max_by_key(|(_, count)| *count).map(|(script, _)| script);
    script.and_then(|script| PropertyNamesLong::<Script>::new().get(script)).unwrap_or("none")
}

/// One half of a baseline builds the vocabulary, and the other gives its share of unknown words. Otherwise new texts
/// would always have more of them. The hash of a text decides, so that none is in both halves.
pub(super) fn builds_vocabulary(hash: u64) -> bool {
    scrambled(hash) & 1 == 0
}

/// Statistics from the first pass over a text column of a baseline.
#[derive(Debug, Default)]
pub(super) struct TextSurvey {
    /// The hashes of the different texts.
    distinct: HashSet<u64>,
    /// The number of distinct texts that have several words.
    prose: usize,
    /// For each word, the number of different texts that have it.
    words: HashMap<u64, u64>,
}

impl TextSurvey {
    pub(super) fn add(&mut self, text: &str) {
        let hash = xxh3_64(text.as_bytes());
        if !self.distinct.insert(hash) {
            return;
        }
        let separates = |it: char| it.is_whitespace() || CodePointSetData::new::<Ideographic>().contains(it);
        let is_prose = beginning(text).contains(separates) && words(text).nth(1).is_some();
        self.prose += usize::from(is_prose);
        if is_prose && builds_vocabulary(hash) {
            for word in words(text).collect::<HashSet<_>>() {
                if self.words.len() < COUNTED_WORDS_MAX || self.words.contains_key(&word) {
                    *self.words.entry(word).or_default() += 1;
                }
            }
        }
    }

    /// Whether most of the distinct texts, and at least `PROSE_MIN` of them, have several words.
    pub(super) fn is_free_text(&self) -> bool {
        self.prose >= PROSE_MIN && 2 * self.prose > self.distinct.len()
    }

    /// The most frequent of the words that several texts share.
    pub(super) fn vocabulary(&self, bytes_max: usize) -> Vocabulary {
        let mut shared = Vec::from_iter(self.words.iter().filter(|(_, count)| **count >= GROUP_ROWS_MIN));
        shared.sort_unstable_by_key(|(word, count)| (Reverse(**count), **word));
        shared.truncate(bytes_max * 8 / BITS_PER_WORD);
        let mut vocabulary = Vocabulary(vec![0; (shared.len() * BITS_PER_WORD).div_ceil(8)]);
        for (word, _) in shared {
            vocabulary.bits(*word).for_each(|(at, mask)| vocabulary.0[at] |= mask);
        }
        vocabulary
    }
}
