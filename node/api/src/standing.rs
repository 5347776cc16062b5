//! The admin API's names for the ways in which a version lost its traffic.

use starling_domain::models::TrafficLoss;

pub fn word(loss: TrafficLoss) -> &'static str {
    match loss {
        TrafficLoss::Replaced => "replaced",
        TrafficLoss::Refused => "refused",
        TrafficLoss::TakenBack => "taken back",
    }
}

/// Reports that `version` was rolled back before, itself or as `earlier`, whose standing is `word`.
pub fn objection(version: &str, earlier: &str, word: &str) -> String {
    let by = if word == self::word(TrafficLoss::Refused) { "a rollout" } else { "a person" };
    if version == earlier {
        format!("{version} was rolled back by {by}")
    } else {
        format!("{version} has the same file as {earlier}, which was rolled back by {by}")
    }
}
