//! Loads a model from a file or folder, and scores rows with it in this process.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use starling_connectors::remotes::through_node::RemoteAccess;
use starling_domain::Signature;
use starling_domain::models::NamedMatrix;
use starling_domain::rollouts::first_difference;
use starling_engine::bundle::{self, ModelKind};
use starling_engine::devices::Device;
use starling_engine::explanations::{Background, Explainer, FactorOptions};
use starling_engine::outputs::output_classes::for_output;
use starling_engine::sessions::local_model::{LATE_CALL, LocalModel, OutputColumn, TableInput};
use starling_engine::tensor::input_rules::{InputRules, parameter_of};
use starling_engine::tensor::written_parameters;
use starling_engine::{EngineContext, EngineOptions, InferError, named_columns};
use starling_inference_log::tables::parameters::WithParameters;
use starling_jobs::{CallOptions, response_classes};
use starling_monitoring::inference_log::names::NameSet;
use starling_proto::admin::AnswerFactors;
use starling_proto::inference::{InferParameter, ModelInferRequest, ModelInferResponse};
use starling_reason::Reason;
use starling_rows::RowsError;
use starling_rows::model::{ColumnSpec, Element, MatrixColumns, RowModel, RunFailure, Tensor};
use starling_serving::explanations::to_wire;
use starling_tensors::missing::MISSING_TEXT;
use starling_tensors::missing::Substitute;
use tempfile::TempDir;

use super::{remote_calls, table_request};
use crate::ScoringError;

pub struct ModelFile {
    /// The name that error messages use.
    pub name: String,
    pub path: PathBuf,
    /// The temporary folder that holds the file, if it was downloaded.
    pub folder: Option<TempDir>,
    /// Whether the model may run here if it contains code.
    pub may_be_code: bool,
    /// Maximum number of rows in one call, instead of the version's setting.
    pub max_batch: Option<u32>,
    /// The version's own `maxRunTime`. 0: calls have no limit.
    pub max_run_time_millis: u64,
    /// How to reach a remote version's service. If `None`, a remote version is refused.
    pub remote: Option<RemoteAccess>,
}

impl ModelFile {
    pub fn at(path: &Path) -> Self {
        Self {
            name: path.display().to_string(),
            path: path.to_owned(),
            folder: None,
            may_be_code: true,
            max_batch: None,
            max_run_time_millis: 0,
            remote: None,
        }
    }
}

/// The logged parameters that a model takes, as its request had them.
pub(crate) fn replayed_parameters(
    rules: &InputRules,
    logged: serde_json::Map<String, serde_json::Value>,
) -> HashMap<String, InferParameter> {
    let taken =
        logged.into_iter().filter(|(name, _)| rules.takes_parameter(written_parameters::subject(name)));
    let mut parameters = taken.map(|(name, value)| (name, parameter_of(value))).collect();
    written_parameters::restore(&mut parameters);
    parameters
}

/// Finds a name that the inference log drops or hashes, and that may be a parameter of the model.
pub(crate) fn hidden_parameter<'a>(
    rules: &'a InputRules,
    signature: &Signature,
    hidden: &'a [String],
) -> Option<&'a String> {
    let hidden_names = NameSet::new(hidden);
    let declared = rules.parameters.iter().find(|name| hidden_names.has(name));
    if declared.is_some() || !rules.takes_any_parameter {
        return declared;
    }
    let specs = signature.inputs.iter().chain(&signature.outputs);
    let tensors = NameSet::new(&specs.map(|spec| spec.name.clone()).collect::<Vec<_>>());
    hidden.iter().find(|name| !tensors.has(name) && rules.takes_parameter(name))
}

pub struct LocalScorer {
    /// The file or folder from which the model was opened.
    path: PathBuf,
    model: LocalModel,
    inputs: Vec<ColumnSpec>,
    /// Set if `inputs` has this matrix as separate columns and the signature has it as one tensor, or the reverse.
    other_form: Option<NamedMatrix>,
    outputs: Vec<ColumnSpec>,
    /// The request parameters of all rows of a table.
    parameters: HashMap<String, InferParameter>,
    /// Caches the class list that the model returned last: its JSON text, and the names parsed from it.
    classes: Mutex<(Arc<str>, Arc<[String]>)>,
    /// Temporary folder for a model from the cluster or from a bundle.
    _unpacked: Option<TempDir>,
}

impl LocalScorer {
    /// Fails if the model has returned a field for which the output has no column.
    pub fn require_all_fields(&self) -> Result<(), RowsError> {
        let Some(notice) = self.model().left_out_notice() else { return Ok(()) };
        let description = "the model has returned a field that its sample did not produce, so the table has no column for it; add a row to the sample that does, or choose the columns with `outputs`";
        Err(RowsError::Unusable(Reason::quoting(description, notice)))
    }

