//! `kind: Envelope`, which holds the `envelope` of a model: the wrapper keys around the rows in its plain JSON. Serving reads
//! the document when it builds the routing table.

use schemars::JsonSchema;
use serde::Deserialize;
use starling_domain::State;
use starling_serving::request_schema::declared::ENVELOPE_KIND;

use crate::signals::{Monitored, Probe, Signal};
use crate::{FieldError, Kind, Subject};

const KEYS_MAX: usize = 8;
const PATH_BYTES_MAX: usize = 256;

/// Where the rows are in a model's plain JSON. The resource has the name of its model.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Envelope {
    /// The path of the row or the rows in a request, such as `data` or `payload.rows`. Default: the whole body.
    request: Option<String>,
    /// Their path in a response, such as `result`. Default: the whole body.
    response: Option<String>,
}

impl Monitored for Envelope {
    const SIGNALS: &'static [(Signal, Probe)] = &[];
}

impl Kind for Envelope {
    const NAME: &'static str = ENVELOPE_KIND;
    const PLURAL: &'static str = "envelopes";

    fn check(&self) -> Result<(), FieldError> {
        let is_path = |path: &String| {
            path.len() <= PATH_BYTES_MAX
                && path.split('.').count() <= KEYS_MAX
                && !path.split('.').any(str::is_empty)
        };
        let paths = [("spec.request", &self.request), ("spec.response", &self.response)];
        match paths.into_iter().find(|(_, path)| !path.iter().all(is_path)) {
            Some((field, _)) => Err(FieldError::new(
                field,
                format!(
                    "must be 1 to {KEYS_MAX} keys with dots between them, such as `data`, and at most {PATH_BYTES_MAX} bytes"
                ),
            )),
            None => Ok(()),
        }
    }

    fn subject(name: &str, _: Option<Self>, _: &State) -> Subject {
        Subject::model(name)
    }

    fn summary(&self) -> String {
        let [request, response] =
            [&self.request, &self.response].map(|it| it.as_deref().unwrap_or("the body"));
        format!("rows in {request}, predictions in {response}")
    }
}
