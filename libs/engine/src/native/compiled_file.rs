//! Reads and writes the file of a compiled model, for `starling model compile` and the cache. It holds no code:
//! only the plan (the fitted model as data), the Python runner's description, and one row of the sample.

use std::io::Read;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use starling_domain::models::TensorSpec;
use starling_strings::with_commas;
use starling_tensors::elements;
use starling_trees::plan::{Container, PlanFile};
use starling_trees::{TreeError, unsupported};

use super::model::{Scoring, TreeModel, width};
use super::plan_scoring::{self, PlanScoring};
use super::session::request;
use crate::error::bounded;
use crate::onnx::output_kind::OutputKind;
use crate::python::{Description, PLAN_BYTES_MAX};
use crate::tensor::input_rules::InputRules;

const COMPILED: Container = Container { magic: b"STARLING", format: 1 };

/// The data is the description, the sample's raw contents for each input, and then the plan.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Header {
    description_bytes: usize,
    sample_bytes: Vec<usize>,
    check: Check,
}

/// The results of comparing the plan with its library.
#[derive(Clone, Copy, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Check {
    pub test_rows: u16,
    /// Whether the library refuses a request without rows.
    pub needs_rows: bool,
    /// The index of a branch of custom code of which the test rows have taken only one side.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub untested_branch: Option<usize>,
}

pub(super) fn write(description: &[u8], sample: &[Bytes], plan: &[u8], check: Check) -> Bytes {
    let sample_bytes = sample.iter().map(Bytes::len).collect();
    let header = Header { description_bytes: description.len(), sample_bytes, check };
    let data = [description, &sample.concat()[..], plan].concat();
    COMPILED.join(&serde_json::to_vec(&header).unwrap_or_default(), &data).into()
}

/// Whether the file begins with the magic number of a compiled model. Blocking.
pub(crate) fn is_compiled_file(path: &Path) -> bool {
    let mut magic = [0; 8];
    std::fs::File::open(path).and_then(|mut file| file.read_exact(&mut magic)).is_ok()
        && magic == *COMPILED.magic
}

/// Blocking.
pub(super) fn open(path: &Path) -> Result<TreeModel, TreeError> {
    if path.metadata().is_ok_and(|metadata| metadata.len() > PLAN_BYTES_MAX) {
        return Err(unsupported(format!("it is larger than {} MiB", PLAN_BYTES_MAX >> 20)));
    }
    let mut model = read(std::fs::read(path).map_err(|error| TreeError::Invalid(error.to_string()))?.into())?;
    // They are about the files from which it was compiled, and were printed then.
    if let Scoring::Plan(scoring) = &mut model.scoring {
        scoring.notes.faults.clear();
    }
    Ok(model)
}

/// Anyone who may push a model may have written the file, so nothing in it is trusted.
pub(super) fn read(file: Bytes) -> Result<TreeModel, TreeError> {
    let (_, header, mut data) = COMPILED.split(&file)?;
    let Header { description_bytes, sample_bytes, check } = serde_json::from_slice(header)
        .map_err(|error| invalid(&format!("its header is corrupt: {error}")))?;
    let mut take = |bytes| take_bytes(&file, &mut data, bytes);
    let description = Description::read(take(description_bytes)?).map_err(|reason| invalid(&reason))?;
    let trained = description.trained_note();

    let Description {
        declared,
        input_rules,
        correction,
        feature_names,
        mlflow_form,
        classes,
        mut notes,
        environment,
        ..
    } = description;

    let sample = sample_bytes.into_iter().map(take).collect::<Result<Vec<_>, _>>()?;
    let plan_file = file.slice_ref(data);
    let PlanFile { plan, library, format: plan_format, .. } = PlanFile::read(&plan_file)?;
    if !plan_scoring::fits(&plan, &declared) || input_rules.takes_parameters() {
        return Err(unsupported("it has inputs, outputs or parameters that only Python handles"));
    }

    let is_one_row =
        |(spec, raw): (&TensorSpec, &Bytes)| elements::count(spec.data_type, raw) == Some(width(spec));
    if sample.len() != declared.inputs.len() || !declared.inputs.iter().zip(&sample).all(is_one_row) {
        return Err(invalid("its sample does not fit its inputs"));
    }

    // `abs` turns the row axis -1 into 1, for the sample's single row.
    let shapes = declared.inputs.iter().map(|spec| spec.shape.iter().map(|length| length.abs()).collect());
    let sample = Arc::new(request(shapes.zip(sample).collect()));
    let note = bounded(format!(
        "native engine (equal to {library} on {} test rows){trained}",
        with_commas(check.test_rows.into())
    ));
    let untested = plan.own_code.as_ref().and_then(|code| code.branches.get(check.untested_branch?));
    notes.details.extend(untested.map(|(_, location)| {
        bounded(format!("The test rows took only one side of a condition {location}; add a row for the other side to the sample."))
    }));
    let needs_rows = check.needs_rows;

    // Further scores are optional outputs, such as `decision_function`. The plan may lack some that Python computes.
    let further_scores = plan_scoring::further_scores(&plan, &input_rules);
    let is_lacking = |name: &&String| further_scores.iter().all(|spec| spec.name != **name);
    let lacking_scores = input_rules.scores.keys().filter(is_lacking).cloned().collect();
    Ok(TreeModel {
        scoring: Scoring::Plan(Box::new(PlanScoring {
            plan,
            plan_file,
            plan_format,
            file,
            note,
            notes,
            environment,
            classes,
            further_scores,
            mlflow_form,
            needs_rows,
        })),
        output_kinds: vec![OutputKind::Tensor; declared.outputs.len()],
        declared,
        input_rules: InputRules { is_compiled: true, lacking_scores, ..input_rules },
        feature_names,
        sample,
        correction,
    })
}

