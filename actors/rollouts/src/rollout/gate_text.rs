//! Describes the verdict of a gate or a guardrail in one line, such as
//! `error rate: v2 is 4.8% higher than v1 (0.5% to 11.2%; limit 0.5%; 207 requests): failed`.

use starling_domain::Model;
use starling_domain::rollouts::spec::{GateTest, RewardKind};
use starling_resources::duration;
use starling_statistics::verdict::outputs::SAMPLES_MIN;
use starling_statistics::verdict::{Reason, StreakDecision, TestResult, Verdict};

use super::gates::{Excess, GateEffect, GateResult, GateWindow, number};
use super::guardrails::GuardrailResult;
use super::plan::label;
use super::quality_gate::reason_text;

/// Limits are given in millionths, so no percentage needs more decimals.
const PERCENT_DECIMALS_MAX: i32 = 4;

/// The quantity that the numbers of a test result measure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Quantity {
    /// A share of the version's requests.
    Rate,
    /// The version's rate minus that of the stable version.
    RateDifference,
    /// The version's latency divided by that of the stable version.
    Ratio,
    /// The share of requests for which both versions gave the same response.
    Agreement,
    /// How much better the version's mean reward is. Only rewards of 0 or 1 can be shown in percent.
    Advantage { is_rate: bool },
    /// How much better the version's metric of model quality is.
    Quality,
}

/// The parts of a line before the verdict.
struct Finding<'a> {
    quantity: Quantity,
    version: &'a str,
    /// The baseline that the version is compared with.
    baseline: &'a str,
    judgement: &'a TestResult,
    /// The time that the samples are from, such as ` in the last 5m`; empty for the whole stage.
    period: &'a str,
    is_replayed: bool,
}

impl GateResult {
    /// Describes the verdict and its numbers in one line.
    pub fn summary(&self, model: &Model) -> String {
        self.line(&label(model, self.version()), &label(model, self.stable))
    }

    pub(super) fn line(&self, version: &str, stable: &str) -> String {
        let (name, quantity) = self.name_and_quantity();
        if self.effect == GateEffect::Idle && quantity != Quantity::Quality {
            return format!("{name}: not checked for {version}, because this stage has no data for it");
        }

        if self.gate.test == GateTest::SimilarOutputs {
            let samples = self.judgement.samples;
            return match (self.notes.first(), self.effect) {
                (Some(difference), GateEffect::Holds) => format!("{name}: {difference}: failed"),
                (Some(difference), _) => format!("{name}: {difference}: accepted by a user"),
                (None, _) if samples < SAMPLES_MIN => {
                    format!("{name}: not compared yet ({samples} of {SAMPLES_MIN} samples)")
                }
                (None, _) => format!(
                    "{name}: no gross difference between {version} and {stable} ({samples} samples): passed"
                ),
            };
        }

        let window = duration::from_millis(self.gate.window.0);
        let period =
            if self.span == GateWindow::Window { format!(" in the last {window}") } else { String::new() };
        let baseline =
            if self.uses_earlier_traffic { format!("{stable} was earlier") } else { stable.to_owned() };
        let judgement = &self.judgement;
        let is_replayed = self.is_replayed;
        let finding =
            Finding { quantity, version, baseline: &baseline, judgement, period: &period, is_replayed };
        if let Some(obstacle) = self.quality.as_ref().and_then(|progress| progress.obstacle.as_ref()) {
            return format!("{name}: {}: not decided, because {obstacle}", finding.numbers());
        }
        if let Some(events) = self.quality.as_ref().and_then(|progress| progress.too_few_events) {
            let unknown = self.quality.as_ref().and_then(|progress| progress.unknown.as_ref());
            let unknown = unknown.map(|reason| format!("; it is unknown for {reason}")).unwrap_or_default();
            return format!(
                "{name}: {}: inconclusive, needs more labels of the rarer class than these {events}{unknown}",
                finding.numbers()
            );
        }

        let verdict = match (&judgement.verdict, self.settled, self.span) {
            _ if self.effect == GateEffect::Informs => {
                "not checked, because shadow requests run at a lower priority".to_owned()
            }
            (Verdict::Pass, StreakDecision::Fail | StreakDecision::NotYet, _) => {
                "passed once, must pass again".to_owned()
            }
            (Verdict::Fail, StreakDecision::Pass | StreakDecision::NotYet, _) => {
                "failed once, will be checked again".to_owned()
            }
            (Verdict::Inconclusive(_), _, GateWindow::NotAllSeen(seen)) => {
                let seen = duration::from_millis(seen.as_secs().saturating_mul(1_000));
                format!("inconclusive, the new leader has seen only {seen} of the last {window}")
            }
            _ => finding.verdict(),
        };

        let reason = self.reason.map(|reason| format!("; {}", reason_text(reason))).unwrap_or_default();
        let unmatched = self.quality.as_ref().map(|progress| progress.unmatched).filter(|labels| *labels > 0);
        let unmatched =
            unmatched.map(|labels| format!("; {labels} other labels match no prediction that counts"));
        let advice = if self.sees_only_successes {
            "; all rewards are successes, so if only clicks are reported, use an A/B test with `missing`"
        } else {
            ""
        };
        let non_finite = self.non_finite.as_ref().map(|it| {
            let output =
                it.output.as_ref().map_or_else(|| "the score".to_owned(), |name| format!("`{name}`"));
            let unit = if it.responses == 1 { "response" } else { "responses" };
            format!("; {output} is NaN or infinite in {} {unit}", it.responses)
        });
        let details = unmatched.or(non_finite).unwrap_or_default();
        let notes = String::from_iter(self.notes.iter().flat_map(|note| ["; ", note]));
        format!("{name}: {}: {verdict}{reason}{details}{notes}{advice}", finding.numbers())
    }

