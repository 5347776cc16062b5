//! Checks how changed classes or columns in a new version's outputs would affect their consumers: callers,
//! batch jobs, Kafka streams, and the model's settings for ranking, quality monitoring and explanations.
//!
//! For example, if retraining reorders the classes `[ok, fraud]` to `[fraud, ok]`, a setting that names
//! `probabilities[2]` would silently read the wrong score.

use starling_domain::models::{OutputClasses, TensorSpec};
use starling_domain::{Command, Model, State, Version};
use starling_engine::outputs::output_classes::{for_columns, for_output, named_matrix};
use starling_engine::outputs::output_ref::{
    Element, OutputRef, are_numbered, by_class, is_same_class, listed, position_of,
};
use starling_jobs::{Job, response_classes};
use starling_monitoring::explanations::{ClassLabel, Factors};
use starling_monitoring::quality::Quality;
use starling_resources::document::spec_of;
use starling_resources::ranking::Ranking;
use starling_resources::{Kind, all_of};
use starling_serving::request_schema::declared;

use super::downstream;
use super::stream_schemas::versions_to_check;
use crate::error::{OperationError, Result};
use crate::node::RunningNode;

#[derive(Debug, Default)]
struct Consumers {
    /// Each setting that names an output, with its value.
    settings: Vec<(&'static str, String)>,
    /// The setting `quality.classes`: the class of each score column, in order.
    quality_classes: Vec<String>,
    /// The jobs and streams that use the model without pinning a version, such as `job 'nightly'`.
    jobs: Vec<String>,
    /// The jobs with `outputs`, each with the columns that it chooses. They are not in `jobs`.
    choosing_jobs: Vec<(String, Vec<String>)>,
}

#[derive(Clone, Copy)]
struct Outputs<'a> {
    label: &'a str,
    specs: &'a [TensorSpec],
    classes: &'a [OutputClasses],
    json_outputs: &'a [String],
}

#[derive(Debug, Default)]
pub(super) struct Findings {
    /// Settings that select a column by position, although its class has moved in the new version, and bindings of
    /// downstream models that it cannot serve.
    pub(super) errors: Vec<String>,
    /// Outputs that are JSON values in only one of the versions. They stop a rollout, but not a route.
    changed_forms: Vec<String>,
    warnings: Vec<String>,
}

/// Returns the warnings for a command that gives traffic to further versions.
pub(crate) fn check_rollout(
    running: &RunningNode,
    state: &State,
    command: &Command,
) -> Result<Option<String>> {
    let Some((model, versions)) = versions_to_check(state, command) else { return Ok(None) };
    // The first version is the one that has the traffic now.
    let mut findings = find(running, state, model, versions[0], &versions[1..]);
    let refusals = [&findings.errors[..], &findings.changed_forms].concat();
    if !refusals.is_empty() {
        return Err(OperationError::InvalidArgument(refusals.join("; ")));
    }
    findings.warnings.extend(downstream::rollout_notice(state, model, command));
    Ok(findings.into_notice())
}

/// Compares the outputs of each of the `others` with those of the `old` version.
pub(super) fn find(
    running: &RunningNode,
    state: &State,
    model: &Model,
    old: &Version,
    others: &[&Version],
) -> Findings {
    let consumers = Consumers::from_state(state, model.name.as_str());
    let old_classes = running.inference.classes(model, old);
    let mut findings = Findings::default();
    for new in others.iter().filter(|new| new.ordinal != old.ordinal) {
        let classes = running.inference.classes(model, new);
        findings.compare(Outputs::new(old, &old_classes), Outputs::new(new, &classes), &consumers);
        findings.errors.extend(downstream::misfits(state, model, new));
    }
    findings
}

