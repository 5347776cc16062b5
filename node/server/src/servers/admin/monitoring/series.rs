//! Recent time series of a model, a node or a Kafka stream, for plots. Each node keeps its own counts, and the node
//! that receives the request sums them.
//! A `HistoryBucket` holds one node's counts for one time bucket. A `Signal` is a metric that alerts can watch.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use starling_domain::{NodeId, Ordinal, Rejection, ResourceKey};
use starling_jobs::Job;
use starling_monitoring::alerts::{Signal, Unit};
use starling_proto::admin::series_request::About;
use starling_proto::admin::series_response::Line;
use starling_proto::admin::{SeriesRequest, SeriesResponse};
use starling_proto::peer::{Piece as HistoryBucket, PiecesRequest as BucketsRequest};
use starling_resources::Kind;
use starling_serving::traffic::history::PlotSteps;
use starling_serving::traffic::history::merging::counted;
use starling_serving::traffic::windows::WindowCounts;
use tonic::Status;

use super::rates;
use super::rates::SeriesId;
use crate::caller::Caller;
use crate::node::Node;
use crate::servers::admin::{invalid, lists, resources};
use crate::servers::errors::propose_status;

const DEFAULT_SPAN_S: u64 = 3_600;
const DEFAULT_POINTS: u64 = 120;
/// Maximum part of the caller's timeout that is spent on requests to other nodes.
const PEERS_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of versions that get their own lines in a plot. Those with the most requests are chosen.
const VERSIONS_MAX: usize = 10;

const REQUEST_SIGNALS: [Signal; 5] = [
    Signal::RequestRate,
    Signal::ErrorRatio,
    Signal::TurnedAwayRatio,
    Signal::LatencyP50,
    Signal::LatencyP99,
];
const MACHINE_SIGNALS: [Signal; 5] =
    [Signal::Cpu, Signal::Memory, Signal::DiskFree, Signal::GpuUtilization, Signal::GpuMemory];
/// Messages that a stream scores per second. No alert watches them, so they are not a signal.
pub(super) const STREAM_RATE: &str = "streamRate";

/// Request counts of all nodes in one step of a plot's time axis.
#[derive(Debug, Clone, Default)]
struct StepCounts {
    per_second: f64,
    recent: WindowCounts,
}

