//! Finds the inputs and outputs of an external service when its remote version is pushed. They come from the
//! server's metadata, or else from the user's example request (the sample) and the response to it.

use std::path::Path;
use std::sync::Arc;

use itertools::Itertools;
use starling_domain::models::{DataType, TensorSpec};

use super::contract::Exchange;
use super::declared_inputs::DeclaredInputs;
use super::sample::{Sample, SampleBody};
use super::session::inputs_of;
use super::{CallMetadata, CallerParts, ONLY_INPUT, RemoteCall, RemoteLink, RemoteMetadata};
use crate::LoadError;
use crate::outputs::output_map::OutputMap;
use crate::outputs::output_ref::OutputRef;
use crate::runs::run_error::RunError;
use crate::runs::run_stop::RunStop;
use crate::tensor::columns_out::OutputColumn;

/// Maximum number of fields that a warning names.
const NAMED_MAX: usize = 20;

pub(super) struct ServiceDescription {
    /// The service's inputs and outputs, before the version renames any.
    pub own: RemoteMetadata,
    pub sample: Option<Sample>,
    pub warnings: Vec<String>,
    pub exchange: Option<Box<Exchange>>,
}

/// Finds the inputs, calls the service with the sample if there is one, and infers undeclared outputs from the
/// response. Blocking.
pub(super) fn describe_service(
    link: &RemoteLink,
    folder: &Path,
    map: Option<&OutputMap>,
) -> Result<ServiceDescription, LoadError> {
    let service = link.service().map_err(String::from)?;
    let mut metadata = service.metadata()?;
    let mut warnings = Vec::from_iter(metadata.notice.take());
    let declared = DeclaredInputs::new(folder)?;
    if metadata.takes_messages {
        if map.is_some() || !declared.is_empty() || Sample::read(folder)?.is_some() {
            return Err("`format: mlserver` takes no `sample`, `inputs` or `outputs`".to_owned().into());
        }
        return Ok(ServiceDescription { own: metadata, sample: None, warnings, exchange: None });
    }
    if !declared.is_empty() && !metadata.inputs.is_empty() {
        return Err("inputs: the server declares its inputs itself; remove the option".to_owned().into());
    }

    // A flat list such as `[1, 2, 3]` may be three rows, or one row of this length. The response decides.
    let mut undecided_length = None;
    let has_guessed_types = metadata.inputs.is_empty();

    let sample_rows;
    let (sample, inputs, parts) = if metadata.takes_only_bodies {
        let SampleBody { mut body, inputs, left_out, vector_length } =
            SampleBody::read(folder, metadata.envelope.as_ref())?;
        metadata.inputs = declared.override_inferred(inputs)?;
        match (vector_length, declared.shape(ONLY_INPUT)) {
            // The user has declared the input as a vector, so the list is one row.
            (Some(_), Some([_])) => body.rows = None,
            (Some(length @ 2..), None) => undecided_length = Some(length as i64),
            _ => {}
        }
        warnings.extend(left_out_warning(left_out, &metadata.inputs));
        sample_rows = body.rows.unwrap_or(1) as usize;
        (None, Ok(Vec::new()), CallerParts { body: Some(body), ..CallerParts::default() })
    } else if let Some(sample) = Sample::read(folder)? {
        let sample = fit_sample(sample, &metadata.inputs, &declared)?;
        metadata.inputs.clone_from(&sample.inputs);
        let request = sample.to_send().ok_or_else(|| {
            "the first rows of the sample lack a list, or do not fit the service's types".to_owned()
        })?;
        sample_rows = request.rows;
        let parts = CallerParts { written_rows: sample.written_rows.clone(), ..CallerParts::default() };
        (Some(sample), inputs_of(&metadata.inputs, &[Arc::new(request)]), parts)
    } else if metadata.inputs.is_empty() || metadata.outputs.is_empty() {
        let advice = "the service does not declare its inputs and outputs; give example rows that it accepts, by `sample` or --sample";
        return Err(advice.to_owned().into());
    } else {
        return Ok(ServiceDescription { own: metadata, sample: None, warnings, exchange: None });
    };

    // Send the sample, and ask for the outputs that the version's output map reads.
    let is_declared = |name: &str| metadata.outputs.iter().any(|spec| spec.name == name);
    let sources = map.iter().flat_map(|map| &map.0).map(|it| OutputRef::parse(&it.from, is_declared).output);
    let sources = sources.unique().map(str::to_owned).collect_vec();
    let stop = RunStop::new().map_err(|error| error.to_string())?;
    let parts = CallerParts { is_sample: true, may_be_vector: undecided_length.is_some(), ..parts };
    let terms = CallMetadata { parts: Arc::new(parts), ..CallMetadata::default() };
    let refused = |error: RunError| format!("the service does not answer the sample: {error}");
    let inputs = inputs.map_err(refused)?;
    let expected = &metadata.outputs;
    let call = RemoteCall { inputs: &inputs, expected, outputs: &sources, terms: &terms, stop: &stop };
    let answer = service.infer(&call).map_err(refused)?;

    // Complete the signature from the response.
    let is_one_row = answer.exchange.as_ref().is_some_and(|exchange| exchange.row_count.is_none());
    if is_one_row && let Some(input) = metadata.inputs.first_mut() {
        input.shape.extend(undecided_length);
    }
    let flat_list_is_one_row = is_one_row && undecided_length.is_some();
    if has_guessed_types && (sample_rows == 1 || flat_list_is_one_row) {
        warnings.extend(guessed_integers_warning(&metadata.inputs, &declared));
    }

    if map.is_none()
        && let Some(warning) = other_outputs_warning(&metadata.outputs, &answer.outputs)
    {
        warnings.push(warning);
        metadata.outputs.clear();
    }

    if metadata.outputs.is_empty() {
        metadata.outputs =
            answer.outputs.into_iter().map(|(name, column)| output_spec(name, column)).collect();
    }

    if metadata.outputs.is_empty() {
        let reason = answer.reply.map(|reply| reply.underived).filter(|reason| !reason.is_empty());
        let reason = reason.map(|reason| format!(", because {reason}")).unwrap_or_default();
        return Err(format!("the service's response to the sample has no fields{reason}").into());
    }

    warnings.extend(answer.notices.into_iter().take(NAMED_MAX));
    Ok(ServiceDescription { own: metadata, sample, warnings, exchange: answer.exchange })
}

