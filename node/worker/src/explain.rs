//! `starling explain-work`: a process that a node starts to explain logged predictions. It loads the version
//! by itself.
//! The node passes the rows and the background data as files, and reads the SHAP values (factors) from a file.

use std::error::Error;
use std::path::Path;
use std::sync::Arc;

use prost::Message;
use starling_engine::devices::Device;
use starling_engine::explanations::{Background, Explainer, adapt_missing_values};
use starling_engine::process::preload;
use starling_engine::process::thread_priority::Priority;
use starling_engine::sessions::local_model::LocalModel;
use starling_engine::{EngineContext, EngineOptions};
use starling_inference_log::tables::cases::first_parameters;
use starling_inference_log::tables::parameters::with_declared_names;
use starling_monitoring::explanations::worker_protocol::{
    BACKGROUND, ExplainReply, ExplainTask, FACTORS, REQUEST,
};
use starling_proto::inference::ModelInferRequest;
use starling_serving::explanations::to_wire;

use super::{emit, read_request};
use crate::ScoringError;
use crate::scoring::local_scorer::{hidden_parameter, replayed_parameters};
use crate::scoring::remote_calls;

/// Reads a task, carries it out and reports the result.
pub fn run() -> Result<(), ScoringError> {
    crate::prepare_locale().map_err(ScoringError::setup)?;
    let task: ExplainTask = read_request(|_| Priority::Background)?;
    emit(&match execute(task) {
        Ok(()) => ExplainReply::Explained,
        Err(reason) => ExplainReply::Failed(reason.to_string()),
    });
    Ok(())
}

fn execute(task: ExplainTask) -> Result<(), Box<dyn Error>> {
    for library in &task.preload_libraries {
        preload::load_globally(library)?;
    }
    let runtime = EngineContext::find_and_load()?;
    let ExplainTask { custom_op_libraries, python, signature, .. } = task;
    let registered = Some(Arc::new(signature));
    let runtime_options =
        EngineOptions { custom_op_libraries, python, registered, ..EngineOptions::default() };
    let runtime = runtime.with_options(runtime_options)?;
    let runtime = match task.remote {
        Some(access) => remote_calls::prepare(runtime, access, &task.model)?,
        None => runtime,
    };
    let model = LocalModel::open(&runtime, &task.model, Device::Cpu, 1)?;
    let signature = model.signature();
    let background =
        Background::from_request(signature, model.input_rules(), read(&task.folder.join(BACKGROUND))?)?;
    let explainer =
        Explainer::open(model.runtime(), &task.model, signature, model.classes(), background, &task.options)?;

    let rules = model.input_rules();
    let mut rows = adapt_missing_values(read(&task.folder.join(REQUEST))?, signature, rules);
    if let Some(file) = &task.parameters_from
        && rules.takes_parameters()
    {
        if let Some(name) = hidden_parameter(rules, signature, &task.redacted) {
            return Err(format!(
                "the model takes the parameter '{name}', which `capture` drops or hashes; request `factors` with the prediction"
            )
            .into());
        }
        let logged = with_declared_names(first_parameters(file)?, &rules.parameters);
        rows.parameters = replayed_parameters(rules, logged);
    }

    let factors = model.explain_request(&explainer, rows, task.seed)?;
    let factors = to_wire(signature, &explainer, "", factors, task.top);
    Ok(std::fs::write(task.folder.join(FACTORS), factors.encode_to_vec())?)
}

fn read(path: &Path) -> Result<ModelInferRequest, Box<dyn Error>> {
    let content = std::fs::read(path)?;
    Ok(ModelInferRequest::decode(&*content)?)
}
