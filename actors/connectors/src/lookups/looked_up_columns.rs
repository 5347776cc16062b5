//! Batch inference does not query feature stores, so its table must contain the inputs that requests get from them. If
//! some are missing, this file builds an error message that suggests a join.

use serde::{Deserialize, Serialize};
use starling_domain::State;
use starling_engine::outputs::output_classes::for_columns;
use starling_engine::outputs::output_ref::{Element, OutputRef, by_class};
use starling_serving::request_schema::{RequestField, RequestSchema};

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LookedUpColumns {
    /// Each input with the name of its lookup.
    inputs: Vec<(String, String)>,
    keys: Vec<String>,
    /// Each input with its upstream model and output.
    #[serde(default)]
    upstream: Vec<(String, String, String)>,
}

impl LookedUpColumns {
    pub fn new(schema: &RequestSchema) -> Self {
        let source = |field: &RequestField| {
            Some((
                field.name.clone(),
                field.looked_up.clone().filter(|source| source.output.is_none())?.lookup,
            ))
        };
        let upstream = |field: &RequestField| {
            let source = field.looked_up.clone()?;
            Some((field.name.clone(), source.lookup, source.output?))
        };
        let keys = schema.fields.iter().filter(|field| field.is_lookup_key);
        Self {
            inputs: schema.fields.iter().filter_map(source).collect(),
            upstream: schema.fields.iter().filter_map(upstream).collect(),
            keys: keys.map(|field| field.name.clone()).collect(),
        }
    }

    pub fn from_model(state: &State, model: &str) -> Self {
        let Some(model) = state.models.get(model) else { return Self::default() };
        let mut columns = Self::new(&RequestSchema::from_state(state, model, None));
        for (_, upstream, output) in &mut columns.upstream {
            if let Some(spelled) = with_own_spelling(state, upstream, output) {
                *output = spelled;
            }
        }
        columns
    }

    /// Returns an error message if some of the `unfed` inputs, which have no column, come from a feature store or an upstream model.
    pub fn advice(&self, unfed: &[&str]) -> Option<String> {
        if let Some((input, model, written)) =
            self.upstream.iter().find(|(input, ..)| unfed.contains(&input.as_str()))
        {
            let column = match OutputRef::parse(written, |_| false) {
                OutputRef { output, element: Some(Element::Class(class)) } => format!("{output}_{class}"),
                _ => written.clone(),
            };
            return Some(format!(
                "the table has no column for the input {input}. Requests get it from model '{model}', but batch inference reads every input from its table. First score the table in a job of '{model}' with `outputs: {{ {input}: \"{column}\" }}`, and with the other columns in `keep`"
            ));
        }
        let missing: Vec<_> =
            self.inputs.iter().filter(|(input, _)| unfed.contains(&input.as_str())).collect();
        let (_, lookup) = missing.first()?;
        let names: Vec<&str> = missing.iter().map(|(input, _)| input.as_str()).collect();
        let selected: Vec<String> = names.iter().map(|name| format!("f.{name}")).collect();
        Some(format!(
            "the table has no columns for the inputs {}. Requests get them from lookup '{lookup}', but batch inference reads every input from its table. Join them from the source of the feature store, such as: SELECT t.*, {} FROM your_table t JOIN your_features f USING ({})",
            names.join(", "),
            selected.join(", "),
            self.keys.join(", ")
        ))
    }
}

/// Spells the class of an element as the model's newest version does. `[class=1]` may be the column `probabilities_true`.
fn with_own_spelling(state: &State, model: &str, written: &str) -> Option<String> {
    let version = state.models.get(model)?.versions.values().next_back()?;
    let reference = OutputRef::parse(written, |_| false);
    let classes = for_columns(version.classes.as_deref()?, reference.output);
    Some(by_class(reference.output, classes.get(reference.column(classes).ok()??)?))
}
