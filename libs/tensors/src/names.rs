//! The rule for matching the names of fields and columns with a model's inputs: the exact name, else the only
//! name that matches apart from upper and lower case, else the only one with the same letters and digits.

use std::collections::HashMap;

/// Finds names in a list, in constant time.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NameIndex {
    /// For each form of [`forms`]: the index of the only name that has it, or `None` if several have it.
    by_form: [HashMap<String, Option<usize>>; 3],
}

impl<'a> FromIterator<&'a str> for NameIndex {
    fn from_iter<T: IntoIterator<Item = &'a str>>(names: T) -> Self {
        let mut index = Self::default();
        for (position, name) in names.into_iter().enumerate() {
            for (known, form) in index.by_form.iter_mut().zip(forms(name)) {
                known.entry(form).and_modify(|only| *only = None).or_insert(Some(position));
            }
        }
        index
    }
}

impl NameIndex {
    /// The index of the matching name; `None` if there is none, or several match equally well.
    pub fn find(&self, name: &str) -> Option<usize> {
        let similar = || self.by_form.iter().zip(forms(name)).find_map(|(known, form)| *known.get(&form)?);
        self.by_form[0].get(name).copied().flatten().or_else(similar)
    }
}

/// The forms in which names are compared, the strictest first.
pub fn forms(name: &str) -> [String; 3] {
    [name.to_owned(), folded(name).collect(), letters(name)]
}

/// The letters and digits of a name. A name without any keeps its punctuation.
pub fn letters(name: &str) -> String {
    let letters: String = folded(name).filter(|letter| letter.is_alphanumeric()).collect();
    if letters.is_empty() { folded(name).collect() } else { letters }
}

/// Whether two names are spellings of one.
pub fn are_same_name(name: &str, other: &str) -> bool {
    fn from_ascii(name: &str) -> impl Iterator<Item = u8> {
        name.bytes().filter(u8::is_ascii_alphanumeric).map(|letter| letter.to_ascii_lowercase())
    }
    // This fast path does not allocate, which matters for tables with many columns.
    if name.is_ascii() && other.is_ascii() && from_ascii(name).next().is_some() {
        from_ascii(name).eq(from_ascii(other))
    } else {
        letters(name) == letters(other)
    }
}

/// Folds the case of a name. Going through upper case makes variants such as `σ` and `ς` equal.
fn folded(name: &str) -> impl Iterator<Item = char> {
    name.chars().flat_map(char::to_uppercase).flat_map(char::to_lowercase)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `test_sample_names.py` checks the Python runner's copy of the rule with the same cases.
    #[test]
    fn the_nearest_name_matches_unless_another_is_as_near() {
        let cases: Vec<(Vec<String>, String, Option<String>)> =
            serde_json::from_str(include_str!("name_cases.json")).unwrap();
        for (names, wanted, expected) in cases {
            let index: NameIndex = names.iter().map(String::as_str).collect();
            assert_eq!(index.find(&wanted).map(|position| &names[position]), expected.as_ref(), "{wanted}");
        }
    }

    #[test]
    fn two_names_are_one_if_their_letters_are() {
        let names = ["customerId", "Customer ID", "customer", "Straße", "STRASSE", "%", "#", ""];
        for (one, other) in names.iter().flat_map(|one| names.map(|other| (*one, other))) {
            assert_eq!(are_same_name(one, other), letters(one) == letters(other), "{one}, {other}");
        }
        assert!(
            are_same_name("customerId", "Customer ID")
                && are_same_name("Straße", "STRASSE")
                && !are_same_name("%", "#")
        );
    }
}
