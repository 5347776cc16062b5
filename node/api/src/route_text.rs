//! Describes the rules, the shadows and the fence of a route (a traffic split), in a line each. A fence makes a
//! traffic switch atomic: new weights wait until every node can apply them.

use itertools::Itertools;
use starling_proto::admin::agreement::Kind;
use starling_proto::admin::request_condition::{Attribute, Test};
use starling_proto::admin::{
    Agreement, AnswerComparison, RequestCondition, Route, RouteFence, RouteRule, RouteShadow,
    WeightedVersion, WhenCutOff,
};
use starling_resources::percent::percent;

/// Returns a line for each rule, in the order in which they are tried, then for each shadow, then for the
/// fence.
pub fn lines(route: &Route) -> Vec<String> {
    let rules = (1..).zip(&route.rules).map(|(number, rule)| rule_line(number, rule));
    let shadows = route.shadows.iter().map(shadow_line);
    rules.chain(shadows).chain(route.fence.iter().flat_map(fence_lines)).collect()
}

/// Describes the fence, the weights that it holds back, and the nodes that it waits for.
fn fence_lines(route_fence: &RouteFence) -> Vec<String> {
    let mut lines = vec![fence(route_fence.when_cut_off())];
    if !route_fence.next.is_empty() {
        lines.push(format!("next {}, once every node can apply it", weights(&route_fence.next)));
    } else if !route_fence.settled {
        lines.push("some nodes may still use the previous route".to_owned());
    }
    lines.extend(waits_for(route_fence).into_iter().map(|line| format!("waits for {line}")));
    lines
}

/// Formats weights as `v1=90% v2=10%`.
pub fn weights(weights: &[WeightedVersion]) -> String {
    weights.iter().map(|weighted| format!("{}={}", weighted.version, percent(weighted.weight_ppm))).join(" ")
}

/// Names the rules that send requests to versions without traffic, such as `rule 'gold' still sends requests to v3`.
pub fn remaining_rules(route: &Route, is_without_traffic: impl Fn(&str) -> bool) -> Option<String> {
    let rules = route.rules.iter().filter(|rule| is_without_traffic(&rule.version));
    let texts = Vec::from_iter(
        rules.map(|rule| format!("rule '{}' still sends requests to {}", rule.name, rule.version)),
    );
    (!texts.is_empty()).then(|| texts.join(", and "))
}

/// Returns lines such as `node 1003: it has not applied entry 57 yet`.
pub fn waits_for(fence: &RouteFence) -> Vec<String> {
    fence.waits_for.iter().map(|awaited| format!("node {}: {}", awaited.node_id, awaited.why)).collect()
}

/// Returns a text such as `a fence: a node that loses contact with the cluster rejects requests`.
pub fn fence(when_cut_off: WhenCutOff) -> String {
    let behaviour = match when_cut_off {
        WhenCutOff::NoFence => return "no fence".to_owned(),
        WhenCutOff::Freeze => "keeps its last traffic split",
        WhenCutOff::StableOnly => "sends all requests to the stable version",
        WhenCutOff::Refuse => "rejects requests",
    };
    format!("a fence: a node that loses contact with the cluster {behaviour}")
}

/// Returns a text such as `rule 1 gold: 10% of parameter tier = gold -> v2`.
pub fn rule_line(number: u32, rule: &RouteRule) -> String {
    let segment = segment(rule.portion_ppm, &rule.when);
    format!("rule {number} {}: {segment} -> {}", rule.name, rule.version)
}

/// Returns a text such as `shadow v3: everything, compared topOne`.
pub fn shadow_line(shadow: &RouteShadow) -> String {
    let segment = segment(shadow.portion_ppm, &shadow.when);
    let compared = shadow.comparison.as_ref().map(comparison).unwrap_or_default();
    format!("shadow {}: {segment}, compared {compared}", shadow.version)
}

fn segment(portion_ppm: u32, when: &[RequestCondition]) -> String {
    let conditions: Vec<String> = when.iter().map(condition).collect();
    let requests = if conditions.is_empty() { "everything".to_owned() } else { conditions.join(" and ") };
    if portion_ppm == 1_000_000 { requests } else { format!("{} of {requests}", percent(portion_ppm)) }
}

