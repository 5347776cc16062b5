//! Artifacts for `model push` and `apply`: a file as it is, or one tar of a model with all its files.

use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde_json::{Map, Value};
use sha2::{Digest, Sha256};
use starling_api::version_settings::{LiveOptions, ModelOptions, VersionSpec};
use starling_connectors::sources;
use starling_engine::bundle::{self, BundleError, Contents, ModelKind, OPTIONS_FILE, private_files};
use starling_engine::mlserver::{SETTINGS_FILE, SETTINGS_OPTION, SETTINGS_OPTION_NAME};
use starling_engine::remote::{REMOTE_FILE, RemoteFile};
use starling_engine::{SAMPLE_TABLES, prediction_tables};
use starling_proto::admin::Origin;
use tempfile::{NamedTempFile, TempDir};

use super::local_archive::LocalArchive;
use super::{nested_model, packed_files};
use crate::CliError;
use crate::arguments::text_input;
use crate::commands::models::import_mlserver::is_server_state;

/// A file that only text models have.
const MODEL_CONFIG: &str = "config.json";

/// A model on this machine, hashed before it is sent.
#[derive(Clone)]
pub struct LocalArtifact {
    source: Source,
    /// In lower-case hexadecimal digits.
    pub sha256: String,
    pub size_bytes: u64,
    /// A note on which file in a subfolder was chosen as the model.
    pub choice: Option<String>,
    /// The source of the model, if it should be stored with the version.
    pub origin: Option<Origin>,
    /// Whether the version is to inherit nothing from the live one.
    pub default_settings: bool,
    /// The archive into whose temporary folder `source` points.
    archive: Option<Arc<LocalArchive>>,
    // These two are held only so that the temporary files that `source` reads are not deleted.
    _options_file: Option<Arc<NamedTempFile>>,
    _folder: Option<Arc<TempDir>>,
}

#[derive(Clone)]
enum Source {
    File(PathBuf),
    /// Packed again each time it is read. The bytes are the same each time.
    Bundle(Contents),
    /// The artifact was not fetched, because the cluster has it.
    InCluster,
}

/// The kind of model according to its options, which the files alone may not reveal.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum DeclaredKind {
    /// The options do not say, so the files decide.
    Nothing,
    Text,
    /// A chain of models that run one after another, or a class of MLServer. The whole folder is packed.
    Steps,
}

impl DeclaredKind {
    pub fn by(options: &ModelOptions) -> Self {
        if options.has_steps() || options.is_mlserver_class() {
            Self::Steps
        } else if options.added_to(Map::new()).contains_key("task") {
            Self::Text
        } else {
            Self::Nothing
        }
    }
}

impl LocalArtifact {
    /// `path` is a model file, a folder with a model, or a tar of such a folder, perhaps compressed. `golden` are test
    /// inputs with their expected outputs. Reads everything once, for digest and size.
    pub fn read(path: &Path, golden: &[PathBuf]) -> Result<Self, CliError> {
        Self::with_sample(path, golden, None)
    }

    /// Reads a model like [`Self::read`]. `sample` is a file with a request, for a Python model that does not
    /// define its own inputs.
    pub fn with_sample(path: &Path, golden: &[PathBuf], sample: Option<&Path>) -> Result<Self, CliError> {
        Self::read_as(path, golden, sample, DeclaredKind::Nothing)
    }

    /// Reads the model at `path` with the samples and options of a version, whose files are relative to `folder`.
    pub fn from_version(path: &Path, spec: &VersionSpec, folder: &Path) -> Result<Self, CliError> {
        let golden: Vec<PathBuf> = spec.golden.iter().flatten().map(|sample| folder.join(sample)).collect();
        let sample = spec.sample.as_ref().map(|sample| folder.join(sample));
        let predictions = spec.sample_predictions.as_ref().map(|table| folder.join(table));
        Self::read_with_options(path, &golden, sample.as_deref(), &spec.all_options())?
            .with_sample_predictions(predictions.as_deref())
    }

