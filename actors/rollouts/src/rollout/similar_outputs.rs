//! The gate `similarOutputs`: compares the sampled predictions of the present stage, and describes a gross difference.
//! The description is stored, so it has shares and the bounds of buckets, and never a prediction.

use starling_domain::{Model, Ordinal};
use starling_serving::output_samples::sampled_outputs;
use starling_serving::predicted_class;
use starling_statistics::verdict::outputs::{
    Histogram, OutputDifference, SAMPLES_MIN, Share, class_difference, number_difference, swapped_classes,
    unrelated_scores,
};
use starling_statistics::verdict::{Reason, TestResult, Verdict};

use super::gates::number;
use super::measures::Measures;
use super::plan::label;

/// Returns the verdict, and the difference if there is one.
pub(super) fn judge(
    model: &Model,
    versions: [Ordinal; 2],
    measures: &Measures,
) -> (TestResult, Option<String>) {
    let [stable, candidate] =
        versions.map(|version| measures.outputs.get(&version).map_or(&[][..], |it| &it.0));
    let pairs = || stable.iter().zip(candidate);
    let samples = pairs().map(|(stable, candidate)| stable.total().min(candidate.total())).max().unwrap_or(0);
    let open = TestResult::open(0.0, samples, Reason::TooFew { have: samples, need: SAMPLES_MIN });
    let (Some(stable_version), SAMPLES_MIN..) = (model.versions.get(&versions[0]), samples) else {
        return (open, None);
    };

    let [old, new] = versions.map(|version| label(model, version));
    let percent = |share: Share| format!("{}%", number((share.value() * 1_000.0).round() / 10.0));
    let class_name =
        |class| predicted_class::describe(class, stable_version.classes.as_deref().unwrap_or_default());
    let describe = |output: &str, difference| match difference {
        OutputDifference::Class { class, stable, candidate } => {
            let class = class_name(class);
            format!(
                "{class} is {} of {new}'s predictions, and {} of {old}'s",
                percent(candidate),
                percent(stable)
            )
        }
        OutputDifference::Swap { from, to, moved, kept } => {
            let [from, to] = [from, to].map(class_name);
            let from = if from == to { "another" } else { &from };
            let [moved, kept] = [moved, kept].map(percent);
            format!(
                "{new} predicts {to} for {moved} of the rows for which {old} predicts {from}, and for {kept} of those for which {old} predicts the same"
            )
        }
        OutputDifference::Unrelated { correlation, far } => format!(
            "{new} and {old} order the same rows differently by `{output}` (rank correlation {correlation:.2}), and are far apart on {} of them; check the order and the scaling of the features",
            percent(far)
        ),
        OutputDifference::Constant => {
            format!("`{output}` hardly varies in {new}'s predictions, unlike in {old}'s")
        }
        OutputDifference::Range { stable, candidate } => {
            let [before, now] = [stable, candidate].map(percent);
            format!(
                "`{output}` is outside 0 to 1 in {now} of {new}'s predictions, and in {before} of {old}'s"
            )
        }
        OutputDifference::Scale { is_candidate_larger, bound, larger, smaller } => {
            let [one, other] = if is_candidate_larger { [&new, &old] } else { [&old, &new] };
            let side = if bound > 0.0 { "above" } else { "below" };
            let [bound, half] = [bound, bound / 2.0].map(number);
            let [larger, smaller] = [larger, smaller].map(percent);
            format!(
                "`{output}` is {side} {bound} in {larger} of {one}'s predictions, and {side} {half} in {smaller} of {other}'s"
            )
        }
    };

    let has_classes = stable.first().map_or(0, Histogram::total) > 0;
    let classes = pairs()
        .next()
        .and_then(|(stable, candidate)| Some(describe("", class_difference(stable, candidate)?)));
    let outputs = sampled_outputs(stable_version);
    let difference = classes.or_else(|| {
        outputs.iter().zip(pairs().skip(1)).find_map(|(output, (stable, candidate))| {
            Some(describe(output, number_difference(stable, candidate, has_classes)?))
        })
    });
    let paired = measures.outputs.get(&versions[1]);
    let swap = || Some(describe("", swapped_classes(paired?.pairs()?)?));
    let unrelated = || Some(describe(outputs.first()?, unrelated_scores(paired?.score_pairs()?)?));
    let difference = difference.or_else(swap).or_else(unrelated);
    (
        TestResult { verdict: if difference.is_some() { Verdict::Fail } else { Verdict::Pass }, ..open },
        difference,
    )
}
