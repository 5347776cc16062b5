//! Merges defaults, file, environment and flags, in this order. Later sources take precedence.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use rustls::pki_types::ServerName;
use starling_engine::text_file;
use starling_raft::membership::NON_VOTING_LABEL;
use starling_resources::suggestions::did_you_mean_if_similar;

use super::keys::{ConfigKey, KEYS};
use super::settings::Settings;
use crate::servers::auth::jwt::parse_role;

const FILE_BYTES_MAX: u64 = 16 << 20;
const VARIABLE_PREFIX: &str = "STARLING_";
/// Variables of the client commands, which a node ignores.
const FOREIGN_VARIABLES: &[&str] = &["STARLING_SERVER", "STARLING_CONFIG", "STARLING_TOKEN", "STARLING_CA"];
/// An unknown variable is reported as a typing error if at most this many letters differ from a key. Other
/// variables belong to other programs: Kubernetes sets STARLING_PORT_8001_TCP and more.
const VARIABLE_TYPO_EDITS_MAX: usize = 2;
/// Short names resemble each other, so one edit is allowed for each four letters.
const VARIABLE_LETTERS_PER_EDIT: usize = 4;

/// Bounds of `max_request_bytes_in_flight` when it is derived from the machine's memory. The minimum equals the
/// default `max_request_bytes`.
const REQUESTS_BYTES_MIN: u64 = 64 << 20;
const REQUESTS_BYTES_MAX: u64 = 1 << 30;
/// Smallest `max_request_bytes_in_flight` that a user may set, other than 0.
const REQUESTS_BYTES_GIVEN_MIN: u64 = 1024;

/// Settings as they were given, before any check.
#[derive(Debug, Clone, Default)]
pub struct RawSettings {
    /// File named by `--config`.
    pub file: Option<PathBuf>,
    /// Values of flags by key name.
    pub flags: BTreeMap<&'static str, String>,
    pub environment: BTreeMap<String, String>,
}

/// A setting that cannot be used, with its source and a way to correct it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ConfigError {
    #[error("config file {path} cannot be read: {reason}")]
    Unreadable { path: PathBuf, reason: String },
    #[error("config file {path} is not TOML: {reason}")]
    NotToml { path: PathBuf, reason: String },
    #[error("{origin}: key '{name}' is not known{nearest}")]
    UnknownKey { origin: String, name: String, nearest: String },
    #[error("{origin}: key '{name}' {problem}")]
    BadValue { origin: String, name: String, problem: String },
}

/// Merges and checks all sources.
pub fn resolve(given: &RawSettings) -> Result<Settings, ConfigError> {
    let mut settings = Settings::default();
    for key in KEYS.iter().filter(|key| !key.default.is_empty()) {
        set_text(&mut settings, key, key.default, || "defaults".into())?;
    }
    if let Some(path) = &given.file {
        apply_file(&mut settings, path)?;
    }
    apply_environment(&mut settings, &given.environment)?;
    for key in KEYS {
        if let Some(text) = given.flags.get(key.name) {
            set_text(&mut settings, key, text, || format!("flag --{}", key.flag()))?;
        }
    }
    check_together(&settings)?;
    if settings.max_request_bytes_in_flight == 0 {
        settings.max_request_bytes_in_flight =
            capacity_for_requests(starling_engine::process::memory::memory_bytes());
    }
    Ok(settings)
}

/// Default of `max_request_bytes_in_flight`: an eighth of the memory. Responses get the same amount, and
/// models need the rest.
fn capacity_for_requests(memory_bytes: Option<u64>) -> u64 {
    memory_bytes.map_or(REQUESTS_BYTES_MAX, |bytes| (bytes / 8).clamp(REQUESTS_BYTES_MIN, REQUESTS_BYTES_MAX))
}

fn set_text(
    settings: &mut Settings,
    key: &ConfigKey,
    text: &str,
    origin: impl Fn() -> String,
) -> Result<(), ConfigError> {
    key.field.set_text(settings, text).map_err(|problem| ConfigError::BadValue {
        origin: origin(),
        name: key.name.into(),
        problem,
    })
}

