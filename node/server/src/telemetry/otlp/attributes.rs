//! Attributes: names with values, which describe this service, its spans, its metrics and its log records.

use std::collections::BTreeMap;

use opentelemetry_proto::tonic::common::v1::any_value::Value;
use opentelemetry_proto::tonic::common::v1::{AnyValue, InstrumentationScope, KeyValue};
use opentelemetry_proto::tonic::resource::v1::Resource;

pub(super) fn attribute(name: impl Into<String>, value: Value) -> KeyValue {
    KeyValue { key: name.into(), value: Some(AnyValue { value: Some(value) }), ..KeyValue::default() }
}

pub(super) fn text(name: impl Into<String>, value: impl Into<String>) -> KeyValue {
    attribute(name, Value::StringValue(value.into()))
}

pub(super) fn number(name: impl Into<String>, value: i64) -> KeyValue {
    attribute(name, Value::IntValue(value))
}

/// Describes this process. `instance` is the address of its metrics, as Prometheus calls it. The user's
/// attributes in `named` take precedence.
pub(super) fn resource(instance: &str, named: &BTreeMap<String, String>) -> Resource {
    let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
    let mut attributes = BTreeMap::from(
        [
            ("service.name", "starling"),
            ("service.version", env!("CARGO_PKG_VERSION")),
            ("service.instance.id", instance),
            ("host.name", host.as_str()),
        ]
        .map(|(name, value)| (name.to_owned(), value.to_owned())),
    );
    attributes.extend(named.clone());
    let attributes = attributes.into_iter().map(|(name, value)| text(name, value)).collect();
    Resource { attributes, ..Resource::default() }
}

pub(super) fn scope() -> Option<InstrumentationScope> {
    let version = env!("CARGO_PKG_VERSION").to_owned();
    Some(InstrumentationScope { name: "starling".to_owned(), version, ..InstrumentationScope::default() })
}