pub(crate) async fn series(
    node: Arc<Node>,
    request: SeriesRequest,
    Caller { timeout, models, .. }: Caller,
) -> Result<SeriesResponse, Status> {
    let running = node.running()?;
    // The local state is sufficient, and is available without a quorum.
    let state = running.consensus.applied().state;

    let now_s = u64::try_from(Timestamp::now().as_second()).unwrap_or_default();
    let or_else = |requested: u64, default| if requested == 0 { default } else { requested };
    let steps = PlotSteps::until(
        now_s,
        or_else(request.span_s, DEFAULT_SPAN_S),
        or_else(request.points.into(), DEFAULT_POINTS),
    );
    let wanted = BucketsRequest {
        now_s,
        from_s: steps.start_s,
        until_s: steps.end_s(),
        step_s: steps.step_s,
        ..BucketsRequest::default()
    };

    let reports = running.inference.reports();
    let timeout = PEERS_TIMEOUT.min(timeout / 2);
    let members: Vec<NodeId> = state.members.iter().map(|member| member.node_id).collect();
    let nothing_named = || Status::invalid_argument("name a model, a node or a job");
    let (lines, missing) = match request.about {
        None if !request.rates_of.is_empty() => {
            let objects = rates::find_objects(&request.rates_of, &state, &models)?;
            let model_id =
                |(_, id): &(String, SeriesId)| if let SeriesId::Model(id) = id { Some(*id) } else { None };
            let model_ids = objects.iter().filter_map(model_id).collect();
            let wanted = BucketsRequest { rates: true, model_ids, ..wanted };
            let (nodes, missing) = reports.fetch_history(members.clone(), wanted, timeout).await;

            // The histories are in the order of `members`, without the missing nodes.
            let reachable = members.into_iter().filter(|node_id| !missing.contains(node_id));
            let nodes: Vec<(NodeId, Vec<HistoryBucket>)> = reachable.zip(nodes).collect();
            (
                objects
                    .into_iter()
                    .map(|(object_name, id)| rates::rate(&steps, &nodes, object_name, id))
                    .collect(),
                missing,
            )
        }
        Some(About::Model(name)) => {
            let selected = lists::selected(&state, &name, &models)?;
            if name.is_empty() {
                return Err(nothing_named());
            }
            let model = selected.first().ok_or_else(nothing_named)?;
            let wanted = BucketsRequest { model_id: model.id, ..wanted };
            let (nodes, missing) = reports.fetch_history(members, wanted, timeout).await;
            let label = |ordinal: Ordinal| Some(model.versions.get(&ordinal)?.label.to_string());
            (for_model(&steps, &nodes, label), missing)
        }
        Some(About::NodeId(node_id)) => {
            let node_id = NodeId::new(node_id);
            if state.members.get(node_id).is_none() {
                return Err(propose_status(&Rejection::UnknownNode(node_id).into()));
            }
            let (nodes, missing) = reports.fetch_history(vec![node_id], wanted, timeout).await;
            (for_node(&steps, &nodes), missing)
        }
        Some(About::Job(name)) => {
            let key = ResourceKey {
                kind: Job::NAME.parse().map_err(invalid)?,
                name: name.parse().map_err(invalid)?,
            };
            let job_uid = resources::find_visible(&state, &key, &models)?.uid.get();
            let wanted = BucketsRequest { job_uid, ..wanted };
            let (nodes, missing) = reports.fetch_history(members, wanted, timeout).await;
            (for_stream(&steps, &nodes), missing)
        }
        None => return Err(nothing_named()),
    };

    Ok(SeriesResponse {
        start_unix_s: steps.start_s,
        step_s: steps.step_s,
        lines,
        missing: missing.into_iter().map(NodeId::get).collect(),
    })
}

impl StepCounts {
    fn add(&mut self, bucket: &HistoryBucket, recent: &WindowCounts) {
        self.per_second += per_second(recent.requests, bucket);
        self.recent.merge(recent);
    }

    fn value(&self, signal: Signal) -> Option<f64> {
        let quantile = |quantile| Some(self.recent.latency.quantile_micros(quantile)? / 1e6);
        match signal {
            Signal::ErrorRatio => self.recent.error_ratio(),
            Signal::TurnedAwayRatio => self.recent.rejected_ratio(),
            Signal::LatencyP50 => quantile(0.5),
            Signal::LatencyP99 => quantile(0.99),
            _ => Some(self.per_second),
        }
    }
}

pub(super) fn per_second(requests: u64, bucket: &HistoryBucket) -> f64 {
    requests as f64 * 1e3 / bucket.seen_ms.max(1_000) as f64
}

/// Returns the lines for all versions together, then those of each of the busiest versions. A deleted version, for
/// which `label` returns `None`, gets no lines of its own.
fn for_model(
    steps: &PlotSteps,
    nodes: &[Vec<HistoryBucket>],
    label: impl Fn(Ordinal) -> Option<String>,
) -> Vec<Line> {
    let mut overall: Vec<Option<StepCounts>> = vec![None; steps.count];
    let mut by_version: BTreeMap<Ordinal, Vec<StepCounts>> = BTreeMap::new();
    for (index, bucket) in indexed_buckets(steps, nodes) {
        let overall = overall[index].get_or_insert_default();
        for (version, recent) in bucket.versions.iter().map(counted) {
            overall.add(bucket, &recent);
            let version_entry = by_version.entry(version.ordinal);
            version_entry.or_insert_with(|| vec![StepCounts::default(); steps.count])[index]
                .add(bucket, &recent);
        }
    }

    let requests = |counted: &[StepCounts]| counted.iter().map(|step| step.recent.requests).sum::<u64>();
    let mut busiest: Vec<(Ordinal, Vec<StepCounts>)> = by_version.into_iter().collect();
    busiest.sort_by_key(|(_, counted)| Reverse(requests(counted)));
    busiest.truncate(VERSIONS_MAX);
    busiest.sort_by_key(|(ordinal, _)| *ordinal);

    let mut lines = for_requests("", overall.iter().map(Option::as_ref));
    for (ordinal, counted) in &busiest {
        let Some(label) = label(*ordinal) else { continue };
        // A step for which no node has data is a gap in the version's lines too, and not a zero.
        let known = overall.iter().zip(counted).map(|(overall, counted)| overall.as_ref().map(|_| counted));
        lines.extend(for_requests(&label, known));
    }

    lines
}