    /// Builds the artifact of a version that runs in the remote service `name`. Its model file only holds that name.
    pub fn from_remote(name: &str, spec: &VersionSpec, folder: &Path) -> Result<Self, CliError> {
        let write_error =
            |error: io::Error| CliError::Local(format!("cannot write a temporary file: {error}"));
        let temp_dir = TempDir::new().map_err(write_error)?;
        let text = serde_json::json!(RemoteFile { remote: name.to_owned() }).to_string();
        std::fs::write(temp_dir.path().join(REMOTE_FILE), text).map_err(write_error)?;
        let artifact = Self::from_version(temp_dir.path(), spec, folder)?;
        Ok(Self { _folder: Some(Arc::new(temp_dir)), ..artifact })
    }

    /// Reads a model like [`Self::with_sample`], and adds the options.
    pub fn read_with_options(
        path: &Path,
        golden: &[PathBuf],
        sample: Option<&Path>,
        options: &ModelOptions,
    ) -> Result<Self, CliError> {
        if options.is_mlserver_class() && sample.is_some() {
            return Err(class_with_sample());
        }
        Self::read_as(path, golden, sample, DeclaredKind::by(options))?.with_options(options)
    }

    /// Reads a model like [`Self::with_sample`], as the `declared` kind. If none is declared, the files decide.
    pub fn read_as(
        path: &Path,
        golden: &[PathBuf],
        sample: Option<&Path>,
        declared: DeclaredKind,
    ) -> Result<Self, CliError> {
        if let Some(archive) = LocalArchive::unpack(path)? {
            let read = Self::read_as(&archive.folder, golden, sample, declared);
            let artifact = read.map_err(|error| archive.name_in(error))?;
            return Ok(Self { archive: Some(Arc::new(archive)), ..artifact });
        }
        if declared == DeclaredKind::Text && sample.is_none() {
            let contents = Contents::from_text_model(path, golden);
            let contents =
                contents.map_err(|error| CliError::Local(format!("{}: {error}", path.display())))?;
            return Self::new(Source::Bundle(contents));
        }
        if declared == DeclaredKind::Nothing
            && let Some(name) = nested_model::find(path)?
        {
            let choice = nested_model::note(&name);
            let options = ModelOptions::from_steps(Some(vec![name]));
            return Ok(Self {
                choice: Some(choice),
                ..Self::read_with_options(path, golden, sample, &options)?
            });
        }
        Self::new(source_of(path, golden, sample, declared == DeclaredKind::Steps)?)
    }

    /// Adds the options to the `starling.json` of the model's folder.
    pub fn with_options(self, options: &ModelOptions) -> Result<Self, CliError> {
        self.with_inherited_options(options, None)
    }

    /// Like [`Self::with_options`], but also inherits the live version's options that `options` does not replace.
    pub fn with_inherited_options(
        self,
        options: &ModelOptions,
        live: Option<&LiveOptions>,
    ) -> Result<Self, CliError> {
        if options.is_empty() && live.is_none() {
            return Ok(self);
        }

        let mut contents = match self.source {
            Source::Bundle(contents) => contents,
            Source::InCluster => return Ok(self),
            Source::File(path) => Contents::new(&path, &[])
                .map_err(|error| CliError::Local(format!("{}: {error}", path.display())))?,
        };

        if options.has_text_options()
            && contents.file(MODEL_CONFIG).is_none()
            && !has_text_step(&contents, options)
        {
            let reason = "--pooling and --prompt are for text models in Hugging Face folders; so are --task and \
             --max-tokens";
            return Err(CliError::Local(reason.to_owned()));
        }

        let file_options = match contents.file(OPTIONS_FILE) {
            Some(path) => serde_json::from_str(&text_input::read(path)?)
                .map_err(|error| CliError::Local(format!("{}: {error}", path.display())))?,
            None => Map::new(),
        };
        let inherited = live.map(|live| live.merged_with(&file_options)).transpose();
        let inherited = inherited
            .map_err(|error| CliError::Local(format!("the live version's {OPTIONS_FILE}: {error}")))?;
        let merged = options.added_to(inherited.unwrap_or(file_options));
        if let Some(name) = merged.get(SETTINGS_OPTION).and_then(Value::as_str) {
            crate::commands::models::import_mlserver::leave_out_other_models(&mut contents, name);
        }
        let text = Value::Object(merged).to_string();
        let file = NamedTempFile::new()
            .and_then(|mut file| file.write_all(text.as_bytes()).map(|()| file))
            .map_err(|error| CliError::Local(format!("cannot write a temporary file: {error}")))?;
        contents.add(OPTIONS_FILE, file.path());

        Ok(Self {
            choice: self.choice,
            archive: self.archive,
            _options_file: Some(Arc::new(file)),
            ..Self::new(Source::Bundle(contents))?
        })
    }

