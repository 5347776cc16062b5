//! `starling node`: drains a node, gives it work again, or removes it from the cluster.

use clap::{Args, Subcommand};
use starling_api::client::connection::{admin, new_request_id};
use starling_proto::admin::{DrainNodeRequest, RemoveNodeRequest, UndrainNodeRequest, WriteResponse};

use super::{CliError, output};

#[derive(Debug, Subcommand)]
pub enum NodeCommand {
    /// Move traffic, jobs and leadership off a node. It stays a member of the cluster
    Drain(NodeArgs),
    /// Let a drained node take work again
    Undrain(NodeArgs),
    /// Remove a node permanently. Its id is never reused
    Remove(NodeArgs),
}

#[derive(Debug, Args)]
pub struct NodeArgs {
    /// Id of the node, from `starling get nodes`
    node_id: u64,
}

pub async fn run(server: &str, command: NodeCommand) -> Result<(), CliError> {
    let mut client = admin(server).await?;
    let request_id = new_request_id();
    let (node_id, done, already, answer) = match command {
        NodeCommand::Drain(NodeArgs { node_id }) => {
            let request = DrainNodeRequest { node_id, request_id };
            (node_id, "draining", "already draining", client.drain_node(request).await?)
        }
        NodeCommand::Undrain(NodeArgs { node_id }) => {
            let request = UndrainNodeRequest { node_id, request_id };
            (node_id, "takes work again", "was not drained", client.undrain_node(request).await?)
        }
        NodeCommand::Remove(NodeArgs { node_id }) => {
            let request = RemoveNodeRequest { node_id, request_id };
            (node_id, "removed", "already removed", client.remove_node(request).await?)
        }
    };
    let WriteResponse { changed, log_index, notice } = answer.into_inner();
    if !notice.is_empty() {
        output::remark(&format!("warning: {notice}"));
    }
    let what = if changed { done } else { already };
    output::print_done(&format!("node {node_id} {what} (log index {log_index})"))
}
