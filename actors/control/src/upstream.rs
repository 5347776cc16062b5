//! The rules for bindings to upstream models. Pure. `apply` refuses a binding that breaks one, and `starling status`
//! reports it, because later pushes and settings can break them too.

use std::collections::BTreeMap;

use serde_json::Value;
use starling_connectors::lookups::{Binding, Inputs};
use starling_domain::{Model, State, Version};
use starling_engine::outputs::output_classes::for_columns;
use starling_engine::outputs::output_ref::{Element, OutputRef, by_class, listed};
use starling_monitoring::inference_log::names::is_match;
use starling_monitoring::inference_log::upstream_rows::{capture_of, revealed_outputs};
use starling_resources::document::spec_of;
use starling_resources::signals::{ClusterView, ObjectRef, Reading};
use starling_resources::{Kind, all_of};
use starling_serving::lookups::misfit;
use starling_serving::request_schema::bindings::{self, BoundLookup};
use starling_serving::request_schema::declared::spec;
use starling_serving::request_schema::upstream::{LINE_MAX, Upstream};
use starling_serving::request_schema::{Presence, RequestField, RequestSchema};
use starling_tensors::DataType;
use starling_tensors::names::are_same_name;

use crate::teams::Team;

/// Maximum number of upstream calls for one request, at all depths.
const CALLS_MAX: usize = 16;

/// The bindings of each model that has an upstream model.
fn stacked(state: &State) -> BTreeMap<&str, Inputs> {
    let documents = all_of::<Inputs>(state).filter(|resource| resource.document.contains("\"model\""));
    let all =
        documents.filter_map(|resource| Some((resource.key.name.as_str(), spec_of::<Inputs>(resource)?)));
    all.filter(|(_, inputs)| !inputs.calls().is_empty()).collect()
}

/// One input of a downstream model that an upstream model provides.
pub struct Use<'a> {
    pub downstream: &'a Model,
    pub input: String,
    pub binding: Binding,
}

/// All bindings of existing models to upstream models.
pub fn uses(state: &State) -> Vec<Use<'_>> {
    let existing =
        stacked(state).into_iter().filter_map(|(name, inputs)| Some((state.models.get(name)?, inputs)));
    let all = existing.flat_map(|(model, inputs)| {
        inputs.0.into_iter().map(move |(input, binding)| Use { downstream: model, input, binding })
    });
    all.filter(|it| it.binding.model.is_some()).collect()
}

pub fn uses_of<'a>(state: &'a State, upstream: &str) -> Vec<Use<'a>> {
    uses(state).into_iter().filter(|it| it.binding.model.as_deref() == Some(upstream)).collect()
}

impl Use<'_> {
    /// Says why an upstream version cannot provide the input.
    pub fn misfit(&self, state: &State, version: &Version) -> Option<String> {
        let schema = RequestSchema::from_state(state, self.downstream, None);
        misfit(
            self.binding.output.as_ref()?,
            version,
            version.classes.as_deref(),
            schema.input_type(&self.input),
        )
    }
}

/// The logged models that are directly upstream or downstream of a model.
pub fn connected_logs(state: &State, model: &str) -> Vec<String> {
    let other_end = |it: Use<'_>| {
        let upstream = it.binding.model?;
        if upstream == model {
            Some(it.downstream.name.to_string())
        } else {
            (it.downstream.name.as_str() == model).then_some(upstream)
        }
    };
    uses(state).into_iter().filter_map(other_end).filter(|name| capture_of(state, name).is_some()).collect()
}

pub fn team_of(state: &State, model: &str) -> Option<String> {
    Team::all(state).iter().find(|team| team.owns(model)).map(|team| team.name.clone())
}

/// The first rule that these bindings of a model break, with the remedy.
pub fn problem(state: &State, model: &str, bindings: &Value) -> Option<String> {
    let inputs: Inputs = serde_json::from_value(bindings.clone()).ok()?;
    inputs.calls().first()?;
    let mut graph = stacked(state);
    graph.insert(model, inputs.clone());
    if let Some(problem) = graph.keys().find_map(|first| count_calls(&graph, &mut vec![first], model).err()) {
        return Some(problem.0);
    }

    let lookups = bindings::in_line(state, &[model], Some(bindings.clone()));
    let own_schema =
        state.models.get(model).map(|model| RequestSchema::with_lookups(state, model, Vec::new()));
    let checks = Checks { state, model, inputs: &inputs, own_schema: own_schema.unwrap_or_default() };
    let calls = Vec::from_iter(lookups.iter().filter_map(|lookup| Some((lookup, lookup.upstream.as_ref()?))));
    (inputs.0.iter().find_map(|(input, binding)| checks.output(input, binding)))
        .or_else(|| calls.iter().find_map(|(lookup, upstream)| checks.fields(lookup, upstream)))
        .or_else(|| checks.types(&calls))
        .or_else(|| checks.logs(&calls))
}

