//! `kind: Remote`: where a service is, how it is called, and which model may call it.
//! A remote version of a model has no model file to run, and forwards its requests to such an external service.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use schemars::JsonSchema;
use serde::Deserialize;
use starling_domain::resources::name_for_version;
use starling_domain::{ModelName, Resource, State};
use starling_engine::remote::contract::Contract;
use starling_resources::connection::{Address, Tls};
use starling_resources::document::spec_of;
use starling_resources::duration::ManifestDuration;
use starling_resources::http::HeaderName;
use starling_resources::signals::{ClusterView, Monitored, ObjectRef, Probe, Reading, Signal};
use starling_resources::{FieldError, Kind, Secret, Subject, all_of};

use super::tensors::ModelAddress;

/// Maximum number of concurrent calls from one node. Each call occupies one instance of the version, and a version
/// cannot have more instances than this.
const CONCURRENCY_MAX: u32 = 64;
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);
const TIMEOUT_MAX: Duration = Duration::from_mins(10);
const HEADERS_MAX: usize = 32;
/// Headers that the node's HTTP client sets itself, and that `headers` therefore must not contain.
const RESERVED_HEADERS: [&str; 5] =
    ["connection", "content-length", "content-type", "traceparent", "transfer-encoding"];

/// A service that answers the remote versions of one model.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Remote {
    /// The only model whose versions may call the service. Leave it out in the `remote` of a version.
    #[serde(default)]
    pub(super) model: String,
    /// The address that takes the requests, such as `http://fraud:8080/score`. One with a password or a query must be a
    /// secret.
    pub(super) url: Address,
    /// The format of the requests and the responses.
    pub(super) format: Format,
    /// For `format: mlserver`: the server's gRPC port, such as 8081. Without it, only REST requests are passed on.
    pub(super) grpc_port: Option<u16>,
    /// A path on the same server that answers a GET with a success while the service works, such as `/healthz`.
    pub(super) health: Option<String>,
    /// Headers for each call, such as `authorization`. Each value is a secret.
    #[serde(default)]
    pub(super) headers: BTreeMap<String, Secret>,
    /// Certificates for an `https://` address.
    pub(super) tls: Option<Tls>,
    /// The most calls of each node at a time, from 1 to 64. Default: 64.
    concurrency: Option<u32>,
    /// The longest time for one call. Default: `10s`.
    timeout: Option<ManifestDuration>,
    /// Whether a call may change something, such as by storing its rows. If not, the service also gets the rows of jobs,
    /// replays and explanations, and batches of requests. Default: true.
    side_effects: Option<bool>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "RemoteFormat")]
pub(super) enum Format {
    /// Any JSON, exactly as callers send it and as the service answers it.
    Json,
    /// One call for each row, with a JSON object.
    Row,
    /// One call for each request, with a JSON list of objects.
    Rows,
    /// MLflow's `/invocations`.
    Mlflow,
    /// `:predict` of KServe V1 and TensorFlow Serving.
    KserveV1,
    /// The Open Inference Protocol over REST. The address ends with `/v2/models/NAME/versions/VERSION`.
    V2,
    /// The same over gRPC, with the same form of address.
    V2Grpc,
    /// A running MLServer, which gets whole requests of the Open Inference Protocol. The address is as for `v2`, and
    /// the model needs the setting `mlserver`.
    #[serde(rename = "mlserver")]
    MlServer,
}

impl Format {
    pub(super) fn has_tensors(self) -> bool {
        matches!(self, Self::V2 | Self::V2Grpc)
    }

    /// Whether the address names a model of the Open Inference Protocol, whose metadata shows its health.
    pub(super) fn has_metadata(self) -> bool {
        self.has_tensors() || self == Self::MlServer
    }
}

impl Remote {
    pub fn any_has_side_effects(state: &State, model: &str) -> bool {
        all_of::<Self>(state)
            .filter_map(|it| spec_of::<Self>(it))
            .any(|it| it.model == model && it.has_side_effects())
    }

    /// Whether a manifest has declared this version with `format: json`. Its service gets the callers' request bodies
    /// unchanged, and cannot be called with tensors.
    pub fn takes_only_bodies(state: &State, model: &str, label: &str) -> bool {
        let name = name_for_version(model, label);
        let document = all_of::<Self>(state).find(|it| it.key.name.as_str() == name);
        document.and_then(|it| spec_of::<Self>(it)).is_some_and(|it| it.format == Format::Json)
    }

    /// Returns the label of a version that has traffic and calls this service. `name` is the name of this resource.
    pub fn version_with_traffic(&self, name: &str, state: &State) -> Option<String> {
        let model = state.models.get(&self.model)?;
        let route = state.routes.get(&self.model)?;
        let weighted =
            route.weights.iter().filter(|(_, weight)| weight.get() > 0).map(|(ordinal, _)| *ordinal);
        let ordinals = weighted.chain(route.rules.iter().map(|rule| rule.version));
        let version = ordinals.filter_map(|ordinal| model.versions.get(&ordinal)).find(|version| {
            // A contract records the API of the version's service, and names its `Remote`. Without one, the resource
            // is named after the version, as in `churn.v2`.
            match Contract::from_version(version) {
                Some(contract) => contract.remote.as_deref() == Some(name),
                None => name_for_version(&self.model, version.label.as_str()) == name,
            }
        })?;
        Some(version.label.to_string())
    }

