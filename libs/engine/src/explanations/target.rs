//! Chooses the output, and the column of it, that an explanation or a quality check is about.

use std::path::Path;

use starling_domain::models::TensorSpec;

use crate::onnx::onnx_messages::{AttributeProto, graph_of};

/// An output, or one column of it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OutputChoice {
    /// Index in the signature.
    pub output: usize,
    /// Counted from 0.
    pub column: Option<usize>,
}

/// Returns the output that is named as a probability, or else the first floating-point output that is not
/// named as a label. A classifier that was trained on 0.0 and 1.0 has a floating-point label.
pub fn default_output(outputs: &[TensorSpec]) -> Option<usize> {
    let first = |is_named: fn(&str) -> bool| {
        outputs
            .iter()
            .position(|spec| spec.data_type.is_float() && spec.shape.len() <= 2 && is_named(&spec.name))
    };
    first(is_probability).or_else(|| first(|name| !is_label(name)))
}

#[derive(Debug, thiserror::Error)]
pub enum OutputError {
    #[error("'{0}' does not exist; columns are counted from 1")]
    ColumnZero(String),
    #[error("'{wanted}' is not a floating-point output; the model has {known}")]
    NotFloat { wanted: String, known: String },
}

/// Finds a floating-point output by its name, or a column of it such as `quantiles[2]`, counted from 1.
pub fn find_output(outputs: &[TensorSpec], wanted: &str) -> Result<OutputChoice, OutputError> {
    let named = |name: &str| outputs.iter().position(|spec| spec.name == name && spec.data_type.is_float());
    let whole = named(wanted).map(|output| OutputChoice { output, column: None });
    let column = || {
        let (name, number) = wanted.strip_suffix(']')?.rsplit_once('[')?;
        Some((named(name)?, number.parse::<usize>().ok()?))
    };
    match (whole, column()) {
        (Some(whole), _) => Ok(whole),
        (None, Some((_, 0))) => Err(OutputError::ColumnZero(wanted.to_owned())),
        (None, Some((output, number))) => Ok(OutputChoice { output, column: Some(number - 1) }),
        (None, None) => {
            let floats = outputs.iter().filter(|spec| spec.data_type.is_float());
            let names: Vec<&str> = floats.map(|spec| spec.name.as_str()).collect();
            let known = if names.is_empty() { "none".to_owned() } else { names.join(", ") };
            Err(OutputError::NotFloat { wanted: wanted.to_owned(), known })
        }
    }
}

/// Whether the name is that of a predicted class, such as `label` or `predicted_class`.
pub fn is_label(name: &str) -> bool {
    words(name).last().is_some_and(|word| matches!(word.as_str(), "label" | "labels" | "class" | "classes"))
}

/// Whether the name is that of probabilities, such as `output_probability` or `predict_proba`.
pub fn is_probability(name: &str) -> bool {
    words(name).iter().any(|word| word.contains("proba") || matches!(word.as_str(), "prob" | "probs"))
}

/// Orders outputs by how likely they hold a classifier's score, the most likely first. The scores of all classes come
/// before a single one, which may be the confidence in the winning class.
pub fn score_rank(name: &str, has_columns: bool) -> u8 {
    match (has_columns, is_probability(name)) {
        (true, true) => 0,
        (true, false) if name.eq_ignore_ascii_case("scores") => 1,
        (false, true) => 2,
        _ => 3,
    }
}

fn words(name: &str) -> Vec<String> {
    let words = name.split(|character: char| !character.is_alphabetic());
    words.filter(|word| !word.is_empty()).map(str::to_lowercase).collect()
}

/// Returns the column to explain among the `values` of one row. `classes` are the names of the columns, if the
/// model gives any. Without a wanted class, it is the only column, the second of two, or the largest.
pub(super) fn choose_column(
    values: &[f64],
    classes: &[String],
    column: Option<usize>,
    class: Option<&str>,
) -> Result<usize, String> {
    let count = values.len();
    match (column, class) {
        (Some(column), _) if column < count => Ok(column),
        (Some(column), _) => Err(format!("has {count} columns, so there is no column {}", column + 1)),
        (None, Some(class)) if count == 1 => {
            Err(format!("has one number in each row, and no column for class '{class}'"))
        }
        (None, Some(class)) if classes.is_empty() => {
            class.parse().ok().filter(|column| *column < count).ok_or_else(|| {
                format!(
                    "does not name its classes, so the class must be from 0 to {}, not '{class}'",
                    count - 1
                )
            })
        }
        (None, Some(class)) => {
            let exact = classes.iter().position(|known| known == class);
            let found = exact.or_else(|| classes.iter().position(|known| is_same_value(known, class)));
            found.ok_or_else(|| format!("has no class '{class}'; its classes are {}", classes.join(", ")))
        }
        (None, None) if count <= 2 => Ok(count.saturating_sub(1)),
        (None, None) => {
            let largest = values.iter().enumerate().max_by(|(_, one), (_, other)| one.total_cmp(other));
            Ok(largest.map_or(0, |(column, _)| column))
        }
    }
}

