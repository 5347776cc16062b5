//! From feature level 21 on, a cluster has one secret key for the hashes in the inference log.

use starling_domain::{ClusterCommand, ClusterEvent, Command, Event, HashKey, Rejection, State};

use crate::contracts::log_at;

fn set(byte: u8) -> Command {
    Command::Cluster(ClusterCommand::SetHashKey { key: HashKey([byte; 32]) })
}

fn event() -> Event {
    Event::Cluster(ClusterEvent::HashKeySet { key: HashKey([77; 32]) })
}

pub fn commands() -> Vec<(String, Command)> {
    vec![("command-0104-v1".to_owned(), set(77))]
}

pub fn events() -> Vec<(String, Event)> {
    vec![("event-8104-v1".to_owned(), event())]
}

pub fn full_state() -> State {
    let mut log = log_at(21);
    log.accept(set(77));
    log.state
}

#[test]
fn the_first_key_stays_and_is_never_printed() {
    assert!(matches!(log_at(20).refuse(set(77)), Rejection::FeatureNotEnabled { .. }));

    let mut log = log_at(21);
    assert_eq!(log.accept(set(77)), [event()]);
    assert_eq!(log.apply(set(78)).0, []);
    assert_eq!(log.state.cluster.hash_key, Some(HashKey([77; 32])));
    assert_eq!(serde_json::to_string(&event()).unwrap(), "{}");
    assert!(!format!("{:?} {:?}", set(77), event()).contains("77"));
}
