//! Combines the secrets of an automation with the node's environment, so that the node's credentials go only to the
//! addresses that its environment names.

use starling_connectors::sources::SourceVariables;

/// The variables that an automation may set. Those for buckets are missing, because the node's keys would be sent
/// to the automation's address.
pub(super) const VARIABLES: [&str; 11] = [
    TRACKING_URI,
    TRACKING_TOKEN,
    "MLFLOW_TRACKING_USERNAME",
    "MLFLOW_TRACKING_PASSWORD",
    "MLFLOW_TRACKING_SERVER_CERT_PATH",
    "HF_TOKEN",
    "HF_ENDPOINT",
    REGISTRY_URI,
    REGISTRY_TOKEN,
    "MLFLOW_TRACKING_CLIENT_CERT_PATH",
    "MLFLOW_WORKSPACE",
];
const TRACKING_URI: &str = "MLFLOW_TRACKING_URI";
const TRACKING_TOKEN: &str = "MLFLOW_TRACKING_TOKEN";
const REGISTRY_URI: &str = "MLFLOW_REGISTRY_URI";
const REGISTRY_TOKEN: &str = "MLFLOW_REGISTRY_TOKEN";
/// MLflow prefers these variables to a token.
const MLFLOW_LOGIN: [&str; 2] = ["MLFLOW_TRACKING_USERNAME", "MLFLOW_TRACKING_PASSWORD"];
/// The other variables that belong to one tracking server.
const TRACKING_SETTINGS: [&str; 6] = [
    TRACKING_TOKEN,
    REGISTRY_URI,
    REGISTRY_TOKEN,
    "MLFLOW_TRACKING_AUTH",
    "MLFLOW_TRACKING_CLIENT_CERT_PATH",
    "MLFLOW_WORKSPACE",
];
const HUB_TOKENS: [&str; 4] = ["HF_TOKEN", "HUGGING_FACE_HUB_TOKEN", "HF_TOKEN_PATH", "HF_HOME"];

/// Overlays the node's `environment` with the automation's `secrets`. If the secrets name another server, the node's
/// credentials for that service are removed first. So are node settings that would override a token in the secrets.
pub(super) fn merge(secrets: SourceVariables, mut environment: SourceVariables) -> SourceVariables {
    let is_redirected = |name: &str, default: &str| {
        let node_value = environment.get(name).map_or(default, String::as_str);
        let normalize = |address: &str| address.trim().trim_end_matches('/').to_owned();
        secrets.get(name).is_some_and(|own| normalize(own) != normalize(node_value))
    };
    let has_own_registry = is_redirected(REGISTRY_URI, "");
    // If no tracking server is set, the tracking credentials are sent to the registry, so it counts as the server.
    let has_own_server =
        is_redirected(TRACKING_URI, "") || (has_own_registry && !environment.contains_key(TRACKING_URI));
    // Each entry has a condition, and the node's variables that are removed if it holds.
    let hidden: [(bool, &[&str]); 5] = [
        (has_own_server, &TRACKING_SETTINGS),
        (has_own_server || secrets.contains_key(TRACKING_TOKEN), &MLFLOW_LOGIN),
        (has_own_registry, &[REGISTRY_TOKEN]),
        (is_redirected("HF_ENDPOINT", "https://huggingface.co"), &HUB_TOKENS),
        (secrets.contains_key("HF_TOKEN"), &["HF_HUB_DISABLE_IMPLICIT_TOKEN"]),
    ];
    for (applies, names) in hidden {
        if applies {
            environment.retain(|name, _| !names.contains(&name.as_str()));
        }
    }
    environment.extend(secrets);
    environment
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the names of the node's variables that stay in force.
    fn kept(secrets: &[(&str, &str)]) -> Vec<String> {
        let names = [TRACKING_URI, TRACKING_TOKEN, MLFLOW_LOGIN[1], REGISTRY_URI, "HF_TOKEN", "HF_HOME"];
        let environment = names.map(|name| (name.to_owned(), "https://node".to_owned()));
        let secrets = secrets.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
        let merged = merge(secrets.collect(), environment.into());
        merged.into_iter().filter(|(_, value)| value == "https://node").map(|(name, _)| name).collect()
    }

    #[test]
    fn the_credentials_of_the_node_go_only_to_the_addresses_of_the_node() {
        assert_eq!(kept(&[]).len(), 6);
        assert_eq!(kept(&[(TRACKING_URI, "https://staging")]), ["HF_HOME", "HF_TOKEN"]);
        assert_eq!(kept(&[(TRACKING_URI, "https://node/")]).len(), 5);
        assert_eq!(
            kept(&[("HF_ENDPOINT", "https://mirror")]),
            [REGISTRY_URI, MLFLOW_LOGIN[1], TRACKING_TOKEN, TRACKING_URI]
        );
    }

    #[test]
    fn a_declared_token_wins_over_a_login_from_the_environment() {
        assert_eq!(kept(&[(TRACKING_TOKEN, "t0ken")]), ["HF_HOME", "HF_TOKEN", REGISTRY_URI, TRACKING_URI]);
    }
}
