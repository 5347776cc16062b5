//! The second stage: preprocessing, before the model runs. A request that is refused here is at most wrong input.
//! A stream job sends many messages, such as from Kafka, as the rows of one request. They may share one model run.

use std::sync::Arc;
use std::time::Duration;

use starling_engine::InferError;
use starling_engine::remote::BodyForm;
use starling_engine::tensor::classification::Classification;
use starling_proto::inference::ModelInferRequest;
use tokio::sync::OwnedSemaphorePermit;

use super::paired_run::PairedRun;
use super::pass_through::PassThroughTensors;
use super::ranking::Candidates;
use super::serve::InferenceInner;
use crate::context::{RequestContext, RunContext, RunFacts, bounded_by};
use crate::explanations::PendingExplanation;
use crate::lookups::{FetchedRow, FilledRequest, LookupRecord};
use crate::mlserver::{self, Call, JsonBody};
use crate::request_schema::recent_fields::SentFields;
use crate::response_budget::{Encoding, ResponseSize};
use crate::routing::router::Routed;
use crate::scheduling::admission::AdmissionPermit;
use crate::shadowing::PendingCopies;

/// The id of a failed request is truncated to this length in the node's log.
const LOGGED_ID_BYTES_MAX: usize = 128;

/// The state that each optional step, such as ranking, passes from preprocessing to postprocessing. `respond` and
/// [`Self::may_share_a_run`] name every field, so a new step does not compile until both handle it.
#[derive(Default)]
pub(super) struct Prepared {
    pub logged_id: Box<str>,
    /// Which of the model's fields the caller sent.
    pub sent: SentFields,
    /// Holds the original body for a remote service, and whether the run is shared.
    pub facts: RunFacts,
    pub has_listed_outputs: bool,
    pub classification: Classification,
    pub lookups: Option<Box<FilledRequest>>,
    /// The items to sort by score, if the model ranks the request's rows.
    pub candidates: Option<Candidates>,
    pub pass_through: PassThroughTensors,
    pub explanation: Option<Box<PendingExplanation>>,
    /// Copies of the request for shadow versions.
    pub copies: Option<Box<PendingCopies>>,
    pub paired_run: Option<Box<PairedRun>>,
    /// Whether the request follows MLServer's conventions.
    pub is_for_mlserver: bool,
    /// Whether the response names its version by the number from an import.
    pub shows_imported_number: bool,
    /// The caller's names of the inputs that these conventions have renamed.
    pub input_sources: Option<Arc<str>>,
    pub encoding: Encoding,
    /// The share of a large response in the node's budget.
    pub memory: Option<OwnedSemaphorePermit>,
}

/// Everything about a prepared request besides its tensors.
#[derive(Clone, Copy)]
pub(super) struct RequestFacts<'a> {
    /// What the server has parsed from the request, such as its caller and headers.
    pub context: &'a RequestContext<'a>,
    pub routed: &'a Routed,
    pub prepared: &'a Prepared,
    /// What accompanies the request to the node that runs it, such as the deadline and the [`RunFacts`].
    pub run: &'a RunContext<'a>,
}

impl<'a> RequestFacts<'a> {
    /// The version that runs the request, and whose statistics include it. During a feature store outage, this may be
    /// the stable version instead of the assigned one.
    pub fn counted_version(&self) -> &'a Routed {
        self.prepared.stand_in().unwrap_or(self.routed)
    }
}

