//! Converts messages that are JSON objects to inputs of a model, and its answers back to JSON objects.

mod extra_fields;
mod output;
mod plain;
mod tables;

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use datafusion::arrow::array::{BooleanArray, RecordBatch};
use datafusion::arrow::compute::filter_record_batch;
use serde_json::value::RawValue;

pub use self::extra_fields::{ExtraField, read_extra};
pub use self::output::write;
pub use self::tables::{MessageTable, read_tables};
use crate::RowsError;
use crate::mapping::{self, InputColumns, MapOptions, Mapping, plan, to_tensors};
use crate::model::{ColumnSpec, Tensor};
use crate::quarantine::Quarantine;
use crate::source::{Source, as_json};

/// Size of the messages that are read together, so that each of their fields has one type.
const BYTES_AT_ONCE: usize = 512 << 10;

/// Fields of a message as their original text, so that copied numbers keep all their digits.
type Object = BTreeMap<String, String>;
type Fields<'a> = BTreeMap<Cow<'a, str>, &'a RawValue>;

/// The request in one message.
pub struct RowRequest {
    /// Tensors for the inputs of the model.
    pub tensors: Vec<Tensor>,
    /// Fields that are copied to the answer.
    kept: Object,
}

/// The part of a message that holds the row, such as `after` or `payload.after` in messages of Debezium.
/// `None` if it is null, because the row was deleted.
pub fn row<'a>(message: &'a [u8], path: &str) -> Result<Option<&'a [u8]>, String> {
    let mut part = message;
    for name in path.split('.') {
        let fields: Fields<'a> = serde_json::from_slice(part).map_err(|error| not_an_object(part, &error))?;
        let found = fields.get(name).ok_or_else(|| format!("there is no '{path}' in it"))?;
        part = found.get().as_bytes();
        if part == b"null" {
            return Ok(None);
        }
    }
    Ok(Some(part))
}

fn not_an_object(message: &[u8], error: &serde_json::Error) -> String {
    match message {
        // Confluent's serializers write a magic byte and the id of the schema first.
        [0 | 1, _, _, _, _, ..] => "it is no JSON object, and seems to begin with the id of a schema; for Avro, Protobuf or JSON Schema, set schema.registry.url in the Kafka properties".to_owned(),
        _ => format!("it is no JSON object: {error}"),
    }
}

/// Returns a request for each message, or the reason why it cannot be answered.
pub async fn read(
    messages: &[&[u8]],
    inputs: &[ColumnSpec],
    options: &MapOptions,
) -> Result<Vec<Result<RowRequest, String>>, RowsError> {
    let mut read = Vec::with_capacity(messages.len());
    let (mut begin, mut bytes) = (0, 0);
    for (place, message) in messages.iter().enumerate() {
        bytes += message.len();
        if bytes >= BYTES_AT_ONCE || place + 1 == messages.len() {
            read.extend(read_some(&messages[begin..=place], inputs, options).await?);
            (begin, bytes) = (place + 1, 0);
        }
    }
    Ok(read)
}

async fn read_some(
    messages: &[&[u8]],
    inputs: &[ColumnSpec],
    options: &MapOptions,
) -> Result<Vec<Result<RowRequest, String>>, RowsError> {
    let mut plain = Vec::from_iter(messages.iter().map(|_| None));
    for table in read_tables(messages, inputs, &[], options) {
        table.places.iter().enumerate().for_each(|(row, place)| plain[*place] = Some(table.row(row)));
    }
    let mut read: Vec<Result<RowRequest, String>> = Vec::with_capacity(messages.len());
    let (mut lines, mut places, mut objects) = (Vec::new(), Vec::new(), Vec::new());
    for (place, (message, plain)) in messages.iter().zip(plain).enumerate() {
        if let Some(request) = plain {
            read.push(Ok(request));
            continue;
        }
        let written;
        // Python writes NaN and Infinity, which JSON lacks.
        let (message, fields) = match serde_json::from_slice::<Fields<'_>>(message) {
            Ok(fields) => (*message, Ok(fields)),
            Err(error) => {
                written = as_json(message);
                (&written[..], serde_json::from_slice::<Fields<'_>>(&written).map_err(|_| error))
            }
        };
        let fields = match fields {
            Ok(fields) => fields,
            Err(error) => {
                read.push(Err(not_an_object(message, &error)));
                continue;
            }
        };
        read.push(Err("it does not fit the other messages".to_owned()));
        // The message has to stand on one line. JSON texts contain no line ends, so they stay unchanged.
        lines.extend(message.iter().map(|byte| if matches!(byte, b'\n' | b'\r') { b' ' } else { *byte }));
        lines.push(b'\n');
        places.push(place);
        objects.push(Object::from_iter(
            fields.into_iter().map(|(name, value)| (name.into_owned(), value.get().to_owned())),
        ));
    }
    if places.is_empty() {
        return Ok(read);
    }
    match by_columns(lines, inputs, options).await {
        Ok((mapping, asked)) => {
            let needed: Vec<&String> = mapping.feeds.iter().flat_map(InputColumns::columns).collect();
            for (line, tensors) in asked {
                let mut object = std::mem::take(&mut objects[line]);
                // A field that only other messages have is missing here. It must not be read as null.
                if needed.iter().all(|name| object.contains_key(*name)) {
                    object.retain(|name, _| mapping.kept.contains(name));
                    read[places[line]] = tensors.map(|tensors| RowRequest { tensors, kept: object });
                }
            }
            // A refused message may fit alone, because the other messages influenced the types of its fields.
            for place in places.iter().copied().filter(|_| places.len() > 1) {
                if read[place].is_err() {
                    read[place] = Box::pin(read_some(&[messages[place]], inputs, options)).await?.remove(0);
                }
            }
        }
        // An odd field in one message must not affect the others.
        Err(_) if places.len() > 1 => {
            for place in places {
                read[place] = Box::pin(read_some(&[messages[place]], inputs, options)).await?.remove(0);
            }
        }
        Err(error) => read[places[0]] = Err(error.to_string()),
    }
    Ok(read)
}

