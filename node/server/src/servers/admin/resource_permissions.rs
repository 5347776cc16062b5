//! Decides who may write which resource. Deployers may write alert silences and drift references, and control jobs and
//! automations. `team_permissions.rs` gives more to the members of a team, and everything else requires the admin
//! role. A model-scoped token is limited to the resources of its models. Only a caller who may push code can grant that
//! right, or set the `env` of a model.

use serde_json::Value;
use starling_control::automations::Automation;
use starling_control::teams::Team;
use starling_domain::{Resource, ResourceKey, State};
use starling_jobs::Job;
use starling_monitoring::alerts::{Silence, matches_pattern};
use starling_monitoring::inference_log::drift::drift_reference::DriftReference;
use starling_resources::Kind;
use starling_resources::document::{spec, spec_of};
use starling_resources::model_env::Env;
use starling_resources::tokens::{Role, Token};
use tonic::Status;

use super::team_permissions::{self, MEMBER_KINDS};
use crate::caller::Caller;
use crate::servers::auth::auth_context::ModelPatterns;
use crate::servers::auth::scope::Scope;
use crate::servers::auth::security;

/// The words with which the subjects of alerts begin.
const SUBJECT_KINDS: &str = "cluster node model version segment rollout contact job token automation lookup";

/// Refuses a caller who may not write this resource. `document` is `None` if the resource is deleted.
pub(super) fn check(
    caller: &Caller,
    state: &State,
    key: &ResourceKey,
    document: Option<&str>,
) -> Result<(), Status> {
    if key.kind.as_str() == DriftReference::NAME {
        return check_drift_reference(caller, state, key, document);
    }

    let kind = key.kind.as_str();
    let known = state.resources.get(key).map(|known| &*known.document);
    let teams = if MEMBER_KINDS.contains(&kind) { caller.models.teams() } else { None };
    // Other kinds require an admin. A `Contact`, for example, decides where a node's secrets are sent.
    let required_role = if kind == Silence::NAME || teams.is_some() { Role::Deployer } else { Role::Admin };
    security::check(caller.role, required_role)?;
    if let Some(what) = document.and_then(|document| why_code_is_needed(kind, document)) {
        caller.code.map_err(|reason| Status::permission_denied(format!("{what}: {reason}")))?;
    }

    if let Some(teams) = teams {
        let checked = team_permissions::check_resource(teams, kind, key.name.as_str(), known, document);
        return checked.map_err(|error| Status::permission_denied(error.to_string()));
    }
    if caller.models.are_all() {
        return Ok(());
    }
    // A model-scoped token may write only silences.
    check_silence(Scope { state, models: &caller.models }, key.name.as_str(), known, document)
}

/// Both the stored and the new document must be for the caller's models. `new` is `None` for a deletion.
fn check_silence(
    scope: Scope<'_>,
    name: &str,
    stored: Option<&str>,
    new: Option<&str>,
) -> Result<(), Status> {
    let is_foreign = |document: &str| !is_silence_for(document, scope.models);
    if new.or(stored).is_some_and(is_foreign) {
        return Err(Status::permission_denied(
            "this silence is not only for models that you may access; name one of them in `only`",
        ));
    }
    let Some(silence) = new.and_then(spec::<Silence>) else { return Ok(()) };

    if scope.models.teams().is_some() && !is_members_name(scope, name, &silence) {
        return Err(Status::permission_denied(format!(
            "metadata.name: is '{name}' and must begin with a prefix of your team, or be the name that `starling alert silence` gives it for an alert that `starling get alerts` lists"
        )));
    }
    if stored.is_some_and(is_foreign) {
        return Err(Status::permission_denied(format!(
            "the name '{name}' is taken by a silence that is not only for models that you may access; apply a `Silence` whose name begins with the name of your model"
        )));
    }
    Ok(())
}

/// Whether a member may give the silence this name. Any other may be the generated name of another team's silence.
fn is_members_name(scope: Scope<'_>, name: &str, silence: &Silence) -> bool {
    // With an invented alert, `errors-eu` and `risk-a` would get the name of `errors` and `eu-risk-a`.
    let is_known_alert = silence.alert.contains('*') || scope.shows_name("alert", &silence.alert);
    let generated = Silence::generated_name(&silence.alert, silence.only.as_deref());
    scope.models.cover(name) || (is_known_alert && name == generated)
}

