//! The data that a request of a remote version takes through the queue, besides its tensors.

use std::sync::Arc;

use starling_engine::remote::CallerParts;
use starling_proto::inference::ModelInferRequest;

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
        if parts.body.as_ref().is_some_and(|body| !body.unread.is_empty()) {
            let is_sent = |name: &str| request.inputs.iter().any(|input| input.name == name);
            parts.lacks_inputs = version.effective.inputs.iter().any(|it| !it.optional && !is_sent(&it.name));
        }
        Some(Box::new(Self { trace: run.traceparent(), parts: Arc::new(parts) }))
    }

    /// Whether two requests can share a call.
    pub(crate) fn are_alike(one: Option<&Self>, other: Option<&Self>) -> bool {
        one.map(|it| &it.parts) == other.map(|it| &it.parts)
    }
}
