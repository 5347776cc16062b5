//! Counts and logs a prediction that is refused while it is read, if its caller may use the model.

use http::HeaderMap;
use starling_engine::InferError;
use starling_proto::inference::ModelInferRequest;
use starling_serving::{Inference, RequestContext};

use super::auth::auth_context::AuthContext;
use super::transport::starling_headers;

/// The parts of a prediction that are known before its body is read.
#[derive(Clone, Copy)]
pub(super) struct Sender<'a> {
    pub inference: &'a Inference,
    pub headers: &'a HeaderMap,
    pub auth: &'a AuthContext,
    pub request_id: &'a str,
}

impl<'a> Sender<'a> {
    /// Reads the options of a request, and records it if one of them is invalid.
    pub(super) async fn context(self, request: &ModelInferRequest) -> Result<RequestContext<'a>, InferError> {
        let error = match starling_headers::request_context(self.headers, request, self.auth) {
            Ok(context) => return Ok(RequestContext { request_id: self.request_id, ..context }),
            Err(error) => error,
        };
        let summary = "the request has an invalid header or parameter";
        // Boxed, because every request holds space for the largest of its futures.
        Box::pin(self.record(&request.model_name, &request.model_version, summary, "")).await;
        Err(error)
    }

    /// See [`Inference::record_unread`].
    pub(super) async fn record(self, model: &str, version: &str, summary: &str, refusal: &str) {
        if !self.auth.models.have(model) {
            return;
        }
        let request = ModelInferRequest {
            model_name: model.to_owned(),
            model_version: version.to_owned(),
            ..Default::default()
        };
        let context = starling_headers::request_context(self.headers, &request, self.auth)
            .unwrap_or_else(|_| RequestContext::new(self.auth.principal.clone()));
        let context = RequestContext {
            request_id: self.request_id,
            metadata: Some(self.headers),
            min_epoch: None,
            ..context
        };
        self.inference.record_unread(request, &context, summary, refusal).await;
    }
}
