//! Builds the OpenAPI document of all REST routes from `api.yaml`.

use std::sync::LazyLock;

use http::StatusCode;
use serde::Deserialize;
use serde_json::{Map, Value, json};
use starling_resources::tokens::Role;

use super::super::error::RestError;
use crate::servers::auth::endpoints::Endpoints;

static DOCUMENT: LazyLock<Result<Value, String>> = LazyLock::new(build);

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Api {
    operations: Vec<Operation>,
    components: Value,
}

/// One handler, which may have several paths.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Operation {
    method: String,
    /// Paths by their `operationId`.
    paths: Map<String, Value>,
    tag: String,
    summary: String,
    /// Names among the `components`: of parameters other than those of the path, and of the two bodies'
    /// schemas.
    #[serde(default)]
    parameters: Vec<String>,
    request: Option<String>,
    response: Option<String>,
    /// Adds to the responses, or replaces them.
    #[serde(default)]
    responses: Map<String, Value>,
    /// Whether a successful response has the `x-starling-*` headers that describe its routing.
    #[serde(default)]
    predicts: bool,
    /// Whether the body may also be a file, or a form with files.
    #[serde(default)]
    uploads: bool,
    /// Whether the rows and their predictions may also be CSV.
    #[serde(default)]
    csv: bool,
}

pub(super) fn document() -> Result<&'static Value, RestError> {
    DOCUMENT.as_ref().map_err(|reason| RestError::new(StatusCode::INTERNAL_SERVER_ERROR, reason.as_str()))
}

pub(super) fn reference(kind: &str, name: &str) -> Value {
    json!({ "$ref": format!("#/components/{kind}/{name}") })
}

/// Returns a path that the pattern matches.
pub(super) fn example_path(pattern: &str) -> String {
    pattern.replace(['{', '}'], "")
}

fn build() -> Result<Value, String> {
    let api: Api = serde_saphyr::from_str(include_str!("api.yaml")).map_err(|error| error.to_string())?;
    let endpoints = Endpoints::rest();
    let mut paths = json!({});
    for operation in &api.operations {
        for (id, path) in &operation.paths {
            let path = path.as_str().unwrap_or_default();
            let endpoint =
                endpoints.at(&example_path(path)).ok_or_else(|| format!("{path} is not served"))?;
            paths[path][&operation.method] = operation.at(id, path, endpoint.min_role, &api.components);
        }
    }
    Ok(json!({
        "openapi": "3.1.0",
        "info": {
            "title": "Starling",
            "version": env!("CARGO_PKG_VERSION"),
            "description": "The REST API of a Starling node. Each model also has a document with its own fields, at \
                            `/v1/models/{model}/openapi.json`. Administration uses gRPC.",
        },
        "paths": paths,
        "components": api.components,
    }))
}

impl Operation {
    /// Builds the OpenAPI operation object for one of the handler's paths.
    fn at(&self, id: &str, path: &str, min_role: Role, components: &Value) -> Value {
        let content =
            |schema: &str| json!({ "application/json": { "schema": reference("schemas", schema) } });

        let path_parameters = path.split('{').skip(1).filter_map(|rest| Some(rest.split_once('}')?.0));
        let names = path_parameters.chain(self.parameters.iter().map(String::as_str));
        let mut described = json!({
            "operationId": id,
            "tags": [self.tag],
            "summary": self.summary,
            "parameters": names.map(|name| reference("parameters", name)).collect::<Vec<_>>(),
            "responses": { "200": { "description": "Success" }, "default": reference("responses", "Error") },
        });

        if min_role > Role::Anyone {
            let role = format!("{min_role:?}").to_lowercase();
            described["description"] =
                json!(format!("Requires the role `{role}`, unless the node needs no token."));
            // The empty alternative marks the token as optional.
            described["security"] = json!([{ "token": [] }, {}]);
        }

        if let Some(schema) = &self.request {
            described["requestBody"] = json!({ "required": true, "content": content(schema) });
        }

        if self.uploads {
            let forms = &mut described["requestBody"]["content"];
            let file = json!({ "type": "string", "format": "binary" });
            forms["image/*"] = json!({ "schema": file });
            let parts = json!({ "type": "object", "description": "A part for each field.", "additionalProperties": file });
            forms["multipart/form-data"] = json!({ "schema": parts });
        }

        if let Some(schema) = &self.response {
            described["responses"]["200"]["content"] = content(schema);
        }

        if self.csv {
            let csv = json!({ "schema": { "type": "string" } });
            described["requestBody"]["content"]["text/csv"] = csv.clone();
            described["responses"]["200"]["content"]["text/csv"] = csv;
        }

        let responses = &mut described["responses"];
        if self.predicts {
            let names = components["headers"].as_object().into_iter().flat_map(Map::keys);
            let headers = names.map(|name| (name.clone(), reference("headers", name)));
            responses["200"]["headers"] = Value::Object(headers.collect());
        }

        for (status, response) in &self.responses {
            responses[status] = response.clone();
        }

        described
    }
}
