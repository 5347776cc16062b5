//! A session of a remote version. It sends a request to its service, and gives the answer the declared form.

use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use starling_domain::Signature;
use starling_domain::models::OutputClasses;
use starling_domain::models::{DataType, TensorSpec};

use super::sample::Sample;
use super::{CallTerms, REMOTES_SINCE, RemoteCall, RemoteInput, RemoteLink, RemoteMetadata};
use crate::input_lengths::uneven_columns;
use crate::onnx::output_kind::OutputKind;
use crate::output_classes::{self, OwnOutput};
use crate::output_map::{MappedOutput, OutputMap};
use crate::run_error::RunError;
use crate::run_stop::RunStop;
use crate::session::RunOutput;
use crate::tensor::check::{CheckedInput, CheckedRequest, InputData};
use crate::tensor::columns_out::OutputColumn;
use crate::tensor::input_rules::InputRules;
use crate::{EngineContext, LoadError, message_tensors};

/// Call `fill` first, then `run`.
#[derive(Clone)]
pub(crate) struct RemoteSession {
    version: Arc<RemoteVersion>,
    /// Empty after made-up rows were asked for, which the service never gets.
    requests: Vec<Arc<CheckedRequest>>,
    pub terms: CallTerms,
}

struct RemoteVersion {
    link: RemoteLink,
    declared: Signature,
    /// The source of each declared output.
    map: Vec<MappedOutput>,
    /// Whether the version has the option `outputs`, which ignores the fields that it does not name.
    has_map: bool,
    /// The service's own outputs, as far as the declared ones show them.
    expected: Vec<TensorSpec>,
    kinds: Vec<OutputKind>,
    classes: Vec<OutputClasses>,
    /// It is only an example once the version is registered.
    sample: Option<Sample>,
    warnings: Vec<String>,
}

impl RemoteSession {
    /// Only a push calls the service, so a node can load the version during an outage. Blocking.
    pub(crate) fn open(
        runtime: &EngineContext,
        path: &Path,
        map: Option<OutputMap>,
    ) -> Result<Self, LoadError> {
        let link = RemoteLink::of_version(runtime, path).map_err(String::from)?;
        if runtime.lowest_level < REMOTES_SINCE {
            return Err("some nodes run a release without remote versions; upgrade all nodes first"
                .to_owned()
                .into());
        }
        let (declared, sample, notice, map, own) = match runtime.registered() {
            Some(registered) => {
                let sample =
                    Sample::read(path).ok().flatten().and_then(|it| it.for_inputs(&registered.inputs).ok());
                // Of the service's own outputs, only those with declared classes are known.
                let matrix = |name| TensorSpec {
                    name,
                    data_type: DataType::Fp64,
                    shape: vec![-1, -1],
                    optional: false,
                };
                let named = Vec::from_iter(
                    output_classes::declared(path).unwrap_or_default().into_keys().map(matrix),
                );
                let (map, own) = resolved(map, &named, path)?;
                (registered.clone(), sample, None, map, own)
            }
            None => {
                let (own, sample) = described(&link, Sample::read(path)?)?;
                let RemoteMetadata { inputs, mut outputs, notice } = own;
                let (map, own) = resolved(map, &outputs, path)?;
                if let Some(map) = &map {
                    outputs = map.specs(&outputs)?.1;
                }
                let batchable = inputs.iter().chain(&outputs).all(|spec| spec.shape.first() == Some(&-1));
                (Signature { inputs, outputs, batchable, matrix: None }, sample, notice, map, own)
            }
        };
        let has_map = map.is_some();
        let classes = map.as_ref().map(|map| map.classes(&own)).unwrap_or(own);
        let unchanged = || declared.outputs.iter().map(|spec| MappedOutput::unchanged(&spec.name)).collect();
        let mut map: Vec<MappedOutput> = map.map_or_else(unchanged, |map| map.0);
        let mut expected = Vec::new();
        for (mapped, spec) in map.iter_mut().zip(&declared.outputs) {
            // A conversion to texts does not show whether the service has texts.
            let is_converted = mapped.data_type.replace(spec.data_type).is_some();
            let data_type = if is_converted { DataType::Fp64 } else { spec.data_type };
            expected.push(TensorSpec { name: mapped.from.clone(), data_type, ..spec.clone() });
        }
        let kinds = vec![OutputKind::Tensor; map.len()];
        let warnings = Vec::from_iter(notice);
        let version = Arc::new(RemoteVersion {
            link,
            declared,
            map,
            has_map,
            expected,
            kinds,
            classes,
            sample,
            warnings,
        });
        Ok(Self { version, requests: Vec::new(), terms: CallTerms::default() })
    }

