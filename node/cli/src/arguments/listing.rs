//! Parses the KIND argument of `get`, `describe` and `delete`. A kind is either built in, such as `models`, or one of
//! the resource `KINDS` that users declare in manifests, such as `alerts`.

use std::ffi::OsString;

use clap::builder::{PossibleValue, PossibleValuesParser, TypedValueParser};
use starling_control::catalog::{KINDS, find_kind};
use starling_resources::KindInfo;

#[derive(Debug, Clone, Copy)]
pub enum Listing {
    Models,
    Versions,
    Nodes,
    Routes,
    Rollouts,
    Decisions,
    /// Objects that users declare in documents.
    Resources(&'static KindInfo),
}

/// The plural and the singular name of each built-in listing. `deletable` relies on models being first.
const LISTING_NAMES: &[(&str, &str, Listing)] = &[
    ("models", "model", Listing::Models),
    ("versions", "version", Listing::Versions),
    ("nodes", "node", Listing::Nodes),
    ("routes", "route", Listing::Routes),
    ("rollouts", "rollout", Listing::Rollouts),
    ("decisions", "decision", Listing::Decisions),
];

/// Commands that take a kind and a name.
const COMMANDS_WITH_KIND: [&str; 3] = ["get", "describe", "delete"];

/// Accepts each word in the plural or the singular.
pub fn any() -> impl TypedValueParser<Value = Listing> {
    kind_parser(LISTING_NAMES)
}

/// Accepts models, and the kinds that users declare in documents.
pub fn deletable() -> impl TypedValueParser<Value = Listing> {
    kind_parser(&LISTING_NAMES[..1])
}

/// Accepts the built-in kinds in `words`, and all kinds of resources. The settings of a model come last.
fn kind_parser(words: &[(&'static str, &'static str, Listing)]) -> impl TypedValueParser<Value = Listing> {
    let words = words.iter().map(|(plural, singular, _)| PossibleValue::new(*plural).alias(*singular));
    let mut kinds = Vec::from_iter(KINDS);
    kinds.sort_by_key(|kind| kind.model_field().is_some());
    PossibleValuesParser::new(words.chain(kinds.into_iter().map(possible_value)).collect::<Vec<_>>())
        .try_map(|word| listing_by_name(&word).ok_or("it is not a known kind"))
}

fn listing_by_name(word: &str) -> Option<Listing> {
    let known = LISTING_NAMES.iter().find(|(plural, singular, _)| [*plural, *singular].contains(&word));
    let resources = || find_kind(word).or_else(|| find_kind(&format!("{word}s"))).map(Listing::Resources);
    known.map(|(_, _, listing)| *listing).or_else(resources)
}

/// Turns `describe model/churn` into `describe model churn`. The first word is the name of the program.
pub fn split_kind_and_name(mut words: Vec<OsString>) -> Vec<OsString> {
    // An operand is neither a flag nor a flag's value. The first is the command, and the second may be `KIND/NAME`.
    let is_operand = |index: &usize| {
        let follows_flag = ["--server", "-o", "--output"].iter().any(|flag| words[index - 1] == *flag);
        !follows_flag && !words[*index].as_encoded_bytes().starts_with(b"-")
    };
    let operands: Vec<usize> = (1..words.len()).filter(is_operand).take(2).collect();
    if let [command, index] = operands[..]
        && COMMANDS_WITH_KIND.iter().any(|name| words[command] == *name)
        && let Some((kind, name)) = words[index].to_str().and_then(|word| word.split_once('/'))
        && !name.is_empty()
        && !name.starts_with('-')
    {
        let kind = OsString::from(kind);
        let name = OsString::from(name);
        words[index] = kind;
        words.insert(index + 1, name);
    }
    words
}

fn possible_value(kind: &'static KindInfo) -> PossibleValue {
    let singular = kind.list_name().trim_end_matches('s');
    PossibleValue::new(kind.list_name()).aliases([singular, kind.plural]).alias(kind.name.to_lowercase())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn explanations_are_the_kind_factors() {
        let command = clap::Command::new("get").arg(clap::Arg::new("what").value_parser(any()));
        for word in ["explanations", "explanation", "factors"] {
            let matches = command.clone().try_get_matches_from(["get", word]).unwrap();
            let listing = matches.get_one::<Listing>("what");
            assert!(matches!(listing, Some(Listing::Resources(kind)) if kind.name == "Factors"), "{word}");
        }
    }

    #[test]
    fn a_kind_and_a_name_may_be_written_with_a_slash() {
        for (typed, read) in [
            ("starling describe model/churn", "starling describe model churn"),
            ("starling describe version/churn/v2", "starling describe version churn/v2"),
            (
                "starling --server https://a:1/ get -o json job/x",
                "starling --server https://a:1/ get -o json job x",
            ),
            ("starling describe version churn/v2", "starling describe version churn/v2"),
            ("starling ci model/churn.onnx", "starling ci model/churn.onnx"),
        ] {
            let words = split_kind_and_name(typed.split(' ').map(OsString::from).collect());
            assert_eq!(words, read.split(' ').collect::<Vec<_>>());
        }
    }
}