    pub(super) fn has_side_effects(&self) -> bool {
        self.side_effects.unwrap_or(true)
    }

    pub(super) fn concurrency(&self) -> usize {
        self.concurrency.unwrap_or(CONCURRENCY_MAX) as usize
    }

    pub(super) fn timeout(&self) -> Duration {
        self.timeout.map_or(DEFAULT_TIMEOUT, |timeout| timeout.0)
    }
}

impl Kind for Remote {
    const NAME: &'static str = "Remote";
    const PLURAL: &'static str = "remotes";

    fn check(&self) -> Result<(), FieldError> {
        let invalid = |field: &str, problem: String| Err(FieldError::new(format!("spec.{field}"), problem));
        if self.model.parse::<ModelName>().is_err() {
            return invalid(
                "model",
                "must be the name of the model whose versions may call the service".to_owned(),
            );
        }

        self.url.check("spec.url", &["http", "https"])?;

        // For the Open Inference Protocol, the URL must name a model. A secret URL cannot be checked here.
        if let Address::Plain(url) = &self.url
            && self.format.has_metadata()
            && let Some(Err(problem)) = url.parse().ok().map(|url| ModelAddress::new(&url))
        {
            return invalid("url", problem);
        }
        if self.format == Format::V2Grpc && self.health.is_some() {
            return invalid(
                "health",
                "is not for gRPC, whose health is that of the model's metadata".to_owned(),
            );
        }
        if self.format == Format::Json && !self.has_side_effects() {
            let problem =
                "cannot be false with `format: json`, which passes on only requests; use `row` or `rows`";
            return invalid("sideEffects", problem.to_owned());
        }
        if self.format == Format::MlServer && !self.has_side_effects() {
            return invalid("sideEffects", "cannot be false with `format: mlserver`; use `v2`".to_owned());
        }
        if self.grpc_port.is_some_and(|port| port == 0 || self.format != Format::MlServer) {
            return invalid(
                "grpcPort",
                "must be from 1 to 65535, and is only for `format: mlserver`".to_owned(),
            );
        }

        let is_path = |path: &String| {
            path.starts_with('/') && !path.contains(['?', '#', '\\']) && !path.starts_with("//")
        };
        if self.health.as_ref().is_some_and(|health| !is_path(health)) {
            return invalid("health", "must be a path on the server of `url`, such as /healthz".to_owned());
        }
        if self.headers.len() > HEADERS_MAX {
            return invalid("headers", format!("must have at most {HEADERS_MAX} entries"));
        }

        let can_be_set = |name: &str| {
            name.parse::<HeaderName>().is_ok_and(|name| !RESERVED_HEADERS.contains(&name.as_str()))
        };
        if let Some(name) = self.headers.keys().find(|name| !can_be_set(name)) {
            return invalid(&format!("headers.{name}"), "is not a header that can be set".to_owned());
        }
        if !(1..=CONCURRENCY_MAX as usize).contains(&self.concurrency()) {
            return invalid("concurrency", format!("must be from 1 to {CONCURRENCY_MAX}"));
        }
        if self.timeout().is_zero() || self.timeout() > TIMEOUT_MAX {
            return invalid("timeout", format!("must be from 1ms to {}", ManifestDuration(TIMEOUT_MAX)));
        }

        self.tls.as_ref().map_or(Ok(()), Tls::check)
    }

    fn subject(_: &str, spec: Option<Self>, _: &State) -> Subject {
        Subject::Models(spec.map(|spec| spec.model).into_iter().collect())
    }

    fn summary(&self) -> String {
        let effects = if self.has_side_effects() { "only requests" } else { "no side effects" };
        format!("for {}, {effects}, within {}", self.model, ManifestDuration(self.timeout()))
    }
}

impl Monitored for Remote {
    const SIGNALS: &'static [(Signal, Probe)] = &[];
    const FINDINGS: &'static [(&'static str, Probe)] = &[("remoteFailing", failing)];
}

/// Reports each service that some node has found to be failing, for `starling status`.
fn failing(cluster: &ClusterView<'_>) -> Vec<Reading> {
    let reading = |remote: &Arc<Resource>| {
        let name = remote.key.name.as_str();
        let (node, reason) =
            cluster.live_reports().find_map(|node| Some((node.node_id, node.failing_remotes.get(name)?)))?;
        Some(Reading::fact(ObjectRef::resource(Remote::NAME, name), format!("on node {node}: {reason}")))
    };
    all_of::<Remote>(cluster.state).filter_map(reading).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_document_cannot_lead_to_another_server_or_hold_a_secret() {
        for (field, value, expected) in [
            ("health", json!("//other/healthz"), "spec.health"),
            ("health", json!("http://other/healthz"), "spec.health"),
            ("url", json!("http://user:word@fraud/score"), "spec.url"),
            ("url", json!("file:///score"), "spec.url"),
            ("headers", json!({ "Content-Length": { "env": "A" } }), "spec.headers.Content-Length"),
            ("concurrency", json!(65), "spec.concurrency"),
            ("model", json!(""), "spec.model"),
        ] {
            let mut spec =
                json!({ "model": "fraud", "url": "http://fraud/score", "format": "row", "health": "/ok" });
            assert!(Remote::deserialize(&spec).unwrap().check().is_ok());
            spec[field] = value;
            assert_eq!(Remote::deserialize(&spec).unwrap().check().unwrap_err().path, expected);
        }
    }
}
