//! Checks that a shadow agrees with the stable version on each class. A version that never predicts a rare class agrees
//! on almost all rows.

use std::cmp::Reverse;

use starling_domain::models::OutputClasses;
use starling_serving::predicted_class;
use starling_serving::traffic::copy_details::CopyDetails;
use starling_statistics::Probability;
use starling_statistics::verdict::outputs::CLASSES_MAX;
use starling_statistics::verdict::{Reason, TestResult, TestSettings, Verdict, agreement};

use super::gates::number;

/// A class with fewer rows does not keep the gate from passing.
const ROWS_MIN: u64 = 5;
/// Good retrainings disagree on a rare class far more often than on all rows.
const DISAGREEMENT_FACTOR: u32 = 25;
const MINIMUM_MIN_PPM: u32 = 100_000;

/// Lowers the verdict on all rows to that of the worst class. Returns the notes for the gate's line.
pub(super) fn apply(
    overall: &mut TestResult,
    details: &CopyDetails,
    min_ppm: u32,
    settings: &TestSettings,
    declared: &[OutputClasses],
) -> Vec<String> {
    let minimum = 1_000_000_u32.saturating_sub(DISAGREEMENT_FACTOR * (1_000_000 - min_ppm));
    let minimum = Probability::from_parts_per_million(minimum.max(MINIMUM_MIN_PPM).min(min_ppm));
    let mut classes = Vec::from_iter(&details.rows_by_class.0);
    classes.sort_by_key(|(_, rows)| Reverse(**rows));
    classes.truncate(CLASSES_MAX);
    let settings =
        TestSettings { alpha: settings.alpha.share(1.0 / classes.len().max(1) as f64), ..*settings };

    // The worst class sorts first: it fails, or else is below its minimum, or else has the lowest share.
    let judged = classes.into_iter().map(|(class, rows)| {
        let agreed = details.agreed_by_class.count(*class);
        let is_low = *rows >= ROWS_MIN && (agreed as f64) < minimum.get() * *rows as f64;
        let fails = is_low && agreement(agreed, *rows, minimum, &settings).verdict == Verdict::Fail;
        (!fails, !is_low, agreed * 1_000 / rows.max(&1), *class, agreed, *rows)
    });
    let mut notes = Vec::new();
    if overall.verdict == Verdict::Fail
        && let Some((output, _)) = details.beyond_default.largest()
    {
        notes.push(format!(
            "`{output}` differs by more than the default tolerance, which `comparison` can change"
        ));
    }
    if let Some((is_unproven, is_enough, _, class, agreed, rows)) = judged.min() {
        if !is_unproven {
            overall.verdict = Verdict::Fail;
        } else if !is_enough && overall.verdict == Verdict::Pass {
            overall.verdict = Verdict::Inconclusive(Reason::StillOpen);
        }
        let needed =
            if is_enough { String::new() } else { format!(" (minimum {}%)", number(minimum.get() * 100.0)) };
        notes.push(format!(
            "{} agrees on {agreed} of {rows}{needed}",
            predicted_class::describe(class, declared)
        ));
    }
    notes
}

#[cfg(test)]
mod tests {
    use starling_statistics::verdict::outputs::Histogram;

    use super::*;

    #[test]
    fn a_rare_class_must_agree_too() {
        for (agreed, rows, verdict, note) in [
            (0, 20, "fail", "class 1 agrees on 0 of 20 (minimum 50%)"),
            (2, 5, "inconclusive", "class 1 agrees on 2 of 5 (minimum 50%)"),
            (0, 4, "pass", "class 1 agrees on 0 of 4"),
            (7, 11, "pass", "class 1 agrees on 7 of 11"),
        ] {
            let details = CopyDetails {
                rows_by_class: Histogram([(0, 5_000), (1, rows)].into()),
                agreed_by_class: Histogram([(0, 5_000), (1, agreed)].into()),
                ..CopyDetails::default()
            };
            let settings = TestSettings::DEFAULT;
            let mut overall =
                agreement(5_000 + agreed, 5_000 + rows, Probability::new(0.98).unwrap(), &settings);
            assert_eq!(apply(&mut overall, &details, 980_000, &settings, &[]), [note]);
            assert!(overall.verdict.to_string().starts_with(verdict), "{note}: {overall}");
        }
    }
}
