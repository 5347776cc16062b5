//! Before a rollout sends messages to a version, asks the schema registry of each of the model's streams whether
//! it accepts that version's output schemas.

use std::time::{Duration, Instant};

use futures::future::join_all;
use starling_api::schema_check::{
    COMMAND, CheckedTensor, CheckedVersion, SchemaCheckReply, SchemaCheckRequest,
};
use starling_domain::models::TensorSpec;
use starling_domain::rollouts::spec::Strategy;
use starling_domain::{Command, Model, Ordinal, Principal, RolloutCommand, State, Version};
use starling_engine::tensor::KEEP_LIST_PARAMETER;
use starling_jobs::run::{active_run, runs_of};
use starling_jobs::{Job, Values};
use starling_proto::inference::{ModelInferRequest, ModelInferResponse};
use starling_proto::peer::{CheckStreamSchemasRequest, CheckStreamSchemasResponse};
use starling_resources::document::spec_of;
use starling_resources::locations::covers;
use starling_resources::{all_of, worker_process};
use starling_serving::RequestContext;
use starling_tensors::{bytes_elements, element_count};
use tonic::Code;
use uuid::Uuid;

use crate::error::{OperationError, Result};
use crate::node::Node;
use crate::other_nodes;

/// Longest time for the checks of all streams.
const CHECK_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum number of streams that are checked. Each check has its own worker process, and all run concurrently.
const STREAMS_MAX: usize = 16;
/// A *trial* is a prediction on a dummy row, which reveals the shapes and classes of a version's outputs.
const TRIAL_TIMEOUT: Duration = Duration::from_secs(3);
const TRIAL_ELEMENTS_MAX: usize = 1 << 20;

/// A running stream that pins no version, so its messages follow the model's traffic split.
struct RoutedStream {
    name: String,
    job: Job,
    /// The addresses of the input topic and the output topic.
    topics: (String, String),
}

fn routed_streams(state: &State) -> impl Iterator<Item = RoutedStream> + '_ {
    all_of::<Job>(state).filter(|resource| !resource.is_terminating).filter_map(|resource| {
        let job = spec_of::<Job>(resource)
            .filter(|job| job.is_stream() && job.version.is_none() && job.values == Values::Json)?;
        let topics = job.topics(&active_run(&runs_of(resource))?.run);
        Some(RoutedStream { name: resource.key.name.to_string(), job, topics })
    })
}

/// Refuses a command that would turn the predictions of a stream into dead letters. Returns warnings for the
/// caller; empty if there are none. `timeout` is that of the whole call.
pub(crate) async fn check(node: &Node, command: &Command, timeout: Duration) -> Result<String> {
    let state = node.running()?.consensus.applied().state;
    let Some((model, versions)) = versions_to_check(&state, command) else { return Ok(String::new()) };

    let streams = routed_streams(&state).filter(|stream| stream.job.model == model.name.as_str());
    let streams: Vec<RoutedStream> = streams.collect();
    let timeout = CHECK_TIMEOUT.min(timeout * 2 / 3);
    let checks = streams.iter().take(STREAMS_MAX).map(|stream| {
        let request = CheckStreamSchemasRequest {
            job: stream.name.clone(),
            ordinals: versions.iter().map(|version| version.ordinal.get()).collect(),
            timeout_ms: timeout.as_millis() as u64,
        };
        async move {
            let failed =
                |failure| CheckStreamSchemasResponse { failure, ..CheckStreamSchemasResponse::default() };
            let checked = tokio::time::timeout(timeout, check_on_any_node(node, request)).await;
            checked
                .unwrap_or_else(|_| failed(format!("the schema registry gave no verdict within {timeout:?}")))
        }
    });

    let has_same_outputs =
        versions.windows(2).all(|pair| pair[0].signature.outputs == pair[1].signature.outputs);
    let mut warnings = Vec::new();
    for (RoutedStream { name, .. }, checked) in streams.iter().zip(join_all(checks).await) {
        let CheckStreamSchemasResponse { refusal, failure, warnings: mut stream_warnings } = checked;
        if !refusal.is_empty() {
            return Err(OperationError::FailedPrecondition(format!(
                "job '{name}' would send predictions to its dead-letter topic. Keep the model's outputs, make the registry accept the new schema, or give the job another output topic. The cause is {refusal}"
            )));
        }

        // A registry that is down does not hold up a version whose schema is the current one.
        if !failure.is_empty() && !has_same_outputs {
            return Err(OperationError::FailedPrecondition(format!(
                "the outputs of the model change, and the output schema of job '{name}' could not be checked: {failure}. Try again when the registry is back, or cancel the job"
            )));
        }

        if !failure.is_empty() {
            stream_warnings.push(format!("its output schema was not checked: {failure}"));
        }
        warnings.extend(stream_warnings.into_iter().map(|warning| format!("job '{name}': {warning}")));
    }

    if streams.len() > STREAMS_MAX {
        warnings.push(format!("only {STREAMS_MAX} of the model's {} streams were checked", streams.len()));
    }
    Ok(warnings.join("; "))
}

