//! Writes the predictions of a batch job as journal files, in the job's worker process. Each row is a prediction with
//! its own id, so that it can be sampled, labelled and erased alone. The journal buffers logged predictions on disk
//! until they are written to the tables of the inference log.
//!
//! `Capture` is the resource that sets which of a model's predictions are logged, and which fields are dropped or
//! hashed. A `Decision` is a prediction id.

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, Write};
use std::path::PathBuf;
use std::time::SystemTime;

use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message;
use serde::{Deserialize, Serialize};
use starling_disk::check_space;
use starling_domain::decision::Decision;
use starling_domain::models::Signature;
use starling_engine::message_tensors::MessageTensor;
use starling_proto::inference::{InferParameter, ModelInferRequest};
use starling_proto::record::entry::Entry as OneOf;
use starling_proto::record::{Entry, Prediction, Tensor};
use starling_raft::frames::{self, RECORD_BYTES_MAX};
use starling_serving::inference_log::CaptureRules;
use starling_tensors::bytes_elements;

use super::Capture;
use super::entry::{Redactor, unix_micros};
use super::hashing::{HashKeys, Hasher};
use super::input_gaps::MissingValues;
use super::resolved_rules::ResolvedRules;

/// A file is finished at this size. The process that writes the tables holds a whole file in memory.
const FILE_BYTES: usize = 32 << 20;

/// Tells a worker process where and how to log the rows of a partition.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct BatchLogSettings {
    /// An empty folder for the files.
    pub folder: PathBuf,
    pub model: String,
    pub version: String,
    pub job: String,
    pub run: String,
    /// The time that the run is for, if a later run for it supersedes these rows.
    pub scheduled_for: Option<String>,
    /// The run's period, such as a date. Set if a later run for any time in that period also supersedes these rows.
    pub period: Option<String>,
    /// The time of the rows, unless they are scored before it. `None` logs when they were scored.
    pub event_time: Option<SystemTime>,
    /// The node that scores.
    pub node: u64,
    /// The prediction id of the partition's first row. The ids of later rows count up from it.
    pub first_decision: String,
    /// The `spec` of the model's `Capture`.
    pub capture: serde_json::Value,
    /// The model's pass-through fields.
    pub pass_through: Vec<String>,
    pub hash_keys: HashKeys,
}

/// Tensors by name, each with the rows on its first axis.
pub type NamedTensors<'a> = Vec<(&'a str, MessageTensor<'a>)>;

/// The rows of one call of the model.
pub struct BatchRows<'a> {
    /// Position of each row in its partition.
    pub positions: Vec<u64>,
    pub inputs: &'a ModelInferRequest,
    pub outputs: NamedTensors<'a>,
    /// Columns that are logged together with the inputs.
    pub kept: NamedTensors<'a>,
    /// For each column in `kept`, whether each row has a value.
    pub is_present: HashMap<&'a str, &'a [bool]>,
}

pub struct BatchLog {
    folder: PathBuf,
    rules: CaptureRules,
    hasher: Hasher,
    /// The result of applying `rules` to the version's signature: how each input and output is logged.
    resolved: ResolvedRules,
    first_decision: Decision,
    event_time: Option<SystemTime>,
    /// The fields that all rows share.
    common: Prediction,
    /// The encoded entries that wait to be written, and the number of files written so far.
    buffer: Mutex<(Vec<u8>, u32)>,
}

impl BatchLog {
    /// `parameters` are those that the job gives the model. The caller leaves `hidden_inputs` out of the rows.
    pub fn new(
        settings: BatchLogSettings,
        signature: &Signature,
        parameters: HashMap<String, InferParameter>,
        hidden_inputs: &[String],
    ) -> io::Result<Self> {
        let BatchLogSettings { folder, model, version, job, run, scheduled_for, period, node, .. } = settings;
        let rules = serde_json::from_value::<Capture>(settings.capture)?.rules();
        let resolved = ResolvedRules::new(&rules, signature, signature.matrix.as_slice());
        let hasher = Hasher::new(&settings.hash_keys);
        let first_decision = settings.first_decision.parse().map_err(io::Error::other)?;
        let event_time = settings.event_time;
        let logged_time = event_time.and_then(|time| jiff::Timestamp::try_from(time).ok());
        let principal = format!("job:{job}");

        let redactor = Redactor { rules: &resolved, hasher: &hasher };
        let parameters = [("job", job), ("run", run)]
            .into_iter()
            .chain(scheduled_for.map(|time| ("scheduled_for", time)))
            .chain(period.map(|period| ("scheduled_period", period)))
            .chain(logged_time.map(|time| ("event_time", time.to_string())))
            .map(|(name, text)| (name.to_owned(), InferParameter::text(text)))
            .chain(parameters)
            .filter_map(|(name, value)| redactor.parameter(&name, &value))
            .chain(resolved.dropped_parameter_with(hidden_inputs));

        let common = Prediction {
            model,
            version,
            propensity: 1.0,
            node,
            answered_by: node,
            principal,
            outcome: "OK".to_owned(),
            rows: 1,
            parameters: parameters.collect(),
            ..Prediction::default()
        };

        Ok(Self {
            folder,
            rules,
            hasher,
            resolved,
            first_decision,
            event_time,
            common,
            buffer: Mutex::default(),
        })
    }

