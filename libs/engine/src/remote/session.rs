//! A session of a remote version. It sends requests to the external service, and converts the response to the
//! version's declared outputs.

use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use itertools::Itertools;
use starling_domain::Signature;
use starling_domain::models::{CONTRACT_BYTES_MAX, DataType, OutputClasses, TensorSpec};
use starling_reason::Reason;

use super::contract::Contract;
use super::push::{ServiceDescription, describe_service};
use super::sample::Sample;
use super::{CallMetadata, RemoteCall, RemoteInput, RemoteLink, RemoteMetadata, RemoteResponse};
use crate::Notes;
use crate::input_lengths::uneven_columns;
use crate::onnx::output_kind::OutputKind;
use crate::outputs::output_classes::{self, OwnOutput};
use crate::outputs::output_map::{MappedOutput, OutputMap};
use crate::runs::run_error::RunError;
use crate::runs::run_stop::RunStop;
use crate::sessions::session::RunOutput;
use crate::tensor::check::{CheckedInput, CheckedRequest, InputData};
use crate::tensor::columns_out::OutputColumn;
use crate::tensor::input_rules::InputRules;
use crate::{EngineContext, LoadError, message_tensors};

/// Call `fill` first, then `run`. The service's own outputs become the declared ones through the output map: the
/// version's option `outputs`, which renames an output, picks one column of it, or converts its type.
#[derive(Clone)]
pub(crate) struct RemoteSession {
    version: Arc<RemoteVersion>,
    /// The requests of the next run. Empty after `fill_with_samples`, because the service gets no synthetic rows.
    requests: Vec<Arc<CheckedRequest>>,
    pub terms: CallMetadata,
}

struct RemoteVersion {
    link: RemoteLink,
    declared: Signature,
    /// The source of each declared output.
    map: Vec<MappedOutput>,
    /// Whether the version has the option `outputs`, which ignores the fields that it does not name.
    has_map: bool,
    /// The service's own outputs, reconstructed from the version's declared outputs.
    expected: Vec<TensorSpec>,
    /// The service's outputs that the option `outputs` reads. Every call asks for them.
    sources: Vec<String>,
    kinds: Vec<OutputKind>,
    classes: Vec<OutputClasses>,
    /// The user's example rows. They are sent to the service only during a push.
    sample: Option<Sample>,
    notes: Notes,
    /// The shape of the service's requests and responses: a [`Contract`] as JSON. Set only during a push.
    contract: Option<String>,
}

