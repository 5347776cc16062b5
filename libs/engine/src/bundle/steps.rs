//! Parses the version option `steps`, which lists the stages of a pipeline in their order: saved objects, entries
//! of a pickled dict or tuple, and other models. For example: `["prep.pkl#scaler", "dense", "model.onnx"]`. A booster
//! is a model of XGBoost, LightGBM or CatBoost.

use std::path::{Component, Path};

use serde::Serialize;

use super::python_form::{PythonModelFormat, library_of_step, saved_files};
use super::text_files::has_text_config;
use super::{BundleError, ChainPart, IgnoreRules, Library, ModelKind, OPTIONS_FILE};
use crate::bundle::options::read_option;
use crate::native::compiled_file::is_compiled_file;

pub const STEPS_OPTION: &str = "steps";
/// Steps without a file, which specify the matrix format that the next step was trained on.
const MATRIX_FORMAT_STEPS: [&str; 2] = ["dense", "sparse"];
/// Begins the step that turns a score into a label.
pub const THRESHOLD_STEP: &str = "threshold=";
const STEPS_MAX: usize = 64;
/// Maximum number of files that [`missing_steps_error`] lists.
const LISTED_MAX: usize = 12;

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct Step {
    /// The file's name in the model's folder. Empty for a keyword such as `dense`, which is then stored in `key`.
    file: String,
    /// The key or the index of the estimator, if the file holds a dict or a tuple. It includes any `@…` that follows,
    /// because only the Python runner can tell whether that belongs to the key or names columns.
    key: Option<String>,
    /// The columns that the step transforms, such as `age+income` in `scaler.pkl@age+income`.
    #[serde(skip_serializing_if = "Option::is_none")]
    columns: Option<String>,
    /// The library's name, if the file is in a booster's native format instead of a pickle.
    #[serde(skip_serializing_if = "Option::is_none")]
    library: Option<&'static str>,
}

pub(super) enum ListedStep {
    /// A step that Python runs: as it is written in `steps`, and parsed.
    Saved(String, Step),
    /// A step that another engine runs.
    Model(ChainPart),
}

impl ListedStep {
    pub(super) fn into_saved(self) -> Option<Step> {
        if let Self::Saved(_, step) = self { Some(step) } else { None }
    }
}

/// The engine that runs this file or folder as a step; `None` if it cannot be one. Blocking.
pub fn step_kind(path: &Path) -> Result<Option<ModelKind>, BundleError> {
    Ok(if path.is_dir() {
        has_text_config(path).then_some(ModelKind::Text)
    } else if library_of_step(path)?.is_some() {
        Some(ModelKind::Python)
    } else if is_compiled_file(path) {
        Some(ModelKind::Trees)
    } else {
        path.extension().filter(|extension| extension.eq_ignore_ascii_case("onnx")).map(|_| ModelKind::Onnx)
    })
}

/// Whether the step needs no file.
pub fn is_keyword_step(step: &str) -> bool {
    MATRIX_FORMAT_STEPS.contains(&step) || step.starts_with(THRESHOLD_STEP)
}

/// Splits `FILE#KEY` or `FILE@COLUMNS` before the separator. A file name may itself contain `#` or `@`, so prefixes
/// are tried until `is_file` accepts one; `None` if it accepts none.
pub fn split_step(step: &str, is_file: impl Fn(&str) -> bool) -> Option<(&str, &str)> {
    let splits = ['#', '@']
        .into_iter()
        .flat_map(|separator| step.match_indices(separator))
        .map(|(at, _)| step.split_at(at));
    [(step, "")].into_iter().chain(splits).find(|(file, _)| is_file(file))
}

