//! Refuses a feature of a Delta table only if the table uses it. The Delta library would refuse an unsupported
//! feature as soon as the table's protocol lists it.

use buoyant_kernel::table_properties::TableProperties;
use deltalake_core::DeltaTable;
use deltalake_core::kernel::transaction::TableReference;
use deltalake_core::kernel::{Metadata, Protocol, Snapshot};
use serde_json::Value;

/// Features that the protocol may list. `changeDataFeed` requires nothing of a writer that only adds and removes entire
/// files. [`unsupported_in_use`] checks whether the table uses one of the other three.
const ACCEPTED: [&str; 4] = ["changeDataFeed", "invariants", "checkConstraints", "generatedColumns"];

/// A snapshot whose protocol omits the accepted features. That protocol is only checked, and never committed.
pub(super) struct WritableSnapshot<'a> {
    snapshot: &'a Snapshot,
    protocol: Protocol,
}

impl<'a> WritableSnapshot<'a> {
    pub(super) fn new(snapshot: &'a Snapshot) -> Self {
        let protocol = without_accepted(snapshot.protocol()).unwrap_or_else(|| snapshot.protocol().clone());
        Self { snapshot, protocol }
    }
}

fn without_accepted(protocol: &Protocol) -> Option<Protocol> {
    let mut protocol = serde_json::to_value(protocol).ok()?;
    // Writer versions 3 and 4 add only accepted features to version 2.
    if matches!(protocol["minWriterVersion"].as_i64(), Some(3 | 4)) {
        protocol["minWriterVersion"] = 2.into();
    }
    if let Some(Value::Array(features)) = protocol.get_mut("writerFeatures") {
        features.retain(|feature| !ACCEPTED.contains(&feature.as_str().unwrap_or_default()));
    }
    serde_json::from_value(protocol).ok()
}

impl TableReference for WritableSnapshot<'_> {
    fn config(&self) -> &TableProperties {
        self.snapshot.table_properties()
    }

    fn protocol(&self) -> &Protocol {
        &self.protocol
    }

    fn metadata(&self) -> &Metadata {
        self.snapshot.metadata()
    }

    fn snapshot(&self) -> &Snapshot {
        self.snapshot
    }
}

/// A feature that requires writers to evaluate the table's expressions.
pub(super) fn unsupported_in_use(table: &Metadata) -> Option<&'static str> {
    let is_constraint = |key: &String| key.to_ascii_lowercase().starts_with("delta.constraints.");
    let features = [
        ("invariants", table.schema_string().contains("\"delta.invariants\"")),
        ("checkConstraints", table.configuration().keys().any(is_constraint)),
        ("generatedColumns", table.schema_string().contains("\"delta.generationExpression\"")),
    ];
    features.into_iter().find_map(|(name, is_used)| is_used.then_some(name))
}

pub(super) fn has_change_feed(table: &DeltaTable) -> bool {
    table.state().is_ok_and(|it| it.table_config().enable_change_data_feed == Some(true))
}
