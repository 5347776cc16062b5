//! The caller of an administrative call, and the commands and rollouts that its token covers.

use std::sync::Arc;
use std::time::Duration;

use starling_domain::routes::fence::FenceCommand;
use starling_domain::{
    Command, ModelCommand, Principal, Rejection, Rollout, RolloutCommand, RouteCommand, State,
};
use starling_resources::tokens::Role;

use crate::error::{OperationError, Result};
use crate::servers::auth::auth_context::ModelPatterns;
use crate::servers::auth::code_permission::CodePermission;

/// Data of a call that is not in its message.
#[derive(Clone)]
pub(crate) struct Caller {
    pub(crate) principal: Principal,
    /// The models that the caller's token may access.
    pub(crate) models: ModelPatterns,
    pub(crate) role: Role,
    /// Whether the caller may push models that run code, such as Python models.
    pub(crate) code: CodePermission,
    /// Time until the caller's deadline, or else the default timeout.
    pub(crate) timeout: Duration,
    /// The bearer token that the caller has presented.
    pub(crate) token: Option<Arc<str>>,
}

/// Checks that the caller's token covers the command's model. For resources, `resource_permissions.rs` does so.
pub(crate) fn check_access(models: &ModelPatterns, state: &State, command: &Command) -> Result<()> {
    if models.are_all() || matches!(command, Command::Resource(_)) {
        return Ok(());
    }
    models.check(model_of(command, state, models)?)?;
    match command {
        Command::Rollout(RolloutCommand::Start { name, .. }) => {
            check_name_is_free(state, name.as_str(), models)
        }
        _ => Ok(()),
    }
}

/// Returns the only model that a command changes; empty if it concerns no single model.
fn model_of<'a>(command: &'a Command, state: &'a State, models: &ModelPatterns) -> Result<&'a str> {
    use ModelCommand::{
        DeleteModel, DeleteVersion, MarkFailed, MarkReady, Recall, RegisterVersion, SetClasses, SetMemory,
        SetOrigin, SetPlacement, SetSize,
    };

    Ok(match command {
        Command::Model(
            RegisterVersion { model, .. }
            | MarkReady { model, .. }
            | MarkFailed { model, .. }
            | Recall { model, .. }
            | DeleteVersion { model, .. }
            | DeleteModel { model }
            | SetPlacement { model, .. }
            | SetOrigin { model, .. }
            | SetClasses { model, .. }
            | SetMemory { model, .. }
            | SetSize { model, .. },
        )
        | Command::Route(
            RouteCommand::Set { model, .. }
            | RouteCommand::Configure { model, .. }
            | RouteCommand::Declare { model, .. },
        ) => model.as_str(),
        Command::Route(RouteCommand::Fence(FenceCommand::Set { model, .. })) => model.as_str(),
        Command::Rollout(RolloutCommand::Start { spec, .. }) => spec.model.as_str(),
        Command::Rollout(
            RolloutCommand::Pause { name }
            | RolloutCommand::Resume { name }
            | RolloutCommand::Promote { name, .. }
            | RolloutCommand::Abort { name, .. }
            | RolloutCommand::Undo { name }
            | RolloutCommand::SetArms { name, .. }
            | RolloutCommand::Steer { name, .. }
            | RolloutCommand::DropLearning { name, .. },
        ) => find_rollout(state, name.as_str(), models)?.spec.model.as_str(),
        _ => "",
    })
}

/// Finds a rollout. One of a model outside `models` is reported as unknown, without naming that model.
pub(crate) fn find_rollout<'a>(
    state: &'a State,
    name: &str,
    models: &ModelPatterns,
) -> Result<&'a Arc<Rollout>> {
    let rollout = state.rollouts.get(name).filter(|rollout| models.have(rollout.spec.model.as_str()));
    rollout.ok_or_else(|| unknown_rollout(name))
}

pub(crate) fn unknown_rollout(name: &str) -> OperationError {
    match name.parse() {
        Ok(name) => OperationError::Propose(Rejection::UnknownRollout(name).into()),
        Err(error) => OperationError::invalid(error),
    }
}

/// Refuses to start a rollout under the name of one whose model is outside `models`, because it would replace that one.
pub(crate) fn check_name_is_free(state: &State, name: &str, models: &ModelPatterns) -> Result<()> {
    if state.rollouts.get(name).is_some() && find_rollout(state, name, models).is_err() {
        return Err(OperationError::AlreadyExists(format!(
            "the name '{name}' is taken by a rollout of a model that you may not access; choose another name"
        )));
    }
    Ok(())
}
