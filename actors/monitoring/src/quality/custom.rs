//! The setting `customMetrics` of a model's `quality`.

use schemars::JsonSchema;
use serde::Deserialize;
use starling_domain::rollouts::CustomMetricName;
use starling_resources::FieldError;
use starling_statistics::quality::{CustomQuery, Metric};
use strum::VariantArray;

use super::{Quality, invalid};

const METRICS_MAX: usize = 4;
pub(super) const NOT_FOR_RANKERS: &str = "does not apply to a ranker's lists; set `task` to measure its rows";

/// A metric of your own, such as the share of the money that a fraud model catches.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct CustomMetricSpec {
    /// `avg(X)` or `sum(X) / sum(Y)`, over `label`, `prediction`, `score`, `inputs.NAME` and `kept.NAME`.
    pub sql: String,
    /// The direction in which the metric improves.
    pub better: Better,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum Better {
    /// As for a gain.
    Higher,
    /// As for a cost or an error.
    Lower,
}

impl Quality {
    /// Checks the number and the names of the metrics, but not their SQL, because a node has no SQL parser.
    /// `starling apply` refuses invalid SQL. If some is stored anyway, reports show its error instead of a value.
    pub(super) fn check_custom_metrics(&self) -> Result<(), FieldError> {
        if self.custom_metrics.len() > METRICS_MAX {
            return Err(invalid("customMetrics", format!("has more than {METRICS_MAX} metrics")));
        }
        for name in self.custom_metrics.keys() {
            let field = format!("customMetrics.{}", name.escape_debug());
            name.parse::<CustomMetricName>().map_err(|error| invalid(&field, error.to_string()))?;
            if Metric::VARIANTS.iter().any(|metric| metric.name().eq_ignore_ascii_case(name)) {
                return Err(invalid(&field, "is the name of a built-in metric; choose another"));
            }
        }
        Ok(())
    }

    pub(super) fn custom_queries(&self) -> Vec<CustomQuery> {
        let query = |(name, spec): (&String, &CustomMetricSpec)| CustomQuery {
            name: name.clone(),
            sql: spec.sql.clone(),
            is_better_if_larger: spec.better == Better::Higher,
        };
        self.custom_metrics.iter().map(query).collect()
    }
}
