//! A history that passes every check. The tests of the checks spoil it in one place each.

use crate::duration::SECOND_NS;
use crate::event::{
    Deploy, Finding, ModelRole, Prediction, RoutedVersions, Run, Served, Status, Verification, View,
};
use crate::fault::Fault;
use crate::history::History;
use crate::operation::{Answer, Call, Operation};

pub(crate) fn at(second: u64) -> u64 {
    second * SECOND_NS
}

/// Three nodes with the ids 100 to 102 run for a minute. The first is isolated from second 10 to 50.
pub(crate) fn good() -> History {
    let isolation = Fault {
        kind: "isolation".to_owned(),
        description: "node 1 is isolated".to_owned(),
        began_ns: at(10),
        applied_ns: Some(at(10)),
        ended_ns: Some(at(50)),
        members: vec![0, 1, 2],
        touched: vec![0],
        cut: vec![(0, 1), (1, 0), (0, 2), (2, 0)],
        ..Fault::default()
    };
    let digests = (100..103).map(|node_id| (node_id, "same".to_owned())).collect();
    let mut history = History {
        run: Some(Run { has_schedule: true, ..Run::default() }),
        operations: vec![operation(0, (0, 1), Call::Read, Answer::Value { epoch: 1, value: 0 })],
        routes: vec![RoutedVersions { model: "m".to_owned(), from_epoch: 1, versions: vec!["a".to_owned()] }],
        deploys: vec![Deploy { began_ns: at(20), promoted_ns: Some(at(25)), ..Deploy::default() }],
        views: (0..3).map(|node| view(node, 0, 1)).collect(),
        verifications: vec![Verification {
            called_ns: at(53),
            returned_ns: at(54),
            digests,
            error: String::new(),
        }],
        faults: vec![isolation],
        ended_ns: Some(at(61)),
        ..History::default()
    };
    for second in 1..60 {
        for node in 0..3 {
            let is_faulty = (10..50).contains(&second);
            if !(is_faulty && node == 0) {
                let epoch = second * 10 + node as u64;
                let (call, answer) = (Call::Write { value: epoch as u32 }, Answer::Written { epoch });
                history.operations.push(operation(node, (at(second), at(second) + 1), call, answer));
            }
            history.predictions.push(prediction(
                node,
                second,
                ModelRole::Everywhere,
                Some(100 + node as u64),
            ));
            let findings = if is_faulty { vec![finding("nodeDown")] } else { Vec::new() };
            let (called_ns, returned_ns) = (at(second), at(second) + 1);
            history.statuses.push(Status { node, called_ns, returned_ns, findings, error: String::new() });
        }
    }
    history
}

pub(super) fn operation(node: usize, times: (u64, u64), call: Call, answer: Answer) -> Operation {
    Operation {
        client: node,
        model: "m".to_owned(),
        called_ns: times.0,
        returned_ns: (answer != Answer::Unknown).then_some(times.1),
        call,
        answer,
        node: Some(node),
        found_epoch: None,
    }
}

/// The request fails if no node serves it.
pub(super) fn prediction(node: usize, second: u64, role: ModelRole, served_by: Option<u64>) -> Prediction {
    Prediction {
        node,
        model: "m".to_owned(),
        role,
        called_ns: at(second),
        returned_ns: at(second) + 1,
        served: served_by.map(|node_id| Served { version: "a".to_owned(), epoch: 5, node_id }),
        error: served_by.map_or("Unavailable", |_| "").to_owned(),
    }
}

pub(super) fn view(node: usize, second: u64, term: u64) -> View {
    let (node_id, voter_ids) = (100 + node as u64, vec![100, 101, 102]);
    View { node, at_ns: at(second), node_id, leader_id: 100, term, voter_ids, has_quorum: true }
}

pub(super) fn finding(signal: &str) -> Finding {
    Finding { signal: signal.to_owned(), ..Finding::default() }
}
