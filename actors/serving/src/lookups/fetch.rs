//! Fetches the rows of one lookup for one request, within the memory that the request may take. A lookup reads model
//! inputs from a feature store.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;
use starling_domain::models::DataType;
use starling_engine::InferError;
use starling_tensors::stored_values::InputBuilder;

use super::links::Link;
use super::upstream::Outcome;
use super::{EntityId, FeatureStore, StoreQuery, StoredRow};
use crate::request_schema::bindings::{BoundInput, BoundLookup};
use crate::scheduling::admission::AdmissionPermit;
use crate::scheduling::local::core;

/// Maximum number of bytes that lookups add to one request.
pub(super) const ADDED_BYTES_MAX: usize = 64 << 20;
/// If the size of the values is unknown or large, the first round trip fetches this many rows to measure it.
const FIRST_ROWS: usize = 256;
/// Each further round trip fetches about this much.
const PART_BYTES: usize = 4 << 20;
/// As text, a number takes at most about this many times the bytes that it has in a tensor.
const TEXT_BYTES_PER_BYTE: usize = 16;

/// An input that some version needs, and that the request lacks in at least one row.
pub(super) struct MissingInput<'a> {
    pub binding: &'a BoundInput,
    /// Index of its field in the stored rows.
    pub index: usize,
    pub data_type: DataType,
    pub shape: &'a [i64],
    /// The caller's own values, if it sent this input with gaps for the store to fill.
    pub sent: Option<super::overrides::SentRows>,
}

impl MissingInput<'_> {
    fn row_bytes(&self) -> Option<usize> {
        InputBuilder::new(self.data_type, self.shape).row_bytes()
    }
}

/// The work for one lookup.
pub(super) struct Task<'a> {
    pub lookup: &'a BoundLookup,
    pub store: Option<Arc<dyn FeatureStore>>,
    pub wanted: Vec<MissingInput<'a>>,
    /// One for each row. Those for an upstream model are empty.
    pub ids: Vec<EntityId>,
    /// For each part of an id, whether it is JSON rather than a string.
    pub are_json: Vec<bool>,
}

/// The result of one task.
pub(crate) struct Fetched {
    pub rows: Vec<StoredRow>,
    /// For an upstream model, the outcome of its call, or one for each message of a stream. Empty for a store.
    pub outcomes: Vec<Outcome>,
}

impl Fetched {
    pub(crate) fn failed(rows: usize, link: Option<Link>, error: InferError) -> Self {
        Self { rows: vec![StoredRow::UNANSWERED; rows], outcomes: vec![Outcome { link, error: Some(error) }] }
    }

    pub(super) fn outcome(&self, row: usize) -> Option<&Outcome> {
        self.outcomes.get(row).or_else(|| self.outcomes.first())
    }
}

/// State that the lookups of one request share.
pub(super) struct FetchContext<'a> {
    pub deadline: Option<Instant>,
    /// The request comes from a stream job, such as a Kafka consumer, so no caller waits for it.
    pub is_from_stream_job: bool,
    /// Whether no other request held memory when the lookups began.
    pub is_alone: bool,
    /// Accounts for the request's memory, and grows with the fetched values.
    pub permit: Mutex<&'a mut AdmissionPermit>,
}

pub(super) fn too_large(lookup: &BoundLookup) -> InferError {
    InferError::InvalidArgument(format!(
        "lookup '{}': the values for this request exceed {ADDED_BYTES_MAX} bytes; send fewer rows",
        lookup.name
    ))
}

