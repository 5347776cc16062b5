//! Shows the predictions of "Try it", and the code that sends the same request.

use std::time::Duration;

use itertools::Itertools;
use maud::{Html, html};
use serde_json::Value;
use starling_api::example_request::Snippets;
use starling_engine::tensor::respond::{CLASSES_PARAMETER, class_names, marked_contents};
use starling_proto::admin::Model;
use starling_proto::inference::ModelInferResponse;
use starling_tensors::nested_json::to_json_with_names;
use tonic::Status;

use crate::formatting::latency;
use crate::pages::model::report::short;
use crate::parts::{self, Tone, state};
use crate::view::{PageContext, encoded};

/// Maximum number of values of an output that are shown.
const VALUES_MAX: usize = 20;
/// Significant digits of a floating-point number.
const DIGITS: i32 = 6;
/// Number of characters at the end of a prediction id that are shown. Ids of one node begin in the same way.
const ID_CHARACTERS: usize = 6;

pub(super) struct TrialResponse {
    /// The version that was requested; empty if the route chose it.
    pub version: String,
    pub took: Duration,
    pub result: Result<ModelInferResponse, Status>,
    pub snippets: Snippets,
}

/// `body` is the JSON that was sent.
pub(super) fn show(model: &Model, responses: &[TrialResponse], body: &str, view: &PageContext) -> Html {
    let outputs = responses.iter().flat_map(|response| &response.result).flat_map(|it| &it.outputs);
    let names = outputs.map(|output| output.name.as_str()).unique().collect_vec();

    html! {
        div.scroll role="status" { table.predictions {
            thead { tr {
                th scope="col" { "Version" }
                @for name in &names { th scope="col" { (parts::name(name)) } }
                @if names.is_empty() { th scope="col" { "Error" } }
                th.num.wide scope="col" { "Latency" }
                th.num scope="col" { "ID" }
            } }
            tbody { @for response in responses { (row(model, response, &names, view)) } }
        } }
        @for (index, response) in responses.iter().enumerate() {
            details.after open[index == 0] {
                summary.long { "Code for this request" @if !response.version.is_empty() { " to " (response.version) } }
                (code(&response.snippets, &model.name, view))
            }
        }
        @if responses.iter().any(|response| response.snippets.reads_body_from_file) {
            details.after { summary { "The body of this request" } (block("request.json", body, "")) }
        }
    }
}

fn row(model: &Model, response: &TrialResponse, names: &[&str], view: &PageContext) -> Html {
    let parameter = |name: &str| response.result.as_ref().ok()?.parameters.get(name)?.as_text();
    let version = parameter("starling_version").unwrap_or(&response.version);
    html! {
        tr {
            th scope="row" { @if version.is_empty() { (routed_versions(model)) } @else { (parts::name(version)) } }
            @match &response.result {
                Ok(prediction) => { @for name in names { td { (output(model, version, prediction, name)) } } }
                Err(status) => { td.long colspan=(names.len().max(1)) { (state(Tone::Error, "failed")) " " (parts::message(status.message())) } }
            }
            td.num.wide { (latency(response.took.as_micros() as f64)) }
            td.num {
                @if let Some(id) = parameter("starling_decision") {
                    a href=(view.link(&["decisions", id])) title=(id) {
                        "…" (id.get(id.len().saturating_sub(ID_CHARACTERS)..).unwrap_or(id))
                    }
                }
            }
        }
    }
}

/// The versions to which the traffic split may have sent a request. An error does not name its version.
fn routed_versions(model: &Model) -> Html {
    let weights = model.route.iter().flat_map(|route| &route.weights).filter(|it| it.weight_ppm > 0);
    parts::name(&Vec::from_iter(weights.map(|it| it.version.as_str())).join(" or "))
}

/// Shows each value of a class in a line of its own. Other outputs have a line for each row.
fn output(model: &Model, version: &str, prediction: &ModelInferResponse, name: &str) -> Html {
    let mut outputs = prediction.outputs.iter().zip(&prediction.raw_output_contents);
    let Some((output, raw)) = outputs.find(|(output, _)| output.name == name) else { return html! { "–" } };
    let raw = marked_contents(output, raw).unwrap_or_else(|| raw.clone());
    let values = match to_json_with_names(&raw, &output.datatype, &[output.shape.iter().product()]) {
        Ok(values) => values,
        Err(error) => return html! { span.wrong.long { (error.to_string()) } },
    };

    let stored = model.versions.iter().filter(|it| it.label == version).flat_map(|it| &it.classes);
    let mut stored = stored.filter(|it| it.output == name && it.pick.is_none()).map(|it| it.classes.clone());
    let listed = output.parameters.get(CLASSES_PARAMETER).and_then(|it| it.as_text()).map(class_names);
    let classes = listed.or_else(|| stored.next()).unwrap_or_default();

    let mut lines: Vec<(usize, &Value)> = values.as_array().into_iter().flatten().enumerate().collect();
    if lines.len() > VALUES_MAX && lines.len() == classes.len() {
        // Not all classes fit, so the most likely ones come first.
        let score = |value: &Value| value.as_f64().unwrap_or(f64::MIN);
        lines.sort_by(|(_, one), (_, other)| score(other).total_cmp(&score(one)));
    }
    let width = match output.shape[..] {
        [_, .., width] if classes.is_empty() => width.max(1) as usize,
        _ => 1,
    };
    html! {
        ul {
            @for line in lines[..lines.len().min(VALUES_MAX)].chunks(width) {
                li {
                    @if !classes.is_empty() { span.soft { (parts::name(&classes[line[0].0 % classes.len()])) } " " }
                    b { (parts::name(&Vec::from_iter(line.iter().map(|(_, value)| format_value(value))).join(", "))) }
                }
            }
        }
        (parts::excerpt_note(VALUES_MAX, lines.len(), "values", &html! { "The code below gets all." }))
    }
}

