//! From feature level 17 on, the state remembers how a version lost its traffic.

use starling_domain::State;
use starling_domain::models::TrafficLoss::{self, Refused, Replaced, TakenBack};

use crate::log::{Log, join, raise, set_route};
use crate::plans::{abort, canary, promote_fully, roll_back, start, undo};

fn at_level(level: u32) -> Log {
    let mut log = Log::for_rollouts();
    log.accept(join(1, level));
    log.accept(raise(level));
    log
}

fn promoted(level: u32) -> Log {
    let mut log = at_level(level);
    log.accept(start("trial", canary()));
    log.accept(promote_fully("trial"));
    log
}

/// For `v1` to `v3`: the loss, and whether the version is outdated.
fn standings(log: &Log) -> Vec<Option<(TrafficLoss, bool)>> {
    let model = log.state.models.get("digits").unwrap();
    model.versions.values().map(|it| Some((it.traffic_loss()?, model.is_outdated(it.ordinal)))).collect()
}

pub fn full_state() -> State {
    promoted(17).state
}

#[test]
fn each_way_of_losing_traffic_is_remembered_until_traffic_returns() {
    let mut log = promoted(17);
    assert_eq!(standings(&log), [Some((Replaced, false)), None, None]);
    log.accept(undo("trial"));
    assert_eq!(standings(&log), [None, Some((TakenBack, false)), None]);
    log.accept(set_route("digits", &[("v3", 1_000_000)]));
    assert_eq!(standings(&log), [Some((TakenBack, false)), Some((TakenBack, true)), None]);

    for is_aborted in [true, false] {
        let mut log = at_level(17);
        log.accept(start("trial", canary()));
        log.accept(if is_aborted { abort("trial") } else { roll_back(log.step()) });
        assert_eq!(
            standings(&log),
            [None, Some(if is_aborted { (TakenBack, false) } else { (Refused, true) }), None]
        );
    }
    assert_eq!(standings(&promoted(16)), [None; 3]);
}
