//! Tests what happens to blue after its time is over.

use starling_domain::models::Phase;
use starling_domain::{Event, ModelEvent, Ordinal, Rejection, RolloutEvent};

use crate::log::{
    Log, configure_route, join, label, mark_ready, model, raise, register, rule, set_route, shadow,
};
use crate::plans::{
    TOTAL_PPM, advance, blue_green, canary, conclude, promote, promote_fully, recall, roll_back, start, undo,
};

fn phase(log: &Log, ordinal: u64) -> Phase {
    log.state.models.get("digits").unwrap().versions[&Ordinal::new(ordinal)].phase.clone()
}

/// A rollout in which green has all requests, and blue was kept warm for its hour.
fn kept_warm(mut log: Log) -> Log {
    log.accept(start("trial", blue_green()));
    for stage in 1..=3 {
        log.wait(10);
        let step = log.step();
        log.accept(advance(step, stage));
    }
    log.wait(3_600);
    log
}

#[test]
fn blue_is_retired_in_the_entry_that_promotes_green() {
    let mut log = kept_warm(Log::for_rollouts());
    assert_eq!(phase(&log, 1), Phase::Ready);
    let step = log.step();
    let events = log.accept(conclude(step, None));
    let retired = ModelEvent::VersionRetired { model: model("digits"), ordinal: Ordinal::new(1) };
    assert!(matches!(&events[0], Event::Rollout(RolloutEvent::RolloutFinished { .. })));
    assert_eq!(events[1..], [Event::Model(retired)]);
    assert_eq!((phase(&log, 1), phase(&log, 2)), (Phase::Retired, Phase::Ready));
}

#[test]
fn a_retired_version_is_loaded_again_before_a_route_may_name_it() {
    let mut log = kept_warm(Log::for_rollouts());
    log.accept(promote("trial"));
    let not_ready = Rejection::VersionNotReady { model: model("digits"), label: label("v1") };
    assert_eq!(log.refuse(undo("trial")), not_ready);
    assert_eq!(log.refuse(set_route("digits", &[("v1", TOTAL_PPM)])), not_ready);
    log.find_unchanged(mark_ready("digits", 1));

    log.accept(recall("digits", "v1"));
    assert_eq!(phase(&log, 1), Phase::Registered);
    log.find_unchanged(recall("digits", "v1"));
    assert_eq!(log.refuse(undo("trial")), not_ready);
    log.accept(mark_ready("digits", 1));
    log.accept(undo("trial"));
    assert_eq!(log.weights(), [(1, TOTAL_PPM)]);
}

#[test]
fn to_push_the_bytes_of_a_retired_version_again_loads_it() {
    let mut log = kept_warm(Log::for_rollouts());
    log.accept(promote("trial"));
    log.accept(register("digits", "v1", 1));
    assert_eq!(phase(&log, 1), Phase::Registered);
}

#[test]
fn blue_stays_where_a_rule_or_a_shadow_needs_it_and_where_green_did_not_win() {
    for (rules, shadows) in
        [(vec![rule("gold", TOTAL_PPM, "v1")], vec![]), (vec![], vec![shadow("v1", TOTAL_PPM)])]
    {
        let mut log = kept_warm(Log::for_rollouts());
        log.accept(configure_route("digits", rules, shadows, None));
        log.accept(promote("trial"));
        assert_eq!(phase(&log, 1), Phase::Ready);
    }
    let mut log = kept_warm(Log::for_rollouts());
    let step = log.step();
    log.accept(roll_back(step));
    assert_eq!((phase(&log, 1), phase(&log, 2)), (Phase::Ready, Phase::Ready));

    let mut log = Log::running(canary());
    log.accept(promote_fully("trial"));
    log.accept(promote("trial"));
    assert_eq!(phase(&log, 1), Phase::Ready, "a canary says nothing of how long");
}

#[test]
fn below_feature_level_five_blue_stays_loaded() {
    let mut log = Log::founded();
    log.accept(join(1, 4));
    log.accept(raise(4));
    for (label, digest) in [("v1", 1), ("v2", 2)] {
        log.push_ready("digits", label, digest);
    }
    let mut log = kept_warm(log);
    assert_eq!(log.accept(promote("trial")).len(), 1);
    assert_eq!(phase(&log, 1), Phase::Ready);
}
