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

/// The column of the default positive class: 1, unless the `second` class is a word that equals `missing`, the
/// default label of unlabelled predictions. Users report the event of interest, so the other class is positive
/// then.
#[must_use]
pub fn positive_column(second: Option<&str>, missing: Option<&str>) -> usize {
    let is_second_default =
        second.zip(missing).is_some_and(|(second, missing)| is_word(second) && are_same(second, missing));
    usize::from(!is_second_default)
}