impl Consumers {
    fn from_state(state: &State, model: &str) -> Self {
        let quality = Quality::from_model(state, model);
        let factors = declared::spec(state, Factors::NAME, model)
            .and_then(|it| serde_json::from_value::<Factors>(it).ok());
        let settings = [
            ("rank.by", Ranking::from_model(state, model).and_then(|ranking| ranking.by)),
            ("quality.score", quality.as_ref().and_then(Quality::score_name).map(str::to_owned)),
            ("explanations.output", factors.and_then(|factors| factors.output)),
        ];

        let mut jobs = Vec::new();
        let mut choosing_jobs = Vec::new();
        for resource in all_of::<Job>(state).filter(|resource| !resource.is_terminating) {
            let job = spec_of::<Job>(resource).filter(|job| job.model == model && job.version.is_none());
            let Some(job) = job else { continue };
            let name = format!("{} '{}'", if job.is_stream() { "stream" } else { "job" }, resource.key.name);
            match job.outputs {
                Some(outputs) => choosing_jobs.push((name, outputs.into_values().collect())),
                None => jobs.push(name),
            }
        }

        Self {
            settings: settings.into_iter().filter_map(|(name, value)| Some((name, value?))).collect(),
            quality_classes: quality
                .iter()
                .flat_map(|quality| &quality.classes)
                .map(ClassLabel::text)
                .collect(),
            jobs,
            choosing_jobs,
        }
    }
}

impl<'a> Outputs<'a> {
    fn new(version: &'a Version, classes: &'a [OutputClasses]) -> Self {
        Self {
            label: version.label.as_str(),
            specs: &version.signature.outputs,
            classes,
            json_outputs: &version.json_outputs,
        }
    }

    /// Names the columns that a job or stream would write for these outputs, as `starling_rows` does. If class scores
    /// stay in one list column, the classes follow its name, so that a change of classes counts as a changed column.
    fn columns(&self) -> Vec<String> {
        let column_names =
            |spec: &TensorSpec| match for_output(self.classes, &spec.name).filter(|it| it.pick.is_none()) {
                Some(it) => match response_classes(it) {
                    Some(classes) => classes.iter().map(|class| format!("{}_{class}", spec.name)).collect(),
                    None => vec![format!("{} [{}]", spec.name, it.classes.join(", "))],
                },
                None => vec![spec.name.clone()],
            };
        self.specs.iter().flat_map(column_names).collect()
    }
}

impl Findings {
    pub(super) fn into_notice(self) -> Option<String> {
        Some([self.errors, self.changed_forms, self.warnings].concat().join("; "))
            .filter(|notice| !notice.is_empty())
    }

    fn compare(&mut self, old: Outputs<'_>, new: Outputs<'_>, consumers: &Consumers) {
        for before in old.classes {
            if let Some(after) = for_output(new.classes, &before.output) {
                self.compare_output(before, after, old.label, new.label);
            }
        }
        self.compare_json_outputs(old, new);
        self.check_settings(old, new, consumers);
        self.check_quality_classes(old, new, consumers);
        self.compare_columns(old, new, consumers);
    }

    /// During a rollout, callers would get both a string of JSON and its value, and no gate would notice.
    fn compare_json_outputs(&mut self, old: Outputs<'_>, new: Outputs<'_>) {
        for (with, without) in [(old, new), (new, old)] {
            let has_output = |name: &&String| without.specs.iter().any(|spec| spec.name == **name);
            let differing = with.json_outputs.iter().filter(|name| !without.json_outputs.contains(name));
            for name in differing.filter(has_output) {
                self.changed_forms.push(format!(
                    "output '{name}' has JSON values in {}, and not in {}, so callers get it in another form; \
                     release without --json-outputs and --default-settings to keep the form, or change the callers and switch with `starling route set`",
                    with.label, without.label
                ));
            }
        }
    }

    /// A setting that selects a column, by position or by class, must still select the same class.
    fn check_settings(&mut self, old: Outputs<'_>, new: Outputs<'_>, consumers: &Consumers) {
        for (setting, written) in &consumers.settings {
            let reference = OutputRef::parse(written, |name| new.specs.iter().any(|spec| spec.name == name));
            let before = for_columns(old.classes, reference.output);
            let after = for_columns(new.classes, reference.output);
            match (reference.element, reference.column(after)) {
                (Some(Element::Position(_)), Ok(Some(column))) => {
                    if let Some(class) = before.get(column)
                        && has_moved(before, after, column)
                    {
                        let name = by_class(reference.output, class);
                        let label = new.label;
                        self.errors.push(format!(
                            "{setting} is {written}, and {label} has the class '{class}' in another column; set it to {name}"
                        ));
                    }
                }
                (Some(Element::Class(_)), Err(error)) => {
                    self.warnings.push(format!("{setting} does not fit {}: {error}", new.label))
                }
                _ => {}
            }
        }
    }