    /// Adds a table file, such as a CSV, with the predictions that the training code made for the sample input.
    pub fn with_sample_predictions(self, table: Option<&Path>) -> Result<Self, CliError> {
        let Some(table) = table else { return Ok(self) };
        let refuse = |problem: &str| CliError::Local(format!("{} {problem}", table.display()));
        let mut contents = match &self.source {
            Source::Bundle(contents) => contents.clone(),
            Source::InCluster => return Ok(self),
            Source::File(path) => Contents::new(path, &[])
                .map_err(|error| CliError::Local(format!("{}: {error}", path.display())))?,
        };
        if !contents.is_saved_by_python() {
            return Err(refuse(
                "cannot be compared: training predictions are for a pickle, a booster's file or an MLflow model; give this model golden samples, by --golden",
            ));
        }
        let extension = table.extension().unwrap_or_default().to_string_lossy().to_lowercase();
        let name = prediction_tables().find(|name| name.rsplit('.').next() == Some(extension.as_str()));
        let name =
            name.ok_or_else(|| refuse("must end in .csv, .tsv, .parquet, .ndjson, .jsonl or .xlsx"))?;
        if !table.is_file() {
            return Err(refuse("is not a file"));
        }
        contents.add_sample_predictions(&name, table);
        let Self { source, sha256, size_bytes, .. } = Self::new(Source::Bundle(contents))?;
        Ok(Self { source, sha256, size_bytes, ..self })
    }

    fn new(source: Source) -> Result<Self, CliError> {
        let mut counted = HashingWriter { hasher: Sha256::new(), size_bytes: 0 };
        source.write_to(&mut counted)?;
        Ok(Self {
            source,
            size_bytes: counted.size_bytes,
            ..Self::in_cluster(hex::encode(counted.hasher.finalize()))
        })
    }

    /// A placeholder for the artifact with this digest, which cannot be sent.
    pub fn in_cluster(sha256: String) -> Self {
        let source = Source::InCluster;
        Self {
            source,
            sha256,
            size_bytes: 0,
            choice: None,
            origin: None,
            default_settings: false,
            archive: None,
            _options_file: None,
            _folder: None,
        }
    }

    /// Number of golden samples; `None` for a tar, which is sent without being inspected.
    #[cfg(feature = "tables")]
    pub fn golden_samples(&self) -> Option<usize> {
        match &self.source {
            Source::Bundle(contents) => Some(contents.golden_samples()),
            Source::InCluster => None,
            Source::File(path) => (!bundle::is_bundle(path).unwrap_or(false)).then_some(0),
        }
    }

    /// Writes all bytes to a new file to run the model locally, and prints the `choice` note. Blocks the thread.
    #[cfg(feature = "tables")]
    pub fn save(&self, path: &Path) -> Result<(), CliError> {
        self.check_parts()?;
        let file =
            File::create(path).map_err(|error| CliError::Local(format!("{}: {error}", path.display())))?;
        self.choice.iter().for_each(|line| crate::output::note(line));
        self.write_to(file)
    }

    /// Refuses a folder with a part of the model that would not run. Blocks the thread.
    pub fn check_parts(&self) -> Result<(), CliError> {
        let Source::Bundle(contents) = &self.source else { return Ok(()) };
        let checked = contents.check_parts(self.choice.is_none());
        checked.map_err(|error| self.name_archive(CliError::Local(error.to_string())))
    }

    fn name_archive(&self, error: CliError) -> CliError {
        match &self.archive {
            Some(archive) => archive.name_in(error),
            None => error,
        }
    }