    pub async fn open(file: ModelFile, options: EngineOptions, threads: usize) -> Result<Self, ScoringError> {
        let opened = tokio::task::spawn_blocking(move || open(file, options, threads)).await;
        opened.map_err(|error| ScoringError::Setup(format!("the model cannot be loaded: {error}")))?
    }

    /// Makes this model accept the inputs of `other`, if one of them takes all features as one tensor (a matrix) and
    /// the other as separate named inputs.
    pub fn in_form_of(mut self, other: &Self) -> Self {
        let left = self.signature();
        let right = other.signature();
        let Some(matrix) = left.matrix.as_ref().or(right.matrix.as_ref()) else { return self };
        let has_matrix = |model: &Self| model.inputs.iter().any(|input| matrix.is(&input.name, &input.shape));
        let has_columns = |model: &Self| model.inputs.iter().any(|input| matrix.has_column(&input.name));
        let is_other_form =
            (has_matrix(&self) && has_columns(other)) || (has_columns(&self) && has_matrix(other));
        if is_other_form && first_difference(left, right).is_none() {
            self.other_form = Some(matrix.clone());
            self.inputs.clone_from(&other.inputs);
        }
        self
    }

    /// Sets the request parameters for all rows, and adds the optional score outputs that `options` asks for. Fails if
    /// the model lacks one of them.
    pub fn with_call_options(mut self, options: &CallOptions) -> Result<Self, String> {
        let rules = self.model.input_rules();
        if let Some(name) = options.params.keys().find(|name| !rules.takes_parameter(name)) {
            let known =
                if rules.parameters.is_empty() { "none".to_owned() } else { rules.parameters.join(", ") };
            return Err(format!("the model has no parameter '{name}'; it declares {known}"));
        }
        for name in &options.scores {
            if self.outputs.iter().all(|output| output.name != *name) {
                rules.score(name).map_err(|error| error.to_string())?;
                self.outputs
                    .extend(rules.scores.get(name).map(|shape| ColumnSpec::new(name, Element::Fp64, shape)));
            }
        }
        self.parameters = options.request_parameters();
        Ok(self)
    }

    /// Wraps the model so that each row of the inference log runs with the parameters of its original request.
    pub fn for_replay(self: Arc<Self>) -> Arc<dyn RowModel> {
        if !self.model.input_rules().takes_parameters() {
            return self;
        }
        let scorer = Arc::clone(&self);
        let declared = self.model.input_rules().parameters.clone();
        let run = move |inputs: Vec<Tensor>, logged: serde_json::Map<String, serde_json::Value>| {
            scorer.run_request(inputs, replayed_parameters(scorer.model.input_rules(), logged))
        };
        Arc::new(WithParameters::new(self, declared, Box::new(run)))
    }

    /// Refuses a replay if one of the names that the inference log drops or hashes may be a parameter of the
    /// model.
    pub fn require_logged_parameters(&self, hidden: &[String]) -> Result<(), String> {
        let found = hidden_parameter(self.model.input_rules(), self.signature(), hidden);
        found.map_or(Ok(()), |name| {
            Err(format!("it takes the parameter '{name}', which `capture` drops or hashes; run the version as a shadow instead"))
        })
    }

    fn run_request(
        &self,
        inputs: Vec<Tensor>,
        parameters: HashMap<String, InferParameter>,
    ) -> Result<Vec<Tensor>, RunFailure> {
        let mut request = ModelInferRequest { parameters, ..table_request::request(inputs) };
        let adapted = named_columns::adapt(&mut request, self.signature(), self.other_form.iter());
        self.tensors(adapted.and_then(|()| self.model.infer_converted_rows(request)))
    }

    /// Warns if rows are not batched, and explains how to change that.
    pub fn check_batching(&self, warn: impl FnOnce(&str)) {
        match self.model.undeclared() {
            Some(reason) => warn(&format!(
                "each row runs alone, because {reason}. If a prediction never depends on the other rows or on their order, --max-batch 1024 turns batching on"
            )),
            None if self.takes_many_rows() || self.rows_max() == 1 => {}
            None => warn(
                "each row runs alone: the model takes one row at a time, or batching may change its predictions",
            ),
        }
    }

    /// Returns the inputs of a row with synthetic values. `None` if an input is too large for that.
    pub fn synthetic_row(&self) -> Option<Vec<Tensor>> {
        let tensor = |TableInput { name, shape, raw }: TableInput| {
            let element = self.inputs.iter().find(|input| input.name == name)?.element;
            Some(Tensor { name, element, shape, raw, classes: None, is_json: false })
        };
        self.model.synthetic_row()?.into_iter().map(tensor).collect()
    }

