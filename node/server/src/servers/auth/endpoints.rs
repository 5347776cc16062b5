//! Table of all gRPC methods and HTTP paths of every port, with the lowest role that may call each. Only
//! endpoints in this table are served.

use std::collections::HashMap;
use std::sync::OnceLock;

use Role::{Admin, Anyone, Deployer, Predictor, Viewer};
use prometheus::IntCounter;
use starling_resources::tokens::Role;

use crate::servers::rest::rows::{Verb, split_verb};

const INFERENCE: &str = "inference.GRPCInferenceService";
const ADMINISTRATION: &str = "starling.admin.v1.Admin";
const RESOURCES: &str = "starling.admin.v1.Resources";
const ROLLOUTS: &str = "starling.admin.v1.Rollouts";
const OPERATOR_SERVICES: [&str; 3] = [ADMINISTRATION, RESOURCES, ROLLOUTS];

/// Each row has a gRPC service, a minimum role, and the methods that require it.
const METHODS: &[(&str, Role, &[&str])] = &[
    ("grpc.health.v1.Health", Anyone, &["Check", "Watch"]),
    ("grpc.reflection.v1.ServerReflection", Viewer, &["ServerReflectionInfo"]),
    ("grpc.reflection.v1alpha.ServerReflection", Viewer, &["ServerReflectionInfo"]),
    (INFERENCE, Anyone, &["ServerLive", "ServerReady"]),
    (
        INFERENCE,
        Viewer,
        &[
            "ServerMetadata",
            "ModelReady",
            "ModelMetadata",
            "ModelConfig",
            "ModelStatistics",
            "RepositoryIndex",
        ],
    ),
    (
        INFERENCE,
        Predictor,
        &[
            GRPC_INFER,
            "ModelStreamInfer",
            "SystemSharedMemoryStatus",
            "SystemSharedMemoryRegister",
            "SystemSharedMemoryUnregister",
            "CudaSharedMemoryStatus",
            "CudaSharedMemoryRegister",
            "CudaSharedMemoryUnregister",
        ],
    ),
    (INFERENCE, Deployer, &["RepositoryModelLoad", "RepositoryModelUnload"]),
    (INFERENCE, Admin, &["TraceSetting", "LogSettings"]),
    ("starling.feedback.v1.Feedback", Predictor, &["Record", "RecordStream", "Count"]),
    ("starling.messages.v1.Messages", Predictor, &["InferAll", "InferRows"]),
    (
        ADMINISTRATION,
        Viewer,
        &[
            "ListModels",
            "ListVersions",
            "ListNodes",
            "ListRoutes",
            "RequestSchema",
            "Explain",
            "ListErrors",
            "ClusterStatus",
            "Overview",
            "Signals",
            "ClusterVerify",
            "Events",
            "Series",
            "OpenPage",
        ],
    ),
    (ADMINISTRATION, Predictor, &["ModelSample"]),
    (
        ADMINISTRATION,
        Deployer,
        &[
            "PushVersion",
            "InspectVersion",
            "InspectClasses",
            "PullVersion",
            "ModelCategories",
            "DeleteModel",
            "DeleteVersion",
            "SetRoute",
            "DeclareRoute",
            "SetFence",
            "ConfigureRoute",
            "SetPlacement",
            "ListDecisions",
            "Logs",
            "ShadowExamples",
            "Query",
            "Quality",
            "Drift",
            "Forget",
            "ExplainPredictions",
            "DecisionFactors",
            "ModelFactors",
            "FactorBackground",
            "CallRemote",
        ],
    ),
    (ADMINISTRATION, Admin, &["DrainNode", "UndrainNode", "RemoveNode", "Backup"]),
    (RESOURCES, Viewer, &["GetResource", "ListResources", "WatchResources", "TestAlert"]),
    // `admin/resource_permissions.rs` requires the role admin for most kinds and for `TestContact`, unless
    // a team of the caller allows them.
    (
        RESOURCES,
        Deployer,
        &["PutResource", "DeleteResource", "SteerJob", "StartJobRun", "CancelJobRun", "SteerAutomation"],
    ),
    (RESOURCES, Deployer, &["ReadLookup", "TestContact"]),
    (
        ROLLOUTS,
        Viewer,
        &["GetRollout", "ListRollouts", "WatchRollout", "RolloutHistory", "GateHistory", "DryRunRollout"],
    ),
    (
        ROLLOUTS,
        Deployer,
        &[
            "StartRollout",
            "PauseRollout",
            "ResumeRollout",
            "PromoteRollout",
            "AbortRollout",
            "UndoRollout",
            "SetRolloutArms",
            "DropRolloutLearning",
        ],
    ),
];

