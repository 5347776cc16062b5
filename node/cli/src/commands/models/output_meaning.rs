//! Describes how a model's quality metrics interpret the outputs of each version.

use starling_domain::models::{DataType, TensorSpec};
use starling_engine::outputs::output_classes;
use starling_monitoring::quality::Quality;
use starling_monitoring::quality::meaning::OutputSemantics;
use starling_proto::admin::{GetResourceRequest, Version};
use starling_resources::Kind;
use starling_resources::document::spec;

use crate::resource::resources;

/// One line for each version; none if the model has no `Quality` resource, or if the user may not read it.
pub async fn lines(server: &str, model: &str, versions: &[Version]) -> Vec<String> {
    let request = GetResourceRequest { kind: Quality::NAME.to_owned(), name: model.to_owned(), stale: false };
    let Ok(mut client) = resources(server).await else { return Vec::new() };
    let Ok(stored) = client.get_resource(request).await else { return Vec::new() };
    let Some(quality) = spec::<Quality>(&stored.into_inner().document) else { return Vec::new() };
    versions.iter().map(|version| format!("{}: {}", version.label, meaning(&quality, version))).collect()
}

fn meaning(quality: &Quality, version: &Version) -> String {
    let classes = output_classes::from_wire(&version.classes);
    if version.loaded_on.is_empty() && classes.is_empty() && quality.classes.is_empty() {
        return "not known until the version is loaded".to_owned();
    }
    let outputs = version.outputs.iter().filter_map(|output| {
        let data_type = DataType::from_name(&output.datatype)?;
        Some(TensorSpec {
            name: output.name.clone(),
            data_type,
            shape: output.shape.clone(),
            optional: false,
        })
    });
    let semantics = OutputSemantics::new(quality, &Vec::from_iter(outputs), &classes);
    if version.is_detector { semantics.for_detector(quality) } else { semantics }.describe()
}