    /// Returns the responses that a node would give.
    pub fn infer_all(&self, requests: Vec<ModelInferRequest>) -> Vec<Result<ModelInferResponse, RunFailure>> {
        self.model.infer_all(requests).into_iter().map(|answer| answer.map_err(failure)).collect()
    }

    /// Runs a request, and returns whether it is invalid or declined on purpose. Neither is an error of the model.
    pub fn declines(&self, inputs: Vec<Tensor>) -> bool {
        let request =
            ModelInferRequest { parameters: self.parameters.clone(), ..table_request::request(inputs) };
        matches!(self.model.infer_all(vec![request]).pop(), Some(Err(InferError::InvalidArgument(_))))
    }

    fn tensors(&self, answers: Result<Vec<OutputColumn>, InferError>) -> Result<Vec<Tensor>, RunFailure> {
        let answers = answers.map_err(failure)?;
        let answers = self.outputs.iter().zip(answers).map(|(output, answer)| Tensor {
            name: output.name.clone(),
            element: answer.data_type,
            shape: answer.shape,
            raw: answer.raw,
            classes: answer.classes.map(|classes| self.class_names(&classes)),
            is_json: answer.is_json,
        });
        Ok(answers.collect())
    }

    /// Nearly all responses of a model have the same classes, so the text is read only when it differs.
    fn class_names(&self, classes: &Arc<str>) -> Arc<[String]> {
        let mut known = self.classes.lock();
        let (json, names) = &mut *known;
        if *json != *classes {
            *names = table_request::class_names(classes);
            *json = Arc::clone(classes);
        }
        Arc::clone(names)
    }

    /// Prepares explanations that compare predictions with these rows. Blocking.
    pub fn explainer(
        &self,
        background: ModelInferRequest,
        options: &FactorOptions,
    ) -> Result<Explainer, ScoringError> {
        let signature = self.model.signature();
        let background = Background::from_request(signature, self.model.input_rules(), background)?;
        Ok(Explainer::open(
            self.model.runtime(),
            &self.path,
            signature,
            self.model.classes(),
            background,
            options,
        )?)
    }

    /// Returns at most `top` SHAP values (factors) for each row.
    pub fn explain(
        &self,
        explainer: &Explainer,
        inputs: Vec<Tensor>,
        top: usize,
    ) -> Result<AnswerFactors, RunFailure> {
        let request =
            ModelInferRequest { parameters: self.parameters.clone(), ..table_request::request(inputs) };
        let seed = 0;
        let factors = self.model.explain_request(explainer, request, seed).map_err(failure)?;
        let no_background_digest = "";
        Ok(to_wire(self.model.signature(), explainer, no_background_digest, factors, top))
    }

    /// Whether the tensor needs no conversion. It needs one if integers or booleans were read as FP64 because of
    /// missing values, or if it has `MISSING_TEXT` markers and this model does not accept missing values (gaps).
    fn needs_no_conversion(&self, tensor: &Tensor) -> bool {
        let has_its_type = |input: &ColumnSpec| input.name == tensor.name && input.element == tensor.element;
        let is_marked = || tensor.raw.windows(MISSING_TEXT.len()).any(|bytes| bytes == MISSING_TEXT);
        self.inputs.iter().any(has_its_type)
            && (self.model.takes_gaps() || tensor.element != Element::Bytes || !is_marked())
    }

    pub fn signature(&self) -> &Signature {
        self.model.signature()
    }

    pub fn model(&self) -> &LocalModel {
        &self.model
    }

    /// Ends the current runs and lets no other begin.
    pub fn stop(&self) {
        self.model.stop();
    }
}

fn table_input(Tensor { name, shape, raw, .. }: Tensor) -> TableInput {
    TableInput { name, shape, raw }
}

fn failure(error: InferError) -> RunFailure {
    match error {
        InferError::RefusedByModel(reason) if reason.starts_with(LATE_CALL) => RunFailure::Late(reason),
        InferError::InvalidArgument(reason) | InferError::RefusedByModel(reason) => RunFailure::Rows(reason),
        other => RunFailure::Model(other.to_string()),
    }
}

