//! Keeps the text of a parameter whose type was guessed. A query string and a command line have no types, and only
//! the version that answers knows whether `2.10` is a number or a text. Routing rules still see the number.

use std::collections::HashMap;

use starling_proto::inference::InferParameter;
use starling_proto::inference::infer_parameter::ParameterChoice;

/// The original text of a parameter `x` is stored in the parameter `starling_written_x`.
const PREFIX: &str = "starling_written_";

type Parameters = HashMap<String, InferParameter>;

/// Adds a parameter whose value was guessed from `written`.
pub fn insert_guessed(parameters: &mut Parameters, name: &str, guessed: InferParameter, written: &str) {
    let own_name = format!("{PREFIX}{name}");
    if guessed.as_text().is_some() || exact_text(&guessed).is_some_and(|text| text == written) {
        parameters.remove(&own_name)
    } else {
        parameters.insert(own_name, InferParameter::text(written))
    };
    parameters.insert(name.to_owned(), guessed);
}

/// The value for a model that declares the parameter as text. `None` for a fraction that came without its text.
pub(super) fn text_of(parameters: &Parameters, name: &str) -> Option<String> {
    let written = parameters.get(&format!("{PREFIX}{name}")).and_then(InferParameter::as_text);
    written.map(str::to_owned).or_else(|| exact_text(parameters.get(name)?))
}

/// The value as text. `None` for a float, which has many spellings, unlike a boolean or an integer.
fn exact_text(parameter: &InferParameter) -> Option<String> {
    let choice = parameter.parameter_choice.as_ref()?;
    (!matches!(choice, ParameterChoice::DoubleParam(_))).then(|| choice.to_text().into_owned())
}

/// Strips the prefix, which gives the name that the inference log's `drop` and `hash` settings match.
pub fn subject(name: &str) -> &str {
    name.strip_prefix(PREFIX).unwrap_or(name)
}

/// Whether a parameter only repeats the shortest text of a number. Logs leave it out, and [`restore`] adds it again.
pub fn is_redundant(parameters: &Parameters, name: &str) -> bool {
    let text = |name: &str| Some(parameters.get(name)?.parameter_choice.as_ref()?.to_text());
    name.strip_prefix(PREFIX).is_some_and(|subject| text(subject) == text(name))
}

/// Completes the logged parameters of a request for a replay.
pub fn restore(parameters: &mut Parameters) {
    let fractions = parameters.iter().filter(|(_, value)| exact_text(value).is_none());
    let texts = fractions.filter_map(|(name, value)| {
        Some((format!("{PREFIX}{name}"), InferParameter::text(value.parameter_choice.as_ref()?.to_text())))
    });
    for (name, text) in texts.collect::<Vec<_>>() {
        parameters.entry(name).or_insert(text);
    }
}
