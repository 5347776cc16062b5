//! Tests models of the standard library in real processes.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use starling_domain::codec::FEATURE_LEVEL_SUPPORTED;
use starling_domain::models::{TensorSpec, VersionSettings};
use starling_reason::Reason;

use crate::InferError;
use crate::devices::Device;
use crate::runs::run_error::RunError;
use crate::runs::run_stop::RunStop;
use crate::runs::time_limit::with_time_limit;
use crate::sessions::local_model::{LocalModel, TableInput};
use crate::sessions::session::ModelSession;
use crate::sessions::session_options::SessionOptions;
use crate::tensor::check::check;
use crate::tensor::columns_out::OutputColumn;
use crate::testing::{eventually, python_model, raw_request, runtime, runtime_with_python};

/// Doubles numbers. Some numbers have it do something else.
const DOUBLES: &str = r#"
import os, subprocess, sys

sample = [1.0, 2.0, 3.0]


def predict(numbers):
    if numbers[0] == -1:
        raise ValueError("it is negative")
    if numbers[0] == -2:
        raise RuntimeError("it is odd")
    if numbers[0] == -3:
        sys.exit(3)
    if numbers[0] == -4:
        return bytearray(2 << 30)
    if numbers[0] == -5:
        print("goodbye", flush=True)
        os._exit(7)
    if numbers[0] == -6:
        print(subprocess.Popen(["sleep", "3600"]).pid, file=open(PID_FILE, "w"), flush=True)
        while True:
            pass
    return [2 * number for number in numbers]
"#;

/// Gives numbers back. Some numbers have it do something else.
const BAD_DAYS: &str = r#"
import ctypes, multiprocessing, os, re, time

sample = [1.0, 2.0]


def print_much():
    print("x" * 50_000_000)


def fork():
    if os.fork() == 0:
        time.sleep(3600)


def use_a_pool():
    with multiprocessing.Pool(2) as pool:
        assert pool.map(abs, [-1, 1]) == [1, 1]


def predict(numbers):
    if numbers[0] == -1:
        ctypes.string_at(0)
    if numbers[0] == -2:
        re.match("(a+)+$", "a" * 64 + "b")
    if numbers[0] == -3:
        return []
    {3: print_much, 4: fork, 5: use_a_pool}.get(numbers[0], int)()
    return numbers
"#;

fn open(model: &Path, options: &SessionOptions) -> Result<ModelSession, String> {
    ModelSession::open(&runtime_with_python(), model, options).map_err(|error| error.to_string())
}

fn fill(session: &mut ModelSession, numbers: &[f64]) {
    let raw = numbers.iter().flat_map(|number| number.to_le_bytes()).collect();
    let request = raw_request("input", "FP64", &[numbers.len() as i64], raw);
    let request = check("m", session.declared(), request).unwrap();
    session.fill(&[Arc::new(request)]);
}

fn run(session: &mut ModelSession, numbers: &[f64]) -> Result<Vec<f64>, RunError> {
    fill(session, numbers);
    let ran = session.run(&RunStop::new().unwrap())?;
    Ok(doubles(&ran.columns[0]))
}

fn doubles(column: &OutputColumn) -> Vec<f64> {
    column.raw.as_chunks::<8>().0.iter().map(|bytes| f64::from_le_bytes(*bytes)).collect()
}

#[test]
fn the_sample_gives_the_signature_and_rows_share_runs() {
    let model = python_model(
        "sample = {'age': [41, 7], 'name': ['Ada', 'Bo']}\n\
         independent_rows = True\n\
         def predict(people):\n    \
             return {'adult': [age > 17 for age in people['age']], 'name': people['name']}\n",
    );
    let inspection = runtime_with_python().inspect(model.path(), &VersionSettings::default()).unwrap();
    let specs = |specs: &[TensorSpec]| {
        let one = |spec: &TensorSpec| format!("{} {} {:?}", spec.name, spec.data_type.name(), spec.shape);
        specs.iter().map(one).collect::<Vec<_>>().join(", ")
    };
    assert_eq!(specs(&inspection.signature.inputs), "age INT64 [-1], name BYTES [-1]");
    assert_eq!(specs(&inspection.signature.outputs), "adult BOOL [-1], name BYTES [-1]");
    assert_eq!((inspection.signature.batchable, inspection.notice), (true, None));
}

