//! Reports names in captures that no input or output of their model has.

use starling_control::record::Capture;
use starling_control::resources::{Document, Kind};
use starling_proto::admin::admin_client::AdminClient;

use super::super::{CliError, captured_names, output};
use super::current_model;
use crate::cli::connection::Channel;

/// Called after the versions from the same manifests have been uploaded.
pub async fn warn(client: &mut AdminClient<Channel>, documents: &[Document]) -> Result<(), CliError> {
    for capture in documents.iter().filter(|document| document.key.kind.as_str() == Capture::NAME) {
        if let Some(model) = current_model(client, capture.key.name.as_str()).await? {
            for line in captured_names::unknown(&capture.text, &model) {
                output::remark(&format!("capture {}: {line}", capture.key.name));
            }
        }
    }
    Ok(())
}
