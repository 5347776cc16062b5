//! Describes a version in the formats of the protocol (ModelMetadata) and of Triton (ModelConfig,
//! RepositoryIndex).

use std::borrow::Cow;

use starling_domain::models::{DataType, DeviceKind, TensorSpec};
use starling_domain::{Phase, Version};
use starling_engine::text::is_prompt_name;
use starling_proto::inference::model_config::SchedulingChoice;
use starling_proto::inference::model_instance_group::Kind;
use starling_proto::inference::model_metadata_response::TensorMetadata;
use starling_proto::inference::model_version_policy::{All, PolicyChoice};
use starling_proto::inference::repository_index_response::ModelIndex;
use starling_proto::inference::{
    DataType as WireDataType, InferStatistics, ModelConfig, ModelDynamicBatching, ModelInput,
    ModelInstanceGroup, ModelMetadataResponse, ModelOutput, ModelStatistics, ModelTransactionPolicy,
    ModelVersionPolicy, StatisticDuration,
};

use crate::mlserver::version_shown;
use crate::placement::node_ready::missing_reason;
use crate::placement::readiness_view::ReadinessView;
use crate::request_schema::Presence;
use crate::request_schema::bindings::BoundLookup;
use crate::routing::routing_table::{RoutedModel, RoutedVersion};

/// Platform and backend names by which Triton's clients recognise a model of ONNX Runtime.
const PLATFORM: &str = "onnxruntime_onnx";
const BACKEND: &str = "onnxruntime";

/// Batch size for versions that no node has loaded yet. Clients only need to know that it is not zero.
const MAX_BATCH_UNKNOWN: u32 = 1;

fn config_datatype(data_type: DataType) -> i32 {
    let wire = match data_type {
        DataType::Bool => WireDataType::TypeBool,
        DataType::Uint8 => WireDataType::TypeUint8,
        DataType::Uint16 => WireDataType::TypeUint16,
        DataType::Uint32 => WireDataType::TypeUint32,
        DataType::Uint64 => WireDataType::TypeUint64,
        DataType::Int8 => WireDataType::TypeInt8,
        DataType::Int16 => WireDataType::TypeInt16,
        DataType::Int32 => WireDataType::TypeInt32,
        DataType::Int64 => WireDataType::TypeInt64,
        DataType::Fp16 => WireDataType::TypeFp16,
        DataType::Bf16 => WireDataType::TypeBf16,
        DataType::Fp32 => WireDataType::TypeFp32,
        DataType::Fp64 => WireDataType::TypeFp64,
        DataType::Bytes => WireDataType::TypeString,
    };
    wire.into()
}

fn instance_kind(device: DeviceKind) -> Kind {
    match device {
        DeviceKind::Any => Kind::Auto,
        DeviceKind::Cpu => Kind::Cpu,
        DeviceKind::Gpu => Kind::Gpu,
    }
}

/// The inputs that a caller sends to a version. Inputs whose values the server looks up are left out, and the key
/// fields of those lookups are added, as are the fields of upstream models.
fn caller_inputs<'a>(model: &RoutedModel, version: &'a RoutedVersion) -> Cow<'a, [TensorSpec]> {
    let schema = &model.schema;
    let mut own = Cow::Borrowed(&version.version.signature.inputs[..]);
    if !version.version.column_order.is_empty() {
        version.version.sort_as_sent(own.to_mut());
    }
    if !schema.has_lookups() {
        return own;
    }
    let source = |input: &TensorSpec| Some(&schema.field(&input.name)?.looked_up.as_ref()?.lookup);
    let (looked_up, mut sent): (Vec<TensorSpec>, Vec<TensorSpec>) =
        schema.inputs_by_column(&version.version).into_iter().partition(|input| source(input).is_some());
    let is_used = |lookup: &&BoundLookup| looked_up.iter().any(|input| source(input) == Some(&lookup.name));
    for name in model.declared.lookups.iter().filter(is_used).flat_map(|lookup| &lookup.key_fields) {
        if !sent.iter().any(|input| input.name == *name) {
            let (data_type, shape) = schema.input_type(name).unwrap_or((DataType::Bytes, &[-1]));
            sent.push(TensorSpec { name: name.clone(), data_type, shape: shape.to_vec(), optional: false });
        }
    }
    for field in schema.fields.iter().filter(|field| field.is_for_upstream && field.is_used) {
        if !sent.iter().any(|input| input.name == field.name) {
            sent.push(TensorSpec {
                name: field.name.clone(),
                data_type: field.data_type.unwrap_or(DataType::Bytes),
                shape: field.shape.clone(),
                optional: field.presence == Presence::Optional,
            });
        }
    }
    if looked_up.is_empty() { own } else { Cow::Owned(sent) }
}

