//! Compares the responses that have NaN or infinity with those of the stable version. Such a value is an ordinary null
//! in some outputs, so the stable version's responses show where it is expected.

use starling_domain::{Model, Ordinal};
use starling_serving::routing::routing_table::VersionId;
use starling_serving::traffic::non_finite::{CountsByOutput, NonFinite};
use starling_serving::traffic::stage_traffic::Traffic;
use starling_serving::traffic::{CellKey, TrafficCell};

/// With fewer responses, an optional output may not have been empty yet. Only the scores are compared then.
const RESPONSES_MIN: u64 = 100;

/// All responses that the stable version has given, also before the rollout.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Baseline {
    pub responses: u64,
    counts: NonFinite,
    outputs: Vec<String>,
}

/// The responses in which one output is not finite.
#[derive(Debug, Clone, PartialEq)]
pub struct Affected {
    /// `None` for the score.
    pub output: Option<String>,
    pub responses: u64,
    pub stable_responses: u64,
}

impl Affected {
    /// The most frequent of the outputs that were finite in the stable version's responses to the same rows.
    pub(super) fn largest(counts: &CountsByOutput) -> Option<Self> {
        let (output, responses) = counts.largest()?;
        Some(Self { output: Some(output.to_owned()), responses, stable_responses: 0 })
    }
}

impl Baseline {
    pub(super) fn new(model: &Model, stable: Ordinal, traffic: &Traffic) -> Self {
        let outputs = model.versions.get(&stable).into_iter().flat_map(|version| &version.signature.outputs);
        let mut baseline =
            Self { outputs: outputs.map(|output| output.name.clone()).collect(), ..Self::default() };
        let version = VersionId { model_id: model.id, ordinal: stable };
        for (_, cell) in
            traffic.requests.range(CellKey { version, epoch: 0 }..=CellKey { version, epoch: u64::MAX })
        {
            baseline.responses += cell.latency.count();
            baseline.counts.merge(&cell.non_finite);
        }
        baseline
    }

    /// The outputs of both versions that are not finite in some of the candidate's responses, the most frequent first.
    pub(super) fn affected_in(&self, candidate: &TrafficCell) -> Vec<Affected> {
        let own = &candidate.non_finite;
        let by_name = |name: &String| Affected {
            output: Some(name.clone()),
            responses: own.by_output.get(name),
            stable_responses: self.counts.by_output.get(name),
        };
        let mut affected = if self.responses < RESPONSES_MIN {
            vec![Affected { output: None, responses: own.scores, stable_responses: self.counts.scores }]
        } else {
            self.outputs.iter().map(by_name).collect()
        };
        affected.retain(|it| it.responses > 0);
        affected.sort_by_key(|it| std::cmp::Reverse(it.responses));
        affected
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use starling_domain::RolloutCommand;

    use super::super::testing::{CANDIDATE, STABLE, World, canary, max_error_rate};
    use super::*;

    /// Adds responses, of which `affected` have NaN in the output. The versions' score is `y`.
    fn respond(world: &mut World, version: Ordinal, responses: u64, output: &str, affected: u64) {
        world.requests(version, responses, 0, Duration::from_millis(1));
        let key = world.traffic.requests.keys().copied().rfind(|key| key.version.ordinal == version).unwrap();
        let scores = if output == "y" { affected } else { 0 };
        let found = NonFinite { scores, by_output: CountsByOutput([(output.to_owned(), affected)].into()) };
        world.traffic.requests.get_mut(&key).unwrap().non_finite.merge(&found);
    }

    #[test]
    fn nan_counts_where_the_stable_version_has_less_of_it() {
        for (stable_responses, stable_affected, output, affected, fails) in [
            (5_000, 0, "y", 100, true),
            (50, 0, "y", 100, true),
            (5_000, 1_500, "y", 600, false),
            (5_000, 1_500, "y", 1_200, true),
            (5_000, 0, "new", 2_000, false),
            (50, 0, "new", 2_000, false),
        ] {
            let mut world = World::start(canary(vec![max_error_rate(20_000)]));
            respond(&mut world, STABLE, stable_responses, "y", stable_affected);
            respond(&mut world, CANDIDATE, 2_000, output, affected);
            world.pass(Duration::from_secs(61));
            world.look();
            let plan = world.look();
            let line = plan.gates[0].line("v2", "v1");
            assert_eq!(plan.gates[0].fails(), fails, "{line}");
            assert_eq!(matches!(plan.command, Some(RolloutCommand::Advance { .. })), !fails, "{line}");
            assert_eq!(
                line.ends_with(&format!("is NaN or infinite in {affected} responses")),
                fails,
                "{line}"
            );
        }
    }
}