#[test]
fn the_rows_of_a_table_share_a_call_only_as_far_as_it_is_declared() {
    // The trial sees nothing, because the sample is sorted.
    let sorts = python_model("sample = [1.0, 2.0]\npredict = sorted\n");
    let flagged = python_model("independent_rows = True\nsample = [1.0, 2.0]\npredict = list\n");
    let inspection = runtime_with_python().inspect(sorts.path(), &VersionSettings::default()).unwrap();
    assert_eq!(inspection.notice, None);
    assert!(inspection.speed_note.unwrap().contains("`independent_rows = True`"));
    for (model, max_batch, expected) in [
        (&sorts, None, (false, 1)),
        (&sorts, Some(8), (true, 8)),
        (&flagged, None, (true, usize::MAX)),
        (&flagged, Some(1), (false, 1)),
    ] {
        let runtime = runtime_with_python();
        let model =
            LocalModel::open_with_max_batch(&runtime, model.path(), Device::Cpu, 1, max_batch).unwrap();
        assert_eq!((model.takes_many_rows(), model.rows_max()), expected, "{max_batch:?}");
    }
}

#[test]
fn the_process_reads_no_more_than_was_written_for_a_request() {
    let model = python_model("sample = [1.0]\npredict = list\n");
    let mut session = open(model.path(), &SessionOptions::INSPECTION).unwrap();
    assert_eq!(run(&mut session, &[71.0, 72.0, 73.0]).unwrap(), [71.0, 72.0, 73.0]);
    let one_number = raw_request("input", "FP64", &[1], 5_f64.to_le_bytes().to_vec());
    let mut short = check("m", session.declared(), one_number).unwrap();
    // As if the node's own check had a fault.
    short.inputs[0].shape = vec![3];
    session.fill(&[Arc::new(short)]);
    let expected = "input 'input' has 8 bytes, which do not fit the shape [3]".to_owned();
    assert_eq!(session.run(&RunStop::new().unwrap()).err(), Some(RunError::WrongInput(expected.into())));
}

#[test]
fn a_model_whose_rows_depend_on_each_other_runs_them_one_by_one() {
    let model = python_model("sample = [1.0, 2.0]\ndef predict(x): return [sum(x)] * len(x)\n");
    let inspection = runtime_with_python().inspect(model.path(), &VersionSettings::default()).unwrap();
    assert!(!inspection.signature.batchable);
}

#[test]
fn errors_identify_the_party_at_fault_and_the_process_survives() {
    let model = python_model(DOUBLES);
    let options = SessionOptions { max_memory_bytes: Some(512 << 20), ..SessionOptions::INSPECTION };
    let mut session = open(model.path(), &options).unwrap();
    let invalid = RunError::Invalid(Reason::quoting(
        "ValueError (model.py, line 9)",
        "ValueError: it is negative (model.py, line 9)",
    ));
    assert_eq!(run(&mut session, &[-1.0]), Err(invalid));
    for (number, kind, message, line) in [
        (-2.0, "RuntimeError", ": it is odd", 11),
        (-3.0, "SystemExit", ": 3", 13),
        (-4.0, "MemoryError", "", 15),
    ] {
        let index = format!("(model.py, line {line})");
        let expected = Reason::quoting(format!("{kind} {index}"), format!("{kind}{message} {index}"));
        assert_eq!(run(&mut session, &[number]), Err(RunError::Failed(expected)));
    }
    assert_eq!(run(&mut session, &[4.0, 0.5]).unwrap(), [8.0, 1.0]);
    assert_eq!(session.loss(), None);
}

#[test]
fn a_process_that_exits_reports_the_reason_and_the_session_is_lost() {
    let model = python_model(DOUBLES);
    let mut session = open(model.path(), &SessionOptions::INSPECTION).unwrap();
    // Its output may be about another caller.
    let expected = "its process has ended: exit status: 7";
    assert_eq!(run(&mut session, &[-5.0]), Err(RunError::Failed(expected.into())));
    assert_eq!(session.loss().unwrap(), expected);
}

#[test]
fn side_effects_of_a_model_do_not_change_its_predictions() {
    let model = python_model(BAD_DAYS);
    let mut session = open(model.path(), &SessionOptions::INSPECTION).unwrap();
    // The model prints 50 MB in a line, forks, and uses a pool of processes.
    for number in [3.0, 4.0, 5.0, 6.0] {
        assert_eq!(run(&mut session, &[number]), Ok(vec![number]));
    }
    let too_few = "predict gave 'output' of shape (0,) for 2 rows".to_owned();
    assert_eq!(run(&mut session, &[-3.0, 1.0]), Err(RunError::Failed(too_few.into())));
    assert_eq!(session.loss(), None);
    let crash = run(&mut session, &[-1.0]).unwrap_err().to_string();
    assert!(
        crash.starts_with("its process has ended: signal: 11 (SIGSEGV)") && !crash.contains("model.py"),
        "{crash}"
    );
}

