//! Adds and removes an envelope: the JSON keys that wrap the rows of a request or a response. It is a setting of
//! the model, because callers keep using it after a local version has replaced the remote service.

use serde::Deserialize;
use starling_tensors::json_text::Json;
use starling_tensors::json_writer::push_quoted;

/// The dotted paths of the rows. Without a path, the rows are the whole body.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
pub struct Envelope {
    pub request: Option<String>,
    pub response: Option<String>,
}

/// The rows of a wrapped request.
pub struct Unwrapped<'j> {
    pub rows: Json<'j>,
    /// A key of the envelope that is not on the path to the rows, if there is one.
    pub other_key: Option<String>,
}

impl Envelope {
    /// `None` if the body lacks the path.
    pub fn unwrap_request<'j>(&self, body: Json<'j>) -> Option<Unwrapped<'j>> {
        let mut unwrapped = Unwrapped { rows: body, other_key: None };
        for key in self.request.iter().flat_map(|path| path.split('.')) {
            let (index, (_, inner)) =
                unwrapped.rows.entries().enumerate().find(|(_, (name, _))| name == key)?;
            let first_other_index = usize::from(index == 0);
            let other = unwrapped.rows.entries().nth(first_other_index).map(|(name, _)| name.into_owned());
            unwrapped = Unwrapped { rows: inner, other_key: unwrapped.other_key.or(other) };
        }
        Some(unwrapped)
    }

    pub fn wrap_request(&self, rows: String) -> String {
        wrapped(self.request.as_deref(), rows)
    }

    pub fn wrap_response(&self, rows: String) -> String {
        wrapped(self.response.as_deref(), rows)
    }
}

/// For the path `a.b`, returns `{"a":{"b":ROWS}}`.
fn wrapped(path: Option<&str>, rows: String) -> String {
    path.into_iter().flat_map(|path| path.rsplit('.')).fold(rows, |inner, key| {
        let mut json = "{".to_owned();
        push_quoted(key, &mut json);
        format!("{json}:{inner}}}")
    })
}
