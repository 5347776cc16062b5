//! Suggests a join for a table that lacks inputs which requests get from lookups.

use starling_control::lookups::LookedUpColumns;
use starling_proto::admin::RequestSchemaRequest;
use starling_rows::mapping::MapOptions;
use starling_rows::model::ColumnSpec;
use starling_serving::request_schema::RequestSchema;
use starling_api::client::connection::admin;

/// Returns an error message if a looked-up input has neither a column of its name nor a mapping.
pub fn advice<'a>(
    looked_up: &LookedUpColumns,
    columns: impl Iterator<Item = &'a String>,
    inputs: &[ColumnSpec],
    options: &'a MapOptions,
) -> Option<String> {
    // Columns match their inputs regardless of case and punctuation.
    let letters = |name: &String| name.to_lowercase().replace(|letter: char| !letter.is_alphanumeric(), "");
    let fed: Vec<String> = columns.chain(options.maps.iter().map(|(_, input)| input)).map(letters).collect();
    let unfed = inputs.iter().filter(|input| !input.optional && !fed.contains(&letters(&input.name)));
    looked_up.advice(&unfed.map(|input| input.name.as_str()).collect::<Vec<_>>())
}

/// The looked-up inputs of a deployed model. Empty if the cluster does not say.
pub(super) async fn of_model(server: &str, model: &str) -> LookedUpColumns {
    let Ok(mut client) = admin(server).await else { return LookedUpColumns::default() };
    let schema =
        client.request_schema(RequestSchemaRequest { model: model.to_owned(), version: String::new() }).await;
    schema
        .map(|schema| LookedUpColumns::of(&RequestSchema::from_wire(schema.into_inner())))
        .unwrap_or_default()
}