#[test]
fn a_run_in_c_code_that_never_lets_go_of_the_interpreter_is_ended() {
    let model = python_model(BAD_DAYS);
    let mut session = open(model.path(), &SessionOptions::INSPECTION).unwrap();
    fill(&mut session, &[-2.0]);
    let ran = with_time_limit(Duration::from_millis(500), |stop| session.run(stop).map(|_| ())).unwrap();
    assert_eq!(ran.unwrap_err().to_string(), "its process has ended: it was ended");
}

#[test]
fn a_row_that_ends_the_process_is_refused_and_the_others_are_answered() {
    let model = python_model(DOUBLES);
    let model = LocalModel::open(&runtime_with_python(), model.path(), Device::Cpu, 2).unwrap();
    let answer = |number: f64| {
        let raw = Bytes::copy_from_slice(&number.to_le_bytes());
        model.infer_rows(vec![TableInput { name: "input".to_owned(), shape: vec![1], raw }])
    };
    let refused = answer(-5.0).unwrap_err();
    assert!(
        matches!(&refused, InferError::RefusedByModel(reason) if reason.ends_with("exit status: 7")),
        "{refused}"
    );
    assert_eq!(doubles(&answer(4.0).unwrap()[0]), [8.0]);
}

#[tokio::test]
async fn a_run_that_takes_too_long_ends_with_all_that_it_has_started() {
    let pid_file = tempfile::NamedTempFile::new().unwrap();
    let model = python_model(&DOUBLES.replace("PID_FILE", &format!("'{}'", pid_file.path().display())));
    let mut session = open(model.path(), &SessionOptions::INSPECTION).unwrap();
    fill(&mut session, &[-6.0]);
    let ran = with_time_limit(Duration::from_secs(2), |stop| session.run(stop).map(|_| ())).unwrap();
    assert_eq!(ran.unwrap_err().to_string(), "its process has ended: it was ended");
    let child: u32 = fs::read_to_string(pid_file.path()).unwrap().trim().parse().unwrap();
    let child = format!("/proc/{child}/stat");
    // A killed process may still wait for its parent.
    let is_alive = || fs::read_to_string(&child).is_ok_and(|state| !state.contains(") Z "));
    eventually("the child of the model has ended", || !is_alive()).await;
}

#[test]
fn a_model_that_cannot_be_loaded_reports_the_reason() {
    for (code, expected) in [
        ("sample = [1]\n", "model.py has no function `predict`"),
        (
            "import no_such_package\n",
            "ModuleNotFoundError: No module named 'no_such_package' (model.py, line 1)",
        ),
        (
            "sample = [1.0, 2.0]\ndef predict(x): return [1.0]\n",
            "predict gave 'output' of shape (1,) for 2 rows",
        ),
        ("import os\nos._exit(4)\n", "its process has ended: exit status: 4"),
    ] {
        let reason = open(python_model(code).path(), &SessionOptions::INSPECTION).err().expect(code);
        assert!(reason.starts_with(expected), "{reason}");
    }
    let model = python_model(DOUBLES);
    fs::write(model.path().join("requirements.txt"), "no-such-package==1.5 # pinned\n").unwrap();
    let reason = open(model.path(), &SessionOptions::INSPECTION).err().unwrap();
    assert!(reason.contains("no-such-package 1.5, which is not installed"), "{reason}");
    let reason =
        ModelSession::open(&runtime(), model.path(), &SessionOptions::INSPECTION).err().unwrap().to_string();
    assert!(reason.contains("config key `python`"), "{reason}");
}

#[test]
fn a_push_that_requires_the_native_engine_must_compile() {
    let model = python_model(DOUBLES);
    fs::write(model.path().join("starling.json"), r#"{"engine": "native"}"#).unwrap();
    let runtime = runtime_with_python().for_cluster_at(FEATURE_LEVEL_SUPPORTED);
    let error = runtime.inspect(model.path(), &VersionSettings::default()).unwrap_err().to_string();
    assert!(error.contains("use --engine python"), "{error}");
}
