//! The option `outputs` of a version: gives the outputs of a model other names, picks one element, or converts the type.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::path::Path;

use serde::Deserialize;
use serde_json::Value;
use starling_domain::Signature;
use starling_domain::models::{DataType, OutputClasses, Pick, TensorSpec};
use starling_tensors::elements::{self, Elements};
use starling_tensors::missing::{MISSING_TEXT, with_missing_texts};
use starling_tensors::{Scalar, TensorBuilder, coercion};

use crate::LoadError;
use crate::bundle::options::read_option;
use crate::outputs::output_classes::{for_columns, for_output};
use crate::outputs::output_ref::{Element, OutputRef};
use crate::tensor::columns_out::OutputColumn;

/// The option's key in `starling.json`.
pub const OUTPUT_MAP_OPTION: &str = "output_map";
const OUTPUTS_MAX: usize = 256;

/// The outputs of a version, in the order of their names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct OutputMap(pub Vec<MappedOutput>);

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct MappedOutput {
    pub name: String,
    /// The name of the model's output. Until [`OutputMap::resolve`], it may still end in an element such as `[2]`.
    pub from: String,
    /// The index in each row, from 0.
    pub element: Option<usize>,
    /// Whether the element was selected by its class name instead of its position.
    pub is_by_name: bool,
    pub data_type: Option<DataType>,
    /// Whether each row's value is put in a list, by `shape: [1]`.
    pub adds_axis: bool,
}

#[derive(Deserialize)]
#[serde(untagged, deny_unknown_fields)]
enum Written {
    From(String),
    Typed {
        from: String,
        #[serde(rename = "type")]
        data_type: Option<String>,
        shape: Option<Vec<i64>>,
    },
}

impl OutputMap {
    /// `None` if the model at `path` has no map. Also `None` if the `registered` signature of a stored version does not
    /// list the mapped outputs, because the release that stored it ignored the map. Blocking.
    pub(crate) fn new(path: &Path, registered: Option<&Signature>) -> Result<Option<Self>, String> {
        let map = read_option(path, OUTPUT_MAP_OPTION).as_ref().map(Self::parse).transpose();
        let Some(registered) = registered else { return map };
        let is_registered =
            |map: &Self| map.0.iter().map(|it| &it.name).eq(registered.outputs.iter().map(|it| &it.name));
        Ok(map.ok().flatten().filter(is_registered))
    }

    fn parse(written: &Value) -> Result<Self, String> {
        let all = BTreeMap::<String, Written>::deserialize(written).ok();
        let all = all.filter(|all| (1..=OUTPUTS_MAX).contains(&all.len()) && !all.contains_key("")).ok_or_else(|| {
            format!("outputs must give 1 to {OUTPUTS_MAX} names each an output of the model, such as probabilities[2]")
        })?;
        all.into_iter()
            .map(|(name, written)| MappedOutput::parse(name, written))
            .collect::<Result<_, _>>()
            .map(Self)
    }

    /// Whether some output may be picked by its class.
    pub(crate) fn may_name_classes(&self) -> bool {
        // The model's outputs are not known yet, so `parse` is told that no name is an output.
        let picks_by_class = |mapped: &MappedOutput| {
            matches!(OutputRef::parse(&mapped.from, |_| false).element, Some(Element::Class(_)))
        };
        self.0.iter().any(picks_by_class)
    }

    /// Finds the position of each element. `own` has the classes of the model's own outputs.
    pub(crate) fn resolve(
        mut self,
        is_output: impl Fn(&str) -> bool,
        own: &[OutputClasses],
    ) -> Result<Self, LoadError> {
        for mapped in &mut self.0 {
            let reference = OutputRef::parse(&mapped.from, &is_output);
            let is_by_name = matches!(reference.element, Some(Element::Class(_)));
            // The brackets may be part of a remote service's field name, so leave the reference as it is.
            if is_by_name && !is_output(reference.output) {
                continue;
            }
            let column = reference.column(for_columns(own, reference.output));
            mapped.element = column.map_err(|error| format!("outputs.{}: {error}", mapped.name))?;
            mapped.is_by_name = is_by_name;
            mapped.from = reference.output.to_owned();
        }
        Ok(self)
    }

