//! Resolves the `drop` and `hash` lists of a model's `Capture` against a version's inputs and outputs, once for all its
//! requests. These lists name the fields that the inference log omits or hashes, and may also name the columns of a
//! matrix.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use starling_domain::models::InputForms;
use starling_domain::models::{DataType, NamedMatrix, Signature, TensorSpec};
use starling_proto::inference::InferParameter;
use starling_serving::inference_log::CaptureRules;
use starling_serving::routing::routing_table::RoutedVersion;
use starling_tensors::bytes_elements;
use starling_tensors::json_text::{Json, JsonKind};
use starling_tensors::missing::{DROPPED_PARAMETER, SENT_INPUT};

use super::names::{self, NameSet};

/// How an input or output is logged.
#[derive(Clone, Copy)]
pub(super) struct LoggedFormat {
    pub(super) data_type: DataType,
    /// Depth of the nested lists in one row.
    pub(super) depth: u32,
    pub(super) is_dropped: bool,
    pub(super) is_hashed: bool,
}

impl LoggedFormat {
    /// Whether the shape of an unvalidated tensor fits the column that the signature describes. Without this check, a
    /// malformed request could create the input's column with the wrong type, which cannot be undone.
    pub(super) fn fits(self, shape: &[i64], rows: u32, has_packed_lists: bool) -> bool {
        // In a tensor of packed lists, each element encodes the flat list of one row.
        if has_packed_lists {
            return self.depth == 1;
        }
        let is_scalar = shape.is_empty();
        if self.depth > 0 {
            return !is_scalar;
        }
        is_scalar || starling_tensors::element_count(shape) == Some(rows as usize)
    }
}

pub(super) type LoggedFormats = HashMap<String, LoggedFormat>;

pub(super) struct ResolvedRules {
    /// Whether one request may contain several rows. That is also true for a model that cannot be batched, if all its
    /// inputs and outputs have a first axis of variable length.
    pub(super) has_rows: bool,
    pub(super) hides_values: bool,
    /// The value of [`DROPPED_PARAMETER`]; `None` if no input is dropped.
    drop_list: Option<String>,
    pub(super) dropped: NameSet,
    pub(super) hashed: NameSet,
    pub(super) inputs: LoggedFormats,
    pub(super) outputs: LoggedFormats,
    /// Matrices with a column that is dropped or hashed. Such a matrix cannot be logged.
    pub(super) hidden_matrices: Vec<NamedMatrix>,
}

impl ResolvedRules {
    /// A rule for one of the `matrices` applies to its named columns too.
    pub(super) fn new(rules: &CaptureRules, signature: &Signature, matrices: &[NamedMatrix]) -> Self {
        let [drop, hash] = [&rules.drop, &rules.hash].map(|declared| names::with_columns(declared, matrices));
        let mut all_specs = signature.inputs.iter().chain(&signature.outputs);
        let has_rows = signature.batchable || all_specs.all(|spec| spec.shape.first() == Some(&-1));
        let formats_of = |specs: &[TensorSpec]| -> LoggedFormats {
            let known = specs.iter().map(|spec| spec.name.as_str());
            let dropped = names::matching(&drop, known.clone());
            let hashed = names::matching(&hash, known);
            let format_of = |spec: &TensorSpec| LoggedFormat {
                data_type: spec.data_type,
                depth: depth(&spec.shape, has_rows),
                is_dropped: dropped.contains(spec.name.as_str()),
                is_hashed: hashed.contains(spec.name.as_str()),
            };
            specs.iter().map(|spec| (spec.name.clone(), format_of(spec))).collect()
        };
        let inputs = formats_of(&signature.inputs);
        let outputs = formats_of(&signature.outputs);
        let dropped = NameSet::new(&drop);
        let hashed = NameSet::new(&hash);
        let is_hidden = |column: &String| dropped.has(column) || hashed.has(column);
        let hidden_matrices =
            matrices.iter().filter(|it| it.columns.iter().any(is_hidden)).cloned().collect();
        let hides_values = rules.hides_values();

        // Names match regardless of punctuation, so they need not keep their commas.
        let drop_list = inputs
            .values()
            .any(|input| input.is_dropped)
            .then(|| Vec::from_iter(rules.drop.iter().map(|name| name.replace(',', ""))).join(","));
        Self { has_rows, hides_values, drop_list, dropped, hashed, inputs, outputs, hidden_matrices }
    }

    /// The parameter by which a replay distinguishes a dropped input from one that the caller has left out.
    pub(super) fn dropped_parameter(&self) -> Option<(String, InferParameter)> {
        Some((DROPPED_PARAMETER.to_owned(), InferParameter::text(self.drop_list.as_deref()?)))
    }

