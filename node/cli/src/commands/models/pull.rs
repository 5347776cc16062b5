//! `starling model pull`: downloads a version and checks its digest.

use std::fs::Permissions;
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use clap::Args;
use sha2::{Digest, Sha256};
use starling_api::client::ClientError;
use starling_api::client::connection::admin;
use starling_proto::admin::PullVersionRequest;
use starling_proto::admin::pull_version_response::{Header, Part};

use super::model::progress_bar;
use crate::interruption::unless_interrupted;
use crate::{CliError, output};

#[derive(Debug, Args)]
// `--version` names the model's version here.
#[command(
    disable_version_flag = true,
    after_help = "Example: starling model pull digits --version v2 --to digits-v2.onnx"
)]
pub struct PullArgs {
    /// Name of the model
    model: String,
    /// The version, by label or number [default: the stable version]
    #[arg(long, default_value = "", hide_default_value = true)]
    version: String,
    /// The file to write. A model that was pushed as a folder is written as a tar archive [default:
    /// MODEL-VERSION.onnx]
    #[arg(long, value_name = "FILE")]
    to: Option<PathBuf>,
}

pub async fn run(server: &str, args: PullArgs) -> Result<(), CliError> {
    unless_interrupted("nothing was written", pull(server, args)).await
}

async fn pull(server: &str, args: PullArgs) -> Result<(), CliError> {
    args.to.as_deref().map_or(Ok(()), output::require_replaceable)?;
    let folder = args.to.as_deref().and_then(Path::parent).filter(|folder| !folder.as_os_str().is_empty());
    let local_error = |error: std::io::Error| CliError::Local(error.to_string());
    // The file is written next to its target and then renamed, so that the target is complete or untouched.
    let mut file = tempfile::Builder::new()
        .permissions(Permissions::from_mode(0o666))
        .tempfile_in(folder.unwrap_or_else(|| Path::new(".")))
        .map_err(local_error)?;
    let header = download(server, &args.model, &args.version, file.as_file_mut()).await?;
    let path = args.to.unwrap_or_else(|| PathBuf::from(format!("{}-{}.onnx", args.model, header.label)));
    file.persist(&path).map_err(|error| local_error(error.error))?;
    output::print_done(&format!("{} {} is in {}", args.model, header.label, path.display()))
}

/// Writes the version's file to `out`, and then checks its digest.
pub async fn download(
    server: &str,
    model: &str,
    version: &str,
    out: &mut impl Write,
) -> Result<Header, CliError> {
    let request = PullVersionRequest { model: model.to_owned(), version: version.to_owned() };
    let mut parts = admin(server).await?.pull_version(request).await?.into_inner();
    let first = parts.message().await?.and_then(|message| message.part);
    let Some(Part::Header(header)) = first else {
        return Err(ClientError::Lost("the node's response has no header".to_owned()).into());
    };
    let bar = progress_bar(header.size_bytes, &format!("{model} {}", header.label));
    let mut hasher = Sha256::new();
    while let Some(message) = parts.message().await? {
        if let Some(Part::Chunk(chunk)) = message.part {
            hasher.update(&chunk);
            out.write_all(&chunk)
                .map_err(|error| CliError::Local(format!("it cannot be written: {error}")))?;
            bar.inc(chunk.len() as u64);
        }
    }
    bar.finish_and_clear();
    if hex::encode(hasher.finalize()) != header.sha256 {
        return Err(ClientError::Lost("the downloaded file does not match its checksum".to_owned()).into());
    }
    Ok(header)
}
