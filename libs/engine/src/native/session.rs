//! A session of the tree engine. Sessions of one model share its compiled trees.

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use starling_domain::models::DataType;
use starling_domain::{FeatureLevel, Signature};
use starling_trees::InstructionSet;

use super::CategoryCodes;
use super::model::{Input, RunThreads, Scoring, TreeModel, float_column, width};
use super::plan_scoring::PlanScoring;
use crate::LoadError;
use crate::Notes;
use crate::input_lengths::uneven_columns;
use crate::message_tensors;
use crate::onnx::output_kind::OutputKind;
use crate::runs::run_error::RunError;
use crate::runs::run_stop::RunStop;
use crate::sessions::session::RunOutput;
use crate::tensor::check::{CheckedInput, CheckedRequest, InputData};
use crate::tensor::columns_out::OutputColumn;
use crate::tensor::input_rules::InputRules;
use crate::tensor::scores;

/// Feature level from which every node reads plans of format 4.
const FORMAT_4_SINCE: FeatureLevel = FeatureLevel::new(21);

/// Call `fill` first, then `run`.
#[derive(Clone)]
pub(crate) struct TreeSession {
    model: Arc<TreeModel>,
    threads: usize,
    requests: Vec<Arc<CheckedRequest>>,
    /// The optional outputs, such as `decision_function`, that the next run must compute.
    pub scores: Vec<&'static str>,
}

impl TreeSession {
    pub(crate) fn new(model: TreeModel, threads: usize) -> Self {
        Self { model: Arc::new(model), threads, requests: Vec::new(), scores: Vec::new() }
    }

    /// The same model for runs on this many threads.
    pub(crate) fn with_threads(&self, threads: usize) -> Self {
        Self { threads, ..self.clone() }
    }

    /// The engine's name, as users see it in the description of a version.
    pub(crate) fn engine_name(&self) -> String {
        let fastest = || InstructionSet::available().pop().map_or("", InstructionSet::name);
        self.plan().map_or_else(|| format!("trees ({})", fastest()), |plan| plan.note.clone())
    }

    fn plan(&self) -> Option<&PlanScoring> {
        if let Scoring::Plan(plan) = &self.model.scoring { Some(plan) } else { None }
    }

    pub(crate) fn has_own_code(&self) -> bool {
        self.plan().is_some_and(|scoring| scoring.plan.own_code.is_some())
    }

    /// The plan (the fitted model as data) that Python has exported; `None` for other models.
    pub(crate) fn plan_file(&self) -> Option<&[u8]> {
        Some(&self.plan()?.plan_file)
    }

    /// Refuses a plan that nodes of the feature level `lowest` cannot read.
    pub(crate) fn check_level(&self, lowest: FeatureLevel) -> Result<(), LoadError> {
        if lowest < FORMAT_4_SINCE && self.plan().is_some_and(|scoring| scoring.plan_format >= 4) {
            return Err("some nodes run a release that cannot read this compiled file; \
                        upgrade all nodes first, or push the pickle that it was compiled from"
                .to_owned()
                .into());
        }
        Ok(())
    }

    /// The contents of the file for `starling model compile`; `None` for other models.
    pub(crate) fn compiled_file(&self) -> Option<&[u8]> {
        Some(&self.plan()?.file)
    }

    /// The memory that all sessions of the model share.
    pub(crate) fn heap_bytes(&self) -> usize {
        match &self.model.scoring {
            Scoring::Trees(trees) => {
                trees.scorer.heap_bytes()
                    + trees.categories.iter().flatten().map(CategoryCodes::heap_bytes).sum::<usize>()
            }
            Scoring::Plan(plan) => plan.plan.heap_bytes() + plan.file.len(),
        }
    }

    pub(crate) fn notes(&self) -> &Notes {
        match &self.model.scoring {
            Scoring::Trees(trees) => &trees.notes,
            Scoring::Plan(plan) => &plan.notes,
        }
    }

    pub(crate) fn environment(&self) -> Option<&str> {
        self.plan()?.environment.as_deref()
    }

    pub(crate) fn mlflow_form(&self) -> Option<&str> {
        self.plan()?.mlflow_form.as_deref()
    }

    pub(crate) fn runs_on_one_thread(&self) -> bool {
        self.threads <= 1
    }

    pub(crate) fn declared(&self) -> &Signature {
        &self.model.declared
    }

    pub(crate) fn output_kinds(&self) -> &[OutputKind] {
        &self.model.output_kinds
    }

    /// For each output, the JSON list of the classes that its columns represent.
    pub(crate) fn classes(&self) -> Vec<Option<Arc<str>>> {
        match &self.model.scoring {
            Scoring::Trees(trees) => trees.outputs.iter().map(|output| output.classes.clone()).collect(),
            Scoring::Plan(plan) => plan.classes.clone(),
        }
    }

    pub(crate) fn input_rules(&self) -> &InputRules {
        &self.model.input_rules
    }

    pub(crate) fn feature_names(&self) -> &[String] {
        &self.model.feature_names
    }

    pub(crate) fn correction(&self) -> Option<&str> {
        self.model.correction.as_deref()
    }

    /// Returns a valid row if the model may refuse synthetic ones, for example because of unknown categories.
    pub(crate) fn sample(&self) -> Option<CheckedRequest> {
        let input = |index: usize| {
            (self.model.sample.inputs[index].shape.clone(), self.input_of(&self.model.sample, index))
        };
        let inputs = (0..self.model.declared.inputs.len()).map(input);
        (self.plan().is_some() || self.model.has_category_codes()).then(|| request(inputs.collect()))
    }

