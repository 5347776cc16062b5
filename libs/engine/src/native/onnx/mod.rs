//! Moves an ONNX graph that is only a tree ensemble to the tree engine, if both engines give the same outputs for
//! rows that are on and next to its thresholds.

pub(crate) mod operator;
pub(crate) mod source;

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use starling_domain::Signature;
use starling_domain::models::DataType;
use starling_tensors::bytes_elements;
use starling_trees::{Ensemble, Precision, Scorer, SplitTest, TreeError, unsupported};

use super::model::{Output, OutputContents, Scoring, TreeModel, TreeScoring, encode};
use super::session::request;
use super::{TreeSession, agree, check_is_wanted};
use crate::Notes;
use crate::onnx::onnx_messages::{NodeProto, graph_of, has_operator};
use crate::onnx::onnx_session::OnnxSession;
use crate::runs::run_stop::RunStop;
use crate::tensor::check::CheckedRequest;
use crate::tensor::columns_out::OutputColumn;
use crate::tensor::input_rules::InputRules;

pub(crate) const ENSEMBLE: &str = "TreeEnsemble";
/// Operators that exporters put around an ensemble. The comparison shows whether they change a value.
const WRAPPERS: [&str; 8] = ["Cast", "Concat", "Constant", "Identity", "Mul", "Reshape", "Squeeze", "ZipMap"];
/// Enough rows to test both scoring kernels: one takes a block of 128 rows, and the other walks the trees for the rest.
const COMPARED_ROWS: usize = 132;
const COLUMNS_MAX: usize = 1 << 16;
const TOLERANCE: f64 = 1e-5;

/// Returns `None` if the graph has no trees, and otherwise a session or the reason why ONNX Runtime keeps the model.
/// Blocking.
pub(crate) fn try_native_session(
    onnx: &mut OnnxSession,
    path: &Path,
    threads: usize,
) -> Option<Result<TreeSession, TreeError>> {
    let has_trees = has_operator(path, ENSEMBLE);
    has_trees.then(|| check_is_wanted(path).and_then(|()| compile(onnx, path, threads)))
}

fn compile(onnx: &mut OnnxSession, path: &Path, threads: usize) -> Result<TreeSession, TreeError> {
    let graph = graph_of(path).ok_or_else(|| unsupported("its file is larger than 256 MiB"))?;
    let is_other =
        |node: &&NodeProto| !node.op_type.starts_with(ENSEMBLE) && !WRAPPERS.contains(&node.op_type.as_str());
    if let Some(other) = graph.node.iter().find(is_other) {
        return Err(unsupported(format!("its graph also has the operator {}", other.op_type)));
    }
    let declared = onnx.declared().clone();
    let layout = layout(&declared)
        .ok_or_else(|| unsupported("its inputs are not matrices of numbers with any number of rows"))?;
    let found = source::find(&graph, &declared, &layout);
    let (node, features) = found.ok_or_else(|| unsupported("its graph is more than one ensemble"))?;
    let ensemble =
        operator::read(node, &features.columns).filter(|ensemble| operator::has_plain_labels(node, ensemble));
    let mut ensemble =
        ensemble.ok_or_else(|| unsupported(format!("it uses rare attributes of {}", node.op_type)))?;
    ensemble.precision =
        if features.data_type == DataType::Fp64 { Precision::Double } else { Precision::Single };

    let failed =
        |error: &dyn std::fmt::Display| unsupported(format!("the engines could not be compared: {error}"));
    let stop = RunStop::new().map_err(|error| failed(&error))?;
    let rows = [Arc::new(rows_at_thresholds(&declared, &ensemble, COMPARED_ROWS))];
    onnx.fill(&rows);
    let expected = onnx.run(&stop).map_err(|error| failed(&error))?.columns;
    let outputs = expected.iter().map(|column| output_like(column, node, &ensemble)).collect::<Option<_>>();
    let differs = || unsupported("ONNX Runtime gives other outputs than its trees alone");
    let model = TreeModel {
        scoring: Scoring::Trees(TreeScoring {
            scorer: Scorer::new(&ensemble)?,
            link: ensemble.link,
            scores_per_row: ensemble.scores.len(),
            outputs: outputs.ok_or_else(differs)?,
            categories: Vec::new(),
            refuses_unknown_categories: false,
            missing: None,
            notes: Notes::default(),
        }),
        output_kinds: onnx.output_kinds().to_vec(),
        input_rules: InputRules::default(),
        feature_names: onnx.feature_names(),
        sample: Arc::new(rows_at_thresholds(&declared, &ensemble, 1)),
        correction: None,
        declared,
    };
    let mut session = TreeSession::new(model, threads);
    session.fill(&rows);
    let found = session.run(&stop).map_err(|error| failed(&error))?.columns;
    if found.iter().zip(&expected).all(|(found, expected)| agree(found, expected, TOLERANCE)) {
        Ok(session)
    } else {
        Err(differs())
    }
}

