//! Decides what the members of a team may write, apart from models. Pure.
//!
//! The name of a document decides its team, and that team must allow all of it. So the rights of a user's teams never
//! mix.

use std::sync::Arc;

use starling_connectors::contacts::outbox::CONTACT;
use starling_connectors::lookups::{Binding, Inputs};
use starling_control::retention::VersionRetention;
use starling_control::teams::Team;
use starling_jobs::Job;
use starling_monitoring::alerts::Alert;
use starling_monitoring::explanations::Factors;
use starling_monitoring::inference_log::Capture;
use starling_monitoring::quality::Quality;
use starling_resources::document::spec;
use starling_resources::envelope::Envelope;
use starling_resources::mlserver::MlServer;
use starling_resources::model_env::Env;
use starling_resources::pass_through::PassThrough;
use starling_resources::ranking::Ranking;
use starling_resources::signals::Per;
use starling_resources::{FieldError, Kind};

/// The kinds that a member with the role deployer may write.
pub(super) const MEMBER_KINDS: &[&str] = &[
    Alert::NAME,
    Capture::NAME,
    Env::NAME,
    Envelope::NAME,
    Factors::NAME,
    Inputs::NAME,
    Job::NAME,
    MlServer::NAME,
    PassThrough::NAME,
    Quality::NAME,
    Ranking::NAME,
    VersionRetention::NAME,
];

/// Checks the change of a resource of one of the [`MEMBER_KINDS`]. `stored` is the document that it replaces or
/// deletes, and `new` is `None` for a deletion.
pub(super) fn check_resource(
    teams: &[Arc<Team>],
    kind: &str,
    name: &str,
    stored: Option<&str>,
    new: Option<&str>,
) -> Result<(), FieldError> {
    let team = owner_of(teams, name)?;

    // The error of a stored document would quote it, although the member may not see it.
    if stored.is_some_and(|stored| check_subject(team, kind, stored).is_err()) {
        let problem = format!(
            "is taken by one that is not only about the models of team '{}'; ask an admin",
            team.name
        );
        return Err(FieldError::new("metadata.name", problem));
    }

    if kind == Inputs::NAME {
        let [stored, new] = [stored, new].map(|document| document.map(read::<Inputs>).transpose());
        return check_bindings(team, &stored?.unwrap_or_default(), &new?.unwrap_or_default());
    }

    let Some(document) = new else { return Ok(()) };
    check_subject(team, kind, document)?;
    match kind {
        Alert::NAME => {
            check_contacts(team, read::<Alert>(document)?.notify.iter().map(|name| Some(name.as_str())))
        }
        Job::NAME => {
            let job = read::<Job>(document)?;
            job.addresses().iter().try_for_each(|(field, address)| check_address(team, field, address))?;
            check_query("spec.query", job.query.as_deref())
        }
        Quality::NAME => {
            let quality = read::<Quality>(document)?;
            let addresses = quality.label_addresses();
            addresses.iter().try_for_each(|address| check_address(team, "labels.from", address))?;
            check_query("spec.labels.query", quality.label_query())
        }
        _ => Ok(()),
    }
}

/// A binding gives access to its source, so a member may only touch those to the team's own models.
fn check_bindings(team: &Team, stored: &Inputs, new: &Inputs) -> Result<(), FieldError> {
    let is_own = |binding: &Binding| binding.model.as_ref().is_some_and(|model| team.owns(model));
    let mut changed =
        stored.0.iter().chain(&new.0).filter(|(input, _)| stored.0.get(*input) != new.0.get(*input));
    match changed.find(|(_, binding)| !is_own(binding)) {
        Some((input, _)) => Err(FieldError::new(
            format!("spec.{input}"),
            format!(
                "does not come from a model of team '{}', so changing it needs the role admin",
                team.name
            ),
        )),
        None => Ok(()),
    }
}

/// Checks a new rollout. Its `receivers` are contacts and the addresses of webhooks.
pub(super) fn check_rollout(
    teams: &[Arc<Team>],
    name: &str,
    model: &str,
    receivers: &[String],
) -> Result<(), FieldError> {
    let team = owner_of(teams, name)?;
    check_owned(team, "spec.model", model)?;
    check_contacts(team, receivers.iter().map(|receiver| receiver.strip_prefix(CONTACT)))
}

fn owner_of<'a>(teams: &'a [Arc<Team>], name: &str) -> Result<&'a Team, FieldError> {
    let owner = teams.iter().find(|team| team.owns(name));
    owner.map(Arc::as_ref).ok_or_else(|| {
        let allowed = Vec::from_iter(teams.iter().map(|team| allowed(team, "names", &team.models)));
        FieldError::new("metadata.name", format!("is '{name}', and {}", allowed.join("; ")))
    })
}

