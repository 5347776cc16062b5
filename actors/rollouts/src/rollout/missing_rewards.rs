//! Gives decisions (routed prediction requests) that got no reward in time the default reward of the plan's `missing`
//! option. Otherwise all arms would look equal if only clicks are reported. Rewards are summed in cells, by arm and by
//! slice (a time interval). The same sums give the same result on every node.

use std::collections::BTreeMap;

use starling_domain::rollouts::learning::{DECISIONS, PRIMARY, RewardCell, RewardTotals};
use starling_domain::rollouts::spec::MissingReward;
use starling_domain::{LogTime, Ordinal, Rollout};
use starling_resources::reward_scale::fixed;

/// Decisions and rewards of one arm in one slice of time, with the same weights.
#[derive(Debug, Clone, Copy, Default)]
struct SliceCounts {
    decisions: i64,
    rewards: RewardTotals,
}

/// A slice is evaluated this long after the deadline for its rewards, so that all of them have reached the Raft log.
const SETTLING_MICROS: u64 = 3_000_000;

/// Like [`with_default_rewards`] for an A/B test, whose cells are also split by groups of units, such as users.
/// A killed node loses request counts, so a cell may have more rewards than requests. It then gets no defaults.
/// The rewards of a guardrail without `missing` are returned as they are.
pub fn with_default_rewards_by_unit(
    rollout: &Rollout,
    missing: MissingReward,
    now: LogTime,
) -> impl Iterator<Item = (RewardCell, RewardTotals)> {
    let cutoff_micros = now.as_micros().saturating_sub(missing.after.as_micros() + SETTLING_MICROS);
    let first_open_slice = rollout.slice_of(LogTime::from_micros(cutoff_micros));
    let metrics = (PRIMARY..).take(1 + rollout.spec.guardrails().len());
    let default_by_metric =
        BTreeMap::from_iter(metrics.filter_map(|metric| Some((metric, rollout.missing_of(metric)?))));
    let mut seen = BTreeMap::<RewardCell, SliceCounts>::new();
    let mut cells_without_default = Vec::new();
    for (cell, totals) in rollout.learning.cells() {
        // `PRIMARY` is the main reward, and the guardrails follow it. The pseudo-metric `DECISIONS` counts requests.
        match cell.metric {
            metric if metric != DECISIONS && !default_by_metric.contains_key(&metric) => {
                cells_without_default.push((*cell, *totals))
            }
            // Rewards for this slice may still arrive, so it does not count yet.
            _ if cell.slice >= first_open_slice => {}
            DECISIONS => {
                for metric in default_by_metric.keys() {
                    seen.entry(RewardCell { metric: *metric, ..*cell }).or_default().decisions = totals.count;
                }
            }
            _ => seen.entry(*cell).or_default().rewards = *totals,
        }
    }

    let filled = move |(cell, SliceCounts { decisions, rewards }): (RewardCell, _)| {
        let unrewarded = decisions.saturating_sub(rewards.count);
        let defaults = default_rewards(unrewarded, default_by_metric[&cell.metric]);
        (cell, rewards.plus(defaults))
    };
    seen.into_iter().map(filled).chain(cells_without_default)
}

/// The default rewards for `count` decisions that got no reward.
fn default_rewards(count: i64, missing: MissingReward) -> RewardTotals {
    let count = count.max(0);
    // Rewards are summed as fixed-point integers.
    let value = i128::from(fixed(missing.value).units());
    let times = |value: i128| i128::from(count).saturating_mul(value);
    RewardTotals { count, sum: times(value), sum_of_squares: times(value * value) }
}