fn for_requests<'a>(version: &str, steps: impl Iterator<Item = Option<&'a StepCounts>>) -> Vec<Line> {
    let steps: Vec<_> = steps.collect();
    let to_line = |signal: Signal| {
        let values = steps.iter().map(|counted| counted.and_then(|counted| counted.value(signal)));
        Line { version: version.to_owned(), ..line(signal.name(), signal.unit(), values) }
    };
    REQUEST_SIGNALS.into_iter().map(to_line).collect()
}

/// Returns the lines of a node's resource usage and request rate. GPU lines without data are left out.
fn for_node(steps: &PlotSteps, nodes: &[Vec<HistoryBucket>]) -> Vec<Line> {
    let mut buckets: Vec<Option<&HistoryBucket>> = vec![None; steps.count];
    indexed_buckets(steps, nodes).for_each(|(index, bucket)| buckets[index] = Some(bucket));
    let to_line = |signal: Signal| {
        let value = |bucket: &Option<&HistoryBucket>| {
            let machine = (*bucket)?.machine?;
            match signal {
                Signal::Cpu => machine.cpu,
                Signal::Memory => machine.memory,
                Signal::DiskFree => machine.disk_free,
                Signal::GpuUtilization => machine.gpu_utilization,
                _ => machine.gpu_memory,
            }
        };
        line(signal.name(), signal.unit(), buckets.iter().map(value))
    };
    let mut lines: Vec<Line> = MACHINE_SIGNALS.into_iter().map(to_line).collect();
    lines.retain(|line| !line.signal.starts_with("gpu") || line.values.iter().any(|value| !value.is_nan()));
    let rates = buckets.iter().map(|bucket| bucket.map(|bucket| per_second(bucket.requests, bucket)));
    lines.push(line(Signal::RequestRate.name(), Unit::Rate, rates));
    lines
}

fn for_stream(steps: &PlotSteps, nodes: &[Vec<HistoryBucket>]) -> Vec<Line> {
    let mut sums: Vec<Option<(f64, f64)>> = vec![None; steps.count];
    for (index, bucket) in indexed_buckets(steps, nodes) {
        for stream in &bucket.streams {
            let (per_second, lag) = sums[index].get_or_insert_default();
            *per_second += stream.per_second;
            *lag += stream.lag;
        }
    }
    vec![
        line(STREAM_RATE, Unit::Rate, sums.iter().map(|sum| sum.map(|(per_second, _)| per_second))),
        line(Signal::StreamLag.name(), Unit::Count, sums.iter().map(|sum| sum.map(|(_, lag)| lag))),
    ]
}

/// All time buckets with the index of their step.
fn indexed_buckets<'a>(
    steps: &PlotSteps,
    nodes: &'a [Vec<HistoryBucket>],
) -> impl Iterator<Item = (usize, &'a HistoryBucket)> {
    nodes.iter().flatten().filter_map(move |bucket| Some((steps.index_of(bucket.start_s)?, bucket)))
}

pub(super) fn line(signal: &str, unit: Unit, values: impl Iterator<Item = Option<f64>>) -> Line {
    Line {
        signal: signal.to_owned(),
        unit: unit.name().to_owned(),
        values: values.map(|value| value.unwrap_or(f64::NAN)).collect(),
        ..Line::default()
    }
}