impl InferenceInner {
    /// `fetched` has the stored values of a row that has been looked up already.
    pub(super) async fn prepare(
        &self,
        request: &mut ModelInferRequest,
        context: &RequestContext<'_>,
        routed: &Routed,
        permit: &mut AdmissionPermit,
        fetched: Option<&FetchedRow<'_>>,
        json: Option<JsonBody>,
    ) -> Result<Prepared, InferError> {
        let mut prepared = Prepared::for_request(request, context, routed, json)?;
        if routed.model.schema.has_lookups() && !context.is_self_test {
            // Boxed, because every request holds space for the largest of its futures.
            let sources = self.input_sources();
            let filled = Box::pin(sources.fill(request, routed, context, permit, fetched.copied()));
            prepared.lookups = Some(filled.await?);
        }

        self.prepare_optional_steps(&mut prepared, request, context, routed)?;
        if context.as_sent.body.is_some() && routed.model.schema.is_remote(&routed.version.version) {
            // A fractional value for an integer input of the service is remembered as a signature mismatch.
            self.signature_mismatches.note_fractions(
                routed.model.model.name.as_str(),
                request,
                &routed.version.version.signature,
            );
        }

        if let Some(body) = prepared.facts.body.as_mut()
            && prepared.explanation.is_some()
        {
            // The node adds the explanation to the response, so it cannot simply relay the body and the reply.
            // A body without a form (a known format) is not relayed.
            body.set_form(BodyForm::None);
        }

        permit.reserve_body_memory(&prepared.facts)?;
        if let Some(size) = estimate_response(request, routed) {
            let timeout = bounded_by(context.deadline, self.config.max_run_time);
            prepared.memory =
                Box::pin(self.response_budget.reserve(size, prepared.encoding, timeout)).await?;
        }

        if let Some(span) = context.traced {
            span.set_routed(routed);
        }

        // A shadow stays loaded while its model gets requests, even if it samples only a few of them.
        routed.model.shadows.iter().for_each(|shadow| self.usage.record(&shadow.version));
        let shadows_lacking_inputs =
            prepared.lookups.as_ref().map_or(&[][..], |lookups| &lookups.lacking_shadows);
        prepared.copies =
            self.shadowing.begin(request, routed, context, &prepared.facts, shadows_lacking_inputs);
        prepared.paired_run = self.begin_paired_run(request, routed, &prepared);
        Ok(prepared)
    }

    /// Prepares a request whose rows are stream messages that were all routed to the same version. Does no feature
    /// store lookups. `None` if each message must be served alone.
    pub(super) fn prepare_shared(
        &self,
        request: &mut ModelInferRequest,
        context: &RequestContext<'_>,
        routed: &Routed,
    ) -> Option<Prepared> {
        let mut prepared = Prepared::before_lookups(request, context, routed).ok()?;
        self.prepare_optional_steps(&mut prepared, request, context, routed).ok()?;
        if let Some(size) = estimate_response(request, routed) {
            size.check(prepared.encoding, self.response_budget.bytes).ok()?;
        }
        prepared.may_share_a_run(routed).then_some(prepared)
    }

    /// Prepares ranking, pass-through fields and explanations. Updates no metrics, because messages that
    /// cannot share a run are prepared a second time.
    fn prepare_optional_steps(
        &self,
        prepared: &mut Prepared,
        request: &mut ModelInferRequest,
        context: &RequestContext<'_>,
        routed: &Routed,
    ) -> Result<(), InferError> {
        let schema = &routed.model.schema;
        let outputs = &routed.version.version.signature.outputs;
        prepared.candidates = Candidates::new(schema, context, &routed.version, request)?;
        prepared.pass_through = PassThroughTensors::new(schema, outputs, request)?;
        prepared.candidates.iter().for_each(|candidates| candidates.convert_ids(schema, request));
        prepared.explanation = self.explaining.begin(request, routed.version.id)?;
        Ok(())
    }
}

/// `None` if the response does not count. That of a remote service has its own limit.
fn estimate_response(request: &ModelInferRequest, routed: &Routed) -> Option<ResponseSize> {
    let version = &routed.version.version;
    let size = ResponseSize::estimate(request, &version.signature)?;
    (!routed.model.schema.is_remote(version)).then_some(size)
}

