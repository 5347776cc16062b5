//! `starling logs`: prints the newest log lines of any node or of all, without access to their machines.

use std::time::{Duration, SystemTime};

use clap::Args;
use starling_api::client::connection::{admin, admin_at};
use starling_proto::admin::{ListRequest, LogsRequest, LogsResponse};

use crate::{CliError, duration, output};

/// Arguments of `starling logs`.
#[derive(Debug, Args)]
#[command(after_help = "Example: starling logs --node 1003 --model digits --since 10m --follow")]
pub struct LogsArgs {
    /// Id of the node [default: the node that --server names]
    #[arg(long, value_name = "ID")]
    node: Option<u64>,
    /// Merge the lines of all nodes by time, each with the id of its node
    #[arg(long, conflicts_with = "node")]
    all_nodes: bool,
    /// Only lines about this model
    #[arg(long, default_value = "", hide_default_value = true)]
    model: String,
    /// Only lines of this level or a more severe one, such as warn
    #[arg(long, default_value = "", hide_default_value = true)]
    level: String,
    /// Only lines newer than this, such as 10m
    #[arg(long, value_name = "DURATION", value_parser = duration::wait)]
    since: Option<Duration>,
    /// How many of the newest lines to show, or 0 for all. A node keeps 10,000 lines or 4 MiB
    #[arg(long, value_name = "COUNT", default_value_t = 200)]
    lines: u32,
    /// Keep printing new lines until interrupted
    #[arg(short, long)]
    follow: bool,
}

pub async fn run(server: &str, args: LogsArgs) -> Result<(), CliError> {
    let mut client = admin(server).await?;
    if let Some(id) = args.node {
        let request = ListRequest { model: String::new(), stale: true, with_usage: false };
        let nodes = client.list_nodes(request).await?.into_inner().nodes;
        let node = nodes.into_iter().find(|node| node.node_id == id).ok_or_else(|| {
            let text = format!("node {id} is not a member; `starling get nodes` lists the members");
            CliError::from(tonic::Status::not_found(text))
        })?;
        client = admin_at(server, &node.grpc_address).await?;
    }

    let since = args.since.and_then(|since| SystemTime::now().checked_sub(since));
    let since = since.and_then(|since| since.duration_since(SystemTime::UNIX_EPOCH).ok());
    let request = LogsRequest {
        lines: args.lines,
        about: String::new(),
        since_unix_us: since.map_or(0, starling_timing::as_micros),
        follow: args.follow,
        node_id: 0,
        all_nodes: args.all_nodes,
        level: args.level,
        until_unix_us: 0,
        model: args.model,
    };

    let mut lines = client.logs(request).await?.into_inner();
    while let Some(LogsResponse { line, node_id, problem, .. }) = lines.message().await? {
        match problem.as_str() {
            "" if args.all_nodes => output::print_line(&format!("{node_id} {line}"))?,
            "" => output::print_line(&line)?,
            problem => output::note(&format!("warning: node {node_id}: {problem}")),
        }
    }
    Ok(())
}