    fn name_and_quantity(&self) -> (String, Quantity) {
        let (name, quantity) = match self.gate.test {
            _ if self.excess == Some(Excess::Rejections) => ("rejected requests", Quantity::RateDifference),
            _ if self.excess == Some(Excess::NonFinite) => {
                ("outputs that are not finite", Quantity::RateDifference)
            }
            GateTest::ErrorRate { .. } => ("error rate", Quantity::Rate),
            GateTest::ErrorRateDifference { .. } => ("error rate", Quantity::RateDifference),
            GateTest::LatencyRatio { quantile, .. } => {
                return (format!("p{} latency", number(f64::from(quantile.get()) / 1e4)), Quantity::Ratio);
            }
            GateTest::Agreement { .. } => ("agreement", Quantity::Agreement),
            GateTest::SimilarOutputs => ("outputs", Quantity::Agreement),
            GateTest::Quality { ref metric, .. } => (metric.name(), Quantity::Quality),
            GateTest::RewardDifference { .. } => {
                ("reward", Quantity::Advantage { is_rate: self.rewards_are_rates })
            }
        };
        (name.to_owned(), quantity)
    }
}

impl GuardrailResult {
    /// Describes the verdict and its numbers in one line. `version` is the label of the arm's version.
    pub fn summary(&self, version: &str) -> String {
        let quantity = Quantity::Advantage { is_rate: self.guardrail.reward.kind == RewardKind::Conversion };
        let judgement = &self.judgement;
        let finding =
            Finding { quantity, version, baseline: "the control", judgement, period: "", is_replayed: false };
        format!("guardrail {}: {}: {}", self.guardrail.metric, finding.numbers(), finding.verdict())
    }
}

