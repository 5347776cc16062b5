//! The inputs of a model's main version. They decide how a body is read where it has several possible meanings, because
//! the version that answers is chosen only afterwards. The main version has the most traffic, or is the one that the
//! request names.
//!
//! A version that does not name the columns itself may borrow the names from another version. The schema lists each
//! column as a field of its own.

use starling_domain::Version;
use starling_domain::models::TensorSpec;

use super::{DeclaredFields, RequestSchema};

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MainInputs {
    /// The inputs are this many fields, from the start of the schema.
    pub field_count: usize,
    /// The matrix that the version accepts, if the fields list its columns. Its width is -1 (any) if another version
    /// with traffic takes a different width.
    pub matrix: Option<TensorSpec>,
    /// Whether the version itself names the columns of its matrix. It is then the first matrix of the schema.
    pub has_column_names: bool,
    /// The input that gets values without a name.
    pub unnamed: Option<String>,
}

impl MainInputs {
    /// `active` are the versions that get requests or copies of them.
    pub(super) fn new<'a>(
        version: &Version,
        schema: &RequestSchema,
        active: impl Iterator<Item = &'a Version>,
        declared: &DeclaredFields,
    ) -> Self {
        let main = &version.signature;
        let has_named_columns =
            |input: &&TensorSpec| schema.matrices_for(version).any(|it| it.is(&input.name, &input.shape));
        let own_matrix = main.matrix.as_ref().map(|matrix| &matrix.input);
        let named_matrix = own_matrix.or_else(|| main.inputs.iter().find(has_named_columns));
        let mut matrix = named_matrix.cloned();
        for other in active {
            let inputs = other.signature.matrix.iter().map(|it| &it.input).chain(&other.signature.inputs);
            let has_other_shape = |input: &TensorSpec| {
                named_matrix.is_some_and(|it| it.name == input.name && it.shape != input.shape)
            };
            if let Some(matrix) = matrix.as_mut()
                && inputs.clone().any(has_other_shape)
            {
                matrix.shape = vec![-1, -1];
            }
        }

        // If an input must come from a feature store, callers send lookup keys, so unnamed values go to no input.
        let mut looked_up = declared.lookups.iter().flat_map(|lookup| &lookup.inputs);
        let needs_key = looked_up.any(|input| !input.is_overridable && main.knows_input(&input.name));
        let required: Vec<&TensorSpec> = main.inputs.iter().filter(|input| !input.optional).collect();

        // Values without a name go to the only required input, or else to the only input.
        let unnamed = match (&required[..], &main.inputs[..]) {
            ([only], _) => Some(*only),
            (_, [only]) => Some(only),
            _ => None,
        };
        Self {
            field_count: schema.inputs_by_column(version).len(),
            matrix,
            has_column_names: own_matrix.is_some(),
            unnamed: if needs_key { None } else { unnamed.map(|input| input.name.clone()) },
        }
    }
}
