//! Names for the columns of a matrix. A version that has them accepts its features in two forms: as one matrix, or as
//! one input for each column.

use std::borrow::Cow;
use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{NameFinder, Signature, TensorSpec, Version};
use crate::FeatureLevel;
use crate::codec::{Decode, Encode};

/// Feature level from which a signature can have a [`NamedMatrix`].
pub const NAMED_COLUMNS_SINCE: FeatureLevel = FeatureLevel::new(14);

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
pub struct NamedMatrix {
    /// The matrix as an input, with the shape `[rows, columns]`.
    pub input: TensorSpec,
    /// The column names in matrix order. No column has the same name as the matrix.
    pub columns: Vec<String>,
    /// True if the model takes the matrix, but the signature lists its columns, because the version was pushed with
    /// `--columns`. Otherwise the signature lists the form that the model takes.
    pub is_renamed: bool,
}

impl NamedMatrix {
    /// One input for each column, with the type of the matrix.
    pub fn column_inputs(&self) -> impl Iterator<Item = TensorSpec> {
        self.columns.iter().map(|name| TensorSpec {
            name: name.clone(),
            data_type: self.input.data_type,
            shape: self.input.shape.iter().take(1).copied().collect(),
            optional: false,
        })
    }

    /// For finding many columns by name.
    pub fn column_finder(&self) -> NameFinder<'_, String> {
        NameFinder::new(&self.columns, String::as_str)
    }

    /// Searches all columns. Use [`Self::column_finder`] for many names.
    pub fn has_column(&self, name: &str) -> bool {
        self.columns.iter().any(|column| column == name)
    }

    /// Whether a tensor with this name and shape is the matrix.
    pub fn is(&self, name: &str, shape: &[i64]) -> bool {
        name == self.input.name && matches!(shape, [_, width] if *width == self.columns.len() as i64)
    }
}

impl Version {
    /// The fields of a row without names, in the order in which callers send them. Empty if they are not known.
    pub fn sent_columns(&self) -> &[String] {
        match &self.signature.matrix {
            Some(matrix) if self.column_order.is_empty() => &matrix.columns,
            _ => &self.column_order,
        }
    }

    /// The version's matrix as callers send it.
    pub fn sent_matrix(&self) -> Option<NamedMatrix> {
        let NamedMatrix { input, is_renamed, .. } = self.signature.matrix.as_ref()?;
        Some(NamedMatrix {
            input: input.clone(),
            columns: self.sent_columns().to_vec(),
            is_renamed: *is_renamed,
        })
    }

    /// The [`Self::column_order`] of a new version that is to serve the callers of this one. `stated` is the order
    /// that `--columns` gives to its separate inputs. It applies only if it changes the width of a row.
    pub fn column_order_for(&self, successor: &Signature, stated: Vec<String>) -> Vec<String> {
        let sent = self.sent_columns();
        if successor.matrix.is_none() {
            let is_inherited = if stated.is_empty() {
                self.column_order.iter().any(|name| successor.lists(name))
            } else {
                stated.len() == sent.len()
            };
            return if is_inherited { sent.to_vec() } else { stated };
        }
        let differs = |own: &NamedMatrix| own.columns.len() == sent.len() && own.columns != sent;
        if successor.matrix.as_ref().is_some_and(differs) { sent.to_vec() } else { Vec::new() }
    }

    /// Whether the same row of values without names means different things to the two versions.
    pub fn reads_matrix_unlike(&self, other: &Self) -> bool {
        let ours = self.sent_columns();
        let theirs = other.sent_columns();
        ours.len() == theirs.len() && ours != theirs
    }

    /// Moves the columns among these inputs to the front, in the order in which callers send them.
    pub fn sort_as_sent(&self, inputs: &mut [TensorSpec]) {
        if self.column_order.is_empty() {
            return;
        }
        let positions: BTreeMap<&String, usize> = self.column_order.iter().zip(0..).collect();
        inputs.sort_by_key(|input| positions.get(&input.name).copied().unwrap_or(usize::MAX));
    }
}