/// Metadata of a model, with the signature of one of its versions. Shapes keep their batch axis as -1.
pub fn metadata(model: &RoutedModel, version: &RoutedVersion) -> ModelMetadataResponse {
    let ready = model.versions().filter(|version| version.version.phase == Phase::Ready);
    let tensor = |spec: &TensorSpec| TensorMetadata {
        name: spec.name.clone(),
        datatype: spec.data_type.name().to_owned(),
        shape: spec.shape.clone(),
    };
    let signature = &version.version.signature;
    ModelMetadataResponse {
        name: model.model.name.to_string(),
        versions: ready.map(|version| version_shown(model, version)).collect(),
        platform: PLATFORM.to_owned(),
        inputs: caller_inputs(model, version)
            .iter()
            .filter(|spec| !is_prompt_name(spec))
            .map(tensor)
            .collect(),
        outputs: signature.outputs.iter().map(tensor).collect(),
        ..ModelMetadataResponse::default()
    }
}

/// Configuration of a version. If its requests are batched, `max_batch_size` is positive and dims omit the
/// batch axis, as Triton's clients expect. An optional input without a batch axis cannot be described this
/// way, and is left out. If requests are not batched, `max_batch_size` is 0 and dims are complete.
/// `instances_here` is the number of instances on each device of this node, if the version is loaded here;
/// otherwise the count comes from the settings.
pub fn config(
    model: &RoutedModel,
    version: &RoutedVersion,
    view: &ReadinessView,
    instances_here: Option<usize>,
) -> ModelConfig {
    let batched = is_batched(&version.version);
    let signature = &version.version.signature;

    let has_batch_axis = |spec: &&TensorSpec| !spec.optional || spec.shape.first() == Some(&-1);
    let inputs = caller_inputs(model, version);
    let inputs = inputs.iter().filter(|spec| !batched || has_batch_axis(spec)).map(|spec| ModelInput {
        name: spec.name.clone(),
        data_type: config_datatype(spec.data_type),
        dims: dims(spec, batched),
        optional: spec.optional,
        ..ModelInput::default()
    });

    let outputs = signature.outputs.iter().map(|spec| ModelOutput {
        name: spec.name.clone(),
        data_type: config_datatype(spec.data_type),
        dims: dims(spec, batched),
        ..ModelOutput::default()
    });

    let settings = &version.version.settings;
    let dynamic_batching = ModelDynamicBatching {
        max_queue_delay_microseconds: settings.max_queue_delay_micros,
        priority_levels: settings.priority_levels.into(),
        default_priority_level: settings.default_priority_level.into(),
        ..ModelDynamicBatching::default()
    };

    let count = instances_here.unwrap_or_else(|| settings.instances.max(1) as usize);
    let instances = ModelInstanceGroup {
        name: model.model.name.to_string(),
        count: i32::try_from(count).unwrap_or(i32::MAX),
        kind: instance_kind(settings.device).into(),
        ..ModelInstanceGroup::default()
    };

    let max_batch = match settings.max_batch {
        0 => view.max_batch(version.id).unwrap_or(MAX_BATCH_UNKNOWN).max(1),
        set => set,
    };
    ModelConfig {
        name: model.model.name.to_string(),
        platform: PLATFORM.to_owned(),
        backend: BACKEND.to_owned(),
        max_batch_size: if batched { i32::try_from(max_batch).unwrap_or(i32::MAX) } else { 0 },
        // Every version is served for as long as it exists.
        version_policy: Some(ModelVersionPolicy { policy_choice: Some(PolicyChoice::All(All {})) }),
        instance_group: vec![instances],
        input: inputs.collect(),
        output: outputs.collect(),
        model_transaction_policy: Some(ModelTransactionPolicy::default()),
        scheduling_choice: (batched && view.batching_notice(version.id).is_none())
            .then_some(SchedulingChoice::DynamicBatching(dynamic_batching)),
        ..ModelConfig::default()
    }
}

fn dims(spec: &TensorSpec, batched: bool) -> Vec<i64> {
    let batch_axes = usize::from(batched);
    spec.shape.iter().skip(batch_axes).copied().collect()
}

/// State of a version in Triton's terms: READY, LOADING or UNAVAILABLE.
pub fn index_entry(model: &RoutedModel, version: &RoutedVersion, view: &ReadinessView) -> ModelIndex {
    let (state, reason) = match &version.version.phase {
        Phase::Ready if !view.can_serve(version) => ("UNAVAILABLE", missing_reason(version, view)),
        Phase::Ready => ("READY", String::new()),
        Phase::Registered => {
            let failure = view.failure(version.id);
            (
                "LOADING",
                failure.map_or_else(String::new, |(node, cause)| format!("node {node}: {}", cause.reason)),
            )
        }
        Phase::Failed(reason) => ("UNAVAILABLE", reason.clone()),
        Phase::Retired => ("UNAVAILABLE", "another version has replaced it".to_owned()),
    };
    ModelIndex {
        name: model.model.name.to_string(),
        version: version_shown(model, version),
        state: state.to_owned(),
        reason,
    }
}

/// Counts of a version that is not loaded here. All groups are present, because Triton's clients read them
/// without a check.
pub fn empty_statistics(version: &RoutedVersion) -> ModelStatistics {
    let none = Some(StatisticDuration::default());
    ModelStatistics {
        name: version.key.model.to_string(),
        version: version.ordinal_text.clone(),
        inference_stats: Some(InferStatistics {
            success: none,
            fail: none,
            queue: none,
            compute_input: none,
            compute_infer: none,
            compute_output: none,
            cache_hit: none,
            cache_miss: none,
        }),
        ..ModelStatistics::default()
    }
}