impl RemoteSession {
    /// Only a push calls the service, so a node can load the version during an outage. Blocking.
    pub(crate) fn open(
        runtime: &EngineContext,
        path: &Path,
        map: Option<OutputMap>,
    ) -> Result<Self, LoadError> {
        let link = RemoteLink::from_version(runtime, path).map_err(String::from)?;

        let mut contract = None;
        let (declared, sample, warnings, map, service_classes) = match runtime.registered() {
            Some(registered) => {
                let sample =
                    Sample::read(path).ok().flatten().and_then(|it| it.for_inputs(&registered.inputs).ok());
                // Among the service's own outputs, only those with declared classes are known.
                let named = Vec::from_iter(
                    output_classes::declared(path).unwrap_or_default().into_keys().map(matrix_spec),
                );
                let (map, service_classes) = resolve_map(map, &named, path)?;
                (registered.clone(), sample, Vec::new(), map, service_classes)
            }
            None => {
                let ServiceDescription { own, sample, mut warnings, exchange } =
                    describe_service(&link, path, map.as_ref())?;
                let RemoteMetadata { inputs, mut outputs, has_no_batch_axis, .. } = own;
                let (map, service_classes) = resolve_map(map, &outputs, path)?;
                if let Some(map) = &map {
                    outputs = map.specs(&outputs)?.1;
                }

                let batchable = !has_no_batch_axis
                    && inputs.iter().chain(&outputs).all(|spec| spec.shape.first() == Some(&-1));
                let signature = Signature { inputs, outputs, batchable, matrix: None };
                if let Some(mut exchange) = exchange {
                    // With an output map, callers get a rewritten response, so the service's own is not recorded.
                    if map.is_some() {
                        exchange.response = None;
                    }
                    contract = Contract::new(&link.name, &signature, &exchange).to_text();
                }

                if contract.take_if(|text| text.len() > CONTRACT_BYTES_MAX).is_some() {
                    warnings.push(format!("the shape of the sample and its response takes more than {CONTRACT_BYTES_MAX} bytes, so local versions will not answer in it; use a sample with fewer rows"));
                }
                (signature, sample, warnings, map, service_classes)
            }
        };

        let has_map = map.is_some();
        let classes = map.as_ref().map(|map| map.classes(&service_classes)).unwrap_or(service_classes);

        let unchanged = || declared.outputs.iter().map(|spec| MappedOutput::unchanged(&spec.name)).collect();
        let mut map: Vec<MappedOutput> = map.map_or_else(unchanged, |map| map.0);
        let mut expected = Vec::new();
        for (mapped, spec) in map.iter_mut().zip(&declared.outputs) {
            // If the map converts an output, for example to text, the service's own type is unknown. Assume FP64.
            let is_converted = mapped.data_type.is_some();
            mapped.data_type = Some(spec.data_type);
            let data_type = if is_converted { DataType::Fp64 } else { spec.data_type };
            let shape = match mapped.element {
                Some(_) => vec![-1, -1],
                None if mapped.adds_axis => vec![-1],
                None => spec.shape.clone(),
            };
            expected.push(TensorSpec { name: mapped.from.clone(), data_type, shape, optional: false });
        }

        let kinds = vec![OutputKind::Tensor; map.len()];
        let sources = map.iter().map(|mapped| mapped.from.clone()).unique();
        let sources = if has_map { sources.collect() } else { Vec::new() };
        let version = Arc::new(RemoteVersion {
            link,
            declared,
            map,
            has_map,
            expected,
            sources,
            kinds,
            classes,
            sample,
            notes: Notes { details: warnings, ..Notes::default() },
            contract,
        });
        Ok(Self { version, requests: Vec::new(), terms: CallMetadata::default() })
    }

    pub(crate) fn classes(&self) -> &[OutputClasses] {
        &self.version.classes
    }

    pub(crate) fn notes(&self) -> &Notes {
        &self.version.notes
    }

    pub(crate) fn contract(&self) -> Option<&str> {
        self.version.contract.as_deref()
    }

    pub(crate) fn link(&self) -> &RemoteLink {
        &self.version.link
    }

    pub(crate) fn engine_name(&self) -> String {
        format!("remote service '{}'", self.version.link.name)
    }

    pub(crate) fn declared(&self) -> &Signature {
        &self.version.declared
    }

    /// Any other remote version has an output.
    pub(crate) fn takes_messages(&self) -> bool {
        self.declared().outputs.is_empty()
    }

    pub(crate) fn output_kinds(&self) -> &[OutputKind] {
        &self.version.kinds
    }

    pub(crate) fn input_rules(&self) -> InputRules {
        let is_table = self.declared().batchable;
        let takes_any_output = !self.version.has_map;
        InputRules {
            accepts_null: true,
            is_table,
            takes_any_output,
            takes_messages: self.takes_messages(),
            keeps_digits: true,
            ..InputRules::default()
        }
    }

    pub(crate) fn sample(&self) -> Option<CheckedRequest> {
        self.version.sample.as_ref()?.first_rows(1)
    }

    pub(crate) fn fill(&mut self, requests: &[Arc<CheckedRequest>]) {
        requests.clone_into(&mut self.requests);
    }