/// Removes the first `bytes` from `data`, which is a part of `file`, and returns them without a copy.
fn take_bytes(file: &Bytes, data: &mut &[u8], bytes: usize) -> Result<Bytes, TreeError> {
    let taken = data.split_off(..bytes).ok_or_else(|| invalid("it is truncated"))?;
    Ok(file.slice_ref(taken))
}

fn invalid(reason: &str) -> TreeError {
    TreeError::Invalid(bounded(reason.to_owned()))
}

#[cfg(test)]
pub(super) mod tests {
    use proptest::prelude::*;
    use serde_json::{Value, json};
    use starling_domain::FeatureLevel;

    use super::*;
    use crate::native::TreeSession;
    use crate::runs::run_stop::RunStop;

    fn description() -> Value {
        let tensor =
            |name: &str, datatype: &str| json!({ "name": name, "datatype": datatype, "shape": [-1] });
        let rules = json!({ "accepts_null": true, "is_table": true, "parameters": [], "categories": {}, "ignored": [1] });
        json!({
            "inputs": [tensor("x", "FP64"), { "name": "note", "datatype": "BYTES", "shape": [-1, 1], "optional": true }],
            "outputs": [tensor("output", "FP64")], "input_rules": rules, "feature_names": [],
        })
    }

    /// Computes `2 x + 1`, and its sample has `x = 3`.
    fn file_with(description: &Value, format: u32) -> Bytes {
        let linear = json!({ "linear": { "weights": [0, 8], "bases": ["1.0"] } });
        let plan = json!({
            "library": "scikit-learn", "columns": 2, "lookups": [], "outputs": [{ "steps": [], "labels": null }],
            "members": [{ "features": [{ "source": { "number": 0 }, "ops": [] }], "predictor": linear, "steps": [] }],
        });
        let plan =
            Container { magic: b"STARPLAN", format }.join(plan.to_string().as_bytes(), &2_f64.to_le_bytes());
        let sample = [Bytes::copy_from_slice(&3_f64.to_le_bytes()), vec![0; 4].into()];
        write(
            description.to_string().as_bytes(),
            &sample,
            &plan,
            Check { test_rows: 4_096, needs_rows: false, untested_branch: None },
        )
    }

    pub(crate) fn valid_file() -> Bytes {
        file_with(&description(), 1)
    }

    fn answer(model: TreeModel) -> Option<Bytes> {
        let mut session = TreeSession::new(model, 1);
        session.fill_with_samples(2);
        Some(session.run(&RunStop::new().ok()?).ok()?.columns.pop()?.raw)
    }

    #[test]
    fn a_file_answers_as_its_plan_and_any_changed_or_missing_byte_is_noticed() {
        crate::testing::runtime();
        let file = valid_file();
        assert_eq!(answer(read(file.clone()).unwrap()).unwrap(), 7_f64.to_le_bytes().repeat(2));
        for at in 0..file.len() {
            let mut changed = file.to_vec();
            changed[at] ^= 1;
            assert!(read(changed.into()).is_err() && read(file.slice(..at)).is_err(), "{at}");
        }
    }

    #[test]
    fn plans_of_all_formats_are_read_and_format_4_needs_level_21() {
        for format in 1..=4 {
            let session = TreeSession::new(read(file_with(&description(), format)).unwrap(), 1);
            assert_eq!(session.check_level(FeatureLevel::new(20)).is_ok(), format < 4, "{format}");
            assert!(session.check_level(FeatureLevel::new(21)).is_ok(), "{format}");
        }
    }

    fn leaves(value: &mut Value) -> Vec<&mut Value> {
        match value {
            Value::Array(items) => items.iter_mut().flat_map(leaves).collect(),
            Value::Object(fields) => fields.values_mut().flat_map(leaves).collect(),
            _ => vec![value],
        }
    }

    proptest! {
        #[test]
        fn a_damaged_description_behind_a_right_checksum_is_refused_or_runs_without_a_panic(
            changes in prop::collection::vec((any::<prop::sample::Index>(), prop::sample::select(vec![
                json!(0), json!(2), json!(-1), json!(i64::MAX), json!(i64::MIN), json!("BYTES"), json!("FP32"), json!("BOOL"),
                json!("x"), json!(true), json!(false),
            ])), 1..3),
        ) {
            crate::testing::runtime();
            let mut description = description();
            for (at, value) in changes {
                **at.get_mut(&mut leaves(&mut description)) = value;
            }
            let _ = read(file_with(&description, 1)).map(answer);
        }
    }
}