/// Returns the type and the columns of each input, if all are matrices of a fixed width. Columns are numbered across
/// the inputs: the widths 2 and 3 give `0..2` and `2..5`.
fn layout(signature: &Signature) -> Option<Vec<Option<source::EnsembleFeatures>>> {
    let mut end = 0;
    let mut inputs = Vec::new();
    for spec in &signature.inputs {
        let is_number =
            matches!(spec.data_type, DataType::Fp32 | DataType::Fp64 | DataType::Int32 | DataType::Int64);
        if !is_number || spec.optional {
            return None;
        }
        let [-1, width @ (1..)] = spec.shape[..] else { return None };
        let first = end;
        end += usize::try_from(width).ok().filter(|width| first + width <= COLUMNS_MAX)?;
        let features =
            source::EnsembleFeatures { columns: (first..end).collect(), data_type: spec.data_type };
        inputs.push(Some(features));
    }
    if inputs.is_empty() { None } else { Some(inputs) }
}

/// Makes rows whose values are thresholds of their column, the neighbours of those, and special values.
fn rows_at_thresholds(signature: &Signature, ensemble: &Ensemble, rows: usize) -> CheckedRequest {
    let mut thresholds = vec![vec![0.0]; signature.inputs.iter().map(|spec| spec.shape[1] as usize).sum()];
    for split in &ensemble.splits {
        thresholds[split.column].extend_from_slice(match &split.test {
            SplitTest::AtMost(limit)
            | SplitTest::Below(limit)
            | SplitTest::AtLeast(limit)
            | SplitTest::Above(limit) => std::slice::from_ref(limit),
            SplitTest::NonZeroAtMost(limit) | SplitTest::NotEqual(limit) => std::slice::from_ref(limit),
            SplitTest::OneOf(numbers) => numbers,
            SplitTest::Category(_) => &[],
        });
    }

    let mut random = SmallRng::seed_from_u64(0);
    let mut rest = &thresholds[..];
    let inputs = signature.inputs.iter().map(|spec| {
        let columns = rest.split_off(..spec.shape[1] as usize).unwrap_or_default();
        let values = columns.iter().cycle().take(rows * columns.len()).map(|thresholds| {
            let value = thresholds.choose(&mut random).copied().unwrap_or_default();
            // Choose at random between the threshold itself, a neighbouring number and a special value.
            match (random.random_range(0..32), spec.data_type) {
                (0..16, DataType::Int32 | DataType::Int64) => value.floor() + 1.0,
                (special @ 0..4, _) => [f64::NAN, f64::INFINITY, f64::NEG_INFINITY, -0.0][special],
                (4..14, DataType::Fp32) => (value as f32).next_up().into(),
                (4..14, _) => value.next_up(),
                (14..20, _) => (value as f32).next_down().into(),
                _ => value,
            }
        });
        (vec![rows as i64, spec.shape[1]], encode(spec.data_type, values.collect()))
    });
    request(inputs.collect())
}

/// Chooses what an output holds by its type and shape. The comparison then confirms it.
fn output_like(column: &OutputColumn, node: &NodeProto, ensemble: &Ensemble) -> Option<Output> {
    let (integers, strings) = operator::class_labels(node);
    let labels = |labels: Vec<Vec<u8>>| {
        (labels.len() == ensemble.scores.len().max(2)).then_some(OutputContents::Label(labels))
    };
    let length_prefixed = |label: &Bytes| bytes_elements::single(label);
    let contents = match column.data_type {
        DataType::Fp32 | DataType::Fp64 => OutputContents::Predictions,
        DataType::Int64 => labels(integers.iter().map(|label| label.to_le_bytes().to_vec()).collect())?,
        DataType::Bytes => labels(strings.iter().map(length_prefixed).collect())?,
        _ => return None,
    };
    let row_shape = column.shape.get(1..)?.to_vec();
    Some(Output { contents, data_type: column.data_type, row_shape, classes: column.classes.clone() })
}
