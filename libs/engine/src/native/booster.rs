//! Opens an XGBoost or LightGBM file with the signature that the Python loader gives it, so that a version on one
//! engine can be rolled out against a version on the other.

use std::collections::{BTreeMap, HashSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use starling_domain::Signature;
use starling_domain::models::{DataType, TensorSpec};
use starling_tensors::bytes_elements;
use starling_tensors::categories::KnownCategories;
use starling_trees::formats::{Booster, CategoryValues, read_lightgbm, read_xgboost};
use starling_trees::{Link, Scorer, TreeError, unsupported};

use super::CategoryCodes;
use super::model::{Output, OutputContents, Scoring, TreeModel, TreeScoring, encode};
use super::session::request;
use crate::Notes;
use crate::bundle::options::read_option;
use crate::bundle::{GOLDEN_FOLDER, IgnoreRules, Library, OPTIONS_FILE, PythonModelFormat};
use crate::onnx::output_kind::OutputKind;
use crate::tensor::input_rules::InputRules;

/// Reading takes several times the file's size in memory.
const FILE_BYTES_MAX: u64 = 256 << 20;
const UNPAIRED_CATEGORIES_REASON: &str = "it does not specify which features its pandas categories belong to";
const CATEGORIES_ADVICE: &str =
    "state the categories in the order of their codes, with --categories NAME=A,B,C";
/// Maximum number of features that a warning names.
const LISTED_MAX: usize = 20;

pub(super) struct BoosterFile {
    file: PathBuf,
    is_xgboost: bool,
}

/// Reads the trees of an XGBoost or LightGBM file, whatever engine runs it. Blocking.
pub(crate) fn read_booster(path: &Path) -> Option<Booster> {
    BoosterFile::at(path)?.read(path).ok()
}

impl BoosterFile {
    pub(super) fn at(path: &Path) -> Option<Self> {
        match PythonModelFormat::new(path).ok()?? {
            PythonModelFormat::File(Library::XgBoost, file) => Some(Self { file, is_xgboost: true }),
            PythonModelFormat::File(Library::LightGbm, file) => Some(Self { file, is_xgboost: false }),
            _ => None,
        }
    }

    /// `path` is the model's folder, which may have options, or the file itself.
    fn read(&self, path: &Path) -> Result<Booster, TreeError> {
        if self.file.metadata().is_ok_and(|metadata| metadata.len() > FILE_BYTES_MAX) {
            return Err(unsupported(format!("its file is larger than {} MiB", FILE_BYTES_MAX >> 20)));
        }
        let bytes = std::fs::read(&self.file).map_err(|error| TreeError::Invalid(error.to_string()))?;
        let booster = if self.is_xgboost { read_xgboost(&bytes) } else { read_lightgbm(&bytes) };
        let mut booster = booster.map_err(|error| self.with_corruption_advice(error))?;
        stated_categories(path).and_then(|stated| booster.state_categories(&stated)).map_err(|reason| {
            TreeError::Invalid(format!("the option categories does not fit the model: {reason}"))
        })?;
        Ok(booster)
    }

    fn with_corruption_advice(&self, error: TreeError) -> TreeError {
        let library = if self.is_xgboost { "XGBoost" } else { "LightGBM" };
        match error {
            TreeError::Invalid(reason) => {
                TreeError::Invalid(format!("the {library} model is corrupt: {reason}; save or copy it again"))
            }
            unsupported @ TreeError::Unsupported(_) => unsupported,
        }
    }

    /// Refuses a new version whose predictions may be wrong. A stored version, which has a `registered` signature,
    /// keeps loading, with its faults.
    fn check_ambiguities(
        &self,
        booster: &mut Booster,
        registered: Option<&Signature>,
    ) -> Result<Notes, TreeError> {
        let mut ambiguities: Vec<TreeError> = Vec::new();
        if let Some(reason) = booster.mismatch_reason.take() {
            ambiguities.push(self.with_corruption_advice(reason));
        }

        // Unpaired categories are lists of values that the file stores without saying which feature they belong to.
        if !booster.unpaired_categories.is_empty() {
            let unpaired = unsupported(format!("{UNPAIRED_CATEGORIES_REASON}; {CATEGORIES_ADVICE}"));
            if booster.categories.is_empty() {
                return Err(unpaired);
            }
            ambiguities.push(unpaired);
        }

        // A version that was registered with a numeric label must keep that type, even if the file names its classes.
        let has_numeric_label = registered.is_some_and(|known| {
            known.outputs.iter().any(|spec| spec.name == "label" && spec.data_type != DataType::Bytes)
        });
        if has_numeric_label && matches!(booster.labels, Some(CategoryValues::Strings(_))) {
            booster.labels = None;
            ambiguities.push(unsupported(
                "its output 'label' is the position of the class, and not the stored label",
            ));
        }

        if let (None, Some(ambiguity)) = (registered, ambiguities.first()) {
            return Err(ambiguity.clone());
        }

        let faults = ambiguities
            .iter()
            .map(|ambiguity| format!("its predictions may be wrong, so push it again: {ambiguity}"))
            .collect();
        let mut details = Vec::from_iter(booster.warning.take());

        // Only XGBoost needs this note. LightGBM stores the categories of every pandas column, so a feature without
        // stored categories was trained on plain numbers.
        if self.is_xgboost && !booster.coded_features.is_empty() {
            let names = booster.feature_names.as_deref().unwrap_or_default();
            let listed = booster.coded_features.iter().filter_map(|feature| names.get(*feature));
            let listed: Vec<String> = listed.take(LISTED_MAX).map(|name| format!("'{name}'")).collect();
            details.push(format!(
                "the file does not store the categories of {}, so requests must send their codes (0, 1, 2 and so \
                 on); to send the values, {CATEGORIES_ADVICE}",
                listed.join(", ")
            ));
        }

        Ok(Notes { faults, details, ..Notes::default() })
    }

    /// Fails if the folder has other files that affect the model. Example inputs change the signature. Requirements
    /// and modules are code, and a native model can be pushed without the permission to push code.
    pub(super) fn check_is_alone(&self, path: &Path) -> Result<(), TreeError> {
        if self.file == path {
            return Ok(());
        }
        let entries = std::fs::read_dir(path).and_then(Iterator::collect::<std::io::Result<Vec<_>>>);
        let entries = entries.map_err(|error| unsupported(format!("its folder cannot be read: {error}")))?;
        let ignored = IgnoreRules::new(path).map_err(|error| unsupported(error.to_string()))?;
        let kept =
            entries.iter().filter(|it| !ignored.leaves_out(it.file_name().as_ref(), it.path().is_dir()));
        let is_allowed = |file: &PathBuf| {
            *file == self.file
                || file.extension().is_some_and(|ending| ending == "md")
                || [OPTIONS_FILE, GOLDEN_FOLDER, ".DS_Store"].iter().any(|name| file.ends_with(name))
        };
        match kept.map(std::fs::DirEntry::path).find(|file| !is_allowed(file)) {
            Some(other) => {
                Err(unsupported(format!("it comes with {}", other.file_name().unwrap_or_default().display())))
            }
            None => Ok(()),
        }
    }

    pub(super) fn compile(
        &self,
        path: &Path,
        registered: Option<&Signature>,
    ) -> Result<TreeModel, TreeError> {
        let mut booster = self.read(path)?;
        let notes = self.check_ambiguities(&mut booster, registered)?;
        self.check_is_alone(path)?;
        let inputs = inputs(&booster)?;
        let mut outputs = outputs(&booster, if self.is_xgboost { DataType::Fp32 } else { DataType::Fp64 })?;

        // Earlier releases gave classifiers only the first output.
        let registered_outputs = registered.map(|it| &it.outputs).filter(|outputs| !outputs.is_empty());
        if let Some(known) = registered_outputs {
            outputs.truncate(known.len());
        }
        let specs = outputs.iter().map(|(name, output)| output_spec(name, output)).collect();
        let declared = Signature { inputs, outputs: specs, batchable: true, matrix: None };
        if registered.map(Signature::native).is_some_and(|known| known.inputs != declared.inputs)
            || registered_outputs.is_some_and(|known| *known != declared.outputs)
        {
            return Err(unsupported("it was registered with another signature; push it again"));
        }

        // One valid row, with zeros and the first category of each feature. `abs` turns the row axis -1 into 1.
        let sample = declared.inputs.iter().enumerate().map(|(input, spec)| {
            let shape: Vec<i64> = spec.shape.iter().map(|length| length.abs()).collect();
            let raw = match input_categories(&booster, input) {
                Some(CategoryValues::Strings(all)) => {
                    bytes_elements::join(all.iter().take(1).map(String::as_bytes)).0
                }
                Some(CategoryValues::Integers(all)) => {
                    all.iter().take(1).flat_map(|code| code.to_le_bytes()).collect()
                }
                None => encode(spec.data_type, vec![0.0; shape.iter().product::<i64>() as usize]),
            };
            (shape, raw)
        });

        Ok(TreeModel {
            output_kinds: vec![OutputKind::Tensor; outputs.len()],
            scoring: Scoring::Trees(TreeScoring {
                scorer: Scorer::new(&booster.ensemble)?,
                link: booster.ensemble.link,
                scores_per_row: booster.ensemble.scores.len(),
                outputs: outputs.into_iter().map(|(_, output)| output).collect(),
                categories: (0..declared.inputs.len())
                    .map(|input| input_categories(&booster, input).map(CategoryCodes::new))
                    .collect(),
                refuses_unknown_categories: self.is_xgboost,
                missing: booster.missing,
                notes,
            }),
            input_rules: InputRules {
                accepts_null: true,
                is_table: booster.feature_names.is_some(),
                categories: booster.categories.iter().filter_map(string_categories).collect(),
                ..InputRules::default()
            },
            sample: Arc::new(request(sample.collect())),
            feature_names: booster.feature_names.clone().unwrap_or_default(),
            correction: booster.correction.map(str::to_owned),
            declared,
        })
    }
}

/// Reads the option `categories` from the model's folder.
fn stated_categories(path: &Path) -> Result<BTreeMap<String, CategoryValues>, String> {
    let stated = read_option(path, "categories").unwrap_or_default();
    serde_json::from_value::<Option<BTreeMap<String, CategoryValues>>>(stated)
        .map(Option::unwrap_or_default)
        .map_err(|_| "it must have a list of strings or a list of integers for each feature".to_owned())
}

fn string_categories((feature, values): &(usize, CategoryValues)) -> Option<(usize, Arc<KnownCategories>)> {
    let CategoryValues::Strings(texts) = values else { return None };
    Some((*feature, Arc::new(texts.clone().into())))
}

fn tensor(name: &str, data_type: DataType, shape: Vec<i64>) -> TensorSpec {
    TensorSpec { name: name.to_owned(), data_type, shape, optional: false }
}

fn output_spec(name: &str, output: &Output) -> TensorSpec {
    let shape = [-1].into_iter().chain(output.row_shape.iter().copied()).collect();
    tensor(name, output.data_type, shape)
}

fn input_categories(booster: &Booster, input: usize) -> Option<&CategoryValues> {
    let found = booster.categories.binary_search_by_key(&input, |(feature, _)| *feature);
    found.ok().map(|index| &booster.categories[index].1)
}

/// One input for each named feature, or else one matrix.
fn inputs(booster: &Booster) -> Result<Vec<TensorSpec>, TreeError> {
    let Some(names) = &booster.feature_names else {
        let matrix = vec![tensor("input", DataType::Fp64, vec![-1, booster.feature_count as i64])];
        return if booster.categories.is_empty() {
            Ok(matrix)
        } else {
            Err(unsupported("its categorical features have no names"))
        };
    };
    if names.iter().collect::<HashSet<_>>().len() < names.len() {
        return Err(unsupported("two of its features have the same name"));
    }
    let mut inputs: Vec<_> = names.iter().map(|name| tensor(name, DataType::Fp64, vec![-1])).collect();
    for (feature, values) in &booster.categories {
        let input = inputs
            .get_mut(*feature)
            .ok_or_else(|| unsupported("it has categories for a feature that it lacks"))?;
        input.data_type = match values {
            CategoryValues::Strings(all) if !all.is_empty() => DataType::Bytes,
            CategoryValues::Integers(all) if !all.is_empty() => DataType::Int64,
            _ => return Err(unsupported("one of its categorical features has no categories")),
        };
    }
    Ok(inputs)
}

/// The model's outputs by name. "output" is the result of Python's `Booster.predict`. A file saved by `XGBClassifier`
/// also gets "label" and "probabilities".
fn outputs(booster: &Booster, data_type: DataType) -> Result<Vec<(&'static str, Output)>, TreeError> {
    let scores = booster.ensemble.scores.len();
    // A binary classifier has a single score for its two classes.
    let class_count = scores.max(2);
    let label = |data_type| {
        let labels = (0..class_count).map(|class| encode(data_type, vec![class as f64]).to_vec()).collect();
        Output { contents: OutputContents::Label(labels), data_type, row_shape: Vec::new(), classes: None }
    };
    let row_shape = if scores == 1 { Vec::new() } else { vec![scores as i64] };
    let contents =
        if booster.sorts_scores { OutputContents::SortedScores } else { OutputContents::Predictions };
    let predictions = Output { contents, data_type, row_shape, classes: None };
    let mut outputs =
        vec![("output", if booster.predicts_best_class { label(data_type) } else { predictions })];
    let has_class_probabilities = match booster.ensemble.link {
        Link::Logistic => scores == 1,
        link => scores > 1 && (link == Link::Softmax || booster.predicts_best_class),
    };
    if !has_class_probabilities && (booster.is_classifier || booster.predicts_best_class) {
        return Err(unsupported("it is a classifier without one probability for each class"));
    }

    if booster.is_classifier {
        let positions = CategoryValues::Integers((0..class_count as i64).collect());
        let (label_type, classes, labels): (_, _, Vec<Vec<u8>>) =
            match booster.labels.as_ref().unwrap_or(&positions) {
                CategoryValues::Strings(all) => {
                    let raw =
                        |text: &String| bytes_elements::join(std::iter::once(text.as_bytes())).0.to_vec();
                    (DataType::Bytes, serde_json::to_string(all), all.iter().map(raw).collect())
                }
                CategoryValues::Integers(all) => {
                    let raw = |number: &i64| number.to_le_bytes().to_vec();
                    (DataType::Int64, serde_json::to_string(all), all.iter().map(raw).collect())
                }
            };

        let contents = OutputContents::Label(labels);
        let stored_label = Output { contents, data_type: label_type, row_shape: Vec::new(), classes: None };
        let classes = classes.ok().map(Arc::from);
        let row_shape = vec![class_count as i64];
        let probabilities = Output { contents: OutputContents::Probabilities, data_type, row_shape, classes };
        outputs.extend([("label", stored_label), ("probabilities", probabilities)]);
    }

    Ok(outputs)
}