    pub(crate) fn classes(&self) -> &[OutputClasses] {
        &self.version.classes
    }

    pub(crate) fn warnings(&self) -> &[String] {
        &self.version.warnings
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

    pub(crate) fn output_kinds(&self) -> &[OutputKind] {
        &self.version.kinds
    }

    pub(crate) fn input_rules(&self) -> InputRules {
        InputRules { accepts_null: true, is_table: self.declared().batchable, ..InputRules::default() }
    }

    pub(crate) fn sample(&self) -> Option<CheckedRequest> {
        self.version.sample.as_ref()?.first_rows(1)
    }

    pub(crate) fn fill(&mut self, requests: &[Arc<CheckedRequest>]) {
        requests.clone_into(&mut self.requests);
    }

    pub(crate) fn run(&mut self, stop: &RunStop) -> Result<RunOutput, RunError> {
        let RemoteVersion { link, declared, map, has_map, expected, .. } = &*self.version;
        let (requests, began) = (std::mem::take(&mut self.requests), Instant::now());
        match requests.len() {
            0 => return Err(RunError::Failed("a service gets no made-up rows".into())),
            1 => {}
            // The document may have changed since the push.
            _ => link.check_repeatable().map_err(|why| RunError::Failed(why.to_string().into()))?,
        }
        let uneven = |request: &Arc<CheckedRequest>| uneven_columns(&declared.inputs, request);
        if let Some(reason) = requests.iter().filter(|_| declared.batchable).find_map(uneven) {
            return Err(RunError::WrongInput(reason.into()));
        }
        let inputs = inputs_of(&declared.inputs, &requests)?;
        let rows = inputs.first().and_then(|input| input.spec.shape.first()).filter(|_| declared.batchable);
        if rows == Some(&0) {
            return Err(RunError::WrongInput("the service needs at least one row".into()));
        }
        let service = link.service().map_err(|why| RunError::Failed(why.to_string().into()))?;
        let own = service.infer(&RemoteCall { inputs: &inputs, expected, terms: &self.terms, stop })?;
        let wrong =
            |problem: String| RunError::Failed(format!("the service's answer is wrong: {problem}").into());
        if !has_map && own.len() > map.len() {
            // The names of other fields may come from the request.
            return Err(wrong(
                "it has more fields than at the push; `outputs` can name those that count".to_owned(),
            ));
        }
        let column = |(mapped, spec): (&MappedOutput, &TensorSpec)| {
            let found = own.iter().find(|(name, _)| *name == mapped.from);
            let column = mapped.apply(&found.ok_or_else(|| format!("it lacks '{}'", mapped.from))?.1)?;
            let fits = |(found, declared): (&i64, &i64)| *declared < 0 || found == declared;
            if column.shape.len() != spec.shape.len() || !column.shape.iter().zip(&spec.shape).all(fits) {
                return Err(format!(
                    "'{}' has the shape {:?}, and not {:?}",
                    mapped.from, column.shape, spec.shape
                ));
            }
            match rows.zip(column.shape.first()).filter(|(sent, found)| sent != found) {
                Some((sent, found)) => Err(format!("'{}' has {found} rows for {sent}", mapped.from)),
                None => Ok(column),
            }
        };
        let columns =
            map.iter().zip(&declared.outputs).map(column).collect::<Result<_, String>>().map_err(wrong)?;
        Ok(RunOutput { columns, extras: Vec::new(), began, ended: Instant::now() })
    }
}

/// Resolves the map for a service with these outputs. Also returns their classes.
fn resolved(
    map: Option<OutputMap>,
    outputs: &[TensorSpec],
    path: &Path,
) -> Result<(Option<OutputMap>, Vec<OutputClasses>), LoadError> {
    let own =
        outputs.iter().map(|spec| OwnOutput { spec, kind: OutputKind::Tensor, width: None, classes: None });
    let mut own = output_classes::of_model(own, path);
    output_classes::add_declared(&mut own, path)?;
    let map = map.map(|map| map.resolve(|name| outputs.iter().any(|spec| spec.name == name), &own));
    Ok((map.transpose()?, own))
}

/// The service's own inputs and outputs: those that its server declares, or else those of the sample and its answer.
fn described(link: &RemoteLink, sample: Option<Sample>) -> Result<(RemoteMetadata, Option<Sample>), String> {
    let service = link.service()?;
    let mut own = service.metadata()?;
    let Some(mut sample) = sample else {
        return match own.inputs.is_empty() || own.outputs.is_empty() {
            true => Err("the service does not declare its inputs and outputs; give example rows that it accepts, by `sample` or --sample".to_owned()),
            false => Ok((own, None)),
        };
    };
    if !own.inputs.is_empty() {
        sample = sample.for_inputs(&own.inputs)?;
    }
    own.inputs.clone_from(&sample.inputs);
    let request = sample
        .to_send()
        .ok_or("the first rows of the sample lack a list, or do not fit the service's types")?;
    let stop = RunStop::new().map_err(|error| error.to_string())?;
    let call = |inputs: Vec<RemoteInput>| {
        service.infer(&RemoteCall {
            inputs: &inputs,
            expected: &own.outputs,
            terms: &CallTerms::default(),
            stop: &stop,
        })
    };
    let answer = inputs_of(&own.inputs, &[Arc::new(request)]).and_then(call);
    let answer = answer.map_err(|error| format!("the service does not answer the sample: {error}"))?;
    let spec = |(name, column): (String, OutputColumn)| {
        let shape = [-1].into_iter().chain(column.shape.into_iter().skip(1)).collect();
        TensorSpec { name, data_type: column.data_type, shape, optional: false }
    };
    if own.outputs.is_empty() {
        own.outputs = answer.into_iter().map(spec).collect();
    }
    if own.outputs.is_empty() {
        return Err("the service's answer to the sample has no fields".to_owned());
    }
    Ok((own, Some(sample)))
}

/// Several requests must fit with each other.
fn inputs_of(specs: &[TensorSpec], requests: &[Arc<CheckedRequest>]) -> Result<Vec<RemoteInput>, RunError> {
    let input = |(place, spec): (usize, &TensorSpec)| {
        let parts = Vec::from_iter(requests.iter().map(|request| &request.inputs[place]));
        let mut raws = parts.iter().map(|part| contents(spec, part)).collect::<Result<Vec<_>, _>>()?;
        let raw = if raws.len() == 1 { raws.remove(0) } else { raws.concat().into() };
        let mut shape = parts[0].shape.clone();
        if let Some(rows) = shape.first_mut() {
            *rows = parts.iter().filter_map(|part| part.shape.first()).sum();
        }
        Ok(RemoteInput { spec: TensorSpec { shape, ..spec.clone() }, has_floats: parts[0].has_floats(), raw })
    };
    specs.iter().enumerate().map(input).collect()
}

fn contents(spec: &TensorSpec, input: &CheckedInput) -> Result<Bytes, RunError> {
    match &input.data {
        InputData::Raw(raw) | InputData::Floats(raw) => Ok(raw.clone()),
        InputData::Typed(contents) => {
            Ok(message_tensors::encode(spec.data_type, contents).unwrap_or_default())
        }
        InputData::Packed(..) | InputData::Absent => Err(RunError::WrongInput(
            format!("input '{}' takes neither uneven lists nor gaps beside very large integers", spec.name)
                .into(),
        )),
    }
}
