//! `starling cluster`: shows the state of the cluster, and checks that all nodes hold the same state.

use std::io::Write;
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use starling_api::client::ClientError;
use starling_api::client::connection::admin;
use starling_domain::FeatureLevel;
use starling_proto::admin::backup_response::Part;
use starling_proto::admin::cluster_verify_response::NodeDigest;
use starling_proto::admin::{
    BackupRequest, ClusterStatusRequest, ClusterStatusResponse, ClusterVerifyRequest, OverviewRequest,
};

use crate::CliError;
use crate::commands::models::get;
use crate::commands::models::model::progress_bar;
use crate::interruption::unless_interrupted;
use crate::output::{self, OutputFormat};

#[derive(Debug, Subcommand)]
pub enum ClusterSubcommand {
    /// Show the leader, the voters and the position of the Raft log. Works without a quorum
    Status(OutputArgs),
    /// Check that all nodes have the same state. Exits with 1 if they differ
    Verify(VerifyArgs),
    /// Write the state, the event history and all model files to one file, for `starling serve --restore
    /// FILE`
    #[command(after_help = "Example: starling cluster backup cluster.tar")]
    Backup {
        /// The backup file to write. Only its owner can read it
        file: PathBuf,
        /// Succeed even if no reachable node has some model files or events. Without this flag, such a backup is
        /// written too, but the exit code is 1
        #[arg(long)]
        allow_missing: bool,
    },
}

#[derive(Debug, Args)]
pub struct VerifyArgs {
    /// Also check the model files on every node. A corrupt file is fetched again from another node, and the
    /// exit code is 1
    #[arg(long)]
    deep: bool,
    #[command(flatten)]
    output: OutputArgs,
}

/// Output options.
#[derive(Debug, Args)]
pub struct OutputArgs {
    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    output: OutputFormat,
}

pub async fn run(server: &str, command: ClusterSubcommand) -> Result<(), CliError> {
    match command {
        ClusterSubcommand::Status(args) => status(server, args.output).await,
        ClusterSubcommand::Backup { file, allow_missing } => {
            unless_interrupted("nothing was written", backup(server, &file, allow_missing)).await
        }
        ClusterSubcommand::Verify(args) => verify(server, args.deep, args.output.output).await,
    }
}

async fn backup(server: &str, path: &Path, allow_missing: bool) -> Result<(), CliError> {
    let io_error = |error: std::io::Error| CliError::Local(format!("{}: {error}", path.display()));
    output::require_replaceable(path)?;
    let folder = path.parent().filter(|folder| !folder.as_os_str().is_empty());

    // The file is written next to its target and then renamed, so that the target is complete or untouched.
    let mut file =
        tempfile::NamedTempFile::new_in(folder.unwrap_or_else(|| Path::new("."))).map_err(io_error)?;
    let mut parts = admin(server).await?.backup(BackupRequest {}).await?.into_inner();
    let first = parts.message().await?.and_then(|message| message.part);
    let Some(Part::Header(header)) = first else {
        return Err(ClientError::Lost("the node's response has no header".to_owned()).into());
    };

    for missing in &header.missing {
        output::note(&format!("warning: no node that can be reached has the file of {missing}"));
    }

    for lost in &header.lost {
        output::note(&format!("warning: {lost}"));
    }

    let bar = progress_bar(header.size_bytes, "backup");
    while let Some(message) = parts.message().await? {
        if let Some(Part::Chunk(chunk)) = message.part {
            file.write_all(&chunk).map_err(io_error)?;
            bar.inc(chunk.len() as u64);
        }
    }

    bar.finish_and_clear();
    file.as_file().sync_all().map_err(io_error)?;
    file.persist(path).map_err(|error| io_error(error.error))?;
    let index = header.log_index;
    let path = path.display();
    if header.missing.is_empty() {
        return output::print_done(&format!("everything up to log index {index} is in {path}"));
    }

    let written =
        format!("{path} is an incomplete backup of log index {index}: the warnings list the missing data");
    if allow_missing {
        output::print_done(&written)
    } else {
        Err(CliError::No(format!(
            "{written}. Start the nodes that have these files and try again, or accept this with --allow-missing"
        )))
    }
}

async fn status(server: &str, format: OutputFormat) -> Result<(), CliError> {
    let status = admin(server).await?.cluster_status(ClusterStatusRequest {}).await?.into_inner();
    if format != OutputFormat::Table {
        return output::print_document(format, &status);
    }
    let problem = match status.problem.as_str() {
        "" => other_problems(server).await,
        problem => problem.to_owned(),
    };
    for (name, value) in headline(&status, &problem) {
        output::print_line(&format!("{name:<15} {value}"))?;
    }
    output::print_line("")?;
    output::print_table(get::NODE_COLUMNS, get::node_rows(&status.nodes))
}