    /// Refuses files with secrets or training data. Blocks the thread.
    pub fn check_private_files(&self) -> Result<(), CliError> {
        let original = self.origin.as_ref().map(|origin| origin.source.as_str());
        let checked = match &self.source {
            Source::Bundle(contents) => private_files::check_contents(contents, original),
            Source::File(path) => private_files::check_file(path, &std::env::temp_dir(), original),
            Source::InCluster => Ok(()),
        };
        checked.map_err(|error| self.name_archive(CliError::Local(error.to_string())))
    }

    /// Lines that tell the user what is packed; none for a file that is sent as it is. Blocks the thread.
    pub fn notes(&self) -> Vec<String> {
        match &self.source {
            Source::Bundle(contents) => {
                let packed = packed_files::notes(contents.files(), contents.left_out());
                self.choice.iter().cloned().chain(packed).collect()
            }
            Source::File(_) | Source::InCluster => Vec::new(),
        }
    }

    /// Writes all bytes. Blocks the thread.
    pub fn write_to(&self, out: impl Write) -> Result<(), CliError> {
        self.source.write_to(out)
    }
}

impl Source {
    fn write_to(&self, mut out: impl Write) -> Result<(), CliError> {
        match self {
            Self::Bundle(contents) => contents.write(out).map_err(|error| CliError::Local(error.to_string())),
            Self::InCluster => {
                Err(CliError::Local("the model was not fetched; run the command again".to_owned()))
            }
            Self::File(path) => File::open(path)
                .and_then(|mut file| io::copy(&mut file, &mut out))
                .and_then(|_| out.flush())
                .map_err(|error| CliError::Local(format!("{} cannot be read: {error}", path.display()))),
        }
    }
}

pub fn class_with_sample() -> CliError {
    CliError::Local(format!("{SETTINGS_OPTION_NAME}: a class takes no `sample`"))
}

/// Whether a step of a model chain is a text model, which is the only kind of step that is a folder.
fn has_text_step(contents: &Contents, options: &ModelOptions) -> bool {
    let file_options = contents
        .file(bundle::OPTIONS_FILE)
        .and_then(|file| serde_json::from_slice(&std::fs::read(file).ok()?).ok());
    let options = options.added_to(file_options.unwrap_or_default());
    let is_folder = |name: &str| {
        let prefix = format!("{}/", name.trim_start_matches("./").trim_end_matches('/'));
        contents.files().keys().any(|file| file.starts_with(&prefix))
    };
    let steps = options.get(bundle::STEPS_OPTION).and_then(|steps| steps.as_array());
    steps
        .into_iter()
        .flatten()
        .filter_map(|step| step.as_str())
        .any(|step| bundle::split_step(step, is_folder).is_some())
}

fn source_of(
    path: &Path,
    golden: &[PathBuf],
    sample: Option<&Path>,
    has_steps: bool,
) -> Result<Source, CliError> {
    let invalid = |error: BundleError| CliError::Local(format!("{}: {error}", path.display()));
    let file = || Source::File(path.to_owned());
    if path.is_file() && bundle::is_bundle(path).map_err(invalid)? {
        if golden.is_empty() && sample.is_none() {
            return Ok(file());
        }
        let reason = "is a bundle already; put the samples into it, or push the folder it was made of";
        return Err(CliError::Local(format!("{} {reason}", path.display())));
    }

    let read = if has_steps && path.is_dir() { Contents::from_steps } else { Contents::new };
    let mut contents = match read(path, golden) {
        Ok(contents) => contents,
        Err(BundleError::Io { path: missing, source }) => {
            let advice = if path == missing { remote_source_hint(path) } else { String::new() };
            return Err(CliError::Local(format!("{} cannot be read: {source}{advice}", missing.display())));
        }
        Err(error) => return Err(invalid(error)),
    };

    // MLServer reads its own settings from `.env`.
    if path.join(SETTINGS_FILE).is_file() && (has_steps || path.join("MLmodel").is_file()) {
        contents.retain(|name| name != ".env" && !is_server_state(name));
    }

    if let Some(sample) = sample {
        let takes_sample = has_steps
            || matches!(
                ModelKind::new(path).map_err(invalid)?,
                ModelKind::Python | ModelKind::Remote | ModelKind::Chain { needs_python: true }
            );
        // An MLflow model may have a `model.py` too.
        let defines_inputs = !has_steps && path.join("model.py").is_file() && !path.join("MLmodel").is_file();
        if !takes_sample || defines_inputs {
            let reason = "defines its own inputs; leave the sample out";
            return Err(CliError::Local(format!("{} {reason}", path.display())));
        }
        contents.add_sample(sample_name(sample)?, sample);
    }

    Ok(if contents.single_file() == Some(path) { file() } else { Source::Bundle(contents) })
}

