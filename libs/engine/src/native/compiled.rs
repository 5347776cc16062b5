//! Opens a Python model, and moves it to the native engine if the runner can export a plan of it that gives the same
//! answers and refusals as the model itself. The Python process then ends.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use starling_domain::Signature;
use starling_domain::models::TensorSpec;
use starling_reason::Reason;
use starling_trees::plan::PlanFile;

use super::compiled_file::{self, Check};
use super::plan_cache::PlanCache;
use super::test_rows::{self, TestRows};
use super::{TreeSession, agree, check_is_wanted, plan_scoring, typical_row};
use crate::EngineContext;
use crate::bundle::PythonForm;
use crate::python::{Export, OpenError, PythonSession, Starting};
use crate::run_error::RunError;
use crate::run_stop::RunStop;
use crate::session::RunOutput;
use crate::session_options::SessionOptions;
use crate::tensor::check::{CheckedInput, CheckedRequest, InputData};
use crate::tensor::scores;
use crate::time_limit::with_time_limit;

const TOLERANCE: f64 = 1e-6;
const CHECK_TIME_MAX: Duration = Duration::from_secs(30);
/// Most optional inputs whose absence is tried.
const ABSENT_INPUTS_MAX: usize = 32;

/// The engine that a Python model gets.
pub(crate) enum Opened {
    Native(TreeSession),
    /// With the reason why it was not compiled; `None` for a model that is code.
    Python(Box<PythonSession>, Option<String>),
}

/// Blocking, for some seconds and more.
pub(crate) fn open(runtime: &EngineContext, path: &Path, options: &SessionOptions) -> Result<Opened, Reason> {
    let in_python = |reason: Option<String>| {
        Ok(Opened::Python(Box::new(PythonSession::open(runtime, path, options)?), reason))
    };
    if matches!(PythonForm::of(path), Ok(Some(PythonForm::Code))) {
        return in_python(None);
    }
    if let Err(reason) = check_is_wanted(path, runtime.has_tree_engine) {
        return in_python(Some(reason.to_string()));
    }
    let starting = Starting::begin(runtime, path, options, true).map_err(OpenError::into_reason)?;
    let (fingerprint, registered) =
        (starting.fingerprint.clone(), runtime.registered().map(Signature::native));
    let folder = runtime.python().and_then(|settings| settings.plans.as_deref());
    let cache = folder.zip(fingerprint.as_deref()).map(|(folder, fingerprint)| PlanCache {
        folder,
        fingerprint,
        registered: registered.as_deref(),
        lowest_level: runtime.lowest_level,
    });
    if let Some(model) = cache.as_ref().and_then(PlanCache::read) {
        return Ok(Opened::Native(TreeSession::new(model, options.threads)));
    }
    let (python, exported) = match starting.load() {
        Err(OpenError::Died(_)) => {
            return in_python(Some("its process ended while it was exported".to_owned()));
        }
        loaded => loaded.map_err(OpenError::into_reason)?,
    };
    let mut python = Box::new(python);
    let Some(exported) = exported else { return Ok(Opened::Python(python, None)) };
    let compiled = exported.and_then(|export| {
        let checked = with_time_limit(CHECK_TIME_MAX, |stop| compile(&mut python, &export, stop));
        checked.unwrap_or_else(|| Err("the engines could not be compared".to_owned()))
    });
    match compiled {
        Ok(session) => {
            if let Some((cache, file)) = cache.zip(session.compiled_file()) {
                cache.write(file);
            }
            Ok(Opened::Native(session.with_threads(options.threads)))
        }
        Err(reason) if python.loss().is_none() => Ok(Opened::Python(python, Some(reason))),
        Err(_) => in_python(Some(format!(
            "its process ended on the test rows, or took more than {CHECK_TIME_MAX:?}"
        ))),
    }
}