/// A line of models that is not allowed, described with the remedy.
struct BadLine(String);

/// The number of calls that one request to the last model of `line` makes. Only problems that involve `changed` count.
fn count_calls<'a>(
    graph: &'a BTreeMap<&str, Inputs>,
    line: &mut Vec<&'a str>,
    changed: &str,
) -> Result<(usize, bool), BadLine> {
    let last = line[line.len() - 1];
    let mut calls = 0;
    let mut has_changed = line.contains(&changed);
    for (upstream, _) in graph.get(last).map(Inputs::calls).unwrap_or_default() {
        let is_cycle = line.contains(&upstream);
        if is_cycle || line.len() == LINE_MAX {
            let what = if is_cycle {
                "a cycle".to_owned()
            } else {
                format!("a line of more than {LINE_MAX} models")
            };
            let text =
                format!("the bindings form {what}: {} -> {upstream}; remove one of them", line.join(" -> "));
            if line.contains(&changed) {
                return Err(BadLine(text));
            }
            continue;
        }
        line.push(upstream);
        let (further, has_changed_below) = count_calls(graph, line, changed)?;
        line.pop();
        calls += 1 + further;
        has_changed |= has_changed_below;
    }
    if calls > CALLS_MAX && has_changed {
        return Err(BadLine(format!(
            "a request to '{last}' would make {calls} calls, and may make {CALLS_MAX}; remove a binding"
        )));
    }
    Ok((calls, has_changed))
}

struct Checks<'a> {
    state: &'a State,
    model: &'a str,
    inputs: &'a Inputs,
    /// The fields of the downstream model without any binding. Empty if it does not exist yet.
    own_schema: RequestSchema,
}

