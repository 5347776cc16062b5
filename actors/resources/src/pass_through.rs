//! `kind: PassThrough`, which holds the `passThrough` of a model: fields that are returned with the response and logged with
//! each row. Serving reads the document when it builds the routing table.

use schemars::JsonSchema;
use serde::Deserialize;
use starling_domain::models::TENSOR_NAME_BYTES_MAX;
use starling_domain::{Model, State};
use starling_serving::request_schema::declared::PASS_THROUGH_KIND;

use crate::signals::{Monitored, Probe, Signal};
use crate::{FieldError, Kind, Subject};

/// Maximum number of pass-through fields of a model. Each is a column of the inference log.
const FIELDS_MAX: usize = 64;

/// The pass-through fields of a model. The resource has the name of its model.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct PassThrough {
    /// Fields that a request may have besides the inputs, such as `customer_id`. They are returned with the
    /// response and logged with each row.
    pub fields: Vec<String>,
}

impl PassThrough {
    /// Describes a field that a response cannot have, because a version has an output of the same name.
    pub fn clash_with_output(&self, model: &Model) -> Option<String> {
        model.versions.values().find_map(|version| {
            let output = version.signature.outputs.iter().find(|output| self.fields.contains(&output.name))?;
            Some(format!(
                "'{}' in `passThrough` is also an output of version '{}'; its responses have the output, and the field is only logged",
                output.name, version.label
            ))
        })
    }
}

impl Monitored for PassThrough {
    const SIGNALS: &'static [(Signal, Probe)] = &[];
}

impl Kind for PassThrough {
    const NAME: &'static str = PASS_THROUGH_KIND;
    const PLURAL: &'static str = "passthroughs";

    fn check(&self) -> Result<(), FieldError> {
        if self.fields.len() > FIELDS_MAX {
            let problem = format!("has {} names, and {FIELDS_MAX} is the limit", self.fields.len());
            return Err(FieldError::new("spec.fields", problem));
        }
        for (index, name) in self.fields.iter().enumerate() {
            let problem = if name.is_empty() || name.len() > TENSOR_NAME_BYTES_MAX {
                format!("must be a name of 1 to {TENSOR_NAME_BYTES_MAX} bytes")
            } else if name.starts_with("starling_") {
                "begins with `starling_`, which is reserved for the fields that Starling adds".to_owned()
            } else if self.fields[..index].iter().any(|earlier| earlier.eq_ignore_ascii_case(name)) {
                format!("'{name}' is there twice")
            } else {
                continue;
            };
            return Err(FieldError::new(format!("spec.fields[{index}]"), problem));
        }
        Ok(())
    }

    fn subject(name: &str, _: Option<Self>, _: &State) -> Subject {
        Subject::model(name)
    }

    fn summary(&self) -> String {
        if self.fields.is_empty() { "no fields".to_owned() } else { self.fields.join(", ") }
    }
}
