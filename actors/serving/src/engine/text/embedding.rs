//! Makes the vector of a text, as the folder of the model says.

use serde_json::{Map, Value};

use super::pooling::Pooling;
use super::prompts::Prompts;
use super::settings::Settings;
use super::steps::{Dense, LaterModule, Module, Step, parts};
use crate::engine::bundle::{MODULES, TextFiles};

pub(super) struct Embedding {
    /// `None` if the graph gives the vector itself.
    pooling: Option<Pooling>,
    steps: Vec<Step>,
    /// Numbers that the graph gives for a token or, if it gives vectors, for a text.
    width: usize,
}

impl Embedding {
    /// Takes the vectors as the graph gives them.
    pub(super) fn of_graph(width: usize) -> Self {
        Self { pooling: None, steps: Vec::new(), width }
    }

    /// Makes vectors of the states of tokens. Blocking.
    pub(super) fn of_states(
        files: &TextFiles,
        settings: &Settings,
        prompts: &Prompts,
        width: usize,
    ) -> Result<Self, String> {
        let modules: Option<Vec<Module>> = files.json(MODULES)?;
        let normalises = settings.normalize.unwrap_or(true);
        let parts = match modules {
            Some(modules) => parts(&modules)?,
            None => normalises.then_some(LaterModule::Normalise).into_iter().collect(),
        };
        let mut pooling: Option<Map<String, Value>> = None;
        let mut steps = Vec::new();
        let mut vector_width = width;
        for part in parts {
            let step = match part {
                LaterModule::Normalise => Step::Normalise,
                LaterModule::Pooling(folder) => {
                    pooling = files.json(&format!("{folder}/config.json"))?;
                    continue;
                }
                LaterModule::Dense(folder) => {
                    let dense = Dense::open(files, &folder)?;
                    let (taken, given) = dense.widths();
                    if taken != vector_width {
                        return Err(format!(
                            "the dense layer in {folder} takes {taken} numbers, and gets {vector_width}"
                        ));
                    }
                    vector_width = given;
                    Step::Dense(dense)
                }
            };
            steps.push(step);
        }
        let includes_prompts = pooling.as_ref().and_then(|config| config.get("include_prompt"));
        if includes_prompts == Some(&Value::Bool(false)) && !prompts.are_empty() {
            return Err("vectors that leave the tokens of prompts out are not supported".to_owned());
        }
        let pooling = Some(Pooling::of(pooling.as_ref(), settings.pooling.as_deref())?);
        Ok(Self { pooling, steps, width })
    }

    /// Number of numbers in a vector.
    pub(super) fn width(&self) -> usize {
        let given = |step: &Step| match step {
            Step::Dense(dense) => Some(dense.widths().1),
            Step::Normalise => None,
        };
        self.steps.iter().rev().find_map(given).unwrap_or(self.width)
    }

    /// Makes the vector of a text with this many `tokens` from the `numbers` that the graph gives for it.
    pub(super) fn vector(&self, numbers: &[f32], tokens: usize) -> Vec<f32> {
        let vector = match self.pooling {
            Some(pooling) => pooling.pool(numbers, self.width, tokens),
            None => numbers.to_vec(),
        };
        self.steps.iter().fold(vector, |vector, step| step.apply(vector))
    }
}
