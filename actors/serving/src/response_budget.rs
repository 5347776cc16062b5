//! Limits the memory of the responses that are being computed and encoded. A small request can have a response of
//! gigabytes. A large response waits for its share of the budget, and one that can never fit is refused.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use prometheus::IntCounter;
use starling_domain::Signature;
use starling_domain::models::TensorSpec;
use starling_engine::InferError;
use starling_engine::error::Overload;
use starling_proto::inference::{ModelInferRequest, ModelInferResponse};
use starling_strings::with_commas;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::scheduling::admission::{RETRY_AFTER, content_bytes};

const MEBIBYTE: u64 = 1 << 20;
const BUDGET_BYTES_MIN: u64 = 128 * MEBIBYTE;
/// Smaller responses do not count.
const COUNTED_BYTES_MIN: u64 = MEBIBYTE;
/// The measured peak for an element: its tensor, its text, and the spare capacity of the text's buffer.
const JSON_ELEMENT_BYTES: u64 = 48;
/// A tensor exists as the outputs of the runs, joined, and encoded.
const BINARY_COPIES: u64 = 3;
/// The semaphore counts in this unit, because one call acquires at most `u32::MAX` permits.
const PERMIT_BYTES: u64 = 1 << 10;

#[derive(Debug, Clone, Copy, Default)]
pub(crate) enum Encoding {
    #[default]
    Binary,
    Json,
}

/// The memory that a response takes until it is encoded.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct ResponseSize {
    /// The request can be divided only if this is above 1.
    rows: u64,
    binary_bytes: u64,
    json_bytes: u64,
}

impl ResponseSize {
    /// Estimates the size before the run. `None` if it is too small to count. Strings and axes of unknown length count
    /// at their minimum.
    pub fn estimate(request: &ModelInferRequest, signature: &Signature) -> Option<Self> {
        let lengths = request.inputs.iter().filter_map(|input| input.shape.first());
        let rows = if signature.batchable { lengths.max().map_or(1, |rows| length(*rows)) } else { 1 };
        let add_output = |size: Self, output: &TensorSpec| {
            let axes = output.shape.iter().skip(usize::from(signature.batchable));
            let elements = axes.fold(rows, |count, axis| count.saturating_mul(length(*axis)));
            let element_bytes = output.data_type.element_bytes().unwrap_or(size_of::<u32>());
            size.with_tensor(elements, elements.saturating_mul(element_bytes as u64))
        };
        let empty = Self { rows, ..Self::default() };
        let size = signature.outputs.iter().fold(empty, add_output);

        // A shape that claims more rows than the request has bytes is invalid, which the version reports.
        if size.json_bytes < COUNTED_BYTES_MIN || rows > content_bytes(request).max(1) {
            return None;
        }
        if request.outputs.is_empty() {
            return Some(size);
        }

        let names: HashSet<&str> = request.outputs.iter().map(|output| output.name.as_str()).collect();
        let outputs = signature.outputs.iter().filter(|output| names.contains(output.name.as_str()));
        Some(outputs.fold(empty, add_output))
    }

    /// Adds the real size of a response, or of one of its parts. Axis 0 of its outputs must be the rows.
    pub fn with_response(self, response: &ModelInferResponse) -> Self {
        let rows = response.outputs.first().and_then(|output| output.shape.first());
        let mut size = Self { rows: self.rows + rows.map_or(0, |rows| length(*rows)), ..self };
        for (output, raw) in response.outputs.iter().zip(&response.raw_output_contents) {
            let elements = output.shape.iter().fold(1_u64, |count, axis| count.saturating_mul(length(*axis)));
            // An axis of length 0 has counted as 1.
            size = size.with_tensor(elements.min(raw.len() as u64), raw.len() as u64);
        }
        size
    }

    fn with_tensor(self, elements: u64, raw_bytes: u64) -> Self {
        let binary_bytes = raw_bytes.saturating_mul(BINARY_COPIES);
        let json_bytes = elements.saturating_mul(JSON_ELEMENT_BYTES).max(binary_bytes);
        Self {
            rows: self.rows,
            binary_bytes: self.binary_bytes.saturating_add(binary_bytes),
            json_bytes: self.json_bytes.saturating_add(json_bytes),
        }
    }

