//! "Try it": a form with the fields of a model's requests, the predictions of its versions, and the code that sends
//! the same request.

mod form;
mod request;
mod result;

use std::sync::Arc;
use std::time::Instant;

use axum::extract::{Path, State};
use bytes::Bytes;
use http::{Extensions, HeaderMap};
use maud::{Html, html};
use starling_api::example_request::{Snippets, row_json};
use starling_api::json_rows::{self, Dialect};
use starling_proto::admin::{Model, RequestSchemaRequest, Version};
use starling_proto::inference::ModelInferRequest;
use starling_server::node::Node;
use starling_server::servers;
use starling_serving::request_schema::RequestSchema;
use tonic::Status;

pub(super) use self::form::{FormInput, InputKind, describe_type, form};
use self::request::Submission;
use self::result::TrialResponse;
pub(super) use self::result::code;
use super::find;
use super::sample::{self, Trial};
use crate::admin_client::AdminApi;
use crate::frame::{Page, PageRequest};
use crate::layout;
use crate::view::PageContext;

/// Maximum number of versions that are queried together.
const VERSIONS_MAX: usize = 8;
/// Selects all versions. No version can have this name.
pub(super) const EACH: &str = "*";

/// Versions that some node has loaded or that a request would load, the newest first.
pub(super) fn loaded(model: &Model) -> impl Iterator<Item = &Version> {
    model
        .versions
        .iter()
        .rev()
        .filter(|version| version.idle || !version.loaded_on.is_empty())
        .take(VERSIONS_MAX)
}

/// The versions that the form selects. An empty label lets the traffic split choose the version.
fn selected_versions(model: &Model, chosen: &str) -> Vec<String> {
    let each: Vec<String> = loaded(model).map(|version| version.label.clone()).collect();
    // If no version is loaded, `EACH` becomes the empty label.
    if chosen == EACH && !each.is_empty() { each } else { vec![chosen.replace(EACH, "")] }
}

/// The page with the predictions next to the form, and the code below them.
fn show(model: &Model, trial: &Trial, results: &Html, view: &PageContext) -> Page {
    let content = html! {
        div.lead { div {
            p.way {
                a href=(view.link(&["models"])) { "Models" } " / "
                a href=(view.link(&["models", &model.name])) { (model.name) } " /"
            }
            h1 { "Try it" }
        } }
        div.halves { div { (form(model, trial, view)) } div { (results) } }
    };
    Ok(layout::page(view, &model.name, false, &content))
}

pub(crate) async fn page(page_request: PageRequest, Path(name): Path<String>) -> Page {
    let PageRequest { api, view } = &page_request;
    let model = find(api, &name).await?;
    show(&model, &sample::gather(api, &model, view).await, &Html::default(), view)
}

pub(crate) async fn submit(
    State(node): State<Arc<Node>>,
    page_request: PageRequest,
    Path(name): Path<String>,
    extensions: Extensions,
    headers: HeaderMap,
    body: Bytes,
) -> Page {
    let PageRequest { api, view } = &page_request;
    let submission = Submission::read(&headers, body).await?;
    let model = find(api, &name).await?;
    let mut trial = sample::gather(api, &model, view).await;
    trial.version = submission.text("version").to_owned();
    let Some(row) = submission.fill(&mut trial.inputs) else {
        let refusal = html! { p.wrong role="status" { "Nothing was sent. Correct the marked fields." } };
        return show(&model, &trial, &refusal, view);
    };

    let body = row_json(&row);
    let mut responses = Vec::new();
    for version in selected_versions(&model, &trial.version) {
        let request = read_body(api, &name, &version, &body).await;
        let started = Instant::now();
        let result = match request {
            Ok(request) => servers::try_out(&node, extensions.clone(), request).await,
            Err(status) => Err(status),
        };
        let took = started.elapsed();
        if let Err(status) = &result {
            trial.inputs.iter_mut().for_each(|input| input.note_error(status.message()));
        }

        let target = sample::target(api, &name, Some(version.as_str()).filter(|it| !it.is_empty()), view);
        let snippets = Snippets::for_row(&row, submission.is_one_file(&row), &target);
        responses.push(TrialResponse { version, took, result, snippets });
    }

    show(&model, &trial, &result::show(&model, &responses, &body, view), view)
}

/// Reads the body as the REST port does for `:predict`.
async fn read_body(
    api: &AdminApi,
    model: &str,
    version: &str,
    body: &str,
) -> Result<ModelInferRequest, Status> {
    let request = RequestSchemaRequest { model: model.to_owned(), version: version.to_owned() };
    let schema = RequestSchema::from_wire(api.request_schema(request).await?);
    let rows = json_rows::read(body.as_bytes(), &schema, Dialect::Predict)
        .map_err(|error| Status::invalid_argument(error.to_string()))?;
    Ok(ModelInferRequest { model_name: model.to_owned(), model_version: version.to_owned(), ..rows.request })
}

#[cfg(test)]
mod tests {
    use super::*;

    pub(super) fn model() -> Model {
        let version =
            |label: &str, loaded_on| Version { label: label.to_owned(), loaded_on, ..Version::default() };
        let versions = vec![version("v3", Vec::new()), version("v4", vec![1001]), version("v5", vec![1001])];
        Model { name: "eta".to_owned(), versions, ..Model::default() }
    }

    #[test]
    fn a_request_goes_to_each_loaded_version_or_to_the_chosen_one() {
        for (chosen, expected) in [(EACH, &["v5", "v4"][..]), ("v4", &["v4"]), ("", &[""])] {
            assert_eq!(selected_versions(&model(), chosen), expected);
        }
    }
}
