//! Translates the settings into the configuration types of the other crates.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener};
use std::path::PathBuf;
use std::time::Duration;

use starling_domain::codec::FEATURE_LEVEL_SUPPORTED;
use starling_domain::members::LABELS_MAX;
use starling_domain::placement::{GPUS_LABEL, MEMORY_LABEL};
use starling_domain::{Addresses, FeatureLevel};
use starling_jobs::JobsConfig;
use starling_monitoring::feedback::FeedbackConfig;
use starling_monitoring::inference_log::InferenceLogConfig;
use starling_raft::cluster_node::{ClusterNodeConfig, Durability, ForwardingAcceptor, RestoreAs};
use starling_raft::log::log_store::LogStoreOptions;
use starling_raft::membership::NON_VOTING_LABEL;
use starling_raft::peers::tls::PeerTls;
use starling_server::config::Settings;
use starling_server::data_plane;
use starling_server::node::Node;
use starling_serving::InferenceConfig;
use starling_serving::request::recent_decisions::RecordLimits;
use starling_serving::scheduling::load_gate::QueueTime;
use starling_serving::shadowing::ShadowLimits;

use super::StartupError;

fn model_memory(settings: &Settings) -> starling_serving::MemoryBudget {
    starling_serving::MemoryBudget::new(
        settings.model_memory,
        starling_engine::process::memory::memory_bytes(),
    )
}

pub(super) fn cluster_node_config(
    settings: &Settings,
    peer_listener: TcpListener,
    addresses: Addresses,
    forwarding: ForwardingAcceptor,
    tls: PeerTls,
    gpus: usize,
) -> Result<ClusterNodeConfig, StartupError> {
    let voters_max = settings
        .voters_max
        .parse()
        .map_err(|_| StartupError::Permanent("key 'voters_max' is not a number".into()))?;
    let mut labels = settings.labels.clone();
    if settings.non_voting {
        labels.insert(NON_VOTING_LABEL.to_owned(), "true".to_owned());
    }

    let capacities = [(GPUS_LABEL, gpus as u64), (MEMORY_LABEL, model_memory(settings).bytes())];
    for (label, value) in capacities.into_iter().filter(|(_, value)| *value > 0) {
        // A node whose own labels fill the limit must still be able to join.
        if labels.len() < LABELS_MAX {
            labels.insert(label.to_owned(), value.to_string());
        }
    }

    Ok(ClusterNodeConfig {
        data_dir: settings.data_dir.clone(),
        peer_listener,
        addresses,
        join: settings.join.clone(),
        bootstrap_expect: u32::try_from(settings.bootstrap_expect).ok().filter(|expect| *expect > 0),
        labels,
        max_feature_level: feature_level(settings),
        starling_version: env!("CARGO_PKG_VERSION").into(),
        durability: match settings.durability.as_str() {
            "process-crash" => Durability::ProcessCrash,
            _ => Durability::PowerLoss,
        },
        heartbeat_interval: settings.heartbeat_interval,
        election_timeout_min: settings.election_timeout_min,
        election_timeout_max: settings.election_timeout_max,
        snapshot_every_entries: settings.snapshot_every_entries,
        log_entries_kept: settings.log_entries_kept,
        merge_history: settings.merge_history,
        voters_max,
        dead_after: settings.dead_after,
        forget_after: settings.forget_after,
        gossip_interval: settings.gossip_interval,
        max_artefact_bytes: settings.max_artefact_bytes,
        forwarding: Some(forwarding),
        tls,
        restore: settings.restore.clone(),
        restore_as: match settings.restore_as.as_str() {
            "replacement" => Some(RestoreAs::Replacement),
            "copy" => Some(RestoreAs::Copy),
            _ => None,
        },
    })
}

pub(super) fn log_store_options(settings: &Settings, config: &ClusterNodeConfig) -> LogStoreOptions {
    LogStoreOptions {
        durability: config.durability,
        fail_after_appends: Some(settings.fail_log_after).filter(|appends| *appends > 0),
        ..LogStoreOptions::default()
    }
}

pub(super) fn inference_config(node: &Node) -> InferenceConfig {
    let settings = &node.settings;
    InferenceConfig {
        max_queue: usize::try_from(settings.max_queue).unwrap_or(usize::MAX),
        max_queue_time: match settings.max_queue_time {
            Duration::ZERO => QueueTime::Adaptive,
            given => QueueTime::Fixed(given),
        },
        max_run_time: settings.max_run_time,
        min_epoch_wait_max: settings.min_epoch_wait_max,
        traffic_report_interval: settings.traffic_report_interval,
        load_timeout: settings.load_timeout,
        data_plane_cores: data_plane::thread_count(settings),
        decision_records: RecordLimits {
            records: saturating_usize(settings.decision_records),
            parameters_max: saturating_usize(settings.decision_parameters_max),
            parameter_bytes_max: saturating_usize(settings.decision_parameter_bytes),
        },
        health_probe_interval: settings.health_probe_interval,
        max_request_bytes_in_flight: settings.max_request_bytes_in_flight,
        model_memory: model_memory(settings),
        shadow: ShadowLimits {
            queue_max: saturating_usize(settings.shadow_queue_max),
            queue_bytes_max: settings.shadow_queue_bytes_max,
            concurrency: saturating_usize(settings.shadow_concurrency),
            deadline: settings.shadow_deadline,
            examples_max: saturating_usize(settings.shadow_examples_max),
        },
        spans: node.tracer.as_ref().map(|tracer| tracer.spans.clone()),
    }
}