    /// The classes of the mapped outputs, derived from those of the model's `own` outputs.
    pub(crate) fn classes(&self, own: &[OutputClasses]) -> Vec<OutputClasses> {
        let classes_of = |mapped: &MappedOutput| {
            let source = match for_output(own, &mapped.from) {
                Some(known) => known.clone(),
                // A picked column is recorded even if its classes are unknown.
                None if mapped.element.is_some() => {
                    OutputClasses { source: mapped.from.clone(), ..OutputClasses::default() }
                }
                None => return None,
            };
            let pick = mapped.element.map(|column| Pick {
                column: column as u32,
                class: source.classes.get(column).cloned(),
                is_by_name: mapped.is_by_name,
            });
            Some(OutputClasses { output: mapped.name.clone(), pick, ..source })
        };
        self.0.iter().filter_map(classes_of).collect()
    }

    /// Returns the index of each source among the model's own outputs, and the mapped outputs.
    pub(crate) fn specs(&self, own: &[TensorSpec]) -> Result<(Vec<usize>, Vec<TensorSpec>), String> {
        let spec_of = |mapped: &MappedOutput| {
            let index = own.iter().position(|spec| spec.name == mapped.from).ok_or_else(|| {
                let names = Vec::from_iter(own.iter().map(|spec| spec.name.as_str())).join(", ");
                format!("outputs.{}: the model has no output '{}'; it has {names}", mapped.name, mapped.from)
            })?;
            Ok((index, mapped.spec(&own[index])?))
        };
        self.0.iter().map(spec_of).collect()
    }
}

/// The registered signature as the model's own engine sees it. Mapped outputs are removed from it, so that the engine
/// declares its own outputs, as it does for a newly pushed version. Blocking.
pub(crate) fn for_engine<'a>(path: &Path, registered: &'a Signature) -> Cow<'a, Signature> {
    match OutputMap::new(path, Some(registered)) {
        Ok(Some(_)) => Cow::Owned(Signature { outputs: Vec::new(), ..registered.clone() }),
        _ => Cow::Borrowed(registered),
    }
}

impl MappedOutput {
    pub(crate) fn unchanged(name: &str) -> Self {
        Self {
            name: name.to_owned(),
            from: name.to_owned(),
            element: None,
            is_by_name: false,
            data_type: None,
            adds_axis: false,
        }
    }

    fn parse(name: String, written: Written) -> Result<Self, String> {
        let (from, data_type, shape) = match written {
            Written::From(from) => (from, None, None),
            Written::Typed { from, data_type, shape } => (from, data_type, shape),
        };
        if shape.as_ref().is_some_and(|shape| *shape != [1]) {
            return Err(format!(
                "outputs.{name}: the shape can only be [1], which puts each value in a list"
            ));
        }
        let known = |written: String| {
            let data_type = DataType::from_name(&written).filter(|it| !it.is_half());
            data_type.ok_or_else(|| {
                format!("outputs.{name}: the type must be one such as FP64, INT64, BOOL or BYTES")
            })
        };
        let data_type = data_type.map(known).transpose()?;
        Ok(Self { name, from, element: None, is_by_name: false, data_type, adds_axis: shape.is_some() })
    }

    fn spec(&self, own: &TensorSpec) -> Result<TensorSpec, String> {
        let Self { name, from, .. } = self;
        let mut shape = match (self.element, &own.shape[..]) {
            (None, shape) => shape.to_vec(),
            (Some(element), [rows, width]) if *width < 0 || element < *width as usize => vec![*rows],
            (Some(element), shape) => {
                let number = element + 1;
                return Err(format!(
                    "outputs.{name}: a row of '{from}' has no element {number}; its shape is {shape:?}"
                ));
            }
        };
        if self.adds_axis {
            if shape.len() != 1 {
                return Err(format!(
                    "outputs.{name}: `shape` needs a single value for each row, and '{from}' has the shape {shape:?}"
                ));
            }
            shape.push(1);
        }
        let data_type = self.data_type.unwrap_or(own.data_type);
        if data_type == DataType::Bytes && own.data_type.is_float() {
            return Err(format!("outputs.{name}: the floats of '{from}' cannot become BYTES"));
        }
        Ok(TensorSpec { name: name.clone(), data_type, shape, optional: false })
    }

