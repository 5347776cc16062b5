//! The form of "Try it", with a field for each input of a model.

use maud::{Html, html};
use serde_json::Value;
use starling_proto::admin::{Model, Tensor};
use starling_resources::tokens::Role;

use super::{EACH, loaded};
use crate::frame::FORM_BYTES_MAX;
use crate::pages::model::sample::Trial;
use crate::parts::command;
use crate::view::PageContext;

/// Prefix of the names of fields with an input.
pub(super) const INPUT: &str = "input.";
/// Stands for the empty string, because an empty field is a missing value.
pub(super) const EMPTY_STRING: &str = "\"\"";
/// Longer texts are not prefilled, because the form is sent again with every refresh of a model's page.
const PREFILLED_BYTES_MAX: usize = 64 << 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum InputKind {
    File,
    Text,
    Boolean,
    Number,
    /// Any number of values.
    Json,
}

#[derive(Debug)]
pub(crate) struct FormInput {
    pub tensor: Tensor,
    pub kind: InputKind,
    pub is_optional: bool,
    /// Whether a field for one number also takes a list, because its only axis is not that of the rows.
    pub takes_list: bool,
    /// The value in the example request.
    pub example: Option<Value>,
    /// The text that the user has submitted. Until then, the field has the example.
    pub typed: Option<String>,
    pub problem: Option<String>,
}

impl InputKind {
    pub(crate) fn new(tensor: &Tensor, example: Option<&Value>) -> Self {
        let has_one_value = matches!(&tensor.shape[..], [] | [-1 | 1] | [-1 | 1, 1]);
        match tensor.datatype.as_str() {
            _ if !has_one_value || example.is_some_and(Value::is_array) => Self::Json,
            "BYTES" => Self::Text,
            "BOOL" => Self::Boolean,
            _ => Self::Number,
        }
    }
}

impl FormInput {
    /// Shows an error of the request at this field, if the error names it.
    pub(super) fn note_error(&mut self, error: &str) {
        if let Some((_, problem)) = error.split_once(&format!("field '{}': ", self.tensor.name)) {
            self.problem = Some(problem.to_owned());
        }
    }

    /// The text that a user would type for the example.
    pub(super) fn example_text(&self) -> String {
        let text = match &self.example {
            None | Some(Value::Null) => String::new(),
            Some(Value::String(text)) if self.kind == InputKind::Text => {
                if text.is_empty() { EMPTY_STRING } else { text.as_str() }.to_owned()
            }
            Some(value) => value.to_string(),
        };
        if text.len() <= PREFILLED_BYTES_MAX { text } else { String::new() }
    }
}

pub(crate) fn describe_type(tensor: &Tensor) -> &'static str {
    match tensor.datatype.as_str() {
        "BYTES" => "text",
        "BOOL" => "yes or no",
        "FP16" | "BF16" | "FP32" | "FP64" => "number",
        _ => "integer",
    }
}

pub(in crate::pages::model) fn form(model: &Model, trial: &Trial, view: &PageContext) -> Html {
    let name = &model.name;
    if model.versions.is_empty() {
        return html! { p.soft { "This model has no versions." } };
    }
    if view.role < Role::Predictor {
        let example = format!("starling describe model {name} --example | starling predict {name} --input -");
        return html! { p.soft { "Sending a request requires the role predictor." } (command(&example)) };
    }

    let has = |kind: InputKind| trial.inputs.iter().any(|input| input.kind == kind);
    let chosen = trial.version.as_str();
    html! {
        form method="post" enctype=[has(InputKind::File).then_some("multipart/form-data")] action=(view.link(&["models", name, "try"])) {
            div.fields {
                @for input in &trial.inputs { (field(input)) }
                label {
                    "version"
                    select name="version" {
                        option value=(EACH) selected[chosen == EACH] { "each version" }
                        option value="" selected[chosen.is_empty()] { "by the traffic split" }
                        @for version in loaded(model) {
                            option value=(version.label) selected[chosen == version.label] { (version.label) }
                        }
                    }
                }
            }
            p.more.soft {
                "An empty field is a missing value: it is sent as " code { "null" } ", or left out if it is optional."
                @if has(InputKind::Text) { " Type " code { (EMPTY_STRING) } " for the empty string." }
            }
            @if !trial.has_sample && trial.inputs.iter().all(|input| input.typed.is_none()) {
                p.more.soft { "These values are placeholders, because no sample of this version is available." }
            }
            p.actions.after { button { "Send request" } }
        }
    }
}

