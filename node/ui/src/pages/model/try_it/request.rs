//! Converts the submitted form of "Try it" to one row of plain JSON, which is both sent and printed.

use axum::body::Body;
use axum::extract::{Form, FromRequest as _};
use bytes::Bytes;
use http::{HeaderMap, Method, Request};
use serde_json::Value;
use starling_api::example_request::{ExampleRow, file_value};
use starling_api::rest::uploads::{FormPart, Upload, form_parts};
use starling_tensors::python_json;
use tonic::Status;

use super::form::{EMPTY_STRING, FormInput, INPUT, InputKind};

pub(super) struct Submission {
    texts: Vec<(String, String)>,
    files: Vec<FormPart>,
}

impl Submission {
    pub(super) async fn read(headers: &HeaderMap, body: Bytes) -> Result<Self, Status> {
        let Some(Upload::Form(content_type)) = Upload::new(headers, &body) else {
            // The form is not multipart. Axum's extractor for URL-encoded forms needs a whole request.
            let mut request = Request::new(Body::from(body));
            *request.method_mut() = Method::POST;
            *request.headers_mut() = headers.clone();
            let form = Form::from_request(request, &()).await;
            let texts = form.map_err(|error| Status::invalid_argument(error.body_text()))?.0;
            return Ok(Self { texts, files: Vec::new() });
        };
        let parts = form_parts(content_type, body).await.map_err(Status::invalid_argument)?;
        let (mut files, texts): (Vec<_>, Vec<_>) = parts.into_iter().partition(|part| part.is_file);
        // A browser sends an empty file if none is chosen.
        files.retain(|file| !file.content.is_empty());
        let text = |part: FormPart| (part.name, String::from_utf8_lossy(&part.content).into_owned());
        Ok(Self { texts: texts.into_iter().map(text).collect(), files })
    }

    /// Empty if the form has no such field.
    pub(super) fn text(&self, name: &str) -> &str {
        self.texts.iter().find(|(known, _)| known == name).map_or("", |(_, text)| text)
    }

    /// Whether the row is nothing but one file that the user has chosen.
    pub(super) fn is_one_file(&self, row: &ExampleRow) -> bool {
        self.files.len() == 1 && matches!(&row[..], [(_, Value::Object(_))])
    }

    /// Gives each input its text, and returns the row. `None` if some input now has a problem.
    pub(super) fn fill(&self, inputs: &mut [FormInput]) -> Option<ExampleRow> {
        let mut row = Vec::new();
        for input in &mut *inputs {
            let name = format!("{INPUT}{}", input.tensor.name);
            let text = self.text(&name);
            input.typed = Some(text.to_owned());
            let value =
                if input.kind == InputKind::File { Ok(self.file(&name, input)) } else { parse(input, text) };
            match value {
                Ok(None) if input.is_optional => {}
                Ok(value) => row.push((input.tensor.name.clone(), value.unwrap_or_default())),
                Err(problem) => input.problem = Some(problem.to_owned()),
            }
        }
        inputs.iter().all(|input| input.problem.is_none()).then_some(row)
    }

    /// The files that were chosen in a field, or else the sample's.
    fn file(&self, name: &str, input: &FormInput) -> Option<Value> {
        let chosen = self.files.iter().filter(|file| file.name == name);
        let mut values: Vec<Value> = chosen.map(|file| file_value(&file.content)).collect();
        match values.len() {
            0 => input.example.clone(),
            1 => values.pop(),
            _ => Some(Value::Array(values)),
        }
    }
}

/// `None` for an empty field. The reader of the request checks the type and the shape.
fn parse(input: &FormInput, text: &str) -> Result<Option<Value>, &'static str> {
    let word = text.trim();
    let json = || python_json::from_slice::<Value>(word.as_bytes()).ok().map(with_named_numbers);
    let value = match input.kind {
        InputKind::Text if text == EMPTY_STRING => Value::from(""),
        InputKind::Text if !text.is_empty() => Value::from(text),
        _ if word.is_empty() => return Ok(None),
        InputKind::Number => {
            // JSON does not have spellings such as `.5` and `007`.
            let integer = word.parse::<i64>().ok().map(Value::from);
            let fits = |value: &Value| !value.is_array() || input.takes_list;
            let number = integer.or_else(|| json().filter(fits)).or_else(|| word.parse().ok().map(float));
            number.ok_or("must be one number, such as 52000 or 0.5")?
        }
        _ => json().ok_or("must be JSON, such as [1, 2] or [\"a\", \"b\"]")?,
    };
    Ok(Some(value))
}