    /// Computes this output from the model's `own` output. Errors contain no output values.
    pub(crate) fn apply(&self, own: &OutputColumn) -> Result<OutputColumn, String> {
        let from = &self.from;
        let data_type = self.data_type.unwrap_or(own.data_type);

        // Values are stored row by row, so column `i` of an `[n, 3]` matrix is every third value from index `i` on.
        let (mut shape, first, step) = match (self.element, &own.shape[..]) {
            (None, _) if data_type == own.data_type && !self.adds_axis => return Ok(own.clone()),
            (None, shape) => (shape.to_vec(), 0, 1),
            (Some(element), [rows, width]) if element < *width as usize => {
                (vec![*rows], element, *width as usize)
            }
            (Some(element), _) => return Err(format!("a row of '{from}' has no element {}", element + 1)),
        };

        if self.adds_axis {
            shape.push(1);
        }

        let all = Elements::new(own.data_type, &own.raw);
        let values = all.iter().skip(first).step_by(step).map(|element| match own.data_type {
            DataType::Bytes if element == MISSING_TEXT => Scalar::Null,
            DataType::Bytes => str::from_utf8(element).map_or(Scalar::Bytes(element), Scalar::Text),
            own_type => elements::read(own_type, element),
        });
        let column = column_of(data_type, shape, values).ok_or_else(|| {
            format!(
                "'{from}' has a value that is not a valid {}; `outputs` can give it another type",
                data_type.name()
            )
        })?;

        let classes = if self.element.is_none() { own.classes.clone() } else { None };
        Ok(OutputColumn { classes, ..column })
    }
}

/// `None` if the type cannot hold some value. Only floats and texts can be null.
pub fn column_of<'a>(
    data_type: DataType,
    shape: Vec<i64>,
    values: impl Iterator<Item = Scalar<'a>>,
) -> Option<OutputColumn> {
    let mut builder = TensorBuilder::new(data_type, coercion::VALUES, values.size_hint().0);
    values.into_iter().try_for_each(|value| builder.push(value)).ok()?;
    let contents = builder.finish().ok().filter(|it| it.data_type == data_type && it.packing.is_none())?;
    let is_text = data_type == DataType::Bytes;
    let raw = if is_text && !contents.missing.is_empty() {
        with_missing_texts(&contents.raw, contents.missing.into_iter().collect())?
    } else {
        contents.raw.into()
    };
    Some(OutputColumn::from_raw(data_type, shape, raw))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn mapped(written: Value) -> Result<OutputColumn, String> {
        let own = column_of(DataType::Fp64, vec![2, 2], [0.25, 1.0, 0.5, 2.0].map(Scalar::Float).into_iter())
            .unwrap();
        let spec =
            TensorSpec { name: "p".into(), data_type: DataType::Fp64, shape: vec![-1, 2], optional: false };
        let classes = OutputClasses {
            output: "p".into(),
            classes: vec!["no".into(), "yes".into()],
            ..OutputClasses::default()
        };
        let map = OutputMap::parse(&json!({ "new": written }))?.resolve(|name| name == "p", &[classes]);
        let map = map.map_err(|error| error.to_string())?;
        map.specs(&[spec])?;
        map.0[0].apply(&own)
    }

    #[test]
    fn a_shape_puts_only_single_values_in_lists() {
        let lists = column_of(DataType::Fp64, vec![2, 1], [1.0, 2.0].map(Scalar::Float).into_iter());
        assert_eq!(mapped(json!({ "from": "p[2]", "shape": [1] })).ok(), lists);
        assert!(mapped(json!({ "from": "p", "shape": [1] })).unwrap_err().contains("single value"));
        assert!(mapped(json!({ "from": "p[2]", "shape": [2] })).unwrap_err().contains("only be [1]"));
    }

    #[test]
    fn an_element_is_picked_and_converted_only_if_no_value_changes() {
        let complete = column_of(DataType::Int64, vec![2], [1, 2].map(Scalar::Integer).into_iter());
        assert_eq!(mapped(json!({ "from": "p[2]", "type": "INT64" })).ok(), complete);
        assert_eq!(mapped(json!({ "from": "p[yes]", "type": "INT64" })).ok(), complete);
        for (written, expected) in [
            (json!("p[maybe]"), "outputs.new: 'p' has no class 'maybe'; its classes are no, yes"),
            (json!({ "from": "p[1]", "type": "INT64" }), "has a value that is not a valid INT64"),
            (json!("p[0]"), "counted from 1"),
            (json!("p[3]"), "has no element 3"),
            (json!("q"), "has no output 'q'; it has p"),
            (json!({ "from": "p", "type": "float" }), "the type must be"),
            (json!({ "from": "p", "type": "BYTES" }), "cannot become BYTES"),
            (json!({ "from": "p", "typ": "FP32" }), "outputs must give"),
        ] {
            let refusal = mapped(written).unwrap_err();
            assert!(refusal.contains(expected), "{refusal}");
        }
    }
}
