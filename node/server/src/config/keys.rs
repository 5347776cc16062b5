//! The table of all configuration keys. A key is `rest_port` in the file, `--rest-port`
//! as a flag and `STARLING_REST_PORT` in the environment.

use std::time::Duration;

use super::field::Field;

pub(crate) struct ConfigKey {
    pub(crate) name: &'static str,
    /// Heading under which `--help` and the configuration reference list the key.
    pub(crate) section: &'static str,
    pub(crate) field: Field,
    /// The default value as text. Empty if the key has none.
    pub(crate) default: &'static str,
    /// Shown in `--help` and in the configuration reference. Markdown links are relative to `docs/reference/`.
    pub(crate) help: &'static str,
    /// Whether the key is left out of `--help` and the reference, because it is for tests or obsolete.
    pub(crate) hidden: bool,
}

impl ConfigKey {
    /// The flag without its dashes.
    pub(crate) fn flag(&self) -> String {
        self.name.replace('_', "-")
    }

    pub(crate) fn variable(&self) -> String {
        format!("STARLING_{}", self.name.to_ascii_uppercase())
    }
}

const fn key(
    section: &'static str,
    name: &'static str,
    field: Field,
    default: &'static str,
    help: &'static str,
) -> ConfigKey {
    ConfigKey { name, section, field, default, help, hidden: false }
}

const fn hidden(name: &'static str, field: Field, default: &'static str, help: &'static str) -> ConfigKey {
    ConfigKey { name, section: "Tests", field, default, help, hidden: true }
}

const NODE: &str = "Node";
const SECURITY: &str = "Security";
const CLUSTER: &str = "Cluster";
const RAFT: &str = "Raft";
const LIMITS: &str = "Limits";
const INFERENCE: &str = "Inference";
const SHADOWS: &str = "Shadows";
const FEEDBACK: &str = "Feedback";
const INFERENCE_LOG: &str = "Inference log";
const JOBS: &str = "Batch jobs";
const LOGS: &str = "Logging";

const MILLISECOND: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);
const DAY: Duration = Duration::from_secs(86_400);
const YEAR: Duration = Duration::from_secs(365 * 86_400);

