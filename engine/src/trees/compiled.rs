//! Opens a Python model, and moves it to the native engine if the runner can export a plan of it that gives the same
//! answers and refusals as the model itself. The Python process then ends.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use starling_reason::Reason;
use starling_trees::plan::PlanFile;

use super::model::{Scoring, TreeModel};
use super::plan_scoring::{self, PlanScoring};
use super::test_rows::{self, TestRows};
use super::{TreeSession, agree, check_is_wanted};
use crate::OnnxRuntime;
use crate::bundle::PythonForm;
use crate::python::{OpenError, PythonSession};
use crate::run_error::RunError;
use crate::run_stop::RunStop;
use crate::session_options::SessionOptions;
use crate::tensor::check::CheckedInput;
use crate::tensor::columns_out::OutputColumn;
use crate::time_limit::with_time_limit;

const TOLERANCE: f64 = 1e-6;
const CHECK_TIME_MAX: Duration = Duration::from_secs(30);
/// Most optional inputs whose absence is tried.
const ABSENT_INPUTS_MAX: usize = 32;

/// The engine that a Python model gets.
pub(crate) enum Opened {
    /// With a sentence that says how it was checked.
    Native(TreeSession, String),
    /// With the reason why it was not compiled; `None` for a model that is code.
    Python(Box<PythonSession>, Option<String>),
}

/// Blocking, for some seconds and more.
pub(crate) fn open(runtime: &OnnxRuntime, path: &Path, options: &SessionOptions) -> Result<Opened, Reason> {
    let in_python = |reason: Option<String>| {
        let session = PythonSession::open(runtime, path, options, false).map_err(OpenError::into_reason)?;
        Ok(Opened::Python(Box::new(session), reason))
    };
    if matches!(PythonForm::of(path), Ok(Some(PythonForm::Code))) {
        return in_python(None);
    }
    if let Err(reason) = check_is_wanted(path, runtime.has_tree_engine) {
        return in_python(Some(reason.to_string()));
    }
    let mut python = match PythonSession::open(runtime, path, options, true) {
        Err(OpenError::Died(_)) => {
            return in_python(Some("its process ended while it was exported".to_owned()));
        }
        opened => Box::new(opened.map_err(OpenError::into_reason)?),
    };
    let Some(exported) = python.take_plan() else { return Ok(Opened::Python(python, None)) };
    let compiled = exported.and_then(|file| {
        let checked = with_time_limit(CHECK_TIME_MAX, |stop| compile(&mut python, file, stop));
        checked.unwrap_or_else(|| Err("the engines could not be compared".to_owned()))
    });
    match compiled {
        Ok((session, note)) => Ok(Opened::Native(session.with_threads(options.threads), note)),
        Err(reason) if python.loss().is_none() => Ok(Opened::Python(python, Some(reason))),
        Err(_) => in_python(Some(format!(
            "its process ended on the test rows, or took more than {CHECK_TIME_MAX:?}"
        ))),
    }
}

/// The error is the reason why the model stays in Python.
fn compile(python: &mut PythonSession, file: Bytes, stop: &RunStop) -> Result<(TreeSession, String), String> {
    let read = PlanFile::read(&file).map_err(|error| error.to_string())?;
    let (declared, input_rules, sample) =
        (python.declared().clone(), python.input_rules().clone(), python.sample());
    let is_whole = !sample.inputs.iter().any(CheckedInput::is_absent);
    if !plan_scoring::fits(&read.plan, &declared) || !input_rules.parameters.is_empty() || !is_whole {
        return Err("it has inputs, outputs or parameters that only Python handles".to_owned());
    }
    let drawn = test_rows::draw(&declared.inputs, &read.probes(), input_rules.is_table);
    let TestRows { mut accepted, mut refused } = drawn.ok_or("no test rows can be made for it")?;
    let note = format!(
        "native engine (equal to {} on {} test rows)",
        read.library,
        with_commas(accepted.iter().map(|request| request.rows).sum())
    );
    accepted.push(python.whole_sample());
    for index in
        (0..declared.inputs.len()).filter(|index| declared.inputs[*index].optional).take(ABSENT_INPUTS_MAX)
    {
        let mut request = python.sample();
        request.inputs[index] = CheckedInput::absent();
        refused.push(request);
    }
    let without_rows = Arc::new(test_rows::request(&declared.inputs, &[]));
    let scoring = PlanScoring {
        needs_rows: python.try_rows(&without_rows, stop).is_err(),
        classes: python.classes().to_vec(),
        mlflow_form: python.mlflow_form().map(str::to_owned),
        plan: read.plan,
        file,
    };
    let model = TreeModel {
        scoring: Scoring::Plan(scoring),
        output_kinds: python.output_kinds().to_vec(),
        feature_names: python.feature_names().to_vec(),
        correction: python.correction().map(str::to_owned),
        sample: Arc::new(sample),
        declared,
        input_rules,
    };
    let mut session = TreeSession::new(model, 1);
    for request in accepted.into_iter().chain(refused).map(Arc::new) {
        session.fill(std::slice::from_ref(&request));
        let found = session.run(stop).map(|ran| ran.columns);
        if let Some(difference) = difference(&session, found, python.try_rows(&request, stop)) {
            return Err(format!("{} {difference}", read.library));
        }
    }
    Ok((session, note))
}

type Answer = Result<Vec<OutputColumn>, RunError>;

/// Says what the library does otherwise than the plan.
fn difference(session: &TreeSession, found: Answer, expected: Answer) -> Option<String> {
    match (found, expected) {
        (Ok(found), Ok(expected)) => {
            let differs = found
                .iter()
                .zip(&expected)
                .position(|(found, expected)| !agree(found, expected, TOLERANCE))?;
            Some(format!(
                "gives other values for '{}' on the test rows",
                session.declared().outputs[differs].name
            ))
        }
        (Err(found), Err(expected))
            if std::mem::discriminant(&found) == std::mem::discriminant(&expected) =>
        {
            None
        }
        (Ok(_), Err(_)) => Some("refuses test rows that its compiled form accepts".to_owned()),
        (Err(found), _) => Some(format!("treats a test row otherwise than its compiled form: {found}")),
    }
}

/// For numbers below a million.
fn with_commas(number: usize) -> String {
    if number < 1_000 { number.to_string() } else { format!("{},{:03}", number / 1_000, number % 1_000) }
}