/// Methods whose clients may send any number of messages.
const CLIENT_STREAMING_METHODS: [&str; 6] = [
    "InspectClasses",
    "InspectVersion",
    "ModelStreamInfer",
    "PushVersion",
    "RecordStream",
    "ServerReflectionInfo",
];

/// The gRPC method for predictions.
const GRPC_INFER: &str = "ModelInfer";
/// Predictions with a version that the route chooses.
pub(crate) const REST_INFER: &str = "/v2/models/{model}/infer";
/// Predictions with a version that the client names.
pub(crate) const REST_INFER_VERSION: &str = "/v2/models/{model}/versions/{version}/infer";

/// Predictions for rows of plain JSON.
const PREDICT: &str = "/v1/models/{model}:predict";
const PREDICT_VERSION: &str = "/v1/models/{model}/versions/{version}:predict";
/// The same with the conventions of MLflow.
pub(crate) const INVOCATIONS: &str = "/v1/models/{model}/invocations";
pub(crate) const INVOCATIONS_VERSION: &str = "/v1/models/{model}/versions/{version}/invocations";

/// Paths of all endpoints for predictions.
pub(crate) const PREDICTIONS: [&str; 7] = [
    "/inference.GRPCInferenceService/ModelInfer",
    REST_INFER,
    REST_INFER_VERSION,
    PREDICT,
    PREDICT_VERSION,
    INVOCATIONS,
    INVOCATIONS_VERSION,
];

/// Starts a run of an automation. A signature of GitHub is accepted instead of a token.
pub(crate) const SIGNED: &str = "/v1/automations/{name}";

/// Paths whose clients (OpenAI, Cohere) expect errors as `{"error": {"message": …}}`.
const WITH_ERRORS_IN_OBJECTS: [&str; 6] = [
    "/v1/embeddings",
    "/v1/models",
    "/v1/models/{model}",
    "/v1/models/{model}/versions/{version}",
    "/v1/rerank",
    "/v2/rerank",
];

const METRICS_PATHS: &[(Role, &[&str])] = &[(Viewer, &["/metrics"]), (Anyone, &["/livez", "/readyz"])];

