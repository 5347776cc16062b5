//! Opens a Python model, and moves it to the native engine if the runner can export a plan of it that gives the same
//! predictions and refusals as the model itself. The Python process then ends.
//! A refusal is an error that the model raises for a row. The runner is the Python process that loads the model, and
//! the sample is the model's example input. Custom code (`own_code`) is Python that the user wrote, as opposed to a
//! library's estimator.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use starling_domain::Signature;
use starling_domain::models::TensorSpec;
use starling_reason::Reason;
use starling_trees::TreeError;
use starling_trees::plan::{FaultStatus, Plan, PlanFile, Probes};

use super::compiled_file::{self, Check};
use super::model::python_exception;
use super::near_scores::NearScores;
use super::plan_cache::PlanCache;
use super::test_rows::{self, TestRows};
use super::{Comparison, TreeSession, calls, check_is_wanted, is_required, plan_scoring, typical_row};
use crate::EngineContext;
use crate::bundle::PythonModelFormat;
use crate::python::{Export, ExportInstructions, OpenError, PythonSession, StartingProcess, Tracing};
use crate::runs::run_error::RunError;
use crate::runs::run_stop::RunStop;
use crate::runs::time_limit::with_time_limit;
use crate::sessions::session::RunOutput;
use crate::sessions::session_options::SessionOptions;
use crate::tensor::check::{CheckedInput, CheckedRequest, InputData};
use crate::tensor::scores;

pub(super) const CHECK_TIME_MAX: Duration = Duration::from_secs(30);
const OWN_CODE_CHECK_TIME_MAX: Duration = Duration::from_secs(100);
/// After its essential rows, the check of custom code continues with further ones for this long.
const FURTHER_ROWS_TIME: Duration = Duration::from_secs(10);
/// At most one in this many test rows may differ because of rounding; see [`NearScores`].
const ROWS_PER_ROUNDING_MISMATCH: usize = 100;
/// Maximum number of optional inputs whose absence is tried.
const ABSENT_INPUTS_MAX: usize = 32;

/// The engine that a Python model gets.
pub(crate) enum OpenedEngine {
    Native(TreeSession),
    /// Holds the reason why the model was not compiled; `None` for a Python script that was not to be compiled.
    Python(Box<PythonSession>, Option<String>),
}

/// Opens the model natively if a plan is cached or passes the comparison, and otherwise in Python. Blocks for seconds
/// or longer.
pub(crate) fn open(
    runtime: &EngineContext,
    path: &Path,
    options: &SessionOptions,
) -> Result<OpenedEngine, Reason> {
    let in_python = |reason| open_in_python(runtime, path, options, reason);
    let is_code = matches!(PythonModelFormat::new(path), Ok(Some(PythonModelFormat::Code)));
    if let Err(reason) = check_is_wanted(path) {
        return in_python((!is_code).then(|| reason.to_string()));
    }

    let compiles_custom_code = is_required(path) || runtime.tries_own_code();
    let tracing = if compiles_custom_code {
        Some(Tracing::Compile)
    } else {
        runtime.gives_advice.then_some(Tracing::Advise)
    };
    if is_code && !compiles_custom_code {
        let (python, reason) = calls::open(runtime, path, options, tracing)?;
        return Ok(OpenedEngine::Python(Box::new(python), reason));
    }

    let instructions = ExportInstructions { exports_plan: true, tracing, allows_native_calls: false };
    let starting =
        StartingProcess::begin(runtime, path, options, instructions).map_err(OpenError::into_reason)?;
    let fingerprint = starting.fingerprint.clone();
    let registered = runtime.registered().map(Signature::native);
    let folder = runtime.python().and_then(|settings| settings.plans.as_deref());
    let cache = folder.zip(fingerprint.as_deref()).map(|(folder, fingerprint)| PlanCache {
        folder,
        fingerprint,
        registered: registered.as_deref(),
        lowest_level: runtime.lowest_level,
    });

    let cached =
        cache.as_ref().and_then(PlanCache::read).map(|model| TreeSession::new(model, options.threads));

    // Custom code may read files and variables when it is imported, so it must be exported again. Its cache entry
    // only lets the comparison be skipped below, if the new plan is identical.
    if let Some(session) = cached.as_ref().filter(|session| !session.has_own_code()) {
        return Ok(OpenedEngine::Native(session.clone()));
    }

    let (python, exported) = match starting.load() {
        Err(OpenError::Died(_)) => {
            return in_python(Some("its process ended while it was exported".to_owned()));
        }
        loaded => loaded.map_err(OpenError::into_reason)?,
    };
    let mut python = Box::new(python);

    let Some(exported) = exported else { return Ok(OpenedEngine::Python(python, None)) };
    if let Some(session) = cached
        && exported.as_ref().is_ok_and(|export| session.plan_file() == Some(&export.plan[..]))
        && session.declared() == &python.description.declared
    {
        return Ok(OpenedEngine::Native(session));
    }

    let time_max = if compiles_custom_code { OWN_CODE_CHECK_TIME_MAX } else { CHECK_TIME_MAX };
    let compiled = exported.and_then(|export| {
        let checked =
            with_time_limit(time_max, |stop| compile(&mut python, &export, Comparison::Close, stop));
        checked.unwrap_or_else(|| Err("the engines could not be compared".to_owned()))
    });
    match compiled {
        Ok(session) => {
            if let Some((cache, file)) = cache.zip(session.compiled_file()) {
                cache.write(file);
            }
            Ok(OpenedEngine::Native(session.with_threads(options.threads)))
        }
        Err(reason) if python.loss().is_none() => Ok(OpenedEngine::Python(python, Some(reason))),
        Err(_) => {
            in_python(Some(format!("its process ended on the test rows, or took more than {time_max:?}")))
        }
    }
}

