//! Golden values for feature level 6: fences of routes. `golden.rs` reads and compares them.

use starling_domain::rollouts::Weights;
use starling_domain::routes::fence::{FenceAcks, FenceCommand, FenceEvent, PendingNode, WhenCutOff};
use starling_domain::{Command, Event, LogIndex, NodeId, Ordinal, RouteCommand, RouteEvent, State};

use crate::fences::{delay, set, settle};
use crate::log::{Log, join, model, ppm, raise, set_route};

fn witnesses() -> FenceAcks {
    FenceAcks {
        acknowledged: vec![NodeId::new(1_000), NodeId::new(1_004)],
        cut_off: vec![NodeId::new(1_003)],
    }
}

fn waits_for() -> Vec<PendingNode> {
    vec![PendingNode { node: NodeId::new(1_003), reason: "it knows no node that has v2 loaded".to_owned() }]
}

fn weights() -> Weights {
    vec![(Ordinal::new(1), ppm(250_000)), (Ordinal::new(2), ppm(750_000))]
}

/// Each policy, and a removed fence.
const FENCES: [(&str, Option<WhenCutOff>); 4] = [
    ("", Some(WhenCutOff::Freeze)),
    ("-stable-only", Some(WhenCutOff::StableOnly)),
    ("-refuse", Some(WhenCutOff::Refuse)),
    ("-gone", None),
];

pub fn commands() -> Vec<(String, Command)> {
    let digits = || model("digits");
    let fences = FENCES.map(|(suffix, when_cut_off)| {
        (format!("command-0403-v1{suffix}"), FenceCommand::Set { model: digits(), when_cut_off })
    });
    let at = LogIndex::new(41);
    let others = [
        (
            "command-0404-v1",
            FenceCommand::Activate { model: digits(), prepared_at: at, witnesses: witnesses() },
        ),
        ("command-0405-v1", FenceCommand::Settle { model: digits(), at, witnesses: witnesses() }),
        ("command-0406-v1", FenceCommand::Delay { model: digits(), waits_for: waits_for() }),
    ];
    let others = others.map(|(file, command)| (file.to_owned(), command));
    let all = fences.into_iter().chain(others);
    all.map(|(file, command)| (file, Command::Route(RouteCommand::Fence(command)))).collect()
}

pub fn events() -> Vec<(String, Event)> {
    let digits = || model("digits");
    let fences = FENCES.map(|(suffix, when_cut_off)| {
        (format!("event-8403-v1{suffix}"), FenceEvent::RouteFenced { model: digits(), when_cut_off })
    });
    let activated =
        FenceEvent::RouteActivated { model: digits(), weights: weights(), witnesses: witnesses() };
    let settled = FenceEvent::RouteSettled { model: digits(), at: LogIndex::new(41), witnesses: witnesses() };
    let others = [
        ("event-8404-v1", FenceEvent::RoutePrepared { model: digits(), weights: weights() }),
        ("event-8405-v1", activated),
        ("event-8406-v1", settled),
        ("event-8407-v1", FenceEvent::RouteDelayed { model: digits(), waits_for: waits_for() }),
    ];
    let others = others.map(|(file, event)| (file.to_owned(), event));
    let all = fences.into_iter().chain(others);
    all.map(|(file, event)| (file, Event::Route(RouteEvent::Fence(event)))).collect()
}

/// Adds a settled fence, and one whose new weights are held up.
pub fn full_state(before: State) -> State {
    let mut log = Log { state: before, index: 700, log_time_micros: 200_000_000, ..Log::empty() };
    for uuid in [1, 2] {
        log.accept(join(uuid, 6));
    }
    log.accept(raise(6));
    for name in ["settled", "held-up"] {
        log.push_ready(name, "v1", 1);
        log.push_ready(name, "v2", 2);
        log.accept(set(name, Some(WhenCutOff::Refuse)));
        let at = log.index;
        log.accept(settle(name, at));
    }
    log.accept(set_route("held-up", &[("v1", 500_000), ("v2", 500_000)]));
    log.accept(delay("held-up", 1_003));
    log.state
}
