//! Decisions that got no reward in time count as if they had the reward that the plan names. Without this,
//! every arm would be worth the same if only clicks are reported. Pure: the same sums give the same result on
//! every node.

use std::collections::BTreeMap;

use starling_domain::rollouts::learning::{DECISIONS, PRIMARY, RewardCell, RewardTotals};
use starling_domain::rollouts::spec::MissingReward;
use starling_domain::{LogTime, Ordinal, Rollout};

use super::reward_scale::fixed;

/// Decisions and rewards of one arm in one slice of time, with the same weights.
#[derive(Debug, Clone, Copy, Default)]
struct SliceCounts {
    decisions: i64,
    rewards: RewardTotals,
}

/// Returns the rewards of the metric that decides, with the missing ones added. Decisions whose rewards may
/// still come are left out, even if they have one: quick rewards are not like the others.
pub fn with_missing(
    rollout: &Rollout,
    missing: MissingReward,
    now: LogTime,
) -> impl Iterator<Item = (RewardCell, RewardTotals)> {
    let waited = now.as_micros().saturating_sub(missing.after.as_micros());
    let still_open = rollout.slice_of(LogTime::from_micros(waited));
    let mut seen: BTreeMap<(Ordinal, u32, u32), SliceCounts> = BTreeMap::new();
    for (cell, totals) in rollout.learning.cells().filter(|(cell, _)| cell.slice < still_open) {
        let seen = seen.entry((cell.arm, cell.slice, cell.stratum)).or_default();
        match cell.metric {
            DECISIONS => seen.decisions = seen.decisions.saturating_add(totals.count),
            PRIMARY => seen.rewards = seen.rewards.plus(*totals),
            _ => {}
        }
    }
    let value = i128::from(fixed(missing.value).units());
    // A request that was sent before a count and answered after it is counted late. So there may be more
    // rewards than decisions for a while.
    let mut ahead: BTreeMap<Ordinal, i64> = BTreeMap::new();
    seen.into_iter().map(move |((arm, slice, stratum), SliceCounts { decisions, rewards })| {
        let ahead = ahead.entry(arm).or_default();
        let open = decisions.saturating_sub(rewards.count).saturating_sub(*ahead);
        *ahead = open.saturating_neg().max(0);
        let lacking = open.max(0);
        let missing = RewardTotals {
            count: lacking,
            sum: i128::from(lacking).saturating_mul(value),
            sum_of_squares: i128::from(lacking).saturating_mul(value * value),
        };
        (RewardCell { slice, arm, stratum, cluster: 0, metric: PRIMARY }, rewards.plus(missing))
    })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use starling_domain::RolloutCommand;
    use starling_domain::rollouts::spec::{Bandit, Micro, Millis, Reward, Strategy};

    use super::super::testing::{CANDIDATE, STABLE, World, bandit, conversions, spec};
    use super::*;

    /// A click may take ten minutes, so a slice is two and a half minutes long.
    const MISSING: MissingReward = MissingReward { after: Millis::from_secs(600), value: Micro(0) };
    const MINUTE: Duration = Duration::from_secs(60);

    fn clicks_only() -> World {
        let reward = Reward { missing: Some(MISSING), ..conversions() };
        World::start(spec(Strategy::Bandit(Bandit { reward, ..bandit(&[500_000, 500_000]) }), vec![]))
    }

    /// Returns the number and the sum of the candidate's rewards.
    fn counted(world: &World) -> (u64, f64) {
        let rewards = world.measures().rewards_of(CANDIDATE);
        (rewards.count(), rewards.sum())
    }

    #[test]
    fn what_got_no_click_in_time_counts_as_none() {
        let mut world = clicks_only();
        world.decisions(CANDIDATE, 1_000);
        world.rewards(CANDIDATE, 30, 30);
        assert_eq!(counted(&world), (0, 0.0), "the others may still click");
        world.pass(MINUTE * 9);
        assert_eq!(counted(&world), (0, 0.0));
        world.pass(MINUTE * 4);
        assert_eq!(counted(&world), (1_000, 30.0));
        assert_eq!(world.measures().rewards_of(STABLE).count(), 0);
    }

    #[test]
    fn a_click_that_comes_late_takes_the_place_of_its_silence() {
        let mut world = clicks_only();
        world.decisions(CANDIDATE, 100);
        let decided = world.now_micros;
        world.pass(MINUTE * 60);
        assert_eq!(counted(&world), (100, 0.0));
        let now = std::mem::replace(&mut world.now_micros, decided);
        world.rewards(CANDIDATE, 1, 1);
        world.now_micros = now;
        assert_eq!(counted(&world), (100, 1.0));
    }

    #[test]
    fn decisions_that_are_counted_after_their_clicks_count_once() {
        let mut world = clicks_only();
        world.rewards(CANDIDATE, 20, 20);
        world.pass(MINUTE * 3);
        world.decisions(CANDIDATE, 100);
        world.pass(MINUTE * 60);
        assert_eq!(counted(&world), (100, 20.0));
    }

    #[test]
    fn an_arm_that_is_clicked_more_often_wins_by_clicks_alone() {
        let mut world = clicks_only();
        world.requests(CANDIDATE, 1, 0, Duration::from_millis(1));
        for _ in 0..10 {
            world.decisions(STABLE, 1_000);
            world.rewards(STABLE, 20, 20);
            world.decisions(CANDIDATE, 1_000);
            world.rewards(CANDIDATE, 60, 60);
            world.pass(MINUTE * 5);
        }
        world.pass(MINUTE * 15);
        let plan = world.look();
        let Some(RolloutCommand::Conclude { winner, .. }) = plan.command else { panic!("{:?}", plan.next) };
        assert_eq!(winner, Some(CANDIDATE));
    }
}
