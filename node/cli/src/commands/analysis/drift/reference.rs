//! Summarizes a table on this machine as the drift reference of a version. Only the summary is sent to the cluster.
//!
//! A reference holds the distribution of each input, and in `left_out` the reason for each input that it omits. It
//! is stored as a resource, whose size is limited.

use std::collections::BTreeMap;
use std::sync::Arc;

use clap::Args;
use starling_api::client::ClientError;
use starling_api::client::connection::{admin, new_request_id};
use starling_domain::Signature;
use starling_domain::models::InputForms;
use starling_domain::resources::DOCUMENT_BYTES_MAX;
use starling_inference_log::features::DeclaredColumns;
use starling_inference_log::features::inputs::{self, TableInputs};
use starling_monitoring::inference_log::drift::drift_reference::{
    ColumnKind, DriftReference, IS_IGNORED, IS_REDACTED,
};
use starling_monitoring::inference_log::{Capture, names};
use starling_proto::admin::pull_version_response::{Header, Part};
use starling_proto::admin::{GetResourceRequest, ModelSampleRequest, PullVersionRequest, PutResourceRequest};
use starling_resources::Kind;
use starling_resources::document::spec;
use starling_rows::RowsError;
use starling_rows::mapping::{MapOptions, Mapping, plan};
use starling_rows::model::{ColumnSpec, Element};
use starling_rows::quarantine::Quarantine;
use starling_rows::source::{CsvFormatOptions, Selection, Source};
use starling_statistics::drift::ColumnValues;
use starling_worker::drift_comparison::{ROWS_MIN, leave_out_ignored, require_columns};
use starling_worker::drift_report::{self, BINS_MAX};
use starling_worker::scoring::table_request;
use tonic::Code;

use crate::commands::predictions::run::{databases, map_of, pair};
use crate::resource::{self, resources};
use crate::{CliError, output};

/// A wide table gets fewer bins for each column, down to this number, so that its summary fits into a resource.
const BINS_MIN: usize = 4;
/// Space reserved for the note about the columns that do not fit.
const NOTE_BYTES: usize = 1_024;
const UNREAD_REASON: &str = "the model does not need this input; `starling drift --reference` includes it";

/// Options for reading the table, as `starling run` has them.
#[derive(Debug, Default, Args)]
pub(super) struct TableArgs {
    /// Map one or more columns of --reference to a model input
    #[arg(long, value_name = "COLUMN,…=INPUT", value_parser = map_of, requires = "reference")]
    map: Vec<(Vec<String>, String)>,
    /// Columns of --reference that are not features, such as ids and the label, and inputs that are not compared, such as a weekday. A stored reference remembers them
    #[arg(long, value_name = "COLUMN,…", value_delimiter = ',', requires = "baseline")]
    pub(super) ignore: Option<Vec<String>>,
    /// The inputs that an earlier reference ignores. The table need not have them.
    #[arg(skip)]
    ignored_before: Vec<String>,
    /// Whether to leave out the inputs that the model never reads, which often hold names or addresses.
    #[arg(skip)]
    skips_unread: bool,
    /// CSV options for --reference, as for `starling run`
    #[arg(long, value_name = "KEY=VALUE", value_parser = pair, requires = "reference")]
    csv: Vec<(String, String)>,
}

