//! Recommends `minLabels` for the gates on quality of a plan, from the labels that the stable version has.

use std::time::Duration;

use starling_api::client::connection::admin;
use starling_api::rollout_text::gate_metric;
use starling_control::quality::Quality;
use starling_control::quality::measure::QualityError;
use starling_control::resources::Kind;
use starling_proto::admin::rollout_gate::Test;
use starling_proto::admin::rollout_spec::Strategy;
use starling_proto::admin::{QualityGroup, QualityRequest, RolloutGate, RolloutSpec};
use starling_statistics::Alpha;
use starling_statistics::verdict::{labels_needed, standard_error_of};
use tonic::{Code, Status};

use super::super::CliError;
use super::super::monitor::exists;

const MEASURING_TIME_MAX: Duration = Duration::from_secs(30);

/// One line for each such gate. Fails only if the model has no `quality`, so that no such gate can work.
pub async fn label_advice(server: &str, spec: &RolloutSpec) -> Result<Vec<String>, CliError> {
    let steps = if let Some(Strategy::Canary(canary)) = &spec.strategy { &canary.steps[..] } else { &[] };
    let gates = spec.gates.iter().chain(steps.iter().flat_map(|step| &step.gates));
    let gates: Vec<&RolloutGate> = gates.filter(|gate| matches!(gate.test, Some(Test::Quality(_)))).collect();
    if gates.is_empty() {
        return Ok(Vec::new());
    }
    // A report would take its labels from feedback.
    if !exists(server, Quality::NAME, &spec.model).await? {
        return Err(
            Status::failed_precondition(QualityError::NotDeclared(spec.model.clone()).to_string()).into()
        );
    }
    let (model, versions) = (spec.model.clone(), vec![spec.from.clone()]);
    let mut request = tonic::Request::new(QualityRequest { model, versions, ..QualityRequest::default() });
    request.set_timeout(MEASURING_TIME_MAX);
    let no_advice = |reason: &str| Ok(vec![format!("no `minLabels` can be recommended: {reason}")]);
    let stable = match admin(server).await?.quality(request).await {
        Ok(response) => response.into_inner().versions.pop().unwrap_or_default(),
        Err(status) if status.code() == Code::FailedPrecondition => return Err(status.into()),
        // tonic reports its own timeout as a cancellation.
        Err(status) if matches!(status.code(), Code::Cancelled | Code::DeadlineExceeded) => {
            return no_advice(&format!("measuring took more than {} seconds", MEASURING_TIME_MAX.as_secs()));
        }
        Err(status) => return no_advice(status.message()),
    };
    Ok(gates.into_iter().filter_map(|gate| line(gate, &stable, &spec.from)).collect())
}

fn line(gate: &RolloutGate, stable: &QualityGroup, label: &str) -> Option<String> {
    let Some(Test::Quality(test)) = &gate.test else { return None };
    let (name, labels) = (gate_metric(test)?.name(), gate.min_samples);
    let measured = stable.metrics.iter().find(|metric| metric.name == name);
    let Some((low, high)) = measured.and_then(|metric| metric.low.zip(metric.high)) else {
        return Some(format!(
            "{name}: the gate decides at {labels} labels; {label} has no {name} yet to tell whether that is enough"
        ));
    };
    let (margin, alpha) = (test.margin_micro as f64 / 1e6, Alpha::new(f64::from(gate.alpha_ppm) / 1e6).ok()?);
    let needed = labels_needed(standard_error_of(low, high), stable.measured, margin, alpha);
    Some(format!(
        "{name}: the gate decides at {labels} labels; with `minLabels: {}` an equal model passes at least 80% of the time",
        needed.max(100).next_multiple_of(100)
    ))
}