    /// Calls the service. The result is its raw reply to a forwarded body, the requested tensors for a request that
    /// was forwarded on its own (`is_complete`), or else the version's declared outputs. Blocking.
    pub(crate) fn run(&mut self, stop: &RunStop) -> Result<RunOutput, RunError> {
        let RemoteVersion { link, declared, has_map, expected, sources, .. } = &*self.version;
        let requests = std::mem::take(&mut self.requests);
        let terms = std::mem::take(&mut self.terms);
        let parts = &*terms.parts;
        let started = Instant::now();

        match requests.len() {
            0 => return Err(RunError::Failed("a service gets no made-up rows".into())),
            1 => {}
            // The service's `Remote` document may have changed since the push, and no longer allow batching.
            _ => link.check_repeatable().map_err(|cause| RunError::Failed(cause.to_string().into()))?,
        }

        let has_row_axis = declared.batchable && !parts.is_complete;
        let uneven = |request: &Arc<CheckedRequest>| uneven_columns(&declared.inputs, request);
        if has_row_axis && let Some(reason) = requests.iter().find_map(uneven) {
            return Err(RunError::WrongInput(reason.into()));
        }

        let inputs = if parts.body.is_some() { Vec::new() } else { inputs_of(&declared.inputs, &requests)? };
        let rows = if has_row_axis {
            inputs.first().and_then(|input| input.spec.shape.first().copied())
        } else {
            None
        };
        if rows == Some(0) {
            return Err(RunError::WrongInput("the service needs at least one row".into()));
        }

        let service = link.service().map_err(|cause| RunError::Outage(cause.to_string().into()))?;
        let outputs = if *has_map { sources } else { &parts.outputs };
        let mut answer =
            service.infer(&RemoteCall { inputs: &inputs, expected, outputs, terms: &terms, stop })?;
        if self.takes_messages() {
            let relayed = Some(Box::new(answer));
            return Ok(RunOutput {
                columns: Vec::new(),
                extras: Vec::new(),
                relayed,
                started,
                ended: Instant::now(),
            });
        }

        let service_outputs = std::mem::take(&mut answer.outputs);
        let mut reply = answer.reply.take();
        let (mut columns, problems) = self.version.derivable_outputs(&service_outputs, rows);

        // `underived` is the reason why outputs could not be derived from the raw reply.
        let underived = reply.as_ref().map(|reply| reply.underived.clone()).filter(|cause| !cause.is_empty());
        let problem = underived.or_else(|| problems.first().map(|(_, problem)| problem.clone()));
        let invalid = |problem| RunError::Failed(format!("the service's answer is wrong: {problem}").into());

        // Without an output map, the raw reply is relayed if it needs no rewriting or cannot be rewritten.
        let is_relayed = !has_map && reply.is_some() && (!answer.is_rewritten || problem.is_some());
        if let Some(reply) = reply.as_mut()
            && is_relayed
        {
            reply.underived = problem.unwrap_or_default();
        } else if parts.is_complete && !has_map {
            // Return the outputs that the caller has requested, in the caller's order, including undeclared ones.
            let is_requested =
                |name: &str| parts.outputs.is_empty() || parts.outputs.iter().any(|it| it == name);
            if let Some((_, problem)) = problems.into_iter().find(|(name, _)| is_requested(name)) {
                return Err(invalid(problem));
            }

            columns.extend(
                service_outputs
                    .into_iter()
                    .filter(|(name, _)| declared.outputs.iter().all(|it| it.name != *name)),
            );
            columns.retain(|(name, _)| is_requested(name));
            columns.sort_by_key(|(name, _)| parts.outputs.iter().position(|it| it == name));
            if let Some(name) = parts.outputs.iter().find(|name| columns.iter().all(|(it, _)| it != *name)) {
                let reason = Reason::quoting(
                    "the service lacks an output",
                    format!("the service has no output '{name}'"),
                );
                return Err(RunError::WrongInput(reason));
            }
        } else {
            // Return exactly the declared outputs. Any problem fails the run.
            if let Some(problem) = problem {
                return Err(invalid(problem));
            }
            let columns = columns.into_iter().map(|(_, column)| column).collect();
            return Ok(RunOutput {
                columns,
                extras: Vec::new(),
                relayed: None,
                started,
                ended: Instant::now(),
            });
        }

        let relayed = Some(Box::new(RemoteResponse { outputs: columns, reply, ..RemoteResponse::default() }));
        Ok(RunOutput { columns: Vec::new(), extras: Vec::new(), relayed, started, ended: Instant::now() })
    }
}

