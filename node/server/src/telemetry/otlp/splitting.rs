//! Splits an export into messages that a collector accepts. A gRPC server takes 4 MiB by default.

use opentelemetry_proto::tonic::metrics::v1::Metric;
use opentelemetry_proto::tonic::metrics::v1::metric::Data;
use prost::Message;

/// Leaves room for the resource and for the framing of each item.
const ITEM_BYTES_MAX: usize = 2 << 20;

/// Groups items in their order. An item that is too large by itself gets a group of its own.
pub(super) fn split<T: Message>(items: Vec<T>) -> Vec<Vec<T>> {
    let mut groups = Vec::<Vec<T>>::new();
    let mut bytes = 0;
    for item in items {
        let size = item.encoded_len();
        bytes += size;
        match groups.last_mut() {
            Some(group) if bytes <= ITEM_BYTES_MAX => group.push(item),
            _ => {
                groups.push(vec![item]);
                bytes = size;
            }
        }
    }
    groups
}

/// Also splits the data points of a single metric, which may have a series for each of thousands of versions.
pub(super) fn split_metrics(metrics: Vec<Metric>) -> Vec<Vec<Metric>> {
    split(metrics.into_iter().flat_map(split_points).collect())
}

fn split_points(mut metric: Metric) -> Vec<Metric> {
    if metric.encoded_len() <= ITEM_BYTES_MAX {
        return vec![metric];
    }
    let mut second = metric.clone();
    let has_split = match (&mut metric.data, &mut second.data) {
        (Some(Data::Sum(one)), Some(Data::Sum(other))) => halve(&mut one.data_points, &mut other.data_points),
        (Some(Data::Gauge(one)), Some(Data::Gauge(other))) => {
            halve(&mut one.data_points, &mut other.data_points)
        }
        (Some(Data::Histogram(one)), Some(Data::Histogram(other))) => {
            halve(&mut one.data_points, &mut other.data_points)
        }
        _ => false,
    };
    if has_split { [metric, second].into_iter().flat_map(split_points).collect() } else { vec![second] }
}

/// Moves the second half of `points` to `rest`. Returns false if there are too few.
fn halve<T>(points: &mut Vec<T>, rest: &mut Vec<T>) -> bool {
    let has_two = points.len() >= 2;
    if has_two {
        *rest = points.split_off(points.len() / 2);
    }
    has_two
}

#[cfg(test)]
mod tests {
    use opentelemetry_proto::tonic::metrics::v1::{Gauge, NumberDataPoint};
    use opentelemetry_proto::tonic::resource::v1::Resource;

    use super::super::attributes::text;
    use super::super::metrics::message;
    use super::*;

    #[test]
    fn no_message_exceeds_the_limit_of_grpc_and_no_data_point_is_lost() {
        let gauge = |points: std::ops::Range<u64>| {
            let point = |time_unix_nano| NumberDataPoint {
                attributes: vec![text("model", "x".repeat(10_000))],
                time_unix_nano,
                ..NumberDataPoint::default()
            };
            Metric {
                data: Some(Data::Gauge(Gauge { data_points: points.map(point).collect() })),
                ..Metric::default()
            }
        };
        let mut times = Vec::new();
        for part in split_metrics(vec![gauge(0..3), gauge(3..900), gauge(900..1_000)]) {
            for metric in &part {
                if let Some(Data::Gauge(gauge)) = &metric.data {
                    times.extend(gauge.data_points.iter().map(|point| point.time_unix_nano));
                }
            }
            assert!(message(part, &Resource::default()).encoded_len() < 4 << 20);
        }
        assert_eq!(times, Vec::from_iter(0..1_000));
    }
}