    fn bytes(self, encoding: Encoding) -> u64 {
        match encoding {
            Encoding::Binary => self.binary_bytes,
            Encoding::Json => self.json_bytes,
        }
    }

    /// Refuses a response above the whole budget, unless its request cannot be divided.
    pub fn check(self, encoding: Encoding, budget_bytes: u64) -> Result<(), InferError> {
        let bytes = self.bytes(encoding);
        if bytes <= budget_bytes || self.rows <= 1 {
            return Ok(());
        }
        Err(too_large(self.rows, bytes, self.fitting_rows(encoding, budget_bytes)))
    }

    /// Like [`Self::check`], where the caller's encoding is unknown. It refuses only what fits in no encoding, and advises
    /// rows that fit in each. This size may be that of the first few of the `request_rows`.
    pub fn check_any_encoding(self, request_rows: u64, budget_bytes: u64) -> Result<(), InferError> {
        if self.binary_bytes <= budget_bytes || request_rows <= 1 {
            return Ok(());
        }
        let bytes = (self.binary_bytes / self.rows.max(1)).saturating_mul(request_rows);
        Err(too_large(request_rows, bytes, self.fitting_rows(Encoding::Json, budget_bytes)))
    }

    pub fn rows(self) -> u64 {
        self.rows
    }

    /// Has two significant digits, and leaves a sixteenth of the budget for strings that are longer than estimated.
    fn fitting_rows(self, encoding: Encoding, budget_bytes: u64) -> u64 {
        let row_bytes = self.bytes(encoding).div_ceil(self.rows.max(1)).max(1);
        let rows = ((budget_bytes - budget_bytes / 16) / row_bytes).max(1);
        rows - rows % 10_u64.pow(rows.ilog10().saturating_sub(1))
    }
}

/// The length of an axis, and 1 if it is unknown.
fn length(axis: i64) -> u64 {
    axis.max(1).unsigned_abs()
}

fn too_large(rows: u64, bytes: u64, fitting_rows: u64) -> InferError {
    let mebibytes = bytes / MEBIBYTE;
    let size = if mebibytes < 1_024 {
        format!("{mebibytes} MiB")
    } else {
        format!("{:.1} GiB", mebibytes as f64 / 1_024.0)
    };
    InferError::ResponseTooLarge(format!(
        "the response to {} rows would take about {size}. Send at most {} {} in a request, or raise the config key `max_request_bytes_in_flight`",
        with_commas(rows),
        with_commas(fitting_rows),
        if fitting_rows == 1 { "row" } else { "rows" }
    ))
}

/// The budget of a node with this `max_request_bytes_in_flight`.
pub(crate) fn budget_bytes(request_bytes_max: u64) -> u64 {
    request_bytes_max.saturating_mul(2).clamp(BUDGET_BYTES_MIN, u64::from(u32::MAX) * PERMIT_BYTES)
}

/// Separate from the memory of requests, so that large responses take nothing from small requests.
pub(crate) struct ResponseBudget {
    pub bytes: u64,
    free: Arc<Semaphore>,
    refused: IntCounter,
}

impl ResponseBudget {
    /// `bytes` is the result of [`budget_bytes`]. `refused` counts the requests that have waited in vain.
    pub fn new(bytes: u64, refused: IntCounter) -> Self {
        Self { bytes, free: Arc::new(Semaphore::new((bytes / PERMIT_BYTES) as usize)), refused }
    }

    /// Waits for the memory of a response, in the order of arrival. A request that cannot be divided takes at most the
    /// whole budget.
    pub async fn reserve(
        &self,
        size: ResponseSize,
        encoding: Encoding,
        timeout: Duration,
    ) -> Result<Option<OwnedSemaphorePermit>, InferError> {
        size.check(encoding, self.bytes)?;
        let bytes = size.bytes(encoding).min(self.bytes);
        if bytes < COUNTED_BYTES_MIN {
            return Ok(None);
        }

        let permit = Arc::clone(&self.free).acquire_many_owned((bytes / PERMIT_BYTES) as u32);
        if let Ok(Ok(permit)) = tokio::time::timeout(timeout, permit).await {
            return Ok(Some(permit));
        }

        self.refused.inc();
        let text = format!(
            "the responses inside this node may take {} bytes together (see config key `max_request_bytes_in_flight`), and there is no capacity for {bytes} more; try again later",
            self.bytes
        );
        Err(InferError::Overloaded { reason: Overload::Memory, text, retry_after: RETRY_AFTER })
    }