fn matrix_spec(name: String) -> TensorSpec {
    TensorSpec { name, data_type: DataType::Fp64, shape: vec![-1, -1], optional: false }
}

type NamedList<T> = Vec<(String, T)>;

impl RemoteVersion {
    /// Returns the declared outputs that can be derived from the service's outputs, and the problem with each
    /// of the others.
    fn derivable_outputs(
        &self,
        own: &[(String, OutputColumn)],
        rows: Option<i64>,
    ) -> (NamedList<OutputColumn>, NamedList<String>) {
        let column = |mapped: &MappedOutput, spec: &TensorSpec| {
            let found = own.iter().find(|(name, _)| *name == mapped.from);
            let column = mapped.apply(&found.ok_or_else(|| format!("it lacks '{}'", mapped.from))?.1)?;
            let fits = |(found, declared): (&i64, &i64)| *declared < 0 || found == declared;
            if column.shape.len() != spec.shape.len() || !column.shape.iter().zip(&spec.shape).all(fits) {
                return Err(format!(
                    "'{}' has the shape {:?}, and not {:?}",
                    mapped.from, column.shape, spec.shape
                ));
            }
            match rows.zip(column.shape.first()).filter(|(sent, found)| sent != *found) {
                Some((sent, found)) => Err(format!("'{}' has {found} rows for {sent}", mapped.from)),
                None => Ok(column),
            }
        };

        let mut columns = Vec::new();
        let mut problems = Vec::new();
        for (mapped, spec) in self.map.iter().zip(&self.declared.outputs) {
            match column(mapped, spec) {
                Ok(column) => columns.push((spec.name.clone(), column)),
                Err(problem) => problems.push((spec.name.clone(), problem)),
            }
        }

        (columns, problems)
    }
}

/// Resolves the map for a service with these outputs. Also returns their classes.
fn resolve_map(
    map: Option<OutputMap>,
    outputs: &[TensorSpec],
    path: &Path,
) -> Result<(Option<OutputMap>, Vec<OutputClasses>), LoadError> {
    let own =
        outputs.iter().map(|spec| OwnOutput { spec, kind: OutputKind::Tensor, width: None, classes: None });
    let mut own = output_classes::for_model(own, path);
    output_classes::add_declared(&mut own, path)?;
    let map = map.map(|map| map.resolve(|name| outputs.iter().any(|spec| spec.name == name), &own));
    Ok((map.transpose()?, own))
}

/// Joins the inputs of compatible requests by rows. An optional input that they all omit is left out.
pub(super) fn inputs_of(
    specs: &[TensorSpec],
    requests: &[Arc<CheckedRequest>],
) -> Result<Vec<RemoteInput>, RunError> {
    let input = |(index, spec): (usize, &TensorSpec)| {
        let parts = Vec::from_iter(requests.iter().map(|request| &request.inputs[index]));
        let mut raws = parts.iter().map(|part| contents(spec, part)).collect::<Result<Vec<_>, _>>()?;
        let raw = if raws.len() == 1 { raws.remove(0) } else { raws.concat().into() };
        let mut shape = parts[0].shape.clone();
        if let Some(rows) = shape.first_mut() {
            *rows = parts.iter().filter_map(|part| part.shape.first()).sum();
        }
        Ok(RemoteInput { spec: TensorSpec { shape, ..spec.clone() }, has_floats: parts[0].has_floats(), raw })
    };
    let is_given =
        |(index, _): &(usize, &TensorSpec)| !requests.iter().all(|it| it.inputs[*index].is_absent());
    specs.iter().enumerate().filter(is_given).map(input).collect()
}

fn contents(spec: &TensorSpec, input: &CheckedInput) -> Result<Bytes, RunError> {
    match &input.data {
        InputData::Raw(raw) | InputData::Floats(raw) => Ok(raw.clone()),
        InputData::Typed(contents) => {
            Ok(message_tensors::encode(spec.data_type, contents).unwrap_or_default())
        }
        InputData::Packed(..) | InputData::Absent => Err(RunError::WrongInput(
            format!(
                "input '{}' takes neither uneven lists nor missing values together with very large integers",
                spec.name
            )
            .into(),
        )),
    }
}
