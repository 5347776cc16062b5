//! `PushVersion` receives a model file in chunks, writes it to a temporary file and hashes it. `releases/push.rs`
//! makes a version of it.

use std::sync::Arc;

use futures::{Stream, TryStreamExt};
use starling_api::version_settings;
use starling_domain::models::{Origin, PROVENANCE_SINCE, merge_notes};
use starling_proto::admin::push_version_request::{Header, Part};
use starling_proto::admin::{PushVersionRequest, PushVersionResponse};
use starling_raft::artifacts::{ArtifactError, Upload};
use tonic::Status;

use super::{audited, pushed_kind};
use crate::caller::Caller;
use crate::error::OperationError;
use crate::node::Node;
use crate::releases::push::{PushMetadata, add_version, supported_level};
use crate::servers::admin::{invalid, request_id};
use crate::servers::errors::artifact_status;

pub(crate) async fn push(
    node: Arc<Node>,
    caller: Caller,
    parts: impl Stream<Item = Result<PushVersionRequest, Status>> + Unpin,
) -> Result<PushVersionResponse, Status> {
    let running = node.running()?;
    let (announced, upload) = receive_artifact(&node, &caller, parts).await?;
    let model = announced.model.clone();
    let check_kind = pushed_kind::checker(announced.settings, caller.code);

    match Box::pin(add_version(&node, &caller, announced, upload, check_kind)).await {
        Ok(pushed) => Ok(pushed),
        Err(error @ OperationError::Propose(_)) => {
            Err(audited::advise_at_limit(running, model.as_str(), error.into()).await)
        }
        Err(error) => Err(error.into()),
    }
}

/// Receives the file of a push or an inspection.
pub(super) async fn receive_artifact(
    node: &Node,
    caller: &Caller,
    mut parts: impl Stream<Item = Result<PushVersionRequest, Status>> + Unpin,
) -> Result<(PushMetadata, Upload), Status> {
    let first = parts.try_next().await?.and_then(|message| message.part);
    let Some(Part::Header(header)) = first else {
        return Err(Status::invalid_argument("the first message of a push must be its header"));
    };
    let announced = push_metadata(header, node.settings.max_artefact_bytes)?;
    caller.models.check(announced.model.as_str())?;
    if announced.has_explicit_notes
        && supported_level(&node.running()?.consensus.applied().state) < PROVENANCE_SINCE
    {
        return Err(Status::failed_precondition(
            "notes need all nodes to be upgraded; push without them until then",
        ));
    }

    let running = node.running()?;
    let received = async {
        let mut upload =
            running.artifacts.upload(announced.size_bytes).await.map_err(|error| artifact_status(&error))?;
        receive(&mut upload, parts, announced.size_bytes).await.map(|()| upload)
    };
    let received = received.await;
    match received {
        Ok(upload) => Ok((announced, upload)),
        Err(status) => Err(audited::advise(running, announced.model.as_str(), status).await),
    }
}

fn push_metadata(header: Header, max_artefact_bytes: u64) -> Result<PushMetadata, Status> {
    if header.size_bytes > max_artefact_bytes {
        let error = ArtifactError::TooLarge { limit_bytes: max_artefact_bytes };
        return Err(artifact_status(&error));
    }
    let optional = |text: String| Some(text).filter(|text| !text.is_empty());
    let wanted = header.settings.unwrap_or_default();
    version_settings::check_new(&wanted).map_err(invalid)?;
    Ok(PushMetadata {
        model: header.model.parse().map_err(invalid)?,
        label: optional(header.label).map(|label| label.parse()).transpose().map_err(invalid)?,
        settings: version_settings::to_stored(wanted),
        digest: optional(header.sha256).map(|digest| digest.parse()).transpose().map_err(invalid)?,
        size_bytes: header.size_bytes,
        request_id: request_id(&header.request_id)?,
        default_settings: header.default_settings,
        notes: merge_notes(&header.notes, &header.automatic_notes).map_err(invalid)?,
        has_explicit_notes: header.notes.values().any(|text| !text.is_empty()),
        origin: header
            .origin
            .map(|origin| Origin::new(&origin.source, optional(origin.run), &origin.fingerprint)),
    })
}

