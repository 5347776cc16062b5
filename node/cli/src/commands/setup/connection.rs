//! `starling connection`: tells a program how to reach the REST ports with the credentials that the command line would use.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use clap::Args;
use serde::Serialize;
use starling_api::client::connection::{HTTPS, HTTPS_PORT, connect_to_any, is_loopback};
use starling_api::client::credentials::UserAuth;
use starling_api::client::server_address::{GRPC_PORT, host_and_port};
use starling_proto::admin::admin_client::AdminClient;
use starling_proto::admin::{ListRequest, Node};

use crate::CliError;
use crate::output::{self, OutputFormat};

/// Bytes encoded in each line of PEM.
const PEM_BYTES: usize = 48;

#[derive(Debug, Args)]
pub struct ConnectionArgs {
    /// Output format. Only JSON and YAML have the token
    #[arg(short, long, value_enum, default_value_t)]
    output: OutputFormat,
}

#[derive(Serialize)]
struct Connection {
    server: String,
    /// REST URLs of the nodes. Empty if the node was reached through a tunnel, because the addresses that it
    /// announces may then lead to another cluster.
    rest: Vec<String>,
    token: Option<String>,
    /// Trusted CA certificates, in PEM.
    authorities: String,
    trusts_system: bool,
}

pub async fn run(server: &str, args: &ConnectionArgs) -> Result<(), CliError> {
    let (server, channel) = connect_to_any(server).await?;
    let nodes = AdminClient::new(channel)
        .list_nodes(ListRequest { model: String::new(), stale: true, with_usage: false })
        .await?;
    let credentials = UserAuth::new(&server)?;
    let tls_address = server.strip_prefix(HTTPS);
    let port = if tls_address.is_some() { HTTPS_PORT } else { GRPC_PORT };
    let dialled = host_and_port(tls_address.unwrap_or(&server), port).unwrap_or_default();
    let resolved =
        tokio::net::lookup_host(&dialled).await.into_iter().flatten().map(|address| address.to_string());
    let dialled_aliases = Vec::from_iter(resolved.chain([dialled.clone()]));
    let host = dialled.rsplit_once(':').map_or("", |(host, _)| host);
    let may_send_token = tls_address.is_some() || is_loopback(host.trim_matches(['[', ']']));
    let tls_host = tls_address.is_some().then_some(host);
    let connection = Connection {
        rest: rest_addresses(nodes.into_inner().nodes, &dialled_aliases, tls_host),
        token: if may_send_token { credentials.token } else { None },
        authorities: credentials.authorities.iter().map(|certificate| pem(certificate)).collect(),
        trusts_system: !credentials.trusts_cluster_only,
        server,
    };
    output::print(args.output, &connection, &["server", "rest", "token"], |it| {
        let token = if it.token.is_some() { "yes" } else { "no" };
        vec![vec![it.server.clone(), it.rest.join(", "), token.to_owned()]]
    })
}

/// Lists the nodes' REST URLs, best first. `dialled` holds the gRPC address that responded, as given and as resolved.
///
/// Over TLS, the list starts with a guess: the host that the user named (`tls_host`) with the first node's REST port.
/// A bad guess is harmless, because the certificate is verified. Without TLS, the list is empty unless a node
/// announces the dialled address, which shows that there is no tunnel in between.
fn rest_addresses(mut nodes: Vec<Node>, dialled: &[String], tls_host: Option<&str>) -> Vec<String> {
    // The connected node comes first, and dead or draining nodes last.
    nodes.sort_by_key(|node| (!dialled.contains(&node.grpc_address), !node.alive || node.draining));
    let announced = nodes.iter().map(|node| node.rest_address.clone());
    match tls_host {
        Some(host) => {
            let port = nodes.first().and_then(|node| node.rest_address.rsplit_once(':'));
            let named = port.map(|(_, port)| format!("{host}:{port}"));
            let others = announced.filter(|address| Some(address) != named.as_ref());
            named.clone().into_iter().chain(others).map(|address| format!("{HTTPS}{address}")).collect()
        }
        None if nodes.first().is_some_and(|node| dialled.contains(&node.grpc_address)) => {
            announced.map(|address| format!("http://{address}")).collect()
        }
        None => Vec::new(),
    }
}

pub(crate) fn pem(certificate: &[u8]) -> String {
    let lines = String::from_iter(certificate.chunks(PEM_BYTES).map(|line| STANDARD.encode(line) + "\n"));
    format!("-----BEGIN CERTIFICATE-----\n{lines}-----END CERTIFICATE-----\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn behind_a_tunnel_only_a_certificate_shows_whose_a_port_is() {
        let node = |host: &str| Node {
            grpc_address: format!("{host}:1"),
            rest_address: format!("{host}:0"),
            ..Node::default()
        };
        let found = |dialled: &str, tls_host| {
            rest_addresses(vec![node("a"), node("b")], &[dialled.to_owned()], tls_host)
        };
        assert_eq!(found("b:1", None), ["http://b:0", "http://a:0"]);
        assert_eq!(found("b:1", Some("b")), ["https://b:0", "https://a:0"]);
        assert!(found("localhost:1", None).is_empty());
        assert_eq!(found("ml:443", Some("ml")), ["https://ml:0", "https://a:0", "https://b:0"]);
    }
}