fn apply_file(settings: &mut Settings, path: &Path) -> Result<(), ConfigError> {
    let text = text_file::read_file(path, FILE_BYTES_MAX)
        .map_err(|error| ConfigError::Unreadable { path: path.into(), reason: error.to_string() })?;
    let table: toml::Table = toml::from_str(&text).map_err(|error| {
        let line = error.span().map(|span| text[..span.start.min(text.len())].matches('\n').count() + 1);
        let location = line.map(|line| format!("line {line}: ")).unwrap_or_default();
        ConfigError::NotToml { path: path.into(), reason: format!("{location}{}", one_line(error.message())) }
    })?;
    for (name, value) in &table {
        let origin = format!("config file {}", path.display());
        let Some(key) = KEYS.iter().find(|key| key.name == with_canonical_spelling(name)) else {
            let known = KEYS.iter().filter(|key| !key.hidden).map(|key| key.name);
            let nearest = did_you_mean_if_similar(name, known).unwrap_or_else(|| "; remove it".to_owned());
            return Err(ConfigError::UnknownKey { origin, name: name.clone(), nearest });
        };
        if key.name != name && table.contains_key(key.name) {
            return Err(given_twice(origin, name, key.name));
        }
        key.field.set_toml(settings, value).map_err(|problem| ConfigError::BadValue {
            origin,
            name: name.clone(),
            problem,
        })?;
    }
    Ok(())
}

fn apply_environment(
    settings: &mut Settings,
    environment: &BTreeMap<String, String>,
) -> Result<(), ConfigError> {
    for (variable, text) in environment {
        if !variable.starts_with(VARIABLE_PREFIX) || FOREIGN_VARIABLES.contains(&variable.as_str()) {
            continue;
        }
        if let Some(key) = KEYS.iter().find(|key| key.variable() == with_canonical_spelling(variable)) {
            if key.variable() != *variable && environment.contains_key(&key.variable()) {
                return Err(given_twice("environment".into(), variable, &key.variable()));
            }
            set_text(settings, key, text, || format!("environment variable {variable}"))?;
            continue;
        }
        if let Some(key) = KEYS.iter().find(|key| is_typo(variable, &key.variable())) {
            return Err(ConfigError::UnknownKey {
                origin: "environment".into(),
                name: variable.clone(),
                nearest: format!("; did you mean '{}'?", key.variable()),
            });
        }
    }
    Ok(())
}

/// `artifact` is an alias of `artefact` in keys and variables.
fn with_canonical_spelling(name: &str) -> String {
    name.replace("artifact", "artefact").replace("ARTIFACT", "ARTEFACT")
}

fn given_twice(origin: String, alias: &str, canonical: &str) -> ConfigError {
    let problem = format!("is another name of '{canonical}', which is also set; remove one");
    ConfigError::BadValue { origin, name: alias.into(), problem }
}

fn is_typo(variable: &str, known: &str) -> bool {
    let letters = variable.len() - VARIABLE_PREFIX.len();
    let edits_max = VARIABLE_TYPO_EDITS_MAX.min(letters / VARIABLE_LETTERS_PER_EDIT);
    strsim::osa_distance(known, variable) <= edits_max
}

