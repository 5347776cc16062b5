//! The names that a model gives the columns of its probabilities.

use std::path::Path;

use starling_domain::Signature;

use crate::explanations::classes_in_graph;
use crate::session::RunOutput;
use crate::tensor::respond::class_names;

/// The names are part of each node's report, so longer lists are left out.
const BYTES_MAX: usize = 16 << 10;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NamedClasses {
    /// The name of the output.
    pub output: String,
    /// The class of each of its columns.
    pub classes: Vec<String>,
}

impl NamedClasses {
    /// Takes them from any `run` of the model, or else from the ONNX graph at `path`. Blocking.
    pub fn of(signature: &Signature, run: Option<&RunOutput>, path: &Path) -> Option<Self> {
        let columns = signature.outputs.iter().zip(run.iter().flat_map(|run| &run.columns));
        let of_run =
            columns.filter_map(|(output, column)| Some((output, class_names(column.classes.as_deref()?))));
        let of_graph =
            signature.outputs.iter().filter_map(|output| Some((output, classes_in_graph(path, output)?)));
        let mut named = of_run.collect::<Vec<_>>();
        if named.is_empty() {
            named.extend(of_graph.take(1));
        }
        // A text classifier names the columns of its logits too.
        let (output, classes) =
            named.into_iter().min_by_key(|(output, _)| !crate::explanations::is_probability(&output.name))?;
        let bytes: usize = classes.iter().map(|class| class.len() + 1).sum();
        (classes.len() > 1 && bytes <= BYTES_MAX).then(|| Self { output: output.name.clone(), classes })
    }
}
