//! Tests the facts that are kept in internal resources.

use serde::{Deserialize, Serialize};
use starling_domain::codec::FEATURE_LEVEL_SUPPORTED;
use starling_domain::facts::{self, Fact};
use starling_domain::predecessors;
use starling_domain::resources::Expected;

use crate::log::{Log, cluster_id, join, raise};

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Visits {
    times: Vec<u64>,
}

impl Fact for Visits {
    const KIND: &'static str = "Visits";
}

fn newest() -> Log {
    let mut log = Log::founded();
    log.accept(join(1, FEATURE_LEVEL_SUPPORTED.get()));
    log.accept(raise(FEATURE_LEVEL_SUPPORTED.get()));
    log
}

#[test]
fn a_fact_is_read_back_until_it_is_deleted() {
    let mut log = newest();
    let visits = Visits { times: vec![1, u64::MAX] };
    log.accept(facts::put("ann", &visits, Expected::Nothing).unwrap());
    log.refuse(facts::put("ann", &Visits { times: Vec::new() }, Expected::Nothing).unwrap());

    let stored = facts::get::<Visits>(&log.state, "ann").unwrap();
    assert_eq!(stored.fact, visits);
    let deletion = stored.delete();
    log.accept(deletion);
    assert!(facts::all::<Visits>(&log.state).is_empty());
}

#[test]
fn a_predecessor_keeps_its_stored_form() {
    let mut log = newest();
    let command = predecessors::remember(&log.state).unwrap();
    log.accept(command);
    let expected = format!(r#"{{"kind":"Predecessor","metadata":{{"name":"{}"}}}}"#, cluster_id(1));
    assert_eq!(*log.state.resources.iter().next().unwrap().document, *expected);
    assert_eq!(predecessors::writer_of(&log.state, Default::default()), Some(cluster_id(1)));
}