/// The stable version, followed by those that would begin to get messages. `None` if there are none.
pub(super) fn versions_to_check<'a>(
    state: &'a State,
    command: &Command,
) -> Option<(&'a Model, Vec<&'a Version>)> {
    // `named` are the versions in the command. `known` is the existing rollout, whose versions need no new check.
    let (model, stable, named, known) = match command {
        Command::Rollout(RolloutCommand::Start { name, spec, again }) => {
            let model = state.models.get(spec.model.as_str())?;
            // The outputs of a shadow reach no topic.
            let candidate =
                if matches!(spec.strategy, Strategy::Shadow { .. }) { None } else { spec.candidate() };
            let named: Vec<_> =
                candidate.into_iter().chain(spec.arms().iter().map(|arm| &arm.version)).collect();
            // Applying a manifest again must not depend on the registry.
            let known = state.rollouts.get(name.as_str());
            let known = known.filter(|known| known.spec.model == spec.model && !(*again && known.is_over()));
            (model, model.version(&spec.from)?.ordinal, named, known)
        }
        Command::Rollout(RolloutCommand::SetArms { name, arms }) => {
            let known = state.rollouts.get(name.as_str())?;
            let named = arms.iter().map(|arm| &arm.version).collect();
            (state.models.get(known.spec.model.as_str())?, known.stable(), named, Some(known))
        }
        _ => return None,
    };

    let is_known = |ordinal: Ordinal| {
        known.is_some_and(|known| known.spec.candidate() == Some(&ordinal) || known.arm(ordinal).is_some())
    };
    let new = named.into_iter().filter_map(|version| model.version(version)).map(|version| version.ordinal);
    let new = new.filter(|ordinal| *ordinal != stable && !is_known(*ordinal));
    let ordinals = std::iter::once(stable).chain(new);
    let versions: Vec<&Version> =
        ordinals.filter_map(|ordinal| Some(&**model.versions.get(&ordinal)?)).collect();
    (versions.len() > 1).then_some((model, versions))
}

/// Only the nodes that may run a stream have its Kafka client properties, so the check runs on one of them.
async fn check_on_any_node(node: &Node, request: CheckStreamSchemasRequest) -> CheckStreamSchemasResponse {
    let mut reason = match check_here(node, &request).await {
        Ok(checked) => return checked,
        Err(error) => error.to_string(),
    };
    if let Ok(running) = node.running() {
        for node_id in other_nodes::others(running) {
            let Ok(mut other) = other_nodes::client(running, node_id) else { continue };
            match other.check_stream_schemas(request.clone()).await {
                Ok(checked) => return checked.into_inner(),
                Err(status) if status.code() == Code::FailedPrecondition => {}
                Err(status) => {
                    reason =
                        format!("node {node_id}: {}", other_nodes::unresponsive_node(node_id, &status).why)
                }
            }
        }
    }
    let warnings = vec![format!("its output schema was not checked: {reason}")];
    CheckStreamSchemasResponse { warnings, ..CheckStreamSchemasResponse::default() }
}