    /// If the classes have changed, `quality.classes` must not contradict their new order.
    fn check_quality_classes(&mut self, old: Outputs<'_>, new: Outputs<'_>, consumers: &Consumers) {
        let listed_classes = &consumers.quality_classes;
        if let Some(matrix) = named_matrix(new.classes)
            && (0..listed_classes.len()).any(|column| has_moved(listed_classes, &matrix.classes, column))
            && matrix.classes != for_columns(old.classes, &matrix.output)
        {
            let label = new.label;
            let own = listed(&matrix.classes);
            self.errors.push(format!(
                "{label} has the classes {own}, and quality.classes has another order; leave that setting out"
            ));
        }
    }

    /// Compares one output in the versions labeled `old` and `new`. An output with a `pick` is a single column of a
    /// matrix of class scores, selected by class name or by position.
    fn compare_output(&mut self, before: &OutputClasses, after: &OutputClasses, old: &str, new: &str) {
        let output = &before.output;
        let has_other_width = before.width != after.width && before.width.min(after.width) > 0;
        match (&before.pick, &after.pick) {
            (Some(_), Some(pick)) => match before.picked_class().zip(after.picked_class()) {
                Some((expected, found)) if !is_same_class(expected, found) => {
                    let change = format!(
                        "output '{output}' is the class '{expected}' in {old}, and '{found}' in {new}"
                    );
                    let is_elsewhere =
                        position_of(&after.classes, expected).is_some() && !are_numbered(&before.classes);
                    if is_elsewhere && !pick.is_by_name {
                        self.errors.push(format!(
                            "{change}; pick it by its class, as in {}",
                            by_class(&after.source, expected)
                        ));
                    } else {
                        self.warnings.push(change);
                    }
                }
                // Without class names, a changed number of columns is the only sign that the position may be wrong.
                _ if has_other_width && !pick.is_by_name && are_numbered(&after.classes) => {
                    let from = before.width;
                    let to = after.width;
                    self.warnings.push(format!("output '{output}' is picked by its position among {from} columns in {old}, and {to} in {new}"));
                }
                _ => {}
            },
            (None, None) if !before.classes.is_empty() && !after.classes.is_empty() => {
                let from = &before.classes;
                let to = &after.classes;
                if from.len() != to.len()
                    || !from.iter().zip(to).all(|(one, other)| is_same_class(one, other))
                {
                    let from = listed(from);
                    let to = listed(to);
                    self.warnings.push(format!(
                        "output '{output}' has the classes {from} in {old}, and {to} in {new}"
                    ));
                }
            }
            (None, None) if has_other_width => {
                self.warnings.push(format!(
                    "output '{output}' has {} columns in {old}, and {} in {new}",
                    before.width, after.width
                ));
            }
            _ => {}
        }
    }

    /// Warns if the tables or messages that jobs write would gain or lose columns.
    fn compare_columns(&mut self, old: Outputs<'_>, new: Outputs<'_>, consumers: &Consumers) {
        let only_in = |these: Vec<String>, others: Vec<String>| {
            Vec::from_iter(these.into_iter().filter(|it| !others.contains(it)))
        };
        let gained = only_in(new.columns(), old.columns());
        let lost = only_in(old.columns(), new.columns());
        let label = new.label;

        for (job, chosen) in &consumers.choosing_jobs {
            let is_chosen = |column: &&String| chosen.iter().any(|it| column.split(" [").next() == Some(it));
            let lost = Vec::from_iter(lost.iter().filter(is_chosen).cloned());
            if !lost.is_empty() {
                self.warnings.push(format!("{label} has no {}, which {job} has in `outputs`", listed(&lost)));
            }
        }

        let changes =
            [("gets", &gained), ("loses", &lost)].into_iter().filter(|(_, names)| !names.is_empty());
        let changes = Vec::from_iter(changes.map(|(verb, names)| format!("{verb} {}", listed(names))));
        if changes.is_empty() || consumers.jobs.is_empty() {
            return;
        }
        let jobs = consumers.jobs.join(", ");
        let mut warning =
            format!("{label} changes the columns of {jobs}: the output {}", changes.join(" and "));
        if !gained.is_empty() && consumers.jobs.iter().any(|job| job.starts_with("job")) {
            warning.push_str(
                ". Runs fail if their table lacks a new column: add it, or choose the job's `outputs`",
            );
        }
        self.warnings.push(warning);
    }
}

