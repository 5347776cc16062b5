//! From feature level 21 on, a version stores who pushed it, when, and with which notes.

use starling_domain::models::{
    NOTES_BYTES_MAX, NOTES_MAX, NoteError, Notes, Provenance, check_notes, merge_notes,
};
use starling_domain::{
    Command, Event, ModelCommand, ModelEvent, Ordinal, Principal, Rejection, State, WallTime,
};

use crate::contracts::log_at;
use crate::log::{model, register};

fn notes(pairs: &[(&str, &str)]) -> Notes {
    pairs.iter().map(|(name, text)| ((*name).to_owned(), (*text).to_owned())).collect()
}

fn numbered_notes(count: usize) -> Notes {
    (0..count).map(|number| (format!("n{number}"), "x".to_owned())).collect()
}

fn provenance(commit: &str) -> Provenance {
    Provenance {
        pushed_by: Principal::named("token:ci"),
        pushed_at: WallTime::from_unix_micros(1_700_000_000_000_000),
        notes: notes(&[("commit", commit)]),
    }
}

fn register_from(commit: &str) -> Command {
    let mut command = register("digits", "v1", 1);
    if let Command::Model(ModelCommand::RegisterVersion { provenance: stored, is_detector, .. }) =
        &mut command
    {
        *stored = Some(Box::new(provenance(commit)));
        *is_detector = true;
    }
    command
}

pub fn commands() -> Vec<(String, Command)> {
    vec![("command-0301-v10".to_owned(), register_from("5d3eab18"))]
}

pub fn events() -> Vec<(String, Event)> {
    let event = ModelEvent::ProvenanceSet {
        model: model("digits"),
        ordinal: Ordinal::new(1),
        provenance: provenance("5d3eab18"),
        is_detector: true,
    };
    vec![("event-8313-v1".to_owned(), Event::Model(event))]
}

pub fn full_state() -> State {
    let mut log = log_at(21);
    log.accept(register_from("5d3eab18"));
    log.state
}

#[test]
fn a_version_keeps_the_provenance_of_its_first_push() {
    let mut log = log_at(21);
    log.accept(register_from("first"));
    assert_eq!(log.apply(register_from("second")).0, vec![]);

    let version = &log.state.models.get("digits").unwrap().versions[&Ordinal::new(1)];
    assert_eq!(version.provenance, Some(provenance("first")));
    assert!(version.is_detector);
}

#[test]
fn a_provenance_needs_feature_level_21() {
    assert!(matches!(log_at(20).refuse(register_from("first")), Rejection::FeatureNotEnabled { .. }));
}

#[test]
fn notes_are_few_small_and_printable() {
    assert_eq!(check_notes(&numbered_notes(NOTES_MAX)), Ok(()));
    assert_eq!(check_notes(&numbered_notes(NOTES_MAX + 1)), Err(NoteError::TooMany(NOTES_MAX + 1)));

    let text = "x".repeat(NOTES_BYTES_MAX - 1);
    assert_eq!(check_notes(&notes(&[("a", &text)])), Ok(()));
    assert_eq!(check_notes(&notes(&[("ab", &text)])), Err(NoteError::TooLarge(NOTES_BYTES_MAX + 1)));

    assert_eq!(check_notes(&notes(&[("a", "one\ntwo")])), Err(NoteError::ControlCharacter("a".to_owned())));
    for name in ["", "two words", "a\u{1b}"] {
        assert_eq!(check_notes(&notes(&[(name, "x")])), Err(NoteError::InvalidName), "{name:?}");
    }
}

#[test]
fn only_a_url_with_a_password_is_refused() {
    for (text, is_refused) in [
        ("postgres://ada:secret@db/train", true),
        ("see s3://lake and redis://:secret@cache", true),
        ("postgres://ada@db:5432/train", false),
        ("https://example.org:8443/a:b@c", false),
        ("hf:owner/name@main", false),
    ] {
        let expected = if is_refused { Err(NoteError::Password("data".to_owned())) } else { Ok(()) };
        assert_eq!(check_notes(&notes(&[("data", text)])), expected, "{text}");
    }
}

#[test]
fn explicit_notes_replace_remove_and_displace_automatic_ones() {
    let automatic = notes(&[("commit", "abc"), ("sample.rows", "7"), ("sample.sha256", "def")]);
    let explicit = notes(&[("commit", ""), ("sample.rows", "900")]);
    assert_eq!(
        merge_notes(&explicit, &automatic),
        Ok(notes(&[("sample.rows", "900"), ("sample.sha256", "def")]))
    );
    assert_eq!(merge_notes(&numbered_notes(NOTES_MAX), &automatic), Ok(numbered_notes(NOTES_MAX)));
}