/// Returns the start of the refusal, if only a caller who may push code may write this document.
fn why_code_is_needed(kind: &str, document: &str) -> Option<&'static str> {
    match kind {
        Token::NAME if allows_code(document) => Some(
            "this token would allow pushing models that contain code, which can do whatever the node's user can \
             (`code: false` prevents it). To make it",
        ),
        Automation::NAME if pushes_code(document) => Some(
            "this automation would push models that contain code, which can do whatever the node's user can. \
             To declare it",
        ),
        Team::NAME if spec::<Team>(document).is_none_or(|team| team.code) => Some(
            "spec.code: this team could push models that contain code, which can do whatever the node's user can. \
             To declare it",
        ),
        Env::NAME => Some(
            "`env` can give a model any secret of the nodes, so it needs the right to push code. To set it",
        ),
        _ => None,
    }
}

/// Refuses a caller who may not send a test notification to this contact.
pub(super) fn check_contact_test(caller: &Caller, contact: &str) -> Result<(), Status> {
    let is_own =
        caller.models.teams().is_some_and(|teams| teams.iter().any(|team| team.has_contact(contact)));
    Ok(security::check(caller.role, if is_own { Role::Deployer } else { Role::Admin })?)
}

/// A drift reference is the baseline for one version's inputs, so it needs the same rights as pushing that version.
fn check_drift_reference(
    caller: &Caller,
    state: &State,
    key: &ResourceKey,
    document: Option<&str>,
) -> Result<(), Status> {
    security::check(caller.role, Role::Deployer)?;
    let known = state.resources.get(key).map(|known| &*known.document);
    for document in known.into_iter().chain(document) {
        let document: Value = serde_json::from_str(document).unwrap_or_default();
        let [model, version] =
            ["model", "version"].map(|field| document["spec"][field].as_str().unwrap_or_default());
        caller.models.check(model)?;
        let name = DriftReference::name_of(model, version);
        if key.name.as_str() != name {
            let problem = format!("metadata.name: must be '{name}' for version {version} of model {model}");
            return Err(Status::invalid_argument(problem));
        }
    }
    Ok(())
}

/// Refuses a caller whose token is not for the model of this job.
pub(super) fn check_job(caller: &Caller, job: &Resource) -> Result<(), Status> {
    let model = spec_of::<Job>(job).map(|job| job.model).unwrap_or_default();
    Ok(caller.models.check(&model)?)
}

/// Refuses a caller whose token is not for the model of this automation.
pub(super) fn check_automation(models: &ModelPatterns, automation: &Resource) -> Result<(), Status> {
    match spec_of::<Automation>(automation).and_then(|automation| automation.action.push) {
        Some(push) => Ok(models.check(&push.model)?),
        None if models.are_all() => Ok(()),
        None => Err(Status::permission_denied(
            "this automation has no model, and your token is restricted to specific models",
        )),
    }
}

fn pushes_code(document: &str) -> bool {
    let document: Value = serde_json::from_str(document).unwrap_or_default();
    document["spec"]["do"]["push"]["code"] == true
}

fn allows_code(document: &str) -> bool {
    let document: Value = serde_json::from_str(document).unwrap_or_default();
    match serde_json::from_value::<Token>(document["spec"].clone()) {
        Ok(token) => token.may_push_code(),
        Err(_) => true,
    }
}

