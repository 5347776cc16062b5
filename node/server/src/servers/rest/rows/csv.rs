//! Writes the outputs of a prediction as CSV, with a line for each row. A program reads it, so strings that look like
//! formulas are not escaped, unlike in files.

use http::{HeaderMap, header};
use starling_engine::InferError;
use starling_engine::tensor::respond::{CLASSES_PARAMETER, class_names};
use starling_proto::inference::ModelInferResponse;
use starling_serving::request::pass_through::KEPT_PARAMETER;
use starling_tensors::json_text::{Json, JsonKind};

use super::answer::{Field, RowsResponse, Values};

#[derive(Debug, Clone, Copy)]
pub(super) struct CsvLayout {
    pub(super) has_header: bool,
}

/// Whether the header `Accept` prefers CSV to JSON. `is_default` decides if it allows both equally.
pub(super) fn is_accepted(headers: &HeaderMap, is_default: bool) -> bool {
    let Some(accept) = headers.get(header::ACCEPT).and_then(|it| it.to_str().ok()) else { return is_default };
    let quality = |media_type: &str| {
        let mut ranges = accept.split(',').map(|range| range.split(';').map(str::trim));
        let mut parameters =
            ranges.find_map(|mut parts| parts.next()?.eq_ignore_ascii_case(media_type).then_some(parts))?;
        Some(parameters.find_map(|it| it.strip_prefix("q=")?.parse::<f32>().ok()).unwrap_or(1.0))
    };
    let Some(csv) = quality("text/csv") else {
        return is_default && quality("application/json").is_none() && quality("*/*").is_some();
    };
    let json = quality("application/json").unwrap_or(0.0);
    csv > json || is_default && csv > 0.0 && csv == json
}

impl RowsResponse {
    /// Refuses an output that cannot be divided among the lines.
    pub(super) fn require_row_axes(&self, answer: &ModelInferResponse) -> Result<(), InferError> {
        let rows = self.rows as i64;
        let mut outputs = answer.outputs.iter().filter(|it| !it.parameters.contains_key(KEPT_PARAMETER));
        let Some(output) = outputs.find(|it| rows != 1 && it.shape.first() != Some(&rows)) else {
            return Ok(());
        };
        let advice = "send JSON in the envelope 'inputs', with `Accept: application/json`";
        let name = &output.name;
        Err(InferError::InvalidArgument(format!(
            "output '{name}' has no row axis, which CSV needs; {advice}"
        )))
    }

    pub(super) fn write_csv(
        &self,
        layout: CsvLayout,
        answer: &ModelInferResponse,
        fields: &mut [Field<'_>],
    ) -> Result<String, InferError> {
        let mut csv = String::new();
        if layout.has_header {
            fields.iter().for_each(|field| self.write_names(field, answer, &mut csv));
            end_line(&mut csv);
        }

        let mut json = String::new();
        for row in 0..self.rows {
            for field in fields.iter_mut() {
                json.clear();
                field.write_row(row, self.rows, &mut json).map_err(InferError::InvalidArgument)?;
                let is_json_output = matches!(field.values, Values::Texts(_))
                    && self.kept.iter().all(|kept| kept.name != field.name);
                match Json::parse(json.as_bytes()) {
                    Ok(value) if !is_json_output || json == "null" => push_value(value, &mut csv),
                    _ => push_cell(&json, &mut csv),
                }
            }
            end_line(&mut csv);
        }
        Ok(csv)
    }

    /// A vector has a column for each class, as in `starling run`, or else for each position.
    fn write_names(&self, field: &Field<'_>, answer: &ModelInferResponse, csv: &mut String) {
        let name = field.name;
        let Values::Tensor(tensor) = &field.values else { return push_cell(name, csv) };
        let width: i64 = tensor.shape.iter().skip(usize::from(self.rows != 1)).product();
        let output = answer.outputs.iter().find(|output| output.name == name);
        let classes = output.and_then(|output| output.parameters.get(CLASSES_PARAMETER)?.as_text());
        match classes.map(class_names).filter(|classes| classes.len() as i64 == width) {
            Some(classes) => classes.iter().for_each(|class| push_cell(&format!("{name}_{class}"), csv)),
            None if width == 1 => push_cell(name, csv),
            None => (0..width).for_each(|position| push_cell(&format!("{name}_{position}"), csv)),
        }
    }
}

/// Adds a cell for each element.
fn push_value(value: Json<'_>, csv: &mut String) {
    match value.kind() {
        JsonKind::List => value.elements().for_each(|element| push_value(element, csv)),
        JsonKind::Null => push_cell("", csv),
        _ => push_cell(value.as_str().as_deref().unwrap_or_else(|| value.text()), csv),
    }
}

/// Adds a cell and a comma. A cell of spaces gets quotes, because readers skip such a line.
fn push_cell(cell: &str, csv: &mut String) {
    if cell.contains([',', '"', '\n', '\r']) || !cell.is_empty() && cell.trim().is_empty() {
        csv.extend(["\"", &cell.replace('"', "\"\""), "\","]);
    } else {
        csv.extend([cell, ","]);
    }
}

/// Replaces the last comma. An empty line gets quotes, because readers would skip it and shift all later rows.
fn end_line(csv: &mut String) {
    csv.truncate(csv.strip_suffix(',').map_or(csv.len(), str::len));
    csv.push_str(if csv.is_empty() || csv.ends_with('\n') { "\"\"\n" } else { "\n" });
}