/// Checks that a job or an alert is only about the team's own. The other kinds are named after their model.
fn check_subject(team: &Team, kind: &str, document: &str) -> Result<(), FieldError> {
    match kind {
        Job::NAME => check_owned(team, "spec.model", &read::<Job>(document)?.model),
        Alert::NAME => {
            let condition = read::<Alert>(document)?.when.read()?;
            if !matches!(
                condition.per,
                Per::Model | Per::Version | Per::Segment | Per::Caller | Per::Job | Per::Rollout
            ) {
                let problem = format!(
                    "is {}, and team '{}' has alerts only per model, version, segment, caller, job or rollout",
                    condition.per.name(),
                    team.name
                );
                return Err(FieldError::new("spec.when.per", problem));
            }
            check_owned(team, "spec.when.only", condition.only.as_deref().unwrap_or_default())
        }
        _ => Ok(()),
    }
}

fn check_owned(team: &Team, path: &str, name: &str) -> Result<(), FieldError> {
    if team.owns(name) {
        return Ok(());
    }
    let given = if name.is_empty() { "missing".to_owned() } else { format!("'{name}'") };
    Err(FieldError::new(path, format!("is {given}, and {}", allowed(team, "names", &team.models))))
}

/// `None` stands for a receiver that is not a contact.
fn check_contacts<'a>(
    team: &Team,
    mut names: impl Iterator<Item = Option<&'a str>>,
) -> Result<(), FieldError> {
    match names.position(|name| !name.is_some_and(|name| team.has_contact(name))) {
        Some(index) => Err(FieldError::new(
            format!("spec.notify[{index}]"),
            format!("is not allowed: {}", allowed(team, "contacts", &team.contacts)),
        )),
        None => Ok(()),
    }
}

fn check_address(team: &Team, field: &str, address: &str) -> Result<(), FieldError> {
    if team.has_address(address) {
        return Ok(());
    }
    let locations = allowed(team, "places", &team.places);
    let rule = "below a folder, a path has no %, :, \\ or //, and no part that begins with a dot or a space";
    Err(FieldError::new(format!("spec.{field}"), format!("is '{address}', and {locations} ({rule})")))
}

/// Refuses SQLite's `ATTACH` and `VACUUM INTO`, which open any file of the node, because SQLite has no logins.
///
/// Dialects differ in their quotes and comments, so the query is not parsed. It may contain these words only if it is
/// evidently a single `SELECT`.
fn check_query(path: &str, query: Option<&str>) -> Result<(), FieldError> {
    let query = query.unwrap_or_default().to_ascii_uppercase();
    let statement = query.trim().trim_end_matches(';');
    let is_select = ["SELECT", "WITH"].into_iter().any(|start| statement.starts_with(start));
    if is_select && !statement.contains(';') {
        return Ok(());
    }

    match ["ATTACH", "VACUUM"].into_iter().find(|word| statement.contains(*word)) {
        Some(word) => {
            let problem = format!(
                "contains {word}, which can open files outside the team's places; write one statement that begins with SELECT or WITH and has no `;`"
            );
            Err(FieldError::new(path, problem))
        }
        None => Ok(()),
    }
}

fn allowed(team: &Team, what: &str, entries: &[String]) -> String {
    match entries {
        [] => format!("team '{}' has no {what}", team.name),
        _ => format!("team '{}' has only the {what} {}", team.name, entries.join(", ")),
    }
}

fn read<K: Kind>(document: &str) -> Result<K, FieldError> {
    spec(document).ok_or_else(|| FieldError::new("spec", "cannot be read by this release"))
}

#[cfg(test)]
mod tests {
    use starling_control::catalog::KINDS;

    use super::*;

    /// A new kind or field may reach outside a team. Decide that above, and then add it here.
    #[test]
    fn the_permissions_of_members_were_decided_for_every_kind_and_field() {
        let mut found = Vec::new();
        for kind in KINDS {
            let mut fields = Vec::new();
            if MEMBER_KINDS.contains(&kind.name) {
                let settings =
                    schemars::generate::SchemaSettings::default().with(|it| it.inline_subschemas = true);
                let schema = kind.schema(&mut settings.into_generator()).to_value();
                let properties = schema["properties"]["spec"]["properties"].as_object();
                fields.extend(properties.into_iter().flatten().map(|(name, _)| name.clone()));
                fields.sort();
            }
            found
                .push(format!("{}: {}", kind.name, fields.join(" ")).trim_end_matches([':', ' ']).to_owned());
        }

        let decided = [
            "Contact",
            "Alert: notify repeat runbook severity when",
            "Silence",
            "Job: allowEmpty capture csv deadLetters delivery eventTime finishWithin format from ifMissed ifRunning keep map maxErrors model onOutage onlyNew outputs params partitionBy placeholders query replayForGates schedule scores start text timeColumn timeOffset timeZone to value values version versionColumn where write",
            "Token",
            "Capture: audit drop hash key retention sample",
            "Factors: background class direction groups output top",
            "Quality: after categorical classes customMetrics k labels missing positive prediction score segments task threshold unit",
            "Automation",
            "Template",
            "PassThrough: fields",
            "DriftReference",
            "Lookup",
            "Inputs",
            "Remote",
            "Ranking: by items top",
            "VersionRetention: keep listed",
            "Envelope: request response",
            "Team",
            "Env",
            "MlServer: output",
        ];
        assert_eq!(found, decided);
    }
}
