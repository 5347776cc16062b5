//! MLServer's conventions, for a model with the setting `mlserver`. They apply only to `/infer` and `ModelInfer`, and
//! leave the signatures of the versions as they are.

mod headers;
mod inputs;
mod outputs;

use std::borrow::Cow;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use starling_domain::Signature;
use starling_engine::InferError;
use starling_engine::mlserver::may_take_messages;
use starling_engine::parameters::{MLSERVER, RELAYED};
use starling_engine::remote::{BodyForm, RawBody, RawReply};
use starling_proto::inference::infer_parameter::ParameterChoice;
use starling_proto::inference::{InferParameter, ModelInferRequest, ModelInferResponse};

pub use self::inputs::CONTENT_TYPES;
pub(crate) use self::outputs::convert;
pub use self::outputs::{PREDICT, is_known_output, with_other_names};
use crate::context::RequestContext;
use crate::routing::imported_numbers::{NUMBER_PREFIX, is_number, number_in};
use crate::routing::router::Routed;
use crate::routing::routing_table::{RoutedModel, RoutedVersion};

/// The remote version that stands for the version `LABEL` of a running MLServer has this prefix before `LABEL`.
pub const REMOTE_PREFIX: &str = "mlserver-";

/// The JSON of a request to `/infer`.
pub struct JsonBody {
    pub bytes: Bytes,
    /// Why it could not be converted to tensors; empty if it could.
    pub unread: String,
}

/// A request that follows the conventions.
pub(crate) struct Call {
    /// Its `outputs` are those that [`convert`] makes.
    pub message: RawBody,
    /// The caller's names of the renamed inputs, as in [`RequestContext::input_sources`].
    pub input_sources: Option<Arc<str>>,
}

/// The model's default output, if this request follows the conventions.
pub(crate) fn default_output<'a>(
    model: &'a RoutedModel,
    request: &ModelInferRequest,
    context: &RequestContext<'_>,
) -> Option<&'a str> {
    let output = model.declared.mlserver_output.as_deref()?;
    (context.as_sent.is_protocol_call && !is_switched_off(request)).then_some(output)
}

fn is_switched_off(request: &ModelInferRequest) -> bool {
    request.parameters.get(MLSERVER).is_some_and(|it| *it != InferParameter::TRUE)
}

/// Gives a request the versions, inputs and outputs that a model has without the setting.
pub fn switch_off(request: &mut ModelInferRequest) {
    request.parameters.insert(MLSERVER.to_owned(), ParameterChoice::BoolParam(false).into());
}

impl Call {
    /// Keeps the message, and rewrites the request for versions that take tensors. If they cannot take it, `unread`
    /// has the reason.
    pub(crate) fn begin(
        request: &mut ModelInferRequest,
        context: &RequestContext<'_>,
        routed: &Routed,
        json: Option<JsonBody>,
    ) -> Option<Self> {
        let default_output = default_output(&routed.model, request, context)?;
        let headers = context.metadata.map(headers::for_model).unwrap_or_default();
        let (form, bytes, unread) = match json {
            Some(JsonBody { bytes, unread }) => (BodyForm::JsonMessage, bytes, unread),
            None => (BodyForm::GrpcMessage, request.encode_to_vec().into(), String::new()),
        };
        let mut message = RawBody { bytes, unread, headers, ..RawBody::default() };

        // The bytes would bypass these steps, so no version may get them.
        let schema = &routed.model.schema;
        let has_steps = schema.has_lookups() || schema.has_extra_fields();
        message.set_form(if has_steps { BodyForm::None } else { form });

        let shadows = routed.model.shadows.iter().map(|shadow| &shadow.version);
        let versions = [&routed.version]
            .into_iter()
            .chain(routed.retry_version().or_else(|| routed.version_for_refusals()))
            .chain(shadows);
        let signature = versions.map(|it| &it.version.signature).find(|it| !may_take_messages(it));
        let signature = signature.unwrap_or(&routed.version.version.signature);

        let mut renamed = Vec::new();
        let adapted = inputs::adapt(request, signature, schema, &mut renamed);
        match outputs::take_requested(request, signature, default_output).and_then(|it| adapted.map(|()| it))
        {
            Ok(outputs) => message.outputs = outputs,
            Err(refusal) if message.unread.is_empty() => message.unread = refusal.to_string(),
            Err(_) => {}
        }

        let input_sources = (!renamed.is_empty()).then(|| serde_json::json!(renamed).to_string().into());
        Some(Self { message, input_sources })
    }
}

