//! The words of the admin API for how a version lost its traffic.

use starling_domain::models::TrafficLoss;

pub fn word(loss: TrafficLoss) -> &'static str {
    match loss {
        TrafficLoss::Replaced => "replaced",
        TrafficLoss::Refused => "refused",
        TrafficLoss::TakenBack => "taken back",
    }
}
