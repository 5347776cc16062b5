//! Tests Python models whose processes die.

use rustix::process::{Pid, Signal, kill_process};

use super::faults::restarts;
use super::shapes::with_input;
use super::*;
use crate::versions::testing::{WAIT_TIMEOUT, int64_values, key, python_model, runtime_with_python};

/// Answers with the number of its process. The first process that sees a negative number dies, and each that
/// sees 0. A run with 7 lasts until `MARK` exists, which is a path.
const DIES_ONCE: &str = r#"
import os, time

sample = [1, 2]
independent_rows = True


def predict(numbers):
    if numbers[0] < 0 and not os.path.exists(MARK):
        open(MARK, "w").close()
        os._exit(1)
    if 0 in numbers:
        print("no zeros", flush=True)
        os._exit(2)
    while numbers[0] == 7 and not os.path.exists(MARK):
        time.sleep(0.01)
    return [os.getpid()] * len(numbers)
"#;

async fn load_python(host: &VersionHost, code: &str) -> (tempfile::TempDir, Arc<LoadedVersion>) {
    let folder = python_model(code);
    let settings = VersionSettings::default();
    let path = folder.path().to_owned();
    let inspection = tokio::task::spawn_blocking(move || runtime_with_python().inspect(&path, &settings));
    let signature = Arc::new(inspection.await.unwrap().unwrap().signature);
    let version = host.load(key("python"), folder.path().to_owned(), signature, settings).await.unwrap();
    (folder, version)
}

async fn answer(version: &LoadedVersion, number: i64) -> Result<i64, InferError> {
    let request = raw_request("input", "INT64", &[1], int64_bytes(&[number]));
    let answer = version.infer(request, Some(Instant::now() + WAIT_TIMEOUT)).await?;
    Ok(int64_values(&answer.response.raw_output_contents[0])[0])
}

async fn process_of(version: &LoadedVersion, number: i64) -> i64 {
    answer(version, number).await.unwrap()
}

#[tokio::test]
async fn a_process_that_dies_costs_no_request() {
    let folder = tempfile::tempdir().unwrap();
    let mark = folder.path().join("mark");
    let registry = prometheus::Registry::new();
    let host = VersionHost::start(runtime_with_python(), &registry).await.unwrap();
    let (_model, version) = load_python(&host, &DIES_ONCE.replace("MARK", &format!("{mark:?}"))).await;
    let first = process_of(&version, 1).await;
    let second = process_of(&version, -1).await;
    assert!(mark.exists());
    assert_ne!(first, second);

    kill_process(Pid::from_raw(second as i32).unwrap(), Signal::KILL).unwrap();
    eventually("it is replaced although nobody asks", || restarts(&registry) == 2).await;
    assert_ne!(process_of(&version, 1).await, second);
    assert_eq!(version.failure(), None);
    eventually("it is well again", || version.pause().is_none()).await;

    let error = answer(&version, 0).await.unwrap_err().to_string();
    let reason = "it is not tried again: its process has ended: exit status: 2";
    assert!(error.ends_with(reason), "{error}");
}

#[tokio::test]
async fn of_requests_that_ran_together_only_the_one_that_ends_processes_fails() {
    let folder = tempfile::tempdir().unwrap();
    let mark = folder.path().join("mark");
    let host = VersionHost::start(runtime_with_python(), &prometheus::Registry::new()).await.unwrap();
    let (_model, version) = load_python(&host, &DIES_ONCE.replace("MARK", &format!("{mark:?}"))).await;
    let query = |number: i64| {
        let version = Arc::clone(&version);
        tokio::spawn(async move { answer(&version, number).await })
    };
    let first = query(7);
    until_waiting(&version, 1, 0).await;
    let together = [1, 0, 2].map(query);
    until_waiting(&version, 4, 3).await;
    std::fs::write(&mark, "").unwrap();
    assert!(first.await.unwrap().is_ok());
    let answered = futures::future::join_all(together).await;
    let answered: Vec<bool> = answered.into_iter().map(|answer| answer.unwrap().is_ok()).collect();
    assert_eq!(answered, [true, false, true]);
}

#[tokio::test]
async fn a_version_that_was_stored_as_batchable_is_not_batched_without_a_declaration() {
    let host = VersionHost::start(runtime_with_python(), &prometheus::Registry::new()).await.unwrap();
    let (_model, version) = load_python(&host, "sample = [1, 2]\npredict = sorted\n").await;
    assert!(version.signature.batchable);
    assert!(version.batching_notice().unwrap().contains("--max-batch"));
    let numbers = [9, 3, 7, 1, 8, 2];
    let answers = futures::future::join_all(numbers.map(|number| process_of(&version, number))).await;
    assert_eq!((version.max_batch(), &answers[..]), (1, &numbers[..]));
    // The rows of one request stay in one call.
    let complete = version.infer(raw_request("input", "INT64", &[3], int64_bytes(&[3, 1, 2])), None).await;
    assert_eq!(int64_values(&complete.unwrap().response.raw_output_contents[0]), [1, 2, 3]);
}

#[tokio::test]
async fn inputs_may_differ_in_length_and_a_failure_is_the_callers_only_if_the_lengths_caused_it() {
    const RANKS: &str = r#"
sample = {"query": [1], "documents": [2]}


def predict(inputs):
    queries, documents = list(inputs["query"]), list(inputs["documents"])
    if 13 in documents:
        raise RuntimeError("a bug")
    assert len(queries) in (1, len(documents))
    return [queries[0] * document for document in documents]
"#;
    let host = VersionHost::start(runtime_with_python(), &prometheus::Registry::new()).await.unwrap();
    let (_model, version) = load_python(&host, RANKS).await;
    let query = |queries: &[i64], documents: &[i64]| {
        let request = raw_request("query", "INT64", &[queries.len() as i64], int64_bytes(queries));
        let shape = [documents.len() as i64];
        version.infer(with_input(request, "documents", "INT64", &shape, int64_bytes(documents)), None)
    };
    let answer = query(&[2], &[1, 2, 3]).await.unwrap();
    assert_eq!(int64_values(&answer.response.raw_output_contents[0]), [2, 4, 6]);
    let mistake = query(&[2, 2], &[1, 2, 3]).await.unwrap_err();
    let lengths = "axis 0 is 3 in 'documents' and 2 in 'query'";
    assert!(matches!(&mistake, InferError::InvalidArgument(text) if text.contains(lengths)), "{mistake:?}");
    let bug = query(&[2], &[1, 2, 13]).await.unwrap_err();
    assert!(matches!(bug, InferError::Internal(_)), "{bug:?}");
}
