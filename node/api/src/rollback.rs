//! Describes the target of a rollback, for the command line and the web UI.

use starling_proto::admin::Rollback;

// The values of `Rollback::availability`, which `summary` explains.
pub const LOADED: &str = "loaded";
pub const LOADABLE: &str = "loadable";
pub const IN_PLACE: &str = "in place";
pub const LOST: &str = "lost";

/// Describes which version a rollback returns to, and whether it would work.
pub fn summary(Rollback { version, availability, reason, alerts, .. }: &Rollback) -> String {
    let state = match availability.as_str() {
        LOADABLE => "loadable: it is loaded before the traffic moves".to_owned(),
        IN_PLACE => {
            "loadable only as a replacement for the live version: requests wait for its load".to_owned()
        }
        LOST => format!("lost: {reason}"),
        other => other.to_owned(),
    };
    match &alerts[..] {
        [] => format!("{version} is {state}"),
        names => format!("{version} is {state}; alert {} fires for it", names.join(", ")),
    }
}

pub fn command(model: &str, Rollback { version, rollout, .. }: &Rollback) -> String {
    match rollout.as_str() {
        "" => format!("starling route set {model} {version}=100"),
        rollout => format!("starling rollout undo {rollout}"),
    }
}
