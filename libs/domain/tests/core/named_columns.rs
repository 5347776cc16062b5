//! From feature level 14 on, the columns of a version's matrix can have names.

use starling_domain::models::{DataType, NamedMatrix, TensorSpec, VersionSettings};
use starling_domain::rollouts::first_difference;
use starling_domain::{
    ArtifactDigest, Command, Event, FeatureLevel, ModelEvent, Ordinal, Rejection, Signature, State,
};

use crate::log::{Log, join, label, model, raise, register_with};

fn unnamed(width: usize) -> Signature {
    let shape = vec![-1, width as i64];
    let input = TensorSpec { name: "x".to_owned(), data_type: DataType::Fp32, shape, optional: false };
    Signature { inputs: vec![input], outputs: Vec::new(), batchable: true, matrix: None }
}

fn named(columns: &[&str]) -> Signature {
    let plain = unnamed(columns.len());
    let columns = columns.iter().map(|name| (*name).to_owned()).collect();
    let matrix = Some(NamedMatrix { input: plain.inputs[0].clone(), columns, is_renamed: true });
    Signature { matrix, ..plain }.by_column().into_owned()
}

fn register() -> Command {
    register_with("churn", Some("v1"), 7, VersionSettings::default(), named(&["age", "income"]))
}

pub fn commands() -> Vec<(String, Command)> {
    vec![("command-0301-v4".to_owned(), register())]
}

pub fn events() -> Vec<(String, Event)> {
    let event = ModelEvent::VersionRegistered {
        model: model("churn"),
        ordinal: Ordinal::new(1),
        label: label("v1"),
        digest: ArtifactDigest::new([7; 32]),
        size_bytes: 1_007,
        signature: named(&["age", "income"]),
        settings: VersionSettings { max_memory_bytes: Some(2 << 30), ..VersionSettings::default() },
    };
    vec![("event-8301-v4".to_owned(), Event::Model(event))]
}

pub fn full_state() -> State {
    let mut log = Log::founded();
    log.accept(join(1, 14));
    log.accept(raise(14));
    log.accept(register());
    log.state
}

#[test]
fn members_that_cannot_read_named_columns_never_meet_them() {
    let mut log = Log::founded();
    log.accept(raise(2));
    let needed = FeatureLevel::new(14);
    let current = FeatureLevel::new(2);
    assert_eq!(log.refuse(register()), Rejection::FeatureNotEnabled { needed, current });
}

#[test]
fn a_version_with_names_fits_one_without_if_the_matrix_is_the_same() {
    let with_names = named(&["a", "b"]);
    let without = unnamed(2);
    assert_eq!(first_difference(&with_names, &without), None);
    assert_eq!(first_difference(&without, &with_names), None);
    assert_eq!(first_difference(&unnamed(3), &with_names).as_deref(), Some("x"));
    assert_eq!(first_difference(&with_names, &named(&["a", "c"])).as_deref(), Some("c"));
}
