//! Marks the values of one input, and decides when its finding starts and ends.

use std::mem::{discriminant, replace, take};

use super::baseline::{Baseline, Moments, Sign, Window};
use super::{DAY_S, Finding, LEARNED_AFTER_S, MARKS, MINUTE_S, Mark, Value};

/// This many windows in a row start a finding, or end it.
const WINDOWS_IN_A_ROW: u8 = 3;
const EXCESS_ROWS_MIN: f32 = 10.0;
const WEEK_S: u32 = 7 * DAY_S;
const ROUTINES_MAX: usize = 4;
/// After this many findings in a week, a shared number's next ones are a routine.
const SPELLS_MIN: usize = 2;
/// A routine may start this much earlier or later, and last this much longer.
const ROUTINE_MARGIN_S: u32 = 30 * MINUTE_S;
const SWAP_DIVERGENCE_MAX: f32 = 1.0;
const SWAP_FIT_FACTOR: f32 = 4.0;

/// A set of 1,024 bits.
type Hashes = [u64; 16];

/// The texts that were seen. Ids fill the sets, and so are never new.
#[derive(Debug, Default)]
pub(super) struct Categories {
    this_week: Hashes,
    last_week: Hashes,
    draft: Hashes,
    week: u32,
    /// Whether the input has had a category that the model knows.
    are_declared: bool,
}

impl Categories {
    /// Adds a text to the draft, and returns whether it is new. A text that is not among the model's categories stays
    /// new, so that a few early rows do not hide a later flood.
    fn add(&mut self, hash: u32, is_category: bool) -> bool {
        let word = hash as usize / 64 % self.draft.len();
        let bit = 1 << (hash % 64);
        let is_new = !is_category && (self.this_week[word] | self.last_week[word]) & bit == 0;
        self.are_declared |= is_category;
        if !(is_new && self.are_declared) {
            self.draft[word] |= bit;
        }
        is_new
    }

    fn accept_draft(&mut self, now_s: u32) {
        if replace(&mut self.week, now_s / WEEK_S) != self.week {
            self.last_week = take(&mut self.this_week);
        }
        self.this_week.iter_mut().zip(take(&mut self.draft)).for_each(|(known, seen)| *known |= seen);
    }
}

/// A finding that has ended, and may come back.
#[derive(Debug, Clone, Copy)]
struct Routine {
    mark: Mark,
    since_s: u32,
    length_s: u32,
}

impl Routine {
    fn is_recent(&self, mark: Mark, since_s: u32) -> bool {
        mark == self.mark && since_s.saturating_sub(self.since_s) < WEEK_S
    }

    fn recurs_in(&self, mark: Mark, since_s: u32) -> bool {
        let later_s = since_s.saturating_sub(self.since_s) + ROUTINE_MARGIN_S;
        mark == self.mark
            && (DAY_S..WEEK_S + DAY_S).contains(&later_s)
            && later_s % DAY_S <= 2 * ROUTINE_MARGIN_S
    }
}

/// The unusual windows since the last ordinary one.
#[derive(Debug, Default)]
struct Streak {
    windows: u8,
    since_s: u32,
    /// Indexed by [`Mark`].
    excess: [f32; MARKS.len()],
}

/// The state of one input of one caller.
#[derive(Debug, Default)]
pub struct InputWatch {
    baseline: Baseline,
    /// The baseline with the streak's windows.
    draft: Baseline,
    categories: Option<Box<Categories>>,
    previous: Option<Value>,
    window: Window,
    streak: Streak,
    /// The ordinary windows in a row since the finding started.
    ordinary_windows: u8,
    finding: Option<Finding>,
    routines: Vec<Routine>,
}

impl InputWatch {
    pub fn finding(&self) -> Option<Finding> {
        self.finding
    }

    pub(super) fn add(&mut self, value: Value) {
        let previous = self.previous.replace(value);
        let window = &mut self.window;
        window.rows += 1;
        let mark = match value {
            Value::Null => {
                window.null_runs += u8::from(previous != Some(Value::Null));
                Some(Mark::Null)
            }
            Value::Number(number) if number.is_infinite() => Some(Mark::High),
            Value::Number(number) if number != 0.0 => {
                let logarithm = libm::log(number.abs()) as f32;
                window.signs[Sign::new(number) as usize] += 1;
                window.magnitudes += 1;
                let weight = 1.0 / f32::from(window.magnitudes);
                window.logarithm.mix(Moments { mean: logarithm, variance: 0.0 }, weight);
                self.baseline.mark_of_sign(number, logarithm).or_else(|| self.baseline.mark_of(logarithm))
            }
            Value::Number(_) => {
                window.signs[Sign::Zero as usize] += 1;
                self.baseline.mark_of_zero()
            }
            Value::Text(hash) | Value::Category(hash) => {
                let categories = self.categories.get_or_insert_default();
                let is_new = categories.add(hash, matches!(value, Value::Category(_)));
                (is_new && (categories.are_declared || !self.baseline.is_ordered())).then_some(Mark::New)
            }
            Value::Respelled(_) => Some(Mark::Respelled),
            Value::Other => None,
        };
        if let Some(mark) = mark {
            window.marked[mark as usize] += 1;
        }

        if let Some(previous) = previous.filter(|previous| discriminant(previous) == discriminant(&value))
            && let Some((before, now)) = rank(previous).zip(rank(value))
        {
            window.rises += u8::from(now > before);
            window.falls += u8::from(now < before);
            window.marked[Mark::Stuck as usize] += u8::from(previous == value);
        }
    }

