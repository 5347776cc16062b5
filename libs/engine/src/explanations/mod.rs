//! Computes SHAP values (factors): how far each input of a row moved the prediction away from the mean
//! prediction for the background data.
//!
//! The value of a set of inputs is the mean prediction for rows that take these inputs from the explained
//! row, and the others from each background row. So the factors add up to the prediction minus the mean
//! prediction for the background.
//!
//! ```text
//! trees         exactly, from the splits in the model's file  trees/
//! other models  from predictions for mixtures of rows         mixtures.rs, coalitions.rs
//! ```

mod batch_size;
mod coalitions;
mod columns;
mod logged_rows;
mod mixtures;
mod shares;
mod table;
mod target;
#[cfg(test)]
mod tests;
mod trees;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::OnceLock;

use batch_size::GrowingBatch;
use coalitions::PermutationSampling;
use columns::Columns;
pub use logged_rows::adapt_missing_values;
use mixtures::Mixtures;
pub use mixtures::ModelRunner;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use starling_domain::Signature;
use starling_domain::models::OutputClasses;
use strum::{IntoStaticStr, VariantArray};
pub use table::Background;
use table::InputRows;
use target::default_output;
use trees::PreparedTrees;

use crate::batching::oversize::SplitRequest;
use crate::bundle::{ModelKind, chain_parts};
use crate::named_columns::checked;
use crate::outputs::output_classes::{for_columns, for_output};
use crate::outputs::output_ref::is_same_class;
use crate::outputs::score::{Score, find_output};
use crate::remote::RemoteLink;
use crate::tensor::check::{CheckedInput, CheckedRequest, InputData};
use crate::{EngineContext, InferError, message_tensors};

/// Inputs that count as one feature, by the name of that feature. An input with several elements can be named as a
/// whole (`x`) or by an element, counted from 1 (`x[3]`).
pub type Groups = BTreeMap<String, Vec<String>>;

/// Selects what is explained, and which factors are listed.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FactorOptions {
    /// An output, or a column of it such as `quantiles[2]`; `None` for [`default_output`].
    pub output: Option<String>,
    /// The name of a class or, if the output names none, its index from 0.
    pub class: Option<String>,
    pub direction: FactorSign,
    pub groups: Groups,
}

/// The sign of the factors that an explanation lists.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, IntoStaticStr, VariantArray)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum FactorSign {
    #[default]
    Both,
    /// Factors that raised the explained number.
    Positive,
    /// Factors that lowered it.
    Negative,
}

impl FactorSign {
    pub fn name(self) -> &'static str {
        self.into()
    }

    pub fn named(name: &str) -> Option<Self> {
        Self::VARIANTS.iter().copied().find(|direction| direction.name() == name)
    }

    pub fn includes(self, value: f64) -> bool {
        match self {
            Self::Both => value != 0.0,
            Self::Positive => value > 0.0,
            Self::Negative => value < 0.0,
        }
    }
}

/// Explains the predictions of one version against one background.
#[derive(Debug)]
pub struct Explainer {
    signature: Signature,
    background: InputRows,
    columns: Columns,
    trees: Option<PreparedTrees>,
    /// The output to explain, with its column or class if that is fixed.
    choice: Score,
    /// The class that the user has selected, unless `choice` fixes one.
    class: Option<String>,
    direction: FactorSign,
    /// Classes of the explained output, if the model's file names them. For trees, the first model call supplies
    /// them.
    classes: OnceLock<Vec<String>>,
    /// Set for a Python model. Each explanation starts with the size that the last one has found.
    batch_size: Option<Mutex<GrowingBatch>>,
    /// Reason why a node no longer runs the model for explanations.
    pub halted: Mutex<Option<String>>,
}

/// The output value that is explained.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExplainedOutput {
    pub output: String,
    /// Index in the row of the output, counted from 0. For probabilities, this is the class.
    pub element: usize,
    /// Name of that class, if the model names its classes.
    pub class: Option<String>,
}

/// The scale on which the factors of a prediction add up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scale {
    /// The output value itself.
    Answer,
    /// The log-odds, from which the model computes the probability.
    LogOdds,
    /// The raw score of trees before another link function, such as softmax or the exponential of a Poisson model.
    Score,
}

/// How far an input, or a group of them, moved the prediction.
#[derive(Debug, Clone, PartialEq)]
pub struct Factor {
    /// Name of the input or the group. Elements of an input are counted from 1: `x[3]`.
    pub input: String,
    /// Negative if the input made the number smaller.
    pub value: f64,
}

/// The explanation of one number. `base` and all values add up to it, on its scale.
#[derive(Debug, Clone, PartialEq)]
pub struct Attribution {
    pub target: ExplainedOutput,
    pub scale: Scale,
    /// Mean over the background.
    pub base: f64,
    /// In the order of the inputs.
    pub values: Vec<Factor>,
    /// Bound on the sampling error, which holds for nearly all values; `None` if the values are exact.
    pub error: Option<f64>,
}

