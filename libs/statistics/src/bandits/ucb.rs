//! Upper confidence bounds (UCB1: Auer, Cesa-Bianchi, Fischer 2002). They choose the arm that could still be
//! the best.
//!
//! UCB chooses a single arm, which yields no data about the others. So give each arm a minimum share of the traffic.

use super::epsilon::first_highest;

/// Rewards of one arm. They are discounted if the rewards change over time.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct ArmTotals {
    /// Number of rewards.
    pub count: f64,
    pub sum: f64,
}

/// UCB1: `mean + alpha · √(2 ln N / n)`, where N is the number of pulls of all arms. The paper uses an
/// `alpha` of 1, for rewards in 0 to 1. Infinite for an arm that was never chosen.
#[must_use]
pub fn ucb1(arms: &[ArmTotals], alpha: f64) -> Vec<f64> {
    let pulls: f64 = arms.iter().map(|arm| arm.count).sum();
    // A discounted number of pulls may be below 1, where the logarithm is negative, so it counts as 1.
    let logarithm = pulls.max(1.0).ln();
    let index = |arm: &ArmTotals| {
        if arm.count > 0.0 {
            arm.sum / arm.count + alpha * (2.0 * logarithm / arm.count).sqrt()
        } else {
            f64::INFINITY
        }
    };
    arms.iter().map(index).collect()
}

/// `indexes` has each arm's upper confidence bound, from [`ucb1`]. Gives all traffic to the arm with the highest
/// bound, or to the first such arm in a tie. If some arms were never chosen,
/// they share the traffic evenly, since a batch can try all of them.
#[must_use]
pub fn highest_takes_all(indexes: &[f64]) -> Vec<f64> {
    let unplayed = indexes.iter().filter(|index| index.is_infinite()).count();
    if unplayed > 0 {
        let even = 1.0 / unplayed as f64;
        return indexes.iter().map(|index| if index.is_infinite() { even } else { 0.0 }).collect();
    }
    let best = first_highest(indexes);
    (0..indexes.len()).map(|arm| if Some(arm) == best { 1.0 } else { 0.0 }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const ARMS: [ArmTotals; 3] = [
        ArmTotals { count: 10.0, sum: 5.0 },
        ArmTotals { count: 5.0, sum: 3.0 },
        ArmTotals { count: 1.0, sum: 0.0 },
    ];

    #[test]
    fn less_played_arms_get_more_benefit_of_the_doubt() {
        let index = ucb1(&ARMS, 1.0);
        assert!((index[2] - (2.0 * 16f64.ln()).sqrt()).abs() < 1e-15);
        assert_eq!(highest_takes_all(&index), [0.0, 0.0, 1.0]);
        assert_eq!(highest_takes_all(&ucb1(&ARMS, 0.0)), [0.0, 1.0, 0.0]);
    }

    #[test]
    fn arms_that_were_never_played_share_the_next_batch() {
        let fresh = ArmTotals { count: 0.0, sum: 0.0 };
        assert_eq!(highest_takes_all(&ucb1(&[ARMS[0], fresh, fresh], 1.0)), [0.0, 0.5, 0.5]);
        assert_eq!(highest_takes_all(&[0.3, 0.3]), [1.0, 0.0]);
    }

    #[test]
    fn pulls_discounted_to_less_than_one_pad_nothing() {
        let faint = [ArmTotals { count: 0.25, sum: 0.125 }, ArmTotals { count: 0.25, sum: 0.0 }];
        assert_eq!(ucb1(&faint, 1.0), [0.5, 0.0]);
    }
}
