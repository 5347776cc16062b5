//! Finds the metrics of a quality report by their names.

use starling_proto::admin::QualityResponse;
use starling_statistics::quality::{CustomMetric, Metric};
use strum::VariantArray;

/// The built-in metrics, and the custom ones of this response, each with its name.
pub fn named_metrics(response: &QualityResponse) -> impl Iterator<Item = (&str, Metric)> {
    let custom = response.custom_metrics.iter().zip(0..=u8::MAX).map(|(custom, index)| {
        let metric = CustomMetric {
            index,
            is_better_if_larger: custom.higher_is_better,
            reads_prediction: custom.reads_prediction,
        };
        (custom.name.as_str(), Metric::Custom(metric))
    });
    Metric::VARIANTS.iter().copied().map(|metric| (metric.name(), metric)).chain(custom)
}

pub fn find_metric(response: &QualityResponse, name: &str) -> Option<Metric> {
    named_metrics(response).find(|(known, _)| *known == name).map(|(_, metric)| metric)
}