async fn receive(
    upload: &mut Upload,
    mut parts: impl Stream<Item = Result<PushVersionRequest, Status>> + Unpin,
    announced_bytes: u64,
) -> Result<(), Status> {
    let mut received_bytes: u64 = 0;
    while let Some(message) = parts.try_next().await? {
        let Some(Part::Chunk(chunk)) = message.part else {
            return Err(Status::invalid_argument("after the header a push has only chunks"));
        };
        received_bytes += chunk.len() as u64;
        upload.write(chunk).await.map_err(|error| artifact_status(&error))?;
    }
    if received_bytes == 0 {
        return Err(Status::invalid_argument("the model file is empty"));
    }
    if announced_bytes > 0 && announced_bytes != received_bytes {
        return Err(Status::invalid_argument(format!(
            "{announced_bytes} bytes were announced and {received_bytes} were received; push it again"
        )));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use starling_domain::models::{DeviceKind, InstanceMode, Oversize, VersionSettings};
    use starling_proto::admin::{
        BatchingSettings, DeviceKind as DeviceKindWire, InstanceMode as InstanceModeWire,
        VersionSettings as VersionSettingsWire,
    };
    use tonic::Code;

    use super::*;

    fn header() -> Header {
        Header { model: "digits".into(), size_bytes: 10, ..Header::default() }
    }

    #[test]
    fn a_file_over_the_limit_is_refused_before_it_comes() {
        let error = push_metadata(header(), 9).unwrap_err();
        assert_eq!(error.code(), Code::InvalidArgument);
        assert!(error.message().contains("max_artefact_bytes"), "{error}");
    }

    #[test]
    fn a_header_is_checked_in_full_before_the_file_comes() {
        let bad_label = Header { label: "7".into(), ..header() };
        let bad_digest = Header { sha256: "abc".into(), ..header() };
        let bad_model = Header { model: "../x".into(), ..header() };
        let impossible = VersionSettingsWire { instances: 100_000, ..VersionSettingsWire::default() };
        let bad_settings = Header { settings: Some(impossible), ..header() };
        for header in [bad_label, bad_digest, bad_model, bad_settings] {
            assert_eq!(
                push_metadata(header.clone(), 10).unwrap_err().code(),
                Code::InvalidArgument,
                "{header:?}"
            );
        }
    }

    #[test]
    fn settings_keep_their_numbers() {
        let batching = BatchingSettings {
            max_batch: 32,
            max_queue_delay_us: 500,
            disabled: false,
            refuse_oversize: true,
        };

        let wire = VersionSettingsWire {
            batching: Some(batching),
            instances: 2,
            max_queue: 7,
            max_run_time_ms: 1_000,
            threads: 3,
            spinning: true,
            mode: InstanceModeWire::Local.into(),
            device: DeviceKindWire::Gpu.into(),
            priority_levels: 3,
            default_priority_level: 2,
            queue_timeout_us: 250_000,
            quiet: true,
            max_memory_bytes: 2 << 30,
        };

        let expected = VersionSettings {
            max_batch: 32,
            max_queue_delay_micros: 500,
            batching_disabled: false,
            instances: 2,
            max_queue: 7,
            max_run_time_millis: 1_000,
            threads: 3,
            spinning: true,
            mode: InstanceMode::Local,
            device: DeviceKind::Gpu,
            oversize: Oversize::Refuse,
            priority_levels: 3,
            default_priority_level: 2,
            queue_timeout_micros: 250_000,
            quiet: true,
            max_memory_bytes: Some(2 << 30),
        };
        assert_eq!(version_settings::to_stored(wire), expected);
    }
}
