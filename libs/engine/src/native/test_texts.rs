//! Generates the free texts on which a compiled text pipeline is compared with its Python original.

use rand::RngExt;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use starling_trees::plan::Probes;

const TEXTS: usize = 2_048;
/// Maximum number of words or single characters that are joined into one text.
const CHUNKS_MAX: usize = 16;
/// Most words are followed by a space.
const SEPARATORS: [&str; 12] = [" ", " ", " ", " ", " ", " ", "", "  ", ", ", "\t\n", "-", "'"];
/// Characters with special rules for lower case or accents.
const ODD_CHARACTERS: [char; 6] = ['Σ', 'İ', 'ß', 'É', '\u{301}', 'ﬁ'];

/// Sentences of known terms in varied case, mixed with all kinds of characters. Empty unless the column is free text.
pub(super) fn draw(probes: &Probes<'_>, random: &mut SmallRng) -> Vec<String> {
    if probes.words.is_empty() {
        return Vec::new();
    }
    let mut characters = probes.characters.iter().chain(&ODD_CHARACTERS).cycle();
    let mut sentence = |_| {
        let mut text = String::new();
        let mut word = "";
        for _ in 0..random.random_range(1..=CHUNKS_MAX) {
            // Some words are repeated, so that they count several times.
            if word.is_empty() || !random.random_ratio(1, 6) {
                word = probes.words.choose(random).unwrap_or(&"");
            }
            match random.random_range(0..12) {
                0 => text.push_str(&word.to_uppercase()),
                1 => text.extend(characters.next()),
                2 => text.extend(word.chars().chain(characters.next().copied())),
                3 => text.extend(word.chars().chain(ODD_CHARACTERS.choose(random).copied())),
                _ => text.push_str(word),
            }
            text.push_str(SEPARATORS.choose(random).unwrap_or(&""));
        }
        text
    };
    (0..TEXTS).map(&mut sentence).collect()
}
