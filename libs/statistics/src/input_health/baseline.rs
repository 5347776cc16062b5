//! The usual values of one input, as moving averages over its windows.

use super::{MARKS, MINUTE_S, Mark};

/// Windows that are only learned, before any is judged.
const LEARNING_WINDOWS: u16 = 5;
const MEMORY_S: f32 = (60 * MINUTE_S) as f32;
const SHARE_LIMIT_MIN: f32 = 0.05;
/// The window in which an incident begins is learned if no more of its rows are marked.
const STRAY_PERCENT_MAX: u8 = 5;
const ODDS_FACTOR: f32 = 10.0;
/// An input is ordered if it rises, or falls, in a smaller share of its rows.
const ORDERED_BELOW: f32 = 0.05;
/// An input that repeats its value more often is never stuck.
const REPEATS_MAX: f32 = 0.4;
/// A number that repeats this often may be shared by many requests, as the weather of a few airports is.
const SHARED_REPEATS_MIN: f32 = 0.25;
/// The marks that have a usual share. They come first in [`Mark`].
const LEARNED_MARKS: [Mark; 5] = [Mark::Null, Mark::High, Mark::Low, Mark::New, Mark::Stuck];
/// A window has left the baseline if it has this many magnitudes, and diverges this much and this many times as much
/// as usual.
const MOVED_MAGNITUDES_MIN: u8 = 10;
const MOVED_DIVERGENCE_MIN: f32 = 0.25;
const MOVED_FACTOR: f32 = 4.0;
/// An input whose windows usually diverge this much wanders, as the weather does, and meets others by chance.
const WANDERING_DIVERGENCE_MIN: f32 = 0.5;
/// Keeps the divergence of constants finite.
const VARIANCE_MIN: f32 = 1e-9;
const LN_3: f32 = 1.098_612_3;
const LN_50: f32 = 3.912_023;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Sign {
    Negative,
    Zero,
    Positive,
}

impl Sign {
    pub fn new(number: f64) -> Self {
        if number < 0.0 {
            Self::Negative
        } else if number > 0.0 {
            Self::Positive
        } else {
            Self::Zero
        }
    }
}

/// The counts of one input in one window, which has at most 200 rows.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Window {
    pub rows: u8,
    /// Indexed by [`Mark`].
    pub marked: [u8; MARKS.len()],
    pub rises: u8,
    pub falls: u8,
    pub null_runs: u8,
    /// Indexed by [`Sign`].
    pub signs: [u8; 3],
    pub magnitudes: u8,
    /// The logarithms of the magnitudes.
    pub logarithm: Moments,
}

impl Window {
    pub fn count(&self, mark: Mark) -> u8 {
        self.marked[mark as usize]
    }

    fn share(&self, count: u8) -> f32 {
        f32::from(count) / f32::from(self.rows)
    }
}

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Moments {
    pub mean: f32,
    pub variance: f32,
}

impl Moments {
    /// Becomes the mixture in which `other` has this weight.
    pub fn mix(&mut self, other: Self, weight: f32) {
        let distance = other.mean - self.mean;
        self.mean += weight * distance;
        self.variance =
            (1.0 - weight) * (self.variance + weight * distance * distance) + weight * other.variance;
    }
}

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Baseline {
    windows: u16,
    windows_with_magnitudes: u16,
    /// The most rows of each [`Sign`] that a window has had, in percent and rounded up.
    sign_percent_max: [u8; 3],
    logarithm: Moments,
    /// The mean divergence of a window, which counts as 1 at most.
    usual_divergence: f32,
    /// Each mark's share of a window.
    shares: [Moments; LEARNED_MARKS.len()],
    rises: f32,
    falls: f32,
    /// The share of rows that begin a run of nulls.
    null_runs: f32,
}

impl Baseline {
    pub fn learn(&mut self, window: &Window, length_s: u32) {
        let weight_of = |number: u16| f32::max(1.0 / f32::from(number), length_s as f32 / MEMORY_S).min(1.0);
        self.windows = self.windows.saturating_add(1);
        for mark in LEARNED_MARKS {
            // The first window had no baseline that its values could differ from.
            let number = self.windows - u16::from(matches!(mark, Mark::High | Mark::Low | Mark::New));
            if number > 0 {
                let share = Moments { mean: window.share(window.count(mark)), variance: 0.0 };
                self.shares[mark as usize].mix(share, weight_of(number));
            }
        }

        let weight = weight_of(self.windows);
        self.rises += weight * (window.share(window.rises) - self.rises);
        self.falls += weight * (window.share(window.falls) - self.falls);
        self.null_runs += weight * (window.share(window.null_runs) - self.null_runs);
        for (percent_max, rows) in self.sign_percent_max.iter_mut().zip(window.signs) {
            let percent = (100 * u16::from(rows)).div_ceil(u16::from(window.rows));
            *percent_max = u8::max(*percent_max, percent as u8);
        }
        if window.magnitudes > 0 {
            if self.windows_with_magnitudes > 0 {
                let distance = self.divergence(window).min(1.0) - self.usual_divergence;
                self.usual_divergence += weight_of(self.windows_with_magnitudes) * distance;
            }
            self.windows_with_magnitudes = self.windows_with_magnitudes.saturating_add(1);
            self.logarithm.mix(window.logarithm, weight_of(self.windows_with_magnitudes));
        }
    }