/// Replaces the marks of `python_json` by strings, which JSON and Python write in the same way.
fn with_named_numbers(value: Value) -> Value {
    match value {
        Value::Array(values) => Value::Array(values.into_iter().map(with_named_numbers).collect()),
        value => python_json::marked_value(&value).map_or(value, float),
    }
}

fn float(number: f64) -> Value {
    match number {
        f64::INFINITY => Value::from("Infinity"),
        f64::NEG_INFINITY => Value::from("-Infinity"),
        _ if number.is_nan() => Value::from("NaN"),
        _ => Value::from(number),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::form::tests::input;
    use super::*;

    fn submitted(mut input: FormInput, text: &str) -> (Option<ExampleRow>, Option<String>) {
        let submission =
            Submission { texts: vec![("input.x".to_owned(), text.to_owned())], files: Vec::new() };
        let row = submission.fill(std::slice::from_mut(&mut input));
        (row, input.problem)
    }

    #[test]
    fn a_field_becomes_one_value_of_the_row() {
        for (datatype, shape, text, expected) in [
            ("FP32", &[-1][..], " .5 ", json!(0.5)),
            ("INT64", &[-1, 1], "007", json!(7)),
            ("UINT64", &[-1], "18446744073709551615", json!(u64::MAX)),
            ("FP32", &[-1], "-inf", json!("-Infinity")),
            ("INT64", &[-1], "", Value::Null),
            ("INT64", &[-1], "null", Value::Null),
            ("BOOL", &[-1], "", Value::Null),
            ("BOOL", &[-1], "false", json!(false)),
            ("BYTES", &[-1], "", Value::Null),
            ("BYTES", &[-1], "\"\"", json!("")),
            ("BYTES", &[-1], " a, \"b\"", json!(" a, \"b\"")),
            ("FP32", &[-1, 2], "[[1, 2.5], [NaN, null]]", json!([[1, 2.5], ["NaN", null]])),
        ] {
            let (row, _) = submitted(input("x", datatype, shape, Value::Null), text);
            assert_eq!(row, Some(vec![("x".to_owned(), expected)]), "{text}");
        }
        let optional = FormInput { is_optional: true, ..input("x", "FP32", &[-1], Value::Null) };
        assert_eq!(submitted(optional, "").0, Some(Vec::new()));
    }

    #[test]
    fn a_field_for_one_value_takes_only_one() {
        for (shape, text, expected) in [
            (&[-1][..], "52,000", "must be one number"),
            (&[-1], "52 000", "must be one number"),
            (&[-1], "[52, 0]", "must be one number"),
            (&[-1, 2], "52, 0", "must be JSON"),
        ] {
            let (row, problem) = submitted(input("x", "FP32", shape, Value::Null), text);
            assert!(row.is_none() && problem.unwrap().starts_with(expected), "{text}");
        }
    }

    #[test]
    fn the_unchanged_form_sends_the_example() {
        for (datatype, shape, example) in [
            ("BYTES", &[-1][..], json!("month")),
            ("BYTES", &[-1], json!("")),
            ("BYTES", &[-1], Value::Null),
            ("BYTES", &[-1, 2], json!(["a", "b,"])),
            ("BOOL", &[-1], json!(true)),
            ("FP32", &[-1, -1, -1], json!([[0.1, null], [3.0, 4.0]])),
        ] {
            let input = input("x", datatype, shape, example.clone());
            let text = input.example_text();
            assert_eq!(submitted(input, &text).0, Some(vec![("x".to_owned(), example)]));
        }
    }
}
