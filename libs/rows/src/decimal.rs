//! Reads numbers such as `-12.75`, of which most tables are made, faster than the standard library.

/// The powers of ten for up to 18 digits after the point. A float holds each of them exactly.
const POWERS: [f64; DIGITS_MAX] =
    [1e0, 1e1, 1e2, 1e3, 1e4, 1e5, 1e6, 1e7, 1e8, 1e9, 1e10, 1e11, 1e12, 1e13, 1e14, 1e15, 1e16, 1e17, 1e18];
/// A `u64` holds every number of this many digits.
const DIGITS_MAX: usize = 19;
/// A float holds every whole number up to this one exactly.
const EXACT_MAX: u64 = 1 << 53;

/// The float nearest to the number; `None` if only the standard library can tell, or if it is no number.
pub(crate) fn read(text: &str) -> Option<f64> {
    let (digits, is_negative) = match text.as_bytes() {
        [b'-', digits @ ..] => (digits, true),
        digits => (digits, false),
    };
    if digits.len() > DIGITS_MAX {
        return None;
    }
    let mut number = 0_u64;
    let mut point = None;
    for (place, byte) in digits.iter().enumerate() {
        match byte {
            b'0'..=b'9' => number = number * 10 + u64::from(byte - b'0'),
            b'.' if point.is_none() => point = Some(place),
            _ => return None,
        }
    }
    let fraction = point.map_or(0, |point| digits.len() - point - 1);
    let has_digits = digits.len() > usize::from(point.is_some());
    if !has_digits || number > EXACT_MAX {
        return None;
    }
    // Both are exact, so that the division gives the nearest float.
    let value = number as f64 / POWERS[fraction];
    Some(if is_negative { -value } else { value })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn what_is_no_plain_number_is_left_to_others() {
        for text in
            ["", "-", ".", "-.", "1e3", "+1", " 1", "1 ", "1.2.3", "nan", "0x1", "12345678901234567890"]
        {
            assert_eq!(read(text), None, "{text}");
        }
        assert_eq!([read("12.5"), read("-.5"), read("7."), read("007")], [12.5, -0.5, 7.0, 7.0].map(Some));
        assert!(read("-0").is_some_and(f64::is_sign_negative));
    }

    proptest! {
        #[test]
        fn each_number_is_that_of_the_standard_library(text in "-?[0-9]{0,17}\\.?[0-9]{0,17}") {
            if let Some(number) = read(&text) {
                prop_assert_eq!(Ok(number.to_bits()), text.parse::<f64>().map(f64::to_bits));
            }
        }
    }
}