const REST_PATHS: &[(Role, &[&str])] = &[
    (Anyone, &["/livez", "/readyz", "/v2/health/live", "/v2/health/ready"]),
    (Anyone, &["/", "/ui", "/ui/assets/{name}", "/ui/sign-in"]),
    (
        Viewer,
        &[
            "/ui/",
            "/ui/sign-out",
            "/ui/preferences",
            "/ui/go",
            "/ui/decisions/{id}",
            "/ui/models",
            "/ui/models/{model}",
            "/ui/models/{model}/numbers.csv",
            "/ui/rollouts",
            "/ui/rollouts/{rollout}",
            "/ui/jobs",
            "/ui/jobs/{job}",
            "/ui/alerts",
            "/ui/alerts/{alert}",
            "/ui/events",
            "/ui/nodes",
            "/ui/nodes/{node}",
            "/ui/resources/{kind}",
            "/ui/{*rest}",
        ],
    ),
    (Predictor, &["/ui/models/{model}/try"]),
    (Deployer, &["/ui/models/{model}/drift", "/ui/models/{model}/factors", "/ui/models/{model}/route"]),
    (Deployer, &["/ui/alerts/{alert}/silence", "/ui/alerts/{alert}/silences/{silence}/end"]),
    (Deployer, &["/ui/resources/silences/{silence}/end"]),
    (Deployer, &["/ui/models/{model}/quality"]),
    (Deployer, &["/ui/jobs/{job}/{action}"]),
    (Deployer, &["/ui/logs", "/ui/query", "/ui/query/{file}"]),
    (
        Deployer,
        &[
            "/ui/rollouts/{rollout}/abort",
            "/ui/rollouts/{rollout}/pause",
            "/ui/rollouts/{rollout}/promote",
            "/ui/rollouts/{rollout}/promote/{winner}",
            "/ui/rollouts/{rollout}/resume",
            "/ui/rollouts/{rollout}/undo",
        ],
    ),
    (Admin, &["/ui/nodes/{node}/drain", "/ui/nodes/{node}/remove", "/ui/nodes/{node}/undrain"]),
    (
        Viewer,
        &[
            "/openapi.json",
            "/v1/models/{model}/openapi.json",
            "/v1/models/{model}/versions/{version}/openapi.json",
            "/v1/cluster/scale",
            "/v1/models",
            "/v1/models/{model}",
            "/v1/models/{model}/health",
            "/v1/models/{model}/ping",
            "/v1/models/{model}/readyz",
            "/v1/models/{model}/schema.json",
            "/v1/models/{model}/versions/{version}",
            "/v2",
            "/v2/",
            "/v2/models",
            "/v2/models/stats",
            "/v2/models/{model}",
            "/v2/models/{model}/ready",
            "/v2/models/{model}/config",
            "/v2/models/{model}/stats",
            "/v2/models/{model}/versions/{version}",
            "/v2/models/{model}/versions/{version}/ready",
            "/v2/models/{model}/versions/{version}/config",
            "/v2/models/{model}/versions/{version}/stats",
            "/v2/repository/index",
            "/v2/repository/{repository}/index",
        ],
    ),
    (
        Predictor,
        &[
            REST_INFER,
            REST_INFER_VERSION,
            PREDICT,
            PREDICT_VERSION,
            "/v1/models/{model}:explain",
            "/v1/models/{model}/versions/{version}:explain",
            INVOCATIONS,
            INVOCATIONS_VERSION,
            "/v1/embeddings",
            "/v1/rerank",
            "/v2/rerank",
            "/v1/feedback",
            "/v2/models/{model}/generate",
            "/v2/models/{model}/generate_stream",
            "/v2/models/{model}/versions/{version}/generate",
            "/v2/models/{model}/versions/{version}/generate_stream",
            "/v2/systemsharedmemory/{*rest}",
            "/v2/cudasharedmemory/{*rest}",
        ],
    ),
    (
        Deployer,
        &[
            SIGNED,
            "/v1/jobs/{job}/runs",
            "/v1/jobs/{job}/runs/{run}",
            "/v1/jobs/{job}/runs/{run}/cancel",
            "/v1/query",
            "/v2/repository/models/{model}/load",
            "/v2/repository/models/{model}/unload",
            "/v2/repository/{repository}/models/{model}/load",
            "/v2/repository/{repository}/models/{model}/unload",
        ],
    ),
    (
        Admin,
        &[
            "/v2/models/{model}/trace/setting",
            "/v2/models/{model}/versions/{version}/trace/setting",
            "/v2/trace/setting",
            "/v2/logging",
        ],
    ),
];

/// A row of the table.
#[derive(Debug)]
pub(crate) struct Endpoint {
    /// Name in metrics: the method without its service, or the path pattern.
    pub(crate) name: &'static str,
    /// Lowest role that may call the endpoint.
    pub(crate) min_role: Role,
    /// Whether a client may send any number of messages.
    pub(crate) takes_stream: bool,
    /// Whether the endpoint is for operators of the cluster.
    pub(crate) is_administration: bool,
    /// Whether the endpoint is a web UI page, where a session may identify the user.
    pub(crate) is_page: bool,
    /// Whether a signature over the body is accepted instead of a token.
    pub(crate) accepts_signature: bool,
    /// Counts successful responses.
    pub(crate) success_counter: OnceLock<IntCounter>,
}

impl Endpoint {
    fn new(name: &'static str, min_role: Role) -> Self {
        let success_counter = OnceLock::new();
        let is_page = is_page(name);
        let accepts_signature = name == SIGNED;
        Self {
            name,
            min_role,
            takes_stream: false,
            is_administration: false,
            is_page,
            accepts_signature,
            success_counter,
        }
    }

    pub(crate) fn is_prediction(&self) -> bool {
        self.name == GRPC_INFER || PREDICTIONS.contains(&self.name)
    }

    /// Whether web pages listed in the setting `cors_origins` may call this endpoint: REST predictions and feedback.
    pub(crate) fn allows_cors(&self) -> bool {
        self.min_role == Predictor && self.name.starts_with("/v") && !self.name.contains("sharedmemory")
    }

