//! A check of `starling ci`: a model whose Python code was compiled for the native engine must predict as it does
//! in Python.

use std::sync::Arc;

use indicatif::HumanCount;
use starling_engine::EngineOptions;
use starling_engine::native::{TOLERANCE, is_close};
use starling_rows::model::{Element, RowModel, Tensor};
use starling_worker::scoring::local_scorer::{LocalScorer, ModelFile};
use tempfile::NamedTempFile;

use super::CiArgs;
use super::report::Check;
use crate::CliError;
use crate::packing::artifact::LocalArtifact;

const ENGINES: &str = "engines";

/// Without rows, the check fails only if the user has asked for it.
pub(super) fn without_rows(args: &CiArgs, has_live: bool) -> Check {
    let problem = "the compiled code was not compared with Python on real rows";
    if args.requests.is_some() || (has_live && args.options.requires_native_engine()) {
        Check::failed(ENGINES, format!("{problem}, because there are none; give some with --requests"))
    } else {
        Check::informational(ENGINES, format!("{problem}; give --against or --requests"))
    }
}

/// Runs the rows on both engines, and reports how many differ.
/// `in_python` is the model with `engine: python`. Each row runs alone, so that refusals are compared too.
pub(super) async fn check(
    native: &Arc<LocalScorer>,
    in_python: LocalArtifact,
    options: EngineOptions,
    rows: Vec<Vec<Tensor>>,
) -> Result<Check, CliError> {
    let file = NamedTempFile::new()
        .map_err(|error| CliError::Local(format!("cannot create temporary files for the model: {error}")))?;
    in_python.save(file.path())?;

    let python = LocalScorer::open(ModelFile::at(file.path()), options, 1).await;
    let python = python.map_err(|error| CliError::Local(format!("with --engine python: {error}")))?;
    let count = HumanCount(rows.len() as u64);
    let mut differences =
        (1_u64..).zip(rows).filter_map(|(number, row)| Some((number, difference(native, &python, row)?)));
    Ok(tokio::task::block_in_place(|| match differences.next() {
        None => Check::passed(ENGINES, format!("the native engine and Python agree on {count} rows")),
        Some((number, first)) => {
            let differing = HumanCount(1 + differences.count() as u64);
            Check::failed(
                ENGINES,
                format!(
                    "the native engine and Python differ on {differing} of {count} rows. In row {number}, {first}"
                ),
            )
        }
    }))
}

/// Describes how the engines disagree on a row. They agree if their outputs match, or if both reject the row.
fn difference(native: &LocalScorer, python: &LocalScorer, row: Vec<Tensor>) -> Option<String> {
    match (native.run(row.clone()), python.run(row)) {
        (Ok(actual), Ok(expected)) => {
            let (output, _) =
                actual.iter().zip(&expected).find(|(actual, expected)| !agree(actual, expected))?;
            Some(format!("'{}' has other values", output.name))
        }
        (Err(_), Err(_)) => None,
        (Err(error), Ok(_)) => Some(format!("only the native engine refuses: {error}")),
        // Python's error may quote a logged row.
        (Ok(_), Err(_)) => Some("only Python refuses".to_owned()),
    }
}

fn agree(actual: &Tensor, expected: &Tensor) -> bool {
    let are_close = |data_type, bytes| {
        let mut pairs = actual.raw.chunks(bytes).zip(expected.raw.chunks(bytes));
        pairs.all(|(actual, expected)| is_close(data_type, actual, expected, TOLERANCE))
    };
    if actual.shape != expected.shape {
        return false;
    }
    match expected.element {
        Element::Fp32 => are_close(Element::Fp32, size_of::<f32>()),
        Element::Fp64 => are_close(Element::Fp64, size_of::<f64>()),
        _ => actual.raw == expected.raw,
    }
}
