//! Golden values for feature level 6: the decisions to which rewards belong. `golden.rs` reads and compares
//! them.

use starling_domain::decision::DecisionNumber;
use starling_domain::rollouts::credits::{BootCredits, CountedUntil, Credits};
use starling_domain::rollouts::{FeedbackDelta, RewardSum};
use starling_domain::{Command, Event, LogIndex, LogTime, NodeId, RolloutCommand, RolloutEvent, State};

use crate::golden_rollouts::sums;
use crate::log::{Log, join, remove};
use crate::plans::credited;

fn number(boot: u32, sequence: u64) -> DecisionNumber {
    DecisionNumber { boot, sequence }
}

/// Credits of a node from two boots and for two metrics, and credits of a removed node.
pub fn credits(node: u64, removed: u64) -> Vec<Credits> {
    let boot_credits = |boot, metric: Option<&str>, rewarded: &[u64], retracted: &[u64]| BootCredits {
        boot,
        metric: metric.map(|metric| metric.parse().unwrap()),
        rewarded: rewarded.iter().copied().collect(),
        retracted: retracted.iter().copied().collect(),
    };
    let own = Credits {
        home: NodeId::new(node),
        before: number(2, 70_000),
        newest: number(3, 300),
        lives: vec![
            boot_credits(2, None, &[1, 2, 3, 200, 70_000, u64::MAX - 1], &[2]),
            boot_credits(3, None, &[300], &[]),
            boot_credits(3, Some("basket"), &[], &[299, 300]),
        ],
        times: vec![CountedUntil { until: number(3, 310), since: LogTime::from_micros(90_000_000) }],
    };
    let inherited = Credits {
        home: NodeId::new(removed),
        before: DecisionNumber::NONE,
        newest: number(1, 9),
        lives: vec![boot_credits(1, None, &[9], &[])],
        times: vec![],
    };
    vec![own, inherited]
}

/// One sum of the primary metric and one of the second guardrail's metric.
fn sums_of_metrics() -> Vec<RewardSum> {
    sums().into_iter().zip([0, 2]).map(|(sum, metric)| RewardSum { metric, ..sum }).collect()
}

pub fn commands() -> Vec<(String, Command)> {
    let node = NodeId::new(1_003);
    let sums = sums_of_metrics();
    let credits = credits(1_003, 1_001);
    let delta = FeedbackDelta { node, sequence: 9, sums, credits };
    vec![("command-070e-v3".to_owned(), Command::Rollout(RolloutCommand::RecordFeedback(delta)))]
}

pub fn events() -> Vec<(String, Event)> {
    let node = NodeId::new(1_003);
    let sums = sums_of_metrics();
    let credits = credits(1_003, 1_001);
    let recorded = RolloutEvent::FeedbackRecorded {
        node,
        sequence: 9,
        sums,
        credits,
        previous: Some(LogIndex::new(70)),
    };
    vec![("event-870a-v3".to_owned(), Event::Rollout(recorded))]
}

/// Adds a member with rewards, one without, and removed members of which one had rewards.
pub fn full_state(before: State) -> State {
    let mut log = Log { state: before, index: 900, log_time_micros: 200_000_000, ..Log::empty() };
    for uuid in [3, 4, 5, 6] {
        log.accept(join(uuid, 6));
    }
    let members: Vec<u64> = log.state.members.iter().map(|member| member.node_id.get()).collect();
    let last = members[members.len() - 1];
    let node = members[members.len() - 2];
    log.accept(remove(last));
    log.accept(credited(node, 10, vec![], credits(node, last)));
    log.state
}
