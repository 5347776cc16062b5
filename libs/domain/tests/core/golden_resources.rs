//! Golden values for feature level 8: resources. `golden.rs` reads and compares them.

use starling_domain::resources::{DetailUpdate, Expected, StatusUpdate};
use starling_domain::{
    Command, Event, FeatureLevel, LogIndex, Outcome, Rejection, ResourceCommand, ResourceEvent, State,
};

use crate::log::{Log, join, raise};
use crate::resources::{contact, delete, detail, put, status};

const DOCUMENT: &str = r#"{"kind":"Contact","spec":{"slack":{"url":{"env":"SLACK_URL"}}}}"#;

fn statuses() -> Vec<StatusUpdate> {
    let uid = LogIndex::new(17);
    let revision = LogIndex::new(41);
    vec![StatusUpdate { key: contact("ops"), uid, revision, status: r#"{"state":"ready"}"#.into() }]
}

fn details() -> Vec<DetailUpdate> {
    let of = |about: &str, is_last| {
        let uid = LogIndex::new(17);
        let text = r#"{"state":"firing"}"#.into();
        let after = LogIndex::new(23);
        DetailUpdate { key: contact("ops"), uid, about: about.into(), after, text, is_last }
    };
    vec![of("model digits", false), of("node 1003", true)]
}

pub fn commands() -> Vec<(String, Command)> {
    let put = |expected| ResourceCommand::Put {
        key: contact("ops"),
        document: DOCUMENT.into(),
        needs: FeatureLevel::new(8),
        expected,
    };
    let key = contact("ops");
    let all = [
        ("command-0801-v1", put(Expected::Anything)),
        ("command-0801-v1-new", put(Expected::Nothing)),
        ("command-0801-v1-changed", put(Expected::Revision(LogIndex::new(41)))),
        ("command-0802-v1", ResourceCommand::SetStatuses { statuses: statuses() }),
        ("command-0803-v1", ResourceCommand::Delete { key: key.clone(), uid: None, at_once: true }),
        (
            "command-0803-v1-this",
            ResourceCommand::Delete { key, uid: Some(LogIndex::new(17)), at_once: false },
        ),
        ("command-0804-v1", ResourceCommand::SetDetails { details: details() }),
        ("command-0805-v1", ResourceCommand::SetDetailsTogether { details: details() }),
    ];
    all.map(|(file, command)| (file.to_owned(), Command::Resource(command))).into()
}

pub fn events() -> Vec<(String, Event)> {
    let key = || contact("ops");
    let all = [
        ("event-8801-v1", ResourceEvent::ResourcePut { key: key(), document: DOCUMENT.into() }),
        ("event-8802-v1", ResourceEvent::ResourceStatusesSet { statuses: statuses() }),
        ("event-8803-v1", ResourceEvent::ResourceGoing { key: key() }),
        ("event-8804-v1", ResourceEvent::ResourceDeleted { key: key() }),
        ("event-8805-v1", ResourceEvent::ResourceDetailsSet { details: details() }),
    ];
    all.map(|(file, event)| (file.to_owned(), Event::Resource(event))).into()
}

pub fn outcomes() -> Vec<(String, Outcome)> {
    let key = || contact("ops");
    let all = [
        ("unknown-resource", Rejection::UnknownResource(key())),
        ("resource-changed", Rejection::ResourceChanged { key: key(), found: Some(LogIndex::new(41)) }),
        ("resource-gone", Rejection::ResourceChanged { key: key(), found: None }),
        ("resource-going", Rejection::ResourceGoing(key())),
    ];
    all.map(|(case, rejection)| (format!("outcome-0501-v1-{case}"), Err(rejection))).into()
}

/// A state with a resource that has a status, one without, and one that is being deleted.
pub fn full_state() -> State {
    let mut log = Log::founded();
    log.accept(join(1, 8));
    log.accept(raise(8));
    for name in ["ops", "new", "going"] {
        log.accept(put(name, DOCUMENT));
    }
    let ready = status(&log, "ops", r#"{"state":"ready"}"#);
    log.accept(ready);
    log.accept(detail(&log, "ops", "model digits", Some(r#"{"state":"firing"}"#)));
    log.accept(delete("going", None, false));
    log.state
}
