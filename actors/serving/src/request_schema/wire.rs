//! Converts a schema to and from the message of the admin API.

use starling_domain::Ordinal;
use starling_domain::models::{DataType, NamedMatrix, TensorSpec};
use starling_proto::admin::RequestSchemaResponse;
use starling_proto::admin::request_schema_response::{Field, Main, Matrix, TensorType};

use super::{LookupSource, MainInputs, Presence, RequestField, RequestSchema};

const PRESENCES: [(Presence, &str); 3] =
    [(Presence::Optional, "optional"), (Presence::Expected, "expected"), (Presence::Required, "required")];

impl RequestSchema {
    pub fn to_wire(&self) -> RequestSchemaResponse {
        let matrix = |matrix: &NamedMatrix| Matrix {
            tensor: Some(spec_to_wire(&matrix.input)),
            columns: matrix.columns.clone(),
            renamed: matrix.is_renamed,
        };
        RequestSchemaResponse {
            fields: self.fields.iter().map(field_to_wire).collect(),
            matrices: self.matrices.iter().map(matrix).collect(),
            outputs: self.outputs.iter().map(spec_to_wire).collect(),
            batchable: self.batchable,
            takes_sent: self.takes_sent,
            downstream_models: Vec::new(),
            ordinal: self.ordinal.get(),
            main: Some(Main {
                field_count: self.main.field_count as u64,
                matrix: self.main.matrix.as_ref().map(spec_to_wire),
                has_column_names: self.main.has_column_names,
                unnamed: self.main.unnamed.clone().unwrap_or_default(),
            }),
        }
    }

    /// The result describes requests. Only a node's own schema can fit a request to a version.
    pub fn from_wire(wire: RequestSchemaResponse) -> Self {
        let matrix = |matrix: Matrix| {
            let input = spec_from_wire(matrix.tensor?)?;
            Some(NamedMatrix { input, columns: matrix.columns, is_renamed: matrix.renamed })
        };
        let fields: Vec<RequestField> = wire.fields.into_iter().filter_map(field_from_wire).collect();
        // An earlier release does not distinguish the main version's inputs from the others.
        let all = || Main { field_count: fields.len() as u64, ..Main::default() };
        let Main { field_count, matrix: main_matrix, has_column_names, unnamed } =
            wire.main.unwrap_or_else(all);
        let main = MainInputs {
            field_count: field_count as usize,
            matrix: main_matrix.and_then(spec_from_wire),
            has_column_names,
            unnamed: Some(unnamed).filter(|name| !name.is_empty()),
        };
        let mut schema = Self {
            main,
            by_name: fields.iter().enumerate().map(|(index, field)| (field.name.clone(), index)).collect(),
            fields,
            matrices: wire.matrices.into_iter().filter_map(matrix).collect(),
            ordinal: Ordinal::new(wire.ordinal),
            outputs: wire.outputs.into_iter().filter_map(spec_from_wire).collect(),
            batchable: wire.batchable,
            takes_sent: wire.takes_sent,
            ..Self::default()
        };
        schema.build_indexes();
        schema
    }
}

fn field_to_wire(field: &RequestField) -> Field {
    let presence = PRESENCES.iter().find(|(presence, _)| *presence == field.presence);
    let datatype = field.data_type.map_or("", DataType::name).to_owned();
    Field {
        tensor: Some(TensorType { name: field.name.clone(), datatype, shape: field.shape.clone() }),
        presence: presence.map_or("", |(_, word)| word).to_owned(),
        used: field.is_used,
        kept: field.is_kept,
        lookup_key: field.is_lookup_key,
        for_upstream: field.is_for_upstream,
        output: field.looked_up.as_ref().and_then(|source| source.output.clone()),
        item_id: field.is_item_id,
        lookup: field.looked_up.as_ref().map(|source| source.lookup.clone()).unwrap_or_default(),
        overridable: field.looked_up.as_ref().is_some_and(|source| source.is_overridable),
    }
}

fn field_from_wire(field: Field) -> Option<RequestField> {
    let TensorType { name, datatype, shape } = field.tensor?;
    let presence = PRESENCES.iter().find(|(_, word)| *word == field.presence);
    let looked_up =
        LookupSource { lookup: field.lookup, output: field.output, is_overridable: field.overridable };
    Some(RequestField {
        name,
        data_type: DataType::from_name(&datatype),
        shape,
        presence: presence.map_or(Presence::Optional, |(presence, _)| *presence),
        is_used: field.used,
        is_kept: field.kept,
        is_lookup_key: field.lookup_key,
        is_for_upstream: field.for_upstream,
        is_item_id: field.item_id,
        looked_up: (!looked_up.lookup.is_empty()).then_some(looked_up),
    })
}

fn spec_to_wire(spec: &TensorSpec) -> TensorType {
    TensorType {
        name: spec.name.clone(),
        datatype: spec.data_type.name().to_owned(),
        shape: spec.shape.clone(),
    }
}

fn spec_from_wire(TensorType { name, datatype, shape }: TensorType) -> Option<TensorSpec> {
    Some(TensorSpec { name, data_type: DataType::from_name(&datatype)?, shape, optional: false })
}