/// Builds the drift reference of a version from `table`. An empty `version` selects the stable one.
pub(super) async fn summarize(
    server: &str,
    model: &str,
    version: &str,
    table: &str,
    args: &TableArgs,
    declared_columns: &DeclaredColumns,
) -> Result<DriftReference, CliError> {
    let Header { ordinal, label, sha256, signature_json, input_forms_json, .. } =
        version_header(server, model, version).await?;
    let signature: Signature = serde_json::from_str(&signature_json).map_err(|error| {
        CliError::No(format!("the signature that the node has sent cannot be read: {error}"))
    })?;
    let forms = serde_json::from_str::<InputForms>(&input_forms_json).ok();
    let declared_columns = &DeclaredColumns {
        has_times_as_text: forms.is_none(),
        times: forms.unwrap_or_default().times,
        ..declared_columns.clone()
    };
    let mut inputs =
        table_request::input_columns(&signature).into_iter().map(allow_missing_values).collect::<Vec<_>>();
    add_categories(server, ModelSampleRequest { model: model.to_owned(), ordinal }, &mut inputs).await?;
    let redaction_rules = redacted_names(server, model, false).await?;

    let redacted = names::matching(&redaction_rules, inputs.iter().map(|input| input.name.as_str()));
    let is_redacted = |input: &ColumnSpec| redacted.contains(input.name.as_str());
    let mut read = read(table, &inputs, is_redacted, args, declared_columns).await?;
    if args.skips_unread {
        let request = ModelSampleRequest { model: model.to_owned(), ordinal };
        let unread = unread_inputs(server, request, &inputs).await?;
        leave_out_ignored(&mut read.features, &unread, &read.sources);
        // Give them another reason. Later references inherit `IS_IGNORED`, but a later version may read these inputs.
        for reason in read.features.left_out.values_mut().filter(|reason| reason.as_str() == IS_IGNORED) {
            UNREAD_REASON.clone_into(reason);
        }
    }

    leave_out_ignored(
        &mut read.features,
        args.ignore.as_ref().unwrap_or(&args.ignored_before),
        &read.sources,
    );

    let mut reference = DriftReference {
        model: model.to_owned(),
        version: label,
        sha256,
        from: display_name(table),
        rows: read.rows,
        columns: BTreeMap::new(),
        left_out: read.features.left_out.clone(),
    };

    reference.left_out.extend(redacted.iter().map(|input| ((*input).to_owned(), IS_REDACTED.to_owned())));
    require_columns(
        &declared_columns.categorical,
        read.features.by_name.keys().chain(read.sources.values()).map(String::as_str),
    )?;

    let rules = PlainTextRules { inputs: &inputs, categorical: &declared_columns.categorical };
    add_columns(&mut reference, &read, &rules);
    note_on_kinds(&reference);
    if reference.columns.is_empty() {
        let reasons = reference.left_out.iter().map(|(name, reason)| format!("; {name}: {reason}"));
        return Err(CliError::No(format!(
            "no input of {model} can be summarized{}",
            reasons.collect::<String>()
        )));
    }

    Ok(reference)
}

/// Refuses a table that cannot be read, or that has too few rows.
pub async fn check_reference(table: &str) -> Result<(), CliError> {
    if table == "-" {
        return Err(CliError::Local("--monitor reads its table twice, so it needs a file".to_owned()));
    }
    starling_rows::database::configure(databases()?);
    let selection =
        Selection { from: vec![table.to_owned()], limit: Some(ROWS_MIN as usize), ..Selection::default() };
    let source = Source::open(&selection, Arc::new(Quarantine::new(None, u64::MAX))).await?;
    let names = Vec::from_iter(source.columns().first().map(|column| column.name().clone()));
    let mut batches = source.read(&[], &names).await?;
    let mut rows = 0;
    while let Some(batch) = batches.next().await {
        rows += batch?.len();
    }
    if rows < ROWS_MIN as usize {
        Err(CliError::Local(format!("--monitor needs a table of at least {ROWS_MIN} rows, and has {rows}")))
    } else {
        Ok(())
    }
}

/// Summarizes a table with the default options and stores it as the reference of the version `label`. Inputs that
/// the model's newest reference ignores are ignored again.
pub async fn set_reference(server: &str, model: &str, label: &str, table: &str) -> Result<(), CliError> {
    let stored = resource::all(&mut resources(server).await?, DriftReference::NAME.to_owned(), false).await?;
    let newest = stored
        .iter()
        .filter_map(|found| Some((found.revision, spec::<DriftReference>(&found.document)?)))
        .filter(|(_, reference)| reference.model == model)
        .max_by_key(|(revision, _)| *revision);
    let ignored_before = newest.map(|(_, reference)| reference.ignored()).unwrap_or_default();
    let args = TableArgs { ignored_before, skips_unread: true, ..TableArgs::default() };
    store(server, &summarize(server, model, label, table, &args, &DeclaredColumns::default()).await?).await
}

pub(super) async fn store(server: &str, reference: &DriftReference) -> Result<(), CliError> {
    let request = PutResourceRequest {
        document: reference.document(),
        request_id: new_request_id(),
        ..PutResourceRequest::default()
    };
    let stored = resources(server).await?.put_resource(request).await?.into_inner();
    let outcome = if stored.changed { "stored" } else { "unchanged" };
    output::note(&format!(
        "drift reference of {} {}: {outcome} ({})",
        reference.model,
        reference.version,
        reference.summary()
    ));
    let mut by_reason = BTreeMap::<&str, Vec<&str>>::new();
    for (name, reason) in &reference.left_out {
        by_reason.entry(reason).or_default().push(name);
    }
    for (reason, names) in by_reason {
        output::note(&format!(
            "note: drift is not measured for {}: {reason}",
            plan::listed(names.into_iter())
        ));
    }
    Ok(())
}

/// Reads only the first message of a download, which has the version's label, digest and signature.
async fn version_header(server: &str, model: &str, version: &str) -> Result<Header, CliError> {
    let request = PullVersionRequest { model: model.to_owned(), version: version.to_owned() };
    let mut parts = admin(server).await?.pull_version(request).await?.into_inner();
    match parts.message().await?.and_then(|message| message.part) {
        Some(Part::Header(header)) => Ok(header),
        _ => Err(ClientError::Lost("the node's response has no header".to_owned()).into()),
    }
}