/// Whether requests may run together, so that clients see axis 0 as a batch.
pub(crate) fn is_batched(version: &Version) -> bool {
    version.signature.batchable && !version.settings.batching_disabled
}

#[cfg(test)]
mod tests {
    use starling_domain::NodeId;
    use starling_domain::models::VersionSettings;

    use super::*;
    use crate::placement::readiness_view::{LoadFailure, NodeReadiness};
    use crate::routing::routing_table::RoutingTable;
    use crate::routing::test_states::TestState;

    fn table(cluster: &TestState) -> RoutingTable {
        RoutingTable::default().updated(&cluster.state).unwrap()
    }

    /// A cluster with one ready version, from `x: FP32 [-1, 4]` to `y: FP32 [-1, 2]`.
    fn one_ready() -> TestState {
        let mut cluster = TestState::default();
        let first = cluster.register("digits");
        cluster.ready("digits", first);
        cluster
    }

    fn loaded_by_one_node(version: &RoutedVersion, max_batch: u32) -> ReadinessView {
        let loaded = [(version.id, max_batch)].into_iter().collect();
        let readiness = NodeReadiness { loaded, ..NodeReadiness::default() };
        ReadinessView::default().with(NodeId::new(1), readiness, 0).unwrap()
    }

    #[test]
    fn metadata_keeps_the_batch_axis_and_lists_ready_versions() {
        let mut cluster = one_ready();
        cluster.register("digits");
        let table = table(&cluster);
        let model = table.model("digits").unwrap();
        let metadata = metadata(model, model.representative().unwrap());
        assert_eq!(metadata.versions, ["1"]);
        assert_eq!(metadata.inputs[0].name, "x");
        assert_eq!(metadata.inputs[0].datatype, "FP32");
        assert_eq!(metadata.inputs[0].shape, [-1, 4]);
        assert_eq!(metadata.outputs[0].shape, [-1, 2]);
    }

    #[test]
    fn a_batched_version_leaves_the_batch_axis_out_of_its_config() {
        let table = table(&one_ready());
        let model = table.model("digits").unwrap();
        let version = model.representative().unwrap();
        let config = config(model, version, &loaded_by_one_node(version, 32), None);
        assert_eq!(config.max_batch_size, 32);
        assert_eq!(config.input[0].dims, [4]);
        assert_eq!(config.input[0].data_type, WireDataType::TypeFp32 as i32);
        assert_eq!(config.output[0].dims, [2]);
        assert!(config.scheduling_choice.is_some());
    }

    #[test]
    fn a_config_reports_the_local_instance_count_or_else_the_configured_one() {
        let mut cluster = TestState::default();
        cluster.register_with("digits", VersionSettings { instances: 3, ..VersionSettings::default() });
        cluster.register("other");
        let table = table(&cluster);
        let count = |name: &str, here| {
            let model = table.model(name).unwrap();
            let version = model.representative().unwrap();
            config(model, version, &ReadinessView::default(), here).instance_group[0].count
        };
        assert_eq!((count("digits", None), count("other", None)), (3, 1));
        assert_eq!(count("other", Some(2)), 2);
    }

    #[test]
    fn a_version_that_is_never_batched_has_full_dims_and_no_batch_size() {
        let mut cluster = TestState::default();
        let settings = VersionSettings { batching_disabled: true, ..VersionSettings::default() };
        cluster.register_with("digits", settings);
        let table = table(&cluster);
        let model = table.model("digits").unwrap();
        let config = config(model, model.representative().unwrap(), &ReadinessView::default(), None);
        assert_eq!(config.max_batch_size, 0);
        assert_eq!(config.input[0].dims, [-1, 4]);
        assert!(config.scheduling_choice.is_none());
    }

    #[test]
    fn the_index_reports_ready_loading_or_unavailable_with_a_reason() {
        let mut cluster = one_ready();
        cluster.register("digits");
        let third = cluster.register("digits");
        cluster.failed("digits", third, "truncated");
        let table = table(&cluster);
        let model = table.model("digits").unwrap();
        let versions: Vec<_> = model.versions().collect();
        let view = loaded_by_one_node(versions[0], 8);
        let failed = [(versions[1].id, LoadFailure::new("no peer answered", false))];
        let readiness = NodeReadiness { failed: failed.into_iter().collect(), ..NodeReadiness::default() };
        let view = view.with(NodeId::new(2), readiness, 0).unwrap();
        let entries: Vec<_> = versions
            .iter()
            .map(|version| index_entry(model, version, &view))
            .map(|entry| format!("{} {} {}", entry.version, entry.state, entry.reason))
            .collect();
        assert_eq!(entries, ["1 READY ", "2 LOADING node 2: no peer answered", "3 UNAVAILABLE truncated"]);
        let alone = index_entry(model, versions[0], &ReadinessView::default());
        assert_eq!(
            (alone.state.as_str(), alone.reason.as_str()),
            ("UNAVAILABLE", "no live node has it loaded")
        );
    }
}
