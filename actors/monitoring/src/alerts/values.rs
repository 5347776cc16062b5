//! Lists the current values of all signals (the metrics that alerts can watch) for API clients such as the web UI.

use starling_proto::admin::SignalValue;
use starling_resources::signals::{Per, Reading};
use strum::VariantArray;

use super::Signal;
use super::readings::EvaluationContext;

/// Returns the value of each signal for each subject, over its default window. `wanted` is a filter such as
/// `model/digits`, which includes its versions, or `model` for all models. An empty filter matches
/// everything.
pub fn values(context: &mut EvaluationContext<'_>, wanted: &str) -> Vec<SignalValue> {
    context.with_monitored = true;
    let mut values = Vec::new();
    for &signal in Signal::VARIANTS {
        // Quality metrics use only their first kind of subject, since the values per segment include those per version.
        let kinds = if signal.is_quality_metric() { &signal.per()[..1] } else { signal.per() };
        for per in kinds.iter().filter(|per| may_be_wanted(wanted, **per)) {
            let readings = context.readings(signal, *per, signal.default_window());
            // A model has only the quality metrics of its task.
            let known =
                readings.all.iter().filter(|reading| reading.value.is_some() || !signal.is_quality_metric());
            let wanted = known.filter(|reading| is_wanted(wanted, reading));
            values.extend(wanted.map(|reading| value(signal, reading)));
        }
    }
    values
}

fn value(signal: Signal, reading: &Reading) -> SignalValue {
    SignalValue {
        signal: signal.name().to_owned(),
        kind: reading.subject.kind().to_owned(),
        name: reading.name().to_owned(),
        // A sum without one of its nodes would mislead.
        value: if signal.is_usage() && reading.is_incomplete { None } else { reading.value },
        unit: signal.unit().name().to_owned(),
        requests: reading.requests,
        words: reading.describe(signal),
        is_estimate: reading.is_estimate,
        reason: reading.reason.clone(),
    }
}

/// Whether the filter can match a subject of this kind. The web UI polls all models every few seconds, and
/// that should not also compute the values of all versions.
fn may_be_wanted(wanted: &str, per: Per) -> bool {
    wanted != "model" || per == Per::Model
}

fn is_wanted(wanted: &str, reading: &Reading) -> bool {
    let kind = reading.subject.kind();
    match wanted.split_once('/') {
        None => wanted.is_empty() || wanted == kind,
        Some(("model", model)) if kind == "version" => reading.subject.model_name() == Some(model),
        Some(wanted) => wanted == (kind, reading.name()),
    }
}

#[cfg(test)]
mod tests {
    use super::super::readings::tests::{live, no_absences, report};
    use super::*;
    use crate::test_states::TestState;

    #[test]
    fn one_thing_has_its_signals_with_what_is_behind_them() {
        let mut cluster = TestState::default();
        cluster.register("digits");
        cluster.register("other");
        let here = cluster.join().get();
        let gone = cluster.join().get();
        let id = cluster.state.models.get("digits").unwrap().id;
        let live = live(&[here]);
        let reports = [report(here, &[(id, 57, 3)])];
        let mut context = EvaluationContext::new(&[], &cluster.state, &live, &reports, &no_absences);
        let found = values(&mut context, "model/digits");
        let error_ratio = found.iter().find(|value| value.signal == "errorRatio").unwrap();

        let expected = SignalValue {
            signal: "errorRatio".to_owned(),
            kind: "model".to_owned(),
            name: "digits".to_owned(),
            value: Some(0.05),
            unit: "ratio".to_owned(),
            requests: 60,
            words: "errorRatio is 5%, of 60 requests".to_owned(),
            ..SignalValue::default()
        };
        assert_eq!(*error_ratio, expected);

        let rates = found.iter().filter(|value| value.signal == "requestRate");
        let rates: Vec<_> =
            rates.map(|value| (value.kind.as_str(), value.name.as_str(), value.value)).collect();
        assert_eq!(rates, [("model", "digits", Some(1.0)), ("version", "digits v1", Some(1.0))]);

        let down = values(&mut context, &format!("node/{gone}"));
        assert_eq!(
            (down[0].signal.as_str(), down[0].words.starts_with("the node is unreachable")),
            ("nodeDown", true)
        );
        assert!(values(&mut context, "model").iter().all(|value| value.kind == "model"));
    }
}