impl Finding<'_> {
    /// Returns a text such as `v2 is 4.8% higher than v1 (0.5% to 11.2%; limit 0.5%; 207 requests)`.
    fn numbers(&self) -> String {
        let Self { version, judgement, period, .. } = self;
        let estimate = judgement.estimate.filter(|estimate| estimate.is_finite());
        let yet = if judgement.verdict == Verdict::Fail { "" } else { " yet" };
        let headline =
            estimate.map_or_else(|| format!("no result for {version}{yet}"), |it| self.describe_estimate(it));
        let bound = if self.quantity == Quantity::Agreement { "minimum" } else { "limit" };
        // After a headline such as "0.02 worse", negative bounds could be misread as "better", so they get a prefix.
        let is_worse = matches!(self.quantity, Quantity::Advantage { .. } | Quantity::Quality)
            && estimate.is_some_and(|estimate| estimate < 0.0);
        let interval_prefix = if is_worse { "difference " } else { "" };
        let mut details = Vec::new();
        if estimate.is_some()
            && let Some(interval) = self.interval()
        {
            details.push(format!("{interval_prefix}{interval}"));
        }
        details.push(format!("{bound} {}", self.format_value(judgement.threshold)));
        details.push(format!("{}{period}", self.samples(judgement.samples)));
        format!("{headline} ({})", details.join("; "))
    }

    fn describe_estimate(&self, estimate: f64) -> String {
        let Self { version, baseline, .. } = self;
        let formatted = self.format_value(estimate);
        let (above, below) = match self.quantity {
            Quantity::Rate => return format!("{version} is at {formatted}"),
            Quantity::Agreement => return format!("{version} agrees with {baseline} on {formatted}"),
            Quantity::RateDifference | Quantity::Ratio => ("higher", "lower"),
            Quantity::Advantage { .. } | Quantity::Quality => ("better", "worse"),
        };
        match formatted.strip_prefix('-') {
            Some(size) => format!("{version} is {size} {below} than {baseline}"),
            None if formatted.trim_end_matches('%') == "0" => format!("{version} is the same as {baseline}"),
            None => format!("{version} is {formatted} {above} than {baseline}"),
        }
    }

    /// Returns `None` if neither bound is known.
    fn interval(&self) -> Option<String> {
        // A lower bound of 0 for a latency ratio carries no information.
        let is_known = |bound: f64| bound.is_finite() && (self.quantity != Quantity::Ratio || bound > 0.0);
        let known = |bound: f64| is_known(bound).then(|| self.format_value(bound));
        match (known(self.judgement.interval.lower()), known(self.judgement.interval.upper())) {
            (Some(lower), Some(upper)) => Some(format!("{lower} to {upper}")),
            (Some(lower), None) => Some(format!("at least {lower}")),
            (None, Some(upper)) => Some(format!("at most {upper}")),
            (None, None) => None,
        }
    }

    fn verdict(&self) -> String {
        let reason = match &self.judgement.verdict {
            Verdict::Pass => return "passed".to_owned(),
            Verdict::Fail => return "failed".to_owned(),
            Verdict::Inconclusive(Reason::TooFew { need, .. }) => format!("needs {}", self.samples(*need)),
            Verdict::Inconclusive(Reason::TooFewUnits { have, need }) => {
                format!("needs {need} different routing keys and has about {have}")
            }
            Verdict::Inconclusive(Reason::StillOpen) if self.quantity == Quantity::Quality => {
                "and it decides only once".to_owned()
            }
            Verdict::Inconclusive(Reason::StillOpen) => "needs more data".to_owned(),
            Verdict::Inconclusive(reason @ (Reason::NoVariation | Reason::Refused(_))) => reason.to_string(),
        };
        format!("inconclusive, {reason}")
    }

    fn samples(&self, count: u64) -> String {
        let sample = match self.quantity {
            Quantity::Advantage { .. } => "reward",
            Quantity::Quality => "label",
            _ if self.is_replayed => "replayed row",
            _ => "request",
        };
        format!("{count} {sample}{}", if count == 1 { "" } else { "s" })
    }

    fn format_value(&self, value: f64) -> String {
        let limit = self.judgement.threshold;
        match self.quantity {
            Quantity::Advantage { is_rate: false } | Quantity::Quality => number(value),
            Quantity::Ratio => percent(value - 1.0, limit - 1.0),
            _ => percent(value, limit),
        }
    }
}