/// Name of the sample in the folder of the model, where the node looks for it.
fn sample_name(sample: &Path) -> Result<&'static str, CliError> {
    let extension = sample.extension().unwrap_or_default().to_string_lossy().to_lowercase();
    let mut names = SAMPLE_TABLES.into_iter().chain(["sample.json"]);
    match (names.find(|name| name.strip_prefix("sample.") == Some(extension.as_str())), sample.is_file()) {
        (Some(name), true) => Ok(name),
        (None, true) => Err(CliError::Local(format!(
            "{} must end in .csv or .json, or in .tsv, .parquet, .ndjson, .jsonl or .xlsx",
            sample.display()
        ))),
        (_, false) => Err(CliError::Local(format!("{} is not a file", sample.display()))),
    }
}

const HUB_HINT: &str =
    "; a push takes a local file or folder: `--from hf:OWNER/NAME/FILE` gets one from Hugging Face";

/// Returns a hint on how to push a model that is not on this machine. Empty if the path looks like a mistyped
/// one.
fn remote_source_hint(path: &Path) -> String {
    let text = path.to_string_lossy();
    match sources::ModelSource::parse(&text) {
        // An address of a web server is often that of a page about the model.
        Ok(source) if !matches!(source, sources::ModelSource::Web(_)) => {
            format!("; `--from {source}` fetches it")
        }
        _ if looks_like_hub_model(path) => HUB_HINT.to_owned(),
        _ => String::new(),
    }
}

/// Whether the path looks like the URL of a model, or like OWNER/NAME on a hub, and not like a mistyped path.
fn looks_like_hub_model(path: &Path) -> bool {
    let text = path.to_string_lossy();
    let owner = text.split_once('/').map(|(owner, _)| owner);
    let is_name = text.matches('/').count() == 1 && !text.ends_with(".onnx");
    text.contains("://")
        || is_name && owner.is_some_and(|owner| !owner.is_empty() && !Path::new(owner).exists())
}

struct HashingWriter {
    hasher: Sha256,
    size_bytes: u64,
}

