//! Determines how long each model's logged rows are kept. The rows outlive the model's `Capture`, the resource that turns
//! on logging, so its last `retention` is stored as a fact before it is deleted.

use std::collections::BTreeMap;
use std::time::Duration;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use starling_domain::facts::{self, Fact, Stored};
use starling_domain::resources::Expected;
use starling_domain::{Command, Resource, State};
use starling_resources::all_of;
use starling_resources::document::spec_of;

use super::Capture;

/// Maximum number of stored retentions. Beyond it, the oldest one is deleted.
const STORED_MAX: usize = 1_000;

/// The retention of a model whose logging has ended. The fact has the model's name.
#[derive(Serialize, Deserialize)]
struct LastRetention {
    millis: u64,
}

impl Fact for LastRetention {
    const KIND: &'static str = "Retention";
}

/// The retention of each model that logs or has had one; `None` if its rows are kept forever.
pub(super) fn retentions(state: &State) -> BTreeMap<String, Option<Duration>> {
    let mut retentions = BTreeMap::new();
    for Stored { resource, fact } in facts::all::<LastRetention>(state) {
        retentions.insert(resource.key.name.to_string(), Some(Duration::from_millis(fact.millis)));
    }
    // A model that logs again has the retention of its new `Capture`.
    for capture in all_of::<Capture>(state) {
        let retention = spec_of::<Capture>(capture).and_then(|capture| capture.retention);
        retentions.insert(capture.key.name.to_string(), retention.map(|retention| retention.0));
    }
    retentions
}

/// The commands that must be committed before `capture` is deleted.
pub fn before_deletion(state: &State, capture: &Resource) -> Vec<Command> {
    let model = capture.key.name.as_str();
    let earlier = facts::get::<LastRetention>(state, model);
    let Some(retention) = spec_of::<Capture>(capture).and_then(|capture| capture.retention) else {
        return Vec::from_iter(earlier.map(|stored| stored.delete()));
    };

    let mut commands = Vec::new();
    let all = facts::all::<LastRetention>(state);
    if earlier.is_none() && all.len() >= STORED_MAX {
        commands.extend(all.iter().min_by_key(|stored| stored.resource.revision).map(Stored::delete));
    }
    let fact = LastRetention { millis: starling_timing::as_millis(retention.0) };
    commands.extend(facts::put(model, &fact, Expected::Anything));
    commands
}

/// Describes when the last rows expire if `capture` is deleted now. `None` if they never do.
pub fn deletion_notice(capture: &Resource) -> Option<String> {
    let retention = spec_of::<Capture>(capture)?.retention?;
    let expiry = Timestamp::now().checked_add(retention.0).ok()?;
    Some(format!(
        "the logged rows of {} keep their retention of {retention}, so the last ones expire at {expiry:.0}",
        capture.key.name
    ))
}
