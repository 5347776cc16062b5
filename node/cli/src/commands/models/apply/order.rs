//! Orders the changes of `apply` so that, after each of them, the versions with traffic have all that they need,
//! and nothing is logged that the old or the new manifests exclude. A binding fills a model input from a
//! lookup, which is a feature store.
//!
//! New bindings are added before the traffic moves, and old ones are changed or dropped after it. Likewise, logging
//! (`Capture`) is first narrowed to what both manifests allow, and gets its final settings afterwards.

use std::collections::BTreeMap;

use serde_json::{Map, Value};
use starling_connectors::lookups::{Inputs, Lookup};
use starling_connectors::remotes::Remote;
use starling_control::catalog::KINDS;
use starling_monitoring::alerts::condition_of;
use starling_monitoring::inference_log::Capture;
use starling_monitoring::quality::Quality;
use starling_resources::envelope::Envelope;
use starling_resources::mlserver::MlServer;
use starling_resources::model_env::Env;
use starling_resources::{Document, Kind};

use super::narrow_capture::narrowed;

/// The bindings of a model, by the name of the input.
pub type Bindings = Map<String, Value>;

#[derive(Debug)]
pub enum Step {
    /// Documents that do not depend on each other.
    Write(Vec<Document>),
    /// Adds bindings to upstream models that earlier steps push, so the node cannot check them before.
    Bind(Document),
    /// The pushes and the route of the model with this index.
    Model(usize),
    /// Changes or drops bindings, which a version may need until its traffic has moved.
    Rebind(Rebinding),
}

#[derive(Debug)]
pub struct Rebinding {
    pub declared: Document,
    /// The bindings that the cluster has and the manifest does not.
    pub dropped: Bindings,
}

/// `stored` has the cluster's bindings, and `captures` its inference logging configurations, both by model.
/// Rollouts are not among the steps, and start after the last one.
pub fn steps(
    declared: &[Document],
    stored: &BTreeMap<String, Bindings>,
    captures: &BTreeMap<String, String>,
    models: &[&str],
) -> Result<Vec<Step>, String> {
    let documents_of_kind =
        |kind: &'static str| declared.iter().filter(move |document| document.key.kind.as_str() == kind);
    let mut added_bindings = Vec::new();
    let mut rebindings = Vec::new();
    for document in documents_of_kind(Inputs::NAME) {
        let new = bindings(&document.text);
        let old = stored.get(document.key.name.as_str()).cloned().unwrap_or_default();
        let adds_an_input = new.keys().any(|input| !old.contains_key(input));
        if adds_an_input {
            added_bindings.push(with_bindings(document, &old)?);
        }
        // If the manifest only adds bindings, the document in `added_bindings` is already the final one.
        let only_adds = adds_an_input && old.iter().all(|(input, binding)| new.get(input) == Some(binding));
        if !only_adds {
            let dropped = old.into_iter().filter(|(input, _)| !new.contains_key(input)).collect();
            rebindings.push(Step::Rebind(Rebinding { declared: document.clone(), dropped }));
        }
    }

    let mut narrowed_captures = Vec::new();
    let mut final_captures = Vec::new();
    for document in documents_of_kind(Capture::NAME) {
        let stored = captures.get(document.key.name.as_str());
        let narrow = stored.map(|stored| narrowed(stored, document)).transpose()?.flatten();
        let is_narrow_final = narrow.as_ref().is_some_and(|narrow| narrow.text == document.text);
        if !is_narrow_final {
            final_captures.push(document.clone());
        }
        narrowed_captures.extend(narrow);
    }

    let early_kinds = [Lookup::NAME, Remote::NAME, Envelope::NAME, Env::NAME, MlServer::NAME];
    let is_other = |document: &&Document| {
        let kind = document.key.kind.as_str();
        !early_kinds.contains(&kind) && ![Capture::NAME, Inputs::NAME, Quality::NAME].contains(&kind)
    };
    let (mut later_bindings, added_bindings): (Vec<_>, Vec<_>) = added_bindings
        .into_iter()
        .partition(|document| upstream_models(document).iter().any(|it| models.contains(&it.as_str())));
    let mut steps = vec![
        Step::Write(narrowed_captures),
        Step::Write(early_kinds.into_iter().flat_map(documents_of_kind).cloned().collect()),
        Step::Write(added_bindings),
    ];
    let mut waiting = Vec::from_iter(0..models.len());
    while !waiting.is_empty() {
        let binds = |index: usize, document: &Document| document.key.name.as_str() == models[index];
        let is_ready = |index: &usize| {
            let upstream = later_bindings.iter().filter(|it| binds(*index, it)).flat_map(upstream_models);
            upstream.into_iter().all(|name| waiting.iter().all(|other| models[*other] != name))
        };
        let next = waiting.iter().position(is_ready).ok_or_else(|| {
            let names = Vec::from_iter(waiting.iter().map(|index| models[*index])).join(", ");
            format!("the bindings of the models {names} form a cycle; remove one of them")
        })?;
        let index = waiting.remove(next);
        steps.extend(later_bindings.extract_if(.., |document| binds(index, document)).map(Step::Bind));
        steps.push(Step::Model(index));
    }
    steps.extend(later_bindings.into_iter().map(Step::Bind));
    let needs_quality =
        |document: &Document| condition_of(&document.text).is_ok_and(|it| it.needs_positive());
    let (last, others): (Vec<_>, Vec<_>) = declared.iter().filter(is_other).cloned().partition(needs_quality);
    steps.push(Step::Write(others));
    steps.extend(rebindings);
    steps.push(Step::Write(final_captures));

    // The node checks a model's `quality` against the other documents, and some alerts against it.
    steps.push(Step::Write(documents_of_kind(Quality::NAME).cloned().collect()));
    steps.extend((!last.is_empty()).then_some(Step::Write(last)));
    Ok(steps)
}