fn condition(condition: &RequestCondition) -> String {
    let attribute = match &condition.attribute {
        Some(Attribute::Parameter(name)) => format!("parameter {name}"),
        Some(Attribute::Metadata(name)) => format!("metadata {name}"),
        None => "nothing".to_owned(),
    };
    match &condition.test {
        Some(Test::Equals(text)) => format!("{attribute} = {text}"),
        Some(Test::In(list)) => format!("{attribute} in [{}]", list.texts.join(", ")),
        Some(Test::Matches(pattern)) => format!("{attribute} matches \"{pattern}\""),
        None => attribute,
    }
}

fn comparison(comparison: &AnswerComparison) -> String {
    let others = comparison.others.as_ref().map(agreement).unwrap_or_default();
    if comparison.outputs.is_empty() {
        return others;
    }
    let mut parts: Vec<String> = Vec::with_capacity(comparison.outputs.len() + 1);
    for output in &comparison.outputs {
        let how = output.agreement.as_ref().map(agreement).unwrap_or_default();
        parts.push(format!("{}: {how}", output.output));
    }
    parts.push(format!("others: {others}"));
    parts.join(", ")
}

fn agreement(agreement: &Agreement) -> String {
    match &agreement.kind {
        Some(Kind::Exact(_)) => "exact".to_owned(),
        Some(Kind::TopOne(_)) => "topOne".to_owned(),
        Some(Kind::Ignore(_)) => "ignore".to_owned(),
        Some(Kind::Tolerance(tolerance)) => {
            let number = |nano: u64| nano as f64 / 1e9;
            let absolute = number(tolerance.absolute_nano);
            let relative = number(tolerance.relative_nano);
            format!("tolerance absolute {absolute:e} relative {relative:e}")
        }
        Some(Kind::Distance(distance)) => format!("distance {}", percent(distance.max_ppm)),
        None => "nothing".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use starling_proto::admin::{
        AwaitedNode, OutputAgreement, TextList, ToleranceAgreement, TopOneAgreement,
    };

    use super::*;

    fn condition_of(attribute: Attribute, test: Test) -> RequestCondition {
        RequestCondition { attribute: Some(attribute), test: Some(test) }
    }

    #[test]
    fn a_fence_lists_the_pending_weights_and_the_nodes_it_waits_for() {
        let fence = RouteFence {
            when_cut_off: WhenCutOff::Refuse.into(),
            settled: false,
            next: vec![WeightedVersion { version: "v2".into(), weight_ppm: 1_000_000 }],
            waits_for: vec![AwaitedNode { node_id: 1_003, why: "it has not applied entry 57 yet".into() }],
        };
        assert_eq!(
            fence_lines(&fence),
            [
                "a fence: a node that loses contact with the cluster rejects requests",
                "next v2=100%, once every node can apply it",
                "waits for node 1003: it has not applied entry 57 yet",
            ]
        );
    }

    #[test]
    fn rules_and_shadows_are_formatted_as_one_line_each() {
        let countries = TextList { texts: vec!["de".into(), "at".into()] };
        let rule = RouteRule {
            name: "gold".into(),
            when: vec![
                condition_of(Attribute::Parameter("tier".into()), Test::Equals("gold".into())),
                condition_of(Attribute::Metadata("x-country".into()), Test::In(countries)),
            ],
            portion_ppm: 100_000,
            version: "v2".into(),
        };

        let tolerance = ToleranceAgreement { absolute_nano: 1_000, relative_nano: 10_000 };
        let outputs = vec![OutputAgreement {
            output: "scores".into(),
            agreement: Some(Agreement { kind: Some(Kind::Tolerance(tolerance)) }),
        }];
        let others = Some(Agreement { kind: Some(Kind::TopOne(TopOneAgreement {})) });
        let shadow = RouteShadow {
            version: "v3".into(),
            when: vec![],
            portion_ppm: 1_000_000,
            comparison: Some(AnswerComparison { outputs, others }),
        };

        let route = Route { rules: vec![rule], shadows: vec![shadow], ..Route::default() };
        assert_eq!(
            lines(&route),
            [
                "rule 1 gold: 10% of parameter tier = gold and metadata x-country in [de, at] -> v2",
                "shadow v3: everything, compared scores: tolerance absolute 1e-6 relative 1e-5, others: topOne",
            ]
        );
    }
}
