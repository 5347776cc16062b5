//! Sums the nodes' findings about bad data by model and caller, and puts them into words.

use std::collections::BTreeMap;

use jiff::Timestamp;
use starling_proto::peer::node_report::bad_data::{Kind, Problem};
use starling_statistics::input_health::LEARNED_AFTER_S;
use starling_strings::with_commas;

use super::{ClusterView, ObjectRef, Reading, Unit};

const PROBLEMS_MAX: usize = 6;

/// The findings of all nodes about one caller of one model.
#[derive(Default)]
struct Summed {
    problems: Vec<Problem>,
    further_inputs: usize,
}

/// Whether problems of this kind come from the values of an input, and not from failed requests.
fn is_about_values(kind: Kind) -> bool {
    !matches!(kind, Kind::Refused | Kind::DeadLetters | Kind::NonFinite)
}

impl Summed {
    fn add(&mut self, problem: &Problem) {
        let is_same = |known: &&mut Problem| {
            known.kind == problem.kind && (known.name == problem.name || !is_about_values(known.kind()))
        };
        let Some(known) = self.problems.iter_mut().find(is_same) else {
            return self.problems.push(problem.clone());
        };
        known.affected = known.affected.saturating_add(problem.affected);
        known.total = known.total.saturating_add(problem.total);
        known.since_unix_s = known.since_unix_s.min(problem.since_unix_s);
        // A node that has restarted has forgotten the routine.
        known.is_withheld |= problem.is_withheld;
        if known.name.is_empty() {
            known.name.clone_from(&problem.name);
        }
    }

    fn into_reading(mut self, subject: ObjectRef, is_wanted: fn(Kind) -> bool) -> Option<Reading> {
        self.problems.retain(|problem| !problem.is_withheld && is_wanted(problem.kind()));
        self.problems.sort_by_key(|problem| is_about_values(problem.kind()));
        let since = time(self.problems.iter().map(|problem| problem.since_unix_s).min()?);
        let mut parts = Vec::from_iter(self.problems.iter().take(PROBLEMS_MAX).map(describe));

        let changes = self.problems.iter().filter(|problem| is_about_values(problem.kind()));
        let further = self.further_inputs + self.problems.len().saturating_sub(PROBLEMS_MAX);
        if further > 0 {
            parts.push(format!("other inputs that have changed: {}", with_commas(further as u64)));
        }
        let learnable = changes.filter(|problem| problem.kind() != Kind::Respelled);
        if let Some(first_s) = learnable.map(|problem| problem.since_unix_s).min() {
            let learned = time(first_s.saturating_add(LEARNED_AFTER_S.into()));
            parts.extend(learned.map(|at| format!("if it lasts, it counts as usual from {at}")));
        }
        Some(Reading { since, ..Reading::fact(subject, parts.join("; ")) })
    }
}

fn time(unix_s: u64) -> Option<Timestamp> {
    Timestamp::from_second(unix_s.try_into().ok()?).ok()
}

fn describe(problem: &Problem) -> String {
    let Problem { name, affected, total, .. } = problem;
    let counts = format!("{} of {}", with_commas(*affected), with_commas(*total));
    let last = if name.is_empty() { String::new() } else { format!(", the last for `{name}`") };
    let change = match problem.kind() {
        Kind::Refused => return format!("{counts} requests were refused{last}"),
        Kind::DeadLetters => return format!("{counts} messages were dead letters{last}"),
        Kind::NonFinite => return format!("{name} returned NaN or infinity for {counts} requests"),
        Kind::Stuck => return format!("`{name}` is stuck on one value"),
        Kind::Swapped => return format!("`{name}` looks swapped with another input"),
        Kind::NullValues => "is null",
        Kind::High => "is far above its usual range",
        Kind::Low => "is far below its usual range",
        Kind::NewCategories => "has new categories",
        Kind::Respelled => "differs from a trained category in case or spaces",
    };
    let share = Unit::Ratio.format_amount(*affected as f64 / (*total).max(1) as f64);
    format!("`{name}` {change} in {share} of requests")
}

/// A reading for each caller that has a problem of a wanted kind.
pub fn readings(cluster: &ClusterView<'_>, is_wanted: fn(Kind) -> bool) -> Vec<Reading> {
    let mut by_model = BTreeMap::<u64, BTreeMap<&str, Summed>>::new();
    for finding in cluster.live_reports().flat_map(|report| &report.bad_data) {
        let summed = by_model.entry(finding.model_id).or_default().entry(&finding.caller).or_default();
        finding.problems.iter().for_each(|problem| summed.add(problem));
        summed.further_inputs = summed.further_inputs.max(finding.further_inputs as usize);
    }
    let mut readings = Vec::new();
    for model in cluster.models() {
        for (caller, summed) in by_model.remove(&model.id).unwrap_or_default() {
            let subject = ObjectRef::Caller { model: model.name.as_str().into(), caller: caller.into() };
            readings.extend(summed.into_reading(subject, is_wanted));
        }
    }
    readings
}

#[cfg(test)]
mod tests {
    use super::*;

    fn summed(problems: &[(Kind, &str, bool)]) -> Option<String> {
        let mut summed = Summed::default();
        for &(kind, name, is_withheld) in problems {
            let name = name.to_owned();
            summed.add(&Problem {
                kind: kind.into(),
                name,
                affected: 600,
                total: 800,
                since_unix_s: 0,
                is_withheld,
            });
        }
        summed.into_reading(ObjectRef::Cluster, |_| true).map(|reading| reading.reason)
    }

    #[test]
    fn the_nodes_are_summed_and_a_routine_on_one_is_a_routine_on_all() {
        assert_eq!(
            summed(&[(Kind::High, "km", false), (Kind::Refused, "", false), (Kind::Refused, "age", false)])
                .unwrap(),
            "1,200 of 1,600 requests were refused, the last for `age`; `km` is far above its usual range in 75% of \
             requests; if it lasts, it counts as usual from 1970-01-02T00:00:00Z"
        );
        assert_eq!(summed(&[(Kind::NullValues, "km", false), (Kind::NullValues, "km", true)]), None);
    }
}