/// Allows missing values in an input, so that a row with an empty cell still counts for the other columns.
fn allow_missing_values(input: ColumnSpec) -> ColumnSpec {
    ColumnSpec { takes_gaps: true, ..input }
}

/// Names the inputs that the model never reads. If no node reports them, falls back to all optional inputs.
async fn unread_inputs(
    server: &str,
    version: ModelSampleRequest,
    inputs: &[ColumnSpec],
) -> Result<Vec<String>, CliError> {
    let optional: Vec<String> =
        inputs.iter().filter(|input| input.optional).map(|input| input.name.clone()).collect();
    if optional.is_empty() {
        return Ok(optional);
    }
    let response = admin(server).await?.model_categories(version).await;
    Ok(response.map_or(optional, |response| response.into_inner().unread))
}

/// Adds the categories that the model knows to `inputs`. They are needed to tell whether a cell such as `NA` was a
/// category or a missing value when the model was trained.
async fn add_categories(
    server: &str,
    version: ModelSampleRequest,
    inputs: &mut [ColumnSpec],
) -> Result<(), CliError> {
    if inputs.iter().all(|input| input.element != Element::Bytes) {
        return Ok(());
    }
    let warn = |reason: &str| {
        output::note(&format!("warning: cells such as `NA` are read as they are spelled, because {reason}"))
    };
    let response = match admin(server).await?.model_categories(version).await {
        Ok(response) => response.into_inner(),
        Err(status) => {
            warn(&format!("no node reports the model's categories: {}", status.message()));
            return Ok(());
        }
    };
    for known in &response.inputs {
        if let Some(input) = inputs.iter_mut().find(|input| input.name == known.name) {
            input.categories =
                Some(Arc::new(known.categories.iter().map(|category| &category[..]).collect()));
            input.takes_gaps = response.takes_gaps;
        }
    }
    response.left_out.iter().for_each(|name| warn(&format!("'{name}' has too many categories")));
    Ok(())
}

/// Reports the columns that are compared as text, embeddings, images or files. The others are numbers or
/// categories.
fn note_on_kinds(reference: &DriftReference) {
    for (kind, description) in [
        (ColumnKind::Text, "free text (--categorical compares the values themselves)"),
        (ColumnKind::Embedding, "embeddings"),
        (ColumnKind::Image, "images"),
        (ColumnKind::Bytes, "files"),
    ] {
        let mut names = reference
            .columns
            .iter()
            .filter(|(_, it)| it.kind == Some(kind))
            .map(|(name, _)| name.as_str())
            .peekable();
        if names.peek().is_some() {
            output::note(&format!("{}: compared as {description}", plan::listed(names)));
        }
    }
}

/// The names of the fields that the model's inference log drops or hashes.
pub(super) async fn redacted_names(server: &str, model: &str, stale: bool) -> Result<Vec<String>, CliError> {
    let request = GetResourceRequest { kind: Capture::NAME.to_owned(), name: model.to_owned(), stale };
    let document = match resources(server).await?.get_resource(request).await {
        Err(status) if status.code() == Code::NotFound => return Ok(Vec::new()),
        capture => capture?.into_inner().document,
    };
    let document: serde_json::Value = serde_json::from_str(&document).unwrap_or_default();
    let names = ["drop", "hash"].into_iter().filter_map(|field| document["spec"][field].as_array()).flatten();
    Ok(names.filter_map(|name| name.as_str().map(str::to_owned)).collect())
}

