//! Lets batch jobs, replays of logged requests and CLI commands call the service of a remote version.
//! A *remote version* forwards its predictions to an external service instead of running a model.

use starling_connectors::remotes::Remote;
use starling_connectors::remotes::through_node;
use starling_domain::State;
use starling_engine::mlserver::{ONLY_MESSAGES, may_take_messages};
use starling_engine::remote::{CallMetadata, RemoteCall, RemoteLink};
use starling_engine::runs::run_stop::RunStop;
use starling_jobs::Job;
use starling_proto::admin::{CallRemoteRequest, CallRemoteResponse};
use starling_resources::document;
use starling_serving::request_schema::RequestSchema;
use starling_serving::request_schema::declared::has_mlserver_setting;
use tokio::sync::Semaphore;
use tonic::Status;

use crate::node::Node;

/// Limits concurrent calls, because each one blocks a thread while it waits.
static CALLS: Semaphore = Semaphore::const_new(32);

pub(super) async fn call(node: &Node, request: CallRemoteRequest) -> Result<CallRemoteResponse, Status> {
    let CallRemoteRequest { model, remote, inputs, expected, outputs } = request;
    node.running()?;
    let link = RemoteLink::named(&node.onnx.clone().for_model(Some(&model)), remote);
    let service = link.and_then(|link| link.service()).map_err(Status::failed_precondition)?;

    // A service with side effects must get only live requests.
    service.check_repeatable().map_err(Status::failed_precondition)?;
    let inputs: Option<Vec<_>> = inputs.iter().map(through_node::input_from_wire).collect();
    let expected: Option<Vec<_>> = expected.iter().map(through_node::spec_from_wire).collect();
    let (inputs, expected) = inputs
        .zip(expected)
        .ok_or_else(|| Status::invalid_argument("a tensor is empty, or does not fit its type and shape"))?;

    // A call without inputs only checks that the service may be called.
    if inputs.is_empty() {
        return Ok(CallRemoteResponse::default());
    }

    let permit = CALLS
        .try_acquire()
        .map_err(|_| Status::resource_exhausted("too many calls of services are under way"))?;
    let call = move || {
        let _permit = permit;
        let stop = RunStop::new().map_err(|error| Status::internal(error.to_string()))?;
        let call = RemoteCall {
            inputs: &inputs,
            expected: &expected,
            outputs: &outputs,
            terms: &CallMetadata::default(),
            stop: &stop,
        };
        service.infer(&call).map(|answer| answer.outputs).map_err(|error| through_node::to_status(&error))
    };
    let outputs =
        node.control.spawn_blocking(call).await.map_err(|error| Status::internal(error.to_string()))??;

    Ok(CallRemoteResponse { outputs: outputs.into_iter().map(through_node::output_to_wire).collect() })
}

/// Refuses a Kafka stream job whose remote version accepts only raw JSON bodies, because none of its messages could be
/// scored. `document` is the job's manifest.
pub(super) fn check_stream(state: &State, document: &str) -> Result<(), Status> {
    let Some(job) = document::spec::<Job>(document).filter(Job::is_stream) else { return Ok(()) };
    let Some(model) = state.models.get(job.model.as_str()) else { return Ok(()) };
    let main_version_label = || {
        model
            .versions
            .get(&RequestSchema::from_state(state, model, None).ordinal)
            .map(|it| it.label.to_string())
    };
    let label = job.version.clone().or_else(main_version_label);
    let version = label.as_ref().and_then(|label| model.version(&label.parse().ok()?));
    if has_mlserver_setting(state, &job.model) && version.is_some_and(|it| may_take_messages(&it.signature)) {
        return Err(Status::failed_precondition(ONLY_MESSAGES));
    }
    match label.filter(|label| Remote::takes_only_bodies(state, &job.model, label)) {
        Some(label) => Err(Status::failed_precondition(format!(
            "version '{label}' has `format: json`, which takes no stream; give its service a format such as `row` or `rows`"
        ))),
        None => Ok(()),
    }
}