impl Task<'_> {
    /// The size of the inputs, as far as their types and shapes decide it.
    pub(super) fn known_bytes(&self) -> usize {
        let bytes_per_row =
            self.wanted.iter().filter_map(MissingInput::row_bytes).fold(0, usize::saturating_add);
        bytes_per_row.saturating_mul(self.ids.len())
    }

    /// Adds the values of an upstream model to the request's memory.
    pub(super) fn reserve(&self, rows: &[StoredRow], context: &FetchContext<'_>) -> Result<(), InferError> {
        let (text_bytes, _) = self.sizes(rows);
        context.permit.lock().grow(text_bytes as u64)
    }

    /// Fetches each distinct id from the store once.
    pub(super) async fn fetch(&self, context: &FetchContext<'_>) -> Result<Vec<StoredRow>, InferError> {
        if self.ids.len() <= 1 {
            return self.fetch_distinct(&self.ids, context).await;
        }

        let mut indexes: HashMap<&EntityId, usize> = HashMap::new();
        let position_of = |id| {
            let next = indexes.len();
            *indexes.entry(id).or_insert(next)
        };

        // For each row, the index of its id among the distinct ids. For example, `a, b, a` gives `0, 1, 0`.
        let distinct_indexes: Vec<usize> = self.ids.iter().map(position_of).collect();
        let are_all_distinct = indexes.len() == distinct_indexes.len();
        if are_all_distinct {
            return self.fetch_distinct(&self.ids, context).await;
        }

        let mut distinct = vec![EntityId::new(); indexes.len()];
        indexes.into_iter().for_each(|(id, index)| distinct[index].clone_from(id));
        let distinct_rows = self.fetch_distinct(&distinct, context).await?;

        // The row of a repeated id is cloned, and the clones count toward the request's memory too.
        let sizes = Vec::from_iter(distinct_rows.iter().map(|row| self.sizes(std::slice::from_ref(row))));
        let mut text_bytes = 0;
        let mut min_tensor_bytes = 0;
        for index in &distinct_indexes {
            let (row_text_bytes, row_tensor_bytes) = sizes[*index];
            text_bytes += row_text_bytes;
            min_tensor_bytes += row_tensor_bytes;
        }

        if min_tensor_bytes > ADDED_BYTES_MAX {
            return Err(too_large(self.lookup));
        }

        let fetched_bytes: usize = sizes.iter().map(|(text_bytes, _)| text_bytes).sum();
        context.permit.lock().grow((text_bytes - fetched_bytes) as u64)?;
        Ok(distinct_indexes.into_iter().map(|index| distinct_rows[index].clone()).collect())
    }

    async fn fetch_distinct(
        &self,
        distinct_ids: &[EntityId],
        context: &FetchContext<'_>,
    ) -> Result<Vec<StoredRow>, InferError> {
        let Some(store) = &self.store else {
            return Ok(vec![
                StoredRow::Failed("this node has no client for it yet".into());
                distinct_ids.len()
            ]);
        };

        let is_small = || {
            self.wanted.iter().all(|wanted| wanted.row_bytes().is_some()) && self.known_bytes() <= PART_BYTES
        };
        let mut part_rows =
            if distinct_ids.len() <= FIRST_ROWS || is_small() { distinct_ids.len() } else { FIRST_ROWS };
        let mut rows = Vec::with_capacity(distinct_ids.len());
        let mut text_bytes = 0;
        let mut min_tensor_bytes = 0;
        while rows.len() < distinct_ids.len() {
            let ids = &distinct_ids[rows.len()..distinct_ids.len().min(rows.len() + part_rows)];
            let deadline = context.deadline;
            let is_from_stream_job = context.is_from_stream_job;
            let core = core::current();
            let query = StoreQuery {
                ids,
                are_json: &self.are_json,
                fields: &self.lookup.fields,
                is_from_stream_job,
                deadline,
                core,
            };
            let part = store.fetch(query).await;

            let (part_text_bytes, part_tensor_bytes) = self.sizes(&part);
            context.permit.lock().grow(part_text_bytes as u64)?;
            text_bytes += part_text_bytes;
            min_tensor_bytes += part_tensor_bytes;
            if min_tensor_bytes > ADDED_BYTES_MAX {
                return Err(too_large(self.lookup));
            }

            // In an outage, each further part would wait for its deadline too.
            let is_outage = part.iter().all(|row| matches!(row, StoredRow::Failed(_)));
            rows.extend(part);

            if is_outage {
                let failure =
                    rows.last().cloned().unwrap_or_else(|| StoredRow::Failed("its response is empty".into()));
                rows.resize(distinct_ids.len(), failure);
            }

            // The first rows may be unusually small, so parts grow step by step.
            let rows_that_fit = PART_BYTES * rows.len() / text_bytes.max(1);
            part_rows = rows_that_fit.clamp(1, part_rows * 4);
        }

        Ok(rows)
    }

    /// The bytes of the wanted values as they are stored, and the least that they will take in tensors.
    fn sizes(&self, rows: &[StoredRow]) -> (usize, usize) {
        let mut text_bytes = 0;
        let mut min_tensor_bytes = 0;
        for wanted in &self.wanted {
            let bytes = |row: &StoredRow| match row {
                StoredRow::Found(values) => Some(values.get(wanted.index)?.as_ref()?.text.len()),
                StoredRow::Missing(_) | StoredRow::Failed(_) => None,
            };
            let bytes: usize = rows.iter().filter_map(bytes).sum();
            text_bytes += bytes;
            min_tensor_bytes +=
                if wanted.data_type == DataType::Bytes { bytes } else { bytes / TEXT_BYTES_PER_BYTE };
        }
        (text_bytes, min_tensor_bytes)
    }
}
