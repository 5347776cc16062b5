//! Text models, from Hugging Face folders: `text` goes in, and an `embedding`, a `label` or a `score` comes out.
//!
//! ```text
//! text → prompts → tokenizer → feeds → graph of ONNX Runtime → head → outputs
//! ```
//!
//! The graph is the folder's own, or [`encoder`] writes it from `config.json`. A setting that can change a prediction
//! is honoured, or [`fields`] refuses it by name.

mod activation;
mod attention;
mod config;
mod embedding;
mod encoder;
mod feeds;
mod fields;
mod folder;
mod graph;
mod head;
mod pooling;
mod prompts;
mod runs;
mod session;
mod settings;
mod steps;
mod task;
#[cfg(test)]
mod tests;
mod tokenizer;
mod tokenizer_class;
mod tokenizer_files;

use super::bundle::TextFiles;
use folder::ModelFolder;
pub use prompts::input_type_prompt;
pub use session::PROMPT_NAME;
pub(super) use session::TextSession;
pub(crate) use settings::StepOptions;
use starling_domain::models::TensorSpec;

/// The Python program behind `starling model export-onnx`. It writes the ONNX graph of a folder.
pub const EXPORT_PROGRAM: &str = include_str!("export.py");
/// Advice for a folder that needs a graph of its own.
pub(super) const EXPORT_ADVICE: &str = "run `starling model export-onnx FOLDER` where Python can load the model, and push the \
     folder again; the command adds FOLDER/onnx/model.onnx, so the folder keeps its prompts and limits";

/// Whether this input selects a prompt by name. Model metadata leaves it out: it cannot mark an input as
/// optional, so clients would fill it with arbitrary text.
pub fn is_prompt_name(input: &TensorSpec) -> bool {
    input.optional && input.name == PROMPT_NAME
}

/// Refuses a folder whose graph cannot be written, so that its weights need not be sent. The node checks the
/// settings, because only it knows whether the version is new. Blocking.
pub(super) fn check(files: &TextFiles) -> Result<(), String> {
    if files.graph.is_some() {
        return Ok(());
    }
    let folder = ModelFolder::read(files, true)?;
    // An export would not help a folder with unsupported modules.
    let first_cause = |reason| steps::parts(folder.modules()).err().unwrap_or(reason);
    encoder::write(&folder).map(drop).map_err(first_cause)
}
