//! Finds the fields of "Try it", the form that sends a test request, and fills them with the sample: an example
//! request that was pushed with a version.

use std::time::Duration;

use starling_api::example_request::{Example, SnippetTarget, Snippets, is_needed, offered_fields, tensor};
use starling_domain::Principal;
use starling_proto::admin::{Model, ModelSampleRequest, RequestSchemaRequest};
use starling_serving::request_schema::{RequestField, RequestSchema};

use super::try_it::{EACH, FormInput, InputKind};
use crate::admin_client::AdminApi;
use crate::view::PageContext;

/// Timeout for fetching the sample from another node.
const TIMEOUT: Duration = Duration::from_secs(1);
/// Inputs with more values are not prefilled, because the form is sent again with every refresh of a model's page.
const VALUES_MAX: i64 = 4_096;

/// The contents of "Try it".
#[derive(Default)]
pub(super) struct Trial {
    pub inputs: Vec<FormInput>,
    /// The chosen version: a label, [`EACH`], or empty for the traffic split.
    pub version: String,
    /// Code that sends the example.
    pub snippets: Snippets,
    /// Whether the version has a sample that the user may read.
    pub has_sample: bool,
    /// Whether the sample has placeholder values of the right types instead of real data.
    pub has_placeholders: bool,
}

pub(super) async fn gather(api: &AdminApi, model: &Model, view: &PageContext) -> Trial {
    let request = RequestSchemaRequest { model: model.name.clone(), version: String::new() };
    let Ok(schema) = api.request_schema(request).await.map(RequestSchema::from_wire) else {
        return Trial::default();
    };

    let request = ModelSampleRequest { model: model.name.clone(), ordinal: schema.ordinal.get() };
    let sample = tokio::time::timeout(TIMEOUT, api.model_sample(request)).await;
    let sample = sample.ok().and_then(Result::ok).unwrap_or_default();
    let has_placeholders = sample.has_placeholders;
    let example = Example::from_response(&schema, sample);

    let input = |field: &RequestField| {
        let tensor = tensor(field);
        let value = example.value(field, VALUES_MAX);
        FormInput {
            kind: if example.is_binary(field) {
                InputKind::File
            } else {
                InputKind::new(&tensor, value.as_ref())
            },
            tensor,
            is_optional: !is_needed(field),
            takes_list: !schema.batchable && field.shape == [-1],
            example: value,
            typed: None,
            problem: None,
        }
    };

    Trial {
        inputs: offered_fields(&schema).map(input).collect(),
        version: EACH.to_owned(),
        snippets: Snippets::new(&example, &target(api, &model.name, None, view)),
        has_sample: !example.sample().is_empty(),
        has_placeholders,
    }
}

/// The model as this user reaches it.
pub(super) fn target<'a>(
    api: &AdminApi,
    model: &'a str,
    version: Option<&'a str>,
    view: &'a PageContext,
) -> SnippetTarget<'a> {
    let needs_token = ![Principal::local(), Principal::anonymous()].contains(&api.auth.principal);
    SnippetTarget { origin: &view.origin, model, version, needs_token }
}
