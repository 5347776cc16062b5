//! Checks an uploaded (*pushed*) model by its kind, such as ONNX or Python, before any of its code runs. Does no I/O.

use starling_domain::models::{DeviceKind, InstanceMode, VersionSettings};
use starling_engine::bundle::ModelKind;

use crate::error::{OperationError, Result};
use crate::servers::auth::code_permission::CodePermission;

/// Refuses the model if the caller may not push its kind, or if a setting does not apply to it.
///
/// `code_permission` is an error with the reason if the caller may not push code.
pub(super) fn check(
    kind: &ModelKind,
    settings: &VersionSettings,
    code_permission: CodePermission,
) -> Result<()> {
    let runs_python = kind.needs_python();
    if runs_python {
        code_permission.map_err(|reason| {
            let refusal = "cannot push a Python model, whose code can do whatever the node's user can";
            let advice = "With --compile (`compile=True` in the Python client), a model that compiles is pushed without code";
            OperationError::PermissionDenied(format!("{refusal}: {reason}. {advice}"))
        })?;
    }

    let accepts_memory_limit = runs_python || *kind == ModelKind::Trees;
    if !accepts_memory_limit && settings.max_memory_bytes.is_some() {
        return Err(OperationError::invalid(
            "maxMemory (--max-memory) is for Python models, and this is not one; leave it out",
        ));
    }

    if *kind == ModelKind::Remote {
        refuse_local_settings(settings)?;
    }
    Ok(())
}

/// Returns [`check`] for one upload, whose kind is known only once it is unpacked.
pub(super) fn checker(
    settings: VersionSettings,
    code_permission: CodePermission,
) -> impl Fn(&ModelKind) -> Result<()> + Send + 'static {
    move |kind: &ModelKind| check(kind, &settings, code_permission)
}

/// A remote version forwards its requests to an external service, so settings for running a model do not apply.
fn refuse_local_settings(settings: &VersionSettings) -> Result<()> {
    let local_only_settings = [
        ("instances", settings.instances > 0),
        ("threads", settings.threads > 0),
        ("spinning", settings.spinning),
        ("mode", settings.mode == InstanceMode::Local),
        ("device", settings.device == DeviceKind::Gpu),
    ];
    match local_only_settings.into_iter().find(|(_, is_set)| *is_set) {
        Some((name, _)) => Err(OperationError::invalid(format!(
            "{name} is for models that run on the nodes; the service of a remote version has `concurrency`"
        ))),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use tonic::{Code, Status};

    use super::*;
    use crate::servers::auth::code_permission::CodeForbidden;

    #[test]
    fn python_takes_the_right_to_push_code() {
        let plain = VersionSettings::default();
        let limited = VersionSettings { max_memory_bytes: Some(1 << 30), ..plain };
        let nobody = Err(CodeForbidden::NoToken);
        for (kind, settings, code, expected) in [
            (ModelKind::Onnx, plain, nobody, None),
            (ModelKind::Onnx, limited, Ok(()), Some((Code::InvalidArgument, "is for Python models"))),
            (ModelKind::Chain { needs_python: false }, plain, nobody, None),
            (
                ModelKind::Chain { needs_python: true },
                plain,
                nobody,
                Some((Code::PermissionDenied, "the node's own user")),
            ),
            (ModelKind::Python, limited, Ok(()), None),
            (
                ModelKind::Remote,
                VersionSettings { instances: 2, ..plain },
                nobody,
                Some((Code::InvalidArgument, "`concurrency`")),
            ),
            (ModelKind::Python, plain, nobody, Some((Code::PermissionDenied, "the node's own user"))),
        ] {
            let refused = check(&kind, &settings, code).err().map(Status::from);
            let found = refused.as_ref().map(|status| (status.code(), status.message()));
            let is_expected = match (found, expected) {
                (Some((code, message)), Some((wanted, words))) => code == wanted && message.contains(words),
                (found, expected) => found.is_none() && expected.is_none(),
            };
            assert!(is_expected, "{settings:?}: {found:?}");
        }
    }
}
