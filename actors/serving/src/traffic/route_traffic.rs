//! Builds the API's description of routes: their weights, with the traffic of the whole cluster. A cell holds the
//! counts of one version at one epoch (route revision).

use std::collections::BTreeMap;

use starling_domain::Ordinal;
use starling_proto::admin::{Route, ShadowTraffic, VersionTraffic, WeightedVersion, shadow_traffic};
use starling_proto::peer::NodeReport;

use super::cluster_traffic::{merged, shadow_cells};
use super::{CellKey, TrafficCell};
use crate::routing::routing_table::{RoutedModel, RoutingTable, VersionId};
use crate::traffic::shadow_cells::{OutputCount, ShadowCell};

/// Routes sorted by model name; if `model` is empty, those of all models. Traffic is sorted by epoch and then
/// version; epoch 0 represents all older ones.
pub fn routes_with_traffic(table: &RoutingTable, model: &str, reports: &[NodeReport]) -> Vec<Route> {
    let cells = merged(reports);
    let copies = shadow_cells(reports);
    let mut reported_by: Vec<u64> = reports.iter().map(|report| report.node_id).collect();
    reported_by.sort_unstable();
    let models = if model.is_empty() { table.models_by_name() } else { Vec::from_iter(table.model(model)) };
    models.iter().filter_map(|routed| route_of(routed, &cells, &copies, &reported_by)).collect()
}

fn route_of(
    model: &RoutedModel,
    cells: &BTreeMap<CellKey, TrafficCell>,
    copies: &BTreeMap<CellKey, ShadowCell>,
    reported_by: &[u64],
) -> Option<Route> {
    let route = model.route.as_ref()?;
    let label = |ordinal| match model.version(ordinal) {
        Some(version) => version.version.label.to_string(),
        None => ordinal.to_string(),
    };
    let weights = route
        .weights
        .iter()
        .map(|(ordinal, weight)| WeightedVersion { version: label(*ordinal), weight_ppm: weight.get() });

    let traffic = for_model(model.model.id, cells).into_iter().map(|(key, cell)| VersionTraffic {
        version: label(key.version.ordinal),
        epoch: key.epoch,
        requests: cell.requests,
        errors: cell.errors,
        turned_away: cell.turned_away,
        declined: cell.declined,
        refused: cell.refused,
        wrong_input: cell.refused,
        latency_p50_us: cell.latency.quantile_micros(0.5).unwrap_or(0.0),
        latency_p99_us: cell.latency.quantile_micros(0.99).unwrap_or(0.0),
    });

    let copies = for_model(model.model.id, copies);
    let to_shadow_traffic =
        |(key, cell): (&CellKey, &ShadowCell)| shadow_traffic_of(label(key.version.ordinal), key.epoch, cell);
    Some(Route {
        model: model.model.name.to_string(),
        epoch: route.epoch.get(),
        weights: weights.collect(),
        traffic: traffic.collect(),
        shadow_traffic: copies.into_iter().map(to_shadow_traffic).collect(),
        reported_by: reported_by.to_vec(),
        ..Route::default()
    })
}

/// The counts of a model, by epoch and then version.
fn for_model<C>(model_id: u64, cells: &BTreeMap<CellKey, C>) -> Vec<(&CellKey, &C)> {
    let first = |model_id| CellKey { version: VersionId { model_id, ordinal: Ordinal::new(0) }, epoch: 0 };
    let mut cells: Vec<(&CellKey, &C)> = cells.range(first(model_id)..first(model_id + 1)).collect();
    cells.sort_by_key(|(key, _)| (key.epoch, key.version.ordinal));
    cells
}

fn shadow_traffic_of(version: String, epoch: u64, cell: &ShadowCell) -> ShadowTraffic {
    let output = |(output, count): (&String, &OutputCount)| shadow_traffic::Output {
        output: output.clone(),
        compared: count.compared,
        agreed: count.agreed,
    };
    let dropped = cell.dropped.iter().map(|(reason, copies)| (reason.as_str().to_owned(), *copies));
    ShadowTraffic {
        version,
        epoch,
        copies: cell.copies,
        compared: cell.compared,
        agreed: cell.agreed,
        declined: cell.declined,
        errors: cell.errors,
        dropped: dropped.collect(),
        outputs: cell.outputs.iter().map(output).collect(),
        latency_p50_us: cell.latency.quantile_micros(0.5).unwrap_or(0.0),
        latency_p99_us: cell.latency.quantile_micros(0.99).unwrap_or(0.0),
        live_latency_p50_us: cell.live_latency.quantile_micros(0.5).unwrap_or(0.0),
        live_latency_p99_us: cell.live_latency.quantile_micros(0.99).unwrap_or(0.0),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::fault::Fault;
    use crate::routing::test_states::TestState;
    use crate::traffic::{RequestOutcome, TrafficRecorder};

    #[test]
    fn a_route_shows_its_weights_and_the_traffic_of_all_nodes() {
        let mut cluster = TestState::default();
        let first = cluster.register("digits");
        cluster.ready("digits", first);
        let other = cluster.register("other");
        cluster.ready("other", other);

        let table = RoutingTable::default().updated(&cluster.state).unwrap();
        let model = table.model("digits").unwrap();
        let key = CellKey { version: model.representative().unwrap().id, epoch: model.epoch() };
        let reports: Vec<NodeReport> = [7, 3]
            .into_iter()
            .map(|node_id| {
                let recorder = TrafficRecorder::default();
                recorder.record(key, RequestOutcome::Answered(Duration::from_micros(200)));
                recorder.record(key, RequestOutcome::Failed(Fault::Version));
                recorder.record(key, RequestOutcome::Failed(Fault::Request));
                recorder.record(key, RequestOutcome::Failed(Fault::Shortage));
                let cells = recorder.read().to_wire();
                NodeReport { node_id, boot: 1, sequence: 1, cells, ..NodeReport::default() }
            })
            .collect();

        let routes = routes_with_traffic(&table, "digits", &reports);
        assert_eq!(routes.len(), 1);
        let route = &routes[0];
        assert_eq!((route.model.as_str(), route.epoch), ("digits", 3));
        assert_eq!(route.weights, [WeightedVersion { version: "v1".into(), weight_ppm: 1_000_000 }]);
        assert_eq!(route.reported_by, [3, 7]);

        let traffic = &route.traffic[0];
        assert_eq!((traffic.version.as_str(), traffic.epoch), ("v1", 3));
        assert_eq!((traffic.requests, traffic.errors), (8, 2));
        assert_eq!((traffic.wrong_input, traffic.turned_away), (2, 2));
        assert!((198.0..=202.0).contains(&traffic.latency_p99_us), "{}", traffic.latency_p99_us);
        assert_eq!(routes_with_traffic(&table, "", &reports).len(), 2);
    }
}
