//! `starling node`: drains a node, gives it work again, or removes it from the cluster.

use std::io::{self, IsTerminal, Write};

use clap::{Args, Subcommand};
use starling_api::client::connection::{Channel, admin, new_request_id};
use starling_api::protocol::{REMOVAL_IN_PROGRESS, REMOVAL_LOSES_DATA, REMOVAL_WITHOUT_FLAG, is_removal};
use starling_domain::handover::HANDOVER_SINCE;
use starling_proto::admin::admin_client::AdminClient;
use starling_proto::admin::{
    ClusterStatusRequest, DrainNodeRequest, RemoveNodeRequest, UndrainNodeRequest, WriteResponse,
};
use tonic::{Response, Status};

use crate::output::progress::with_progress;
use crate::{CliError, output};

#[derive(Debug, Subcommand)]
pub enum NodeCommand {
    /// Move traffic, jobs and leadership off a node. It stays a member of the cluster
    Drain(NodeArgs),
    /// Let a drained node take work again
    Undrain(NodeArgs),
    /// Remove a node permanently. Its id is never reused
    ///
    /// A running node first hands over the data that only it has. If logged predictions, model files or events could
    /// still be lost, a terminal asks for confirmation. In a script, the command exits with 5 unless it has --yes.
    Remove(RemoveArgs),
}

#[derive(Debug, Args)]
pub struct NodeArgs {
    /// Id of the node, from `starling get nodes`
    node_id: u64,
}

#[derive(Debug, Args)]
pub struct RemoveArgs {
    #[command(flatten)]
    node: NodeArgs,
    /// Fail instead of asking for confirmation if data could be lost
    #[arg(long)]
    if_safe: bool,
    /// Remove the node even if data could be lost
    #[arg(long, conflicts_with = "if_safe")]
    yes: bool,
}

pub async fn run(server: &str, command: NodeCommand) -> Result<(), CliError> {
    let mut client = admin(server).await?;
    let request_id = new_request_id();
    let (node_id, changed_text, unchanged_text, response) = match command {
        NodeCommand::Drain(NodeArgs { node_id }) => {
            let request = DrainNodeRequest { node_id, request_id };
            (node_id, "draining", "already draining", client.drain_node(request).await?)
        }
        NodeCommand::Undrain(NodeArgs { node_id }) => {
            let request = UndrainNodeRequest { node_id, request_id };
            (node_id, "takes work again", "was not drained", client.undrain_node(request).await?)
        }
        NodeCommand::Remove(args) => {
            (args.node.node_id, "removed", "already removed", remove(&mut client, &args).await?)
        }
    };
    let WriteResponse { changed, log_index, notice } = response.into_inner();
    if !notice.is_empty() {
        output::note(&format!("warning: {notice}"));
    }
    let what = if changed { changed_text } else { unchanged_text };
    output::print_done(&format!("node {node_id} {what} (log index {log_index})"))
}

async fn remove(
    client: &mut AdminClient<Channel>,
    args: &RemoveArgs,
) -> Result<Response<WriteResponse>, CliError> {
    let node_id = args.node.node_id;
    let may_prompt = !args.if_safe && !args.yes && io::stdin().is_terminal() && io::stderr().is_terminal();
    // An older node would ignore `if_safe` in the request, so the cluster's feature level must support it.
    let checks_data_loss = !args.yes
        && client.cluster_status(ClusterStatusRequest::default()).await?.into_inner().feature_level
            >= HANDOVER_SINCE.get();
    if args.if_safe && !checks_data_loss {
        return Err(CliError::Local(format!(
            "--if-safe requires feature level {HANDOVER_SINCE}; upgrade all nodes first, or remove the node without it"
        )));
    }
    match request_removal(client, node_id, checks_data_loss).await {
        Err(refusal) if may_prompt && is_removal(&refusal, REMOVAL_LOSES_DATA) => {
            output::note(&format!("{}.", refusal.message().trim_end_matches(REMOVAL_WITHOUT_FLAG)));
            if !confirms(&format!("Remove node {node_id} anyway?")) {
                return Err(CliError::No(format!("node {node_id} was not removed")));
            }
            Ok(request_removal(client, node_id, false).await?)
        }
        answer => Ok(answer?),
    }
}

/// Repeats the request for as long as the node is handing over its data.
async fn request_removal(
    client: &mut AdminClient<Channel>,
    node_id: u64,
    if_safe: bool,
) -> Result<Response<WriteResponse>, Status> {
    let request = RemoveNodeRequest { node_id, request_id: new_request_id(), if_safe };
    let removal = async {
        loop {
            match client.remove_node(request.clone()).await {
                Err(status) if is_removal(&status, REMOVAL_IN_PROGRESS) => {}
                answer => return answer,
            }
        }
    };
    with_progress(removal, || format!("node {node_id} is handing over its data")).await
}

fn confirms(question: &str) -> bool {
    let mut answer = String::new();
    let prompted =
        write!(io::stderr(), "{question} [y/N] ").and_then(|()| io::stdin().read_line(&mut answer));
    prompted.is_ok() && matches!(answer.trim().to_lowercase().as_str(), "y" | "yes")
}