#[cfg(test)]
mod tests {
    use starling_proto::peer::node_report::Machine;
    use starling_proto::peer::piece::{Stream, Version};

    use super::*;

    const STEPS: PlotSteps = PlotSteps { start_s: 600, step_s: 60, count: 3 };

    fn bucket(start_s: u64, seen_ms: u64, versions: &[(u64, u64, u64)]) -> HistoryBucket {
        let version = |(ordinal, answered, errors): &(u64, u64, u64)| Version {
            model_id: 7,
            ordinal: *ordinal,
            requests: answered + errors,
            answered: *answered,
            errors: *errors,
            ..Version::default()
        };
        let versions = versions.iter().map(version).collect();
        HistoryBucket { start_s, seen_ms, requests: 120, versions, ..HistoryBucket::default() }
    }

    /// Name, version and values of each line that has any; `-` where a value is absent.
    fn in_short(lines: &[Line]) -> Vec<String> {
        let has_values = |line: &&Line| line.values.iter().any(|value| !value.is_nan());
        let formatted = |value: &f64| if value.is_nan() { "-".to_owned() } else { format!("{value:.2}") };
        let line = |line: &Line| {
            let values: Vec<String> = line.values.iter().map(formatted).collect();
            format!("{}({}) {}", line.signal, line.version, values.join(" "))
        };
        lines.iter().filter(has_values).map(line).collect()
    }

    #[test]
    fn the_counts_of_all_nodes_are_added_and_a_step_that_nobody_reported_is_absent() {
        let nodes = [
            vec![bucket(600, 60_000, &[(1, 57, 3)]), bucket(720, 60_000, &[])],
            // This node started within the minute. The last time bucket is beyond the plot.
            vec![bucket(600, 30_000, &[(1, 30, 0), (2, 15, 15)]), bucket(780, 60_000, &[(1, 9, 0)])],
        ];
        let overall = ["requestRate() 3.00 - 0.00", "errorRatio() 0.15 - -", "turnedAwayRatio() 0.00 - -"];
        let label = |ordinal: Ordinal| (ordinal.get() == 2).then(|| "v2".to_owned());
        let lines = in_short(&for_model(&STEPS, &nodes, label));
        assert_eq!(lines[..3], overall);
        let of_version =
            ["requestRate(v2) 1.00 - 0.00", "errorRatio(v2) 0.50 - -", "turnedAwayRatio(v2) 0.00 - -"];
        assert_eq!(lines[3..], of_version);
    }

    #[test]
    fn a_node_has_no_line_of_gpus_that_it_does_not_have() {
        let machine = Some(Machine { cpu: Some(0.5), memory: Some(0.25), ..Machine::default() });
        let nodes = [vec![HistoryBucket { machine, ..bucket(660, 60_000, &[]) }]];
        let lines = for_node(&STEPS, &nodes);
        let signals: Vec<&str> = lines.iter().map(|line| line.signal.as_str()).collect();
        assert_eq!(signals, ["cpu", "memory", "diskFree", "requestRate"]);
        assert_eq!(in_short(&lines), ["cpu() - 0.50 -", "memory() - 0.25 -", "requestRate() - 2.00 -"]);
    }

    #[test]
    fn a_stream_is_the_sum_of_its_parts() {
        let part = |start_s, per_second, lag| HistoryBucket {
            streams: vec![Stream { uid: 9, per_second, lag }],
            ..bucket(start_s, 60_000, &[])
        };
        let nodes = [vec![part(600, 10.0, 1.0), part(660, 20.0, 0.0)], vec![part(600, 5.0, 2.0)]];
        let lines = for_stream(&STEPS, &nodes);
        assert_eq!(in_short(&lines), ["streamRate() 15.00 20.00 -", "streamLag() 3.00 0.00 -"]);
    }
}
