//! Reads one feedback item as JSON. REST uses it, and `starling feedback import` for each item of a file.
//! An item is a label or a reward. It names its prediction by `decision` (the prediction id) or by `request_id`.

use serde::Deserialize;
use serde_json::Value;
use serde_json::value::RawValue;
use starling_proto::feedback::feedback_item::Said;
use starling_proto::feedback::{FeedbackItem, LabelTarget};
use starling_tensors::json_text::{Json, JsonKind};
use starling_tensors::python_json;
use starling_tensors::ranks::ItemId;

use crate::RequestError;

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Item {
    decision: Option<String>,
    request_id: Option<RequestId>,
    model: Option<String>,
    row: Option<u32>,
    item: Option<Box<RawValue>>,
    label_only: Option<bool>,
    value: Option<Value>,
    label: Option<String>,
    flag: Option<bool>,
    metric: Option<String>,
    unit: Option<String>,
    retract: Option<bool>,
    observed_at: Option<String>,
}

/// A request id is a string, but tables and their exports often hold it as a number.
#[derive(Debug, Deserialize)]
#[serde(untagged, expecting = "'request_id' must be a string or an integer")]
enum RequestId {
    Text(String),
    Number(i64),
}

impl RequestId {
    fn into_text(self) -> String {
        match self {
            Self::Text(text) => text,
            Self::Number(number) => number.to_string(),
        }
    }
}

/// Values for the fields that an object leaves out.
#[derive(Debug, Clone, Default)]
pub struct ItemDefaults {
    pub model: Option<String>,
    pub label_only: bool,
}

impl ItemDefaults {
    /// Reads one object. An error describes the mistake.
    pub fn item_of_text(&self, text: &str) -> Result<FeedbackItem, RequestError> {
        let item = python_json::from_slice::<Item>(text.as_bytes()).map_err(|error| describe(&error))?;
        Ok(to_feedback(item, self)?)
    }

    /// Reads one object that is parsed already.
    pub fn item_of_value(&self, value: Value) -> Result<FeedbackItem, RequestError> {
        Ok(to_feedback(Item::deserialize(value).map_err(|error| describe(&error))?, self)?)
    }
}

pub fn item_of_text(text: &str) -> Result<FeedbackItem, RequestError> {
    ItemDefaults::default().item_of_text(text)
}

/// Sets what the feedback is about: a whole prediction, one of its rows, or one entry of a ranked list (`target.item`).
/// Only feedback for a whole prediction, or a click on such an entry, can be a reward.
pub fn addressed(item: FeedbackItem, target: LabelTarget, is_label_only: bool) -> FeedbackItem {
    // Only a click needs the flag. Any other feedback with `label_for` is just a label anyway.
    let target = LabelTarget { label_only: is_label_only && !target.item.is_empty(), ..target };
    let names_row_or_item = target.row.is_some() || !target.item.is_empty();
    let has_only_request_id = target.decision.is_empty() && !target.request_id.is_empty();
    if is_label_only || names_row_or_item || has_only_request_id {
        FeedbackItem { label_for: Some(target), ..item }
    } else {
        FeedbackItem { decision: target.decision, ..item }
    }
}

fn to_feedback(item: Item, defaults: &ItemDefaults) -> Result<FeedbackItem, String> {
    if item.decision.is_none() && item.request_id.is_none() {
        return Err("missing field `decision` or `request_id`".to_owned());
    }

    let target = LabelTarget {
        decision: item.decision.unwrap_or_default(),
        model: item.model.or_else(|| defaults.model.clone()).unwrap_or_default(),
        request_id: item.request_id.map(RequestId::into_text).unwrap_or_default(),
        row: item.row,
        item: match item.item.map(|written| item_id(&written)) {
            None => String::new(),
            Some(None) => return Err("'item' must be a string or a number".to_owned()),
            Some(Some(id)) if id.is_empty() => return Err("'item' is empty".to_owned()),
            Some(Some(id)) => id,
        },
        label_only: false,
    };

    let mut outcomes = Vec::new();
    match item.value {
        None | Some(Value::Null) => {}
        Some(Value::Bool(flag)) => outcomes.push(Said::Flag(flag)),
        Some(Value::Number(number)) => {
            let number = number.as_f64().ok_or("'value' is too large")?;
            outcomes.push(Said::Value(number));
        }
        Some(Value::Array(_)) => {
            return Err("'value' is a list, but a row has one label; send that of one target, and choose the target with `quality.score`, as in probabilities[2]".to_owned());
        }
        Some(_) => return Err("'value' must be a finite number, true or false".to_owned()),
    }

    outcomes.extend(item.label.map(Said::Label));
    outcomes.extend(item.flag.map(Said::Flag));
    if outcomes.len() > 1 {
        return Err("only one of 'value', 'label' and 'flag' may be set".to_owned());
    }

    let observed_unix_us = match item.observed_at {
        None => 0,
        Some(text) => {
            let time: jiff::Timestamp =
                text.parse().map_err(|_| "'observed_at' must be a time as in 2026-11-25T12:00:00Z")?;
            u64::try_from(time.as_microsecond()).unwrap_or_default()
        }
    };

    let feedback = FeedbackItem {
        said: outcomes.pop(),
        unit: item.unit.unwrap_or_default(),
        retract: item.retract.unwrap_or_default(),
        observed_unix_us,
        metric: item.metric.unwrap_or_default(),
        ..FeedbackItem::default()
    };
    Ok(addressed(feedback, target, item.label_only.unwrap_or(defaults.label_only)))
}