/// Gives the sample the inputs that the user or else the server declares.
fn fit_sample(
    mut sample: Sample,
    server_inputs: &[TensorSpec],
    declared: &DeclaredInputs,
) -> Result<Sample, LoadError> {
    let inputs = if declared.is_empty() {
        server_inputs.to_vec()
    } else {
        declared.override_inferred(sample.inputs.clone())?
    };
    if !inputs.is_empty() {
        sample = sample.for_inputs(&inputs)?;
    }
    Ok(sample)
}

fn output_spec(name: String, column: OutputColumn) -> TensorSpec {
    let shape = [-1].into_iter().chain(column.shape.into_iter().skip(1)).collect();
    TensorSpec { name, data_type: column.data_type, shape, optional: false }
}

/// Warns about fields of the sample that have not become inputs.
fn left_out_warning(mut left_out: Vec<String>, inputs: &[TensorSpec]) -> Option<String> {
    left_out.retain(|name| inputs.iter().all(|input| input.name != *name));
    left_out.truncate(NAMED_MAX);
    (!left_out.is_empty()).then(|| {
        let names = left_out.join("', '");
        format!("the service gets '{names}', but logs and local versions do not, because the sample has no value there, or lists of objects or of different lengths; the option `inputs` can declare a field, and `envelope.request` can name a list of rows")
    })
}

/// Warns if the response has only other outputs than the server's metadata declares.
fn other_outputs_warning(declared: &[TensorSpec], outputs: &[(String, OutputColumn)]) -> Option<String> {
    let has_declared_output = outputs.iter().any(|(name, _)| declared.iter().any(|spec| spec.name == *name));
    if has_declared_output || declared.is_empty() || outputs.is_empty() {
        return None;
    }
    let named = declared.iter().map(|spec| spec.name.as_str()).take(NAMED_MAX).unique().join("', '");
    let given = outputs.iter().map(|(name, _)| name.as_str()).take(NAMED_MAX).unique().join("', '");
    Some(format!(
        "the server's metadata names the outputs '{named}', but it answers with '{given}', which the version has instead"
    ))
}

/// Warns about inputs that were inferred as INT64 from one row, which does not show that they are always integers.
/// Inferring FP64 instead would not be safe either, because it rounds large ids.
fn guessed_integers_warning(inputs: &[TensorSpec], declared: &DeclaredInputs) -> Option<String> {
    let guessed =
        inputs.iter().filter(|input| input.data_type == DataType::Int64 && !declared.has_type(&input.name));
    let names = Vec::from_iter(guessed.map(|input| input.name.as_str()).take(NAMED_MAX)).join("', '");
    (!names.is_empty()).then(|| {
format!("INT64 is guessed for '{names}' from the only row of the sample; if callers send fractions, write a number like 750.0 there, or declare `type: FP64` in the option `inputs`")
})
}
