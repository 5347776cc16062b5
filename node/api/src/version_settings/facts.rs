//! Decides which facts about the live version's file hold for a retrained one. Settings are always inherited, but
//! names of columns, example rows and categories describe the old training data. Pure.

use starling_domain::Signature;

pub const COLUMNS: &str = "columns";
pub const CATEGORIES: &str = "categories";

/// The names that a model gives its features; empty if it takes a matrix without names.
pub fn feature_names(signature: &Signature) -> Vec<String> {
    let by_column = signature.by_column();
    let has_names = by_column.inputs.iter().all(|input| input.shape.len() <= 1);
    by_column.inputs.iter().filter(|_| has_names).map(|input| input.name.clone()).collect()
}

/// Whether inherited facts leave each feature its `own` name. With them the features have the names `given`. A sample
/// is matched by name, and `columns` by position. If this is false, the facts still hold for a file with the same
/// names as the old one.
pub fn keep_names(own: &[String], given: &[String], has_columns: bool) -> bool {
    let plain =
        |name: &String| String::from_iter(name.chars().filter(|it| it.is_alphanumeric())).to_lowercase();
    let [own, given] = [own, given].map(|names| Vec::from_iter(names.iter().map(plain)));
    match has_columns {
        true => own.is_empty() || own == given,
        false => {
            let given = std::collections::HashSet::<_>::from_iter(&given);
            own.iter().all(|name| given.contains(name))
        }
    }
}

/// `live` is the label of the version whose categories are not inherited.
pub fn categories_are_needed(live: &str) -> String {
    format!(
        "the categories of {live} belong to its training data, and their codes may have changed; give those of the new model to `starling release` with --categories, or pass --default-settings if its file has its own"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn facts_that_would_rename_a_feature_do_not_hold() {
        let names = |all: &str| Vec::from_iter(all.split_whitespace().map(str::to_owned));
        for (own, given, of_columns, of_sample) in [
            ("", "a b", true, true),
            ("Age_1 b", "age-1 b", true, true),
            ("b a", "a b", false, true),
            ("a", "a b", false, true),
            ("a c", "a b", false, false),
            ("a", "", false, false),
        ] {
            let found = [true, false].map(|has_columns| keep_names(&names(own), &names(given), has_columns));
            assert_eq!(found, [of_columns, of_sample], "{own} as {given}");
        }
    }
}
