//! Rules for the names of classes, which the node and its worker process share.

/// Reads a label as a boolean; `None` if it is not one.
#[must_use]
pub fn as_flag(label: &str) -> Option<bool> {
    match label.to_lowercase().as_str() {
        "1" | "true" | "t" | "yes" | "y" => Some(true),
        "0" | "-1" | "false" | "f" | "no" | "n" => Some(false),
        _ => None,
    }
}

/// Whether the class name is neither a number nor a flag such as `yes`, which would show the positive class.
#[must_use]
pub fn is_word(class: &str) -> bool {
    as_flag(class).is_none() && class.parse::<f64>().is_err()
}

#[must_use]
pub fn are_same(one: &str, other: &str) -> bool {
    one.to_lowercase() == other.to_lowercase()
        || as_flag(one).is_some_and(|flag| as_flag(other) == Some(flag))
}

/// The index of the positive one of two classes that no setting has chosen; `None` if only their order could decide.
/// Of numbers and flags, it is the second. `missing` is the label of unlabelled predictions. Users report the event of
/// interest, so a word that is `missing` is negative. A class is `None` if it has not been seen yet.
#[must_use]
pub fn implied_positive(classes: [Option<&str>; 2], missing: Option<&str>) -> Option<usize> {
    if !classes.into_iter().flatten().any(is_word) {
        return Some(1);
    }
    let position =
        |name: &str| classes.iter().position(|class| class.is_some_and(|class| are_same(class, name)));
    let negative = missing.and_then(position).or_else(|| position("false"));
    negative.map(|negative| 1 - negative).or_else(|| position("true"))
}

/// The reason why a metric is unknown without a positive class. It names the setting `positive`.
#[must_use]
pub fn no_positive([one, other]: [&str; 2]) -> String {
    format!("{NO_POSITIVE}: set `positive` to '{}' or '{}'", one.escape_debug(), other.escape_debug())
}

/// The remedy if an anomaly detector has no score.
pub const MAP_DETECTOR_SCORE: &str =
    "a scikit-learn detector gets one with --map-output label=output --map-output score=decision_function";

pub const NO_POSITIVE: &str = "the positive class is not known";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_order_of_words_never_decides() {
        for (classes, missing, expected) in [
            (["fraud", "legit"], None, None),
            (["fraud", "legit"], Some("other"), None),
            (["fraud", "legit"], Some("Legit"), Some(0)),
            (["fraud", "no"], None, Some(0)),
            (["unsure", "yes"], None, Some(1)),
        ] {
            let [one, other] = classes.map(Some);
            assert_eq!(implied_positive([one, other], missing), expected);
            assert_eq!(implied_positive([other, one], missing), expected.map(|index| 1 - index));
        }
        assert_eq!(implied_positive([Some("1"), Some("2")], None), Some(1));
    }
}
