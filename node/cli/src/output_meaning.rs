//! Shows what a model's `quality` takes the outputs of each version to mean.

use starling_control::quality::Quality;
use starling_control::quality::meaning::{Meaning, Output};
use starling_control::resources::Kind;
use starling_control::resources::document::spec;
use starling_domain::models::DataType;
use starling_engine::named_classes::NamedClasses;
use starling_proto::admin::{GetResourceRequest, Version};

use super::resource::resources;

/// One line for each version; none if the model has no `quality`, or if the user may not read it.
pub async fn lines(server: &str, model: &str, versions: &[Version]) -> Vec<String> {
    let request = GetResourceRequest { kind: Quality::NAME.to_owned(), name: model.to_owned(), stale: false };
    let Ok(mut client) = resources(server).await else { return Vec::new() };
    let Ok(stored) = client.get_resource(request).await else { return Vec::new() };
    let Some(quality) = spec::<Quality>(&stored.into_inner().document) else { return Vec::new() };
    versions.iter().map(|version| format!("{}: {}", version.label, meaning(&quality, version))).collect()
}

fn meaning(quality: &Quality, version: &Version) -> String {
    if version.loaded_on.is_empty() && quality.classes.is_empty() {
        return "not known until the version is loaded".to_owned();
    }
    let is_float = |datatype: &str| DataType::from_name(datatype).is_some_and(DataType::is_float);
    let outputs = version.outputs.iter().map(|output| Output {
        name: &output.name,
        is_float: is_float(&output.datatype),
        shape: &output.shape,
    });
    let named = version
        .named_classes
        .clone()
        .map(|named| NamedClasses { output: named.output, classes: named.classes });
    Meaning::of(quality, &Vec::from_iter(outputs), named.as_ref()).describe()
}
