//! Exports a series in `/metrics` under a second name, which existing dashboards use.

use std::collections::HashMap;

use prometheus::core::{Collector, Desc};
use prometheus::proto::MetricFamily;

/// Exports the values of another collector under this name.
pub(super) struct MetricAlias<C> {
    counted: C,
    description: Desc,
}

impl<C: Collector> MetricAlias<C> {
    pub(super) fn new(
        name: &str,
        help: &str,
        labels: &[&str],
        counted: C,
    ) -> Result<Self, prometheus::Error> {
        let labels = labels.iter().map(|label| (*label).to_owned()).collect();
        let description = Desc::new(name.to_owned(), help.to_owned(), labels, HashMap::new())?;
        Ok(Self { counted, description })
    }
}

impl<C: Collector> Collector for MetricAlias<C> {
    fn desc(&self) -> Vec<&Desc> {
        vec![&self.description]
    }

    fn collect(&self) -> Vec<MetricFamily> {
        let mut families = self.counted.collect();
        for family in &mut families {
            family.set_name(self.description.fq_name.clone());
            family.set_help(self.description.help.clone());
        }
        families
    }
}

#[cfg(test)]
mod tests {
    use prometheus::{IntCounterVec, Opts, Registry, TextEncoder};

    use super::*;

    #[test]
    fn both_names_have_the_same_numbers() {
        let counted = IntCounterVec::new(Opts::new("old_total", "Old"), &["model"]).unwrap();
        let second = MetricAlias::new("new_total", "New", &["model"], counted.clone()).unwrap();
        let registry = Registry::new();
        registry.register(Box::new(counted.clone())).unwrap();
        registry.register(Box::new(second)).unwrap();
        counted.with_label_values(&["digits"]).inc_by(3);
        let text = TextEncoder::new().encode_to_string(&registry.gather()).unwrap();
        for line in ["# HELP new_total New", "new_total{model=\"digits\"} 3", "old_total{model=\"digits\"} 3"]
        {
            assert!(text.lines().any(|found| found == line), "{line} is not in\n{text}");
        }
    }
}
