//! Finds the names of a new version's columns: in its option `columns`, or else in the model's own file.

use std::collections::HashSet;
use std::path::Path;

use starling_domain::Signature;
use starling_domain::models::{DataType, INPUTS_MAX, NamedMatrix, TENSOR_NAME_BYTES_MAX, TensorSpec};

use crate::bundle::OPTIONS_FILE;
use crate::bundle::options::read_option;

/// The Python runner and the tree engine give this name to the matrix of a model without feature names.
const DEFAULT_MATRIX: &str = "input";
/// Keys of an ONNX file's metadata that may hold the names.
pub(crate) const METADATA_KEYS: [&str; 2] = ["feature_names", "feature_names_in_"];

#[derive(Debug, Default, PartialEq)]
pub(crate) struct ColumnNaming {
    pub matrix: Option<NamedMatrix>,
    /// Explains why the names in the model's file are not used.
    pub notice: Option<String>,
    /// The order of the values in a row without names, if the option states it for a model with separate inputs.
    pub order: Vec<String>,
}

/// Reads the option `columns` from the model's folder. Blocking.
pub(crate) fn option(path: &Path) -> Result<Option<Vec<String>>, String> {
    let columns = read_option(path, "columns").unwrap_or_default();
    serde_json::from_value(columns).map_err(|_| format!("columns in {OPTIONS_FILE} must be a list of names"))
}

/// Reads a metadata value: a JSON list, or names separated by commas.
pub(crate) fn parse_metadata(text: &str) -> Vec<String> {
    serde_json::from_str(text).unwrap_or_else(|_| {
        // The brackets and quotes are those of Python's `str(list)`.
        let names = text.trim().trim_start_matches('[').trim_end_matches(']').split(',');
        names.map(|name| name.trim().trim_matches('\'').to_owned()).collect()
    })
}

/// Chooses the column names from the user's `option`, or else from `names_in_file`, which is empty if the model's file
/// has no names. An error means that the option is wrong.
pub(crate) fn find(
    declared: &Signature,
    option: Option<Vec<String>>,
    names_in_file: &[String],
) -> Result<ColumnNaming, String> {
    let required: Vec<&TensorSpec> = declared.inputs.iter().filter(|spec| !spec.optional).collect();
    let named = |input: &TensorSpec, columns: &[String], is_renamed| {
        check(declared, input, columns)?;
        Ok::<_, String>(NamedMatrix { input: input.clone(), columns: columns.to_vec(), is_renamed })
    };
    let refused = |reason: String| format!("columns (--columns): {reason}");
    let features = matrix_of_features(declared, names_in_file);
    match (&required[..], option) {
        // The option names the columns of the only matrix.
        ([input], Some(columns)) if input.shape.len() == 2 => {
            let matrix = named(input, &columns, /* is_renamed */ true).map_err(refused)?;
            let file_has_usable_names = check(declared, input, names_in_file).is_ok();
            if file_has_usable_names {
                require_same(&columns, names_in_file).map_err(refused)?;
            }
            Ok(ColumnNaming { matrix: Some(matrix), ..ColumnNaming::default() })
        }
        (_, None) if names_in_file.is_empty() => Ok(ColumnNaming::default()),
        // Without the option, the file's names are used if they fit the matrix.
        ([input], None) if input.shape.len() == 2 => {
            Ok(match named(input, names_in_file, /* is_renamed */ false) {
                Ok(matrix) => ColumnNaming { matrix: Some(matrix), ..ColumnNaming::default() },
                Err(reason) => ColumnNaming {
                    notice: Some(format!("the file's feature names are not used: {reason}")),
                    ..ColumnNaming::default()
                },
            })
        }
        (_, None) => Ok(ColumnNaming { matrix: features, ..ColumnNaming::default() }),
        // Numeric features already have the order of the file, which the option may only repeat.
        (_, Some(columns)) if features.is_some() => {
            require_same(&columns, names_in_file).map_err(refused)?;
            Ok(ColumnNaming { matrix: features, ..ColumnNaming::default() })
        }
        // The option orders separate inputs.
        (_, Some(columns)) => match order_problem(declared, &columns) {
            None => Ok(ColumnNaming { order: columns, ..ColumnNaming::default() }),
            // Repeating the file's names is always allowed, also if some of them are lists.
            Some(_) if columns == names_in_file => Ok(ColumnNaming::default()),
            Some(reason) => Err(refused(reason)),
        },
    }
}

