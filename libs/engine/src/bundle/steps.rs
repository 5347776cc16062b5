//! The option `steps`: pickles, or entries of a pickled dict or tuple, that run one after the other as a pipeline.

use std::path::{Component, Path};

use serde::Serialize;
use serde_json::Value;

use super::python_form::{PythonForm, is_pickle, saved_files};
use super::{BundleError, IgnoreRules, Library, OPTIONS_FILE};

pub const STEPS_OPTION: &str = "steps";
/// Steps without a file, which say in which form the next step was trained.
pub const FORM_STEPS: [&str; 2] = ["dense", "sparse"];
const STEPS_MAX: usize = 64;
/// Most files that a refusal lists.
const LISTED_MAX: usize = 12;

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct Step {
    /// Its name in the model's folder. Empty for one of [`FORM_STEPS`], which is the key then.
    file: String,
    /// The key or the index of the estimator, if the file holds a dict or a tuple.
    key: Option<String>,
}

/// Splits `FILE#KEY`. The name of a file may have `#` too, so `is_file` decides; `None` if it accepts no beginning.
pub fn split_step(step: &str, is_file: impl Fn(&str) -> bool) -> Option<(&str, Option<&str>)> {
    let with_keys = step.match_indices('#').map(|(at, _)| (&step[..at], Some(&step[at + 1..])));
    [(step, None)].into_iter().chain(with_keys).find(|(file, _)| is_file(file))
}

/// Returns the steps that the folder's options list, if they have any. Blocking.
pub(super) fn of_folder(folder: &Path, ignored: &IgnoreRules) -> Result<Option<Vec<Step>>, BundleError> {
    let text = std::fs::read_to_string(folder.join(OPTIONS_FILE)).unwrap_or_default();
    let mut options: Value = serde_json::from_str(text.trim_start_matches('\u{feff}')).unwrap_or_default();
    let Some(listed) = options.get_mut(STEPS_OPTION).map(Value::take) else { return Ok(None) };
    let listed = serde_json::from_value::<Vec<String>>(listed).ok();
    let Some(listed) = listed.filter(|listed| (1..=STEPS_MAX).contains(&listed.len())) else {
        let reason =
            format!("{STEPS_OPTION} must be a list of 1 to {STEPS_MAX} names, each FILE or FILE#KEY");
        return Err(BundleError::NoModel(reason));
    };
    listed.iter().map(|step| read(step, folder, ignored)).collect::<Result<_, _>>().map(Some)
}

fn read(step: &str, folder: &Path, ignored: &IgnoreRules) -> Result<Step, BundleError> {
    let refuse = |problem: &str| BundleError::NoModel(format!("the step '{step}' {problem}"));
    let is_inside = |file: &str| {
        Path::new(file).components().all(|part| matches!(part, Component::Normal(_) | Component::CurDir))
            && folder.join(file).is_file()
            && ignored.keeps(folder, &folder.join(file))
    };
    let (file, key) = match (split_step(step, is_inside), step.strip_prefix('#')) {
        (Some((file, key)), _) => (file.to_owned(), key),
        (None, Some(key)) => match &names_of_pickles(&saved_files(folder)?)[..] {
            [only] => (only.clone(), Some(key)),
            _ => return Err(refuse("needs the name of its file, because the model has no single pickle")),
        },
        (None, None) if FORM_STEPS.contains(&step) => {
            return Ok(Step { file: String::new(), key: Some(step.to_owned()) });
        }
        (None, None) => return Err(refuse("names no file in the model's folder")),
    };
    if !is_pickle(&folder.join(&file))? {
        return Err(refuse("is no pickle, joblib or skops file; a model.py can combine other files"));
    }
    Ok(Step { file, key: key.map(str::to_owned) })
}

fn names_of_pickles(found: &[PythonForm]) -> Vec<String> {
    let name = |form: &PythonForm| match form {
        PythonForm::File(Library::Joblib, file) => Some(file.file_name()?.to_string_lossy().into_owned()),
        _ => None,
    };
    let mut names: Vec<String> = found.iter().filter_map(name).collect();
    names.sort();
    names
}

/// The refusal of a folder that has several saved models and no `steps`.
pub(super) fn order_is_needed(found: &[PythonForm]) -> BundleError {
    let (count, names) = (found.len(), names_of_pickles(found));
    let of_code = "a model.py beside them says how they work together";
    BundleError::NoModel(match names.len() {
        2..=LISTED_MAX => format!(
            "the folder has {count} files that may be the model. If they are the steps of a pipeline, name them in the order in which they run, by `--steps {}` or by `{STEPS_OPTION}` in {OPTIONS_FILE}; this list is only alphabetical. Otherwise {of_code}",
            names.join(",")
        ),
        _ => format!("the folder has {count} files that may be the model; {of_code}"),
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn form(files: &[&str], steps: Option<Value>) -> Result<Value, String> {
        let outer = tempfile::tempdir().unwrap();
        let folder = outer.path().join("model");
        std::fs::create_dir(&folder).unwrap();
        for file in files {
            let contents: &[u8] = if file.ends_with(".pkl") { b"\x80\x04." } else { b"text" };
            std::fs::write(folder.join(file), contents).unwrap();
        }
        let options = steps.map_or_else(|| json!({}), |steps| json!({ "steps": steps }));
        std::fs::write(folder.join(OPTIONS_FILE), options.to_string()).unwrap();
        match PythonForm::of(&folder) {
            Ok(Some(PythonForm::Steps(steps))) => Ok(json!(steps)),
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