/// Formats a share in percent with one decimal. More decimals are shown if rounding would otherwise change how the
/// share compares with the limit, 0% or 100%. For example, 0.52% is not shown as 0.5% if the limit is 0.5%.
fn percent(share: f64, limit: f64) -> String {
    let rounded = |share: f64, decimals: i32| {
        let scale = 10_f64.powi(decimals);
        (share * 100.0 * scale).round() / scale
    };
    let exact = |share: f64| rounded(share, PERCENT_DECIMALS_MAX);
    let is_enough = |decimals: &i32| {
        let keeps_side = |boundary: f64| {
            rounded(share, *decimals).partial_cmp(&boundary) == exact(share).partial_cmp(&boundary)
        };
        [exact(limit), 0.0, 100.0].into_iter().all(keeps_side)
    };
    let decimals = (1..PERCENT_DECIMALS_MAX).find(is_enough).unwrap_or(PERCENT_DECIMALS_MAX);
    format!("{}%", number(rounded(share, decimals)))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use starling_domain::rollouts::spec::{Gate, Micro, Millis};
    use starling_statistics::Interval;

    use super::super::testing::{CANDIDATE, STABLE, gate, ppm};
    use super::*;

    /// A gate with a settled verdict on 207 samples. The numbers are estimate, lower and upper bound, limit.
    fn judged(test: GateTest, verdict: Verdict, [estimate, lower, upper, threshold]: [f64; 4]) -> GateResult {
        let settled = match verdict {
            Verdict::Pass => StreakDecision::Pass,
            Verdict::Fail => StreakDecision::Fail,
            Verdict::Inconclusive(_) => StreakDecision::NotYet,
        };
        let interval = Interval::new(lower, upper).unwrap();
        GateResult {
            key: (0, CANDIDATE),
            gate: Gate { window: Millis::from_secs(300), ..gate(test) },
            judgement: TestResult { verdict, estimate: Some(estimate), interval, threshold, samples: 207 },
            settled,
            span: GateWindow::Stage,
            effect: GateEffect::Decides,
            uses_earlier_traffic: false,
            excess: None,
            non_finite: None,
            notes: Vec::new(),
            is_replayed: false,
            stable: STABLE,
            rewards_are_rates: false,
            sees_only_successes: false,
            quality: None,
            reason: None,
        }
    }

    fn more_errors(verdict: Verdict) -> GateResult {
        judged(GateTest::ErrorRateDifference { max: ppm(5_000) }, verdict, [0.0483, 0.0052, 0.1121, 0.005])
    }

    #[test]
    fn every_kind_of_gate_has_one_line_in_percent() {
        let errors = || GateTest::ErrorRate { max: ppm(10_000) };
        let latency = || GateTest::LatencyRatio { quantile: ppm(990_000), max_ratio: Micro(1_200_000) };
        let reward = GateTest::RewardDifference { max_drop: Micro(10_000) };
        let worse = judged(reward, Verdict::Fail, [-0.04, -0.06, -0.02, -0.01]);
        let lines = [
            judged(errors(), Verdict::Pass, [0.0, 0.0, 0.0094, 0.01]),
            GateResult {
                excess: Some(Excess::Rejections),
                ..judged(errors(), Verdict::Fail, [0.5, 0.3, 0.7, 0.01])
            },
            GateResult { span: GateWindow::Window, ..more_errors(Verdict::Fail) },
            judged(latency(), Verdict::Pass, [0.93, 0.8, f64::INFINITY, 1.2]),
            GateResult {
                uses_earlier_traffic: true,
                ..judged(latency(), Verdict::Pass, [1.0, 0.0, 1.1, 1.2])
            },
            judged(GateTest::Agreement { min: ppm(980_000) }, Verdict::Fail, [0.91, 0.85, 0.95, 0.98]),
            GateResult { rewards_are_rates: true, ..worse.clone() },
            worse,
        ];

        assert_eq!(
            lines.map(|gate| gate.line("v2", "v1")),
            [
                "error rate: v2 is at 0% (0% to 0.9%; limit 1%; 207 requests): passed",
                "rejected requests: v2 is 50% higher than v1 (30% to 70%; limit 1%; 207 requests): failed",
                "error rate: v2 is 4.8% higher than v1 (0.52% to 11.2%; limit 0.5%; 207 requests in the last 5m): failed",
                "p99 latency: v2 is 7% lower than v1 (at least -20%; limit 20%; 207 requests): passed",
                "p99 latency: v2 is the same as v1 was earlier (at most 10%; limit 20%; 207 requests): passed",
                "agreement: v2 agrees with v1 on 91% (85% to 95%; minimum 98%; 207 requests): failed",
                "reward: v2 is 4% worse than v1 (difference -6% to -2%; limit -1%; 207 rewards): failed",
                "reward: v2 is 0.04 worse than v1 (difference -0.06 to -0.02; limit -0.01; 207 rewards): failed",
            ]
        );
    }

    #[test]
    fn a_verdict_that_is_not_final_states_what_is_missing() {
        let open = |reason| more_errors(Verdict::Inconclusive(reason));
        for (gate, verdict) in [
            (
                GateResult { settled: StreakDecision::NotYet, ..more_errors(Verdict::Pass) },
                "passed once, must pass again",
            ),
            (
                GateResult { settled: StreakDecision::NotYet, ..more_errors(Verdict::Fail) },
                "failed once, will be checked again",
            ),
            (open(Reason::TooFew { have: 207, need: 500 }), "inconclusive, needs 500 requests"),
            (
                open(Reason::TooFewUnits { have: 10, need: 50 }),
                "inconclusive, needs 50 different routing keys and has about 10",
            ),
            (open(Reason::StillOpen), "inconclusive, needs more data"),
            (open(Reason::NoVariation), "inconclusive, all samples are equal so far"),
            (
                GateResult {
                    span: GateWindow::NotAllSeen(Duration::from_secs(90)),
                    ..open(Reason::StillOpen)
                },
                "inconclusive, the new leader has seen only 1m 30s of the last 5m",
            ),
            (
                GateResult { effect: GateEffect::Informs, ..more_errors(Verdict::Fail) },
                "not checked, because shadow requests run at a lower priority",
            ),
        ] {
            let line = gate.line("v2", "v1");
            assert!(line.ends_with(&format!("207 requests): {verdict}")), "{line}");
        }
    }

    #[test]
    fn rounding_never_hides_on_which_side_of_the_limit_a_number_is() {
        for (share, limit, formatted) in [
            (0.0483, 0.005, "4.8%"),
            (0.0104, 0.01, "1.04%"),
            (-0.0396, -0.03992, "-3.96%"),
            (-0.1984, -0.03992, "-19.8%"),
            (0.0002, 0.01, "0.02%"),
            (0.9996, 0.98, "99.96%"),
            (0.000_05, 0.000_05, "0.005%"),
            (-0.0, 0.01, "0%"),
            (1.0, 0.01, "100%"),
        ] {
            assert_eq!(percent(share, limit), formatted);
        }
    }
}