/// Whether the class `before[column]` is at a different position in `after`. Always false if either list only
/// numbers its classes, because equal numbers need not mean the same class.
fn has_moved(before: &[String], after: &[String], column: usize) -> bool {
    position_of(after, &before[column]).is_some_and(|found| found != column)
        && !are_numbered(before)
        && !are_numbered(after)
}

#[cfg(test)]
mod tests {
    use starling_domain::models::{DataType, Pick};

    use super::*;

    /// Compares two versions with the matrix `p`, or with the first element of it.
    fn compared(lists: [&str; 2], is_by_name: Option<bool>, consumers: &Consumers) -> Findings {
        let specs = [TensorSpec {
            name: "p".into(),
            data_type: DataType::Fp32,
            shape: vec![-1, -1],
            optional: false,
        }];
        let [old, new] = lists.map(|list| {
            let classes = Vec::from_iter(list.split(',').map(str::to_owned));
            let pick =
                is_by_name.map(|is_by_name| Pick { column: 0, class: Some(classes[0].clone()), is_by_name });
            let output = "p".to_owned();
            let source = "own".to_owned();
            let width = classes.len() as u32;
            [OutputClasses {
                output,
                source,
                width,
                classes,
                is_declared: false,
                is_in_responses: true,
                pick,
            }]
        });
        let mut findings = Findings::default();
        let old = Outputs { label: "v1", specs: &specs, classes: &old, json_outputs: &[] };
        findings.compare(old, Outputs { label: "v2", classes: &new, ..old }, consumers);
        findings
    }

    #[test]
    fn only_a_position_whose_class_has_moved_is_an_error() {
        let by = |written: &str| Consumers {
            settings: vec![("rank.by", written.to_owned())],
            ..Consumers::default()
        };
        let listing = Consumers { quality_classes: vec!["b".into(), "c".into()], ..Consumers::default() };
        for (lists, is_by_name, consumers, errors, warnings) in [
            (["b,c", "a,b,c"], Some(false), Consumers::default(), "pick it by its class, as in own[b]", 0),
            (["b,c", "a,b,c"], Some(true), Consumers::default(), "", 1),
            (["b,c", "a,c"], Some(false), Consumers::default(), "", 1),
            (["b,c", "b,c,d"], Some(false), Consumers::default(), "", 0),
            (["0,1", "0,1,2"], Some(false), Consumers::default(), "", 1),
            (["b,c", "a,b"], None, by("p[1]"), "set it to p[b]", 1),
            (["b,c", "a,b"], None, by("p[b]"), "", 1),
            (["b,c", "a,b"], None, by("p[c]"), "", 2),
            (["b,c", "a,b"], None, listing, "leave that setting out", 1),
            (["0,1", "0.0,1.0"], None, by("p[2]"), "", 0),
        ] {
            let found = compared(lists, is_by_name, &consumers);
            assert!(
                found.errors.concat().ends_with(errors) && found.errors.is_empty() == errors.is_empty(),
                "{found:?}"
            );
            assert_eq!(found.warnings.len(), warnings, "{found:?}");
        }
    }

    #[test]
    fn jobs_and_streams_are_named_with_the_columns_that_appear_and_vanish() {
        let consumers =
            Consumers { jobs: vec!["job 'nightly'".into(), "stream 'live'".into()], ..Consumers::default() };
        assert_eq!(
            compared(["b,c", "a,b"], None, &consumers).warnings[1],
            "v2 changes the columns of job 'nightly', stream 'live': the output gets p_a and loses p_c. \
             Runs fail if their table lacks a new column: add it, or choose the job's `outputs`"
        );
        let choosing_jobs =
            ["b", "c"].map(|class| (format!("job '{class}'"), vec![format!("p_{class}")])).into();
        assert_eq!(
            compared(["b,c", "a,b"], None, &Consumers { choosing_jobs, ..Consumers::default() }).warnings
                [1..],
            ["v2 has no p_c, which job 'c' has in `outputs`"]
        );
        assert_eq!(compared(["b,c", "b,d"], Some(true), &consumers).warnings, [""; 0]);
    }
}