/// Returns the steps that the folder's options list, if they have any. Blocking.
pub(super) fn from_folder(
    folder: &Path,
    ignored: &IgnoreRules,
) -> Result<Option<Vec<ListedStep>>, BundleError> {
    let Some(listed) = read_option(folder, STEPS_OPTION) else { return Ok(None) };
    let listed = serde_json::from_value::<Vec<String>>(listed).ok();
    let Some(listed) = listed.filter(|listed| (1..=STEPS_MAX).contains(&listed.len())) else {
        let reason =
            format!("{STEPS_OPTION} must be a list of 1 to {STEPS_MAX} names, each FILE or FILE#KEY");
        return Err(BundleError::NoModel(reason));
    };
    listed.iter().map(|step| read(step, folder, ignored)).collect::<Result<_, _>>().map(Some)
}

/// Resolves one entry of the option: `FILE`, `FILE#KEY`, `FILE@COLUMNS`, `#KEY` of the only pickle, or a keyword.
fn read(step: &str, folder: &Path, ignored: &IgnoreRules) -> Result<ListedStep, BundleError> {
    let refuse = |problem: &str| BundleError::NoModel(format!("the step '{step}' {problem}"));
    let is_inside = |name: &str| {
        Path::new(name).components().all(|part| matches!(part, Component::Normal(_) | Component::CurDir))
    };
    let is_file = |name: &str| {
        is_inside(name) && folder.join(name).is_file() && ignored.keeps(folder, &folder.join(name))
    };

    let is_subfolder = |name: &str| {
        is_inside(name)
            && Path::new(name).file_name().is_some()
            && !is_keyword_step(name)
            && folder.join(name).is_dir()
            && !ignored.leaves_out(Path::new(name), true)
    };

    let (file, rest) = match split_step(step, is_file).or_else(|| split_step(step, is_subfolder)) {
        Some((file, rest)) => (file.to_owned(), rest),
        None if step.starts_with('#') => {
            match &file_names(&saved_files(folder)?, |it| it == Library::Joblib)[..] {
                [only] => (only.clone(), step),
                _ => {
                    return Err(refuse("needs the name of its file, because the model has no single pickle"));
                }
            }
        }
        None if is_keyword_step(step) => {
            let keyword =
                Step { file: String::new(), key: Some(step.to_owned()), columns: None, library: None };
            return Ok(ListedStep::Saved(step.to_owned(), keyword));
        }
        None => return Err(refuse("names no file in the model's folder")),
    };

    let path = folder.join(&file);
    let after = |separator: char| rest.strip_prefix(separator).map(str::to_owned);
    let kind = step_kind(&path)?.ok_or_else(|| {
        refuse("is no pickle, joblib or skops file, no booster's own file, no .onnx or compiled file, and no text model's folder; a model.py can combine other files")
    })?;
    if kind != ModelKind::Python {
        if rest.starts_with('@') {
            return Err(refuse("names columns, which only a pickle can do"));
        }
        return Ok(ListedStep::Model(ChainPart { name: step.to_owned(), kind, path, output: after('#') }));
    }
    let library = library_of_step(&path)?.filter(|library| *library != Library::Joblib).map(Library::name);
    if library.is_some() && !rest.is_empty() {
        return Err(refuse("is a booster's own file, which has no entries and takes all columns"));
    }

    Ok(ListedStep::Saved(step.to_owned(), Step { file, key: after('#'), columns: after('@'), library }))
}

/// The file names of the wanted libraries, sorted alphabetically with pickles first.
fn file_names(found: &[PythonModelFormat], is_wanted: impl Fn(Library) -> bool) -> Vec<String> {
    let name = |form: &PythonModelFormat| match form {
        PythonModelFormat::File(library, file) if is_wanted(*library) => {
            let is_booster = *library != Library::Joblib;
            Some((is_booster, file.file_name()?.to_string_lossy().into_owned()))
        }
        _ => None,
    };
    // Boosters sort last, because in a pipeline they can only follow the other steps.
    let mut names = Vec::from_iter(found.iter().filter_map(name));
    names.sort();
    names.into_iter().map(|(_, name)| name).collect()
}