    /// Checks the real size of a response whose axis 0 is the rows. It does not wait, because the tensors exist already.
    pub fn check_response(
        &self,
        response: &ModelInferResponse,
        encoding: Encoding,
    ) -> Result<(), InferError> {
        let raw_bytes: usize = response.raw_output_contents.iter().map(bytes::Bytes::len).sum();
        if raw_bytes as u64 <= BUDGET_BYTES_MIN / JSON_ELEMENT_BYTES {
            return Ok(());
        }
        ResponseSize::default().with_response(response).check(encoding, self.bytes)
    }
}

#[cfg(test)]
mod tests {
    use starling_domain::models::DataType;
    use starling_proto::inference::model_infer_request::{InferInputTensor, InferRequestedOutputTensor};

    use super::*;

    fn classifier(classes: i64) -> Signature {
        let spec = |name: &str, width| TensorSpec {
            name: name.to_owned(),
            data_type: DataType::Fp32,
            shape: vec![-1, width],
            optional: false,
        };
        let outputs = vec![spec("label", 1), spec("probabilities", classes)];
        Signature { inputs: vec![spec("x", 1)], outputs, batchable: true, matrix: None }
    }

    fn request(rows: usize) -> ModelInferRequest {
        ModelInferRequest {
            inputs: vec![InferInputTensor { shape: vec![rows as i64, 1], ..Default::default() }],
            raw_input_contents: vec![vec![0_u8; 4 * rows].into()],
            ..Default::default()
        }
    }

    fn size(rows: usize, classes: i64) -> ResponseSize {
        ResponseSize::estimate(&request(rows), &classifier(classes)).unwrap()
    }

    #[test]
    fn a_refusal_advises_rows_that_fit() {
        let budget = budget_bytes(1 << 30);
        let text = size(60_000, 1_000).check(Encoding::Json, budget).unwrap_err().to_string();
        assert!(text.contains("60,000 rows would take about 2.7 GiB. Send at most 41,000 rows"), "{text}");
        size(41_000, 1_000).check(Encoding::Json, budget).unwrap();
        size(60_000, 1_000).check(Encoding::Binary, budget).unwrap();
    }

    #[test]
    fn only_large_requested_outputs_of_real_rows_count() {
        assert!(ResponseSize::estimate(&request(10), &classifier(1_000)).is_none());
        let without_data = ModelInferRequest { raw_input_contents: Vec::new(), ..request(60_000) };
        assert!(ResponseSize::estimate(&without_data, &classifier(1_000)).is_none());

        let outputs = vec![InferRequestedOutputTensor { name: "label".to_owned(), ..Default::default() }];
        let labels = ModelInferRequest { outputs, ..request(60_000) };
        let estimate = ResponseSize::estimate(&labels, &classifier(1_000)).unwrap();
        assert_eq!(estimate.json_bytes, 60_000 * JSON_ELEMENT_BYTES);
    }

    #[tokio::test]
    async fn one_huge_row_takes_the_whole_budget_until_it_is_encoded() {
        let budget = ResponseBudget::new(budget_bytes(1_024), IntCounter::new("refused", "help").unwrap());
        let reserve =
            |rows, classes| budget.reserve(size(rows, classes), Encoding::Json, Duration::from_millis(10));
        let permit = reserve(1, 1 << 30).await.unwrap();
        let refusal = reserve(1_000, 1_000).await.unwrap_err();
        assert!(matches!(refusal, InferError::Overloaded { reason: Overload::Memory, .. }), "{refusal}");
        drop(permit);
        assert!(reserve(1_000, 1_000).await.unwrap().is_some());
    }
}