/// Reason why the predictions of a version cannot be explained.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ExplainerError {
    #[error("the model reads texts, whose words have no factors yet")]
    Texts,
    #[error(
        "input '{0}' has more than one axis in each row, as images have, whose parts have no factors yet"
    )]
    Images(String),
    #[error(
        "the model has no probability or other floating-point output to explain, apart from labels; push a version that also returns its probability"
    )]
    NoNumbers,
    #[error(
        "every input has a default, and such inputs have no factors; push a version that requires the inputs to explain"
    )]
    OnlyDefaults,
    #[error("the output cannot be explained: {0}")]
    Output(String),
    /// The text names the input.
    #[error("the background cannot be used: {0}")]
    Background(String),
    /// The text names the group.
    #[error("the groups cannot be used: {0}")]
    Groups(String),
    #[error(
        "{columns} inputs and {rows} background rows need too many runs of the model; take fewer background rows"
    )]
    TooWide { columns: usize, rows: usize },
    #[error("the model cannot be read: {0}")]
    Model(String),
}

impl Explainer {
    /// Reads the trees of the model, if it has any and its inputs reach them unchanged, and tries whether they
    /// give the model's predictions. Otherwise, predictions will be explained by more runs of the model.
    /// Blocking.
    pub fn open(
        runtime: &EngineContext,
        path: &Path,
        signature: &Signature,
        classes: &[OutputClasses],
        background: Background,
        options: &FactorOptions,
    ) -> Result<Self, ExplainerError> {
        let kind = ModelKind::new(path).map_err(|error| ExplainerError::Model(error.to_string()))?;
        let first_kind = chain_parts(path).unwrap_or_default().first().map_or(kind, |part| part.kind);
        if first_kind == ModelKind::Text {
            return Err(ExplainerError::Texts);
        }

        if kind == ModelKind::Remote {
            let link = RemoteLink::from_version(runtime, path);
            link.and_then(|link| link.check_repeatable())
                .map_err(|reason| ExplainerError::Model(reason.into()))?;
        }

        let choice = match &options.output {
            Some(output) => find_output(&signature.outputs, classes, output)
                .map_err(|error| ExplainerError::Output(error.to_string()))?,
            None => {
                let output = default_output(&signature.outputs).ok_or(ExplainerError::NoNumbers)?;
                let class = for_output(classes, &signature.outputs[output].name)
                    .and_then(OutputClasses::picked_class);
                Score { output, column: None, class: class.map(str::to_owned) }
            }
        };

        if choice.column.is_some() && options.class.is_some() {
            return Err(ExplainerError::Output(
                "both a column and a class are named; leave one out".to_owned(),
            ));
        }
        let name = &signature.outputs[choice.output].name;
        if let Some((picked, wanted)) = choice.class.as_ref().zip(options.class.as_ref())
            && !is_same_class(picked, wanted)
        {
            return Err(ExplainerError::Output(format!(
                "output '{name}' is the score of '{picked}', and not of '{wanted}'"
            )));
        }

        let classes = Some(for_columns(classes, name).to_vec()).filter(|classes| !classes.is_empty());
        let class = if choice.class.is_none() { options.class.clone() } else { None };

        let Background(background) = background;
        let columns = Columns::new(signature, &background, &options.groups)?;
        let trees = if kind.is_chain() {
            None
        } else {
            PreparedTrees::find(runtime, path, signature, &background, choice.output)
        };
        if trees.is_none() {
            // Fail now if an explanation would need too many runs of the model.
            mixtures::pairs(&columns, &background)?;
        }

        Ok(Self {
            signature: signature.clone(),
            background,
            columns,
            trees,
            choice,
            class,
            direction: options.direction,
            classes: classes.map(OnceLock::from).unwrap_or_default(),
            batch_size: (kind.needs_python() && runtime.plan_file().is_none())
                .then(|| Mutex::new(GrowingBatch::FIRST)),
            halted: Mutex::default(),
        })
    }

    pub fn direction(&self) -> FactorSign {
        self.direction
    }

    /// Required inputs that the background lacks. They have no factors, and stay as they are in the row.
    pub fn left_out(&self) -> &[String] {
        &self.columns.left_out
    }