impl Write for HashingWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.hasher.update(bytes);
        self.size_bytes += bytes.len() as u64;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn testdata(name: &str) -> PathBuf {
        Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/models/testdata").join(name)
    }

    fn refusal(path: &Path, golden: &[PathBuf]) -> String {
        match LocalArtifact::read(path, golden) {
            Err(CliError::Local(reason)) => reason,
            _ => panic!("{} must be refused", path.display()),
        }
    }

    #[test]
    fn a_self_contained_model_is_sent_unchanged() {
        let artifact = LocalArtifact::read(&testdata("matmul.onnx"), &[]).unwrap();
        let mut sent = Vec::new();
        artifact.write_to(&mut sent).unwrap();
        assert_eq!(sent, std::fs::read(testdata("matmul.onnx")).unwrap());
        assert_eq!(artifact.size_bytes, sent.len() as u64);
        assert_eq!(artifact.sha256, hex::encode(Sha256::digest(&sent)));
    }

    #[test]
    fn what_is_sent_of_a_folder_is_what_was_hashed() {
        let of_folder = LocalArtifact::read(&testdata("external"), &[]).unwrap();
        let mut sent = Vec::new();
        of_folder.write_to(&mut sent).unwrap();
        assert_eq!(of_folder.sha256, hex::encode(Sha256::digest(&sent)));
        let of_file = LocalArtifact::read(&testdata("external/model.onnx"), &[]).unwrap();
        assert_eq!(of_file.sha256, of_folder.sha256);
    }

    #[test]
    fn what_leads_out_of_the_folder_or_is_missing_is_refused_here_already() {
        let reason = refusal(&testdata("external_parent.onnx"), &[]);
        assert!(reason.contains("'../../etc/passwd', which leaves its folder by '..'"), "{reason}");
        let reason = refusal(&testdata("no_such.onnx"), &[]);
        assert!(reason.contains("no_such.onnx cannot be read"), "{reason}");
        assert!(!reason.contains("--from"), "{reason}");
        for of_a_hub in ["Xenova/all-MiniLM-L6-v2", "https://huggingface.co/Xenova/all-MiniLM-L6-v2"] {
            let reason = refusal(Path::new(of_a_hub), &[]);
            assert!(reason.contains("`--from hf:OWNER/NAME/FILE`"), "{reason}");
        }
        for source in ["mlflow:churn@champion", "s3://models/churn"] {
            let reason = refusal(Path::new(source), &[]);
            assert!(reason.ends_with(&format!("; `--from {source}` fetches it")), "{reason}");
        }
    }

    #[test]
    fn what_is_no_model_is_named_before_it_is_sent() {
        let folder = tempfile::tempdir().unwrap();
        let keras = folder.path().join("churn.h5");
        std::fs::write(&keras, b"\x89HDF\r\n\x1a\n\0").unwrap();
        let reason = refusal(&keras, &[]);
        assert!(reason.contains("churn.h5: the file is not an ONNX model: it is a Keras file"), "{reason}");
        let reason = refusal(&testdata("truncated.onnx"), &[]);
        assert!(reason.contains("truncated.onnx: the file is truncated"), "{reason}");
    }

    #[test]
    fn settings_of_texts_go_with_folders_of_such_models_only() {
        let folder = testdata("texts/vectors");
        let artifact = LocalArtifact::read(&folder, &[]).unwrap();
        let without = artifact.sha256.clone();
        let artifact = artifact.with_options(&ModelOptions::default()).unwrap();
        assert_eq!(artifact.sha256, without);
        let settings = serde_json::from_str(r#"{"pooling": "cls"}"#).unwrap();
        let artifact = artifact.with_options(&settings).unwrap();
        assert_ne!(artifact.sha256, without);
        let mut sent = Vec::new();
        artifact.write_to(&mut sent).unwrap();
        assert_eq!(artifact.sha256, hex::encode(Sha256::digest(&sent)));
        let refused = LocalArtifact::read(&testdata("matmul.onnx"), &[])
            .unwrap()
            .with_options(&settings)
            .err()
            .unwrap();
        assert!(refused.to_string().starts_with("--pooling and --prompt are for text models"));
    }

    #[test]
    fn a_sample_is_for_python_models_that_have_none() {
        let folder = tempfile::tempdir().unwrap();
        let sample = folder.path().join("customers.CSV");
        std::fs::write(&sample, "age\n7\n").unwrap();
        std::fs::write(folder.path().join("model.py"), "").unwrap();
        for path in [testdata("matmul.onnx"), folder.path().to_owned()] {
            let refused = LocalArtifact::with_sample(&path, &[], Some(&sample)).err().unwrap().to_string();
            assert!(refused.ends_with("defines its own inputs; leave the sample out"), "{refused}");
        }
        assert_eq!(sample_name(&sample).ok(), Some("sample.csv"));
        let endings = "must end in .csv or .json, or in .tsv, .parquet, .ndjson, .jsonl or .xlsx";
        for (name, problem) in [("model.py", endings), ("none.json", "is not a file")] {
            let refused = sample_name(&folder.path().join(name)).err().unwrap().to_string();
            assert!(refused.ends_with(problem), "{refused}");
        }
    }

    #[test]
    fn samples_cannot_be_added_to_a_tar() {
        let folder = tempfile::tempdir().unwrap();
        let tar = folder.path().join("model.tar");
        let mut bytes = Vec::new();
        LocalArtifact::read(&testdata("external"), &[]).unwrap().write_to(&mut bytes).unwrap();
        std::fs::write(&tar, &bytes).unwrap();
        let complete = LocalArtifact::read(&tar, &[]).unwrap();
        assert_eq!(complete.size_bytes, bytes.len() as u64);
        assert!(refusal(&tar, std::slice::from_ref(&tar)).contains("is a bundle already"));
    }
}
