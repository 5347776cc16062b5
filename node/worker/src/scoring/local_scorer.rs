//! Loads the model that scores: a file on this machine, or a version from the cluster.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use starling_domain::models::{DataType, NamedMatrix, TensorSpec as DeclaredTensor};
use starling_domain::rollouts::first_difference;
use starling_engine::bundle::{self, ModelKind};
use starling_engine::devices::Device;
use starling_engine::factors::{Background, Explainer, FactorOptions};
use starling_engine::local_model::{LocalModel, OutputColumn, TableInput};
use starling_engine::{InferError, OnnxRuntime, OrtOptions, named_columns};
use starling_proto::admin::AnswerFactors;
use starling_proto::admin::pull_version_response::Header;
use starling_proto::inference::{ModelInferRequest, ModelInferResponse};
use starling_rows::model::{ColumnSpec, Element, RowModel, RunFailure, Tensor};
use starling_serving::explaining::to_wire;
use starling_tensors::missing::MISSING_TEXT;
use tempfile::TempDir;
use BIN::cli::{CliError, output, pull};

use super::table_request;

/// Name of the file in the folder made by [`pulled_to_folder`].
const PULLED: &str = "pulled";

/// Says how to get a model that is no file from the cluster.
pub struct ClusterModelOptions<'a> {
    pub server: &'a str,
    /// Label or ordinal; empty for the version with the most traffic.
    pub version: &'a str,
    /// Whether the model may run here if it is code.
    pub trusts_code: bool,
    /// Most rows in one call, in the place of the version's setting. It also applies to a file.
    pub max_batch: Option<u32>,
}

impl ClusterModelOptions<'_> {
    /// For models that are files.
    pub const NONE: Self = Self { server: "", version: "", trusts_code: false, max_batch: None };
}

pub struct ScoredBy {
    runtime: OnnxRuntime,
    /// The file or folder from which the model was opened.
    path: PathBuf,
    model: LocalModel,
    inputs: Vec<ColumnSpec>,
    /// Set if `inputs` has another form of this matrix than the model's signature has.
    other_form: Option<NamedMatrix>,
    outputs: Vec<ColumnSpec>,
    /// Classes of the newest probabilities: the JSON text of the model, and its names.
    classes: Mutex<(Arc<str>, Arc<[String]>)>,
    /// Temporary folder for a model from the cluster or from a bundle.
    _unpacked: Option<TempDir>,
}

impl ScoredBy {
    /// Opens `model` as a file if it looks like one. Otherwise downloads it from the cluster.
    pub async fn open(
        model: &str,
        of_cluster: ClusterModelOptions<'_>,
        runtime_options: OrtOptions,
        threads: usize,
    ) -> Result<Self, CliError> {
        let path = Path::new(model);
        let is_file =
            path.exists() || model.contains('/') || path.extension().is_some_and(|ending| ending == "onnx");
        if !is_file {
            return Self::downloaded(model, of_cluster, runtime_options, threads).await;
        }
        if !path.exists() {
            return Err(CliError::Local(format!("{model}: there is no such file")));
        }
        let (model, file) = (model.to_owned(), path.to_owned());
        let max_batch = of_cluster.max_batch;
        let open = move || open(&model, &file, None, true, runtime_options, threads, max_batch);
        let opened = tokio::task::spawn_blocking(open).await;
        opened.map_err(|error| CliError::Local(format!("the model cannot be loaded: {error}")))?
    }

    /// Downloads a version of the cluster, also if a file here is called like the model.
    pub(super) async fn downloaded(
        model: &str,
        of_cluster: ClusterModelOptions<'_>,
        mut runtime_options: OrtOptions,
        threads: usize,
    ) -> Result<Self, CliError> {
        let ClusterModelOptions { server, version, trusts_code, max_batch } = of_cluster;
        let (pulled, header) = pulled_to_folder(server, model, version).await?;
        // An older node does not send the signature.
        runtime_options.registered = serde_json::from_str(&header.signature_json).ok().map(Arc::new);
        if let Some(python) = &mut runtime_options.python {
            python.max_memory_bytes = Some(header.max_memory_bytes).filter(|bytes| *bytes > 0);
            python.declared_rows = Some(header.declared_rows).filter(|rows| *rows > 0);
        }
        let (model, file) = (model.to_owned(), pulled.path().join(PULLED));
        let open =
            move || open(&model, &file, Some(pulled), trusts_code, runtime_options, threads, max_batch);
        let opened = tokio::task::spawn_blocking(open).await;
        opened.map_err(|error| CliError::Local(format!("the model cannot be loaded: {error}")))?
    }