impl Checks<'_> {
    fn output(&self, input: &str, binding: &Binding) -> Option<String> {
        let (name, written) = binding.model.as_ref().zip(binding.output.as_ref())?;
        let Some(upstream) = self.state.models.get(name) else {
            return Some(format!("input '{input}': there is no model '{name}'; push it first"));
        };
        let pinned =
            binding.version.as_ref().map(|label| label.parse().ok().and_then(|it| upstream.version(&it)));
        let route = self.state.routes.get(name);
        let versions = match pinned {
            Some(None) => {
                let label = binding.version.as_deref().unwrap_or_default();
                return Some(format!(
                    "input '{input}': model '{name}' has no version '{label}'; push it first"
                ));
            }
            Some(Some(version)) => vec![version],
            None => Vec::from_iter(upstream.versions.values().filter(|version| {
                let is_in_rule =
                    || route.iter().flat_map(|route| &route.rules).any(|it| it.version == version.ordinal);
                route.is_none_or(|route| route.weight_of(version.ordinal) > 0) || is_in_rule()
            })),
        };
        let problem = versions.into_iter().find_map(|version| {
            let classes = version.classes.as_deref();
            let reference =
                OutputRef::parse(written, |name| version.signature.outputs.iter().any(|it| it.name == name));
            if let Some(Element::Position(position)) = reference.element
                && let Some(class) = for_columns(classes.unwrap_or_default(), reference.output)
                    .get((position as usize).wrapping_sub(1))
            {
                let by_name = by_class(reference.output, class);
                return Some(format!(
                    "a position changes if the classes are reordered; write `output: \"{by_name}\"`"
                ));
            }
            let misfit = misfit(written, version, classes, self.own_schema.input_type(input))?;
            Some(format!("{misfit}; change `output`"))
        })?;
        Some(format!("input '{input}' from model '{name}': {problem}"))
    }

    fn fields(&self, lookup: &BoundLookup, upstream: &Upstream) -> Option<String> {
        let name = &lookup.name;
        let first = &lookup.inputs[0].name;
        let schema = upstream.schema.as_ref()?;
        let in_use = || schema.fields.iter().filter(|field| field.is_in_examples());
        let Some(sends) = &upstream.sends else {
            if team_of(self.state, name) == team_of(self.state, self.model) {
                return self.bound_field(lookup, upstream);
            }
            let names = Vec::from_iter(in_use().map(|field| field.name.as_str())).join(", ");
            return Some(format!(
                "input '{first}': model '{name}' is in another team, which could take any field by naming it; add `sends: [{names}]` to each binding to it"
            ));
        };
        let is_sent = |field: &RequestField| sends.iter().any(|it| are_same_name(it, &field.name));
        if let Some(field) = in_use().find(|field| field.presence == Presence::Required && !is_sent(field)) {
            return Some(format!(
                "input '{first}': model '{name}' needs the field '{}'; add it to `sends`",
                field.name
            ));
        }
        self.bound_field(lookup, upstream)
    }

    fn bound_field(&self, lookup: &BoundLookup, upstream: &Upstream) -> Option<String> {
        let is_bound =
            |field: &&RequestField| self.inputs.0.keys().any(|input| are_same_name(input, &field.name));
        let field = upstream.fields().filter(|field| field.presence > Presence::Optional).find(is_bound)?;
        let name = &lookup.name;
        Some(format!(
            "model '{name}' needs '{}' from the request, which does not have it; bind it in the `inputs` of '{name}' too",
            field.name
        ))
    }

    /// A field must have the same shape in all models, and be a string in all or in none.
    fn types(&self, calls: &[(&BoundLookup, &Upstream)]) -> Option<String> {
        let own = self.own_schema.fields.iter().map(|field| (self.model, field));
        let theirs =
            calls.iter().flat_map(|(lookup, it)| it.fields().map(|field| (lookup.name.as_str(), field)));
        let typed =
            own.chain(theirs).filter(|(_, field)| field.is_used && !self.inputs.0.contains_key(&field.name));
        let mut known = BTreeMap::new();
        typed.filter_map(|(model, field)| Some((model, field, field.data_type?))).find_map(
            |(model, field, data_type)| {
                let form = (data_type == DataType::Bytes, &field.shape);
                let described = format!("{} {:?} in model '{model}'", data_type.name(), field.shape);
                let (first_form, first) =
                    known.entry(&field.name).or_insert_with(|| (form, described.clone()));
                (*first_form != form).then(|| {
                    format!(
                        "the field '{}' is {first}, and {described}; rename it in one of the models",
                        field.name
                    )
                })
            },
        )
    }

    fn logs(&self, calls: &[(&BoundLookup, &Upstream)]) -> Option<String> {
        let capture = capture_of(self.state, self.model)?;
        if let Some(input) = revealed_outputs(self.state, self.inputs, &capture).first() {
            return Some(format!(
                "the upstream log hides the output behind input '{input}'; add `drop: [{input}]` to the `capture` of '{}'",
                self.model
            ));
        }
        let own = capture.rules();
        calls.iter().find_map(|(lookup, upstream)| {
            let theirs = capture_of(self.state, &lookup.name)?.rules();
            let is_revealed = |name: &&String| {
                !is_match(&theirs.drop, name)
                    && (is_match(&own.drop, name) || (is_match(&own.hash, name) && !is_match(&theirs.hash, name)))
            };
            let names = Vec::from_iter(upstream.fields().map(|field| &field.name).filter(is_revealed).cloned());
            (!names.is_empty()).then(|| {
                format!(
                    "the log of '{}' hides fields that model '{1}' logs; add `drop: [{2}]` to the `capture` of '{1}'",
                    self.model,
                    lookup.name,
                    listed(&names)
                )
            })
        })
    }
}

/// Says that a rollback of an upstream model would leave an input without its value.
pub fn rollback_notice(state: &State, model: &str) -> Option<String> {
    let own = uses(state).into_iter().filter(|it| it.downstream.name.as_str() == model);
    own.filter(|it| it.binding.version.is_none()).find_map(|it| {
        let upstream = state.models.get(it.binding.model.as_ref()?)?;
        let misfit =
            it.misfit(state, upstream.versions.get(&state.rollback_target(upstream, |_| false)?.ordinal)?)?;
        Some(format!(
            "a rollback of model {} would leave input '{}' without a value: {misfit}",
            upstream.name, it.input
        ))
    })
}

pub(crate) fn unusable_bindings(cluster: &ClusterView<'_>) -> Vec<Reading> {
    let state = cluster.state;
    let reading = |model: &str| {
        state.models.get(model)?;
        let reason = problem(state, model, &spec(state, Inputs::NAME, model)?)?;
        Some(Reading::fact(ObjectRef::resource(Inputs::NAME, model), reason))
    };
    stacked(state).into_keys().filter_map(reading).collect()
}
