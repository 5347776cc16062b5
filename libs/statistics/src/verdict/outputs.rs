//! Finds gross differences between the predictions of two versions, without labels. The margins are so wide that a
//! retrained model passes. The samples must be independent, such as one for each user.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{TestSettings, Verdict, rate_difference};
use crate::Alpha;
use crate::confidence::BernoulliSequence;

/// Each version needs this many samples.
pub const SAMPLES_MIN: u64 = 30;
/// Among more classes, a retrained model may well lose one.
pub const CLASSES_MAX: usize = 64;
/// A share exceeds another if it is provably larger by this much.
const MARGIN: f64 = 0.25;
/// The number of buckets between a number and its double.
const OCTAVE: i32 = 16;
/// Smaller numbers count as 0, and larger ones share the last octave.
const EXPONENT_MAX: i32 = 40;
/// A [`pair`] has this many bits for the candidate's class.
const CLASS_BITS: i32 = 16;
/// Added to a [`bucket`], so that a [`pair`] can hold a negative one.
const BUCKET_OFFSET: i32 = 1 << 12;
/// Scores are unrelated if their rank correlation is below the first number, and provably below the second.
const UNRELATED_BELOW: [f64; 2] = [0.3, 0.6];
/// The proof has this many standard errors, because the gate looks again and again.
const STANDARD_ERRORS: f64 = 3.0;

/// Counts by bucket. A bucket is a class, or a range of numbers.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Histogram(pub BTreeMap<i32, u64>);

/// How often something has happened.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Share {
    pub count: u64,
    pub total: u64,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub enum OutputDifference {
    /// The candidate predicts this class much more often, or hardly ever.
    Class { class: i32, stable: Share, candidate: Share },
    /// The candidate predicts `to` more often for the rows that the stable version puts in `from` (`moved`) than for
    /// those that it puts in `to` (`kept`).
    Swap { from: i32, to: i32, moved: Share, kept: Share },
    /// The versions order the same rows differently. `far` is the share of rows whose two scores are far apart.
    Unrelated { correlation: f64, far: Share },
    /// The candidate has only one bucket.
    Constant,
    /// The shares of the class scores that are outside 0 to 1.
    Range { stable: Share, candidate: Share },
    /// The shares of one version beyond `bound`, and of the other beyond half of it. The bound may be negative.
    Scale { is_candidate_larger: bool, bound: f64, larger: Share, smaller: Share },
}

/// The bucket of a finite number: its sign, its exponent and four bits of its mantissa. Buckets are ordered as their
/// numbers are.
#[must_use]
pub fn bucket(value: f64) -> i32 {
    let size = (value.abs() as f32).to_bits() >> 19;
    let size = (size as i32 - (127 - EXPONENT_MAX) * OCTAVE + 1).clamp(0, (2 * EXPONENT_MAX + 1) * OCTAVE);
    if value < 0.0 { -size } else { size }
}

/// The bucket for the classes that the two versions predict for one row.
#[must_use]
pub fn pair(stable: i32, candidate: i32) -> i32 {
    stable << CLASS_BITS | candidate
}

fn unpair(pair: i32) -> [i32; 2] {
    [pair >> CLASS_BITS, pair & ((1 << CLASS_BITS) - 1)]
}

/// The bucket for the two versions' scores of one row, each given as its [`bucket`].
#[must_use]
pub fn score_pair(stable: i32, candidate: i32) -> i32 {
    pair(stable + BUCKET_OFFSET, candidate + BUCKET_OFFSET)
}

/// The number of a bucket that is closest to 0.
fn inner_bound(bucket: i32) -> f64 {
    let size = f32::from_bits(((bucket.abs() - 1 + (127 - EXPONENT_MAX) * OCTAVE) as u32) << 19);
    f64::from(bucket.signum()) * f64::from(size)
}