/// The error is the reason why the model stays in Python.
fn compile(python: &mut PythonSession, export: &Export, stop: &RunStop) -> Result<TreeSession, String> {
    let Export { plan, reference_rows } = export;
    let read = PlanFile::read(plan).map_err(|error| error.to_string())?;
    let (declared, is_table) = (python.description.declared.clone(), python.description.input_rules.is_table);
    let raw = |input: CheckedInput| if let InputData::Raw(raw) = input.data { Some(raw) } else { None };
    let sample: Option<Vec<_>> = python.sample().inputs.into_iter().map(raw).collect();
    let sample = sample.filter(|_| plan_scoring::fits(&read.plan, &declared));
    let sample = sample.ok_or("it has inputs, outputs or parameters that only Python handles")?;
    let probes = read.probes();
    let typical = python
        .description
        .input_rules
        .is_sample_made_up
        .then(|| typical_row::of(&declared.inputs, &sample, &probes));
    let is_accepted = |row: &Vec<Bytes>| {
        let mut request = python.sample();
        request.inputs.iter_mut().zip(row).for_each(|(input, raw)| input.data = InputData::Raw(raw.clone()));
        python.try_rows(&Arc::new(request), stop).is_ok()
    };
    let sample = typical.filter(is_accepted).unwrap_or(sample);
    let whole_sample = python.whole_sample();
    let drawn = test_rows::draw(&declared.inputs, &read.plan, &probes, &whole_sample, is_table);
    let TestRows { mut accepted, covering, mut refused } = drawn.ok_or("no test rows can be made for it")?;
    let test_rows = accepted.iter().map(|request| request.rows).sum::<usize>().try_into().unwrap_or(u16::MAX);
    let drawn = accepted.len();
    accepted.extend(covering);
    accepted.push(whole_sample);
    let reference = test_rows::of_reference(&declared.inputs, reference_rows);
    accepted.extend(reference.ok_or("its reference rows are damaged")?);
    let substitutes = &python.description.input_rules.absent_as;
    let may_be_absent = |spec: &TensorSpec| spec.optional && !substitutes.contains_key(&spec.name);
    for index in
        (0..declared.inputs.len()).filter(|at| may_be_absent(&declared.inputs[*at])).take(ABSENT_INPUTS_MAX)
    {
        let mut request = python.sample();
        request.inputs[index] = CheckedInput::absent();
        refused.push(request);
    }
    let without_rows = Arc::new(test_rows::request(&declared.inputs, &[]));
    let check = Check { test_rows, needs_rows: python.try_rows(&without_rows, stop).is_err() };
    // The model that is checked is the one that later loads read.
    let model = compiled_file::read(compiled_file::write(&python.description.json, &sample, plan, check));
    let mut session = TreeSession::new(model.map_err(|error| error.to_string())?, 1);
    if let Some(name) = session.input_rules().lacking_scores.first() {
        return Err(format!("it has a `{name}` that only Python computes"));
    }
    let wanted = scores::with_all_scores(&declared, session.input_rules());
    for (index, request) in accepted.into_iter().chain(refused).enumerate() {
        let request = Arc::new(CheckedRequest { wanted: wanted.clone(), ..request });
        session.fill(std::slice::from_ref(&request));
        let found = session.run(stop);
        if found.is_err() && index < drawn {
            // If the library refused them too, nothing would have been compared.
            return Err("no test rows can be made for it".to_owned());
        }
        if let Some(difference) = difference(&session, found, python.try_rows(&request, stop)) {
            return Err(format!("{} {difference}", read.library));
        }
    }
    Ok(session)
}

type Answer = Result<RunOutput, RunError>;

/// Says what the library does otherwise than the plan.
fn difference(session: &TreeSession, found: Answer, expected: Answer) -> Option<String> {
    match (found, expected) {
        (Ok(found), Ok(expected)) => {
            let names = session.declared().outputs.iter().map(|spec| &spec.name);
            let outputs = names.zip(found.columns.iter().zip(&expected.columns));
            let further = found
                .extras
                .iter()
                .zip(&expected.extras)
                .map(|((name, one), (_, other))| (name, (one, other)));
            let (name, _) =
                outputs.chain(further).find(|(_, (found, expected))| !agree(found, expected, TOLERANCE))?;
            Some(format!("gives other values for '{name}' on the test rows"))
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
