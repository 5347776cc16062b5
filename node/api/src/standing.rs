//! The admin API's names for the ways in which a version lost its traffic.

use starling_domain::models::TrafficLoss;

pub fn loss_name(loss: TrafficLoss) -> &'static str {
    match loss {
        TrafficLoss::Replaced => "replaced",
        TrafficLoss::Refused => "refused",
        TrafficLoss::TakenBack => "taken back",
    }
}

/// Warns that `version`, or the version `earlier` with the same file, was rolled back before. `loss_name` names the way
/// in which `earlier` lost its traffic.
pub fn objection(version: &str, earlier: &str, loss_name: &str) -> String {
    let by = if loss_name == self::loss_name(TrafficLoss::Refused) { "a rollout" } else { "a person" };
    if version == earlier {
        format!("{version} was rolled back by {by}")
    } else {
        format!("{version} has the same file as {earlier}, which was rolled back by {by}")
    }
}
