//! Finds since when something is wrong, as far as the log or the reports of nodes tell. Pure.

use std::sync::Arc;

use jiff::Timestamp;
use serde_json::Value;
use starling_domain::{NodeId, Resource, State};
use starling_proto::peer::node_report::Machine;

use super::readings::Sight;
use super::{Signal, ends};
use crate::contacts::Contact;
use crate::jobs::Job;
use crate::jobs::controller::due_end;
use crate::jobs::run::{Stage, runs_of};
use crate::resources::{Kind, all_of};
use crate::tokens::Token;

/// Returns the time since which a fact holds, in microseconds. `name` is the name of its subject.
pub(super) fn began(sight: &Sight<'_>, signal: Signal, name: &str) -> Option<u64> {
    let state = sight.state;
    match signal {
        // Time of the node's last report, by the leader's clock.
        Signal::NodeDown => {
            let last = sight.reports.iter().find(|report| report.node_id.to_string() == name)?;
            sight.problem_of(NodeId::new(last.node_id)).filter(|problem| problem.is_of_network())?;
            let at =
                |machine: Machine| machine.unix_us.checked_add_signed(machine.clock_ahead_us.checked_neg()?);
            last.machine.and_then(at).filter(|at| *at > 0)
        }
        Signal::ContactFailing => {
            let status: Value = serde_json::from_str(named::<Contact>(state, name)?.status.as_ref()?).ok()?;
            unix_micros(status["since"].as_str()?)
        }
        Signal::JobFailed => {
            let mut runs = runs_of(named::<Job>(state, name)?).into_iter();
            unix_micros(&runs.rfind(|run| run.run.state == Stage::Failed)?.run.ended)
        }
        Signal::JobLate => micros(due_end(named::<Job>(state, name)?)?),
        Signal::TokenExpiring => {
            let end = ends::expiry(named::<Token>(state, name)?)?;
            micros(end).filter(|_| end <= Timestamp::now())
        }
        _ => None,
    }
}

/// Converts a time in RFC 3339.
pub(super) fn unix_micros(time: &str) -> Option<u64> {
    micros(time.parse().ok()?)
}

fn micros(time: Timestamp) -> Option<u64> {
    u64::try_from(time.as_microsecond()).ok()
}

fn named<'a, K: Kind>(state: &'a State, name: &str) -> Option<&'a Arc<Resource>> {
    all_of::<K>(state).find(|resource| resource.key.name.as_str() == name)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;
    use starling_domain::codec::FEATURE_LEVEL_SUPPORTED;
    use starling_domain::resources::Expected;
    use starling_domain::{Command, ResourceCommand};
    use starling_proto::peer::NodeReport;

    use super::super::readings::tests::{live, no_absences};
    use super::*;
    use crate::resources::Document;
    use crate::test_states::TestState;

    #[test]
    fn a_beginning_comes_from_the_log_or_from_reports_or_is_not_known() {
        let mut cluster = TestState::default();
        let gone = cluster.join().get();
        cluster.raise(FEATURE_LEVEL_SUPPORTED.get());
        let spec = json!({ "role": "viewer", "sha256": "0".repeat(64), "expires": "1970-01-05T00:00:00Z" });
        let document = json!({ "apiVersion": "starling/v1", "kind": "Token", "metadata": { "name": "ci" }, "spec": spec });
        let Document { key, text, needs, .. } = Document::read(document).unwrap();
        let put = ResourceCommand::Put { key, document: text, needs, expected: Expected::Anything };
        cluster.apply(Command::Resource(put));
        let machine =
            Some(Machine { unix_us: 3_607_000_000, clock_ahead_us: 3_600_000_000, ..Machine::default() });
        let reports = [NodeReport { node_id: gone, machine, ..NodeReport::default() }];
        let live = live(&[]);
        let sight = Sight::new(&cluster.state, &live, &reports, &no_absences);
        let day = 86_400_000_000;
        for (signal, name, expected) in [
            (Signal::NodeDown, gone.to_string(), Some(7_000_000)),
            (Signal::NodeDown, "1".to_owned(), None),
            (Signal::TokenExpiring, "ci".to_owned(), Some(4 * day)),
            (Signal::JobFailed, "nightly".to_owned(), None),
            (Signal::ErrorRatio, "digits".to_owned(), None),
        ] {
            assert_eq!(began(&sight, signal, &name), expected, "{signal:?} {name}");
        }
    }
}
