//! `starling token`: creates tokens. They are listed and deleted like other resources.

use std::time::Duration;

use clap::builder::PossibleValuesParser;
use clap::{Args, Subcommand};
use serde_json::json;
use starling_api::client::connection::{connect_to_any, new_request_id};
use starling_api::client::credentials::UserAuth;
use starling_control::teams::Team;
use starling_proto::admin::{GetResourceRequest, PutResourceRequest};
use starling_resources::{Kind, duration, tokens};
use tonic::{Code, Status};

use crate::commands::setup::connection::pem;
use crate::resource::resources;
use crate::{CliError, output};

const ROLES: [&str; 4] = ["viewer", "predictor", "deployer", "admin"];

#[derive(Debug, Subcommand)]
pub enum TokenCommand {
    /// Create a token and print it. It cannot be shown again
    #[command(after_help = "\
Examples:
  starling token create ci --role deployer --expires 90d > token
  starling token create app --role predictor --models 'digits-*' > token
  starling token create fraud-ci --role deployer --team fraud > token
  starling token create training --role deployer --code > token
  starling get tokens
  starling delete token ci

Each role includes the ones above it:
  viewer     reads names, states and metrics
  predictor  sends inference requests and feedback
  deployer   pushes models, changes traffic, and reads the inference log
  admin      manages the cluster")]
    Create(CreateArgs),
}

#[derive(Debug, Args)]
pub struct CreateArgs {
    /// Name of the token, which identifies its user in the audit log
    name: String,
    /// The role that the token grants
    #[arg(long, value_parser = PossibleValuesParser::new(ROLES))]
    role: String,
    /// Restrict the token to these models. `*` is a wildcard
    #[arg(long, value_name = "LIST", value_delimiter = ',')]
    models: Vec<String>,
    /// Make the token a member of this team, which limits it to the team's models
    #[arg(long, value_name = "NAME", conflicts_with = "models")]
    team: Option<String>,
    /// Lifetime of the token, such as 90d [default: until it is deleted]
    #[arg(long, value_name = "DURATION", value_parser = duration::wait)]
    expires: Option<Duration>,
    /// Rate limit, which each node enforces separately
    #[arg(long, value_name = "NUMBER")]
    requests_per_second: Option<u32>,
    /// Allow pushing models that contain code, such as Python models. This is as powerful as the admin role
    #[arg(long)]
    code: bool,
    /// Print the cluster's CA certificate before the token. `starling login` reads both
    #[arg(long)]
    with_ca: bool,
}

pub async fn run(server: &str, command: TokenCommand) -> Result<(), CliError> {
    let TokenCommand::Create(CreateArgs {
        name,
        role,
        models,
        team,
        expires,
        requests_per_second,
        code,
        with_ca,
    }) = command;
    if let Some(team) = team.clone() {
        let request = GetResourceRequest { kind: Team::NAME.to_owned(), name: team, stale: false };
        resources(server).await?.get_resource(request).await?;
    }

    // Read first, so that a failure leaves no token that was never printed.
    let ca = if with_ca { trusted_certificates(server).await? } else { String::new() };

    let until = expires.map(|duration| {
        jiff::Timestamp::now().checked_add(duration).and_then(|until| until.round(jiff::Unit::Second))
    });
    let until = until.transpose().map_err(|error| CliError::Local(format!("--expires: {error}")))?;
    let token = tokens::generate();
    let spec = json!({
        "role": role,
        "sha256": hex::encode(tokens::hash(&token)),
        "expires": until.map(|until| until.to_string()),
        "models": models,
        "team": team,
        "requestsPerSecond": requests_per_second,
        "code": code.then_some(true),
    });
    let spec: serde_json::Map<_, _> = spec
        .as_object()
        .into_iter()
        .flatten()
        .filter(|(_, value)| !value.is_null())
        .map(|(key, value)| (key.clone(), value.clone()))
        .collect();
    let document =
        json!({ "apiVersion": "starling/v1", "kind": "Token", "metadata": { "name": name }, "spec": spec });
    let request = PutResourceRequest {
        document: document.to_string(),
        // Revision 0 requires that the name is unused. Replacing a token would shut out its owner.
        expected_revision: Some(0),
        dry_run: false,
        request_id: new_request_id(),
    };
    resources(server).await?.put_resource(request).await.map_err(|status| match status.code() {
        Code::Aborted => Status::already_exists(format!(
            "there is a token '{name}' already: choose another name, or end that one with `starling delete token {name}`"
        )),
        _ => status,
    })?;
    if code {
        output::note(&format!(
            "token {name} equals an administrator's: code that is pushed with it can do whatever the node's user can, and read the cluster's secret"
        ));
    }
    output::note(&format!(
        "token {name}: {role}; it is shown only now, and `starling delete token {name}` revokes it"
    ));
    output::print_line(&format!("{ca}{token}"))
}

/// Returns the authorities by which this command verifies the server, as PEM.
async fn trusted_certificates(server: &str) -> Result<String, CliError> {
    let (server, _) = connect_to_any(server).await?;
    let authorities = UserAuth::new(&server)?.authorities;
    if authorities.is_empty() {
        let reason = "no CA certificate is known here; run this command on a node that has a secret, or leave out --with-ca";
        return Err(CliError::Local(reason.to_owned()));
    }
    Ok(authorities.iter().map(|certificate| pem(certificate)).collect())
}
