//! `kind: MlServer`, which holds the `mlserver` of a model. Serving reads the document when it builds the routing table.

use schemars::JsonSchema;
use serde::Deserialize;
use starling_domain::State;
use starling_serving::mlserver::{PREDICT, is_known_output};
use starling_serving::request_schema::declared::MLSERVER_KIND;

use crate::signals::{Monitored, Probe, Signal};
use crate::{FieldError, Kind, Subject};

/// Lets `/infer` and `ModelInfer` follow MLServer's conventions. The resource has the name of its model.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct MlServer {
    /// The output for a request that names none: `predict`, `predict_proba` or `output-1`. Default: `predict`.
    output: Option<String>,
}

impl Monitored for MlServer {
    const SIGNALS: &'static [(Signal, Probe)] = &[];
}

impl Kind for MlServer {
    const NAME: &'static str = MLSERVER_KIND;
    const PLURAL: &'static str = "mlservers";

    fn check(&self) -> Result<(), FieldError> {
        if self.output.as_deref().is_none_or(is_known_output) {
            return Ok(());
        }
        Err(FieldError::new("spec.output", "must be predict, predict_proba or output-1"))
    }

    fn subject(name: &str, _: Option<Self>, _: &State) -> Subject {
        Subject::model(name)
    }

    fn summary(&self) -> String {
        format!("answers with {}", self.output.as_deref().unwrap_or(PREDICT))
    }
}
