//! Labels such as `version-3`, which keep the number that a version had in MLServer or Triton.

/// A label cannot consist of digits only, because those are ordinals.
pub(crate) const NUMBER_PREFIX: &str = "version-";

pub(crate) fn number_in(label: &str) -> Option<&str> {
    label.strip_prefix(NUMBER_PREFIX).filter(|rest| is_number(rest))
}

pub(crate) fn is_number(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}