/// Converts the response for the caller. A version that takes messages has a `reply`, which only REST can send as it is.
pub(crate) fn finish(
    message: &RawBody,
    signature: &Signature,
    response: &mut ModelInferResponse,
    reply: &mut Option<Box<RawReply>>,
) -> Result<(), InferError> {
    if reply.is_none() {
        // MLServer's responses always have an id, and callers' schemas require it.
        if response.id.is_empty() {
            response.id = uuid::Uuid::new_v4().to_string();
        }
        return convert(response, signature, &message.outputs)
            .map_err(|it| InferError::InvalidArgument(it.to_string()));
    }

    response.parameters.remove(RELAYED);
    if let Some(reply) = reply.take_if(|_| message.form() == BodyForm::GrpcMessage) {
        let corrupt = |_| InferError::Internal("MLServer's reply is no inference response".to_owned());
        *response = ModelInferResponse::decode(reply.bytes).map_err(corrupt)?;
    }
    Ok(())
}

/// Why a version that takes tensors would read a request differently than MLServer. No text has a value of the request.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Refusal {
    #[error("only the content types np, pd, str, dict and datetime are decoded; {KEEP_RUNTIMES}")]
    ContentType,
    #[error("outputs are encoded only with the content type np; {KEEP_RUNTIMES}")]
    OutputContentType,
    #[error("the columns have different lengths")]
    UnevenColumns,
    #[error("the output 'transform' is not computed; {KEEP_RUNTIMES}")]
    Transform,
    #[error("the model has no output '{0}'")]
    UnknownOutput(String),
    #[error(transparent)]
    Columns(InferError),
}

const KEEP_RUNTIMES: &str = "`starling model import-mlserver --keep-runtimes` runs MLServer's own code";

/// The label for MLServer's or Triton's name of a version.
pub fn label_of(version: &str) -> Cow<'_, str> {
    if is_number(version) { format!("{NUMBER_PREFIX}{version}").into() } else { version.into() }
}

/// Whether a number in this request is that of an imported version, and so never an ordinal.
pub(crate) fn uses_imported_numbers(model: &RoutedModel, request: &ModelInferRequest) -> bool {
    model.has_imported_numbers && !is_switched_off(request)
}

/// Like [`version_meant`], for a request to which MLServer's conventions do not apply.
pub(crate) fn imported_label<'a>(model: &RoutedModel, version: &'a str) -> Cow<'a, str> {
    if model.has_imported_numbers { label_of(version) } else { version.into() }
}

/// The version that a caller of this model means. Empty if the route decides.
pub(crate) fn version_meant<'a>(model: &RoutedModel, version: &'a str) -> Cow<'a, str> {
    if model.declared.mlserver_output.is_none() {
        return imported_label(model, version);
    }

    // While MLServer still answers for a version, requests that name it must reach MLServer and its shadow.
    let label = label_of(version);
    let main = model.version(model.schema.ordinal).map(|main| main.version.label.as_str());
    if main.and_then(|main| main.strip_prefix(REMOTE_PREFIX)) == Some(&label) { "".into() } else { label }
}

/// The name of a version in the protocol's responses.
pub(crate) fn version_shown(model: &RoutedModel, version: &RoutedVersion) -> String {
    if model.declared.mlserver_output.is_none() && !model.has_imported_numbers {
        return version.ordinal_text.clone();
    }
    let label = version.version.label.as_str();
    number_in(label).unwrap_or(label).to_owned()
}

/// A spelling of a label or an ordinal that means the same with and without the setting: `+2` for the ordinal 2.
pub fn unambiguous(version: &str) -> String {
    if is_number(version) { format!("+{version}") } else { version.to_owned() }
}