/// Checks a stream's output schemas in a worker process on this node. Fails if this node may not run the stream.
pub(crate) async fn check_here(
    node: &Node,
    request: &CheckStreamSchemasRequest,
) -> Result<CheckStreamSchemasResponse> {
    let state = node.running()?.consensus.applied().state;
    let unknown = || OperationError::NotFound("the job or a version is not known yet".to_owned());
    let stream = routed_streams(&state).find(|stream| stream.name == request.job);
    let RoutedStream { job, topics, .. } = stream.ok_or_else(unknown)?;
    let is_allowed =
        |address: &str| node.settings.job_locations.iter().any(|location| covers(location, address));
    let (input_topic, output_topic) = &topics;
    if !(is_allowed(input_topic) && is_allowed(output_topic)) {
        return Err(OperationError::FailedPrecondition(
            "no live node has its brokers in job_places".to_owned(),
        ));
    }
    let Some(properties) = node.settings.kafka_properties.clone() else {
        return Ok(CheckStreamSchemasResponse::default());
    };
    // Most streams have no registry, and need no process.
    if tokio::fs::read_to_string(&properties).await.is_ok_and(|text| !text.contains("schema.registry.url")) {
        return Ok(CheckStreamSchemasResponse::default());
    }
    let model = state.models.get(job.model.as_str()).ok_or_else(unknown)?;
    let versions = request.ordinals.iter().map(|ordinal| model.versions.get(&Ordinal::new(*ordinal)));
    let versions: Vec<_> = versions.collect::<Option<_>>().ok_or_else(unknown)?;
    let mut described =
        join_all(versions.into_iter().map(|version| describe(node, model, version))).await.into_iter();
    let stable = described.next().ok_or_else(unknown)?;
    let candidates = described.collect();
    let work = SchemaCheckRequest { properties, topics, part: job.value, keep: job.keep, stable, candidates };

    let mut reply = None;
    let on_line = |line: &str| reply = serde_json::from_str::<SchemaCheckReply>(line).ok();
    let ended =
        worker_process::run(COMMAND, None, &work, None, Duration::from_millis(request.timeout_ms), on_line)
            .await;
    let SchemaCheckReply { refusal, failure, warnings } = reply.unwrap_or_else(|| {
        let reason = ended.err().map_or_else(|| "it reported nothing".to_owned(), |error| error.to_string());
        SchemaCheckReply { failure: format!("the check has failed: {reason}"), ..SchemaCheckReply::default() }
    });
    Ok(CheckStreamSchemasResponse { refusal, failure, warnings })
}

async fn describe(node: &Node, model: &Model, version: &Version) -> CheckedVersion {
    let trial = trial(node, model, version).await.unwrap_or_default();
    let tensor = |spec: &TensorSpec| {
        let tried = trial.outputs.iter().find(|output| output.name == spec.name);
        let classes = tried.and_then(|tried| tried.parameters.get("classes")?.as_text().map(str::to_owned));
        CheckedTensor {
            name: spec.name.clone(),
            datatype: spec.data_type.name().to_owned(),
            shape: spec.shape.clone(),
            trial_shape: tried.map(|tried| tried.shape.clone()),
            classes,
            keeps_list: tried.is_some_and(|tried| tried.parameters.contains_key(KEEP_LIST_PARAMETER)),
        }
    };
    CheckedVersion {
        label: version.label.to_string(),
        inputs: version.signature.inputs.iter().map(tensor).collect(),
        outputs: version.signature.outputs.iter().map(tensor).collect(),
    }
}

/// Predicts a row of zeros, because only a prediction names the classes that become fields of the output. The
/// request is neither counted nor logged. `None` if it fails, or if all outputs are single values.
async fn trial(node: &Node, model: &Model, version: &Version) -> Option<ModelInferResponse> {
    let signature = &version.signature;
    if signature.outputs.iter().all(|output| matches!(output.shape[..], [] | [1] | [-1 | 1, 1])) {
        return None;
    }

    let mut request = ModelInferRequest {
        model_name: model.name.to_string(),
        model_version: version.ordinal.to_string(),
        ..ModelInferRequest::default()
    };
    for input in signature.essential_inputs() {
        let shape: Vec<i64> =
            input.shape.iter().map(|length| if *length < 0 { 1 } else { *length }).collect();
        let elements = element_count(&shape);
        let elements = elements.filter(|elements| *elements <= TRIAL_ELEMENTS_MAX)?;
        let element = input
            .data_type
            .element_bytes()
            .map_or_else(|| bytes_elements::single("a"), |bytes| vec![0; bytes]);
        request.push_raw(&input.name, input.data_type.name(), shape, element.repeat(elements));
    }

    let running = node.running().ok()?;
    let context = RequestContext {
        deadline: Some(Instant::now() + TRIAL_TIMEOUT),
        quiet: true,
        // Requests in a transaction are counted only when it is committed, and this one never is.
        transaction: Some(Uuid::now_v7().to_string().into()),
        is_self_test: true,
        ..RequestContext::new(Principal::node(running.consensus.node_id()))
    };
    let predicted = Box::pin(running.inference.predict(Box::new(request), &context));

    Some(tokio::time::timeout(TRIAL_TIMEOUT, predicted).await.ok()?.ok()?.into_response())
}
