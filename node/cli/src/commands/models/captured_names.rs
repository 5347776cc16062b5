//! Collects the field names of a model, against which the `drop` and `hash` lists of its capture are checked.

use std::collections::BTreeSet;

use starling_api::client::connection::Channel;
use starling_monitoring::inference_log::unmatched_names;
use starling_proto::admin::admin_client::AdminClient;
use starling_proto::admin::{Model, RequestSchemaRequest};
use starling_serving::request_schema::RequestSchema;

use crate::CliError;

/// The inputs and outputs of all versions, and the other fields that requests may have. `None` if no version has any
/// inputs or outputs yet.
pub async fn fields(
    client: &mut AdminClient<Channel>,
    model: &Model,
) -> Result<Option<BTreeSet<String>>, CliError> {
    let tensors = model.versions.iter().flat_map(|version| version.inputs.iter().chain(&version.outputs));
    let mut fields = BTreeSet::from_iter(tensors.map(|tensor| tensor.name.clone()));
    if fields.is_empty() {
        return Ok(None);
    }

    let request = RequestSchemaRequest { model: model.name.clone(), version: String::new() };
    let schema = RequestSchema::from_wire(client.request_schema(request).await?.into_inner());
    fields.extend(unmatched_names::request_fields(&schema));
    Ok(Some(fields))
}