impl Histogram {
    pub fn add(&mut self, bucket: i32, count: u64) {
        let known = self.0.entry(bucket).or_default();
        *known = known.saturating_add(count);
    }

    pub fn merge(&mut self, other: &Self) {
        other.0.iter().for_each(|(bucket, count)| self.add(*bucket, *count));
    }

    #[must_use]
    pub fn total(&self) -> u64 {
        self.0.values().sum()
    }

    #[must_use]
    pub fn count(&self, bucket: i32) -> u64 {
        self.0.get(&bucket).copied().unwrap_or(0)
    }

    fn share(&self, includes: impl Fn(i32) -> bool) -> Share {
        let count = self.0.iter().filter(|(bucket, _)| includes(**bucket)).map(|(_, count)| count).sum();
        Share { count, total: self.total() }
    }

    /// For each bucket, the share of the samples below it, and half of its own.
    fn ranks(&self) -> BTreeMap<i32, f64> {
        let total = self.total() as f64;
        let ranks = self.0.iter().scan(0.0, |below, (bucket, count)| {
            let own = *count as f64 / total;
            *below += own;
            Some((*bucket, *below - own / 2.0))
        });
        ranks.collect()
    }

    /// The distance from the 10th to the 90th percentile.
    fn spread(&self) -> f64 {
        let [low, high] = [0.1, 0.9].map(|share| {
            let bucket = self.0.keys().find(|bucket| self.share(|it| it <= **bucket).value() >= share);
            bucket.copied().map_or(0.0, inner_bound)
        });
        high - low
    }

    fn outside_0_to_1(&self) -> Share {
        self.share(|it| !(0..=bucket(1.0)).contains(&it))
    }

    /// The bucket of the numbers' usual size: 1 for shares, and otherwise the 90th percentile of their magnitudes.
    fn scale(&self) -> i32 {
        if self.outside_0_to_1().count == 0 {
            return bucket(1.0);
        }
        let sizes = self.0.keys().map(|bucket| bucket.abs());
        sizes.filter(|size| self.share(|it| it.abs() <= *size).value() >= 0.9).min().unwrap_or_default()
    }
}

impl Share {
    #[must_use]
    pub fn value(self) -> f64 {
        self.count as f64 / self.total as f64
    }

    fn exceeds(self, other: Self, margin: f64) -> bool {
        let settings = TestSettings::DEFAULT;
        rate_difference(other.count, other.total, self.count, self.total, margin, &settings).verdict
            == Verdict::Fail
    }

    /// Whether this share is below a tenth of the other, and provably below half of it.
    fn vanishes(self, other: Self) -> bool {
        let is_proven = || {
            let own_part =
                BernoulliSequence::DEFAULT.rate(self.count, self.count + other.count, Alpha::FIVE_PERCENT);
            own_part.is_ok_and(|it| {
                2.0 * it.upper() * (other.total as f64) < (1.0 - it.upper()) * self.total as f64
            })
        };
        10.0 * self.value() < other.value() && is_proven()
    }
}

/// Compares the counts of predicted classes.
#[must_use]
pub fn class_difference(stable: &Histogram, candidate: &Histogram) -> Option<OutputDifference> {
    if stable.total().min(candidate.total()) < SAMPLES_MIN {
        return None;
    }
    let [stable_total, total] = [stable, candidate].map(Histogram::total);
    let differs =
        |class: &i32| {
            let before = Share { count: stable.count(*class), total: stable_total };
            let now = Share { count: candidate.count(*class), total };
            let is_lost = stable.0.len() <= CLASSES_MAX && now.vanishes(before);
            (is_lost || now.value() > MARGIN && now.exceeds(before, MARGIN))
                .then_some(OutputDifference::Class { class: *class, stable: before, candidate: now })
        };
    stable.0.keys().chain(candidate.0.keys()).find_map(differs)
}