    /// The only value that a varying input has had in this window, unless it is 0 or the empty text.
    pub(super) fn stuck_value(&self) -> Option<f64> {
        let value = rank(self.previous?)?;
        (self.baseline.can_be_stuck() && self.is_constant() && value != 0.0).then_some(value)
    }

    /// Whether the input has changed in this window. Ids and times do not count: they change in a repeated request too.
    pub(super) fn varies(&self) -> bool {
        !self.baseline.is_ordered() && !self.is_constant()
    }

    /// The first row may differ from the last one of the window before.
    pub(super) fn is_constant(&self) -> bool {
        let window = &self.window;
        window.count(Mark::Stuck) + 1 >= window.rows || window.count(Mark::Null) == window.rows
    }

    pub(super) fn has_moved(&self) -> bool {
        self.baseline.is_left_by(&self.window)
    }

    /// Whether the window fits the baseline of `other` well, and far better than its own.
    pub(super) fn looks_like(&self, other: &Self) -> bool {
        let limit = SWAP_DIVERGENCE_MAX.min(self.baseline.divergence(&self.window) / SWAP_FIT_FACTOR);
        other.baseline.divergence(&self.window) < limit
    }

    pub(super) fn mark_as_swapped(&mut self) {
        self.window.marked[Mark::Swapped as usize] = self.window.rows;
    }

    pub(super) fn skip_window(&mut self) {
        self.window = Window::default();
    }

    pub(super) fn fall_silent(&mut self, since_s: u32) {
        self.skip_window();
        self.streak = Streak::default();
        self.end_finding(since_s);
    }

    pub(super) fn close_window(&mut self, start_s: u32, now_s: u32) {
        let window = take(&mut self.window);
        if window.rows == 0 {
            return;
        }
        let excess = MARKS.map(|mark| self.baseline.excess(&window, mark));
        let unusual = largest(excess).filter(|mark| excess[*mark as usize] > 0.0);
        if self.finding.is_some() {
            return self.continue_finding(&window, unusual, now_s);
        }

        self.draft.learn(&window, now_s - start_s);
        if unusual.is_none() {
            self.baseline = self.draft;
            self.streak = Streak::default();
            self.categories.iter_mut().for_each(|categories| categories.accept_draft(now_s));
            return;
        }

        let streak = &mut self.streak;
        if streak.windows == 0 {
            streak.since_s = start_s;
        }
        streak.windows = streak.windows.saturating_add(1);
        streak.excess.iter_mut().zip(excess).for_each(|(sum, rows)| *sum += rows);
        if streak.windows >= WINDOWS_IN_A_ROW
            && let Some(mark) =
                largest(streak.excess).filter(|it| streak.excess[*it as usize] >= EXCESS_ROWS_MIN)
        {
            let since_s = take(streak).since_s;
            let withheld_until_s = self.routine_end_s(mark, since_s).unwrap_or(0);
            self.finding = Some(Finding {
                mark,
                since_s,
                marked: window.count(mark),
                rows: window.rows,
                withheld_until_s,
            });
        }
    }

    /// The time until which a new finding is taken for a routine. A shared number has spells at any time of day, such
    /// as fog, and each reaches many rows at once.
    fn routine_end_s(&self, mark: Mark, since_s: u32) -> Option<u32> {
        let recent = self.routines.iter().filter(|routine| routine.is_recent(mark, since_s));
        let has_spells = self.baseline.may_be_shared() && recent.count() >= SPELLS_MIN;
        let routines = self.routines.iter().filter(|routine| {
            routine.recurs_in(mark, since_s) || (has_spells && routine.is_recent(mark, since_s))
        });
        routines.map(|routine| since_s + routine.length_s + ROUTINE_MARGIN_S).max()
    }

    /// `unusual` is the mark that makes the window unusual. Nothing is learned.
    fn continue_finding(&mut self, window: &Window, unusual: Option<Mark>, now_s: u32) {
        let Some(finding) = &mut self.finding else { return };
        self.ordinary_windows += 1;
        if let Some(mark) = unusual {
            self.ordinary_windows = 0;
            // The finding keeps its mark while that is unusual, so that its text does not go back and forth.
            let mark = if self.baseline.excess(window, finding.mark) > 0.0 { finding.mark } else { mark };
            *finding = Finding { mark, marked: window.count(mark), rows: window.rows, ..*finding };
        }
        if now_s - finding.since_s >= LEARNED_AFTER_S && finding.mark != Mark::Respelled {
            *self = Self::default();
        } else if self.ordinary_windows >= WINDOWS_IN_A_ROW {
            self.end_finding(now_s);
        }
    }

    fn end_finding(&mut self, now_s: u32) {
        let Some(Finding { mark, since_s, .. }) = self.finding.take() else { return };
        self.ordinary_windows = 0;
        self.draft = self.baseline;
        self.categories.iter_mut().for_each(|categories| categories.draft = Hashes::default());
        if mark == Mark::Respelled {
            return;
        }
        self.routines.retain(|routine| !routine.recurs_in(mark, since_s));
        if self.routines.len() == ROUTINES_MAX {
            self.routines.remove(0);
        }
        self.routines.push(Routine { mark, since_s, length_s: now_s.saturating_sub(since_s) });
    }
}

/// The number by which a value is compared with the one before.
fn rank(value: Value) -> Option<f64> {
    match value {
        Value::Number(number) => Some(number),
        Value::Text(hash) | Value::Category(hash) | Value::Respelled(hash) => Some(hash.into()),
        Value::Null | Value::Other => None,
    }
}

/// The mark with the most rows. Among equals it is the first.
fn largest(rows: [f32; MARKS.len()]) -> Option<Mark> {
    MARKS.into_iter().rev().max_by(|one, other| rows[*one as usize].total_cmp(&rows[*other as usize]))
}