    /// Lets the model take the rows of `other`, if one takes a matrix and the other its named columns.
    pub(super) fn in_form_of(mut self, other: &Self) -> Self {
        let (left, right) = (self.signature(), other.signature());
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

    /// Tells the user if rows are not batched, and how to change that.
    pub(super) fn remark_on_batching(&self) {
        match self.model.undeclared() {
            Some(reason) => output::remark(&format!(
                "each row runs alone, because {reason}. If a prediction never depends on the other rows or on their order, --max-batch 1024 turns batching on"
            )),
            None if self.takes_many_rows() || self.rows_max() == 1 => {}
            None => output::remark("each row runs alone: the model takes no more, or may answer otherwise"),
        }
    }

    /// Returns the inputs of a row with made-up values. `None` if an input is too large for that.
    pub(super) fn synthetic_row(&self) -> Option<Vec<Tensor>> {
        let tensor = |TableInput { name, shape, raw }: TableInput| {
            let element = self.inputs.iter().find(|input| input.name == name)?.element;
            Some(Tensor { name, element, shape, raw, classes: None })
        };
        self.model.synthetic_row()?.into_iter().map(tensor).collect()
    }

    /// Returns the answers that a node would give.
    pub(super) fn infer_all(
        &self,
        requests: Vec<ModelInferRequest>,
    ) -> Vec<Result<ModelInferResponse, RunFailure>> {
        self.model.infer_all(requests).into_iter().map(|answer| answer.map_err(failure)).collect()
    }

    fn tensors(&self, answers: Result<Vec<OutputColumn>, InferError>) -> Result<Vec<Tensor>, RunFailure> {
        let answers = answers.map_err(failure)?;
        let answers = self.outputs.iter().zip(answers).map(|(output, answer)| Tensor {
            name: output.name.clone(),
            element: Element::from_name(answer.data_type.name()).unwrap_or(output.element),
            shape: answer.shape,
            raw: answer.raw,
            classes: answer.classes.map(|classes| self.class_names(&classes)),
        });
        Ok(answers.collect())
    }

    /// Nearly all answers of a model have the same classes, so the text is read only when it differs.
    fn class_names(&self, classes: &Arc<str>) -> Arc<[String]> {
        let mut known = self.classes.lock();
        if known.0 != *classes {
            *known = (Arc::clone(classes), table_request::class_names(classes));
        }
        Arc::clone(&known.1)
    }

    /// Prepares explanations that compare answers with these rows. The inputs in `floats` are FP64 whatever the
    /// signature says, as integers with missing values are. Blocking.
    pub(super) fn explainer(
        &self,
        background: Vec<TableInput>,
        floats: &[String],
        options: &FactorOptions,
    ) -> Result<Explainer, CliError> {
        let (signature, mut given) = (self.model.signature(), self.model.signature().clone());
        for input in given.inputs.iter_mut().filter(|input| floats.contains(&input.name)) {
            input.data_type = DataType::Fp64;
        }
        let background = Background::new(&given, background);
        let opened = background.and_then(|background| {
            Explainer::open(&self.runtime, &self.path, signature, background, options)
        });
        opened.map_err(|error| CliError::No(format!("the answers cannot be explained: {error}")))
    }

    /// Names at most `top` factors of each row.
    pub(super) fn explain(
        &self,
        explainer: &Explainer,
        inputs: Vec<Tensor>,
        top: usize,
    ) -> Result<AnswerFactors, RunFailure> {
        let factors =
            self.model.explain_request(explainer, table_request::request(inputs), 0).map_err(failure)?;
        Ok(to_wire(self.model.signature(), explainer, "", factors, top))
    }

    /// False for integers or booleans that came as FP64 because of their gaps, and for missing texts that were marked
    /// for another model which gets the same rows.
    fn takes_as_it_is(&self, tensor: &Tensor) -> bool {
        let has_its_type = |input: &ColumnSpec| input.name == tensor.name && input.element == tensor.element;
        let is_marked = || tensor.raw.windows(MISSING_TEXT.len()).any(|bytes| bytes == MISSING_TEXT);
        self.inputs.iter().any(has_its_type)
            && (self.model.takes_gaps() || tensor.element != Element::Bytes || !is_marked())
    }

    pub(super) fn signature(&self) -> &starling_domain::Signature {
        self.model.signature()
    }

    /// Ends the current runs and lets no other begin.
    pub(super) fn stop(&self) {
        self.model.stop();
    }
}

pub(super) fn table_input(Tensor { name, shape, raw, .. }: Tensor) -> TableInput {
    TableInput { name, shape, raw }
}

fn failure(error: InferError) -> RunFailure {
    match error {
        InferError::InvalidArgument(reason) | InferError::RefusedByModel(reason) => RunFailure::Rows(reason),
        other => RunFailure::Model(other.to_string()),
    }
}

/// Returns the folder with the file, and the version's settings for a Python model. The file exists until the
/// folder is dropped.
async fn pulled_to_folder(server: &str, model: &str, version: &str) -> Result<(TempDir, Header), CliError> {
    let wrong = |error: std::io::Error| CliError::Local(format!("no room for the model: {error}"));
    let folder = tempfile::tempdir().map_err(wrong)?;
    let mut file = std::fs::File::create(folder.path().join(PULLED)).map_err(wrong)?;
    let header = pull::download(server, model, version, &mut file).await?;
    output::remark(&format!("{model} {} of the cluster", header.label));
    Ok((folder, header))
}

fn open(
    name: &str,
    file: &Path,
    pulled: Option<TempDir>,
    may_be_code: bool,
    runtime_options: OrtOptions,
    threads: usize,
    max_batch: Option<u32>,
) -> Result<ScoredBy, CliError> {
    file.metadata().map_err(|error| CliError::Local(format!("{name} cannot be read: {error}")))?;
    let wrong = |reason: String| CliError::Local(format!("{name}: {reason}"));
    let runtime = OnnxRuntime::find_and_load().map_err(|error| CliError::Local(error.to_string()))?;
    let device = runtime_options.devices.first().copied().unwrap_or(Device::Cpu);
    let (path, unpacked) =
        match file.is_file() && bundle::is_bundle(file).map_err(|error| wrong(error.to_string()))? {
            false => (file.to_owned(), pulled),
            true => {
                let folder = tempfile::tempdir().map_err(|error| wrong(error.to_string()))?;
                let model = folder.path().join("model");
                std::fs::create_dir(&model).map_err(|error| wrong(error.to_string()))?;
                bundle::unpack(file, &model).map_err(|error| wrong(error.to_string()))?;
                (model, Some(folder))
            }
        };
    let kind = ModelKind::running(&path, runtime_options.registered.as_deref(), true)
        .map_err(|error| wrong(error.to_string()))?;
    if matches!(kind, ModelKind::Python) && !may_be_code {
        return Err(CliError::Local(format!(
            "{name} is a Python model: its code would run here, with all your rights. --trust-code lets it"
        )));
    }
    // ONNX Runtime need not know the device of a Python model.
    let devices = if matches!(kind, ModelKind::Python) { vec![Device::Cpu] } else { runtime_options.devices };
    let configured = runtime.with_options(OrtOptions { devices, ..runtime_options });
    let runtime = configured.map_err(|error| CliError::Local(error.to_string()))?;
    let model = LocalModel::open_with_max_batch(&runtime, &path, device, threads, max_batch)
        .map_err(|error| wrong(error.to_string()))?;
    let signature = model.signature();
    let spec = |declared: &DeclaredTensor| {
        let DeclaredTensor { name, data_type, shape, optional } = declared;
        table_request::spec(name, data_type.name(), shape, *optional).map_err(wrong)
    };
    let input = |declared| Ok(ColumnSpec { takes_gaps: model.takes_gaps(), ..spec(declared)? });
    let inputs = signature.inputs.iter().map(input).collect::<Result<_, CliError>>()?;
    let outputs = signature.outputs.iter().map(spec).collect::<Result<_, _>>()?;
    let classes = Mutex::new((Arc::from(""), Arc::from([])));
    Ok(ScoredBy { runtime, path, inputs, other_form: None, outputs, classes, model, _unpacked: unpacked })
}

impl RowModel for ScoredBy {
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

    fn run_bytes(&self) -> usize {
        self.model.run_bytes()
    }

    fn run(&self, inputs: Vec<Tensor>) -> Result<Vec<Tensor>, RunFailure> {
        let answers =
            match self.other_form.is_none() && inputs.iter().all(|tensor| self.takes_as_it_is(tensor)) {
                true => self.model.infer_rows(inputs.into_iter().map(table_input).collect()),
                false => {
                    let mut request = table_request::request(inputs);
                    named_columns::adapt(&mut request, self.signature(), self.other_form.iter())
                        .and_then(|()| self.model.infer_converted_rows(request))
                }
            };
        self.tensors(answers)
    }

    fn run_columns(&self, element: Element, columns: &[Bytes]) -> Option<Result<Vec<Tensor>, RunFailure>> {
        let data_type = if element == Element::Fp32 { DataType::Fp32 } else { DataType::Fp64 };
        let answers = self.other_form.is_none().then(|| self.model.infer_columns(data_type, columns))??;
        Some(self.tensors(answers))
    }
}