fn field(input: &FormInput) -> Html {
    let FormInput { tensor, kind, .. } = input;
    let name = format!("{INPUT}{}", tensor.name);
    let text = input.typed.clone().unwrap_or_else(|| input.example_text());
    let invalid = input.problem.is_some().then_some("true");
    let mut description = if *kind == InputKind::File { "file" } else { describe_type(tensor) }.to_owned();
    description.extend((*kind == InputKind::Json).then(|| format!(" {:?}, as JSON", tensor.shape)));
    description.extend(input.is_optional.then_some(", optional"));
    html! {
        label {
            (tensor.name) " " span.small.soft title=(tensor.datatype) { "(" (description) ")" }
            @match kind {
                InputKind::File => {
                    input type="file" name=(name) multiple[InputKind::new(tensor, None) == InputKind::Json];
                    span.small { "Up to " (FORM_BYTES_MAX >> 20) " MiB. Without a file, the model's sample is sent." }
                    canvas hidden role="img" aria-label="The chosen image" {}
                }
                InputKind::Boolean => {
                    select name=(name) aria-invalid=[invalid] {
                        @for (value, label_text) in [("true", "yes"), ("false", "no"), ("", "missing")] {
                            option value=(value) selected[value == text] { (label_text) }
                        }
                    }
                }
                InputKind::Json => {
                    textarea name=(name) rows="3" spellcheck="false" aria-invalid=[invalid] placeholder="[[0.5, 1], [2, 3]]" { (text) }
                }
                InputKind::Text | InputKind::Number => {
                    input name=(name) inputmode=[(*kind == InputKind::Number).then_some("decimal")] aria-invalid=[invalid] value=(text);
                }
            }
            @if let Some(problem) = &input.problem { span.wrong.long { (problem) } }
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use serde_json::json;

    use super::super::tests::model;
    use super::*;

    pub(crate) fn input(name: &str, datatype: &str, shape: &[i64], example: Value) -> FormInput {
        let tensor = Tensor { name: name.to_owned(), datatype: datatype.to_owned(), shape: shape.to_vec() };
        FormInput {
            kind: InputKind::new(&tensor, Some(&example)),
            tensor,
            is_optional: false,
            takes_list: false,
            example: Some(example),
            typed: None,
            problem: None,
        }
    }

    #[test]
    fn the_form_has_a_field_for_each_input_with_its_example_and_its_error() {
        let mut inputs = vec![
            input("<b>&\"", "FP16", &[-1], json!(1.5)),
            input("rain", "BOOL", &[-1, 1], Value::Null),
            input("row", "INT64", &[-1, 3], json!([1, 2, 3])),
            input("plan", "BYTES", &[-1], json!("")),
        ];
        inputs.iter_mut().for_each(|input| input.note_error("row 1, field 'row': is <short>"));
        let trial = Trial { inputs, version: "v4".to_owned(), ..Trial::default() };
        let render =
            |role| form(&model(), &trial, &PageContext::for_test("/ui/models/eta", role)).into_string();

        let page = render(Role::Predictor);
        for part in [
            "<form method=\"post\" action=\"../models/eta/try\">",
            "<input name=\"input.&lt;b&gt;&amp;&quot;\" inputmode=\"decimal\" value=\"1.5\">",
            "<option value=\"\" selected>missing</option>",
            ">[1,2,3]</textarea><span class=\"wrong long\">is &lt;short&gt;</span>",
            "<input name=\"input.plan\" value=\"&quot;&quot;\">",
            "<option value=\"v4\" selected>v4</option>",
        ] {
            assert!(page.contains(part), "{part}: {page}");
        }
        assert!(!page.contains("v3"), "no node has it: {page}");

        let page = render(Role::Viewer);
        assert!(page.contains("requires the role predictor") && !page.contains("<form"), "{page}");
    }
}