/// Reads the lines as a table. Returns the mapping of its columns, and the inputs from each line.
async fn by_columns(
    lines: Vec<u8>,
    inputs: &[ColumnSpec],
    options: &MapOptions,
) -> Result<(Mapping, ConvertedLines), RowsError> {
    let nobody = Arc::new(Quarantine::new(None, u64::MAX));
    let source = Source::lines(lines, plan::texts(inputs, options), nobody).await?;
    let mapping = plan::plan(&source.columns(), inputs, options, mapping::RowSource::OfMessages)?;
    let mut rows = source.read(&mapping.fed(inputs), &[]).await?;
    let mut asked = Vec::new();
    while let Some(batch) = rows.next().await {
        let batch = batch?;
        let lines = (0..batch.len()).map(|row| batch.origin(row).number as usize - 1).collect();
        asked.extend(ask(batch.fed()?, lines, inputs, &mapping)?);
    }
    Ok((mapping, asked))
}

type ConvertedLines = Vec<(usize, Result<Vec<Tensor>, String>)>;

fn ask(
    mut rows: RecordBatch,
    mut lines: Vec<usize>,
    inputs: &[ColumnSpec],
    mapping: &Mapping,
) -> Result<ConvertedLines, RowsError> {
    let mut asked = Vec::with_capacity(lines.len());
    loop {
        match to_tensors::convert(&rows, inputs, &mapping.feeds, &mut 0)? {
            Ok(values) => {
                let one = |row: usize| values.iter().map(|values| values.tensor(row..row + 1)).collect();
                asked.extend(lines.iter().enumerate().map(|(row, line)| (*line, Ok(one(row)))));
                return Ok(asked);
            }
            Err(wrong) => {
                let fits: BooleanArray =
                    (0..lines.len()).map(|row| Some(!wrong.contains_key(&row))).collect();
                for (row, (column, reason)) in &wrong {
                    asked.push((lines[*row], Err(format!("column '{column}': {reason}"))));
                }
                rows = filter_record_batch(&rows, &fits)?;
                let mut fits = fits.iter();
                lines.retain(|_| fits.next().flatten().unwrap_or(false));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{Element, spec};

    fn answer(question: &RowRequest, output: &Tensor) -> String {
        let mut answers = write(&[question], std::slice::from_ref(output)).unwrap();
        String::from_utf8(answers.remove(0)).unwrap()
    }

    #[tokio::test]
    async fn each_message_has_its_question_and_a_bad_one_spoils_no_other() {
        let inputs = [spec("x", Element::from_name("FP32").unwrap(), &[-1, 1])];
        let messages: [&[u8]; 5] = [
            b"{\"id\": 1, \"x\": 2}",
            b"nonsense",
            b"{\"id\": \"a\", \"x\": 2.5}",
            b"{\"x\":\n null}",
            b"{\"id\": 4}",
        ];
        let options = MapOptions { maps: Vec::new(), keep: Some(vec!["id".to_owned()]) };
        let read = read(&messages, &inputs, &options).await.unwrap();
        let asked: Vec<Option<f32>> = read
            .iter()
            .map(|one| Some(f32::from_le_bytes(one.as_ref().ok()?.tensors[0].raw[..4].try_into().unwrap())))
            .collect();
        assert_eq!((asked[0], asked[1], asked[2]), (Some(2.0), None, Some(2.5)));
        let output =
            Tensor { name: "y".to_owned(), classes: None, ..read[0].as_ref().unwrap().tensors[0].clone() };
        let answers: Vec<String> = read.iter().flatten().map(|question| answer(question, &output)).collect();
        assert_eq!(answers[..2], [r#"{"id":1,"y":2.0}"#, r#"{"id":"a","y":2.0}"#]);
    }

    #[tokio::test]
    async fn what_passes_through_stays_as_it_was_written() {
        let inputs = [spec("x", Element::Fp32, &[-1, 1])];
        for (message, expected) in [
            (
                r#"{"account": 123456789012345678901, "x": 2}"#,
                r#"{"account":123456789012345678901,"x":2,"y":2.0}"#,
            ),
            (
                r#"{"rate": [0.1234567890123456789], "x": 2.50}"#,
                r#"{"rate":[0.1234567890123456789],"x":2.50,"y":2.5}"#,
            ),
            (r#"{"far": 1E400, "x": 2}"#, r#"{"far":1E400,"x":2,"y":2.0}"#),
            (r#"{"gap": NaN, "x": 2}"#, r#"{"gap":null,"x":2,"y":2.0}"#),
        ] {
            let question =
                read(&[message.as_bytes()], &inputs, &MapOptions::default()).await.unwrap().remove(0);
            let question = question.unwrap();
            let output = Tensor { name: "y".to_owned(), ..question.tensors[0].clone() };
            assert_eq!(answer(&question, &output), expected);
        }
    }

    #[tokio::test]
    async fn a_value_with_a_schema_id_points_to_the_registry() {
        let message = b"\0\0\0\0\x07\x06p-1";
        let refused = read(&[message], &[], &MapOptions::default()).await.unwrap().remove(0);
        for why in [refused.err().unwrap(), row(message, "after").unwrap_err()] {
            assert!(why.contains("set schema.registry.url"), "{why}");
        }
    }

    #[test]
    fn the_row_may_stand_within_a_message() {
        let message = br#"{"payload": {"before": null, "after": {"id": 1}, "op": "u"}}"#;
        assert_eq!(row(message, "payload.after"), Ok(Some(&br#"{"id": 1}"#[..])));
        assert_eq!(row(message, "payload.before"), Ok(None));
        assert_eq!(row(message, "after"), Err("there is no 'after' in it".to_owned()));
    }

    #[tokio::test]
    async fn no_answer_depends_on_the_messages_beside_it() {
        let matrix = [spec("x", Element::Fp32, &[-1, 2])];
        let messages: [&[u8]; 2] = [b"{\"a\": 1, \"b\": 2}", b"{\"b\": 3, \"a\": 4}"];
        for one in read(&messages, &matrix, &MapOptions::default()).await.unwrap() {
            assert!(one.err().unwrap().contains("--map COLUMN=x says what feeds an input"));
        }
        let map =
            MapOptions { maps: vec![(vec!["a".to_owned(), "b".to_owned()], "x".to_owned())], keep: None };
        let second = read(&messages, &matrix, &map).await.unwrap().remove(1).unwrap();
        assert_eq!(second.tensors[0].raw[..], [4_f32.to_le_bytes(), 3_f32.to_le_bytes()].concat());
        // A field that only another message has is missing.
        let one = [spec("x", Element::Fp32, &[-1, 1])];
        let keep = MapOptions { maps: Vec::new(), keep: Some(vec!["id".to_owned()]) };
        let messages: [&[u8]; 3] = [b"{\"x\": 1}", b"{\"id\": 1}", b"{\"id\": 2, \"x\": \"5\"}"];
        let asked = read(&messages, &one, &keep).await.unwrap();
        assert_eq!(asked.iter().map(Result::is_ok).collect::<Vec<_>>(), [true, false, true]);
        // Beside a text, `1.0` counts as a whole number.
        let whole = [spec("x", Element::Int64, &[-1, 1])];
        let said = MapOptions { maps: vec![(vec!["x".to_owned()], "x".to_owned())], keep: None };
        let beside: [&[u8]; 2] = [b"{\"x\": 1.0}", b"{\"x\": \"5\"}"];
        let asked = read(&beside, &whole, &said).await.unwrap();
        assert!(asked.iter().all(Result::is_ok));
    }

    #[tokio::test]
    async fn what_needs_no_conversion_is_read_as_what_does() {
        let input = |element: &str, shape: &[i64]| [spec("x", Element::from_name(element).unwrap(), shape)];
        let number =
            ["2", "-0.1", "16777217", "1e39", "true", "null", "\"3.5\"", "[4]", "[1, 2]", "{}", "9e18"];
        let pair = ["[1, 2.5]", "[[1], [2]]", "[1]", "[1, null]", "[]", "7"];
        let text = ["\"a \\u00e9\\n\"", "\"007\"", "\"2026-01-02\"", "\"\"", "7", "null"];
        let cases: [(_, &[&str]); 6] = [
            (input("FP32", &[-1, 1]), &number),
            (input("FP32", &[-1]), &number),
            (input("INT64", &[-1, 1]), &number),
            (input("FP64", &[-1, 1]), &number),
            (input("FP32", &[-1, 2]), &pair),
            (input("BYTES", &[-1, 1]), &text),
        ];
        // If the user maps the columns, the message takes the general conversion.
        let said = MapOptions { maps: vec![(vec!["x".to_owned()], "x".to_owned())], keep: None };
        for (inputs, values) in cases {
            for value in values {
                let message = format!("{{\"x\": {value}, \"id\": 1.50}}");
                let mut answers = Vec::new();
                for options in [&MapOptions::default(), &said] {
                    let question = read(&[message.as_bytes()], &inputs, options).await.unwrap().remove(0);
                    answers.push(question.map(|question| (question.tensors, question.kept)).ok());
                }
                assert_eq!(answers[0], answers[1], "{value} for {inputs:?}");
            }
        }
    }
}
