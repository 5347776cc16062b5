//! Formats the record of a prediction for `starling explain`, as text and as JSON.

use std::borrow::Cow;

use serde_json::{Map, Value, json};
use starling_proto::admin::ExplainedPrediction;
use starling_strings::shorten;

/// Text has at most this many elements of a list, including those of its inner lists.
const ELEMENTS_MAX: usize = 20;
const CHARACTERS_MAX: usize = 200;
/// The beginning of a digest that the text shows.
const DIGEST_DIGITS: usize = 12;
/// Columns that most rows do not have.
const REQUEST_COLUMNS: [&str; 4] = ["request_id", "key", "rank", "item"];

pub(super) fn columns(prediction: &ExplainedPrediction) -> Map<String, Value> {
    serde_json::from_str(&prediction.columns).unwrap_or_default()
}

/// The logged columns, with a further key for each other part.
pub(super) fn document(prediction: &ExplainedPrediction) -> Map<String, Value> {
    let notes = [
        ("label", &prediction.label_note),
        ("factors", &prediction.factors_note),
        ("version", &prediction.version_note),
    ];
    let notes = notes.into_iter().filter(|(_, note)| !note.is_empty());
    let parts = [
        ("label", json!(prediction.label)),
        ("value", json!(prediction.value)),
        ("is_default", json!(prediction.is_default)),
        ("factors", json!(prediction.factors)),
        ("sha256", json!(Some(&prediction.sha256).filter(|digest| !digest.is_empty()))),
        ("provenance", json!(prediction.provenance)),
        ("notes", notes.map(|(part, note)| (part, note.as_str())).collect()),
    ];
    let mut document = columns(prediction);
    document.extend(parts.map(|(key, value)| (key.to_owned(), value)));
    document
}

pub(super) fn lines(prediction: &ExplainedPrediction) -> Vec<String> {
    let row = Value::Object(columns(prediction));
    let column = |name: &str| format_value(&row[name], &mut 1);
    let fields = |name: &str| format_fields(row[name].as_object().into_iter().flatten());
    let time = column("time");
    let time = time.parse::<jiff::Timestamp>().map_or(time, |time| format!("{time:.0}"));
    let headline = format!(
        "prediction {}, row {}, at {time} for {}",
        column("decision"),
        column("row"),
        column("principal")
    );

    let outcome = match (row["outcome"].as_str(), row["error"].as_str()) {
        (Some("OK") | None, _) => String::new(),
        (Some(outcome), None) => outcome.to_owned(),
        (Some(outcome), Some(error)) => format!("{outcome}: {error}"),
    };
    let notes = prediction.provenance.iter().flat_map(|provenance| &provenance.notes);
    let parts = [
        ("request", format_fields(REQUEST_COLUMNS.into_iter().map(|name| (name, &row[name])))),
        ("params", fields("parameters")),
        ("kept", fields("kept")),
        ("inputs", fields("inputs")),
        ("outputs", fields("outputs")),
        ("outcome", outcome),
        ("label", format_label(prediction)),
        ("factors", format_factors(prediction)),
        ("version", format_version(&column("version"), prediction)),
        ("notes", Vec::from_iter(notes.map(|(name, text)| format!("{name} {text}"))).join(", ")),
    ];
    let parts = parts.iter().filter(|(_, text)| !text.is_empty()).map(|(title, text)| titled(title, text));
    [escaped(&headline)].into_iter().chain(parts).collect()
}

pub(super) fn titled(title: &str, text: &str) -> String {
    format!("{title:<9}{}", escaped(text))
}

/// Callers choose the logged values, which must neither control the terminal nor look like further lines of the record.
pub(super) fn escaped(text: &str) -> String {
    let mut safe = String::with_capacity(text.len());
    for character in text.chars() {
        let changes_layout = matches!(character, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
        if character.is_control() || changes_layout {
            safe.extend(character.escape_default());
        } else {
            safe.push(character);
        }
    }
    safe
}

/// Leaves out NULL, because the table also has the fields of other versions and requests.
fn format_fields<'a>(fields: impl Iterator<Item = (impl std::fmt::Display, &'a Value)>) -> String {
    let mut texts = Vec::new();
    for (name, value) in fields.filter(|(_, value)| !value.is_null()) {
        let mut elements_left = ELEMENTS_MAX;
        texts.push(format!("{name} {}", format_value(value, &mut elements_left)));
    }
    texts.join(", ")
}

