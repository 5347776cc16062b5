//! Finds names in the `drop` and `hash` lists of a `Capture` that do not cover the field that they were written for.
//! A name that ends in `?` need not fit a field. Matching ignores punctuation, so the mark changes nothing else.

use std::collections::BTreeSet;
use std::slice;
use std::sync::Arc;

use starling_domain::Resource;
use starling_resources::all_of;
use starling_resources::document::spec_of;
use starling_resources::signals::{ClusterView, ObjectRef, Reading};
use starling_resources::suggestions::did_you_mean_if_similar;
use starling_serving::request_schema::RequestSchema;

use super::Capture;
use super::names::{self, NameSet};

/// A name that fits no field, or that leaves a nested field of the same name in the log.
#[derive(Debug)]
pub struct NameProblem {
    pub name: String,
    /// Whether the name fits no field and has no `?`.
    pub is_unmatched: bool,
    /// Whether a field with a similar name is logged as it is.
    has_similar_field: bool,
    /// Ends with the remedy.
    pub description: String,
}

/// The names of the fields that requests may have, and of the matrices that may be sent instead of their columns.
pub fn request_fields(schema: &RequestSchema) -> Vec<String> {
    let matrices = schema.matrices.iter().flat_map(|it| it.columns.iter().chain([&it.input.name]));
    schema.fields.iter().map(|field| &field.name).chain(matrices).cloned().collect()
}

/// `fields` are the model's request fields, and the inputs and outputs of all its versions.
pub fn problems(capture: &Capture, fields: &BTreeSet<String>) -> Vec<NameProblem> {
    let hidden = NameSet::new(&Vec::from_iter(capture.drop.iter().chain(&capture.hash).cloned()));
    let all_fields = || fields.iter().map(String::as_str);
    let uncovered = || all_fields().filter(|field| !hidden.has(field));

    let mut problems = Vec::new();
    for (list, declared) in [("drop", &capture.drop), ("hash", &capture.hash)] {
        for name in declared {
            let only_name = slice::from_ref(name);
            let is_unmatched = !name.ends_with('?') && names::matching(only_name, all_fields()).is_empty();
            let nested = uncovered()
                .find(|path| path.rsplit_once('.').is_some_and(|(_, last)| names::is_match(only_name, last)));
            let suggestion = did_you_mean_if_similar(name, uncovered());
            let has_similar_field = nested.is_some() || suggestion.is_some();

            let problem = match nested {
                Some(path) if is_unmatched => {
                    format!("does not cover '{path}', which is logged as it is; write that name instead")
                }
                Some(path) => format!("does not cover '{path}', which is logged as it is; name it too"),
                None if is_unmatched => format!(
                    "fits no field of the model; for a parameter, a job's column or a later version's field, write \"{name}?\"{}",
                    suggestion.unwrap_or_default()
                ),
                None => continue,
            };
            let description = format!("`{list}: [{name}]` {problem}");
            problems.push(NameProblem { name: name.clone(), is_unmatched, has_similar_field, description });
        }
    }
    problems
}

/// Reports stored names that are probably misspelt. `apply` cannot check those that were stored before their model.
pub(super) fn misspelt_names(cluster: &ClusterView<'_>) -> Vec<Reading> {
    let misspelt = |resource: &Arc<Resource>| {
        let capture = spec_of::<Capture>(resource).filter(|it| !it.drop.is_empty() || !it.hash.is_empty())?;
        let model = cluster.state.models.get(resource.key.name.as_str())?;
        let signatures = model.versions.values().map(|version| &version.signature);
        let tensors = signatures.flat_map(|signature| signature.inputs.iter().chain(&signature.outputs));
        let mut fields = BTreeSet::from_iter(tensors.map(|tensor| tensor.name.clone()));
        fields.extend(request_fields(&RequestSchema::from_state(cluster.state, model, None)));

        let problem =
            problems(&capture, &fields).into_iter().find(|it| it.is_unmatched && it.has_similar_field)?;
        Some(Reading::fact(ObjectRef::from(&resource.key), problem.description))
    };
    all_of::<Capture>(cluster.state).filter_map(misspelt).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_name_must_fit_a_field_unless_it_has_a_question_mark() {
        let fields = BTreeSet::from(["income", "address.zip", "id", "echo.id"].map(str::to_owned));
        // For each problem: whether the name is unmatched, and whether a similar field is logged.
        let cases = [
            (vec!["Income", "address"], vec![]),
            (vec!["ssn?", "incom?"], vec![]),
            (vec!["incom"], vec![(true, true)]),
            (vec!["incom", "income"], vec![(true, false)]),
            (vec!["ssn"], vec![(true, false)]),
            (vec!["zip"], vec![(true, true)]),
            (vec!["zip?"], vec![(false, true)]),
            (vec!["id"], vec![(false, true)]),
        ];
        for (dropped, expected) in cases {
            let capture: Capture = serde_json::from_value(json!({ "drop": dropped })).unwrap();
            let found = problems(&capture, &fields);
            let found = Vec::from_iter(found.iter().map(|it| (it.is_unmatched, it.has_similar_field)));
            assert_eq!(found, expected, "{dropped:?}");
        }
        assert!(names::is_match(&["ssn?".to_owned()], "SSN"));
    }
}
