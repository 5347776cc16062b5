//! Checks the bounds of the tables, and how a request becomes a row.

use http::HeaderMap;
use http::header::USER_AGENT;
use proptest::prelude::*;
use starling_domain::Principal;
use starling_domain::models::DataType;
use starling_statistics::input_health::Value;
use starling_tensors::bytes_elements;

use super::*;
use crate::request_schema::RequestSchema;
use crate::routing::routing_table::RoutingTable;
use crate::routing::test_states::TestState;

fn models(count: usize) -> Vec<Arc<RoutedModel>> {
    let model = |_| {
        let table =
            RoutingTable::default().updated(&TestState::with_ready_versions("digits", 1).state).unwrap();
        Arc::clone(table.model("digits").unwrap())
    };
    (0..count).map(model).collect()
}

fn schema(inputs: &[(&str, DataType, &[i64])]) -> Arc<RequestSchema> {
    let mut signature = models(1)[0].representative().unwrap().version.signature.clone();
    let template = signature.inputs[0].clone();
    signature.inputs.clear();
    for (name, data_type, shape) in inputs {
        let mut input = template.clone();
        (*name).clone_into(&mut input.name);
        input.data_type = *data_type;
        input.shape = shape.to_vec();
        signature.inputs.push(input);
    }
    Arc::new(RequestSchema::from_signature(&signature))
}

fn refuse(health: &InputHealth, model: &RoutedModel, principal: &str, agent: &str) {
    let headers = HeaderMap::from_iter([(USER_AGENT, agent.parse().unwrap())]);
    let context =
        RequestContext { metadata: Some(&headers), ..RequestContext::new(Principal::named(principal)) };
    health.observe(model, &context, ModelInferRequest::default);
    health.count(model, &context, Failure::Refused(None));
}

#[test]
fn further_callers_share_one_name_until_idle_ones_are_dropped() {
    let health = InputHealth::new(None);
    let models = models(1);
    let count = || health.with_table(&models[0], |table| table.by_name.load().len());
    (0..2_000).for_each(|number| refuse(&health, &models[0], "anonymous", &format!("app{number}")));
    assert_eq!(count(), AGENTS_PER_MODEL_MAX + 1);
    health.evaluate(&models, health.now_s());
    let [finding] = &health.findings()[..] else { panic!("one finding") };
    assert_eq!((finding.caller.as_str(), finding.problems[0].affected), ("others", 1_984));

    (0..1_100).for_each(|number| refuse(&health, &models[0], &format!("token:{number}"), ""));
    assert_eq!(count(), CALLERS_PER_MODEL_MAX);
    health.evaluate(&models, health.now_s() + IDLE_WHEN_FULL_MAX_S);
    assert_eq!((count(), health.findings().len()), (0, 0));
}

#[test]
fn a_report_has_the_largest_findings() {
    let health = InputHealth::new(None);
    let models = models(1);
    for number in 0..70 {
        (0..20 + number).for_each(|_| refuse(&health, &models[0], &format!("token:{number}"), ""));
    }
    health.evaluate(&models, health.now_s());
    let findings = health.findings();
    assert_eq!((findings.len(), findings[0].caller.as_str()), (FINDINGS_MAX, "token:69"));
}

#[test]
fn baselines_stay_through_a_release_by_name_and_kind() {
    let layout = |inputs| Arc::new(Layout::new(&schema(inputs)));
    let numbers: [(&str, DataType, &[i64]); 2] = [("a", DataType::Fp32, &[-1]), ("b", DataType::Fp32, &[-1])];
    let released: [(&str, DataType, &[i64]); 3] =
        [("c", DataType::Fp32, &[-1]), ("b", DataType::Bytes, &[-1]), ("a", DataType::Int64, &[-1])];
    let caller = Caller::new(CallerName::OTHERS, 0);
    let before = layout(&numbers[..]);
    (0..600)
        .for_each(|now_s| caller.sample(now_s, &before, |_| true, || vec![Value::Number(now_s.into()); 2]));
    let after = layout(&released[..]);
    (600..900).for_each(|now_s| caller.sample(now_s, &after, |_| true, || vec![Value::Null; 3]));
    let problems = caller.evaluate(900, &u64::from).unwrap().problems;
    assert_eq!(Vec::from_iter(problems.iter().map(|problem| problem.name.as_str())), ["a"]);
}

#[test]
fn a_row_has_each_column_and_null_for_what_is_missing() {
    let layout = Layout::new(&schema(&[
        ("x", DataType::Fp32, &[-1, 2]),
        ("city", DataType::Bytes, &[-1]),
        ("image", DataType::Uint8, &[-1, 8, 8]),
        ("age", DataType::Int64, &[-1, 1]),
    ]));
    let names = Vec::from_iter(layout.inputs.iter().map(|(name, _)| name.as_str()));
    assert_eq!(names, ["x[1]", "x[2]", "city", "image", "age"]);

    let mut request = ModelInferRequest::default();
    request.push_raw("x", "FP32", vec![2, 2], [1.0, 2.0, 3.0, f32::NAN].map(f32::to_le_bytes).concat());
    let cities =
        [bytes_elements::single(""), bytes_elements::single(starling_tensors::missing::MISSING_TEXT)];
    request.push_raw("city", "BYTES", vec![2], cities.concat());
    request.push_raw("image", "UINT8", vec![2, 8, 8], vec![0; 128]);
    use Value::{Null, Number, Other, Text};
    assert_eq!(layout.read(&request, 0.0, &[]), [Number(1.0), Number(2.0), Text(0), Other, Null]);
    assert_eq!(layout.read(&request, 0.99, &[]), [Number(3.0), Null, Null, Other, Null]);
}

proptest! {
    #[test]
    fn any_tensor_gives_a_row_of_the_right_length(
        datatype in prop::sample::select(&["FP32", "BYTES", "BOOL", "INT64", "UNREAD"][..]),
        shape in prop::collection::vec(prop_oneof![-1_i64..4, Just(i64::MAX)], 0..4),
        raw in prop::collection::vec(0_u8..3, 0..25),
        position in 0.0..1.0,
    ) {
        let layout = Layout::new(&schema(&[("x", DataType::Fp32, &[-1, 2]), ("y", DataType::Bytes, &[-1])]));
        let mut request = ModelInferRequest::default();
        ["x", "y", "z"].into_iter().for_each(|name| request.push_raw(name, datatype, shape.clone(), raw.clone()));
        prop_assert_eq!(layout.read(&request, position, &[]).len(), 3);
    }
}