    /// Whether errors must have the form `{"error": {"message": …}}`.
    pub(crate) fn has_errors_in_objects(&self) -> bool {
        WITH_ERRORS_IN_OBJECTS.contains(&self.name)
    }
}

/// The part of the table that one port serves.
pub(crate) enum Endpoints {
    Grpc(HashMap<String, Endpoint>),
    /// A router for each *verb* (a path suffix such as `:predict`), and one for the paths without a verb.
    Http(Vec<(Option<Verb>, matchit::Router<Endpoint>)>),
}

impl Endpoints {
    pub(crate) fn grpc() -> Self {
        let methods = METHODS.iter().flat_map(|(service, min_role, names)| {
            names.iter().map(move |name| {
                let endpoint = Endpoint {
                    takes_stream: CLIENT_STREAMING_METHODS.contains(name),
                    is_administration: OPERATOR_SERVICES.contains(service),
                    ..Endpoint::new(name, *min_role)
                };
                (format!("/{service}/{name}"), endpoint)
            })
        });
        Self::Grpc(methods.collect())
    }

    pub(crate) fn rest() -> Self {
        Self::http(REST_PATHS)
    }

    pub(crate) fn metrics() -> Self {
        Self::http(METRICS_PATHS)
    }

    fn http(table: &[(Role, &'static [&'static str])]) -> Self {
        let verbs = [None, Some(Verb::Predict), Some(Verb::Explain)];
        let mut routers = verbs.map(|verb| (verb, matchit::Router::new()));
        for (min_role, paths) in table {
            for path in *paths {
                let (pattern, verb) = without_verb(path);
                if let Some((_, router)) = routers.iter_mut().find(|(own, _)| *own == verb)
                    && let Err(conflict) = router.insert(pattern, Endpoint::new(path, *min_role))
                {
                    tracing::error!(path, %conflict, "this path is not served");
                }
            }
        }
        Self::Http(routers.into())
    }

    /// Returns the endpoint with this path. `None` if it does not exist.
    pub(crate) fn at(&self, path: &str) -> Option<&Endpoint> {
        match self {
            Self::Grpc(methods) => methods.get(path),
            Self::Http(routers) => {
                let (path, verb) = without_verb(path);
                let (_, router) = routers.iter().find(|(own, _)| *own == verb)?;
                router.at(path).ok().map(|found| found.value)
            }
        }
    }
}

fn without_verb(path: &str) -> (&str, Option<Verb>) {
    split_verb(path).map_or((path, None), |(path, verb)| (path, Some(verb)))
}

