//! Reads the fields of a message that its model accepts besides the inputs of the main version: inputs of other
//! versions, and pass-through fields. A field that is missing or does not fit is left out.

use serde_json::Value;
use starling_tensors::bytes_elements;

use super::{Fields, read};
use crate::RowsError;
use crate::mapping::MapOptions;
use crate::mapping::plan::alike;
use crate::model::{ColumnSpec, Element, Tensor};
use crate::source::as_json;

#[derive(Debug, Clone, PartialEq)]
pub enum ExtraField {
    /// An input of another version.
    Input(ColumnSpec),
    /// A field that no version takes. It has the type of its value.
    Value(String),
    /// A lookup key that is read as text with the inputs. A number with a point replaces that text, so that the node
    /// alone decides which id it is.
    Key(String),
}

impl ExtraField {
    pub fn name(&self) -> &str {
        match self {
            Self::Input(input) => &input.name,
            Self::Value(name) | Self::Key(name) => name,
        }
    }
}

/// Returns the tensors of these fields for each message. `maps` are as in [`MapOptions`].
pub async fn read_extra(
    messages: &[&[u8]],
    extra: &[ExtraField],
    maps: &[(Vec<String>, String)],
) -> Result<Vec<Vec<Tensor>>, RowsError> {
    let mut tensors: Vec<Vec<Tensor>> = messages.iter().map(|_| Vec::new()).collect();
    if extra.is_empty() {
        return Ok(tensors);
    }
    let texts: Vec<_> = messages.iter().map(|message| as_json(message)).collect();
    let objects: Vec<Fields<'_>> =
        texts.iter().map(|text| serde_json::from_slice(text).unwrap_or_default()).collect();
    for field in extra {
        let map = maps.iter().find(|(_, input)| input == field.name());
        let source =
            map.and_then(|(columns, _)| columns.first()).map_or_else(|| field.name(), String::as_str);
        let text_in = |place: usize| {
            let similar =
                || objects[place].values().nth(alike(source, objects[place].keys().map(AsRef::as_ref))?);
            objects[place].get(source).or_else(|| matches!(field, ExtraField::Key(_)).then(similar)?)
        };
        let places = (0..messages.len()).filter(|place| text_in(*place).is_some());
        let places: Vec<usize> = places.collect();
        match field {
            ExtraField::Value(name) | ExtraField::Key(name) => {
                let is_new =
                    |it: &Tensor| matches!(field, ExtraField::Value(_)) || it.element == Element::Fp64;
                for place in places {
                    tensors[place]
                        .extend(text_in(place).and_then(|text| value(name, text.get())).filter(is_new));
                }
            }
            ExtraField::Input(input) => {
                let having: Vec<&[u8]> = places.iter().map(|place| messages[*place]).collect();
                let options = MapOptions { maps: map.cloned().into_iter().collect(), keep: Some(Vec::new()) };
                let requests = read(&having, std::slice::from_ref(input), &options).await?;
                for (place, request) in places.into_iter().zip(requests) {
                    tensors[place].extend(request.into_iter().flat_map(|request| request.tensors));
                }
            }
        }
    }
    Ok(tensors)
}

/// A string, number or boolean as a tensor of one row.
pub(super) fn value(name: &str, json: &str) -> Option<Tensor> {
    let string = |text: &str| (Element::Bytes, bytes_elements::single(text));
    let (element, raw) = match serde_json::from_str(json).ok()? {
        Value::String(text) => string(&text),
        Value::Bool(flag) => (Element::Bool, vec![u8::from(flag)]),
        Value::Number(number) => match number.as_i64() {
            Some(whole) => (Element::Int64, whole.to_le_bytes().to_vec()),
            None if json.contains(['.', 'e', 'E']) => {
                (Element::Fp64, number.as_f64()?.to_le_bytes().to_vec())
            }
            // A float would turn a long id into that of somebody else.
            None => string(json),
        },
        Value::Null | Value::Array(_) | Value::Object(_) => return None,
    };
    Some(Tensor { name: name.to_owned(), element, shape: vec![1], raw: raw.into(), classes: None })
}
