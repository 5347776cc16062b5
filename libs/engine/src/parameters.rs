//! Lists the parameters that belong to Starling or to the protocol. Any other parameter of a request is its caller's own
//! data. That includes `factors`, which asks for SHAP values only if the model declares explanations.
//!
//! A stream here is a job that scores the records of a Kafka topic. A default is the value that an input gets when a
//! feature store supplies none.

use std::collections::HashMap;

use starling_proto::inference::{InferParameter, ModelInferRequest};

use crate::tensor::feast_times::FEAST_PARAMETER;

pub type ParameterMap = HashMap<String, InferParameter>;

/// Names a stream's group of requests. They are counted and logged only when the stream confirms that group.
pub const COUNT_WITH: &str = "starling_count_with";
/// If true, a stream's request gets default values while a feature store is down, instead of waiting.
pub const DEFAULT_ON_OUTAGE: &str = "starling_default_on_outage";
/// The fields from which a stream has derived inputs, as a JSON list of `[[field, ...], input]`.
pub const MAPPED: &str = "starling_mapped";
/// If false, a request to a model with the setting `mlserver` does not follow MLServer's conventions.
pub const MLSERVER: &str = "starling_mlserver";
/// Marks the outputs of a version that takes messages, for the comparison with a shadow. No caller gets it.
pub const RELAYED: &str = "starling_relayed";
/// If true, the response omits the routing parameters.
pub const QUIET: &str = "starling_quiet";
/// If false, a model that normally sorts its rows by score returns all of them in the order of the request.
pub const RANK: &str = "starling_rank";
/// For each row of a ranked response, its position in the request.
pub const RANKED_ROWS: &str = "starling_ranked_rows";
/// The inputs that got their default in some row, separated by commas.
pub const DEFAULTS: &str = "starling_defaults";
/// In a request with several rows, the rows in which some input got its default, such as `0,3-7`.
pub const DEFAULT_ROWS: &str = "starling_default_rows";
/// The prediction id of each upstream call, such as `fraud_score=ID`, separated by commas.
pub const UPSTREAM: &str = "starling_upstream";
/// In the inference log, these are followed by the name of the first input that an upstream call provides.
pub const UPSTREAM_ID_PREFIX: &str = "starling_upstream_id_";
pub const UPSTREAM_VERSION_PREFIX: &str = "starling_upstream_version_";
// Only nodes of earlier releases still use these.
pub const SHARED_RUN: &str = "starling_shared_run";
pub const REPEATED: &str = "starling_repeated";
pub const RESOLVED_CELLS: &str = "starling_resolved_cells";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// A caller sets it on a request, and it is logged. A Python model may declare such a name.
    Logged,
    /// A caller sets it on a request. It only controls the response, so it is not logged.
    Control,
    /// Describes the values of a tensor.
    OfTensor,
    OfResponse,
    /// Only a node may set it, so it is removed from a caller's request. Refusing it would break the clients that copy
    /// the parameters of a response into their next request.
    Internal,
}

#[rustfmt::skip]
const RESERVED: [(Kind, &[&str]); 5] = [
    (Kind::Logged, &[
        "priority", "timeout", "content_type", "sequence_id", "sequence_start", "sequence_end", "starling_scores",
        "starling_written_", RANK, MAPPED,
    ]),
    (Kind::Control, &[
        "routing_key", "binary_data_output", "triton_enable_empty_final_response", QUIET, COUNT_WITH, DEFAULT_ON_OUTAGE,
        MLSERVER,
    ]),
    (Kind::OfTensor, &[
        "starling_missing", "starling_packed", "starling_null", "starling_fraction", "starling_unread", "starling_cells",
        "starling_mlflow_strings", "starling_extra", "starling_kept", "starling_absent", "starling_json",
    ]),
    (Kind::OfResponse, &[
        "starling_decision", "starling_version", "starling_epoch", "starling_node", "starling_propensity",
        "starling_sticky", "starling_rollout", "starling_arm", "starling_retried", "starling_cut_off", "starling_factors",
        "starling_factors_missing", "starling_status_code", "mlflow_form", "mlflow_binary", DEFAULTS, DEFAULT_ROWS,
        RANKED_ROWS, RELAYED, UPSTREAM,
    ]),
    (Kind::Internal, &[
        SHARED_RUN, REPEATED, RESOLVED_CELLS, FEAST_PARAMETER, DEFAULTS, DEFAULT_ROWS, UPSTREAM_ID_PREFIX, UPSTREAM_VERSION_PREFIX,
        "starling_dropped",
    ]),
];

fn has_kind(kind: Kind, name: &str) -> bool {
    RESERVED.iter().any(|(own, names)| *own == kind && names.contains(&name))
}

/// Whether the inference log and the list of recent predictions keep this parameter of a request.
pub fn is_logged(name: &str) -> bool {
    !has_kind(Kind::Control, name)
}

/// Whether a model gets this parameter of a request only if it declares it by name.
pub fn is_for_server(name: &str) -> bool {
    name.starts_with("starling_")
        || name.starts_with("triton_")
        || has_kind(Kind::Logged, name)
        || has_kind(Kind::Control, name)
}

pub fn remove_internal(request: &mut ModelInferRequest) {
    let input_parameters = request.inputs.iter_mut().map(|input| &mut input.parameters);
    for parameters in
        input_parameters.chain([&mut request.parameters]).filter(|parameters| !parameters.is_empty())
    {
        parameters.retain(|name, _| !has_kind(Kind::Internal, name) && !name.starts_with(UPSTREAM));
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn the_reference_lists_the_parameters_that_callers_can_use() {
        let reference = include_str!("../../../docs/reference/api.md");
        let is_own = |name: &&str| name.starts_with("starling_") || name.starts_with("mlflow_");
        let first_cells = reference.lines().filter_map(|line| line.strip_prefix("| ")?.split(" | ").next());
        let listed = first_cells.flat_map(|cell| cell.split('`')).map(|name| name.trim_end_matches("NAME"));
        let public =
            RESERVED.iter().filter(|(kind, _)| *kind != Kind::Internal).flat_map(|(_, names)| *names);
        assert_eq!(BTreeSet::from_iter(listed.filter(is_own)), public.copied().filter(is_own).collect());
    }
}
