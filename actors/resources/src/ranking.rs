//! `kind: Ranking`, which holds the `rank` of a model: its responses have only the best rows, in order. Serving reads the
//! document when it builds the routing table.
//!
//! `score_in` finds the output to rank by. `served_score_in`, which serving uses, also accepts a predicted class.

use schemars::JsonSchema;
use serde::Deserialize;
use starling_domain::models::OutputClasses;
use starling_domain::{Signature, State};
use starling_serving::request_schema::ranking::{RANKING_KIND, RankRules, RankScoreError};
use starling_serving::request_schema::{RequestSchema, declared};

use crate::pass_through::PassThrough;
use crate::signals::{Monitored, Probe, Signal};
use crate::{FieldError, Kind, Subject};

/// Upper limit of the `top` field, because the positions of the returned rows are also sent in a header.
const TOP_MAX: u32 = 1_000;

/// How the rows of a request are ranked. The resource has the name of its model.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Ranking {
    /// The field with the id of each candidate, such as `item_id`. It is returned like a pass-through field.
    pub items: String,
    /// How many items a response has at most, from 1 to 1000.
    pub top: u32,
    /// The output with the score, or one element of it such as `probabilities[click]`. Higher is better. Default: the only
    /// output with one float for each row, or else the probability of the class 1 if the classes are 0 and 1.
    pub by: Option<String>,
}

impl Ranking {
    pub fn from_model(state: &State, model: &str) -> Option<Self> {
        serde_json::from_value(declared::spec(state, RANKING_KIND, model)?).ok()
    }

    fn rules(&self) -> RankRules {
        let Self { items, top, by } = self.clone();
        RankRules { items, top, by }
    }

    /// Fails if a new version could not be ranked. Returns a warning if it has no score, only a predicted class.
    pub fn check_version(
        &self,
        signature: &Signature,
        classes: &[OutputClasses],
    ) -> Result<Option<String>, RankScoreError> {
        let outputs = &signature.outputs;
        let output_index = self.rules().served_score_in(outputs, classes)?.output;
        let served = &outputs[output_index].name;
        let missing_score_reason = self.rules().score_in(outputs, classes).err();
        Ok(missing_score_reason.map(|reason| {
            format!("the items are ranked by the predicted class '{served}', because {reason}")
        }))
    }

    /// Checks the versions that may get requests. Others are left alone, so that an old one need not be deleted.
    pub fn check_model(&self, state: &State, name: &str) -> Result<(), String> {
        let Some(model) = state.models.get(name) else { return Ok(()) };
        // If `by` is unchanged, the more lenient `served_score_in` is used, so that a manifest can be applied again.
        let is_by_unchanged = Self::from_model(state, name).is_some_and(|stored| stored.by == self.by);
        let main_version = RequestSchema::from_state(state, model, None).ordinal;
        let route = state.routes.get(name);
        let has_traffic = |ordinal| {
            let mut weights = route.iter().flat_map(|route| route.weights.iter());
            ordinal == main_version
                || weights.any(|(version, weight)| *version == ordinal && weight.get() > 0)
        };
        for version in model.versions.values().filter(|version| has_traffic(version.ordinal)) {
            let outputs = &version.signature.outputs;
            let classes = version.classes.as_deref().unwrap_or_default();
            let rules = self.rules();
            let score = if is_by_unchanged {
                rules.served_score_in(outputs, classes)
            } else {
                rules.score_in(outputs, classes)
            };
            if let Err(reason) = score {
                return Err(format!("version '{}' cannot be ranked: {reason}", version.label));
            }
        }
        Ok(())
    }
}

impl Monitored for Ranking {
    const SIGNALS: &'static [(Signal, Probe)] = &[];
}

impl Kind for Ranking {
    const NAME: &'static str = RANKING_KIND;
    const PLURAL: &'static str = "rankings";

    fn check(&self) -> Result<(), FieldError> {
        // The item field must also be a valid pass-through field.
        let items_check = PassThrough { fields: vec![self.items.clone()] }.check();
        items_check.map_err(|error| FieldError { path: "spec.items".to_owned(), ..error })?;
        if (1..=TOP_MAX).contains(&self.top) {
            Ok(())
        } else {
            Err(FieldError::new("spec.top", format!("must be from 1 to {TOP_MAX}")))
        }
    }

    fn subject(name: &str, _: Option<Self>, _: &State) -> Subject {
        Subject::model(name)
    }

    fn summary(&self) -> String {
        let by = self.by.as_ref().map(|by| format!(" by {by}")).unwrap_or_default();
        format!("the best {} of {}{by}", self.top, self.items)
    }
}
