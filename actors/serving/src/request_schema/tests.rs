use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use starling_domain::models::VersionSettings;
use starling_domain::{ArtifactDigest, Signature};
use starling_engine::message_tensors::push_input;
use starling_proto::inference::ModelInferRequest;

use super::*;
use crate::request_schema::recent_fields::{RecentFields, SentFields};

fn version(inputs: &[&str]) -> Version {
    let input = |name: &&str| TensorSpec {
        name: (*name).to_owned(),
        data_type: DataType::Fp32,
        shape: vec![-1],
        optional: false,
    };
    let inputs = inputs.iter().map(input).collect();
    Version {
        ordinal: Ordinal::new(1),
        label: "v1".parse().unwrap(),
        digest: ArtifactDigest::new([7; 32]),
        size_bytes: 3,
        signature: Signature { inputs, outputs: Vec::new(), batchable: true, matrix: None },
        settings: VersionSettings::default(),
        phase: Phase::Ready,
        origin: None,
        process_bytes: 0,
        shared_bytes: None,
        classes: None,
        standing: None,
        packages: None,
        contract: None,
        json_outputs: Vec::new(),
        column_order: Vec::new(),
        input_forms: Default::default(),
        provenance: None,
        is_detector: false,
    }
}

/// Each input holds the bytes of its name.
fn request(names: &[&str]) -> ModelInferRequest {
    let mut request = ModelInferRequest::default();
    for name in names {
        push_input(&mut request, name, DataType::Uint8, vec![1], Bytes::copy_from_slice(name.as_bytes()));
    }
    request
}

fn keeping_id() -> DeclaredFields {
    DeclaredFields { kept: vec!["id".to_owned()], ..DeclaredFields::default() }
}

#[test]
fn the_presence_of_an_input_follows_from_the_versions_that_may_answer() {
    use Presence::{Expected, Optional, Required};
    let old = version(&["age", "zip"]);
    let new = version(&["age", "tenure"]);
    for (role, zip, tenure, is_used) in [
        (Role::Idle, Required, Optional, false),
        (Role::Shadow, Required, Optional, true),
        (Role::ByRule, Expected, Optional, true),
        (Role::Routed, Expected, Expected, true),
    ] {
        let schema = RequestSchema::new(&[(Role::Main, &old), (role, &new)], &[], keeping_id());
        let found: Vec<_> = schema.fields.iter().map(|field| (field.name.as_str(), field.presence)).collect();
        assert_eq!(
            found,
            [("age", Required), ("zip", zip), ("tenure", tenure), ("id", Optional)],
            "{role:?}"
        );
        assert_eq!(schema.fields[2].is_used, is_used, "{role:?}");
        assert_eq!(RequestSchema::from_wire(schema.to_wire()).fields, schema.fields);
    }
    assert!(
        RequestSchema::new(&[(Role::Main, &old), (Role::Routed, &old)], &[], DeclaredFields::default())
            .is_plain()
    );
}

#[test]
fn an_idle_version_changes_nothing_about_the_main_inputs_and_the_kept_fields() {
    let live = version(&["x"]);
    let mut idle = version(&["id", "inputs"]);
    let input = TensorSpec { shape: vec![-1, 2], ..live.signature.inputs[0].clone() };
    idle.signature.matrix =
        Some(NamedMatrix { input, columns: vec!["id".into(), "inputs".into()], is_renamed: true });
    let alone = RequestSchema::new(&[(Role::Main, &live)], &[], keeping_id());
    let extra = RequestSchema::new(&[(Role::Main, &live), (Role::Idle, &idle)], &[], keeping_id());
    assert_eq!((&extra.main, extra.field("id")), (&alone.main, alone.field("id")));
    assert_eq!(extra.main.unnamed.as_deref(), Some("x"));
    assert!(extra.knows("inputs") && !extra.main_knows("inputs"));
    assert_eq!(RequestSchema::from_wire(extra.to_wire()).main, extra.main);
}