/// The reason why the values of a row cannot be these inputs, if there is one.
fn order_problem(declared: &Signature, columns: &[String]) -> Option<String> {
    let inputs = declared.input_finder();
    let mut seen = HashSet::new();
    for name in columns {
        let problem = match inputs.get(name).map(|spec| &spec.shape[..]) {
            None => "is no input of the model; list its inputs, or leave the option out",
            Some(_) if !seen.insert(name) => "is named twice",
            Some([-1 | 1] | [-1 | 1, 1]) => continue,
            Some(_) => "has several values in each row, so it cannot be a column",
        };
        return Some(format!("'{name}' {problem}"));
    }
    let missing = declared.inputs.iter().find(|spec| !spec.optional && !seen.contains(&spec.name))?;
    Some(format!("the required input '{}' is missing; list all of them", missing.name))
}

/// For a model with one numeric input per feature, returns the matrix that requests may send instead of these inputs.
fn matrix_of_features(declared: &Signature, features: &[String]) -> Option<NamedMatrix> {
    let inputs = &declared.inputs;
    let is_feature = |spec: &TensorSpec| {
        let is_number = !matches!(spec.data_type, DataType::Bytes | DataType::Fp16 | DataType::Bf16);
        is_number && spec.shape == [-1] && !spec.optional && spec.name != DEFAULT_MATRIX
    };
    let names: HashSet<&String> = features.iter().collect();
    let are_features = inputs.iter().all(|spec| is_feature(spec) && names.contains(&spec.name));
    let is_all_fp32 = inputs.iter().all(|spec| spec.data_type == DataType::Fp32);
    let input = TensorSpec {
        name: DEFAULT_MATRIX.to_owned(),
        data_type: if is_all_fp32 { DataType::Fp32 } else { DataType::Fp64 },
        shape: vec![-1, features.len() as i64],
        optional: false,
    };
    (are_features && inputs.len() == features.len()).then(|| NamedMatrix {
        input,
        columns: features.to_vec(),
        is_renamed: false,
    })
}

fn check(declared: &Signature, input: &TensorSpec, columns: &[String]) -> Result<(), String> {
    let matrix = &input.name;
    let count = columns.len();
    match input.shape[..] {
        [_, -1] => {
            return Err(format!("input '{matrix}' has no fixed number of columns; export it with one"));
        }
        [_, width] if width != count as i64 => {
            return Err(format!("there are {count} names, but input '{matrix}' has {width} columns"));
        }
        // Each column becomes an input, and together they replace the matrix.
        _ if count == 0 || count + declared.inputs.len() - 1 > INPUTS_MAX => {
            return Err(format!("there are {count} names; 1 to {INPUTS_MAX} are allowed"));
        }
        _ => {}
    }

    let mut seen = HashSet::new();
    let inputs = declared.input_finder();
    for (number, name) in (1..).zip(columns) {
        if name.is_empty() || name.len() > TENSOR_NAME_BYTES_MAX {
            return Err(format!("name {number} must have 1 to {TENSOR_NAME_BYTES_MAX} bytes"));
        }
        if !seen.insert(name) {
            return Err(format!("'{name}' is named twice"));
        }
        if inputs.contains(name) {
            return Err(format!(
                "'{name}' is already the name of an input of the model; choose another name"
            ));
        }
    }
    Ok(())
}

fn require_same(columns: &[String], names_in_file: &[String]) -> Result<(), String> {
    if columns.len() != names_in_file.len() {
        return Err(format!(
            "there are {} names, but the model has {} features",
            columns.len(),
            names_in_file.len()
        ));
    }
    match (1..).zip(columns.iter().zip(names_in_file)).find(|(_, (name, own))| name != own) {
        Some((number, (name, own))) => Err(format!(
            "column {number} is '{name}', but the model calls it '{own}'; correct the names or leave the option out"
        )),
        None => Ok(()),
    }
}
