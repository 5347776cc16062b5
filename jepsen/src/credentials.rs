//! Finds the user's token and trusted certificates where the `starling` command keeps them: in the
//! environment, and in the files of `starling login`.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use serde::Deserialize;
use serde_json::Value;

use crate::client::NodeAddress;

#[derive(Clone, Default)]
pub struct ClientCredentials {
    pub token: Option<String>,
    /// Trusted in addition to the authorities of this machine.
    pub authorities: Vec<CertificateDer<'static>>,
}

/// The fields of `login.json` that a client needs.
#[derive(Deserialize)]
struct Login {
    server: String,
    token: String,
    #[serde(default)]
    authority: String,
    #[serde(default)]
    ca: String,
}

impl ClientCredentials {
    /// Uses the saved login if the server is a node of its cluster. `STARLING_TOKEN` replaces its token, and
    /// `STARLING_CA` adds authorities.
    pub fn from_user(server: &NodeAddress) -> Result<Self> {
        let config = variable("XDG_CONFIG_HOME").map(PathBuf::from);
        let config = config.or_else(|| variable("HOME").map(|home| Path::new(&home).join(".config")));
        let mut credentials = match config {
            Some(config) => Self::from_login(&config, server)?,
            None => Self::default(),
        };
        credentials.token =
            variable("STARLING_TOKEN").map(|token| token.trim().to_owned()).or(credentials.token);
        if let Some(file) = variable("STARLING_CA") {
            let pem = std::fs::read_to_string(&file).with_context(|| format!("STARLING_CA: {file}"))?;
            let authorities = certificates(&pem).with_context(|| format!("STARLING_CA: {file}"))?;
            ensure!(!authorities.is_empty(), "STARLING_CA: {file} holds no certificate in PEM");
            credentials.authorities.extend(authorities);
        }
        ensure!(
            credentials.token.is_some() || variable("STARLING_SECRET_FILE").is_none() || !server.is_tls,
            "STARLING_SECRET_FILE is not read by this program: run `starling login {server}` once with it"
        );
        Ok(credentials)
    }

    /// Reads the login that is saved below a configuration folder such as `~/.config`. The credentials are
    /// empty if there is no login, or if it belongs to another cluster.
    pub fn from_login(config: &Path, server: &NodeAddress) -> Result<Self> {
        let path = config.join("starling/login.json");
        let text = match std::fs::read_to_string(&path) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(Self::default()),
            text => text.with_context(|| format!("cannot read {}", path.display()))?,
        };
        let damaged = || format!("{} is corrupt; run `starling login` again", path.display());
        let login: Login = serde_json::from_str(&text).with_context(damaged)?;
        let nodes = std::fs::read_to_string(config.join("starling/nodes.json")).unwrap_or_default();
        if !is_valid_for(&login.server, &serde_json::from_str(&nodes).unwrap_or_default(), server) {
            return Ok(Self::default());
        }
        let authorities = certificates(&(login.authority + &login.ca)).with_context(damaged)?;
        Ok(Self { token: Some(login.token).filter(|token| !token.is_empty()), authorities })
    }
}

/// Whether the user logged in at this server, or at another node of its cluster. `known` is the content of
/// `nodes.json`.
fn is_valid_for(login_server: &str, known: &Value, server: &NodeAddress) -> bool {
    let Ok(login) = login_server.parse::<NodeAddress>() else { return false };
    let mut nodes = known["nodes"].as_array().into_iter().flatten();
    let is_known =
        known["login"] == login_server && nodes.any(|node| node["grpc"] == server.host_and_port().as_str());
    login == *server || (is_known && login.is_tls == server.is_tls)
}

fn certificates(pem: &str) -> Result<Vec<CertificateDer<'static>>> {
    Ok(CertificateDer::pem_slice_iter(pem.as_bytes()).collect::<Result<_, _>>()?)
}

fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_login_is_used_only_for_the_nodes_of_its_cluster() {
        let known = json!({ "login": "https://a:8001", "nodes": [{ "grpc": "b:8001", "rest": "b:8000" }] });
        let is_valid = |login, server: &str| is_valid_for(login, &known, &server.parse().unwrap());
        assert!(is_valid("https://a:8001", "https://a:8001/"));
        assert!(is_valid("https://a:8001", "https://b:8001"));
        assert!(!is_valid("https://a:8001", "b:8001"));
        assert!(!is_valid("https://a:8001", "https://c:8001"));
        assert!(!is_valid("https://other:8001", "https://b:8001"));
    }
}