fn upstream_models(document: &Document) -> Vec<String> {
    bindings(&document.text)
        .values()
        .filter_map(|binding| Some(binding["model"].as_str()?.to_owned()))
        .collect()
}

pub fn bindings(document: &str) -> Bindings {
    let mut document: Value = serde_json::from_str(document).unwrap_or_default();
    serde_json::from_value(document["spec"].take()).unwrap_or_default()
}

/// Adds the `old` bindings to a document. If both bind an input, the old binding is used.
pub fn with_bindings(document: &Document, old: &Bindings) -> Result<Document, String> {
    let mut manifest = serde_json::from_str::<Value>(&document.text).unwrap_or_default();
    let mut all = bindings(&document.text);
    all.extend(old.clone());
    manifest["spec"] = Value::Object(all);
    Document::read(manifest, KINDS).map_err(|error| {
        format!(
            "inputs {}: the old and the new bindings are needed together for a while, but {error}",
            document.key.name
        )
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// `names` has an input for each letter. Those in upper case come from another lookup.
    fn inputs(names: &str) -> Document {
        let binding = |name: char| {
            (
                name.to_ascii_lowercase().to_string(),
                json!({ "lookup": if name.is_uppercase() { "other" } else { "store" } }),
            )
        };
        let spec: Bindings = names.chars().map(binding).collect();
        let document = json!({ "apiVersion": "starling/v1", "kind": "Inputs", "metadata": { "name": "churn" }, "spec": spec });
        Document::read(document, KINDS).unwrap()
    }

    #[test]
    fn nothing_is_logged_on_the_way_that_the_old_or_the_new_capture_keeps_out() {
        let capture = |spec: &Value| {
            let document = json!({ "apiVersion": "starling/v1", "kind": "Capture", "metadata": { "name": "churn" }, "spec": spec });
            Document::read(document, KINDS).unwrap()
        };

        // For the inputs `a` and `b` and the key: 0 if it is not logged, 1 as a hash, 2 as it is.
        let logged = |document: &Document| {
            let spec = Value::Object(bindings(&document.text));
            let has = |field: &str, name: &str| {
                spec[field].as_array().is_some_and(|all| all.contains(&json!(name)))
            };
            let input = |name| if has("drop", name) { 0 } else { 2 - u8::from(has("hash", name)) };
            [input("a"), input("b"), u8::from(spec["key"] == "hash") + 2 * u8::from(spec["key"] == "plain")]
        };

        let all = [
            json!({}),
            json!({ "drop": ["a"], "key": "plain" }),
            json!({ "drop": ["b"], "hash": ["a"], "key": "hash" }),
            json!({ "hash": ["b"], "sample": "1%" }),
        ];

        for (old, new) in all.iter().flat_map(|old| all.iter().map(move |new| (capture(old), capture(new)))) {
            let captures = BTreeMap::from([("churn".to_owned(), old.text.to_string())]);
            let stored = BTreeMap::from([("churn".to_owned(), bindings(&inputs("a").text))]);
            let mut now = old.clone();
            for step in steps(&[inputs("b"), new.clone()], &stored, &captures, &["churn"]).unwrap() {
                match step {
                    Step::Write(documents) if documents.iter().all(|it| it.key == old.key) => {
                        now = documents.last().cloned().unwrap_or(now);
                    }
                    _ => {
                        let narrowest = [0, 1, 2].map(|at| logged(&old)[at].min(logged(&new)[at]));
                        assert_eq!(logged(&now), narrowest, "{} to {}", old.text, new.text);
                    }
                }
            }
            assert_eq!(now.text, new.text);
        }
    }

    #[test]
    fn while_traffic_moves_both_versions_have_their_bindings_and_in_the_end_only_the_new() {
        let all = ["", "a", "A", "ab", "ac", "Ac", "bc", "abc"];
        for (old, new) in all.into_iter().flat_map(|old| all.map(|new| (old, new))) {
            let before = bindings(&inputs(old).text);
            let after = bindings(&inputs(new).text);
            let stored = BTreeMap::from([("churn".to_owned(), before.clone())]);
            let mut now = before.clone();
            for step in steps(&[inputs(new)], &stored, &BTreeMap::new(), &["churn"]).unwrap() {
                match step {
                    Step::Write(documents) => {
                        documents.iter().for_each(|document| now = bindings(&document.text))
                    }
                    Step::Bind(document) => now = bindings(&document.text),
                    Step::Rebind(rebinding) => now = bindings(&rebinding.declared.text),
                    Step::Model(_) => {
                        assert!(
                            before.iter().all(|(input, binding)| now.get(input) == Some(binding)),
                            "{old} to {new}"
                        );
                        assert!(after.keys().all(|input| now.contains_key(input)), "{old} to {new}");
                    }
                }
            }
            assert_eq!(now, after, "{old} to {new}");
        }
    }
}