/// Checks settings that depend on each other.
fn check_together(settings: &Settings) -> Result<(), ConfigError> {
    if settings.labels.contains_key(NON_VOTING_LABEL) {
        return refuse(
            "labels",
            format!("has '{NON_VOTING_LABEL}', which is reserved; use --non-voting instead"),
        );
    }

    if settings.non_voting {
        let new_cluster_keys =
            [("bootstrap_expect", settings.bootstrap_expect > 0), ("restore", settings.restore.is_some())];
        if let Some((name, _)) = new_cluster_keys.into_iter().find(|(_, is_set)| *is_set) {
            return refuse(
                name,
                "starts a new cluster, which a node with non_voting never does; remove one of the two".into(),
            );
        }
        if settings.join.is_empty() {
            return refuse(
                "non_voting",
                "requires join, with the peer address of at least one voting node".into(),
            );
        }
    }

    if settings.jwt_issuer.is_some() && settings.jwt_audience.is_none() {
        return refuse("jwt_issuer", "also requires jwt_audience".to_owned());
    }
    if let Some((group, role)) = settings.jwt_roles.iter().find(|(_, role)| parse_role(role).is_none()) {
        return refuse(
            "jwt_roles",
            format!("gives {group} the role '{role}', must be viewer, predictor, deployer or admin"),
        );
    }

    // For a wildcard, the name after `*.` is checked.
    let is_name = |name: &String| ServerName::try_from(name.strip_prefix("*.").unwrap_or(name)).is_ok();
    if let Some(invalid) = settings.tls_names.iter().find(|name| !is_name(name)) {
        return refuse("tls_names", format!("has '{invalid}', must be a name or an address without a port"));
    }
    if let Some(invalid) = settings.cors_origins.iter().find(|origin| !is_origin(origin)) {
        let form = "must be such as https://shop.example.com, without a path, a wildcard or a default port";
        return refuse("cors_origins", format!("has '{invalid}', {form}"));
    }
    if let Some(invalid) = settings.python_env.iter().find(|name| name.contains('=')) {
        return refuse(
            "python_env",
            format!("has '{invalid}', must be the name of a variable, without its value"),
        );
    }
    if (1..REQUESTS_BYTES_GIVEN_MIN).contains(&settings.max_request_bytes_in_flight) {
        let problem = format!("must be 0 or at least {REQUESTS_BYTES_GIVEN_MIN} bytes");
        return refuse("max_request_bytes_in_flight", problem);
    }
    if settings.election_timeout_min >= settings.election_timeout_max {
        return refuse(
            "election_timeout_min",
            format!(
                "is {:?}, must be below election_timeout_max ({:?})",
                settings.election_timeout_min, settings.election_timeout_max
            ),
        );
    }
    if settings.heartbeat_interval * 2 > settings.election_timeout_min {
        return refuse(
            "heartbeat_interval",
            format!(
                "is {:?}, must be at most half of election_timeout_min ({:?})",
                settings.heartbeat_interval, settings.election_timeout_min
            ),
        );
    }

    let ports = [settings.rest_port, settings.grpc_port, settings.metrics_port, settings.peer_port];
    for (index, port) in ports.iter().enumerate() {
        if *port != 0 && ports[..index].contains(port) {
            return refuse("*_port", format!("is {port} twice, the four ports must differ"));
        }
    }

    for address in &settings.join {
        let port = address.rsplit_once(':').and_then(|(_, port)| port.parse::<u16>().ok());
        if port.is_none() {
            return refuse("join", format!("has '{address}', must be HOST:PEER_PORT, such as 10.0.0.1:8003"));
        }
    }
    Ok(())
}

fn refuse(name: &str, problem: String) -> Result<(), ConfigError> {
    Err(ConfigError::BadValue { origin: "configuration".into(), name: name.into(), problem })
}

