//! `starling login`: stores server, token and certificate for this user.

use std::io::{IsTerminal, Read};
use std::path::PathBuf;

use clap::Args;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use starling_api::client::connection::connect_with;
use starling_api::client::credentials::{
    KnownSecrets, Login, UserAuth, authorities, read_authorities, secrets, token_from_environment,
};
use starling_api::client::known_nodes;
use starling_proto::admin::ClusterStatusRequest;
use starling_proto::admin::admin_client::AdminClient;

use crate::{CliError, output};

/// Tokens of identity providers are long, because they name all groups of a user.
const TOKEN_BYTES_MAX: u64 = 64 << 10;
const CERTIFICATE_END: &str = "-----END CERTIFICATE-----";

/// Arguments of `starling login`.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  starling login https://10.0.0.1:8001 < token
  starling login https://10.0.0.1:8001

The token is read from standard input, where a CA certificate may precede it,
as `starling token create --with-ca` prints them. Without a token, the cluster
secret must be readable on this machine.")]
pub struct LoginArgs {
    /// Any node, as https://HOST:GRPC_PORT
    server: String,
    /// PEM file with the CA certificate of the cluster, which `starling secret certificate` prints
    #[arg(long, value_name = "FILE")]
    ca: Option<PathBuf>,
}

pub async fn run(args: LoginArgs) -> Result<(), CliError> {
    let LoginArgs { server, ca } = args;
    let ca =
        ca.or_else(|| std::env::var_os("STARLING_CA").filter(|file| !file.is_empty()).map(PathBuf::from));
    let server = server.trim_end_matches('/').to_owned();

    // In order of preference: a token that the user gives, the cluster secret, or the token of an earlier login.
    let secrets = secrets()?;
    let input = read_input()?;
    let (piped_ca, token) = split_input(&input);
    let token = match token {
        None if secrets.is_none() => stored_token(&server),
        token => token,
    };
    let mut login = Login { server: server.clone(), ..Login::default() };
    let mut credentials = match (&token, secrets) {
        (None, Some(KnownSecrets { secrets, file, is_explicit })) => {
            login.authority = authorities(&secrets)?.into_iter().map(|authority| authority.pem).collect();
            login.secret_file = std::path::absolute(file).ok();
            UserAuth::from_secrets(&secrets, is_explicit)?
        }
        (None, None) => {
            let problem = "no token: give it on standard input (`starling login URL < token`) or in STARLING_TOKEN; `starling token create` makes one";
            return Err(CliError::Local(problem.to_owned()));
        }
        (Some(_), _) => UserAuth { token, ..UserAuth::default() },
    };

    if let Some(file) = &ca {
        credentials.authorities.extend(read_authorities(file)?);
        let text = std::fs::read_to_string(file);
        login.ca = text.map_err(|error| CliError::Local(format!("{}: {error}", file.display())))?;
    }

    for certificate in CertificateDer::pem_slice_iter(piped_ca.as_bytes()) {
        let certificate = certificate.map_err(|error| CliError::Local(format!("standard input: {error}")))?;
        credentials.authorities.push(certificate);
    }
    login.ca.insert_str(0, &piped_ca);

    credentials.is_explicit = true;
    let channel = connect_with(&server, &credentials).await?;
    AdminClient::new(channel.clone()).cluster_status(ClusterStatusRequest::default()).await?;
    login.token = credentials.token.unwrap_or_default();
    let file = login.write()?;
    known_nodes::refresh(&login, channel).await;
    output::print_done(&format!(
        "logged in to {server} and all other nodes of its cluster; {} keeps it for this user",
        file.display()
    ))
}

/// Returns the token of an earlier login at this server, or at another node of its cluster.
fn stored_token(server: &str) -> Option<String> {
    let known = Login::read().ok().flatten()?;
    let has_token = known.applies_to_server(server) && known.secret_file.is_none();
    Some(known.token).filter(|token| has_token && !token.is_empty())
}

/// Reads the token from the environment, or from a file or pipe on standard input. It never prompts,
/// because a typed token would be visible on the terminal.
fn read_input() -> Result<String, CliError> {
    let given = token_from_environment();
    if given.is_some() || std::io::stdin().is_terminal() {
        return Ok(given.unwrap_or_default());
    }
    let mut text = String::new();
    let read = std::io::stdin().take(TOKEN_BYTES_MAX).read_to_string(&mut text);
    let read = read.map_err(|error| CliError::Local(format!("standard input: {error}")))?;
    if read as u64 == TOKEN_BYTES_MAX {
        return Err(CliError::Local(format!(
            "standard input: a token has less than {} KiB",
            TOKEN_BYTES_MAX >> 10
        )));
    }
    Ok(text)
}

/// Returns the certificates as PEM, which may be empty, and the token after them.
fn split_input(input: &str) -> (String, Option<String>) {
    let (certificates, token) = match input.rsplit_once(CERTIFICATE_END) {
        Some((start, token)) => (format!("{start}{CERTIFICATE_END}\n"), token),
        None => (String::new(), input),
    };
    (certificates, Some(token.trim().to_owned()).filter(|token| !token.is_empty()))
}
