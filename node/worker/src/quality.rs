//! The part of `starling record-work` that measures a model's quality. To compare two versions, it may load them and
//! run logged rows through them again, which is called a *replay*.

use std::fs::File;
use std::io::{BufWriter, Write};
use std::sync::Arc;

use starling_domain::Signature;
use starling_engine::EngineOptions;
use starling_engine::outputs::score::{is_label, is_probability, score_rank};
use starling_engine::process::preload;
use starling_inference_log::quality::logged::ground_truth::LabelSources;
use starling_inference_log::quality::logged::{
    ModelLoader, OutputNames, Pair, QualityMeasurement, SplitAssignment,
};
use starling_inference_log::tables::query::LoggedTables;
use starling_inference_log::tables::replay::ReplayedModel;
use starling_inference_log::tables::scan::LogFiles;
use starling_monitoring::inference_log::names::is_match;
use starling_monitoring::inference_log::quality::{
    ComparisonRequest, LabelAccess, QualityWork, not_replayed_reason,
};
use starling_monitoring::inference_log::{HashKeys, Hasher};
use starling_rows::{RowsError, database};

use crate::scoring::local_scorer::{LocalScorer, ModelFile};
use crate::scoring::pipeline;

/// Writes the report to the task's file.
pub(super) async fn measure(task: QualityWork) -> Result<(), RowsError> {
    let QualityWork { request, predictions, shadows, hash_keys, hashed, dropped, out } = task;
    let redacted = [&hashed[..], &dropped].concat();
    let log = LogFiles::open(&predictions).await?;

    let pair = match request.comparison {
        None => None,
        Some(comparison) => Some(Pair {
            versions: [comparison.baseline.version.clone(), comparison.candidate.version.clone()],
            ordinals: [comparison.baseline.ordinal, comparison.candidate.ordinal],
            has_side_effects: [comparison.baseline.has_side_effects, comparison.candidate.has_side_effects],
            shadows: LogFiles::open(&shadows).await?,
            replay_rows_max: comparison.replay_rows_max,
            loader: ReplayLoader { comparison, hashed, dropped },
        }),
    };

    if request.query.labels.is_some() {
        // Access is limited to the allowed locations only now, after the files of the inference log were opened.
        crate::allow_locations(&request.places);
        database::configure(request.databases);
    }

    let hasher = Hasher::new(&hash_keys);
    let measurement = QualityMeasurement {
        query: &request.query,
        recording: &LoggedTables { model: request.model, tables: predictions },
        log,
        hash: Box::new(move |value| hasher.all_hashes(value)),
        is_redacted: &|name| is_match(&redacted, name),
        names: OutputNames { is_label, is_probability, score_rank },
        // A prediction id encodes the request's bucket in a traffic split, and the version that a rollout assigned.
        assignment_of: |id| {
            let decision = id.parse::<starling_domain::decision::Decision>().ok()?;
            let bucket = decision.arm.or(decision.enrolment)?.get();
            Some(SplitAssignment { bucket, ordinal: decision.drawn.map(|drawn| drawn.version.get()) })
        },
    };
    let report = Box::pin(measurement.report(pair.as_ref())).await?;

    let mut file = BufWriter::new(File::create(out)?);
    serde_json::to_writer(&mut file, &report).map_err(std::io::Error::from)?;
    Ok(file.flush()?)
}

/// The sources of the SQL table `ground_truth`.
pub(super) fn label_sources(access: LabelAccess, hash_keys: &HashKeys) -> LabelSources {
    let LabelAccess { queries, refusals, locations, databases } = access;
    let hasher = Hasher::new(hash_keys);
    let confine = Box::new(move || {
        crate::allow_locations(&locations);
        database::configure(databases.clone());
    });
    LabelSources { queries, refusals, hash: Box::new(move |value| hasher.all_hashes(value)), confine }
}

/// Returns the name of the matrix input (one tensor with a column per feature) and the names of its columns. If the
/// other version takes the matrix as one tensor, its names are preferred, because its logged rows use them.
fn named_matrix(own: &Signature, other: Option<&Signature>) -> Result<Option<(String, Vec<String>)>, String> {
    let takes_matrix = |signature: &&Signature| {
        let matrix = signature.matrix.as_ref().map(|matrix| &matrix.input.name);
        signature.inputs.iter().any(|input| Some(&input.name) == matrix)
    };
    let other_with_matrix = other.filter(takes_matrix);
    if let Some(other) = other_with_matrix
        && takes_matrix(&own)
        && let Some(matrix) = other.reordered_matrix(own)
    {
        return Err(format!("the columns of its input '{matrix}' are not those of the other version"));
    }
    let matrix = other_with_matrix
        .into_iter()
        .chain([own])
        .chain(other)
        .find_map(|signature| signature.matrix.as_ref());
    Ok(matrix.map(|matrix| (matrix.input.name.clone(), matrix.columns.clone())))
}

/// Loads the baseline (index 0) or the candidate (index 1), to run logged rows through it again.
pub(super) struct ReplayLoader {
    pub comparison: ComparisonRequest,
    /// The fields that the inference log stores as hashes.
    pub hashed: Vec<String>,
    /// The fields that the inference log omits.
    pub dropped: Vec<String>,
}

impl ModelLoader for ReplayLoader {
    async fn load(&self, index: usize) -> Result<ReplayedModel, String> {
        let ComparisonRequest { baseline, candidate, preload_libraries, custom_op_libraries, .. } =
            &self.comparison;
        let version = [baseline, candidate][index];
        let other_version = if index == 0 { candidate } else { baseline };
        let (path, signature) = version.model.as_ref().map_err(String::clone)?;

        // The list of dropped fields is left empty, because rows logged before an input was dropped still have it.
        if let Some(reason) = not_replayed_reason(signature, &self.hashed, &[]) {
            return Err(reason);
        }

        let other = other_version.model.as_ref().ok().map(|(_, signature)| signature);
        let named_matrix = named_matrix(signature, other)?;

        for library in preload_libraries {
            preload::load_globally(library).map_err(|error| error.to_string())?;
        }

        let options = EngineOptions {
            custom_op_libraries: custom_op_libraries.clone(),
            python: version.python.clone(),
            registered: Some(Arc::new(signature.clone())),
            ..EngineOptions::default()
        };

        let file = ModelFile { remote: version.remote.clone(), ..ModelFile::at(path) };
        let model = Box::pin(LocalScorer::open(file, options, pipeline::threads())).await;
        let model = model.map_err(|error| error.to_string())?;
        model.require_logged_parameters(&[&self.hashed[..], &self.dropped[..]].concat())?;

        // Each input is paired with the time since which requests have it. Required inputs were always sent.
        let required = other.iter().flat_map(|other| &other.inputs).filter(|input| !input.optional);
        let required = required.map(|input| (input.name.clone(), i64::MIN));
        let sent_inputs = Vec::from_iter(required.chain(self.comparison.new_inputs.iter().cloned()));
        let model = Arc::new(model).for_replay();
        let named_matrices = Vec::from_iter(named_matrix);
        Ok(ReplayedModel {
            versions: vec![Arc::clone(&model)],
            model,
            named_matrices,
            sent_inputs,
            dropped: self.dropped.clone(),
        })
    }
}