fn one_line(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

/// Whether a browser can send this text as its origin.
fn is_origin(text: &str) -> bool {
    let host = ["https://", "http://"].into_iter().find_map(|scheme| text.strip_prefix(scheme));
    let has_default_port = text.starts_with("https") && text.ends_with(":443")
        || text.starts_with("http:") && text.ends_with(":80");
    host.is_some_and(|host| host.parse::<http::uri::Authority>().is_ok() && !host.contains(['*', '@']))
        && !has_default_port
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn with_file(text: &str) -> (tempfile::TempDir, RawSettings) {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("starling.toml");
        std::fs::write(&path, text).unwrap();
        (directory, RawSettings { file: Some(path), ..RawSettings::default() })
    }

    fn environment(pairs: &[(&str, &str)]) -> RawSettings {
        let environment =
            pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        RawSettings { environment, ..RawSettings::default() }
    }

    fn refusal_of_file(text: &str) -> String {
        let (_directory, given) = with_file(text);
        resolve(&given).unwrap_err().to_string()
    }

    #[test]
    fn a_non_voting_node_only_joins() {
        let joining = "non_voting = true\njoin = [\"a:1\"]";
        for (file, refusal) in [
            ("non_voting = true".to_owned(), "key 'non_voting' requires join"),
            (format!("{joining}\nbootstrap_expect = 3"), "key 'bootstrap_expect' starts a new cluster"),
            (format!("{joining}\nrestore = \"backup\""), "key 'restore' starts a new cluster"),
            (format!("labels = {{ \"{NON_VOTING_LABEL}\" = \"true\" }}"), "is reserved; use --non-voting"),
        ] {
            let text = refusal_of_file(&file);
            assert!(text.contains(refusal), "{text}");
        }
        let given = environment(&[("STARLING_NON_VOTING", "true"), ("STARLING_JOIN", "a:1")]);
        assert!(resolve(&given).unwrap().non_voting);
    }

    #[test]
    fn every_default_is_a_value_of_its_type() {
        let settings = resolve(&RawSettings::default()).unwrap();
        assert_eq!(settings.rest_port, 8000);
        assert_eq!(settings.data_dir, PathBuf::from("./starling-data"));
        assert_eq!(settings.max_request_bytes, 64 * 1024 * 1024);
        assert_eq!(settings.election_timeout_max, Duration::from_millis(600));
        assert!(settings.join.is_empty() && settings.advertise.is_none() && !settings.insecure);
    }

    #[test]
    fn the_capacity_for_requests_follows_the_memory_unless_it_is_given() {
        const MEBIBYTE: u64 = 1 << 20;
        for (memory, capacity) in [(None, 1_024), (Some(256), 64), (Some(2_048), 256), (Some(65_536), 1_024)]
        {
            let memory_bytes = memory.map(|mebibytes: u64| mebibytes * MEBIBYTE);
            assert_eq!(capacity_for_requests(memory_bytes), capacity * MEBIBYTE, "{memory:?}");
        }
        let given = resolve(&environment(&[("STARLING_MAX_REQUEST_BYTES_IN_FLIGHT", "1GiB")])).unwrap();
        assert_eq!(given.max_request_bytes_in_flight, 1 << 30);
        assert!(resolve(&RawSettings::default()).unwrap().max_request_bytes_in_flight >= 64 * MEBIBYTE);
    }

    #[test]
    fn no_two_keys_share_a_name() {
        for (index, key) in KEYS.iter().enumerate() {
            assert!(KEYS[..index].iter().all(|other| other.name != key.name), "{}", key.name);
        }
    }

    #[test]
    fn flags_win_over_variables_and_variables_over_the_file() {
        let (_directory, mut given) = with_file("rest_port = 1\ngrpc_port = 1\nmetrics_port = 9\n");
        given.environment.insert("STARLING_REST_PORT".into(), "2".into());
        given.environment.insert("STARLING_GRPC_PORT".into(), "2".into());
        given.flags.insert("rest_port", "3".into());
        let settings = resolve(&given).unwrap();
        assert_eq!((settings.rest_port, settings.grpc_port, settings.metrics_port), (3, 2, 9));
    }

    #[test]
    fn a_file_may_use_lists_tables_and_units() {
        let (_directory, given) = with_file(
            "join = [\"a:1\", \"b:2\"]\nlabels = { zone = \"a\" }\nmax_request_bytes = \"1MiB\"\n\
             max_artefact_bytes = 2048\ndead_after = \"5min\"\ninsecure = true\nvoters_max = 3\n",
        );
        let settings = resolve(&given).unwrap();
        assert_eq!(settings.join, ["a:1", "b:2"]);
        assert_eq!(settings.labels["zone"], "a");
        assert_eq!((settings.max_request_bytes, settings.max_artefact_bytes), (1_048_576, 2_048));
        assert_eq!((settings.dead_after, settings.voters_max.as_str()), (Duration::from_secs(300), "3"));
        assert!(settings.insecure);
    }

    #[test]
    fn artifact_is_an_alias_and_both_spellings_together_are_refused() {
        let (_directory, file) = with_file("max_artifact_bytes = 2048");
        let variable = ("STARLING_MAX_ARTIFACT_BYTES", "2048");
        for given in [file, environment(&[variable])] {
            assert_eq!(resolve(&given).unwrap().max_artefact_bytes, 2_048);
        }
        let text = refusal_of_file("max_artifact_bytes = 2048\nmax_artefact_bytes = 4096");
        assert!(text.contains("'max_artifact_bytes' is another name of 'max_artefact_bytes'"), "{text}");
        assert!(resolve(&environment(&[variable, ("STARLING_MAX_ARTEFACT_BYTES", "4096")])).is_err());
    }

    #[test]
    fn a_key_that_is_not_known_is_refused_with_the_nearest() {
        let text = refusal_of_file("rest_prot = 1");
        assert!(text.contains("starling.toml") && text.contains("'rest_prot'"), "{text}");
        assert!(text.ends_with("did you mean 'rest_port'?"), "{text}");
        let removed = refusal_of_file("busy_poll = '50us'");
        assert!(removed.ends_with("'busy_poll' is not known; remove it"), "{removed}");
        let typo = resolve(&environment(&[("STARLING_REST_PROT", "1")])).unwrap_err().to_string();
        assert!(typo.contains("did you mean 'STARLING_REST_PORT'?"), "{typo}");
    }

    #[test]
    fn variables_that_others_set_are_left_alone() {
        let kubernetes = [
            ("STARLING_SERVICE_HOST", "10.0.0.1"),
            ("STARLING_PORT", "tcp://10.0.0.1:8001"),
            ("STARLING_PORT_8001_TCP_ADDR", "10.0.0.1"),
            ("STARLING_SERVER", "a:1"),
        ];
        assert!(resolve(&environment(&kubernetes)).is_ok());
    }

    #[test]
    fn a_type_mismatch_is_reported_with_its_key_and_origin() {
        let cases = [
            ("rest_port = \"8000\"", "key 'rest_port' is the string \"8000\", must be port"),
            ("rest_port = 70000", "key 'rest_port' is '70000', must be port"),
            ("insecure = 1", "key 'insecure' is the number 1, must be true or false"),
            ("dead_after = 5", "key 'dead_after' is the number 5, must be duration"),
            ("dead_after = \"1ms\"", "key 'dead_after' is '1ms', must be between 1s and"),
            ("durability = \"none\"", "must be one of power-loss, process-crash"),
            ("join = [1]", "key 'join' is a list"),
            ("max_queue = 0", "key 'max_queue' is '0', must be integer, 1 to"),
            ("rest_port =", "is not TOML: line 1"),
        ];
        for (file, expected) in cases {
            let text = refusal_of_file(file);
            assert!(text.contains(expected) && text.contains("starling.toml"), "{file} gave: {text}");
        }
        let variable = resolve(&environment(&[("STARLING_MAX_QUEUE", "many")])).unwrap_err().to_string();
        assert!(variable.starts_with("environment variable STARLING_MAX_QUEUE"), "{variable}");
    }

    #[test]
    fn settings_that_contradict_each_other_are_refused() {
        let cases = [
            ("election_timeout_min = \"2s\"", "election_timeout_max"),
            ("heartbeat_interval = \"200ms\"", "half of election_timeout_min"),
            ("grpc_port = 8000", "8000 twice"),
            ("max_request_bytes_in_flight = 5", "must be 0 or at least 1024 bytes"),
            ("join = [\"somewhere\"]", "HOST:PEER_PORT"),
            ("python_env = [\"HF_HOME\", \"A=1\"]", "has 'A=1', must be the name of a variable"),
            ("tls_names = [\"*.example.com\", \"starling:8001\"]", "has 'starling:8001', must be a name"),
        ];
        for (file, expected) in cases {
            let text = refusal_of_file(file);
            assert!(text.contains(expected), "{file} gave: {text}");
        }
        let (_directory, zeroes) = with_file("rest_port = 0\ngrpc_port = 0\n");
        assert!(resolve(&zeroes).is_ok());
    }

    #[test]
    fn a_file_that_is_not_there_is_named() {
        let given = RawSettings { file: Some("/does/not/exist.toml".into()), ..RawSettings::default() };
        assert!(resolve(&given).unwrap_err().to_string().contains("/does/not/exist.toml cannot be read"));
    }

    #[test]
    fn only_what_a_browser_can_send_is_an_origin() {
        for right in ["http://localhost:3000", "https://shop.example.com", "http://[::1]:8080"] {
            assert!(is_origin(right), "{right}");
        }
        for invalid in [
            "*",
            "null",
            "shop.example.com",
            "https://*.example.com",
            "https://a.example/",
            "https://a.example:443",
        ] {
            assert!(!is_origin(invalid), "{invalid}");
        }
    }
}