/// Returns the rewards of the primary metric, with the missing ones added. Decisions whose rewards may still
/// come are left out, even if they have one: counting only the quick rewards would bias the result.
pub fn with_default_rewards(
    rollout: &Rollout,
    missing: MissingReward,
    now: LogTime,
) -> impl Iterator<Item = (RewardCell, RewardTotals)> {
    let cutoff_micros = now.as_micros().saturating_sub(missing.after.as_micros());
    let first_open_slice = rollout.slice_of(LogTime::from_micros(cutoff_micros));

    // Keyed by (arm, slice, stratum). A stratum is a period with unchanged weights.
    let mut seen: BTreeMap<(Ordinal, u32, u32), SliceCounts> = BTreeMap::new();
    for (cell, totals) in rollout.learning.cells().filter(|(cell, _)| cell.slice < first_open_slice) {
        let seen = seen.entry((cell.arm, cell.slice, cell.stratum)).or_default();
        match cell.metric {
            DECISIONS => seen.decisions = seen.decisions.saturating_add(totals.count),
            PRIMARY => seen.rewards = seen.rewards.plus(*totals),
            _ => {}
        }
    }

    // A request that is in flight while decisions are counted is counted late, so a slice can have more rewards than
    // decisions. The surplus carries over: after 12 rewards for 10 decisions, the next slice gets 2 fewer defaults.
    let mut surplus: BTreeMap<Ordinal, i64> = BTreeMap::new();
    seen.into_iter().map(move |((arm, slice, stratum), SliceCounts { decisions, rewards })| {
        let surplus = surplus.entry(arm).or_default();
        let unrewarded = decisions.saturating_sub(rewards.count).saturating_sub(*surplus);
        *surplus = unrewarded.saturating_neg().max(0);
        (
            RewardCell { slice, arm, stratum, cluster: 0, metric: PRIMARY },
            rewards.plus(default_rewards(unrewarded, missing)),
        )
    })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};
    use starling_domain::RolloutCommand;
    use starling_domain::rollouts::learning::RewardSum;
    use starling_domain::rollouts::spec::{
        Bandit, Experiment, Guardrail, MaxDrop, Micro, Millis, Reward, Strategy,
    };

    use super::super::experiment_analysis::{RunningPValues, analyze};
    use super::super::plan::ManualAction;
    use super::super::testing::{
        CANDIDATE, STABLE, World, bandit, conversions, experiment, ppm, spec, zeroes_and_ones,
    };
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

    /// Runs an A/B test on clicks alone with 50 evaluations, and returns whether the candidate has won at any. A tenth
    /// of the users come twenty times as often, and users differ in how often they click. The candidate's clicks come
    /// sooner, and the counts of one evaluation are lost.
    fn candidate_wins(seed: u64, weights: [u32; 2], rates: [f64; 2]) -> bool {
        let metric = Reward { missing: Some(MISSING), ..conversions() };
        let test = Experiment { metric, max_duration: Millis::from_secs(86_400), ..experiment(&weights) };
        let mut world = World::start(spec(Strategy::AbTest(test), vec![]));
        let Strategy::AbTest(test) = world.rollout().spec.strategy.clone() else { unreachable!() };

        let mut random = StdRng::seed_from_u64(seed);
        let mut kept = RunningPValues::default();
        let user = |_| {
            let arm = usize::from(random.random_range(0..1_000_000) >= weights[0]);
            (arm, random.random::<u8>(), rates[arm] * random.random_range(0.0..2.0))
        };

        // With fewer than 50 effective users in an arm, a cautious method takes over that hardly names a winner.
        let users: Vec<(usize, u8, f64)> = (0..3_000).map(user).collect();
        let mut on_the_way = Vec::new();
        for look in 0..50 {
            for _ in 0..60 {
                let is_heavy = random.random_bool(0.7);
                let (arm, cluster, rate) =
                    users[random.random_range(if is_heavy { 0..300 } else { 300..3_000 })];
                let of = |metric, totals| RewardSum {
                    cluster,
                    ..world.sum(metric, [STABLE, CANDIDATE][arm], totals)
                };
                on_the_way.extend((look != 7).then(|| (look, of(DECISIONS, zeroes_and_ones(1, 0)))));
                on_the_way.extend(
                    random.random_bool(rate).then(|| (look + 1 - arm, of(PRIMARY, zeroes_and_ones(1, 1)))),
                );
            }

            world.learn(on_the_way.extract_if(.., |(due, _)| *due == look).map(|(_, sum)| sum).collect());
            world.pass(MINUTE * 5);
            let analysis = analyze(&world.rollout(), &test, &world.measures(), &kept).unwrap();
            if analysis.winner().is_some() {
                return true;
            }

            kept = analysis.kept;
        }
        false
    }

    #[test]
    fn an_ab_test_on_clicks_finds_the_better_arm_and_rarely_a_winner_between_equal_ones() {
        let weights =
            |seed: u64| if seed.is_multiple_of(2) { [500_000, 500_000] } else { [900_000, 100_000] };
        let false_winners =
            (0..100).filter(|seed| candidate_wins(*seed, weights(*seed), [0.17, 0.17])).count();
        assert!(false_winners <= 5, "{false_winners} of 100");
        let found = (0..10).filter(|seed| candidate_wins(*seed, [500_000, 500_000], [0.17, 0.34])).count();
        assert!(found >= 9, "{found} of 10");
    }

    #[test]
    fn an_ab_test_with_only_successes_reports_that_and_has_no_winner() {
        let mut world = World::start(spec(Strategy::AbTest(experiment(&[500_000, 500_000])), vec![]));
        world.conversions(STABLE, 1_000, 1_000);
        world.conversions(CANDIDATE, 3_000, 3_000);
        let plan = world.look();
        assert_eq!(plan.command, None);
        assert!(plan.next.waits_for.iter().any(|it| it.contains("`missing`")), "{:?}", plan.next);
        assert!(matches!(plan.needs_person, Some(ManualAction::Obstacle(_))));
        world.pass(Duration::from_millis(experiment(&[500_000, 500_000]).max_duration.0));
        assert!(matches!(world.look().command, Some(starling_domain::RolloutCommand::Hold { .. })));
    }

    #[test]
    fn a_bandit_with_only_successes_keeps_its_weights_until_the_first_failure() {
        let bandit = super::super::testing::bandit(&[300_000, 700_000]);
        let publish_every = Duration::from_millis(bandit.publish_every.0);
        let mut world = World::start(spec(Strategy::Bandit(bandit), vec![]));
        world.conversions(STABLE, 100, 100);
        world.conversions(CANDIDATE, 200, 200);
        world.pass(publish_every);
        let plan = world.look();
        assert_eq!(plan.command, None);
        assert!(
            matches!(plan.needs_person, Some(ManualAction::Obstacle(text)) if text.contains("`missing`"))
        );

        world.conversions(CANDIDATE, 50, 0);
        let plan = world.look();
        assert!(plan.command.is_some() && plan.needs_person.is_none(), "{:?}", plan.next);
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
    fn a_late_click_replaces_its_missing_reward() {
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

    #[test]
    fn three_times_the_complaints_never_pass_a_guardrail() {
        let missing = Some(MissingReward { after: Millis::from_secs(600), value: Micro(0) });
        for of_guardrail in [None, missing] {
            let mut test = experiment(&[500_000, 500_000]);
            test.metric.missing = missing;
            test.guardrails = vec![Guardrail {
                metric: "complaints".parse().unwrap(),
                reward: Reward { higher_is_better: false, missing: of_guardrail, ..conversions() },
                max_drop: MaxDrop::By(Micro(10_000)),
                alpha: ppm(50_000),
            }];
            let mut world = World::start(spec(Strategy::AbTest(test), vec![]));
            for (version, clicks, complaints) in [(STABLE, 4_000, 1_000), (CANDIDATE, 6_000, 3_000)] {
                world.conversions_of(DECISIONS, version, 40_000, 0);
                world.conversions(version, clicks, clicks);
                world.conversions_of(PRIMARY + 1, version, complaints, complaints);
            }
            world.pass(MINUTE * 15);
            let next = format!("{:?}", world.look().next);
            let expected = if of_guardrail.is_some() {
                "guardrail complaints: v2 is 5% worse"
            } else {
                "guardrail complaints: all its values are 1"
            };
            assert!(next.contains(expected), "{next}");
        }
    }
}
