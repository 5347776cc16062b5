//! Versions that *take messages*: a class of MLServer, or a running MLServer. A message is a caller's whole request of
//! the Open Inference Protocol, as JSON or as protobuf. Such a version gets its bytes, and the caller gets the reply.

use std::path::Path;

use bytes::Bytes;
use prost::Message;
use serde::Deserialize;
use serde_json::Value;
use starling_domain::Signature;
use starling_domain::models::DataType;
use starling_proto::inference::ModelInferResponse;
use starling_tensors::{Scalar, element_count, python_json};

use crate::bundle::options::read_option;
use crate::json_outputs::JSON_OUTPUTS_OPTION;
use crate::outputs::output_map::{OUTPUT_MAP_OPTION, column_of};
use crate::remote::{BodyForm, RawBody, RawReply, RemoteResponse};
use crate::tensor::columns_out::OutputColumn;
use crate::{EngineContext, LoadError, bundle, message_tensors};

/// The key in `starling.json` that names the settings file of a class.
pub const SETTINGS_OPTION: &str = "mlserver_settings";
/// The option as messages name it.
pub const SETTINGS_OPTION_NAME: &str = "mlserverSettings (--mlserver-settings)";
/// MLServer's name for the settings of a model.
pub const SETTINGS_FILE: &str = "model-settings.json";
pub const ONLY_MESSAGES: &str = "MLServer's code gets only whole requests to /infer or ModelInfer, of a model with the setting `mlserver`; it takes no plain JSON, jobs, streams, lookups, ranking, pass-through fields or explanations";

/// A tensor in the protocol's JSON.
#[derive(Deserialize)]
pub struct JsonTensor {
    pub name: String,
    pub datatype: String,
    pub shape: Vec<i64>,
    #[serde(default)]
    data: Value,
}

#[derive(Deserialize)]
pub struct JsonTensors {
    pub inputs: Option<Vec<JsonTensor>>,
    pub outputs: Option<Vec<JsonTensor>>,
}

impl JsonTensor {
    /// `None` if the data does not fit the type and the shape.
    pub fn column(&self) -> Option<OutputColumn> {
        // Flattens nested lists, one level at a time.
        let mut values = vec![&self.data];
        while values.first().is_some_and(|first| first.is_array()) {
            let lists = values.iter().map(|list| list.as_array()).collect::<Option<Vec<_>>>()?;
            values = lists.into_iter().flatten().collect();
        }

        let scalars = values.into_iter().map(Scalar::from_json).collect::<Option<Vec<_>>>()?;
        if element_count(&self.shape) != Some(scalars.len()) {
            return None;
        }
        column_of(DataType::from_name(&self.datatype)?, self.shape.clone(), scalars.into_iter())
    }
}

pub fn is_message(body: &RawBody) -> bool {
    matches!(body.form(), BodyForm::JsonMessage | BodyForm::GrpcMessage)
}

/// Whether the signature is like that of a version that takes messages. Only the loaded version knows for certain.
pub fn may_take_messages(signature: &Signature) -> bool {
    !signature.batchable && signature.inputs.iter().all(|input| input.optional)
}

/// The reply to `message` for its caller, and the reply's outputs for the log and for shadows.
pub fn response_to(message: &RawBody, bytes: Bytes) -> RemoteResponse {
    let outputs =
        if message.form() == BodyForm::GrpcMessage { grpc_outputs(&bytes) } else { json_outputs(&bytes) };
    let underived = if outputs.is_some() { "" } else { "it is no inference response" }.to_owned();
    let reply = RawReply { status: 200, content_type: "application/json".to_owned(), bytes, underived };
    RemoteResponse { reply: Some(Box::new(reply)), ..outputs.unwrap_or_default().into() }
}

fn json_outputs(reply: &[u8]) -> Option<Vec<(String, OutputColumn)>> {
    let output = |tensor: JsonTensor| {
        let column = tensor.column().or_else(|| one_text(&tensor.data.to_string()))?;
        Some((tensor.name, column))
    };
    python_json::from_slice::<JsonTensors>(reply).ok()?.outputs?.into_iter().map(output).collect()
}

fn grpc_outputs(reply: &Bytes) -> Option<Vec<(String, OutputColumn)>> {
    let response = ModelInferResponse::decode(reply.clone()).ok()?;
    let output = |(index, name): (usize, &String)| {
        let tensor = message_tensors::output(&response, index);
        let column = match tensor.data_type().zip(tensor.raw) {
            Some((data_type, raw)) => OutputColumn::from_raw(data_type, tensor.shape.to_vec(), raw),
            None => {
                let contents = (&response.outputs[index].contents, response.raw_output_contents.get(index));
                one_text(&Value::from(format!("{contents:?}")).to_string())?
            }
        };
        Some((name.clone(), column))
    };
    response.outputs.iter().map(|output| &output.name).enumerate().map(output).collect()
}

/// MLServer does not check outputs. One that does not fit its type and shape is kept as a JSON text.
fn one_text(json: &str) -> Option<OutputColumn> {
    column_of(DataType::Bytes, vec![1], std::iter::once(Scalar::Text(json)))
}

/// The settings file of the folder's class; `None` if the version is no class. Blocking.
pub(crate) fn settings_file(folder: &Path) -> Option<String> {
    read_option(folder, SETTINGS_OPTION).map(|name| name.as_str().unwrap_or_default().to_owned())
}

/// Refuses a new class that lacks its settings, or has options that it would not follow. Blocking.
pub(crate) fn check_new_class(runtime: &EngineContext, folder: &Path) -> Result<(), LoadError> {
    let (Some(name), None) = (settings_file(folder), runtime.registered()) else { return Ok(()) };
    let refuse = |problem: &str| Err(format!("{SETTINGS_OPTION_NAME}: {problem}").into());

    let is_inside = Path::new(&name).is_relative() && !name.split('/').any(|part| part == "..");
    if !is_inside || !folder.join(&name).is_file() {
        return refuse(&format!(
            "the model has no file '{name}'. If a release has inherited the option, --default-settings leaves it out"
        ));
    }

    let options = [OUTPUT_MAP_OPTION, JSON_OUTPUTS_OPTION, bundle::STEPS_OPTION, "columns"];
    if options.iter().any(|key| read_option(folder, key).is_some()) {
        return refuse("a class takes no `outputs`, `jsonOutputs`, `steps` or `columns`");
    }
    Ok(())
}