    /// The Kullback-Leibler divergence of the window's logarithms from the usual ones, if both were normal.
    pub fn divergence(&self, window: &Window) -> f32 {
        let variance = self.logarithm.variance + VARIANCE_MIN;
        let ratio = (window.logarithm.variance + VARIANCE_MIN) / variance;
        let distance = window.logarithm.mean - self.logarithm.mean;
        (ratio - libm::logf(ratio) - 1.0 + distance * distance / variance) / 2.0
    }

    /// Whether the input is usually steady, and has other magnitudes in this window.
    pub fn is_left_by(&self, window: &Window) -> bool {
        self.windows_with_magnitudes >= LEARNING_WINDOWS
            && window.magnitudes >= MOVED_MAGNITUDES_MIN
            && !self.is_ordered()
            && self.usual_divergence < WANDERING_DIVERGENCE_MIN
            && self.divergence(window) > MOVED_DIVERGENCE_MIN.max(MOVED_FACTOR * self.usual_divergence)
    }

    /// Constants, ids and times hardly ever rise, or hardly ever fall.
    pub fn is_ordered(&self) -> bool {
        self.rises.min(self.falls) < ORDERED_BELOW
    }

    pub fn can_be_stuck(&self) -> bool {
        self.windows >= LEARNING_WINDOWS && self.shares[Mark::Stuck as usize].mean < REPEATS_MAX
    }

    pub fn may_be_shared(&self) -> bool {
        let present = 1.0 - self.shares[Mark::Null as usize].mean;
        self.windows_with_magnitudes > 0
            && self.shares[Mark::Stuck as usize].mean >= SHARED_REPEATS_MIN * present
    }

    /// The mark of a number whose magnitude has this logarithm.
    pub fn mark_of(&self, logarithm: f32) -> Option<Mark> {
        let Moments { mean, variance } = self.logarithm;
        if self.windows_with_magnitudes == 0 || (logarithm - mean).abs() <= 2.0 * variance.sqrt() + LN_3 {
            None
        } else if logarithm > mean {
            (!self.is_ordered() || logarithm > mean.max(0.0) + LN_50).then_some(Mark::High)
        } else {
            (!self.is_ordered() && !self.has_had(Sign::Negative)).then_some(Mark::Low)
        }
    }

    fn has_had(&self, sign: Sign) -> bool {
        self.sign_percent_max[sign as usize] > 0
    }

    fn is_usual(&self, sign: Sign) -> bool {
        self.sign_percent_max[sign as usize] > STRAY_PERCENT_MAX
    }

    /// The mark of a number other than 0 whose sign is not usual. An input that drifts through 0, such as a
    /// temperature, has small magnitudes at first, or zeros if it is rounded.
    pub fn mark_of_sign(&self, number: f64, logarithm: f32) -> Option<Mark> {
        let Moments { mean, variance } = self.logarithm;
        let sign = Sign::new(number);
        let reaches_zero = self.is_usual(Sign::Zero);
        let is_sentinel = number == -1.0 && !reaches_zero;
        let is_small = logarithm < mean - variance.sqrt() && !is_sentinel;
        let is_known = self.is_usual(sign) || (reaches_zero && self.has_had(sign));
        if self.windows_with_magnitudes == 0 || self.is_ordered() || is_small || is_known {
            return None;
        }
        Some(if sign == Sign::Negative { Mark::Low } else { Mark::High })
    }

    /// A 0 often stands for a missing value. In an input that repeats, such as a flag, it is just another value.
    pub fn mark_of_zero(&self) -> Option<Mark> {
        let is_varied = !self.is_ordered() && self.shares[Mark::Stuck as usize].mean < REPEATS_MAX;
        (self.windows_with_magnitudes > 0 && is_varied && !self.is_usual(Sign::Zero)).then_some(Mark::Low)
    }

    /// The number of the window's rows with this mark beyond its limit. A usual run of nulls counts as one row.
    pub fn excess(&self, window: &Window, mark: Mark) -> f32 {
        let marked = window.count(mark);
        if mark == Mark::Swapped {
            return f32::from(marked);
        }
        if mark == Mark::Respelled {
            return (f32::from(marked) - SHARE_LIMIT_MIN * f32::from(window.rows)).max(0.0);
        }
        let is_judged = mark != Mark::Stuck || (self.can_be_stuck() && marked == window.rows);
        if self.windows < LEARNING_WINDOWS || !is_judged {
            return 0.0;
        }
        let Moments { mean, variance } = self.shares[mark as usize];
        let at_higher_odds = ODDS_FACTOR * mean / (1.0 + (ODDS_FACTOR - 1.0) * mean);
        // The window in which an input gets stuck is learned, and its variance would hide the windows after it.
        let deviation = if mark == Mark::Stuck { 0.0 } else { variance.sqrt() };
        let limit = SHARE_LIMIT_MIN.max(at_higher_odds).max(mean + 4.0 * deviation);
        let has_runs = mark == Mark::Null && self.null_runs > 0.0;
        let run_length = if has_runs { (mean / self.null_runs).max(1.0) } else { 1.0 };
        (f32::from(marked) - limit * f32::from(window.rows)).max(0.0) / run_length
    }
}