/// Looks for swapped classes in the counts of each [`pair`]. Classes that agree no better than by chance pass, because
/// a weak model's scores are close to its threshold.
#[must_use]
pub fn swapped_classes(pairs: &Histogram) -> Option<OutputDifference> {
    let share = |stable: i32, candidate: i32| Share {
        count: pairs.count(pair(stable, candidate)),
        total: pairs.0.range(pair(stable, 0)..pair(stable + 1, 0)).map(|(_, count)| count).sum(),
    };
    pairs.0.keys().find_map(|bucket| {
        let [from, to] = unpair(*bucket);
        let [moved, kept] = [share(from, to), share(to, to)];
        let is_swapped = kept.total > 0 && moved.value() - kept.value() > MARGIN && moved.exceeds(kept, 0.0);
        is_swapped.then_some(OutputDifference::Swap { from, to, moved, kept })
    })
}

/// Looks for unrelated scores in the counts of each [`score_pair`]. Two good models also order rows by chance if the
/// rows are alike, so the stable version's scores must vary, and many of the candidate's must be far from them.
#[must_use]
pub fn unrelated_scores(pairs: &Histogram) -> Option<OutputDifference> {
    // A row that is sent again and again is one sample.
    let samples = pairs.0.len() as u64;
    if samples < SAMPLES_MIN {
        return None;
    }
    let buckets = |pair: i32| unpair(pair).map(|bucket| bucket - BUCKET_OFFSET);
    let rows = || pairs.0.iter().map(|(pair, count)| (buckets(*pair), *count));
    let [stable, candidate] = [0, 1].map(|version| {
        let mut scores = Histogram::default();
        rows().for_each(|(buckets, count)| scores.add(buckets[version], count));
        scores
    });

    let ranks = [stable.ranks(), candidate.ranks()];
    let covariance = |one: usize, other: usize| -> f64 {
        let centered = |buckets: [i32; 2], version: usize| ranks[version][&buckets[version]] - 0.5;
        rows().map(|(buckets, count)| count as f64 * centered(buckets, one) * centered(buckets, other)).sum()
    };
    let variance = (covariance(0, 0) * covariance(1, 1)).sqrt();
    let correlation = if variance > 0.0 { (covariance(0, 1) / variance).clamp(-1.0, 1.0) } else { 0.0 };
    let upper = (correlation.atanh() + STANDARD_ERRORS / (samples as f64 - 3.0).sqrt()).tanh();

    let distance_min = inner_bound(stable.scale()) / 8.0;
    let far = pairs.share(|pair| {
        let [before, now] = buckets(pair).map(inner_bound);
        (before - now).abs() > distance_min
    });
    let is_unrelated = correlation < UNRELATED_BELOW[0] && upper < UNRELATED_BELOW[1];
    (is_unrelated && far.value() > MARGIN && stable.spread() > distance_min)
        .then_some(OutputDifference::Unrelated { correlation, far })
}