impl Signature {
    /// Whether a request may have an input of this name, in either form.
    pub fn knows_input(&self, name: &str) -> bool {
        self.lists(name)
            || self.matrix.as_ref().is_some_and(|matrix| matrix.input.name == name || matrix.has_column(name))
    }

    /// Returns a predicate like [`Self::knows_input`] that is faster for checking many names.
    pub fn known_inputs(&self) -> impl Fn(&str) -> bool {
        let listed = self.input_finder();
        let matrix = self.matrix.as_ref().map(|matrix| (matrix.input.name.as_str(), matrix.column_finder()));
        move |name: &str| {
            listed.contains(name)
                || matrix
                    .as_ref()
                    .is_some_and(|(matrix_name, columns)| *matrix_name == name || columns.contains(name))
        }
    }

    /// The signature with one input for each named column. Unchanged if it has no named matrix.
    pub fn by_column(&self) -> Cow<'_, Self> {
        match &self.matrix {
            Some(matrix) if self.lists(&matrix.input.name) => {
                let others = self.inputs.iter().filter(|input| input.name != matrix.input.name);
                let inputs = matrix.column_inputs().chain(others.cloned()).collect();
                Cow::Owned(Self { inputs, ..self.clone() })
            }
            _ => Cow::Borrowed(self),
        }
    }

    /// The signature with the matrix instead of its columns. Unchanged if it has no named matrix.
    pub fn by_matrix(&self) -> Cow<'_, Self> {
        match &self.matrix {
            Some(matrix) if !self.lists(&matrix.input.name) => {
                let columns = matrix.column_finder();
                let others = self.inputs.iter().filter(|input| !columns.contains(&input.name));
                let inputs = std::iter::once(&matrix.input).chain(others).cloned().collect();
                Cow::Owned(Self { inputs, ..self.clone() })
            }
            _ => Cow::Borrowed(self),
        }
    }

    /// The signature in the form that the model itself takes.
    pub fn native(&self) -> Cow<'_, Self> {
        if self.is_renamed() { self.by_matrix() } else { Cow::Borrowed(self) }
    }

    /// The signature in the form that is stored and shown. This is the inverse of [`Self::native`].
    pub fn listed(&self) -> Cow<'_, Self> {
        if self.is_renamed() { self.by_column() } else { Cow::Borrowed(self) }
    }

    /// See [`NamedMatrix::is_renamed`].
    pub fn is_renamed(&self) -> bool {
        self.matrix.as_ref().is_some_and(|matrix| matrix.is_renamed)
    }

    /// Returns both signatures in a form in which their inputs can be compared. If both take the same matrix but only
    /// one names its columns, that is the matrix form. Otherwise it has one input for each column.
    pub fn in_common_form<'a>(&'a self, other: &'a Self) -> (Cow<'a, Self>, Cow<'a, Self>) {
        match (&self.matrix, &other.matrix) {
            (Some(matrix), None) if other.lists(&matrix.input.name) => {
                (self.by_matrix(), Cow::Borrowed(other))
            }
            (None, Some(matrix)) if self.lists(&matrix.input.name) => {
                (Cow::Borrowed(self), other.by_matrix())
            }
            _ => (self.by_column(), other.by_column()),
        }
    }

    /// Returns the name of a matrix that both versions accept, but with different meanings of its columns.
    pub fn reordered_matrix(&self, other: &Self) -> Option<&str> {
        let ours = self.matrix.as_ref()?;
        let theirs = other.matrix.as_ref()?;
        let is_reordered = ours.is(&theirs.input.name, &theirs.input.shape) && ours.columns != theirs.columns;
        is_reordered.then_some(&ours.input.name)
    }

    fn lists(&self, name: &str) -> bool {
        self.inputs.iter().any(|input| input.name == name)
    }
}