/// Summarises the problems that `starling status` finds. Called if the connected node itself has none.
async fn other_problems(server: &str) -> String {
    let overview =
        async { admin(server).await?.overview(OverviewRequest::default()).await.map_err(CliError::from) };
    match overview.await.map(|answer| answer.into_inner().findings.len()) {
        Ok(0) => "none".to_owned(),
        Ok(1) => "one thing is wrong: see `starling status`".to_owned(),
        Ok(count) => format!("{count} things are wrong: see `starling status`"),
        Err(error) => format!("unknown: {error}"),
    }
}

fn headline(status: &ClusterStatusResponse, problem: &str) -> Vec<(&'static str, String)> {
    let leader = match status.leader_id {
        0 => "none known".to_owned(),
        id => id.to_string(),
    };
    vec![
        ("cluster", status.cluster_id.clone()),
        ("answering node", status.node_id.to_string()),
        ("leader", format!("{leader} (term {})", status.term)),
        ("quorum", if status.quorum { "yes" } else { "no" }.to_owned()),
        ("applied", format!("{} of {}", status.applied_index, status.last_log_index)),
        ("feature level", status.feature_level.to_string()),
        ("problem", problem.to_owned()),
    ]
}

async fn verify(server: &str, deep: bool, format: OutputFormat) -> Result<(), CliError> {
    let answer = admin(server).await?.cluster_verify(ClusterVerifyRequest { deep }).await?.into_inner();
    output::print(format, &answer, &["node", "digest", "error"], |answer| {
        let row = |digest: &NodeDigest| {
            vec![digest.node_id.to_string(), digest.digest.clone(), digest.error.clone()]
        };
        answer.digests.iter().map(row).collect()
    })?;

    let index = answer.checkpoint_index;
    let mut problems = file_faults(&answer.digests);
    let checked = Vec::from_iter(answer.digests.iter().filter(|node| node.error.is_empty()));
    let checked_nodes_agree = checked.iter().all(|node| node.digest == checked[0].digest);
    if !answer.equal && checked_nodes_agree {
        problems.insert(0, "not all nodes could be checked; fix their errors and try again".to_owned());
    } else if !answer.equal {
        problems.insert(0, format!("the nodes do not all hold the same state at log index {index}"));
    }

    if !problems.is_empty() {
        return Err(CliError::No(problems.join("\n")));
    }

    if format == OutputFormat::Table {
        output::print_line(&format!(
            "all {} nodes hold the same state at log index {index}",
            answer.digests.len()
        ))?;
    }

    if deep && format == OutputFormat::Table {
        let files: u32 = answer.digests.iter().map(|node| node.files_checked).sum();
        output::print_line(&format!("all {files} model files match their checksums"))?;
    }
    Ok(())
}

/// Returns a line for each version whose file is corrupt on a node, and for each node that could not check
/// all of its files.
fn file_faults(nodes: &[NodeDigest]) -> Vec<String> {
    let node_faults = |node: &NodeDigest| {
        let id = node.node_id;
        let faults = node.file_faults.iter();
        let faults = faults.map(move |fault| {
            format!("node {id}: version {} of model '{}': {}", fault.version, fault.model, fault.fault)
        });
        let unread = Some(&node.files_error).filter(|error| !error.is_empty());
        let unread = unread.map(|error| format!("node {id}: not all of its files were checked: {error}"));
        faults.chain(unread).collect::<Vec<_>>()
    };
    nodes.iter().flat_map(node_faults).collect()
}

pub async fn feature_level(server: &str) -> Result<FeatureLevel, CliError> {
    let status = admin(server).await?.cluster_status(ClusterStatusRequest::default()).await?.into_inner();
    Ok(FeatureLevel::new(status.feature_level))
}

#[cfg(test)]
mod tests {
    use starling_proto::admin::cluster_verify_response::FileFault;

    use super::*;

    #[test]
    fn corrupt_files_are_reported_by_node_and_model() {
        let fault = FileFault {
            model: "churn".into(),
            version: "v3".into(),
            sha256: "ab".into(),
            fault: "its file was corrupt, and was fetched again from a peer".into(),
        };
        let damaged = NodeDigest { node_id: 1001, file_faults: vec![fault], ..NodeDigest::default() };
        let silent =
            NodeDigest { node_id: 1002, files_error: "it is not alive".into(), ..NodeDigest::default() };
        assert_eq!(
            file_faults(&[NodeDigest::default(), damaged, silent]),
            [
                "node 1001: version v3 of model 'churn': its file was corrupt, and was fetched again from a peer",
                "node 1002: not all of its files were checked: it is not alive",
            ]
        );
    }
}
