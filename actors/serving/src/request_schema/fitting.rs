//! Adapts a request's inputs to the signature of one version.
//!
//! The schema's fields include the inputs of all versions of a model, which may differ in spelling (`user_id` and
//! `userId`) and in numeric type. The first fields are those of the main version, normally the one with the most
//! traffic. A schema is plain if every version takes every field.

use std::collections::{HashMap, HashSet};

use starling_domain::models::{DataType, NameFinder, NamedMatrix, TensorSpec};
use starling_domain::{Signature, Version};
use starling_engine::message_tensors::{cast_input, retain_inputs};
use starling_engine::{InferError, named_columns};
use starling_proto::inference::ModelInferRequest;
use starling_proto::inference::model_infer_request::InferInputTensor;
use starling_tensors::missing::SENT_INPUT;

use super::RequestSchema;

impl RequestSchema {
    /// Renames each tensor to its matching field. A tensor keeps its name if another version spells an input that way
    /// and the request already has a tensor for the matching field.
    pub(crate) fn correct_names(&self, request: &mut ModelInferRequest) {
        for index in 0..request.inputs.len() {
            let name = &request.inputs[index].name;
            let is_in_schema_order =
                index < self.main.field_count && self.fields.get(index).is_some_and(|it| it.name == *name);
            if is_in_schema_order {
                continue;
            }
            let is_known = self.knows(name);
            // A known name is checked further only if it may be another spelling of an input of the main version.
            if is_known && (!self.has_rival_spellings || self.position(name).is_none()) {
                continue;
            }
            let Some(matching) = self.resolve_name(name) else { continue };
            let matches_same_field = |(at, other): (usize, &InferInputTensor)| {
                at != index && self.resolve_name(&other.name) == Some(matching)
            };
            if !is_known || !request.inputs.iter().enumerate().any(matches_same_field) {
                request.inputs[index].name.clone_from(&self.fields[matching].name);
            }
        }
    }

    /// Splits a sent matrix into named columns if callers send it in another order than the version's own. Whatever
    /// reads the request afterwards then goes by the names.
    pub(crate) fn read_matrix(
        &self,
        request: &mut ModelInferRequest,
        version: &Version,
    ) -> Result<(), InferError> {
        if version.column_order.is_empty() {
            return Ok(());
        }
        self.split_matrix(request, &version.column_order, version)
    }

    fn split_matrix(
        &self,
        request: &mut ModelInferRequest,
        sent_columns: &[String],
        version: &Version,
    ) -> Result<(), InferError> {
        let Some(own) = &version.signature.matrix else {
            return Ok(());
        };
        let is_sent = request.inputs.iter().any(|input| own.is(&input.name, &input.shape));
        let is_as_sent =
            |it: &&NamedMatrix| it.is(&own.input.name, &own.input.shape) && it.columns == sent_columns;
        match self.matrices.iter().find(is_as_sent) {
            Some(matrix) if is_sent && own.columns != sent_columns => named_columns::split(request, matrix),
            _ => Ok(()),
        }
    }

    /// Refuses named columns in place of a matrix for whose columns the version has no names.
    fn require_names(&self, request: &ModelInferRequest, version: &Version) -> Result<(), InferError> {
        let rejected = self.rejected_names.iter().filter(|(ordinal, _)| *ordinal == version.ordinal);
        for matrix in rejected.map(|(_, index)| &self.matrices[*index]) {
            let name = &matrix.input.name;
            let sent = || request.inputs.iter().map(|input| input.name.as_str());
            let is_column = |sent: &str| matrix.has_column(sent) && !version.signature.knows_input(sent);
            if sent().all(|sent| sent != name) && sent().any(is_column) {
                return Err(InferError::InvalidArgument(format!(
                    "{} takes the matrix '{name}' and has no column names; send the matrix, or release the same file \
                     with --columns",
                    version.label
                )));
            }
        }
        Ok(())
    }