    /// Like [`Self::dropped_parameter`], for rows that lack further inputs.
    pub(super) fn dropped_parameter_with(&self, inputs: &[String]) -> Option<(String, InferParameter)> {
        let further = inputs.iter().map(|name| name.replace(',', ""));
        let names = Vec::from_iter(self.drop_list.iter().cloned().chain(further));
        (!names.is_empty()).then(|| (DROPPED_PARAMETER.to_owned(), InferParameter::text(names.join(","))))
    }

    /// Replaces [`Self::dropped_parameter`] if the log omits an original of a field that is not dropped. A replay would
    /// otherwise take that field for absent. `raw` is the contents of `starling_sent`.
    pub(super) fn lost_originals_parameter(&self, raw: &[u8]) -> Option<(String, InferParameter)> {
        let mut originals =
            bytes_elements::slices(raw).flat_map(|row| Json::parse(row).unwrap_or(Json::NULL).entries());
        let is_lost =
            originals.any(|(name, value)| !self.dropped.has(&name) && self.hides_original(&name, value));
        is_lost.then(|| self.dropped_parameter_with(&[SENT_INPUT.to_owned()]))?
    }

    /// Whether the log has `starling_sent`, but without some of its originals.
    pub(super) fn filters_originals(&self) -> bool {
        self.hides_values && self.inputs.contains_key(SENT_INPUT)
    }

    /// Takes the contents of `starling_sent`, which repeats the values of other inputs, and removes the hidden fields
    /// from the object of each row. A replay needs the remaining ones.
    pub(super) fn visible_originals(&self, raw: &[u8]) -> Bytes {
        let mut visible = Vec::new();
        for row in bytes_elements::slices(raw) {
            let originals = Json::parse(row).unwrap_or(Json::NULL).entries();
            let entries: Vec<String> = originals
                .filter(|(name, value)| !self.hides_original(name, *value))
                .map(|(name, value)| {
                    format!("{}:{}", serde_json::Value::String(name.into_owned()), value.text())
                })
                .collect();
            bytes_elements::push(&mut visible, format!("{{{}}}", entries.join(",")).as_bytes());
        }
        Bytes::from(visible)
    }

    fn hides_original(&self, name: &str, value: Json<'_>) -> bool {
        // A hidden field may be inside an object.
        let may_have_object = value.kind() != JsonKind::String && value.text().contains('{');
        may_have_object
            || self.dropped.has(name)
            || self.hashed.has(name)
            || self.hidden_matrices.iter().any(|matrix| matrix.input.name == name)
    }

    /// Returns how a field is logged that is not in the version's signature.
    pub(super) fn other_field_format(&self, name: &str, data_type: DataType, shape: &[i64]) -> LoggedFormat {
        let is_dropped = self.dropped.has(name);
        let is_hashed = self.hashed.has(name);
        LoggedFormat { data_type, depth: depth(shape, self.has_rows), is_dropped, is_hashed }
    }
}

/// The depth of the nested lists in one row: 0 for the shapes `[-1]` and `[-1, 1]` with rows, and 1 for `[-1, 3]`.
pub(super) fn depth(shape: &[i64], has_rows: bool) -> u32 {
    let axes = match shape {
        [first, inner @ ..] if has_rows || *first == 1 => inner,
        all_axes => all_axes,
    };
    if matches!(axes, [] | [1]) { 0 } else { axes.len() as u32 }
}

/// The weak pointers keep the addresses in the key from being used again.
type Cached = (Weak<CaptureRules>, Weak<RoutedVersion>, ResolvedRules);

/// Holds the resolved rules of the versions and rule sets that are in use, by their addresses.
#[derive(Default)]
pub(super) struct RulesCache(HashMap<(usize, usize), Cached>);

impl RulesCache {
    pub(super) fn get(&mut self, rules: &Arc<CaptureRules>, routed: &Arc<RoutedVersion>) -> &ResolvedRules {
        let key = (Arc::as_ptr(rules).addr(), Arc::as_ptr(routed).addr());
        if !self.0.contains_key(&key) {
            self.0.retain(|_, (rules, routed, _)| rules.strong_count() > 0 && routed.strong_count() > 0);
        }
        let resolve = || {
            // A version may have its own input names for the request fields in `drop` and `hash`. They are added here,
            // because the version may be newer than the rules.
            let [drop, hash] =
                [&rules.drop, &rules.hash].map(|declared| names::with_bound_inputs(declared, &routed.schema));
            let extended = CaptureRules { drop, hash, ..CaptureRules::clone(rules) };
            // Another version may take what was sent, in a replay. An upstream model logs its own originals.
            let takes_sent = routed.schema.takes_sent && !routed.schema.has_lookups();
            let forms = InputForms { takes_sent, ..InputForms::default() };
            let signature = forms.complete(&routed.version.signature);
            let resolved = ResolvedRules::new(&extended, &signature, &routed.schema.matrices);
            (Arc::downgrade(rules), Arc::downgrade(routed), resolved)
        };
        let (_, _, resolved) = self.0.entry(key).or_insert_with(resolve);
        resolved
    }
}