    /// Logs the rows that the `Capture`'s sampling selects. Several threads may call this at the same time.
    pub fn add(&self, mut rows: BatchRows<'_>) -> io::Result<()> {
        let count = rows.positions.len();
        let now = SystemTime::now();
        let arrived_unix_us = unix_micros(self.event_time.map_or(now, |time| time.min(now)));
        let redactor = Redactor { rules: &self.resolved, hasher: &self.hasher };

        // Redact the tensors of all rows at once. The positions of missing values are noted before, and attached to the
        // redacted tensors afterwards. The model has accepted these tensors, so they are logged even if their types
        // differ from the declared ones.
        let is_accepted = true;
        let declared_type = |name: &str| Some(self.resolved.inputs.get(name)?.data_type);
        let (missing_values, inputs) = MissingValues::new(rows.inputs, declared_type);
        let mut inputs = redactor.all(inputs, &self.resolved.inputs, is_accepted);
        missing_values.mark(&mut inputs);
        let missing_values = MissingValues::take_from(&mut rows.outputs);
        let mut outputs = redactor.all(rows.outputs, &self.resolved.outputs, is_accepted);
        missing_values.mark(&mut outputs);
        let [inputs, outputs, kept] = [inputs, outputs, self.redact_kept(rows.kept)]
            .map(|tensors| Vec::from_iter(tensors.into_iter().map(|it| SplitTensor::new(it, count))));

        // Encode one journal entry for each sampled row.
        let mut content = Vec::new();
        for (row, position) in rows.positions.iter().enumerate() {
            let sequence = self.first_decision.sequence.wrapping_add(*position);
            let decision = Decision { sequence, ..self.first_decision };
            if !self.rules.is_sampled(&decision) {
                continue;
            }

            let row_tensors =
                |tensors: &[SplitTensor]| Vec::from_iter(tensors.iter().filter_map(|it| it.row(row)));
            let mut prediction = Prediction {
                decision: decision.to_string(),
                arrived_unix_us,
                inputs: row_tensors(&inputs),
                outputs: row_tensors(&outputs),
                kept: row_tensors(&kept),
                ..self.common.clone()
            };

            let has_value =
                |name: &str| rows.is_present.get(name).and_then(|rows| rows.get(row)) == Some(&true);
            prediction.kept.retain(|tensor| has_value(&tensor.name));
            let record = Entry { entry: Some(OneOf::Prediction(prediction)) }.encode_to_vec();
            if record.len() > RECORD_BYTES_MAX {
                let limit = RECORD_BYTES_MAX >> 20;
                return Err(io::Error::other(format!(
                    "a row has more than {limit} MiB; `drop` its largest input"
                )));
            }

            frames::push(&mut content, &record);
        }

        self.append(&content, FILE_BYTES)
    }

    /// Writes the rows that are still buffered, if any, to a last file.
    pub fn finish(&self) -> io::Result<()> {
        let file_bytes_min = 1;
        self.append(&[], file_bytes_min)
    }

    /// Adds `content` to the buffer, and writes the buffer to a new file if it then has at least `file_bytes` bytes.
    fn append(&self, content: &[u8], file_bytes: usize) -> io::Result<()> {
        let (buffer, files) = &mut *self.buffer.lock();
        buffer.extend_from_slice(content);
        if buffer.len() < file_bytes {
            return Ok(());
        }
        check_space(&self.folder, buffer.len() as u64)?
            .map_err(|full| io::Error::new(io::ErrorKind::StorageFull, full))?;
        *files += 1;
        let mut file = File::create_new(self.folder.join(format!("{files:06}")))?;
        file.write_all(buffer)?;
        buffer.clear();
        file.sync_data()
    }

    /// Applies the `drop` and `hash` rules of the `Capture` to the columns that are logged together with the inputs.
    fn redact_kept(&self, tensors: NamedTensors<'_>) -> Vec<Tensor> {
        let redactor = Redactor { rules: &self.resolved, hasher: &self.hasher };
        let logged = tensors.into_iter().filter_map(|(name, tensor)| {
            let scalar_shape = [1];
            let format = self.resolved.other_field_format(name, tensor.data_type()?, &scalar_shape);
            redactor.tensor(name, tensor, format)
        });
        logged.collect()
    }
}

/// A tensor whose contents are split into rows.
struct SplitTensor {
    /// Name, type and shape of a single row.
    row_spec: Tensor,
    rows: Vec<Bytes>,
    /// Positions of the missing values among the elements of all rows.
    missing: Vec<u64>,
}

impl SplitTensor {
    fn new(mut row_spec: Tensor, rows: usize) -> Self {
        let raw = std::mem::take(&mut row_spec.raw);
        let missing = std::mem::take(&mut row_spec.missing);
        // A tensor for a single row is left as it is, because its first axis need not be the row axis.
        match row_spec.shape.first_mut() {
            Some(first) if rows > 1 => *first = 1,
            _ => return Self { row_spec, rows: vec![raw], missing },
        }
        let lengths: Vec<usize> = if row_spec.datatype == "BYTES" {
            // Each string has a `u32` length prefix.
            let element_sizes: Vec<usize> =
                bytes_elements::split(&raw).map(|text| size_of::<u32>() + text.len()).collect();
            let elements_per_row = (element_sizes.len() / rows).max(1);
            element_sizes.chunks(elements_per_row).map(|row| row.iter().sum()).collect()
        } else {
            vec![raw.len() / rows; rows]
        };
        let mut rest = raw;
        Self { row_spec, rows: lengths.into_iter().map(|length| rest.split_to(length)).collect(), missing }
    }

    fn row(&self, row: usize) -> Option<Tensor> {
        let width: u64 = self.row_spec.shape.iter().product();
        let first = row as u64 * width;
        // Select the missing positions that fall into this row, and make them relative to its first element.
        let from_first = &self.missing[self.missing.partition_point(|position| *position < first)..];
        let missing =
            from_first.iter().map(|position| position - first).take_while(|it| *it < width).collect();
        Some(Tensor { raw: self.rows.get(row)?.clone(), missing, ..self.row_spec.clone() })
    }
}