/// The refusal of a folder that has several saved models and no `steps`.
pub(super) fn missing_steps_error(found: &[PythonModelFormat]) -> BundleError {
    let count = found.len();
    let names = file_names(found, |_any_library| true);
    let has_pickle = !file_names(found, |library| library == Library::Joblib).is_empty();
    let model_py_advice = "a model.py next to them defines how they work together";
    BundleError::NoModel(match names.len() {
        2..=LISTED_MAX if has_pickle => format!(
            "the folder has {count} files that may be the model. If they are the steps of a pipeline, name them in the order in which they run, by `--steps {}` or by `{STEPS_OPTION}` in {OPTIONS_FILE}; this list is only alphabetical. Otherwise {model_py_advice}",
            names.join(",")
        ),
        _ => format!("the folder has {count} files that may be the model; {model_py_advice}"),
    })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn form(files: &[&str], steps: Option<Value>) -> Result<Value, String> {
        let outer = tempfile::tempdir().unwrap();
        let folder = outer.path().join("model");
        std::fs::create_dir(&folder).unwrap();
        for file in files {
            let contents: &[u8] = match file.rsplit('.').next() {
                Some("pkl") => b"\x80\x04.",
                Some("cbm") => b"CBM1",
                _ => b"text",
            };
            std::fs::write(folder.join(file), contents).unwrap();
        }
        let options = steps.map_or_else(|| json!({}), |steps| json!({ "steps": steps }));
        std::fs::write(folder.join(OPTIONS_FILE), options.to_string()).unwrap();
        match PythonModelFormat::new(&folder) {
            Ok(Some(PythonModelFormat::Steps(steps))) => Ok(json!(steps)),
            other => Err(other.unwrap_err().to_string()),
        }
    }

    #[test]
    fn steps_keep_their_order_and_go_before_any_other_file() {
        let found = form(&["a#1.pkl", "z.pkl", "model.py"], Some(json!(["z.pkl", "a#1.pkl", "a#1.pkl#x#y"])));
        let expected = json!([
            { "file": "z.pkl", "key": null }, { "file": "a#1.pkl", "key": null }, { "file": "a#1.pkl", "key": "x#y" },
        ]);
        assert_eq!(found, Ok(expected));
        assert_eq!(form(&["all.pkl"], Some(json!(["#0"]))), Ok(json!([{ "file": "all.pkl", "key": "0" }])));
    }

    #[test]
    fn a_step_may_name_columns_or_be_a_booster_or_a_threshold() {
        let steps = json!(["a@1.pkl@age+e#mail", "a@1.pkl#x@y", "m.cbm", "threshold=0.3"]);
        let expected = json!([
            { "file": "a@1.pkl", "key": null, "columns": "age+e#mail" }, { "file": "a@1.pkl", "key": "x@y" },
            { "file": "m.cbm", "key": null, "library": "catboost" }, { "file": "", "key": "threshold=0.3" },
        ]);
        assert_eq!(form(&["a@1.pkl", "m.cbm"], Some(steps)), Ok(expected));
        assert!(form(&["z.pkl", "m.cbm"], None).unwrap_err().contains("`--steps z.pkl,m.cbm`"));
    }

    #[test]
    fn no_order_is_guessed_and_no_step_leaves_the_folder() {
        let files = ["scaler.pkl", "model.pkl", "notes.txt", "../outside.pkl"];
        for (steps, expected) in [
            (None, "`--steps model.pkl,scaler.pkl`"),
            (Some(json!(["../outside.pkl"])), "names no file"),
            (Some(json!(["/etc/passwd"])), "names no file"),
            (Some(json!(["notes.txt"])), "is no pickle"),
            (Some(json!(["#model"])), "needs the name of its file"),
            (Some(json!([])), "must be a list"),
            (Some(json!("model.pkl")), "must be a list"),
        ] {
            let refusal = form(&files, steps).unwrap_err();
            assert!(refusal.contains(expected), "{refusal}");
        }
    }
}