    /// Removes the fields that the model knows and this version does not. A name that the model
    /// does not know stays, so that the version refuses it.
    pub(crate) fn fit(&self, request: &mut ModelInferRequest, version: &Version) -> Result<(), InferError> {
        let takes_sent = version.input_forms.takes_sent && !self.has_lookups;
        if !takes_sent && request.inputs.iter().any(|input| input.name == SENT_INPUT) {
            retain_inputs(request, |name| name != SENT_INPUT);
        }
        if self.is_plain() {
            self.read_matrix(request, version)?;
            self.convert_numbers(request, version);
            return Ok(());
        }
        let signature = &version.signature;
        self.respell(request, version);
        self.fill(request, version);
        self.read_matrix(request, version)?;
        named_columns::adapt(request, signature, self.matrices_for(version))?;
        if self.versions_differ {
            self.require_names(request, version)?;
            let is_known = signature.known_inputs();
            retain_inputs(request, |name| is_known(name) || !self.knows(name));
        } else {
            let is_input = |name: &str| self.field(name).is_none_or(|field| field.is_input());
            retain_inputs(request, |name| is_input(name) && !self.is_only_for_upstream(name));
        }
        self.convert_numbers(request, version);
        Ok(())
    }

    /// Converts the inputs that have the type of another version. Any other type is left for the version to refuse.
    fn convert_numbers(&self, request: &mut ModelInferRequest, version: &Version) {
        if self.number_types.is_empty() && self.remote_labels.is_empty() {
            return;
        }
        let signature = &version.signature;
        let is_remote = self.remote_labels.iter().any(|label| label == version.label.as_str());
        let listed = signature.input_finder();
        let matrix = signature.matrix.as_ref().map(|matrix| &matrix.input);
        for index in 0..request.inputs.len() {
            let name = &request.inputs[index].name;
            let sent = DataType::from_name(&request.inputs[index].datatype);
            let own = listed.get(name).or_else(|| matrix.filter(|matrix| matrix.name == *name));
            let (Some(sent), Some(own)) = (sent, own) else { continue };
            let is_converted = match (sent, own.data_type) {
                // A remote service gets all digits, so values are rounded only for local versions.
                (DataType::Fp64, DataType::Fp32) if !self.remote_labels.is_empty() => !is_remote,
                (sent, own) => {
                    sent != own && self.number_types.get(name).is_some_and(|all| all.contains(&sent))
                }
            };
            if is_converted {
                cast_input(request, index, own.data_type);
            }
        }
    }

    /// Like [`Self::fit`] for a request that was written for the main version. `None` if it lacks an input that this
    /// version needs.
    pub fn fitted(&self, request: &ModelInferRequest, version: &Version) -> Option<ModelInferRequest> {
        let mut request = request.clone();
        if self.main.has_column_names
            && let Some(main) = self.matrices.first()
        {
            self.split_matrix(&mut request, &main.columns, version).ok()?;
        }
        let signature = &version.signature;
        self.fit(&mut request, version).ok()?;
        let sent = NameFinder::new(&request.inputs, |input| input.name.as_str());
        let has_all =
            |form: &Signature| form.inputs.iter().all(|spec| spec.optional || sent.contains(&spec.name));
        let has_required_inputs =
            self.is_plain() || has_all(&signature.by_column()) || has_all(&signature.by_matrix());
        has_required_inputs.then_some(request)
    }
}

/// For each numeric input that the versions take in several types, these types.
pub(super) fn number_types<'a>(
    versions: impl Iterator<Item = &'a Version>,
) -> HashMap<String, HashSet<DataType>> {
    let mut all = HashMap::<String, HashSet<DataType>>::new();
    for signature in versions.map(|version| &version.signature) {
        let columns = signature.by_column();
        let matrix = signature.matrix.iter().map(|matrix| &matrix.input);
        let is_number = |input: &&TensorSpec| !matches!(input.data_type, DataType::Bytes | DataType::Bool);
        for input in columns.inputs.iter().chain(matrix).filter(is_number) {
            all.entry(input.name.clone()).or_default().insert(input.data_type);
        }
    }
    all.retain(|_, types| types.len() > 1);
    all
}