/// Converts the id of a ranked item to text in the same way as in an inference request, so that the two match.
fn item_id(written: &RawValue) -> Option<String> {
    let value = Json::parse(written.get().as_bytes()).ok().filter(|it| it.kind() != JsonKind::List)?;
    String::from_utf8(ItemId::from_json(value).text()?.to_vec()).ok()
}

fn describe(error: &serde_json::Error) -> String {
    match error.classify() {
        serde_json::error::Category::Data => python_json::without_value(error),
        _ => format!("it is not a JSON object: {error}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_flags_and_labels_are_read() {
        let parsed = |rest: &str| item_of_text(&format!("{{\"decision\": \"A\", {rest}}}")).unwrap().said;
        assert_eq!(parsed("\"value\": 0.5"), Some(Said::Value(0.5)));
        assert_eq!(parsed("\"value\": -3"), Some(Said::Value(-3.0)));
        assert_eq!(parsed("\"value\": true"), Some(Said::Flag(true)));
        assert_eq!(parsed("\"flag\": false"), Some(Said::Flag(false)));
        assert_eq!(parsed("\"label\": \"cat\""), Some(Said::Label("cat".into())));
        assert_eq!(parsed("\"retract\": true"), None);
        let item = item_of_text(
            "{\"decision\": \"A\", \"flag\": true, \"unit\": \"u\", \"observed_at\": \"1970-01-01T00:00:01Z\"}",
        );
        let item = item.unwrap();
        assert_eq!((item.unit.as_str(), item.observed_unix_us, item.retract), ("u", 1_000_000, false));
        assert_eq!(item.metric, "");
        let of_basket = item_of_text("{\"decision\": \"A\", \"value\": 12, \"metric\": \"basket\"}");
        assert_eq!(of_basket.unwrap().metric, "basket");
    }

    #[test]
    fn an_item_keeps_its_digits() {
        let long = "123456789012345678901234567890";
        for (written, id) in [("17.0", "17"), ("\"17.0\"", "17.0"), (long, long)] {
            let item = item_of_text(&format!(r#"{{"decision": "A", "item": {written}, "flag": true}}"#));
            assert_eq!(item.unwrap().label_for.unwrap().item, id);
        }
    }

    #[test]
    fn null_is_not_given() {
        let item = item_of_text(
            r#"{"decision": "A", "value": 1, "label": null, "flag": null, "metric": null, "unit": null,
                "retract": null, "observed_at": null}"#,
        );
        assert_eq!(item, item_of_text(r#"{"decision": "A", "value": 1}"#));
    }

    #[test]
    fn an_invalid_item_is_refused_with_the_reason() {
        let invalid = |text: &str| item_of_text(text).unwrap_err().to_string();
        assert!(invalid("cat").starts_with("it is not a JSON object"), "{}", invalid("cat"));
        assert!(invalid("{\"value\": 1}").contains("missing field `decision`"));
        assert!(invalid("{\"decision\": \"A\", \"reward\": 1}").contains("unknown field `reward`"));
        assert_eq!(
            invalid("{\"decision\": \"A\", \"value\": 1, \"label\": \"cat\"}"),
            "only one of 'value', 'label' and 'flag' may be set"
        );
        assert!(
            invalid("{\"decision\": \"A\", \"value\": \"cat\"}")
                .contains("must be a finite number, true or false")
        );
        assert_eq!(
            invalid("{\"decision\": \"A\", \"value\": NaN}"),
            "'value' must be a finite number, true or false"
        );
        assert!(
            invalid("{\"decision\": \"A\", \"flag\": true, \"observed_at\": \"now\"}")
                .contains("must be a time")
        );
        assert!(item_of_text("[1]").is_err());
        assert!(invalid(r#"{"decision": "A", "value": [0, 1]}"#).contains("`quality.score`"));
        assert_eq!(invalid(r#"{"decision": "A", "item": NaN}"#), "'item' must be a string or a number");
    }
}
