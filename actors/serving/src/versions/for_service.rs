//! The data that a request of a remote version takes through the queue, besides its tensors.

use std::sync::Arc;

use starling_domain::models::{DataType, TensorSpec};
use starling_engine::remote::CallerParts;
use starling_proto::inference::ModelInferRequest;
use starling_tensors::missing::NULL_PARAMETER;

use super::served_version::ServedVersion;
use crate::context::RunContext;
use crate::traceparent::Traceparent;

#[derive(Debug, Clone)]
pub(crate) struct ForService {
    pub trace: Option<Traceparent>,
    pub parts: Arc<CallerParts>,
}

impl ForService {
    /// `None` for a local version. Takes the requested outputs that only the service can check.
    pub(super) fn of(
        version: &ServedVersion,
        request: &mut ModelInferRequest,
        run: &RunContext<'_>,
    ) -> Option<Box<Self>> {
        let service = version.plan.remote.as_ref()?.0.service().ok()?;
        let mut parts = service.parts_of(request, run.facts.body.as_deref());
        parts.is_whole &= !version.effective.batchable && !run.facts.is_shared;
        match parts.is_whole && version.plan.input_rules.takes_any_output {
            true => request.outputs.clear(),
            false => parts.outputs.clear(),
        }
        if let Some(body) = &parts.body {
            let fits = |spec: &TensorSpec| {
                let holds_gaps = body.unread.is_empty()
                    && (spec.data_type.is_float() || spec.data_type == DataType::Bytes);
                let sent = request.inputs.iter().find(|input| input.name == spec.name);
                sent.map_or(body.unread.is_empty(), |it| {
                    holds_gaps || !it.parameters.contains_key(NULL_PARAMETER)
                })
            };
            parts.lacks_inputs = !version.effective.inputs.iter().all(|spec| spec.optional || fits(spec));
        }
        Some(Box::new(Self { trace: run.traceparent(), parts: Arc::new(parts) }))
    }

    /// Whether two requests can share a call.
    pub(crate) fn are_alike(one: Option<&Self>, other: Option<&Self>) -> bool {
        one.map(|it| &it.parts) == other.map(|it| &it.parts)
    }
}