fn format_value(value: &Value, elements_left: &mut usize) -> String {
    if let Value::Array(elements) = value {
        let mut texts = Vec::new();
        for element in elements {
            if *elements_left == 0 {
                texts.push(format!("… {} more", elements.len() - texts.len()));
                break;
            }
            texts.push(format_value(element, elements_left));
        }
        return format!("[{}]", texts.join(", "));
    }

    *elements_left = elements_left.saturating_sub(1);
    match value {
        // The SQL function `thumbnail` has replaced bytes by an object.
        Value::Object(_) => format!("({} bytes)", value["length"]),
        Value::String(text) if text.is_empty() => "\"\"".to_owned(),
        Value::String(text) => match shorten(text, CHARACTERS_MAX) {
            Cow::Owned(start) => format!("{start} ({} characters)", text.chars().count()),
            Cow::Borrowed(_) => text.clone(),
        },
        other => other.to_string().trim_end_matches(".0").to_owned(),
    }
}

fn format_label(prediction: &ExplainedPrediction) -> String {
    match (&prediction.label, prediction.label_note.as_str()) {
        (Some(label), "") => label.clone(),
        (Some(label), note) => format!("{label} ({note})"),
        (None, note) => format!("unknown ({note})"),
    }
}

fn format_factors(prediction: &ExplainedPrediction) -> String {
    let Some(row) = prediction.factors.as_ref().and_then(|factors| factors.rows.first()) else {
        return format!("unknown ({})", prediction.factors_note);
    };
    let mut values = Vec::from_iter(row.factors.iter().map(|it| format!("{} {:+.4}", it.input, it.value)));
    if row.others != 0.0 {
        values.push(format!("other inputs {:+.4}", row.others));
    }
    let scale = super::factors::scale_suffix(&row.scale);
    format!("{}; base value {:.4} of {}{scale}", values.join(", "), row.base, row.output)
}

fn format_version(label: &str, prediction: &ExplainedPrediction) -> String {
    let mut text = label.to_owned();
    if let Some(digest) = prediction.sha256.get(..DIGEST_DIGITS) {
        text += &format!(", sha256 {digest}");
    }
    match &prediction.provenance {
        Some(provenance) => format!("{text}, pushed by {} at {}", provenance.pushed_by, provenance.pushed_at),
        None => format!("{text} ({})", prediction.version_note),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_is_short_and_cannot_control_the_terminal() {
        let row = json!({
            "decision": "Aek", "row": 0, "time": "2027-01-04T09:12:41.250Z", "principal": "token:mobile",
            "version": "v7", "outcome": "OK", "key": null,
            "kept": { "id": "p-17\nlabel \u{1b}[2J" },
            "inputs": { "grid": vec![vec![1.0; 15]; 3], "old": null },
            "outputs": { "photo": { "format": "png", "length": 300, "picture": "data:" } },
        });
        let prediction = ExplainedPrediction {
            columns: row.to_string(),
            label: Some("0".to_owned()),
            label_note: "no label arrived within 60d".to_owned(),
            factors_note: "no background".to_owned(),
            version_note: "deleted".to_owned(),
            ..ExplainedPrediction::default()
        };
        let grid =
            format!("inputs   grid [[{}], [1, 1, 1, 1, 1, … 10 more], … 1 more]", ["1"; 15].join(", "));
        assert_eq!(
            lines(&prediction),
            [
                "prediction Aek, row 0, at 2027-01-04T09:12:41Z for token:mobile",
                "kept     id p-17\\nlabel \\u{1b}[2J",
                grid.as_str(),
                "outputs  photo (300 bytes)",
                "label    0 (no label arrived within 60d)",
                "factors  unknown (no background)",
                "version  v7 (deleted)",
            ]
        );
    }
}