/// All keys, in the order in which they are listed.
#[rustfmt::skip]
pub(crate) const KEYS: &[ConfigKey] = &[
    key(NODE, "data_dir", Field::Path(|s| &mut s.data_dir), "./starling-data",
        "Directory for all data of the node: its identity, the Raft log, the event history and model files. Only one process can use a directory."),
    key(NODE, "host", Field::Text(|s| &mut s.host), "127.0.0.1",
        "Address on which all four ports listen. If other machines can reach it, the node requires [TLS and tokens](../guides/operate/security.md), unless `insecure` is set."),
    key(NODE, "advertise", Field::OptionalText(|s| &mut s.advertise), "",
        "Host name or address at which other nodes reach this one, if it differs from `host` (NAT, Kubernetes). If `host` is 0.0.0.0, the default is the address of the machine's host name, unless that is a loopback address."),
    key(NODE, "rest_port", Field::Port(|s| &mut s.rest_port), "8000",
        "Port for the HTTP API and the web UI."),
    key(NODE, "grpc_port", Field::Port(|s| &mut s.grpc_port), "8001",
        "Port for the gRPC API: inference and administration."),
    key(NODE, "metrics_port", Field::Port(|s| &mut s.metrics_port), "8002",
        "Port for Prometheus metrics, /livez and /readyz."),
    key(NODE, "peer_port", Field::Port(|s| &mut s.peer_port), "8003",
        "Port for traffic between nodes: Raft, gossip, model files and forwarded requests."),
    key(NODE, "ready_file", Field::OptionalPath(|s| &mut s.ready_file), "",
        "JSON file that the node writes when its ports are open, and again when it is ready to serve."),
    key(NODE, "insecure", Field::Flag(|s| &mut s.insecure), "false",
        "Turn off authentication: clients that can reach the ports need no token. Other machines still cannot push Python models."),
    key(NODE, "shutdown_grace", Field::Duration(Duration::ZERO, DAY, |s| &mut s.shutdown_grace), "20s",
        "How long a stop may take after `shutdown_delay`. The node keeps serving for up to three fifths of this time while other nodes take over its vote and its models. Then the ports close, and running requests get the rest."),
    key(NODE, "shutdown_delay", Field::Duration(Duration::ZERO, DAY, |s| &mut s.shutdown_delay), "3s",
        "How long the node keeps serving after SIGTERM or `node remove` while it reports that it is not ready, so that load balancers and Kubernetes can take it out of rotation. Ctrl-C skips the delay, and a second signal closes the ports at once."),
    key(NODE, "data_plane_threads", Field::Integer(0, 1024, |s| &mut s.data_plane_threads), "0",
        "Number of threads that serve REST and gRPC, each with its own event loop. 0 means one per core. More threads than cores make the node slower."),

    key(SECURITY, "secret_file", Field::OptionalPath(|s| &mut s.secret_file), "",
        "File with the cluster secret, as created by `starling secret new`. Without it, the first node of a cluster that other machines can reach creates the file `secret` in `data_dir`. The file is reloaded when it changes."),
    key(SECURITY, "trust_loopback", Field::Flag(|s| &mut s.trust_loopback), "true",
        "Let clients on this machine connect over loopback without a token. Set it to `false` if remote clients also arrive over loopback, as with `kubectl port-forward` and some container networks. Ignored if `insecure` is set."),
    key(SECURITY, "cors_origins", Field::List(|s| &mut s.cors_origins), "",
        "Origins of [web pages that may send predictions and feedback](../guides/operate/security.md#calls-from-web-pages), such as https://shop.example.com. Can be repeated. There are no wildcards."),
    key(SECURITY, "declared_addresses_only", Field::Flag(|s| &mut s.declared_addresses_only), "false",
        "Let only admins give a rollout a webhook that no contact has. Set it on all nodes."),
    key(SECURITY, "peer_tls", Field::Choice(&["require", "prefer"], |s| &mut s.peer_tls), "require",
        "Whether a node that has the cluster secret requires TLS from other nodes. Use `prefer` while you add a secret to a running cluster, one node at a time."),
    key(SECURITY, "tls_cert", Field::OptionalPath(|s| &mut s.tls_cert), "",
        "PEM file with the certificate chain that the node presents to clients. By default the cluster's own certificate authority issues a certificate. The file is reloaded when it changes."),
    key(SECURITY, "tls_key", Field::OptionalPath(|s| &mut s.tls_key), "",
        "PEM file with the private key for `tls_cert`."),
    key(SECURITY, "tls_names", Field::List(|s| &mut s.tls_names), "",
        "Additional host names and addresses for the certificate that the node issues when `tls_cert` is not set, such as those of a load balancer or a Kubernetes Service. Can be repeated."),
    key(SECURITY, "jwt_issuer", Field::OptionalText(|s| &mut s.jwt_issuer), "",
        "Issuer (`iss`) of an OpenID Connect identity provider whose tokens (JWTs) are accepted, such as https://login.example.com. Its keys are found through OIDC discovery."),
    key(SECURITY, "jwt_audience", Field::OptionalText(|s| &mut s.jwt_audience), "",
        "Audience (`aud`) that a JWT must have. Required with `jwt_issuer`."),
    key(SECURITY, "jwt_roles", Field::Map(|s| &mut s.jwt_roles), "",
        "Maps groups to roles for all models, such as ml-team=deployer. The roles are viewer, predictor, deployer and admin. Users who are in none of these groups, and in no team's, are rejected."),
    key(SECURITY, "jwt_role_claim", Field::Text(|s| &mut s.jwt_role_claim), "groups",
        "JWT claim that lists the user's groups. Use `sub` to map individual users. Dots select nested claims, such as realm_access.roles or resource_access.starling.roles."),
    key(SECURITY, "jwt_algorithm", Field::Choice(&["RS256", "RS384", "RS512", "PS256", "ES256", "ES384", "EdDSA"], |s| &mut s.jwt_algorithm), "RS256",
        "Signature algorithm that a JWT must use. Tokens signed with another algorithm are rejected."),

    key(CLUSTER, "join", Field::List(|s| &mut s.join), "",
        "Peer addresses (HOST:PEER_PORT) of nodes through which to join a cluster. Can be repeated. Without `bootstrap_expect`, a node with this setting never starts a new cluster. To join another machine, also set `host` or `advertise`."),
    key(CLUSTER, "bootstrap_expect", Field::Integer(0, 1_000, |s| &mut s.bootstrap_expect), "0",
        "Start a new cluster once this many new nodes, all with this setting, have found each other. 0 means that the node does not wait for others."),
    key(CLUSTER, "non_voting", Field::Flag(|s| &mut s.non_voting), "false",
        "Join as a [non-voting node](../guides/operate/cluster.md#add-and-remove-capacity-with-non-voting-nodes), for autoscaling: it serves requests, never votes, and removes itself from the cluster when it stops. Requires `join`."),
    key(CLUSTER, "restore", Field::OptionalPath(|s| &mut s.restore), "",
        "Start a new cluster from this file, written by `starling cluster backup`. Ignored if `data_dir` already belongs to a cluster member."),
    key(CLUSTER, "restore_as", Field::Choice(&["replacement", "copy"], |s| &mut s.restore_as), "",
        "Required with `restore` if the backup has jobs, automations or contacts. Use `replacement` if the original cluster is gone, so that they continue. Use `copy` if it still runs, which deletes them."),
    key(CLUSTER, "labels", Field::Map(|s| &mut s.labels), "",
        "Labels that describe the node, such as zone=a. A node with GPUs adds `starling/gpus` with their number."),
    key(CLUSTER, "voters_max", Field::Choice(&["1", "3", "5", "7"], |s| &mut s.voters_max), "5",
        "Maximum number of Raft voters. Additional nodes replicate the state and serve requests, but do not vote."),
    key(CLUSTER, "dead_after", Field::Duration(SECOND, DAY, |s| &mut s.dead_after), "10s",
        "If a voter is unhealthy for this long, a healthy member without a vote takes over its vote. If there is none, the vote is given up as long as three voters remain."),
    key(CLUSTER, "forget_after", Field::Duration(SECOND, YEAR, |s| &mut s.forget_after), "72h",
        "A node without a vote that is unreachable for this long is removed from the cluster, as with `starling node remove`. A node with `non_voting` is removed after five minutes at most."),
    key(CLUSTER, "gossip_interval", Field::Duration(Duration::from_millis(10), MINUTE, |s| &mut s.gossip_interval), "500ms",
        "Time between gossip rounds, in which nodes exchange which of them are alive."),

    key(RAFT, "heartbeat_interval", Field::Duration(Duration::from_millis(10), MINUTE, |s| &mut s.heartbeat_interval), "75ms",
        "Time between the leader's heartbeats."),
    key(RAFT, "election_timeout_min", Field::Duration(Duration::from_millis(50), MINUTE, |s| &mut s.election_timeout_min), "300ms",
        "Minimum time without a heartbeat before a node starts an election. Must be at least twice `heartbeat_interval`. Raise both election timeouts on slow machines, or if [nodes are far apart](../guides/operate/cluster.md#distance-between-nodes)."),
    key(RAFT, "election_timeout_max", Field::Duration(Duration::from_millis(50), MINUTE, |s| &mut s.election_timeout_max), "600ms",
        "Maximum time without a heartbeat before a node starts an election. Also the length of the leader's lease."),
    key(RAFT, "snapshot_every_entries", Field::Integer(1, u64::MAX, |s| &mut s.snapshot_every_entries), "10000",
        "Number of Raft log entries between snapshots."),
    key(RAFT, "log_entries_kept", Field::Integer(1, u64::MAX, |s| &mut s.log_entries_kept), "100000",
        "Number of Raft log entries kept after they are covered by a snapshot, so that a returning node can catch up without one."),
    key(RAFT, "durability", Field::Choice(&["power-loss", "process-crash"], |s| &mut s.durability), "power-loss",
        "The failure that an acknowledged write survives. `process-crash` skips the disk flush: writes are faster, but can be lost in a power failure."),

    key(LIMITS, "max_request_bytes", Field::Bytes(1024, |s| &mut s.max_request_bytes), "64MiB",
        "Maximum size of an inference request. Larger requests are rejected before they are read."),
    key(LIMITS, "max_request_bytes_in_flight", Field::Bytes(0, |s| &mut s.max_request_bytes_in_flight), "0",
        "Memory for the tensors of all inference requests in the node, including partly received ones. The same amount again is available for responses that clients have not read yet, a quarter of it per connection. Responses that are being computed may take twice the amount, and at least 128MiB. A request that does not fit gets RESOURCE_EXHAUSTED (429), unless it is the only one. 0 means an eighth of the memory available to the node, between 64MiB and 1GiB."),
    key(LIMITS, "model_memory", Field::Bytes(0, |s| &mut s.model_memory), "0",
        "[Memory for loaded models](../guides/operate/placement.md#the-memory-budget), including Python \
         processes. Idle versions are unloaded to stay within it, and a version that does not fit fails \
         to load. 0 means the memory available to the node minus 20% or 256MiB, whichever is more; a \
         version that does not fit is then loaded with a warning."),
    key(LIMITS, "max_artefact_bytes", Field::Bytes(1024, |s| &mut s.max_artefact_bytes), "4GiB",
        "Maximum size of a model artifact. The spelling `max_artifact_bytes` also works."),
    key(LIMITS, "max_connections", Field::Integer(1, 1_000_000, |s| &mut s.max_connections), "10000",
        "Maximum number of client connections per port. Additional connections are closed immediately."),
    key(LIMITS, "max_concurrent_streams", Field::Integer(1, 100_000, |s| &mut s.max_concurrent_streams), "1024",
        "Maximum number of concurrent requests on one HTTP/2 connection."),
    key(LIMITS, "header_read_timeout", Field::Duration(MILLISECOND, DAY, |s| &mut s.header_read_timeout), "30s",
        "Time limit for slow senders. It applies to the headers of an HTTP/1.1 request, to each further part of a request body (a sixteenth of what has arrived, and at least 1 KiB), to the whole rest of a refused body, and to a new connection that sends nothing. A gRPC stream can be idle between messages indefinitely."),
    key(LIMITS, "client_timeout", Field::Duration(SECOND, DAY, |s| &mut s.client_timeout), "90s",
        "A connection is closed if its client reads none of its pending responses, or does not answer a keepalive probe, for this long. Idle connections to live clients stay open."),
    key(LIMITS, "admin_timeout", Field::Duration(SECOND, DAY, |s| &mut s.admin_timeout), "30s",
        "Time limit for an administrative call, unless the client sets a shorter deadline."),

    key(INFERENCE, "devices", Field::List(|s| &mut s.devices), "",
        "Devices that models run on, with the preferred type first: cpu, cuda:NUMBER or tensorrt:NUMBER. The node does not start if a listed device is unusable. By default it uses the GPUs that it finds, or else the CPU."),
    key(INFERENCE, "cuda_tf32", Field::Flag(|s| &mut s.cuda_tf32), "false",
        "Lets ONNX models on CUDA devices compute FP32 matrix products and convolutions in TF32. This is faster on recent GPUs, but keeps only about three digits, so golden samples need looser tolerances."),
    key(INFERENCE, "custom_op_libraries", Field::List(|s| &mut s.custom_op_libraries), "",
        "Shared libraries with custom operators for ONNX Runtime. Can be repeated. The node does not start if one fails to load."),
    key(INFERENCE, "preload_libraries", Field::List(|s| &mut s.preload_libraries), "",
        "Shared libraries to load first because other libraries need their symbols, such as libpython3.11.so.1.0. Can be repeated."),
    key(INFERENCE, "python", Field::OptionalPath(|s| &mut s.python), "",
        "Interpreter for [Python models](../guides/deploy/python.md), as a path or a name on `PATH`. A node on loopback defaults to the `python3` next to `starling`, or else the one on `PATH`. A node that other machines can reach has no default and loads no Python models until this is set."),
    key(INFERENCE, "python_packages", Field::Choice(&["installed", "install"], |s| &mut s.python_packages), "installed",
        "How the [packages of a Python model](../guides/deploy/dependencies.md) are provided. With `installed`, they must already be installed. With `install`, the node creates the environment that the model's files describe in its data directory."),
    key(INFERENCE, "python_env", Field::List(|s| &mut s.python_env), "",
        "Environment variables of the node to pass to Python models, such as HF_HOME. Can be repeated. CUDA_DEVICE_ORDER, HOME, LANG, LD_LIBRARY_PATH, PATH and TZ are always passed."),
    key(INFERENCE, "max_queue", Field::Integer(1, 1_000_000, |s| &mut s.max_queue), "4096",
        "Maximum number of queued requests per model version. Additional requests get RESOURCE_EXHAUSTED (429). A version can override this with `maxQueue`."),
    key(INFERENCE, "max_queue_time", Field::Duration(Duration::ZERO, DAY, |s| &mut s.max_queue_time), "0s",
        "A request whose estimated wait in the queue exceeds this time gets RESOURCE_EXHAUSTED (429) immediately. With 0s, the node [derives the limit](../../design/internals/request-scheduling.md) from measured run times. A version that sets `maxQueue` has no time limit unless one is set here."),
    key(INFERENCE, "max_run_time", Field::Duration(MILLISECOND, DAY, |s| &mut s.max_run_time), "30s",
        "A model run that takes longer is aborted, and its instance is replaced. A version can override this with `maxRunTime`."),
    key(INFERENCE, "min_epoch_wait_max", Field::Duration(Duration::ZERO, MINUTE, |s| &mut s.min_epoch_wait_max), "5s",
        "How long a request with the header x-starling-min-epoch may wait for this node to receive that route revision."),
    key(INFERENCE, "health_probe_interval", Field::Duration(Duration::from_millis(100), DAY, |s| &mut s.health_probe_interval), "5s",
        "If a version has served no request for this long, the node sends it a test request. Idle versions take turns, at most 16 per interval. While these probes fail, the version is not ready on this node, and its requests go to other nodes."),
    key(INFERENCE, "load_timeout", Field::Duration(SECOND, DAY, |s| &mut s.load_timeout), "5min",
        "Time limit for fetching and loading a model version."),
    key(INFERENCE, "decision_records", Field::Integer(0, 1_000_000, |s| &mut s.decision_records), "4096",
        "Number of recent routing decisions that the node keeps in memory for `starling get decisions`. 0 turns this off."),
    key(INFERENCE, "decision_parameters_max", Field::Integer(0, 1_000, |s| &mut s.decision_parameters_max), "16",
        "Maximum number of request parameters kept with a routing decision."),
    key(INFERENCE, "decision_parameter_bytes", Field::Bytes(0, |s| &mut s.decision_parameter_bytes), "1KiB",
        "Maximum total size of the names and values of those parameters. Parameters beyond it are dropped and counted."),
    key(INFERENCE, "traffic_report_interval", Field::Duration(Duration::from_millis(50), MINUTE, |s| &mut s.traffic_report_interval), "1s",
        "How often the node reports its request counts to the leader."),

    key(SHADOWS, "shadow_queue_max", Field::Integer(1, 1_000_000, |s| &mut s.shadow_queue_max), "1024",
        "Maximum number of mirrored requests that wait for shadow versions on this node, divided among the shadows. Additional ones are dropped and counted."),
    key(SHADOWS, "shadow_queue_bytes_max", Field::Bytes(1024, |s| &mut s.shadow_queue_bytes_max), "64MiB",
        "Memory for the tensors of waiting mirrored requests, including the live responses that they are compared with."),
    key(SHADOWS, "shadow_concurrency", Field::Integer(1, 10_000, |s| &mut s.shadow_concurrency), "32",
        "Maximum number of mirrored requests that this node runs at once for one shadow. If the version is not loaded here, up to a quarter as many are forwarded to other nodes at once."),
    key(SHADOWS, "shadow_deadline", Field::Duration(MILLISECOND, DAY, |s| &mut s.shadow_deadline), "5s",
        "A mirrored request is dropped if it waits this long in the shadow queue, or this long again for its run to start."),
    key(SHADOWS, "shadow_examples_max", Field::Integer(0, 1_000, |s| &mut s.shadow_examples_max), "32",
        "Number of recent disagreements kept in memory per shadow, with the first values of their tensors, for `starling rollout examples`. 0 turns this off."),
    key(FEEDBACK, "feedback_horizon", Field::Duration(MINUTE, YEAR, |s| &mut s.feedback_horizon), "30d",
        "How long after a prediction its reward still counts in an experiment, by the cluster's clock. A later reward is stored but not counted. Labels have no such limit."),
    key(FEEDBACK, "feedback_flush_interval", Field::Duration(Duration::from_millis(250), MINUTE, |s| &mut s.feedback_flush_interval), "250ms",
        "How often the node writes the totals of new feedback to the Raft log."),
    key(FEEDBACK, "feedback_outbox_bytes_max", Field::Bytes(0, |s| &mut s.feedback_outbox_bytes_max), "256MiB",
        "Disk space for feedback on predictions of nodes that are unreachable. When it is full, more feedback for those nodes gets RESOURCE_EXHAUSTED (429)."),
    key(FEEDBACK, "feedback_journal_bytes_max", Field::Bytes(1024 * 1024, |s| &mut s.feedback_journal_bytes_max), "8GiB",
        "Disk space for the feedback counted on this node. Beyond it, the oldest feedback is deleted and can no longer be retracted."),

    key(INFERENCE_LOG, "record_place", Field::OptionalText(|s| &mut s.record_location), "",
        "Storage location of the [inference log](../guides/monitor/inference-logging.md), such as s3://lake/predictions. It must be the same on all nodes. By default each node stores its own part in its data directory."),
    key(INFERENCE_LOG, "record_interval", Field::Duration(SECOND, DAY, |s| &mut s.record_interval), "1min",
        "How often logged predictions are written to the tables of the inference log. A query writes pending predictions first."),

    key(JOBS, "job_places", Field::List(|s| &mut s.job_locations), "",
        "Directories, object storage buckets and Kafka brokers that [batch jobs](../guides/deploy/batch-jobs.md) may read and write on this node, such as /data, s3://lake or kafka://broker:9092. Can be repeated. By default the node runs no jobs. Credentials for buckets come from the environment."),
    key(JOBS, "databases", Field::Map(|s| &mut s.databases), "",
        "Databases that [batch jobs](../guides/deploy/batch-jobs.md) may read and write as db://NAME/TABLE. Each NAME maps to a file with the driver and the connection settings."),
    key(JOBS, "kafka_properties", Field::OptionalPath(|s| &mut s.kafka_properties), "",
        "File with the client properties for [Kafka](../guides/deploy/kafka.md), one name=value per line, such as security.protocol=SASL_SSL."),

    key(LOGS, "log_format", Field::Choice(&["auto", "pretty", "json"], |s| &mut s.log_format), "auto",
        "Format of the log lines on stderr. `auto` means pretty on a terminal and JSON elsewhere."),
    key(LOGS, "log_level", Field::Text(|s| &mut s.log_level), "info",
        "Log level: error, warn, info, debug, trace or off. Filter directives such as info,starling_raft=debug also work. The node does not start with any other value."),

    hidden("merge_history", Field::Flag(|s| &mut s.merge_history), "true",
        "Merge the small files of the event history."),
    hidden("announce_feature_level", Field::Integer(0, 1_000_000, |s| &mut s.announce_feature_level), "0",
        "Announce this feature level as the highest that the binary supports. 0 announces the real one."),
    hidden("fail_log_after", Field::Integer(0, u64::MAX, |s| &mut s.fail_log_after), "0",
        "Make the Raft log's storage fail after this many appends. 0 means never."),
];