/// Whether the silence affects only these models. Its field `only` is a pattern such as `fraud`, `model fraud` or
/// `version fraud v2`.
fn is_silence_for(document: &str, models: &ModelPatterns) -> bool {
    let Some(silence) = spec::<Silence>(document) else { return false };
    let Some((only, name)) = silence.only.as_deref().zip(silence.only_name()) else { return false };
    // `only` is also matched against subjects with their kind, such as `model fraud`. In `m*`, `m*d` or `node 1000`,
    // the text that looks like the start of a model's name matches that kind, and the rest can match any name.
    let matches_kind = |kind: &str| {
        let start = format!("{kind} ");
        matches_pattern(only, &format!("{start}*"))
            || only.split_once('*').is_some_and(|(head, _)| !head.is_empty() && start.starts_with(head))
            || (name == only && only.starts_with(&start))
    };
    let reaches_others = SUBJECT_KINDS.split(' ').any(matches_kind);
    models.cover(name.split(' ').next().unwrap_or_default()) && (!reaches_others || models.cover("*"))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use serde_json::json;
    use starling_domain::Principal;
    use tonic::Code;

    use super::*;
    use crate::servers::auth::code_permission::CodeForbidden;

    fn caller(role: Role, models: &[&str]) -> Caller {
        let models = ModelPatterns::new(models.iter().map(|model| (*model).to_owned()).collect());
        Caller {
            principal: Principal::local(),
            models,
            role,
            code: Ok(()),
            timeout: Duration::ZERO,
            token: None,
        }
    }

    #[test]
    fn a_deployer_writes_silences_and_nothing_else() {
        let written = |role, kind: &str| {
            let key = ResourceKey { kind: kind.parse().unwrap(), name: "a".parse().unwrap() };
            check(&caller(role, &[]), &State::default(), &key, Some("{}"))
        };
        for kind in ["Contact", "Alert", "Job", "Token", "Capture", "Automation", "Template", "Team"] {
            let refused = written(Role::Deployer, kind).unwrap_err();
            assert_eq!(refused.code(), Code::PermissionDenied);
            assert_eq!(
                refused.message(),
                "this requires the role admin, and you have the role deployer",
                "{kind}"
            );
            assert!(written(Role::Admin, kind).is_ok(), "{kind}");
        }
        assert!(written(Role::Deployer, "Silence").is_ok());
        assert!(written(Role::Predictor, "Silence").is_err());
    }

    #[test]
    fn an_automation_that_pushes_code_is_declared_only_by_callers_who_may() {
        let key = ResourceKey { kind: "Automation".parse().unwrap(), name: "a".parse().unwrap() };
        let without = Caller { code: Err(CodeForbidden::NoToken), ..caller(Role::Admin, &[]) };
        for (code, is_refused) in [(false, false), (true, true)] {
            let document =
                json!({ "spec": { "do": { "push": { "model": "m", "code": code } } } }).to_string();
            let declared = |caller: &Caller| check(caller, &State::default(), &key, Some(&document));
            assert_eq!(declared(&without).is_err(), is_refused);
            assert!(declared(&caller(Role::Admin, &[])).is_ok());
        }
    }

    #[test]
    fn a_token_that_allows_code_is_made_only_by_callers_who_may_push_it() {
        let key = ResourceKey { kind: "Token".parse().unwrap(), name: "a".parse().unwrap() };
        let without = Caller { code: Err(CodeForbidden::NoToken), ..caller(Role::Admin, &[]) };
        for (spec, takes_code) in [
            (json!({ "role": "deployer" }), false),
            (json!({ "role": "deployer", "code": true }), true),
            (json!({ "role": "admin" }), true),
            (json!({ "role": "admin", "code": false }), false),
        ] {
            let mut document = json!({ "spec": spec });
            document["spec"]["sha256"] = json!("0".repeat(64));
            let document = Some(document.to_string());
            let written = |caller: &Caller| check(caller, &State::default(), &key, document.as_deref());
            assert!(written(&caller(Role::Admin, &[])).is_ok(), "{document:?}");
            let refused = written(&without).err().map(|status| status.code());
            assert_eq!(refused, takes_code.then_some(Code::PermissionDenied), "{document:?}");
        }
        assert!(check(&without, &State::default(), &key, None).is_ok(), "everybody may delete it");
    }

    #[test]
    fn a_token_for_some_models_silences_only_what_is_about_them() {
        let models = ModelPatterns::new(["digits-*", "m*", "j*", "tok*"].map(str::to_owned).to_vec());
        for (only, expected) in [
            (Some("digits-new"), true),
            (Some("digits-*"), true),
            (Some("model digits-new"), true),
            (Some("version digits-new v1"), true),
            (Some("digits-new v1"), true),
            (Some("digits*"), false),
            (Some("fraud"), false),
            (Some("node 1000"), false),
            (Some("m*"), false),
            (Some("j*"), false),
            (Some("m*fraud"), false),
            (Some("mod* fraud"), false),
            (Some("token ci"), false),
            (Some("tokenizer-*"), true),
            (Some("model token"), true),
            (Some("job digits-nightly"), true),
            (Some("model m*"), true),
            (Some("*"), false),
            (None, false),
        ] {
            let document = json!({ "spec": { "alert": "errors", "only": only, "until": "" } }).to_string();
            assert_eq!(is_silence_for(&document, &models), expected, "{only:?}");
        }
    }
}
