//! Binds the outputs of one model in a chain (a multi-engine pipeline) to the inputs of the next. Does no I/O.

use starling_domain::Signature;
use starling_domain::models::{DataType, TensorSpec};

use crate::tensor::check::{CheckedRequest, TableInput, check_rows};
use crate::tensor::columns_out::OutputColumn;

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum LinkError {
    #[error("there is no output '{0}'")]
    NoSuchOutput(String),
    #[error("no output is named like the input '{0}'; STEP#OUTPUT selects one for a single input")]
    Unbound(String),
    #[error("pickles take a single output of numbers; STEP#OUTPUT selects one")]
    NoMatrix,
    #[error("the input '{input}' takes {}, to which the previous step's {} cannot be converted", .to.name(), .from.name())]
    Type { input: String, from: DataType, to: DataType },
    #[error("the input '{input}' takes the shape {expected:?}, and gets {actual:?}")]
    Shape { input: String, expected: Vec<i64>, actual: Vec<i64> },
    #[error("{0}")]
    Refused(String),
}

/// Pairs of indexes: a required input of the next model, and the output of the previous model that feeds it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Link(Vec<(usize, usize)>);

/// The indexes of the outputs that the next model may read: the `selected` one, or else all.
pub(super) fn readable_outputs(
    outputs: &[TensorSpec],
    selected: Option<&str>,
) -> Result<Vec<usize>, LinkError> {
    let Some(name) = selected else { return Ok((0..outputs.len()).collect()) };
    let index = outputs.iter().position(|output| output.name == name);
    Ok(vec![index.ok_or_else(|| LinkError::NoSuchOutput(name.to_owned()))?])
}

impl Link {
    pub(super) fn new(
        outputs: &[TensorSpec],
        selected: Option<&str>,
        inputs: &[TensorSpec],
    ) -> Result<Self, LinkError> {
        let readable_outputs = readable_outputs(outputs, selected)?;
        let required = Vec::from_iter(inputs.iter().enumerate().filter(|(_, input)| !input.optional));
        if required.is_empty() {
            return Err(LinkError::Refused("it has no required input".to_owned()));
        }
        let is_only_pairing = readable_outputs.len() == 1 && required.len() == 1;
        let bind = |(index, input): (usize, &TensorSpec)| {
            let source = readable_outputs
                .iter()
                .find(|source| is_only_pairing || outputs[**source].name == input.name);
            let source = *source.ok_or_else(|| LinkError::Unbound(input.name.clone()))?;
            check_declared(&outputs[source], input)?;
            Ok((index, source))
        };
        required.into_iter().map(bind).collect::<Result<_, _>>().map(Self)
    }

    /// Makes the request for the next model. Errors contain no request values.
    pub(super) fn request(
        &self,
        outputs: &[OutputColumn],
        step: &str,
        signature: &Signature,
    ) -> Result<CheckedRequest, LinkError> {
        let inputs =
            self.0.iter().map(|(input, source)| convert(&outputs[*source], &signature.inputs[*input]));
        check_rows(step, signature, inputs.collect::<Result<_, _>>()?)
            .map_err(|error| LinkError::Refused(error.to_string()))
    }
}

pub(super) fn convert(output: &OutputColumn, input: &TensorSpec) -> Result<TableInput, LinkError> {
    let raw = if output.data_type == input.data_type {
        output.raw.clone()
    } else {
        let converted = starling_tensors::cast(output.data_type, &output.raw, input.data_type);
        converted.ok_or_else(|| type_error(output.data_type, input))?.into()
    };
    Ok(TableInput { name: input.name.clone(), shape: reshape(&output.shape, input)?, raw })
}

fn type_error(from: DataType, input: &TensorSpec) -> LinkError {
    LinkError::Type { input: input.name.clone(), from, to: input.data_type }
}