pub(super) fn feedback_config(settings: &Settings) -> FeedbackConfig {
    FeedbackConfig {
        folder: settings.data_dir.join("feedback"),
        is_durable: settings.durability != "process-crash",
        horizon: settings.feedback_horizon,
        journal_bytes_max: settings.feedback_journal_bytes_max,
        outbox_bytes_max: settings.feedback_outbox_bytes_max,
        flush_interval: settings.feedback_flush_interval,
    }
}

pub(super) fn inference_log_config(settings: &Settings) -> InferenceLogConfig {
    InferenceLogConfig {
        location: settings.record_location.clone(),
        interval: settings.record_interval,
        is_non_voting: settings.non_voting,
        attempt_outcome_of: starling_jobs::batch_outcome,
    }
}

pub(super) fn jobs_config(
    node: &Node,
    host: IpAddr,
    addresses: &Addresses,
    secret_file: Option<PathBuf>,
) -> JobsConfig {
    if !cfg!(feature = "tables") {
        // Without the feature `tables` every job would fail here, so the job settings are ignored.
        let settings = &node.settings;
        let keys = [
            ("job_places", !settings.job_locations.is_empty()),
            ("databases", !settings.databases.is_empty()),
        ];
        for (key, _) in keys.into_iter().filter(|(_, is_set)| *is_set) {
            tracing::warn!(
                key,
                "this build runs no jobs, and ignores this setting; `make build install` gives you one that does"
            );
        }
        return JobsConfig::default();
    }

    JobsConfig {
        places: node.settings.job_locations.clone(),
        kafka_properties: node.settings.kafka_properties.clone(),
        server: own_address(&node.settings, host, &addresses.grpc, secret_file.is_some()),
        secret_file,
        databases: node.settings.databases.iter().map(|(name, file)| (name.clone(), file.into())).collect(),
        devices: node.onnx.devices().iter().map(ToString::to_string).collect(),
        cuda_tf32: node.settings.cuda_tf32,
        preload_libraries: node.settings.preload_libraries.clone(),
        custom_op_libraries: node.settings.custom_op_libraries.clone(),
        python: node.onnx.python().cloned(),
        load_timeout: node.settings.load_timeout,
    }
}

/// Address at which processes of this node reach it. Avoids the advertised name where it can, since that might work
/// only from other machines. Except on loopback, even these processes must present the secret, so they use TLS.
fn own_address(settings: &Settings, host: IpAddr, advertised: &str, has_secret: bool) -> String {
    let port = advertised.rsplit_once(':').and_then(|(_, port)| port.parse().ok()).unwrap_or_default();
    let address = match host {
        IpAddr::V4(host) if host.is_unspecified() => SocketAddr::from((Ipv4Addr::LOCALHOST, port)),
        IpAddr::V6(host) if host.is_unspecified() => SocketAddr::from((Ipv6Addr::LOCALHOST, port)),
        host => SocketAddr::from((host, port)),
    };
    if address.ip().is_loopback() || !has_secret {
        address.to_string()
    } else if settings.tls_cert.is_some() {
        // The user's certificate names the advertised address.
        format!("https://{advertised}")
    } else {
        format!("https://{address}")
    }
}

fn saturating_usize(count: u64) -> usize {
    usize::try_from(count).unwrap_or(usize::MAX)
}

fn feature_level(settings: &Settings) -> FeatureLevel {
    match u32::try_from(settings.announce_feature_level) {
        Ok(level) if level > 0 => FeatureLevel::new(level),
        _ => FEATURE_LEVEL_SUPPORTED,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_processes_of_a_node_reach_it_at_its_listening_address() {
        let settings = Settings::default();
        let requested = |host: &str, is_locked: bool| {
            own_address(&settings, host.parse().unwrap(), "starling-0.example:8001", is_locked)
        };
        assert_eq!(requested("0.0.0.0", true), "127.0.0.1:8001");
        assert_eq!(requested("::", true), "[::1]:8001");
        assert_eq!(requested("10.0.0.1", false), "10.0.0.1:8001");
        assert_eq!(requested("10.0.0.1", true), "https://10.0.0.1:8001");
    }
}