impl Prepared {
    fn for_request(
        request: &mut ModelInferRequest,
        context: &RequestContext<'_>,
        routed: &Routed,
        json: Option<JsonBody>,
    ) -> Result<Self, InferError> {
        let call = Call::begin(request, context, routed, json);
        let mut prepared = Self::before_lookups(request, context, routed)?;
        prepared.shows_imported_number =
            context.as_sent.is_protocol_call && mlserver::uses_imported_numbers(&routed.model, request);
        match call {
            Some(Call { message, input_sources }) => {
                prepared.facts.body = Some(Box::new(message));
                prepared.is_for_mlserver = true;
                prepared.input_sources = input_sources;
            }
            None => prepared.facts.body.clone_from(&context.as_sent.body),
        }
        Ok(prepared)
    }

    /// Corrects the names of the inputs, and notes what the caller has sent.
    fn before_lookups(
        request: &mut ModelInferRequest,
        context: &RequestContext<'_>,
        routed: &Routed,
    ) -> Result<Self, InferError> {
        let schema = &routed.model.schema;
        schema.correct_names(request);
        Candidates::require_candidates(schema, context, request)?;
        let classification = Classification::new(request)?;
        classification.check(&routed.version.version.signature.outputs)?;
        // If the node has joined the caller's JSON fields into one 2-D tensor, all fields count as sent.
        let sent = if context.as_sent.has_joined_columns {
            SentFields::All
        } else {
            SentFields::new(schema, request)
        };
        schema.read_matrix(request, &routed.version.version)?;
        // An output that is reduced to its best classes is never written as JSON in full.
        let is_json = context.as_sent.wants_json && classification == Classification::default();
        Ok(Self {
            encoding: if is_json { Encoding::Json } else { Encoding::Binary },
            logged_id: request.id[..request.id.floor_char_boundary(LOGGED_ID_BYTES_MAX)].into(),
            sent,
            has_listed_outputs: !request.outputs.is_empty(),
            classification,
            ..Self::default()
        })
    }

    fn may_share_a_run(&self, routed: &Routed) -> bool {
        let Self {
            logged_id: _,
            sent: _,
            facts: _,
            has_listed_outputs,
            // Classes can only be requested for listed outputs, so `has_listed_outputs` covers them.
            classification: _,
            // Stream rows get their looked-up inputs separately.
            lookups: _,
            candidates,
            // A stream copies the pass-through fields to its results itself.
            pass_through: _,
            explanation,
            // Shadows are sampled for each row.
            copies: _,
            // Each shared run begins its own.
            paired_run: _,
            // The conventions do not apply to streams.
            is_for_mlserver: _,
            shows_imported_number: _,
            input_sources: _,
            encoding: _,
            // Shared runs do not wait for memory.
            memory: _,
        } = self;
        !has_listed_outputs
            && candidates.is_none()
            && explanation.is_none()
            && routed.model.shadows.is_empty()
    }

    /// Returns the prepared state for one run of rows that may share it.
    pub fn for_shared_run(&self) -> Self {
        Self { sent: self.sent.clone(), facts: RunFacts { is_shared: true, body: None }, ..Self::default() }
    }

    pub fn lookup_time(&self) -> Duration {
        self.lookups.as_ref().map_or(Duration::ZERO, |lookups| lookups.took)
    }

    pub fn lookup_record(&self) -> LookupRecord {
        self.lookups.as_ref().map(|lookups| lookups.record()).unwrap_or_default()
    }

    /// The routing to the stable version, if a feature store outage keeps the assigned version from running.
    pub fn stand_in(&self) -> Option<&Routed> {
        self.lookups.as_ref()?.stand_in.as_ref()
    }

    /// The error of a rollout's candidate version, if a feature store lacks an input that only this version takes.
    pub fn missing_input_error(&self) -> Option<&InferError> {
        self.lookups.as_ref().filter(|lookups| lookups.stand_in.is_none())?.candidate_error.as_ref()
    }
}