    /// Explains each row of a request. The same row and `seed` have the same factors; further rows increment
    /// the seed. The request, and those that the runner gets, have the form that the model takes.
    pub fn explain(
        &self,
        request: CheckedRequest,
        seed: u64,
        runner: &mut ModelRunner<'_>,
    ) -> Result<Vec<Attribution>, InferError> {
        let mut request = checked::to_listed(&self.signature, request);
        let rows_max = runner.rows_max;
        let call_time_max = runner.call_time_max;
        let mut run = |rows: CheckedRequest| (runner.run)(checked::to_native(&self.signature, rows)?);
        let runner = &mut ModelRunner { rows_max, call_time_max, run: &mut run };
        for (input, spec) in request.inputs.iter_mut().zip(&self.signature.inputs) {
            if let InputData::Typed(contents) = &input.data {
                input.data =
                    InputData::Raw(message_tensors::encode(spec.data_type, contents).unwrap_or_default());
            }
        }
        // Entries after the signature's inputs hold the request's parameters, which every row needs.
        let parameters = request.inputs.split_off(self.signature.inputs.len());
        let mut rows = self.split_rows(request);
        rows.iter_mut().for_each(|row| row.inputs.extend(parameters.iter().map(table::copy_of_raw)));
        let seeds = (0_u64..).map(|row| seed.wrapping_add(row));
        rows.iter().zip(seeds).map(|(row, seed)| self.explain_row(row, seed, runner)).collect()
    }

    /// Divides a request into its rows, even if the model does not allow batching.
    fn split_rows(&self, request: CheckedRequest) -> Vec<CheckedRequest> {
        // The background knows how many elements a row of each input has, which gives the number of rows.
        let mut inputs = request.inputs.iter().zip(&self.background.inputs);
        let rows =
            inputs.find_map(|(input, cells)| Some(input.elements / cells.as_ref()?.width)).unwrap_or(1);
        let has_all_rows =
            |input: &CheckedInput| input.is_absent() || input.shape.first() == Some(&(rows as i64));
        if rows < 2 || !request.inputs.iter().all(has_all_rows) {
            return vec![request];
        }
        let request = CheckedRequest { rows, ..request };
        SplitRequest::new(&request, &self.signature).parts(1).collect()
    }

    fn explain_row(
        &self,
        row: &CheckedRequest,
        seed: u64,
        runner: &mut ModelRunner<'_>,
    ) -> Result<Attribution, InferError> {
        let signature = &self.signature;
        let output = self.choice.output;
        let rows = self.background.with_row(signature, row)?;
        let lock_batch_size = || self.batch_size.as_ref().map(|size| size.lock());
        let batch_size = lock_batch_size().map(|size| *size);
        let mut mixtures = Mixtures { signature, row, rows: &rows, output, runner, batch_size };
        let (target, scale, shap_values) = match &self.trees {
            Some(trees) => {
                let explained_row = self.background.rows;
                let row_numbers = trees.numbers(&rows, |_| explained_row);
                let values = trees.predict_numbers(&row_numbers);
                // The trees lack the class names, so run the model once to learn them.
                if values.len() > 1 && self.classes.get().is_none() {
                    let _ = self.classes.set(mixtures.predict_row()?.classes);
                }
                let target = self.target(&values, &[])?;
                let shap_values = trees.compute_shap(&row_numbers, target.element, &self.columns);
                (target, trees.scale(), shap_values)
            }
            None => {
                let pairs = mixtures::pairs(&self.columns, &self.background)
                    .map_err(|error| InferError::InvalidArgument(error.to_string()))?;
                let alone = mixtures.predict_row()?;
                let target = self.target(&alone.values, &alone.classes)?;
                let shap_values = mixtures.compute_shap(
                    &alone,
                    target.element,
                    &self.columns,
                    PermutationSampling { pairs, seed },
                )?;
                if let Some((mut known, found)) = lock_batch_size().zip(mixtures.batch_size) {
                    *known = found;
                }
                (target, Scale::Answer, shap_values)
            }
        };

        if !shap_values.values.iter().chain([&shap_values.base]).all(|value| value.is_finite()) {
            return Err(InferError::InvalidArgument(format!(
                "output '{}' has no factors here, because it is not a finite number for all rows that the explanation needs",
                target.output
            )));
        }

        let factor = |(name, value): (&String, f64)| Factor { input: name.clone(), value };
        Ok(Attribution {
            target,
            scale,
            base: shap_values.base,
            values: self.columns.names.iter().zip(shap_values.values).map(factor).collect(),
            error: shap_values.error,
        })
    }

    /// Chooses which of a row's output `values` to explain. `classes` are those of the response, if there is one.
    fn target(&self, values: &[f64], classes: &[String]) -> Result<ExplainedOutput, InferError> {
        let output = self.signature.outputs[self.choice.output].name.clone();
        let mut lists = self.classes.get().map(Vec::as_slice).into_iter().chain([classes]);
        let classes = lists.find(|classes| classes.len() == values.len()).unwrap_or_default();
        match target::choose_column(values, classes, self.choice.column, self.class.as_deref()) {
            Ok(element) => {
                let class = classes.get(element).or(self.choice.class.as_ref()).cloned();
                Ok(ExplainedOutput { output, element, class })
            }
            Err(problem) => Err(InferError::InvalidArgument(format!("output '{output}' {problem}"))),
        }
    }
}
