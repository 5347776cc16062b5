//! The settings of a node with their types, merged from defaults, file, environment and flags.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

/// All settings. [`super::keys`] explains each one and holds its default, so the zeroes of `Default` never
/// take effect.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Settings {
    pub data_dir: PathBuf,
    pub host: String,
    pub advertise: Option<String>,
    pub rest_port: u16,
    pub grpc_port: u16,
    pub metrics_port: u16,
    pub peer_port: u16,
    pub ready_file: Option<PathBuf>,
    pub insecure: bool,
    pub trust_loopback: bool,
    pub cors_origins: Vec<String>,
    pub declared_addresses_only: bool,
    pub secret_file: Option<PathBuf>,
    pub peer_tls: String,
    pub tls_cert: Option<PathBuf>,
    pub tls_key: Option<PathBuf>,
    pub tls_names: Vec<String>,
    pub jwt_issuer: Option<String>,
    pub jwt_audience: Option<String>,
    pub jwt_algorithm: String,
    pub jwt_role_claim: String,
    pub jwt_roles: BTreeMap<String, String>,
    pub join: Vec<String>,
    /// 0 if not given.
    pub bootstrap_expect: u64,
    pub non_voting: bool,
    pub restore: Option<PathBuf>,
    /// Empty if not given.
    pub restore_as: String,
    pub labels: BTreeMap<String, String>,
    pub voters_max: String,
    pub dead_after: Duration,
    pub forget_after: Duration,
    pub gossip_interval: Duration,
    pub heartbeat_interval: Duration,
    pub election_timeout_min: Duration,
    pub election_timeout_max: Duration,
    pub snapshot_every_entries: u64,
    pub log_entries_kept: u64,
    pub durability: String,
    pub max_request_bytes: u64,
    pub max_request_bytes_in_flight: u64,
    /// 0 for the default.
    pub model_memory: u64,
    pub max_artefact_bytes: u64,
    pub max_connections: u64,
    pub max_concurrent_streams: u64,
    pub header_read_timeout: Duration,
    pub client_timeout: Duration,
    pub data_plane_threads: u64,
    /// Empty to use the GPUs that are found, or else the CPU.
    pub devices: Vec<String>,
    pub cuda_tf32: bool,
    pub custom_op_libraries: Vec<String>,
    pub preload_libraries: Vec<String>,
    /// If `None`, a node that listens on loopback uses the default interpreter, and any other node runs no Python.
    pub python: Option<PathBuf>,
    pub python_packages: String,
    pub python_env: Vec<String>,
    /// In this key and the next, `record` means the inference log.
    pub record_location: Option<String>,
    pub record_interval: Duration,
    pub job_locations: Vec<String>,
    pub databases: BTreeMap<String, String>,
    pub kafka_properties: Option<PathBuf>,
    pub max_queue: u64,
    /// Zero to derive the time from measurements.
    pub max_queue_time: Duration,
    pub max_run_time: Duration,
    pub min_epoch_wait_max: Duration,
    pub load_timeout: Duration,
    pub decision_records: u64,
    pub decision_parameters_max: u64,
    pub decision_parameter_bytes: u64,
    pub health_probe_interval: Duration,
    pub shadow_queue_max: u64,
    pub shadow_queue_bytes_max: u64,
    pub shadow_concurrency: u64,
    pub shadow_deadline: Duration,
    /// 0 to keep no examples.
    pub shadow_examples_max: u64,
    pub traffic_report_interval: Duration,
    pub admin_timeout: Duration,
    /// Time that a clean stop may take after `shutdown_delay`.
    pub shutdown_grace: Duration,
    pub shutdown_delay: Duration,
    pub feedback_horizon: Duration,
    pub feedback_flush_interval: Duration,
    pub feedback_outbox_bytes_max: u64,
    pub feedback_journal_bytes_max: u64,
    pub log_format: String,
    pub log_level: String,
    /// Tests turn this off to get a history of many files.
    pub merge_history: bool,
    /// 0 for the level that this binary supports.
    pub announce_feature_level: u64,
    /// For tests, which make writes to the Raft log fail. 0 turns this off.
    pub fail_log_after: u64,
}
