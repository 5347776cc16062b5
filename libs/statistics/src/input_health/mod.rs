//! Finds the inputs whose values have suddenly changed, by comparing one caller's rows with its own last hour.
//! `design/internals/monitoring.md` has the rule. Times are seconds on any steady clock.

mod baseline;
mod input;
#[cfg(test)]
mod tests;

pub use self::input::InputWatch;

const MINUTE_S: u32 = 60;
const DAY_S: u32 = 24 * 60 * MINUTE_S;
/// A change that lasts this long becomes the new baseline.
pub const LEARNED_AFTER_S: u32 = DAY_S;
const WINDOW_ROWS_MIN: u32 = 20;
const WINDOW_ROWS_MAX: u32 = 200;
const WINDOW_MAX_S: u32 = 15 * MINUTE_S;
/// If more inputs move at once, some of them match by chance. It also bounds the pairs that are compared.
const MOVED_INPUTS_MAX: usize = 16;

/// The value of one input in one row.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Value {
    /// Null, NaN or absent.
    Null,
    Number(f64),
    /// The hash of a text, which is 0 for the empty one.
    Text(u32),
    /// The hash of a text that the model was trained on.
    Category(u32),
    /// The hash of a text that differs from such a category only in case or spaces.
    Respelled(u32),
    /// A value that is not compared, such as an image.
    Other,
}

/// The ways in which a row's value can stand out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mark {
    Null,
    High,
    Low,
    New,
    Stuck,
    /// It needs no baseline, and never becomes usual.
    Respelled,
    /// The input and another one each look like the other's baseline. It marks all rows of a window or none.
    Swapped,
}

const MARKS: [Mark; 7] =
    [Mark::Null, Mark::High, Mark::Low, Mark::New, Mark::Stuck, Mark::Respelled, Mark::Swapped];

/// An input that has had a mark far more often than usual.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Finding {
    pub mark: Mark,
    pub since_s: u32,
    /// The rows with this mark in the last unusual window.
    pub marked: u8,
    /// All rows of that window.
    pub rows: u8,
    /// Until this time, the finding is taken for a routine.
    pub withheld_until_s: u32,
}

/// The inputs of one caller, and its current window.
#[derive(Debug, Default)]
pub struct CallerWatch {
    pub inputs: Vec<InputWatch>,
    window_start_s: u32,
    rows: u32,
}

impl CallerWatch {
    /// Adds a row with one value for each input, unless the window is full.
    pub fn add(&mut self, now_s: u32, row: &[Value]) {
        if self.is_full() {
            return;
        }
        if self.rows == 0 {
            self.window_start_s = now_s;
        }
        self.rows += 1;
        self.inputs.iter_mut().zip(row).for_each(|(input, value)| input.add(*value));
    }

    pub fn is_full(&self) -> bool {
        self.rows >= WINDOW_ROWS_MAX
    }

    /// Whether the window has lasted a minute, and still waits for rows.
    pub fn lacks_rows(&self, now_s: u32) -> bool {
        self.rows < WINDOW_ROWS_MIN && now_s.saturating_sub(self.window_start_s) >= MINUTE_S
    }

    /// Closes the window if it is due, and returns whether it did. Must be called for a silent caller too.
    pub fn advance(&mut self, now_s: u32) -> bool {
        let length_s = now_s.saturating_sub(self.window_start_s);
        if self.rows >= WINDOW_ROWS_MIN && length_s >= MINUTE_S {
            self.mark_swaps();
            let is_repeated = self.repeats_a_request();
            for input in &mut self.inputs {
                if is_repeated && input.is_constant() {
                    input.skip_window();
                } else {
                    input.close_window(self.window_start_s, now_s);
                }
            }
        } else if length_s > WINDOW_MAX_S {
            self.inputs.iter_mut().for_each(|input| input.fall_silent(self.window_start_s));
        } else {
            return false;
        }
        self.window_start_s = now_s;
        self.rows = 0;
        true
    }

    fn mark_swaps(&mut self) {
        let mut moved = Vec::from_iter(self.inputs.iter_mut().filter(|input| input.has_moved()));
        if moved.len() > MOVED_INPUTS_MAX {
            return;
        }
        while let Some(input) = moved.pop() {
            for other in &mut moved {
                if input.looks_like(other) && other.looks_like(input) {
                    input.mark_as_swapped();
                    other.mark_as_swapped();
                }
            }
        }
    }

    /// Whether the window is one request, sent again and again. Defaults get inputs stuck too, but they leave others
    /// varying, or are the same for all.
    fn repeats_a_request(&self) -> bool {
        let mut values = self.inputs.iter().filter_map(InputWatch::stuck_value);
        let Some(first) = values.next() else { return false };
        values.any(|value| value != first) && !self.inputs.iter().any(InputWatch::varies)
    }
}
