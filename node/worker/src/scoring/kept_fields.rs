//! The fields that a stream copies from a message: which may come from outside its row, and which have never appeared.

use parking_lot::Mutex;
use starling_rows::mapping::MapOptions;
use starling_serving::request_schema::{RequestField, RequestSchema};
use starling_tensors::names::are_same_name;

/// The names in `keep` and `passThrough` that may be taken from the objects around a row. Those that can reach the
/// model are left out, because they would change predictions.
pub(super) fn outer_names(schema: &RequestSchema, options: &MapOptions) -> Vec<String> {
    let reaches_model =
        |field: &&RequestField| field.is_input() || field.is_lookup_key || field.is_for_upstream;
    let inputs = schema.fields.iter().filter(reaches_model).map(|field| &field.name);
    let matrices = schema.matrices.iter().map(|matrix| &matrix.input.name);
    let mapped = options.maps.iter().flat_map(|(fields, _)| fields);
    let mut taken = Vec::from_iter(inputs.chain(matrices).chain(mapped));

    let passed = schema.fields.iter().filter(|field| field.is_kept).map(|field| &field.name);
    let mut names = Vec::new();
    for name in options.keep.iter().flatten().chain(passed) {
        if !taken.iter().any(|other| are_same_name(name, other)) {
            taken.push(name);
            names.push(name.clone());
        }
    }
    names
}

/// The names in `keep` that no message has had since this process started.
#[derive(Default)]
pub struct UnseenFields(Mutex<Option<Unseen>>);

struct Unseen {
    names: Vec<String>,
    /// Whether a message with a registered schema was read.
    has_decoded: bool,
}

impl UnseenFields {
    /// `copied` are the fields that are copied from one message.
    pub(super) fn observe(&self, options: &MapOptions, copied: &[String], is_decoded: bool) {
        let mut unseen = self.0.lock();
        let all = || Unseen { names: options.keep.clone().unwrap_or_default(), has_decoded: false };
        let unseen = unseen.get_or_insert_with(all);
        unseen.names.retain(|name| !copied.iter().any(|other| are_same_name(name, other)));
        unseen.has_decoded |= is_decoded;
    }

    /// `None` before the first message, and once all fields have appeared.
    pub(super) fn note(&self) -> Option<String> {
        let unseen = self.0.lock();
        let Unseen { names, has_decoded } = unseen.as_ref().filter(|unseen| !unseen.names.is_empty())?;
        let names = Vec::from_iter(names.iter().map(|name| format!("'{name}'"))).join(", ");
        let limit = if *has_decoded {
            "; with a registered schema, fields outside `value` are not copied"
        } else {
            ""
        };
        Some(format!("no message has had {names} of `keep` yet{limit}"))
    }
}