fn open_in_python(
    runtime: &EngineContext,
    path: &Path,
    options: &SessionOptions,
    reason: Option<String>,
) -> Result<OpenedEngine, Reason> {
    Ok(OpenedEngine::Python(Box::new(PythonSession::open(runtime, path, options)?), reason))
}

/// Builds a native session from the export, generates test rows, and compares both engines on them. The error is the
/// reason why the model stays in Python.
pub(super) fn compile(
    python: &mut PythonSession,
    export: &Export,
    comparison: Comparison,
    stop: &RunStop,
) -> Result<TreeSession, String> {
    let Export { plan, reference_rows } = export;
    let read = PlanFile::read(plan).map_err(|error| error.to_string())?;
    let declared = python.description.declared.clone();
    let is_table = python.description.input_rules.is_table;
    let raw = |input: CheckedInput| if let InputData::Raw(raw) = input.data { Some(raw) } else { None };
    let sample: Option<Vec<_>> = python.sample().inputs.into_iter().map(raw).collect();
    let sample = match sample {
        Some(sample) if plan_scoring::fits(&read.plan, &declared) => sample,
        _ => return Err("it has inputs, outputs or parameters that only Python handles".to_owned()),
    };
    let probes = read.probes();
    let sample = typical_sample(python, &sample, &probes, stop).unwrap_or(sample);
    let complete_sample = python.complete_sample();
    let drawn =
        test_rows::draw(&declared.inputs, &read.plan, &probes, &complete_sample, is_table, comparison);
    let TestRows { mut accepted, covering, mut refused, one_sided } =
        drawn.ok_or("no test rows can be made for it")?;
    let test_rows = accepted.iter().map(|request| request.rows).sum::<usize>().try_into().unwrap_or(u16::MAX);
    let own_code = read.plan.own_code.as_ref();

    // For custom code, the first request (plain integers) and the last (integers with missing values) are essential.
    // Those in between are compared only while time remains.
    let further = if own_code.is_some() && accepted.len() > 2 {
        accepted.drain(1..accepted.len() - 1).collect()
    } else {
        Vec::new()
    };
    let generated_requests = accepted.len();
    accepted.extend(covering);
    accepted.push(complete_sample);
    let reference = test_rows::from_reference(&declared.inputs, reference_rows);
    accepted.extend(reference.ok_or("its reference rows are corrupt")?);

    // Both engines must also agree on requests that leave out an optional input.
    refused.extend(requests_with_absent_input(python));
    let without_rows = Arc::new(test_rows::request(&declared.inputs, &[]));
    let needs_rows = python.try_rows(&without_rows, stop).is_err();

    // `one_sided` has the conditions in custom code that came out the same for all test rows.
    let untested_branch =
        own_code.and_then(|code| code.branches.iter().position(|(column, _)| one_sided.contains(column)));
    let description = python.description.json.clone();
    let file_for = |test_rows| {
        compiled_file::write(&description, &sample, plan, Check { test_rows, needs_rows, untested_branch })
    };
    let open = |file| open_file(file).map_err(|error| error.to_string());

    // Open the session from the serialized file, so that the comparison tests exactly what later loads will read.
    let file = file_for(test_rows);
    let mut session = open(file.clone())?;
    if let Some(name) = session.input_rules().lacking_scores.first() {
        return Err(format!("it has a `{name}` that only Python computes"));
    }

    // Compare the engines.
    let wanted = scores::with_all_scores(&declared, session.input_rules());
    let mut skipped_rows = 0;
    let further = while_time_remains(further, &mut skipped_rows);
    let requests = accepted.into_iter().chain(refused).chain(further);
    let requests = requests.map(|request| Arc::new(CheckedRequest { wanted: wanted.clone(), ..request }));
    let engines = Engines { python, session: &mut session, file: &file, read: &read };
    if let Some(reason) = disagreement(engines, requests, generated_requests, comparison, stop) {
        return Err(reason);
    }
    if skipped_rows == 0 {
        return Ok(session);
    }

    // The file records how many rows were compared, so write it again with the lower count.
    open(file_for(test_rows.saturating_sub(skipped_rows.try_into().unwrap_or(u16::MAX))))
}

/// One model in both engines.
struct Engines<'a> {
    python: &'a mut PythonSession,
    session: &'a mut TreeSession,
    /// The compiled file from which `session` was opened.
    file: &'a Bytes,
    read: &'a PlanFile,
}

