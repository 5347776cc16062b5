//! Keeps personal text out of drift references. A category that may be a sentence or a name is stored as a digest, and
//! the audit log shows no category.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::mem::take;

use sha2::{Digest, Sha256};
use starling_domain::ResourceKey;
use starling_resources::Kind;
use starling_resources::document::spec;

use super::drift_reference::{DriftReference, ReferenceColumn};

const TOKEN_BYTES_MAX: usize = 32;
/// A category with this many words is probably a sentence.
const SENTENCE_WORDS_MIN: usize = 4;

/// Whether the value is a short ASCII code without spaces, and so cannot be a sentence in any script.
fn is_token(value: &str) -> bool {
    value.len() <= TOKEN_BYTES_MAX
        && value.chars().all(|it| it.is_ascii_alphanumeric() || "_-.+/<>=".contains(it))
}

/// `salt` is the digest of the version.
fn digest(salt: &str, value: &str) -> String {
    hex::encode(&Sha256::new().chain_update(salt).chain_update(value).finalize()[..4])
}

impl ReferenceColumn {
    /// Replaces each category name with its digest, unless it is a token or `is_known`. Without a salt, such categories
    /// are counted under `other`. Returns the number of hidden names.
    pub fn hide_names(&mut self, is_known: impl Fn(&str) -> bool, salt: Option<&str>) -> usize {
        let hidden =
            Vec::from_iter(self.categories.extract_if(.., |name, _| !is_token(name) && !is_known(name)));
        for (name, count) in &hidden {
            match salt {
                Some(salt) => *self.hashed.entry(digest(salt, name)).or_default() += count,
                None => self.other += count,
            }
        }
        hidden.len()
    }

    /// Turns digests back into category names, by comparing them with the digests of the `current` values.
    pub fn with_names<'a>(mut self, salt: &str, current: impl Iterator<Item = &'a String>) -> Self {
        if !self.hashed.is_empty() {
            let unnamed = current.filter(|name| !self.categories.contains_key(*name));
            let mut names = BTreeMap::from_iter(unnamed.map(|name| (digest(salt, name), name.clone())));
            for (digest, count) in take(&mut self.hashed) {
                self.categories
                    .insert(names.remove(&digest).unwrap_or_else(|| format!("(unnamed {digest})")), count);
            }
        }
        self
    }

    pub fn names_a_sentence(&self) -> bool {
        self.categories.keys().any(|name| name.split_whitespace().count() >= SENTENCE_WORDS_MIN)
    }
}

/// A document as the audit log shows it. It outlives the reference, so it names no category.
pub fn displayed_document<'a>(key: &ResourceKey, document: &'a str) -> Cow<'a, str> {
    if key.kind.as_str() != DriftReference::NAME {
        return document.into();
    }
    let Some(mut reference) = spec::<DriftReference>(document) else { return document.into() };
    for column in reference.columns.values_mut() {
        column.other += take(&mut column.categories).values().sum::<u64>();
        column.other += take(&mut column.hashed).values().sum::<u64>();
    }
    reference.document().into()
}

#[cfg(test)]
mod tests {
    use starling_statistics::drift::summary::Summary;

    use super::*;

    fn counts(names: &[&str]) -> BTreeMap<String, u64> {
        names.iter().map(|name| ((*name).to_owned(), 5)).collect()
    }

    #[test]
    fn only_tokens_and_known_categories_are_named_and_the_others_are_still_compared() {
        let names = ["<=50K", "Two year", "One year", "ada@example.org", "返金してください"];
        let mut column = ReferenceColumn::new(
            Summary::Categories { named: counts(&names), other: 0 },
            25,
            0,
            String::new(),
        );
        assert_eq!(column.hide_names(|name| name == "One year", Some("salt")), 3);
        assert_eq!((&column.categories, column.problem()), (&counts(&["<=50K", "One year"]), None));
        let named = column.with_names("salt", counts(&names[..4]).keys()).categories;
        let unnamed = format!("(unnamed {})", digest("salt", names[4]));
        assert_eq!(named, counts(&[&names[..4], &[&unnamed]].concat()));
    }
}