/// `1`, `1.0` and `True` are the same class.
fn is_same_value(one: &str, other: &str) -> bool {
    let value = |class: &str| match class.to_lowercase().as_str() {
        "true" => Some(1.0),
        "false" => Some(0.0),
        number => number.parse::<f64>().ok(),
    };
    value(one).is_some() && value(one) == value(other)
}

/// Returns the classes of an ONNX classifier whose probabilities are a plain matrix. With a `ZipMap`, the
/// response names them. Blocking.
pub(crate) fn classes_in_graph(path: &Path, output: &TensorSpec) -> Option<Vec<String>> {
    if !is_probability(&output.name) {
        return None;
    }
    let graph = graph_of(path)?;
    let attributes = graph.node.iter().flat_map(|node| &node.attribute);
    let lists: Vec<&AttributeProto> = attributes.filter(|one| one.name.starts_with("classlabels_")).collect();
    let has_zip_map = graph.node.iter().any(|node| node.op_type == "ZipMap");
    let ([list], false) = (&lists[..], has_zip_map) else { return None };
    let texts = list.strings.iter().map(|class| String::from_utf8_lossy(class).into_owned());
    Some(list.ints.iter().map(i64::to_string).chain(texts).collect())
}

#[cfg(test)]
mod tests {
    use starling_domain::models::DataType;

    use super::*;

    fn outputs(names: &[&str]) -> Vec<TensorSpec> {
        let spec = |name: &&str| TensorSpec {
            name: (*name).to_owned(),
            data_type: DataType::Fp64,
            shape: vec![-1],
            optional: false,
        };
        names.iter().map(spec).collect()
    }

    #[test]
    fn the_default_is_the_probability_and_never_the_label() {
        for (names, expected) in [
            (&["label", "probabilities"][..], Some(1)),
            (&["output", "label", "output_probability"], Some(2)),
            (&["predicted_class", "class_scores"], Some(1)),
            (&["price", "problems"], Some(0)),
            (&["label"], None),
        ] {
            assert_eq!(default_output(&outputs(names)), expected, "{names:?}");
        }
    }

    #[test]
    fn an_output_is_found_by_name_and_a_column_by_number() {
        let find = |wanted| {
            find_output(&outputs(&["label", "quantiles"]), wanted).map_err(|error| error.to_string())
        };
        assert_eq!(find("label"), Ok(OutputChoice { output: 0, column: None }));
        assert_eq!(find("quantiles[2]"), Ok(OutputChoice { output: 1, column: Some(1) }));
        assert_eq!(
            find("quantiles[0]"),
            Err("'quantiles[0]' does not exist; columns are counted from 1".into())
        );
        assert_eq!(
            find("mean"),
            Err("'mean' is not a floating-point output; the model has label, quantiles".into())
        );
    }

    #[test]
    fn a_class_is_found_by_its_name_and_by_its_index_only_without_names() {
        let (values, names) = ([0.5, 0.2, 0.3], ["1.0", "2.0", "3.0"].map(str::to_owned));
        assert_eq!(choose_column(&values, &names, None, Some("2")), Ok(1));
        assert_eq!(choose_column(&values, &[], None, Some("2")), Ok(2));
        assert_eq!(choose_column(&values, &names, None, None), Ok(0));
        assert_eq!(choose_column(&values[..2], &[], None, None), Ok(1));
        for (values, names, class, refusal) in [
            (&values[..], &names[..], "0", "has no class '0'; its classes are 1.0, 2.0, 3.0"),
            (&values, &[], "gold", "does not name its classes, so the class must be from 0 to 2, not 'gold'"),
            (&values[..1], &[], "0", "has one number in each row, and no column for class '0'"),
        ] {
            assert_eq!(choose_column(values, names, None, Some(class)), Err(refusal.to_owned()));
        }
    }
}
