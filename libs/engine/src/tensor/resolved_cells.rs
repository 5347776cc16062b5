//! Reports to the inference log how a version has interpreted the text cells of an input file: as one of the
//! model's categories, or as a missing value, such as `NA`. Only the loaded model knows its categories.

use std::collections::BTreeMap;

use starling_domain::Signature;
use starling_proto::inference::ModelInferRequest;
use starling_tensors::bytes_elements;
use starling_tensors::missing::MISSING_TEXT;

use super::input_rules::InputRules;
use crate::message_tensors;

/// By the name of an input, each cell that was replaced, with its category or `None` for a missing value.
pub type ResolvedCells = BTreeMap<String, BTreeMap<String, Option<String>>>;

/// Reads the text that [`from_request`] gives.
pub fn read(text: &str) -> ResolvedCells {
    if text.is_empty() { ResolvedCells::new() } else { serde_json::from_str(text).unwrap_or_default() }
}

/// Returns the request's [`ResolvedCells`] as JSON, or an empty string if no cell is replaced.
pub fn from_request(rules: &InputRules, signature: &Signature, request: &ModelInferRequest) -> String {
    if rules.categories.is_empty() {
        return String::new();
    }
    let mut resolved = ResolvedCells::new();
    for (index, known, cells) in rules.inputs_with_cells(signature, request) {
        let name = &signature.inputs[*index].name;
        let sent = request.inputs.iter().position(|input| input.name == *name);
        let raw = sent.and_then(|at| message_tensors::input(request, at).raw).unwrap_or_default();
        for cell in bytes_elements::slices(&raw) {
            let matching = known.resolve(cell, cells, rules.is_table);
            let text = |it| String::from_utf8_lossy(it).into_owned();
            if matching != cell {
                resolved
                    .entry(name.clone())
                    .or_default()
                    .insert(text(cell), (matching != MISSING_TEXT).then(|| text(matching)));
            }
        }
    }
    if resolved.is_empty() { String::new() } else { serde_json::to_string(&resolved).unwrap_or_default() }
}
