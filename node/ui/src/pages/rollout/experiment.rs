//! Shows the result of an A/B test: the winner, and each arm's difference from the control over time.

use maud::{Html, html};
use starling_domain::rollouts::MANUAL_PROMOTION_REASON;
use starling_proto::admin::rollout_reward::Kind;
use starling_proto::admin::rollout_spec::Strategy;
use starling_proto::admin::{AbTestStrategy, GateSeries, Rollout, RolloutHappening, RolloutVersion};

use super::evidence::{Drawing, GateUnit, plot};
use super::stable;
use crate::formatting::weight;
use crate::parts::{Tone, state};
use crate::plot::colour;
use crate::view::PageContext;

/// Empty for other strategies.
pub(super) fn show(
    rollout: &Rollout,
    differences: &[GateSeries],
    happened: &[RolloutHappening],
    view: &PageContext,
) -> Html {
    let Some(Strategy::AbTest(test)) = rollout.spec.as_ref().and_then(|spec| spec.strategy.as_ref()) else {
        return Html::default();
    };

    let control = stable(rollout);
    let unit = unit(test);
    let lower_is_better = test.metric.as_ref().is_some_and(|metric| metric.lower_is_better);

    let arm = |position: usize, arm: &RolloutVersion| {
        let title = format!("{} minus {control}", arm.version);
        let series = differences.iter().find(|series| series.version == arm.version);
        let drawing = Drawing { title: &title, unit, class: colour(position), limit: "no difference" };
        html! {
            div {
                @match series.and_then(|series| plot(&drawing, &series.points, happened, view)) {
                    Some(plot) => (plot),
                    None => { h3.long { (title) } }
                }
                p.long.after { (result(arm, test, unit)) }
            }
        }
    };

    html! {
        @if !rollout.versions.is_empty() {
            section #result {
                header { h2 { "A/B test result" } }
                p.long {
                    (verdict(rollout, happened))
                    span.soft {
                        "The plots show the difference in the mean reward from the control, " (control) ". "
                        @if lower_is_better { "Lower is better." } @else { "Higher is better." }
                    }
                }
                div.plots.large.after {
                    @for (position, version) in rollout.versions.iter().enumerate() {
                        @if version.version != control { (arm(position, version)) }
                    }
                }
            }
        }
    }
}

/// States the result of the analysis, and then the decision of a user who has ended the test.
fn verdict(rollout: &Rollout, happened: &[RolloutHappening]) -> Html {
    let promotion = happened.iter().find(|event| event.why == MANUAL_PROMOTION_REASON);
    let promotion = promotion.and_then(|event| Some((&event.principal, &event.weights.first()?.version)));
    let winner = rollout.versions.iter().find(|arm| arm.winner).map(|arm| &arm.version);
    html! {
        @match winner {
            Some(winner) if promotion.is_some_and(|(_, promoted)| promoted != winner) => {
                "The test favored " b { (winner) } ". "
            }
            Some(winner) => { (state(Tone::Passes, "Winner")) " " b { (winner) } ". " }
            None if rollout.finished_unix_us > 0 => "The test ended without a winner. ",
            None => "There is no winner yet. ",
        }
        @if let Some((user, promoted)) = promotion { (user) " promoted " (promoted) ". " }
    }
}

/// Conversion rates differ by percentage points.
fn unit(test: &AbTestStrategy) -> GateUnit {
    let kind = test.metric.as_ref().and_then(|metric| metric.kind.as_ref());
    let (factor, suffix) = if matches!(kind, Some(Kind::Conversion(_))) { (100.0, " pp") } else { (1.0, "") };
    GateUnit { factor, suffix, higher_is_better: true, is_from_zero: false }
}

/// Formats a lift such as `+12.5%`.
pub(super) fn lift(lift: f64) -> String {
    format!("{:+.1}%", lift * 100.0)
}

fn result(arm: &RolloutVersion, test: &AbTestStrategy, unit: GateUnit) -> Html {
    let Some(difference) = arm.difference else {
        return html! { span.soft { "There are not enough rewards for a comparison yet." } };
    };
    html! {
        @if let Some(relative) = arm.lift { b { "Lift " (lift(relative)) } ". " }
        span.soft {
            "Difference " (unit.format_value(difference))
            @if let Some((lower, upper)) = arm.difference_lower.zip(arm.difference_upper) {
                ", " (weight(1_000_000_u32.saturating_sub(test.alpha_ppm))) " confidence interval "
                (unit.format_value(lower)) " to " (unit.format_value(upper))
            }
            @if unit.suffix.is_empty() { "." } @else { " (percentage points)." }
        }
    }
}
