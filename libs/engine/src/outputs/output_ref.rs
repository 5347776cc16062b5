//! Names an output, or one element of each of its rows: `probabilities`, `probabilities[2]` or `probabilities[fraud]`.
//! All settings that name an element take these forms.

use starling_strings::list_first;

/// Prefix of a class that would otherwise be read as a position.
const CLASS_PREFIX: &str = "class=";
/// Maximum number of classes that a message lists.
const LISTED_MAX: usize = 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OutputRef<'a> {
    pub output: &'a str,
    pub element: Option<Element<'a>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Element<'a> {
    /// As written, so counted from 1.
    Position(i64),
    Class(&'a str),
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ElementError {
    #[error("'{output}[{position}]' does not exist; columns are counted from 1")]
    BeforeFirst { output: String, position: i64 },
    #[error(
        "'{output}' does not name its classes; write the position of '{class}', or name them with --classes"
    )]
    Unnamed { output: String, class: String },
    #[error("'{output}' has no class '{class}'; its classes are {known}")]
    UnknownClass { output: String, class: String, known: String },
}

impl<'a> OutputRef<'a> {
    /// If an output is named exactly `written`, no element is split off. Output and class names may contain brackets.
    pub fn parse(written: &'a str, is_output: impl Fn(&str) -> bool) -> Self {
        let without_element = Self { output: written, element: None };
        let Some(rest) = written.strip_suffix(']') else { return without_element };
        if is_output(written) {
            return without_element;
        }
        // Split at the last `[` that follows the name of an output, or else at the last `[` of all.
        let mut brackets = rest.rmatch_indices('[').map(|(at, _)| at);
        let Some(at) = brackets.clone().find(|at| is_output(&rest[..*at])).or_else(|| brackets.next()) else {
            return without_element;
        };
        let inside = &rest[at + 1..];
        let class = Element::Class(inside.strip_prefix(CLASS_PREFIX).unwrap_or(inside));
        Self { output: &rest[..at], element: Some(inside.parse().map_or(class, Element::Position)) }
    }

    /// The column of the element, from 0, if the columns have these classes. `None` for a whole output.
    pub fn column(&self, classes: &[String]) -> Result<Option<usize>, ElementError> {
        let output = self.output.to_owned();
        match self.element {
            None => Ok(None),
            Some(Element::Position(position @ ..=0)) => Err(ElementError::BeforeFirst { output, position }),
            Some(Element::Position(position)) => Ok(Some(position as usize - 1)),
            Some(Element::Class(class)) if classes.is_empty() => {
                Err(ElementError::Unnamed { output, class: class.to_owned() })
            }
            Some(Element::Class(class)) => position_of(classes, class).map(Some).ok_or_else(|| {
                ElementError::UnknownClass { output, class: class.to_owned(), known: listed(classes) }
            }),
        }
    }
}

/// Formats a reference to a class, such as `probabilities[fraud]` or `probabilities[class=2]`.
pub fn by_class(output: &str, class: &str) -> String {
    let needs_prefix = class.parse::<i64>().is_ok() || class.starts_with(CLASS_PREFIX);
    format!("{output}[{}{class}]", if needs_prefix { CLASS_PREFIX } else { "" })
}

pub fn position_of(classes: &[String], class: &str) -> Option<usize> {
    let exact = classes.iter().position(|known| known == class);
    exact.or_else(|| classes.iter().position(|known| is_same_class(known, class)))
}

/// `1`, `1.0` and `True` are the same class.
pub fn is_same_class(one: &str, other: &str) -> bool {
    // Long integers differ even where their floats do not.
    if let (Ok(one), Ok(other)) = (one.parse::<i128>(), other.parse::<i128>()) {
        return one == other;
    }
    one == other || value_of(one).is_some() && value_of(one) == value_of(other)
}

/// `None` for a class that is not numeric.
pub fn value_of(class: &str) -> Option<f64> {
    match class.to_lowercase().as_str() {
        "true" => Some(1.0),
        "false" => Some(0.0),
        number => number.parse().ok().filter(|number: &f64| number.is_finite()),
    }
}

/// Whether the classes are 0, 1, 2 and so on. A label encoder reassigns these numbers when a class is added.
pub fn are_numbered(classes: &[String]) -> bool {
    classes.iter().zip(0_u32..).all(|(class, position)| value_of(class) == Some(position.into()))
}

pub fn listed(names: &[String]) -> String {
    list_first(names.iter().map(|name| name.escape_debug()), LISTED_MAX)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn an_integer_is_a_position_and_anything_else_a_class() {
        let classes = ["2.0", "1.0", "a[0]", "x:Y"].map(str::to_owned);
        let column =
            |written| OutputRef::parse(written, |name| ["p", "p[3]"].contains(&name)).column(&classes);
        let written = ["p", "p[1]", "p[class=1]", "p[True]", "p[2.0]", "p[a[0]]", "p[x:Y]", "p[3]"];
        let expected = [None, Some(0), Some(1), Some(1), Some(0), Some(2), Some(3), None];
        assert_eq!(written.map(column), expected.map(Ok));
        assert_eq!(
            column("p[b]").unwrap_err().to_string(),
            "'p' has no class 'b'; its classes are 2.0, 1.0, a[0], x:Y"
        );
        assert!(matches!(column("p[0]"), Err(ElementError::BeforeFirst { .. })));
    }

    proptest! {
        #[test]
        fn any_class_is_read_as_it_was_written(class in r"(class=)?[-0-9a\[\]=]{0,5}") {
            let written = by_class("p", &class);
            let expected = OutputRef { output: "p", element: Some(Element::Class(&class)) };
            prop_assert_eq!(OutputRef::parse(&written, |name| name == "p"), expected);
        }
    }
}