/// Checks the declared type and shape. A shape with dynamic axes can only be checked in a run.
fn check_declared(output: &TensorSpec, input: &TensorSpec) -> Result<(), LinkError> {
    let is_convertible = |data_type: DataType| data_type != DataType::Bytes && !data_type.is_half();
    if output.data_type != input.data_type
        && !(is_convertible(output.data_type) && is_convertible(input.data_type))
    {
        return Err(type_error(output.data_type, input));
    }
    if output.shape.get(1..).is_some_and(|row| !row.contains(&-1)) {
        reshape(&output.shape, input)?;
    }
    Ok(())
}

/// Fits a shape to the input by adding and dropping axes of length 1 after the rows, if there is only one way to do
/// so. For example, `[8, 3]` becomes `[8, 1, 3]` for the declared shape `[-1, 1, 3]`, where -1 is any length.
fn reshape(actual: &[i64], input: &TensorSpec) -> Result<Vec<i64>, LinkError> {
    let expected = &input.shape;
    let fits = |shape: &[i64]| {
        shape.len() == expected.len()
            && shape.iter().zip(expected).all(|(own, wanted)| *wanted == -1 || own == wanted)
    };
    if fits(actual) {
        return Ok(actual.to_vec());
    }
    let lengths = Vec::from_iter(actual.iter().skip(1).filter(|length| **length != 1));
    let axes = Vec::from_iter((1..expected.len()).filter(|axis| expected[*axis] != 1));
    let is_unambiguous = lengths.is_empty() || lengths.len() == axes.len();
    if let Some(rows) = actual.first()
        && is_unambiguous
    {
        let mut shape = vec![*rows];
        shape.resize(expected.len().max(1), 1);
        for (axis, length) in axes.into_iter().zip(lengths) {
            shape[axis] = *length;
        }
        if fits(&shape) {
            return Ok(shape);
        }
    }
    Err(LinkError::Shape { input: input.name.clone(), expected: expected.clone(), actual: actual.to_vec() })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spec(name: &str, shape: &[i64]) -> TensorSpec {
        TensorSpec {
            name: name.to_owned(),
            data_type: DataType::Fp32,
            shape: shape.to_vec(),
            optional: false,
        }
    }

    #[test]
    fn only_axes_of_length_one_are_added_or_dropped() {
        for (actual, declared, expected) in [
            (&[7, 4][..], &[-1, 1, 4][..], Some(&[7, 1, 4][..])),
            (&[7, 4, 1, 1], &[-1, -1], Some(&[7, 4])),
            (&[7], &[-1, -1], Some(&[7, 1])),
            (&[1, 1], &[-1], Some(&[1])),
            (&[1, 4], &[-1], None),
            (&[7, 4], &[-1, 2, 2], None),
            (&[7, 2, 3], &[-1, 3, 2], None),
            (&[7, 4], &[-1, -1, -1], None),
            (&[7, 1], &[-1, 4], None),
            (&[], &[-1], None),
        ] {
            assert_eq!(
                reshape(actual, &spec("x", declared)).ok().as_deref(),
                expected,
                "{actual:?} {declared:?}"
            );
        }
    }

    #[test]
    fn several_outputs_or_inputs_are_bound_only_by_name() {
        let link = |outputs: &[&str], selected, inputs: &[&str]| {
            let specs = |names: &[&str]| Vec::from_iter(names.iter().map(|name| spec(name, &[-1])));
            Link::new(&specs(outputs), selected, &specs(inputs)).map(|link| link.0)
        };
        assert_eq!(link(&["a"], None, &["x"]), Ok(vec![(0, 0)]));
        assert_eq!(link(&["a", "b"], Some("b"), &["a"]), Ok(vec![(0, 1)]));
        assert_eq!(link(&["a", "b", "c"], None, &["c", "a"]), Ok(vec![(0, 2), (1, 0)]));
        assert_eq!(link(&["a", "b"], None, &["x"]), Err(LinkError::Unbound("x".to_owned())));
        assert_eq!(link(&["a"], None, &["a", "x"]), Err(LinkError::Unbound("x".to_owned())));
        assert_eq!(link(&["a"], Some("b"), &["x"]), Err(LinkError::NoSuchOutput("b".to_owned())));
    }
}
