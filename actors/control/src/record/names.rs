//! Matches the names in `drop` and `hash`. Upper and lower case, spaces and punctuation may differ, as
//! everywhere. If several names match equally well, all of them are meant, because recorded data cannot be
//! taken back. Pure.

use std::borrow::Cow;
use std::collections::HashSet;

use starling_domain::models::NamedMatrix;

/// SQL tables that are not those of a model. A model with one of these names is queried in double quotes.
pub const BUILT_IN_TABLES: [&str; 4] = ["predictions", "feedback", "shadows", "events"];

/// How well a name matches the declared one. The best match is the greatest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Likeness {
    /// Letters and digits are the same.
    Letters,
    /// Only upper and lower case differ.
    Case,
    Same,
}

/// Returns the names of a version's inputs or outputs that are meant.
pub fn matching<'a>(declared: &[String], names: impl Iterator<Item = &'a str> + Clone) -> HashSet<&'a str> {
    let mut meant = HashSet::new();
    for declared in declared {
        let nearest = names.clone().filter_map(|name| likeness(declared, name)).max();
        if nearest.is_some() {
            meant.extend(names.clone().filter(|name| likeness(declared, name) == nearest));
        }
    }
    meant
}

/// Adds the columns of each matrix that is declared, so that naming them does not bring their values into the log.
pub fn with_columns<'a, 'm>(
    declared: &'a [String],
    matrices: impl IntoIterator<Item = &'m NamedMatrix>,
) -> Cow<'a, [String]> {
    let mut all = Cow::Borrowed(declared);
    for NamedMatrix { input, columns, .. } in matrices {
        let names = columns.iter().chain([&input.name]).map(String::as_str);
        if matching(declared, names).contains(input.name.as_str()) {
            all.to_mut().extend_from_slice(columns);
        }
    }
    all
}

/// Whether a single name is meant, such as that of a parameter, which each caller may spell differently.
pub fn is_match(declared: &[String], name: &str) -> bool {
    declared.iter().any(|declared| likeness(declared, name).is_some())
}

fn likeness(declared: &str, name: &str) -> Option<Likeness> {
    if declared == name {
        return Some(Likeness::Same);
    }
    if folded(declared).eq(folded(name)) {
        return Some(Likeness::Case);
    }
    let letters = |name| folded(name).filter(|letter| letter.is_alphanumeric());
    (letters(declared).next().is_some() && letters(declared).eq(letters(name))).then_some(Likeness::Letters)
}

/// Converts to upper case first, because some letters have fewer forms there.
fn folded(name: &str) -> impl Iterator<Item = char> {
    name.chars().flat_map(char::to_uppercase).flat_map(char::to_lowercase)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_nearest_names_are_meant_and_in_doubt_all_of_them() {
        let cases: [(&str, &[&str], &[&str]); 8] = [
            ("SSN", &["age", "ssn"], &["ssn"]),
            ("ssn", &["SSN", "ssn"], &["ssn"]),
            ("Ssn", &["SSN", "ssn", "s_s_n"], &["SSN", "ssn"]),
            ("customer id", &["customer_id", "CustomerID", "customer"], &["CustomerID", "customer_id"]),
            ("ΟΔΟΣ", &["οδος"], &["οδος"]),
            ("custmer", &["customer"], &[]),
            ("_", &["-", "x"], &[]),
            ("_", &["_"], &["_"]),
        ];
        for (declared, names, expected) in cases {
            let declared = [declared.to_owned()];
            let mut found: Vec<&str> = matching(&declared, names.iter().copied()).into_iter().collect();
            found.sort_unstable();
            assert_eq!(found, expected, "{declared:?} among {names:?}");
        }
        let declared = ["ssn".to_owned()];
        let found = ["ssn", "SSN", "s-s-n", "ssn2"].map(|parameter| is_match(&declared, parameter));
        assert_eq!(found, [true, true, true, false]);
    }
}