fn format_value(value: &Value) -> String {
    if let Some(base64) = value["b64"].as_str() {
        return format!("({} bytes)", base64.trim_end_matches('=').len() * 3 / 4);
    }
    match value.as_f64() {
        // `short` keeps only two digits of a number that needs an exponent.
        Some(number) if value.is_f64() && number != 0.0 && !(1e-5..1e15).contains(&number.abs()) => {
            format!("{number:.5e}")
        }
        Some(number) if value.is_f64() => short(number, DIGITS),
        _ => value.as_str().map_or_else(|| value.to_string(), str::to_owned),
    }
}

/// A shell command and Python code that send a request.
pub(crate) fn code(snippets: &Snippets, model: &str, view: &PageContext) -> Html {
    let origin = &view.origin;
    html! {
        @if !snippets.commands.is_empty() {
            (block("Shell", &snippets.commands.join("\n"), origin))
            @if let Some(client) = &snippets.client { (block("Python client", client, origin)) }
            @if let Some(python) = &snippets.python { (block("Python", python, origin)) }
            @for note in &snippets.notes { p.more.soft { (parts::message(note)) } }
            p.more { a href=(format!("{}../v1/models/{}/openapi.json", view.link(&[]), encoded(model))) { "OpenAPI document" } }
        }
    }
}

/// `origin` is the address that the code calls, to which `page.js` adds the path prefix of a proxy.
fn block(title: &str, code: &str, origin: &str) -> Html {
    html! {
        h3 { (title) }
        div.snippet { pre tabindex="0" data-origin=(origin) { (code) } button.copy type="button" { "copy" } }
    }
}

#[cfg(test)]
mod tests {
    use starling_proto::inference::InferParameter;
    use starling_proto::inference::model_infer_response::InferOutputTensor;
    use starling_resources::tokens::Role;

    use super::super::tests::model;
    use super::*;

    #[test]
    fn each_value_has_a_line_and_each_version_a_row() {
        let output = |name: &str, datatype: &str, shape: &[i64]| InferOutputTensor {
            name: name.to_owned(),
            datatype: datatype.to_owned(),
            shape: shape.to_vec(),
            ..InferOutputTensor::default()
        };
        let mut probabilities = output("probabilities", "FP64", &[1, 2]);
        probabilities.parameters.insert("classes".to_owned(), InferParameter::text(r#"["no", "<yes>"]"#));
        let parameters = [("starling_decision", "AQHk3fxyz"), ("starling_version", "v5")];
        let prediction = ModelInferResponse {
            parameters: parameters.map(|(name, value)| (name.to_owned(), InferParameter::text(value))).into(),
            outputs: vec![probabilities, output("reason", "BYTES", &[1]), output("many", "UINT8", &[3, 7])],
            raw_output_contents: vec![
                [0.123_456_789, 1.234_567_8e-9].map(f64::to_le_bytes).concat().into(),
                b"\x05\0\0\0<b>&\"".to_vec().into(),
                vec![1_u8; 21].into(),
            ],
            ..ModelInferResponse::default()
        };

        let response = |version: &str, result| TrialResponse {
            version: version.to_owned(),
            took: Duration::from_micros(2_300),
            result,
            snippets: Snippets::default(),
        };
        let responses = [response("", Ok(prediction)), response("v4", Err(Status::internal("no <i>memory")))];
        let view = PageContext::for_test("/ui/models/eta/try", Role::Predictor);
        let page = show(&model(), &responses, "{}", &view).into_string();
        for part in [
            "<th scope=\"row\">v5</th><td><ul><li><span class=\"soft\">no</span> <b>0.123457</b></li>",
            "<li><span class=\"soft\">&lt;yes&gt;</span> <b>1.23457e-9</b></li>",
            "<b>&lt;b&gt;&amp;&quot;</b>",
            "<li><b>1, 1, 1, 1, 1, 1, 1</b></li>",
            "20 of 21 values",
            ">2.3 ms</td>",
            "decisions/AQHk3fxyz\" title=\"AQHk3fxyz\">…k3fxyz</a>",
            "<th scope=\"row\">v4</th><td class=\"long\" colspan=\"3\">",
            "no &lt;i&gt;memory",
            "Code for this request to v4",
        ] {
            assert!(page.contains(part), "{part}: {page}");
        }
    }
}