/// Whether this path, or the pattern of a path, belongs to the web UI.
pub(crate) fn is_page(path: &str) -> bool {
    path.strip_prefix("/ui").is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// Lowest role that may make a call of the admin API. `None` if there is no such call.
pub fn least_role(call: &str) -> Option<Role> {
    let mut methods = METHODS.iter().filter(|(service, ..)| OPERATOR_SERVICES.contains(service));
    methods.find(|(.., calls)| calls.contains(&call)).map(|(_, min_role, _)| *min_role)
}

/// The patterns of all paths on the REST port, including the pages.
pub fn rest_paths() -> impl Iterator<Item = &'static str> {
    REST_PATHS.iter().flat_map(|(_, paths)| paths.iter().copied())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use axum::body::Body;
    use http::{Request, StatusCode};
    use hyper::body::Body as _;
    use prost::Message;
    use prost_types::FileDescriptorSet;
    use tower::ServiceExt;

    use super::*;
    use crate::config::{RawSettings, resolve};
    use crate::node::Node;
    use crate::servers::grpc::SERVICES;
    use crate::servers::{metrics, rest};

    /// Paths of all methods in the served services, and whether each takes a stream.
    fn declared() -> BTreeSet<(String, bool)> {
        let sets = [
            starling_proto::DESCRIPTORS,
            tonic_health::pb::FILE_DESCRIPTOR_SET,
            tonic_reflection::pb::v1::FILE_DESCRIPTOR_SET,
            tonic_reflection::pb::v1alpha::FILE_DESCRIPTOR_SET,
        ];
        let mut declared = BTreeSet::new();
        for file in sets.into_iter().flat_map(|set| FileDescriptorSet::decode(set).unwrap().file) {
            for service in &file.service {
                let name = format!("{}.{}", file.package(), service.name());
                if SERVICES.contains(&name.as_str()) {
                    let path = |method: &str| format!("/{name}/{method}");
                    let methods = service.method.iter();
                    declared.extend(methods.map(|method| (path(method.name()), method.client_streaming())));
                }
            }
        }
        declared
    }

    #[test]
    fn every_method_that_is_served_stands_in_the_table_and_nothing_else_does() {
        let Endpoints::Grpc(methods) = Endpoints::grpc() else { panic!("another table") };
        let listed = methods.into_iter().map(|(path, endpoint)| (path, endpoint.takes_stream));
        assert_eq!(listed.collect::<BTreeSet<_>>(), declared());
        let rows: usize = METHODS.iter().map(|(_, _, names)| names.len()).sum();
        assert_eq!(rows, declared().len(), "one stands there twice");
    }

    #[test]
    fn each_takes_the_role_of_those_who_need_it() {
        let grpc = Endpoints::grpc();
        let rest = Endpoints::rest();
        for (endpoints, path, min_role) in [
            (&grpc, "/grpc.health.v1.Health/Check", Some(Anyone)),
            (&grpc, "/inference.GRPCInferenceService/ModelInfer", Some(Predictor)),
            (&grpc, "/starling.admin.v1.Admin/PushVersion", Some(Deployer)),
            (&grpc, "/starling.admin.v1.Admin/RemoveNode", Some(Admin)),
            (&grpc, "/starling.admin.v1.Resources/SteerJob", Some(Deployer)),
            (&grpc, "/starling.admin.v1.Resources/TestContact", Some(Deployer)),
            (&grpc, "/inference.GRPCInferenceService/PushVersion", None),
            (&grpc, "/starling.peer.v1.Raft/Vote", None),
            (&grpc, "ModelInfer", None),
            (&rest, "/v2/models/m", Some(Viewer)),
            (&rest, "/v2/models/stats", Some(Viewer)),
            (&rest, "/v1/cluster/scale", Some(Viewer)),
            (&rest, "/v1/embeddings", Some(Predictor)),
            (&rest, "/v1/automations/champion", Some(Deployer)),
            (&rest, "/v2/models/m/versions/3/infer", Some(Predictor)),
            (&rest, "/v2/repository/models/m/load", Some(Deployer)),
            (&rest, "/v2/models/m/other", None),
            (&rest, "/ui/models", Some(Viewer)),
            (&rest, "/ui/jobs/nightly", Some(Viewer)),
            (&rest, "/ui/jobs/nightly/cancel", Some(Deployer)),
            (&rest, "/ui/nodes/1001/drain", Some(Admin)),
            (&rest, "/ui/nodes/1001/other", Some(Viewer)),
            (&rest, "/ui/rollouts/r", Some(Viewer)),
            (&rest, "/ui/rollouts/r/promote/v2", Some(Deployer)),
        ] {
            assert_eq!(endpoints.at(path).map(|endpoint| endpoint.min_role), min_role, "{path}");
        }

        assert!(Anyone < Viewer && Viewer < Predictor && Predictor < Deployer && Deployer < Admin);
    }

    #[test]
    fn only_paths_below_the_web_ui_are_pages() {
        let paths = ["/ui", "/ui/", "/ui/models/{model}", "/uix", "/", "/v2/ui/", "ModelInfer"];
        assert_eq!(paths.map(is_page), [true, true, true, false, false, false, false]);
    }

    /// The web UI tests the handlers of its pages.
    #[tokio::test]
    async fn every_path_in_the_table_has_a_handler() {
        let node = Node::alone(resolve(&RawSettings::default()).unwrap());
        let tables = [
            (Endpoints::rest(), REST_PATHS, rest::router(&node)),
            (Endpoints::metrics(), METRICS_PATHS, metrics::router(&node)),
        ];
        for (endpoints, table, router) in tables {
            for path in table.iter().flat_map(|(_, paths)| paths.iter()) {
                let called = path.replace(['{', '}', '*'], "");
                assert_eq!(endpoints.at(&called).map(|endpoint| endpoint.name), Some(*path));
                let answer = router.clone().oneshot(Request::post(called).body(Body::empty()).unwrap());
                let (head, body) = answer.await.unwrap().into_parts();
                // A handler that returns 404 also returns a body.
                let is_there = head.status != StatusCode::NOT_FOUND || !body.is_end_stream();
                assert!(is_there || is_page(path), "{path} has no handler");
            }
        }
    }
}
