//! Orders the documents of lookups within `apply`, and reports bindings that do not fit their model.

use serde_json::Value;
use starling_api::client::connection::Channel;
use starling_control::lookups::{Inputs, Lookup};
use starling_control::resources::{Document, Kind};
use starling_proto::admin::RequestSchemaRequest;
use starling_proto::admin::admin_client::AdminClient;
use starling_serving::request_schema::RequestSchema;

use super::super::resource::{all, resources};
use super::super::{CliError, output};
use super::documents;

/// Writes the lookups and then the new bindings, before any version that needs them gets traffic. Bindings that add
/// no input wait with the other documents, because a version may need them until its traffic has moved. Returns the
/// documents that are left.
pub async fn apply_first(
    server: &str,
    declared: &[Document],
    dry_run: bool,
) -> Result<Vec<Document>, CliError> {
    let (lookups, others): (Vec<Document>, Vec<Document>) =
        declared.iter().cloned().partition(|document| document.key.kind.as_str() == Lookup::NAME);
    documents::apply(server, &lookups, dry_run).await?;
    if !others.iter().any(is_bindings) {
        return Ok(others);
    }
    let mut client = resources(server).await?;
    let known = all(&mut client, Inputs::NAME.to_owned(), false).await?;
    let adds_an_input = |document: &Document| {
        let before = known.iter().find(|known| known.name == document.key.name.as_str());
        let before = before.map(|before| bindings(&before.document)).unwrap_or_default();
        bindings(&document.text).0.keys().any(|input| !before.0.contains_key(input))
    };
    let (first, left): (Vec<Document>, Vec<Document>) =
        others.into_iter().partition(|document| is_bindings(document) && adds_an_input(document));
    documents::apply(server, &first, dry_run).await?;
    if dry_run {
        let stored = all(&mut client, Lookup::NAME.to_owned(), false).await?;
        let exists = |name: &str| {
            stored.iter().any(|one| one.name == name)
                || lookups.iter().any(|one| one.key.name.as_str() == name)
        };
        for document in declared.iter().filter(|document| is_bindings(document)) {
            if let Some(binding) =
                bindings(&document.text).0.into_values().find(|binding| !exists(&binding.lookup))
            {
                let (model, lookup) = (&document.key.name, binding.lookup);
                return Err(CliError::No(format!("inputs {model}: there is no lookup '{lookup}'")));
            }
        }
    }
    Ok(left)
}

/// Called after the versions from the same manifests have been pushed. Bindings may come before their model.
pub async fn warn(client: &mut AdminClient<Channel>, declared: &[Document]) {
    for document in declared.iter().filter(|document| is_bindings(document)) {
        let model = document.key.name.to_string();
        let request = RequestSchemaRequest { model: model.clone(), version: String::new() };
        let Ok(schema) = client.request_schema(request).await else { continue };
        let (schema, inputs) = (RequestSchema::from_wire(schema.into_inner()), bindings(&document.text));
        for problem in inputs.unused(&schema).into_iter().chain(inputs.unfit_default(&schema)) {
            output::remark(&format!("warning: inputs {model}: {problem}"));
        }
    }
}

fn is_bindings(document: &Document) -> bool {
    document.key.kind.as_str() == Inputs::NAME
}

fn bindings(document: &str) -> Inputs {
    let document: Value = serde_json::from_str(document).unwrap_or_default();
    serde_json::from_value(document["spec"].clone()).unwrap_or_default()
}
