//! Resources that users declare in documents. Each kind has a typed struct, and all kinds are read, checked
//! and reconciled in the same way. See `design/internals/adding-a-resource-kind.md`.

pub mod connection;
pub mod controller;
pub mod csv;
pub mod document;
pub mod duration;
pub mod envelope;
mod field_error;
pub mod http;
pub mod kinds;
pub mod locations;
pub mod metric_names;
pub mod mlserver;
pub mod model_env;
mod one_or_many;
pub mod pass_through;
pub mod peer_health;
pub mod percent;
pub mod periods;
pub mod ranking;
pub mod reader;
pub mod reward_scale;
pub mod secret;
pub mod signals;
pub mod stored_form;
pub mod suggestions;
pub mod tokens;
pub mod units;
pub mod worker_process;

pub use document::Document;
pub use field_error::{FieldError, FieldErrorKind, describe_value};
pub use kinds::{Kind, KindInfo, Subject, all_named, all_of};
pub use one_or_many::OneOrMany;
pub use secret::{Secret, SecretError};

/// [`test_states`] is shared with the tests of `starling-serving`.
#[cfg(test)]
use starling_serving::routing;
#[cfg(test)]
#[path = "../../serving/src/routing/test_states.rs"]
#[allow(dead_code)]
mod test_states;