    pub(crate) fn fill(&mut self, requests: &[Arc<CheckedRequest>]) {
        requests.clone_into(&mut self.requests);
        self.scores = scores::wanted_by_any(&self.model.declared, requests);
    }

    pub(crate) fn fill_with_samples(&mut self, rows: usize) {
        self.requests = vec![Arc::clone(&self.model.sample); rows];
        self.scores.clear();
    }

    pub(crate) fn run(&mut self, stop: &RunStop) -> Result<RunOutput, RunError> {
        let output = self.run_filled(stop);
        self.requests.clear();
        output
    }

    /// Scores a matrix that is given as the raw contents of each column, so that it need not be transposed.
    /// Returns `None` unless the model takes one float matrix with this type and number of columns.
    pub(crate) fn run_columns(
        &self,
        data_type: DataType,
        columns: &[Bytes],
        stop: &RunStop,
    ) -> Option<Result<Vec<OutputColumn>, RunError>> {
        let [matrix] = &self.model.declared.inputs[..] else { return None };
        let bytes = columns.first()?.len();
        let rows = match data_type {
            DataType::Fp32 => bytes / 4,
            DataType::Fp64 => bytes / 8,
            _ => return None,
        };
        let fits = matrix.data_type == data_type
            && columns.len() == width(matrix)
            && columns.iter().all(|column| column.len() == bytes)
            && !self.model.has_category_codes();
        fits.then(|| {
            let columns: Vec<_> = columns.iter().map(|raw| float_column(data_type, raw, 0, 1)).collect();
            self.model.predict_columns(&columns, rows, RunThreads { threads: self.threads, stop })
        })
    }

    fn run_filled(&self, stop: &RunStop) -> Result<RunOutput, RunError> {
        let specs = &self.model.declared.inputs;
        if let Some(reason) = self.requests.iter().find_map(|request| uneven_columns(specs, request)) {
            return Err(RunError::WrongInput(reason.into()));
        }
        // MLflow calls a column optional if it had missing values, although the estimator needs it.
        let is_absent =
            |index: &usize| self.requests.iter().any(|request| request.inputs[*index].is_absent());
        let is_ignored = |index: &usize| self.model.input_rules.ignored.contains(index);
        let mut needed = (0..specs.len()).filter(|index| specs[*index].optional && !is_ignored(index));
        if let Some(index) = needed.find(is_absent) {
            let name = &specs[index].name;
            return Err(RunError::Invalid(
                format!("the model needs input '{name}'; send null if its value is missing").into(),
            ));
        }
        let started = Instant::now();
        let rows_of = |request: &Arc<CheckedRequest>| {
            let given = request.inputs.iter().zip(specs).find(|(input, _)| !input.is_absent());
            given.map_or(0, |(input, spec)| input.elements / width(spec))
        };
        let rows: usize = self.requests.iter().map(rows_of).sum();
        let input = |index: usize| {
            if is_ignored(&index) {
                // Fill an ignored input with zeros. For strings, four zero bytes encode an empty one.

                let data_type = specs[index].data_type;
                let bytes = rows * width(&specs[index]) * data_type.element_bytes().unwrap_or(4);
                Input { data_type, raw: vec![0; bytes].into(), missing: Vec::new() }
            } else {
                self.joined_input(index)
            }
        };
        let inputs: Vec<Input> = (0..specs.len()).map(input).collect();
        let mut columns =
            self.model.predict(&inputs, rows, &self.scores, RunThreads { threads: self.threads, stop })?;
        let further_columns = columns.split_off(self.model.declared.outputs.len());
        let extras = self.scores.iter().map(|name| (*name).to_owned()).zip(further_columns).collect();
        Ok(RunOutput { columns, extras, relayed: None, started, ended: Instant::now() })
    }

    /// Concatenates one input of all requests. Batched requests have the same types, so the first one decides the type.
    fn joined_input(&self, index: usize) -> Input {
        let has_floats = self.requests.first().is_some_and(|first| first.inputs[index].has_floats());
        let data_type = if has_floats { DataType::Fp64 } else { self.model.declared.inputs[index].data_type };
        // A request with a packed column runs alone. Its integers stay exact, because they may be categories.
        if let [alone] = &self.requests[..]
            && let InputData::Packed(packing, raw) = &alone.inputs[index].data
            && let Some(values) = packing.unpack_values(raw)
        {
            return Input { data_type, raw: values.raw.into(), missing: values.missing };
        }
        let raw = match &self.requests[..] {
            [alone] => self.input_of(alone, index),
            several => several
                .iter()
                .map(|request| self.input_of(request, index))
                .collect::<Vec<_>>()
                .concat()
                .into(),
        };
        Input { data_type, raw, missing: Vec::new() }
    }

    fn input_of(&self, request: &CheckedRequest, index: usize) -> Bytes {
        match &request.inputs[index].data {
            InputData::Raw(raw) | InputData::Floats(raw) => raw.clone(),
            InputData::Typed(contents) => {
                message_tensors::encode(self.model.declared.inputs[index].data_type, contents)
                    .unwrap_or_default()
            }
            InputData::Packed(..) | InputData::Absent => Bytes::new(),
        }
    }
}

/// Makes a request from the shape and the raw contents of each input.
pub(super) fn request(inputs: Vec<(Vec<i64>, Bytes)>) -> CheckedRequest {
    let rows = inputs.first().map_or(0, |(shape, _)| shape[0] as usize);
    let input = |(shape, raw): (Vec<i64>, Bytes)| CheckedInput {
        elements: shape.iter().product::<i64>() as usize,
        shape,
        data: InputData::Raw(raw),
    };
    let inputs = inputs.into_iter().map(input).collect();
    CheckedRequest { id: String::new(), inputs, rows, concatenable: true, raw: true, wanted: None }
}