/// Reads the inputs that are not redacted. The table need not have columns for the others.
async fn read(
    table: &str,
    inputs: &[ColumnSpec],
    is_redacted: impl Fn(&ColumnSpec) -> bool,
    args: &TableArgs,
    declared_columns: &DeclaredColumns,
) -> Result<TableInputs, CliError> {
    starling_rows::database::configure(databases()?);
    let options = MapOptions { maps: args.map.clone(), keep: args.ignore.clone() };
    let specified = args.csv.iter().map(|(key, value)| (key.as_str(), value.as_str()));
    let csv =
        CsvFormatOptions::new(specified).map_err(|reason| CliError::Local(format!("--csv {reason}")))?;
    let from = vec![table.to_owned()];
    let texts = plan::texts(inputs, &options);
    let quarantine = Arc::new(Quarantine::new(None, u64::MAX));
    let selection = Selection { from, texts, csv, ..Selection::default() };
    let source = Source::open(&selection, Arc::clone(&quarantine)).await?;
    source.notes().iter().for_each(|note| output::note(note));
    let logged_inputs: Vec<ColumnSpec> = inputs.iter().filter(|input| !is_redacted(input)).cloned().collect();
    let planned = |inputs: &[ColumnSpec]| plan::plan(&source.columns(), inputs, &options);

    // Map all inputs and then remove the redacted ones. If that fails, the table may lack them, so retry without.
    let mapping = match planned(inputs) {
        Ok(Mapping { feeds, kept, .. }) => {
            let feeds = feeds.into_iter().zip(inputs).filter(|(_, input)| !is_redacted(input));
            Mapping { feeds: feeds.map(|(feed, _)| feed).collect(), kept, keeps_all: false }
        }
        Err(_) => planned(&logged_inputs).map_err(|error| match error {
            // The messages of the mapping name the flag of `starling run`.
            RowsError::Refused(_) | RowsError::Unusable(_) | RowsError::NoColumn { .. } => {
                CliError::Local(format!("{table}: {}", error.to_string().replace("--keep", "--ignore")))
            }
            other => other.into(),
        })?,
    };

    if logged_inputs.is_empty() {
        return Err(CliError::No("the inference log drops or hashes all inputs of the model".to_owned()));
    }

    output::note(&format!("{table}: reading {}", mapping.describe(&logged_inputs)));
    let read = inputs::read(source, &logged_inputs, &mapping, declared_columns, &quarantine).await?;

    if let Some(first) = quarantine.first() {
        let skipped = quarantine.count();
        output::note(&format!(
            "warning: {skipped} rows do not fit the model and are skipped. The first: {first}"
        ));
    }

    if read.rows < ROWS_MIN {
        return Err(CliError::No(format!(
            "{table} has {} usable rows, and at least {ROWS_MIN} are needed",
            read.rows
        )));
    }

    Ok(read)
}

/// The last part of a path or address. The rest may hold credentials, or details of this machine.
fn display_name(table: &str) -> String {
    let path = table.split('?').next().unwrap_or_default().trim_end_matches('/');
    path.rsplit(['/', '@']).next().unwrap_or_default().chars().take(200).collect()
}

/// Decides which category values a reference stores in plain text rather than as hashes (digests).
struct PlainTextRules<'a> {
    /// The model's inputs, including the categories that it knows.
    inputs: &'a [ColumnSpec],
    /// The columns named by `--categorical`, whose values are always stored in plain text.
    categorical: &'a [String],
}

/// Adds a summary of each column, reducing the number of bins until the reference fits into a resource.
fn add_columns(reference: &mut DriftReference, table: &TableInputs, rules: &PlainTextRules<'_>) {
    let PlainTextRules { inputs, categorical } = *rules;
    let mut bins = BINS_MAX;
    loop {
        reference.columns.clear();
        for (name, feature) in &table.features.by_name {
            let source = table.sources.get(name).cloned();
            let is_categorical =
                categorical.iter().any(|named| named == name || Some(named) == source.as_ref());
            let mut column = drift_report::summarize(feature, bins, is_categorical);
            column.source = source.unwrap_or_default();

            if !is_categorical && matches!(feature.values, ColumnValues::Categories(_)) {
                let known = inputs
                    .iter()
                    .find(|input| input.name == *name)
                    .and_then(|input| input.categories.as_ref());
                let is_known = |value: &str| known.is_some_and(|known| !known.is_unknown(value.as_bytes()));
                column.hide_names(is_known, Some(&reference.sha256));
            }

            match column.problem() {
                None => {
                    reference.columns.insert(name.clone(), column);
                }
                Some(problem) => {
                    reference.left_out.insert(name.clone(), format!("it {problem}"));
                }
            }
        }

        let bytes = reference.document().len();
        if bytes <= DOCUMENT_BYTES_MAX {
            return;
        }
        if bins == BINS_MIN {
            break;
        }

        // Shrink in proportion to the size, and by at least one bin.
        bins = (bins * DOCUMENT_BYTES_MAX / bytes).clamp(BINS_MIN, bins - 1);
    }

    drop_columns_to_fit(reference);
}

/// Drops the last columns by name from a reference that is too large, and adds one note about all of them.
fn drop_columns_to_fit(reference: &mut DriftReference) {
    let mut excess = reference.document().len() + NOTE_BYTES - DOCUMENT_BYTES_MAX;
    let mut first = String::new();
    let mut removed = 0;
    while excess > 0
        && let Some((name, column)) = reference.columns.pop_last()
    {
        excess = excess.saturating_sub(name.len() + serde_json::json!(column).to_string().len());
        first = name;
        removed += 1;
    }
    let reason =
        format!("this column and the {} after it by name exceed the summary's size limit", removed - 1);
    reference.left_out.insert(first, reason);
}