#[test]
fn a_version_gets_its_own_inputs_and_the_names_that_nobody_knows() {
    let old = version(&["age"]);
    let new = version(&["age", "tenure"]);
    let schema = RequestSchema::new(&[(Role::Main, &old), (Role::Idle, &new)], &[], keeping_id());
    let sent = request(&["id", "tenure", "typo", "age"]);
    assert_eq!(schema.fitted(&sent, &old), Some(request(&["typo", "age"])));
    assert_eq!(schema.fitted(&sent, &new), Some(request(&["tenure", "typo", "age"])));
    assert_eq!(schema.fitted(&request(&["age"]), &new), None);
}

#[test]
fn counts_outlast_a_change_of_the_schema_and_end_with_their_window() {
    let old = version(&["age"]);
    let new = version(&["age", "tenure"]);
    let plain = Arc::new(RequestSchema::new(&[(Role::Main, &old)], &[], DeclaredFields::default()));
    let both = Arc::new(RequestSchema::new(
        &[(Role::Main, &old), (Role::Idle, &new)],
        &[],
        DeclaredFields::default(),
    ));
    let recent = RecentFields::default();
    let started = Instant::now();
    let at = |seconds| started + Duration::from_secs(seconds);
    for (schema, names, is_directed, seconds) in [
        (&plain, &["age"][..], false, 0),
        (&both, &["age", "tenure", "tenure"], false, 30),
        (&both, &["age"], true, 30),
    ] {
        recent.count(schema, &SentFields::new(schema, &request(names)), is_directed, at(seconds));
    }
    let drawn = |seconds| {
        let counts = recent.read(Duration::from_secs(60), at(seconds)).drawn.unwrap();
        (counts.requests, counts.with_field.get("age").copied(), counts.with_field.get("tenure").copied())
    };
    assert_eq!(
        [drawn(40), drawn(62), drawn(92)],
        [(2, Some(2), Some(1)), (1, Some(1), Some(1)), (0, None, None)]
    );
}

#[test]
fn each_version_gets_a_respelled_input_under_its_own_name() {
    let old = version(&["Monthly Fee", "age"]);
    let new = version(&["monthly_fee", "age"]);
    for role in [Role::Idle, Role::Shadow, Role::Routed] {
        for (main, other) in [(&old, &new), (&new, &old)] {
            let schema =
                RequestSchema::new(&[(Role::Main, main), (role, other)], &[], DeclaredFields::default());
            // The name of each input, and the one under which it was sent.
            let fed = |sent: &[&str], version: &Version| {
                let mut sent = request(sent);
                schema.correct_names(&mut sent);
                let fitted = schema.fitted(&sent, version).unwrap();
                (
                    fitted.inputs[0].name.clone(),
                    String::from_utf8(fitted.raw_input_contents[0].to_vec()).unwrap(),
                )
            };

            for version in [main, other] {
                let own = version.signature.inputs[0].name.clone();
                for sent in ["Monthly Fee", "monthly_fee", "monthlyFee"] {
                    assert_eq!(schema.resolve_name(sent), Some(0));
                    assert_eq!(fed(&[sent, "age"], version), (own.clone(), sent.to_owned()), "{role:?}");
                }
                assert_eq!(
                    fed(&["monthly_fee", "Monthly Fee", "age"], version),
                    (own.clone(), own),
                    "{role:?}"
                );
            }
        }
    }
}

fn successor(service: Version, inputs: &[&str]) -> Version {
    let contract = serde_json::json!({ "signature": service.signature, "form": "Row", "request": {} });
    Version { contract: Some(contract.to_string().into()), ..version(inputs) }
}

#[test]
fn a_successor_takes_the_requests_of_a_deleted_service() {
    let received = |version: &Version, sent: &[&str]| {
        let schema = RequestSchema::new(&[(Role::Main, version)], &[], DeclaredFields::default());
        let inputs = schema.fitted(&request(sent), version)?.inputs;
        Some(Vec::from_iter(inputs.into_iter().map(|input| input.name)).join(" "))
    };
    let bound = successor(version(&["features"]), &["x"]);
    assert_eq!(received(&bound, &["features", "typo"]).unwrap(), "x typo");
    assert_eq!(received(&bound, &["features", "typo", "x"]).unwrap(), "typo x");
    let mut service = version(&["age", "zip", "channel"]);
    service.signature.inputs[1].optional = true;
    let filled = successor(service, &["age", "zip"]);
    assert_eq!(received(&filled, &["age", "channel"]).unwrap(), "age zip");
    assert_eq!(received(&filled, &["zip"]), None);
}