/// Runs the requests on both engines, and describes the first difference that rounding does not explain. The native
/// engine must accept the first `generated_requests` of them.
fn disagreement(
    engines: Engines<'_>,
    requests: impl Iterator<Item = Arc<CheckedRequest>>,
    generated_requests: usize,
    comparison: Comparison,
    stop: &RunStop,
) -> Option<String> {
    let Engines { python, session, file, read } = engines;
    let mut near_scores = None;
    let mut rounding_mismatches = 0;
    let mut compared_rows = 0;
    for (index, request) in requests.enumerate() {
        session.fill(std::slice::from_ref(&request));
        let found = session.run(stop);
        if found.is_err() && index < generated_requests {
            // These rows were generated to be accepted. If both engines refused them, no prediction would be compared.
            return Some("no test rows can be made for it".to_owned());
        }
        if request.rows == 1 && found.as_ref().is_err_and(|error| is_plan_limitation(&read.plan, error)) {
            continue;
        }
        if comparison == Comparison::Exact && found.is_err() {
            continue;
        }

        compared_rows += request.rows;
        let expected = python.try_rows(&request, stop);
        if let Some(difference) = difference(session, &found, &expected, comparison) {
            let excused = if read.plan.own_code.is_some()
                && let Ok(expected) = expected
            {
                let near = near_scores.get_or_insert_with(|| NearScores::new(session, file));
                near.as_mut().and_then(|near| near.rounding_mismatches(&request, &expected, stop))
            } else {
                None
            };
            let Some(excused) = excused else { return Some(format!("{} {difference}", read.library)) };
            rounding_mismatches += excused;
        }
    }

    (rounding_mismatches * ROWS_PER_ROUNDING_MISMATCH > compared_rows)
        .then(|| "the last digits of a score decide its result for too many test rows".to_owned())
}

/// Returns a typical row to use instead of a synthetic sample, provided that Python accepts it.
fn typical_sample(
    python: &mut PythonSession,
    sample: &[Bytes],
    probes: &[Probes<'_>],
    stop: &RunStop,
) -> Option<Vec<Bytes>> {
    if !python.description.input_rules.is_sample_made_up {
        return None;
    }
    let row = typical_row::build(&python.description.declared.inputs, sample, probes);
    let mut request = python.sample();
    request.inputs.iter_mut().zip(&row).for_each(|(input, raw)| input.data = InputData::Raw(raw.clone()));
    python.try_rows(&Arc::new(request), stop).is_ok().then_some(row)
}

/// Returns copies of the sample that each leave out one optional input.
fn requests_with_absent_input(python: &PythonSession) -> impl Iterator<Item = CheckedRequest> {
    let inputs = &python.description.declared.inputs;
    let substitutes = &python.description.input_rules.absent_as;
    let may_be_absent = |spec: &TensorSpec| spec.optional && !substitutes.contains_key(&spec.name);
    (0..inputs.len()).filter(move |at| may_be_absent(&inputs[*at])).take(ABSENT_INPUTS_MAX).map(|index| {
        let mut request = python.sample();
        request.inputs[index] = CheckedInput::absent();
        request
    })
}

fn open_file(file: Bytes) -> Result<TreeSession, TreeError> {
    compiled_file::read(file).map(|model| TreeSession::new(model, 1))
}

/// Yields requests for [`FURTHER_ROWS_TIME`] after the first is reached, and counts the rows of the others.
fn while_time_remains(
    requests: Vec<CheckedRequest>,
    skipped_rows: &mut usize,
) -> impl Iterator<Item = CheckedRequest> {
    let mut deadline = None;
    requests.into_iter().filter(move |request| {
        let has_time = Instant::now() < *deadline.get_or_insert_with(|| Instant::now() + FURTHER_ROWS_TIME);
        *skipped_rows += if has_time { 0 } else { request.rows };
        has_time
    })
}

/// Whether the plan has refused a row that it cannot compute as Python does.
fn is_plan_limitation(plan: &Plan, error: &RunError) -> bool {
    let mut faults = plan.own_code.iter().flat_map(|code| &code.faults);
    faults.any(|fault| fault.status == FaultStatus::Limit && python_exception(fault) == *error)
}

type RunResult = Result<RunOutput, RunError>;

/// Describes how the library's result differs from the plan's.
fn difference(
    session: &TreeSession,
    found: &RunResult,
    expected: &RunResult,
    comparison: Comparison,
) -> Option<String> {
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
                outputs.chain(further).find(|(_, (found, expected))| !comparison.holds(found, expected))?;
            Some(format!("gives other values for '{name}' on the test rows"))
        }
        (Err(RunError::Declined(found, _)), Err(RunError::Declined(expected, _))) if found != expected => {
            Some("declines a test row with another status than its compiled form".to_owned())
        }
        (Err(found), Err(expected)) if std::mem::discriminant(found) == std::mem::discriminant(expected) => {
            None
        }
        (Ok(_), Err(_)) => Some("refuses test rows that its compiled form accepts".to_owned()),
        (Err(found), _) => Some(format!("treats a test row differently from its compiled form: {found}")),
    }
}