fn open(
    file: ModelFile,
    runtime_options: EngineOptions,
    threads: usize,
) -> Result<LocalScorer, ScoringError> {
    let ModelFile {
        name,
        path: file,
        folder: downloaded,
        may_be_code,
        max_batch,
        max_run_time_millis,
        remote,
    } = file;
    if !file.exists() {
        return Err(ScoringError::Setup(format!("{name}: there is no such file")));
    }

    let invalid = |reason: String| ScoringError::Setup(format!("{name}: {reason}"));
    let runtime = EngineContext::find_and_load().map_err(ScoringError::setup)?;
    let device = runtime_options.devices.first().copied().unwrap_or(Device::Cpu);

    let (path, unpacked) =
        if file.is_file() && bundle::is_bundle(&file).map_err(|error| invalid(error.to_string()))? {
            let folder = tempfile::tempdir().map_err(|error| invalid(error.to_string()))?;
            let model = folder.path().join("model");
            std::fs::create_dir(&model).map_err(|error| invalid(error.to_string()))?;
            bundle::unpack(&file, &model).map_err(|error| invalid(error.to_string()))?;
            (model, Some(folder))
        } else {
            (file, downloaded)
        };

    let kind = ModelKind::running(&path, runtime_options.registered.as_deref())
        .map_err(|error| invalid(error.to_string()))?;
    if kind.needs_python() && !may_be_code {
        return Err(ScoringError::Setup(format!(
            "{name} is a Python model: its code would run here, with all your rights. --trust-code \
             allows that"
        )));
    }

    // ONNX Runtime need not know the device of a Python model.
    let devices = if matches!(kind, ModelKind::Python) { vec![Device::Cpu] } else { runtime_options.devices };
    let configured = runtime.with_options(EngineOptions { devices, ..runtime_options });
    let runtime = configured.map_err(ScoringError::setup)?;
    let runtime = match remote {
        Some(access) if kind == ModelKind::Remote => remote_calls::prepare(runtime, access, &path)?,
        _ => runtime,
    };
    let mut model = LocalModel::open_with_max_batch(&runtime, &path, device, threads, max_batch)
        .map_err(|error| invalid(error.to_string()))?;
    if max_run_time_millis > 0 {
        model
            .limit_calls(Duration::from_millis(max_run_time_millis))
            .map_err(|error| invalid(error.to_string()))?;
    }
    let signature = model.signature();

    let native = signature.native();
    let input = |declared| with_input_rules(declared, &model, &native);
    let inputs = table_request::input_columns(signature).into_iter().map(input).collect();
    let outputs = signature.outputs.iter().map(table_request::column).collect();
    let classes = Mutex::new((Arc::from(""), Arc::from([])));
    Ok(LocalScorer {
        path,
        inputs,
        other_form: None,
        outputs,
        parameters: HashMap::new(),
        classes,
        model,
        _unpacked: unpacked,
    })
}

/// The rules refer to inputs by their index in the `native` signature.
fn with_input_rules(declared: ColumnSpec, model: &LocalModel, native: &Signature) -> ColumnSpec {
    let is_this_input = |index: &usize| native.inputs.get(*index).is_some_and(|it| it.name == declared.name);
    let known = model.input_rules().categories.iter().find(|(index, _)| is_this_input(index));
    let absent_as = model.input_rules().absent_as.get(&declared.name).cloned();
    ColumnSpec {
        optional: declared.optional && matches!(absent_as, None | Some(Substitute::Default { .. })),
        absent_as,
        takes_gaps: model.takes_gaps(),
        is_ignored: model.input_rules().ignored.iter().any(is_this_input),
        categories: known.map(|(_, it)| Arc::clone(it)),
        ..declared
    }
}

impl RowModel for LocalScorer {
    fn inputs(&self) -> &[ColumnSpec] {
        &self.inputs
    }

    fn outputs(&self) -> &[ColumnSpec] {
        &self.outputs
    }

    fn takes_many_rows(&self) -> bool {
        self.model.takes_many_rows()
    }

    fn rows_max(&self) -> usize {
        self.model.rows_max()
    }

    fn keeps_lists(&self) -> bool {
        self.model.keeps_lists()
    }

    fn matrix_columns(&self, output: &str) -> Option<MatrixColumns> {
        let matrix =
            for_output(self.model.classes(), output).filter(|it| it.pick.is_none() && it.width > 0)?;
        let classes = response_classes(matrix).map(Arc::from);
        Some(MatrixColumns { width: matrix.width, classes })
    }

    fn run_bytes(&self) -> usize {
        self.model.run_bytes()
    }

    fn has_costly_runs(&self) -> bool {
        self.model.has_costly_runs()
    }

    fn run(&self, inputs: Vec<Tensor>) -> Result<Vec<Tensor>, RunFailure> {
        let is_plain = self.other_form.is_none() && self.parameters.is_empty();
        if is_plain && inputs.iter().all(|tensor| self.needs_no_conversion(tensor)) {
            self.tensors(self.model.infer_rows(inputs.into_iter().map(table_input).collect()))
        } else {
            self.run_request(inputs, self.parameters.clone())
        }
    }

    fn run_columns(&self, element: Element, columns: &[Bytes]) -> Option<Result<Vec<Tensor>, RunFailure>> {
        if self.other_form.is_some() {
            return None;
        }
        let answers = self.model.infer_columns(element, columns)?;
        Some(self.tensors(answers))
    }
}
