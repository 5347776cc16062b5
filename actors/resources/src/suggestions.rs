//! Suggests the known word that is nearest to a mistyped one.

/// Returns `; did you mean 'x'?` for the end of an error, or nothing if no word is known.
pub fn did_you_mean<'a>(word: &str, known: impl IntoIterator<Item = &'a str>) -> String {
    let best = known
        .into_iter()
        .map(|candidate| (strsim::jaro_winkler(word, candidate), candidate))
        .max_by(|left, right| left.0.total_cmp(&right.0));
    match best {
        Some((_, candidate)) => format!("; did you mean '{candidate}'?"),
        None => String::new(),
    }
}

/// Like [`did_you_mean`], for a word that need not be a mistyped one. `None` unless a known word is much like it.
pub fn did_you_mean_if_similar<'a>(word: &str, known: impl IntoIterator<Item = &'a str>) -> Option<String> {
    const SIMILARITY_MIN: f64 = 0.8;
    let is_similar =
        |other: &&str| strsim::jaro_winkler(&word.to_lowercase(), &other.to_lowercase()) >= SIMILARITY_MIN;
    Some(did_you_mean(word, known.into_iter().filter(is_similar))).filter(|hint| !hint.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_nearest_known_word_is_named() {
        assert_eq!(did_you_mean("batchin", ["artifact", "batching"]), "; did you mean 'batching'?");
        assert_eq!(did_you_mean("x", []), "");
        assert_eq!(did_you_mean_if_similar("customer_id", ["tenure", "support_calls"]), None);
    }
}
