//! Runs a plan (a fitted Python model, exported as data) on tensors, and returns the outputs that Python would.
//! Further scores are outputs that only some requests ask for, such as `decision_function`.

use std::sync::Arc;

use bytes::Bytes;
use starling_domain::Signature;
use starling_domain::models::{DataType, TensorSpec};
use starling_tensors::missing::MISSING_TEXT;
use starling_tensors::{bytes_elements, element_count, elements};
use starling_trees::plan::{Column, Output, Plan, Refusal, RefusalKind};

use super::model::{Input, RunThreads, encode, float_column, python_exception, refusal, width};
use crate::Notes;
use crate::runs::run_error::RunError;
use crate::tensor::columns_out::OutputColumn;
use crate::tensor::input_rules::InputRules;

pub(super) struct PlanScoring {
    pub plan: Plan,
    /// The plan's file. Explanations parse the trees from it on demand, since parsed trees are several times larger.
    pub plan_file: Bytes,
    /// The format of that file.
    pub plan_format: u32,
    /// The whole compiled model, of which `plan_file` is a part.
    pub file: Bytes,
    /// Names the engine, and describes how the plan was checked.
    pub note: String,
    pub notes: Notes,
    /// The packages with which it was compiled, if Starling has installed them.
    pub environment: Option<String>,
    /// For each output, the JSON list of the classes that its columns represent.
    pub classes: Vec<Option<Arc<str>>>,
    /// Describes each of the plan's further scores.
    pub further_scores: Vec<TensorSpec>,
    pub mlflow_form: Option<String>,
    /// Whether the library refuses a request without rows.
    pub needs_rows: bool,
}

/// Whether the plan takes the inputs and gives the outputs of this signature.
pub(super) fn fits(plan: &Plan, signature: &Signature) -> bool {
    let has_fixed_width =
        |spec: &TensorSpec| matches!(spec.shape[..], [-1] | [-1, (1..)]) && !spec.data_type.is_half();
    if signature.inputs.is_empty()
        || !signature.inputs.iter().all(has_fixed_width)
        || signature.inputs.iter().map(width).fold(0, usize::saturating_add) != plan.columns
    {
        return false;
    }
    let is_text =
        signature.inputs.iter().flat_map(|spec| vec![spec.data_type == DataType::Bytes; width(spec)]);
    plan.takes(&is_text.collect::<Vec<_>>())
        && plan.outputs.len() == signature.outputs.len()
        && plan.outputs.iter().zip(&signature.outputs).all(|(output, spec)| matches_spec(output, spec))
}

/// Describes those of the model's further scores that the plan computes.
pub(super) fn further_scores(plan: &Plan, rules: &InputRules) -> Vec<TensorSpec> {
    let spec = |(name, shape): (&String, &Vec<i64>)| {
        let spec = TensorSpec {
            name: name.clone(),
            data_type: DataType::Fp64,
            shape: shape.clone(),
            optional: false,
        };
        matches_spec(plan.further_scores.get(name)?, &spec).then_some(spec)
    };
    rules.scores.iter().filter_map(spec).collect()
}

fn matches_spec(output: &Output, spec: &TensorSpec) -> bool {
    let is_element = |label: &Vec<u8>| elements::count(spec.data_type, label) == Some(1);
    let has_its_type = match &output.labels {
        Some(labels) => labels.iter().all(is_element),
        None => matches!(spec.data_type, DataType::Fp32 | DataType::Fp64 | DataType::Int32 | DataType::Int64),
    };
    has_its_type
        && spec.shape.first() == Some(&-1)
        && spec.shape.get(1..).and_then(element_count) == Some(output.width)
}

impl PlanScoring {
    /// The inputs must have `rows` rows each.
    pub(super) fn predict(
        &self,
        signature: &Signature,
        inputs: &[Input],
        rows: usize,
        further: &[&str],
        threads: RunThreads<'_>,
    ) -> Result<Vec<OutputColumn>, RunError> {
        let floats: Vec<_> =
            inputs.iter().map(|it| (it.data_type != DataType::Bytes).then(|| it.floats())).collect();
        let mut columns = Vec::with_capacity(self.plan.columns);
        if rows > 0 {
            for ((input, floats), spec) in inputs.iter().zip(&floats).zip(&signature.inputs) {
                let stride = width(spec);
                for first in 0..stride {
                    columns.push(match floats {
                        Some((data_type, raw)) => {
                            Column::Numbers(float_column(*data_type, raw, first, stride))
                        }
                        None => text_column(
                            &spec.name,
                            bytes_elements::slices(&input.raw).skip(first).step_by(stride),
                        )?,
                    });
                }
            }
        }
        self.predict_columns(signature, &columns, rows, further, threads)
    }

    pub(super) fn predict_columns(
        &self,
        signature: &Signature,
        columns: &[Column<'_>],
        rows: usize,
        further: &[&str],
        threads: RunThreads<'_>,
    ) -> Result<Vec<OutputColumn>, RunError> {
        if rows == 0 && self.needs_rows {
            return Err(RunError::Invalid("the model needs at least one row".into()));
        }

        let refuse = |Refusal { column, kind }| {
            if let RefusalKind::Raised(index) = kind
                && let Some(code) = &self.plan.own_code
            {
                return python_exception(&code.faults[usize::from(index)]);
            }
            // Find the input to which the refused column belongs. Each input covers `width` consecutive columns.
            let mut names =
                signature.inputs.iter().flat_map(|spec| std::iter::repeat_n(&*spec.name, width(spec)));
            refusal(names.nth(column).unwrap_or_default(), kind)
        };

        let scores =
            threads.scores(rows, |part, scores| self.plan.score(columns, part, scores).map_err(refuse))?;

        let column = |output: &Output, spec: &TensorSpec, classes: Option<Arc<str>>| {
            let values = self.plan.output(output, &scores);
            let raw = match &output.labels {
                None => encode(spec.data_type, values),
                Some(labels) => {
                    let mut raw = Vec::with_capacity(8 * values.len());
                    for index in values {
                        let label = labels.get(index as usize);
                        raw.extend_from_slice(
                            label.ok_or_else(|| RunError::Failed("a class has no label".into()))?,
                        );
                    }
                    raw.into()
                }
            };

            let shape = [rows as i64].into_iter().chain(spec.shape[1..].iter().copied()).collect();
            let starts = (spec.data_type == DataType::Bytes).then(|| bytes_elements::starts(&raw));
            Ok(OutputColumn { data_type: spec.data_type, shape, raw, starts, classes, is_json: false })
        };

        let further =
            further.iter().filter_map(|name| self.further_scores.iter().find(|spec| spec.name == *name));
        let further = further.map(|spec| column(&self.plan.further_scores[&spec.name], spec, None));
        let declared = self.plan.outputs.iter().zip(&signature.outputs).zip(&self.classes);
        let declared = declared.map(|((output, spec), classes)| column(output, spec, classes.clone()));
        declared.chain(further).collect()
    }
}

fn text_column<'a>(input: &str, elements: impl Iterator<Item = &'a [u8]>) -> Result<Column<'a>, RunError> {
    let texts =
        elements.map(|element| (element != MISSING_TEXT).then(|| str::from_utf8(element)).transpose());
    let not_text =
        |_| RunError::WrongInput(format!("input '{input}' takes text, and this is not UTF-8").into());
    texts.collect::<Result<_, _>>().map(Column::Texts).map_err(not_text)
}
