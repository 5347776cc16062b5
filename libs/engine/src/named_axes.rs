//! Finds axes to which a model gives the same name, and a request different lengths. The names alone are no
//! reason to refuse the request: exporters also give one name to unrelated axes, and such a model runs. If
//! the run fails, the names explain why. Pure.

use std::collections::HashMap;

/// An input as the model declares it, with the shape that the request gives it.
pub(crate) struct InputAxes<'a> {
    pub name: &'a str,
    /// Names of the axes in the model; an empty name if an axis has none.
    pub axes: &'a [String],
    /// Empty if the request leaves the input out.
    pub shape: &'a [i64],
}

/// Describes the first axis whose lengths differ, with both lengths and their inputs.
pub(crate) fn disagreement<'a>(inputs: impl Iterator<Item = InputAxes<'a>>) -> Option<String> {
    // By axis name: the first length seen, and the input that had it.
    let mut known: HashMap<&str, (i64, &str)> = HashMap::new();
    for InputAxes { name, axes, shape } in inputs {
        for (axis, length) in axes.iter().zip(shape).filter(|(axis, _)| !axis.is_empty()) {
            let (before, other) = *known.entry(axis).or_insert((*length, name));
            if before != *length {
                return Some(format!(
                    "axis '{axis}' must be equally long wherever it occurs, and is {before} in input '{other}' and {length} in input '{name}'"
                ));
            }
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks the inputs `ids [batch, tokens]`, `mask [batch, tokens]` and `image [batch, ?, ?]`.
    fn problem_with(ids: &[i64], mask: &[i64], image: &[i64]) -> Option<String> {
        let text = ["batch".to_owned(), "tokens".to_owned()];
        let pixels = ["batch".to_owned(), String::new(), String::new()];
        let inputs = [("ids", &text[..], ids), ("mask", &text[..], mask), ("image", &pixels[..], image)];
        disagreement(inputs.into_iter().map(|(name, axes, shape)| InputAxes { name, axes, shape }))
    }

    #[test]
    fn inputs_that_disagree_are_named_with_the_axis_and_both_lengths() {
        assert_eq!(problem_with(&[2, 3], &[2, 3], &[2, 8, 9]), None);
        assert_eq!(problem_with(&[2, 3], &[], &[2, 8, 9]), None, "an input that may be left out");
        assert_eq!(
            problem_with(&[2, 3], &[2, 4], &[2, 8, 9]).as_deref(),
            Some(
                "axis 'tokens' must be equally long wherever it occurs, and is 3 in input 'ids' and 4 in input 'mask'"
            )
        );
        assert_eq!(
            problem_with(&[2, 3], &[2, 3], &[5, 8, 9]).as_deref(),
            Some(
                "axis 'batch' must be equally long wherever it occurs, and is 2 in input 'ids' and 5 in input 'image'"
            )
        );
    }
}
