//! Decides whether a caller may push a model of this kind, before any code of the model runs. Pure.

use starling_domain::models::{DeviceKind, InstanceMode, OTHER_ENGINES_SINCE, VersionSettings};
use starling_domain::{FeatureLevel, Rejection};
use starling_engine::bundle::ModelKind;
use tonic::Status;

use super::invalid;
use crate::servers::code_permission::CodePermission;
use crate::servers::errors::propose_status;

/// `readable` is the highest feature level that every node supports.
pub(super) fn check(
    kind: &ModelKind,
    settings: &VersionSettings,
    code: CodePermission,
    readable: FeatureLevel,
) -> Result<(), Status> {
    let needed = OTHER_ENGINES_SINCE;
    let is_code = kind.needs_python();
    if is_code {
        code.map_err(|reason| {
            let what = "cannot push a Python model, whose code can do whatever the node's user can:";
            Status::permission_denied(format!("{what} {reason}"))
        })?;
    }
    if !matches!(kind, ModelKind::Onnx) && readable < needed {
        return Err(propose_status(&Rejection::FeatureNotEnabled { needed, current: readable }.into()));
    }
    if !is_code && *kind != ModelKind::Trees && settings.max_memory_bytes.is_some() {
        return Err(invalid(
            "maxMemory (--max-memory) is for Python models, and this is not one; leave it out",
        ));
    }
    let local_only_settings = [
        ("instances", settings.instances > 0),
        ("threads", settings.threads > 0),
        ("spinning", settings.spinning),
        ("mode", settings.mode == InstanceMode::Local),
        ("device", settings.device == DeviceKind::Gpu),
    ];
    match local_only_settings.into_iter().find(|(_, is_set)| *is_set && *kind == ModelKind::Remote) {
        Some((name, _)) => Err(invalid(format!(
            "{name} is for models that run on the nodes; the service of a remote version has `concurrency`"
        ))),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;
    use crate::servers::code_permission::CodeForbidden;

    #[test]
    fn python_takes_the_right_to_push_code_and_nodes_that_know_it() {
        let old = FeatureLevel::new(9);
        let new = FeatureLevel::new(10);
        let plain = VersionSettings::default();
        let limited = VersionSettings { max_memory_bytes: Some(1 << 30), ..plain };
        let nobody = Err(CodeForbidden::NoToken);
        for (kind, settings, code, readable, expected) in [
            (ModelKind::Onnx, plain, nobody, old, None),
            (ModelKind::Onnx, limited, Ok(()), new, Some((Code::InvalidArgument, "is for Python models"))),
            (ModelKind::Chain { needs_python: false }, plain, nobody, new, None),
            (
                ModelKind::Chain { needs_python: true },
                plain,
                nobody,
                new,
                Some((Code::PermissionDenied, "the node's own user")),
            ),
            (ModelKind::Python, limited, Ok(()), new, None),
            (
                ModelKind::Remote,
                VersionSettings { instances: 2, ..plain },
                nobody,
                new,
                Some((Code::InvalidArgument, "`concurrency`")),
            ),
            (ModelKind::Python, plain, Ok(()), old, Some((Code::FailedPrecondition, "feature level 10"))),
            (ModelKind::Python, plain, nobody, new, Some((Code::PermissionDenied, "the node's own user"))),
        ] {
            let refused = check(&kind, &settings, code, readable).err();
            let found = refused.as_ref().map(|status| (status.code(), status.message()));
            let is_expected = match (found, expected) {
                (Some((code, message)), Some((wanted, words))) => code == wanted && message.contains(words),
                (found, expected) => found.is_none() && expected.is_none(),
            };
            assert!(is_expected, "{settings:?} at {readable:?}: {found:?}");
        }
    }
}
