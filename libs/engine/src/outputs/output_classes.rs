//! Finds the class name of each column of a classifier's outputs, and converts these names for storage and the API.
//!
//! The names come from the model's engine, its ONNX graph, or the user's option `classes`. An entry ([`OutputClasses`])
//! describes one output. Its `width` is the number of columns, or 0 if that is unknown.
//!
//! A version may rename the model's own outputs, or serve one column as an output, as in `risk = probabilities[2]`.
//! Then `source` is the original output, and `pick` is the selected column.

use std::cell::LazyCell;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use serde::Deserialize;
use serde_json::Value;
use starling_domain::models::{OutputClasses, Pick, TensorSpec};
use starling_proto::admin::{ClassesOfOutput, classes_of_output};

use crate::LoadError;
use crate::bundle::ModelKind;
use crate::bundle::options::read_option;
use crate::onnx::onnx_messages::{AttributeProto, GraphProto, graph_of};
use crate::onnx::output_kind::OutputKind;
use crate::outputs::output_ref::{are_numbered, is_same_class, listed};
use crate::outputs::score::is_probability;
use crate::tensor::respond::class_names;

/// The option's key in `starling.json`.
pub const CLASSES_OPTION: &str = "classes";
/// Size limit for a version's class names, because they are in every node report and in the replicated state.
const BYTES_MAX: usize = 16 << 10;

/// An output as the model returns it, before the version renames it or picks a column.
pub(crate) struct OwnOutput<'a> {
    pub spec: &'a TensorSpec,
    pub kind: OutputKind,
    /// The number of columns that a trial run returned, if known.
    pub width: Option<i64>,
    /// The class names that the engine adds to responses, as a JSON list.
    pub classes: Option<Arc<str>>,
}

/// Returns an entry for each matrix output, and for each other output that has classes. Blocking.
pub(crate) fn for_model<'a>(outputs: impl Iterator<Item = OwnOutput<'a>>, path: &Path) -> Vec<OutputClasses> {
    let graph = LazyCell::new(|| {
        matches!(ModelKind::new(path), Ok(ModelKind::Onnx)).then(|| graph_of(path)).flatten()
    });
    let to_entry = |OwnOutput { spec, kind, width, classes }: OwnOutput<'_>| {
        // ONNX's `ZipMap` operator returns a map from class to probability for each row.
        let is_zip_map = matches!(kind, OutputKind::NumberedClasses | OutputKind::NamedClasses);
        let is_in_responses = classes.is_some() || is_zip_map;

        let classes = match classes {
            Some(classes) => Some(class_names(&classes)),
            None if is_zip_map => graph.as_ref().and_then(|graph| from_zip_map(graph, &spec.name)),
            None if is_probability(&spec.name) => graph.as_ref().and_then(from_classifier),
            None => None,
        };

        let fixed_width = match spec.shape[..] {
            [_, columns] if columns > 0 => Some(columns),
            _ => None,
        };
        let width = fixed_width.or(width).and_then(|width| u32::try_from(width).ok());
        let fits = |classes: &Vec<String>| {
            classes.len() > 1 && width.is_none_or(|width| width as usize == classes.len())
        };
        let classes = classes.filter(fits).unwrap_or_default();
        let is_matrix = spec.shape.len() == 2 || width.is_some();
        (is_matrix || !classes.is_empty()).then(|| OutputClasses {
            output: spec.name.clone(),
            source: spec.name.clone(),
            width: width.unwrap_or(classes.len() as u32),
            classes,
            is_declared: false,
            is_in_responses,
            pick: None,
        })
    };
    outputs.filter_map(to_entry).collect()
}

/// The ONNX attribute that lists the class labels; `None` unless there is exactly one.
fn only_label_list<'a>(attributes: impl Iterator<Item = &'a AttributeProto>) -> Option<&'a AttributeProto> {
    let mut lists = attributes.filter(|attribute| attribute.name.starts_with("classlabels_"));
    let first = lists.next()?;
    lists.next().is_none().then_some(first)
}

fn names_in(list: &AttributeProto) -> Vec<String> {
    let texts = list.strings.iter().map(|class| String::from_utf8_lossy(class).into_owned());
    list.ints.iter().map(i64::to_string).chain(texts).collect()
}

/// The classes of a graph's only classifier. `None` for a graph with a `ZipMap`, which [`from_zip_map`] handles.
fn from_classifier(graph: &GraphProto) -> Option<Vec<String>> {
    let has_zip_map = graph.node.iter().any(|node| node.op_type == "ZipMap");
    if has_zip_map {
        return None;
    }
    only_label_list(graph.node.iter().flat_map(|node| &node.attribute)).map(names_in)
}

/// The classes of a `ZipMap`, sorted like the columns of its matrix.
fn from_zip_map(graph: &GraphProto, output: &str) -> Option<Vec<String>> {
    let zip_maps = Vec::from_iter(graph.node.iter().filter(|node| node.op_type == "ZipMap"));
    let producer =
        zip_maps.iter().find(|node| zip_maps.len() == 1 || node.output.iter().any(|name| name == output))?;
    let mut list = only_label_list(producer.attribute.iter())?.clone();
    list.ints.sort_unstable();
    list.strings.sort_unstable();
    Some(names_in(&list))
}