/// Compares the values of one output, which are counted by [`bucket`].
#[must_use]
pub fn number_difference(
    stable: &Histogram,
    candidate: &Histogram,
    has_classes: bool,
) -> Option<OutputDifference> {
    if stable.total().min(candidate.total()) < SAMPLES_MIN {
        return None;
    }
    let varied = Share { count: stable.total() - stable.0.values().max()?, total: stable.total() };
    if candidate.0.len() == 1 && (Share { count: 0, total: candidate.total() }).vanishes(varied) {
        return Some(OutputDifference::Constant);
    }
    let [before, now] = [stable, candidate].map(Histogram::outside_0_to_1);
    if has_classes && before.count == 0 && before.vanishes(now) {
        return Some(OutputDifference::Range { stable: before, candidate: now });
    }

    // Differences below an eighth of the scale do not matter.
    let start_min = (stable.scale() - 3 * OCTAVE).max(OCTAVE + 1);
    [(true, 1), (false, 1), (true, -1), (false, -1)].into_iter().find_map(|(is_candidate_larger, sign)| {
        let [one, other] = if is_candidate_larger { [candidate, stable] } else { [stable, candidate] };
        let starts = one.0.keys().map(|bucket| bucket * sign).filter(|start| *start >= start_min);
        let shares = starts.map(|start| {
            (start, one.share(|it| it * sign >= start), other.share(|it| it * sign >= start - OCTAVE))
        });
        let gap = |(_, larger, smaller): &(i32, Share, Share)| larger.value() - smaller.value();
        let (start, larger, smaller) = shares.max_by(|one, other| gap(one).total_cmp(&gap(other)))?;
        let bound = inner_bound(sign * start);
        larger.exceeds(smaller, MARGIN).then_some(OutputDifference::Scale {
            is_candidate_larger,
            bound,
            larger,
            smaller,
        })
    })
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    /// `bucket_of` gets uniform numbers from 0 to 1.
    fn drawn(random: &mut StdRng, samples: u64, bucket_of: impl Fn(f64) -> i32) -> Histogram {
        let mut histogram = Histogram::default();
        (0..samples).for_each(|_| histogram.add(bucket_of(random.random()), 1));
        histogram
    }

    fn price(uniform: f64) -> f64 {
        200.0 * (uniform / (1.0 - uniform)).powf(0.25)
    }

    #[test]
    fn a_bucket_begins_at_most_a_sixteenth_below_its_numbers() {
        for value in [1e-12, 0.3, 1.0, 416.0, 431.9, 2e12] {
            let bound = inner_bound(bucket(value));
            assert!(bound <= value && value < bound * 1.0625, "{value}: {bound}");
            assert_eq!(bucket(-value), -bucket(value));
        }
        assert_eq!([0.0, 1e-20, 1e300].map(bucket), [0, 0, bucket(1e20)]);
    }

    #[test]
    fn each_gross_difference_is_found() {
        let random = &mut StdRng::seed_from_u64(1);
        type Output = fn(f64) -> f64;
        let cases: [(Output, Output, &str); 7] = [
            (price, |_| 200.0, "Constant"),
            (|it| it * it, |it| 100.0 * it * it, "Range"),
            (price, |it| 10.0 * price(it), "Scale { is_candidate_larger: true"),
            (price, |it| price(it) / 100.0, "Scale { is_candidate_larger: false"),
            (price, |it| price(it).ln(), "Scale { is_candidate_larger: false"),
            (|it| -price(it), |it| -10.0 * price(it), "Scale { is_candidate_larger: true, bound: -"),
            (|it| it.powi(8), |it| 1.0 - it.powi(8), "Scale"),
        ];
        for (stable, candidate, expected) in cases {
            let stable = drawn(random, 900, |it| bucket(stable(it)));
            let found = number_difference(&stable, &drawn(random, 100, |it| bucket(candidate(it))), true);
            assert!(format!("{found:?}").starts_with(&format!("Some({expected}")), "{expected}: {found:?}");
        }

        let classes = |random: &mut StdRng, positives: f64| drawn(random, 600, |it| (it < positives).into());
        for (before, now) in [(0.05, 0.0), (0.005, 0.995), (0.3, 0.7)] {
            assert!(class_difference(&classes(random, before), &classes(random, now)).is_some(), "{before}");
        }
        assert_eq!(class_difference(&classes(random, 0.5), &drawn(random, SAMPLES_MIN - 1, |_| 0)), None);
    }

    /// The candidate predicts `relabel` of the stable version's class in `agreement` of the rows, and otherwise any.
    fn pairs(
        random: &mut StdRng,
        rows: u64,
        classes: i32,
        agreement: f64,
        relabel: fn(i32) -> i32,
    ) -> Histogram {
        let mut pairs = Histogram::default();
        for _ in 0..rows {
            let [stable, any] = [(); 2].map(|()| random.random_range(0..classes));
            pairs.add(pair(stable, if random.random_bool(agreement) { relabel(stable) } else { any }), 1);
        }
        pairs
    }

    #[test]
    fn swapped_classes_are_found_although_their_shares_are_equal() {
        let random = &mut StdRng::seed_from_u64(3);
        let swap = |class| if class < 2 { 1 - class } else { class };
        assert!(swapped_classes(&pairs(random, 200, 2, 0.6, swap)).is_some());
        assert!(swapped_classes(&pairs(random, 200, 3, 0.8, |class| (class + 1) % 3)).is_some());
        let found = swapped_classes(&pairs(random, 400, 10, 0.9, swap));
        assert!(matches!(found, Some(OutputDifference::Swap { from: 0, to: 1, .. })), "{found:?}");
    }

    #[test]
    fn versions_that_agree_by_chance_or_better_have_no_swap() {
        let random = &mut StdRng::seed_from_u64(4);
        for index in 0..1_000 {
            let rows = random.random_range(1..400);
            let classes = random.random_range(1..6);
            let agreement = f64::from(index % 4) / 4.0;
            assert_eq!(swapped_classes(&pairs(random, rows, classes, agreement, |class| class)), None);
        }
    }

    /// `scores` gets two uniform numbers from 0 to 1 for each row.
    fn scored(random: &mut StdRng, rows: u64, scores: impl Fn(f64, f64) -> [f64; 2]) -> Histogram {
        let mut pairs = Histogram::default();
        for _ in 0..rows {
            let [stable, candidate] = scores(random.random(), random.random()).map(bucket);
            pairs.add(score_pair(stable, candidate), 1);
        }
        pairs
    }

    #[test]
    fn unrelated_scores_are_found_although_their_distributions_are_equal() {
        let random = &mut StdRng::seed_from_u64(5);
        let cases: [fn(f64, f64) -> [f64; 2]; 5] = [
            |a, b| [a, b],
            |a, b| [price(a), price(b)],
            |a, b| [a - 0.5, b - 0.5],
            |a, _| [price(a), price(1.0 - a)],
            |a, _| [a, 0.5],
        ];
        for (index, scores) in cases.into_iter().enumerate() {
            assert!(unrelated_scores(&scored(random, 200, scores)).is_some(), "case {index}");
        }
    }

    #[test]
    fn noise_alike_rows_and_repeated_rows_do_not_make_scores_unrelated() {
        let random = &mut StdRng::seed_from_u64(6);
        let cases: [fn(f64, f64) -> [f64; 2]; 5] = [
            |a, b| [price(a), price(0.6 * a + 0.4 * b)],
            |a, _| [price(a), 1.5 * price(a)],
            |a, b| [a / 20.0, b / 20.0],
            |a, b| [100.0 + 10.0 * a, 100.0 + 900.0 * b],
            |a, _| [(5.0 * a).floor(), 5.0 - (5.0 * a).floor()],
        ];
        for (index, scores) in cases.into_iter().cycle().take(500).enumerate() {
            let rows = random.random_range(1..400);
            assert_eq!(unrelated_scores(&scored(random, rows, scores)), None, "case {}", index % cases.len());
        }
    }

    #[test]
    fn none_of_a_thousand_similar_pairs_differs() {
        let random = &mut StdRng::seed_from_u64(2);
        for _ in 0..1_000 {
            let [samples, stable_samples] = [(); 2].map(|()| random.random_range(30..400));
            let factor = random.random_range(0.75..1.33);
            let positives = 0.5 / f64::from(random.random_range(1..100));
            let stable = drawn(random, stable_samples, |it| bucket(price(it)));
            let candidate = drawn(random, samples, |it| bucket(factor * price(it)));
            assert_eq!(number_difference(&stable, &candidate, false), None);
            let stable = drawn(random, stable_samples, |it| (it < positives).into());
            let candidate = drawn(random, samples, |it| (it < factor * positives).into());
            assert_eq!(class_difference(&stable, &candidate), None);
        }
    }
}
