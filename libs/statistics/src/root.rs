//! Finds the zero of a function by false position, and by bisection where that is slow. The bracket always
//! shrinks, so the search always ends.

/// Number of steps after which any finite bracket has shrunk to neighbouring floats.
const STEPS_MAX: u32 = 300;
/// If the bracket has not halved within this number of steps, it is bisected.
const STEPS_BEFORE_BISECTION: u32 = 3;
/// Relative width at which the search ends.
const RELATIVE_WIDTH: f64 = 1e-14;

/// Returns the point between `below` and `above` where `function` changes from negative to positive. `above`
/// may be the smaller number.
///
/// The function must have a single zero. At the ends it may be infinite or NaN, which counts as having the
/// expected sign. This is the Illinois variant of false position (Dowell & Jarratt, BIT 1971).
pub(crate) fn crossing(below: f64, above: f64, function: impl Fn(f64) -> f64) -> f64 {
    let mut below = End { at: below, value: function(below) };
    let mut above = End { at: above, value: function(above) };
    let mut width_at_last_halving = (below.at - above.at).abs();
    let mut steps_left = STEPS_BEFORE_BISECTION;
    let mut last_was_above = None;
    for _ in 0..STEPS_MAX {
        let width = (above.at - below.at).abs();
        let middle = below.at + (above.at - below.at) / 2.0;
        let narrow = RELATIVE_WIDTH * below.at.abs().max(above.at.abs());
        if width <= narrow || middle == below.at || middle == above.at {
            break;
        }
        if width <= width_at_last_halving / 2.0 {
            width_at_last_halving = width;
            steps_left = STEPS_BEFORE_BISECTION;
        }
        let guess = if steps_left == 0 { middle } else { false_position(&below, &above, middle) };
        steps_left = if steps_left == 0 { STEPS_BEFORE_BISECTION } else { steps_left - 1 };

        let value = function(guess);
        let is_above = value >= 0.0;
        // If an end stays twice, its value is halved, so that it moves soon.
        if last_was_above == Some(is_above) {
            let stays = if is_above { &mut below } else { &mut above };
            stays.value /= 2.0;
        }
        *(if is_above { &mut above } else { &mut below }) = End { at: guess, value };
        last_was_above = Some(is_above);
        if value == 0.0 {
            return guess;
        }
    }
    below.at + (above.at - below.at) / 2.0
}

struct End {
    at: f64,
    value: f64,
}

/// Zero of the straight line between the ends, or the middle if that zero is not strictly between them.
fn false_position(below: &End, above: &End, middle: f64) -> f64 {
    let from = below.at.min(above.at);
    let to = below.at.max(above.at);
    let guess = below.at - below.value * (above.at - below.at) / (above.value - below.value);
    if guess > from && guess < to { guess } else { middle }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_the_root_of_two_from_either_side() {
        let root = crossing(0.0, 2.0, |x| x * x - 2.0);
        assert!((root - std::f64::consts::SQRT_2).abs() < 1e-15);
        // For a falling function, the end called `below` is the larger number.
        let root = crossing(2.0, 0.0, |x| 2.0 - x * x);
        assert!((root - std::f64::consts::SQRT_2).abs() < 1e-15);
    }
}