/// The option `classes`, by the name of the model's own output. Blocking.
pub(crate) fn declared(path: &Path) -> Result<BTreeMap<String, Vec<String>>, LoadError> {
    let Some(option) = read_option(path, CLASSES_OPTION) else { return Ok(BTreeMap::new()) };
    let lists = BTreeMap::<String, Vec<Value>>::deserialize(option).map_err(|_| {
        "the option classes must map each output to a list of classes, such as probabilities=fraud,ok"
            .to_owned()
    })?;
    Ok(lists
        .into_iter()
        .map(|(output, list)| (output, class_names(&Value::from(list).to_string())))
        .collect())
}

/// Gives the model's `own` outputs the names in the option `classes`. Blocking.
pub(crate) fn add_declared(own: &mut [OutputClasses], path: &Path) -> Result<(), LoadError> {
    for (output, classes) in declared(path)? {
        let refuse = |problem: String| Err(LoadError::Invalid(format!("classes.{output}: {problem}")));
        let matrices = listed(&Vec::from_iter(own.iter().map(|it| it.output.clone())));
        let Some(matrix) = own.iter_mut().find(|it| it.output == output) else {
            let known = if matrices.is_empty() { "none" } else { &matrices };
            return refuse(format!(
                "the model has no such output with a column for each class; it has {known}"
            ));
        };
        let has_other_width = matrix.width > 0 && matrix.width as usize != classes.len();
        if classes.len() < 2 || has_other_width {
            let columns = if matrix.width > 1 { matrix.width.to_string() } else { "two or more".to_owned() };
            return refuse(format!("there are {} classes for {columns} columns", classes.len()));
        }

        for (index, class) in classes.iter().enumerate() {
            if classes[..index].iter().any(|earlier| is_same_class(earlier, class)) {
                return refuse(format!("'{class}' is there twice"));
            }
        }

        // The option may name classes that are unnamed or just 0, 1, 2. It must agree with any real names.
        if are_numbered(&matrix.classes) {
            matrix.width = classes.len() as u32;
            matrix.is_declared = true;
            matrix.classes = classes;
        } else if !matrix.classes.iter().zip(&classes).all(|(own, given)| is_same_class(own, given)) {
            return refuse(format!(
                "the model itself names them {}; leave the option out",
                listed(&matrix.classes)
            ));
        }
    }
    Ok(())
}

/// The entries that a version reports and stores: those with names or a pick. Beyond the limit, an entry keeps only its
/// width and its picked class.
pub fn entries_to_store(all: &[OutputClasses]) -> Vec<OutputClasses> {
    let mut kept =
        Vec::from_iter(all.iter().filter(|it| it.pick.is_some() || !it.classes.is_empty()).cloned());
    let mut by_priority = Vec::from_iter(&mut kept);
    // Complete matrices get their share of `BYTES_MAX` before picks. In each group, probabilities come first.
    by_priority.sort_by_key(|it| (it.pick.is_some(), !is_probability(&it.output)));
    let mut bytes_left = BYTES_MAX;
    for entry in by_priority {
        // Each name counts with one byte of overhead.
        let name_bytes: usize = entry.classes.iter().map(|class| class.len() + 1).sum();
        match bytes_left.checked_sub(name_bytes) {
            Some(left) => bytes_left = left,
            None => entry.classes = Vec::new(),
        }
    }
    kept
}

pub fn for_output<'a>(all: &'a [OutputClasses], output: &str) -> Option<&'a OutputClasses> {
    all.iter().find(|it| it.output == output)
}

/// The classes of the columns that the output itself has. Empty for a picked element.
pub fn for_columns<'a>(all: &'a [OutputClasses], output: &str) -> &'a [String] {
    for_output(all, output).filter(|it| it.pick.is_none()).map_or(&[], |it| &it.classes)
}

/// The first matrix with class names, preferring probabilities over other matrices such as logits.
pub fn named_matrix(all: &[OutputClasses]) -> Option<&OutputClasses> {
    let named = all.iter().filter(|it| it.pick.is_none() && !it.classes.is_empty());
    named.min_by_key(|it| !is_probability(&it.output))
}

/// Such as `probabilities: fraud, ok` or `risk: fraud, which is probabilities[1]`.
pub fn describe(OutputClasses { output, source, width, classes, pick, .. }: &OutputClasses) -> String {
    match pick {
        Some(Pick { column, class: Some(class), .. }) => {
            format!("{output}: {}, which is {source}[{}]", class.escape_debug(), column + 1)
        }
        Some(Pick { column, .. }) => format!("{output}: {source}[{}], whose class has no name", column + 1),
        None if classes.is_empty() => format!("{output}: {width} classes"),
        None => format!("{output}: {}", listed(classes)),
    }
}

pub fn to_wire(all: &[OutputClasses]) -> Vec<ClassesOfOutput> {
    let convert = |OutputClasses { output, source, width, classes, is_declared, is_in_responses, pick }| {
        let pick = pick.map(|Pick { column, class, is_by_name }| classes_of_output::Pick {
            column,
            class,
            is_by_name,
        });
        ClassesOfOutput { output, source, width, classes, is_declared, is_in_responses, pick }
    };
    all.iter().cloned().map(convert).collect()
}

pub fn from_wire(all: &[ClassesOfOutput]) -> Vec<OutputClasses> {
    let convert = |ClassesOfOutput { output, source, width, classes, is_declared, is_in_responses, pick }| {
        let pick = pick.map(|classes_of_output::Pick { column, class, is_by_name }| Pick {
            column,
            class,
            is_by_name,
        });
        OutputClasses { output, source, width, classes, is_declared, is_in_responses, pick }
    };
    all.iter().cloned().map(convert).collect()
}
