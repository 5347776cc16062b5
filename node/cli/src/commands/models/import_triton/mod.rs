//! `starling model import-triton`: uploads the models of a Triton repository, and names every setting that is
//! not carried over.

mod acceptance;
mod mapping;
mod repository;
mod text_format;

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use starling_api::client::connection::{Channel, admin, new_request_id};
use starling_api::version_settings;
use starling_proto::admin::admin_client::AdminClient;
use starling_proto::admin::{ListRequest, SetRouteRequest, WeightedVersion};

use self::repository::{Candidate, ImportPlan};
use super::model::upload;
use crate::commands::releases::route::print_notice;
use crate::packing::artifact::LocalArtifact;
use crate::wait_ready::wait_until_ready;
use crate::{CliError, duration, output};

/// 100% of the traffic, in parts per million.
const TOTAL_PPM: u32 = 1_000_000;

#[derive(Debug, Args)]
#[command(after_help = "Example: starling model import-triton ./model_repository --dry-run")]
pub struct ImportTritonArgs {
    /// The model repository: one folder per model, with config.pbtxt, 1/model.onnx and so on
    folder: PathBuf,
    /// Show what would be pushed, without pushing it
    #[arg(long)]
    dry_run: bool,
    /// How long to wait for each version to become ready
    #[arg(long, value_name = "DURATION", default_value = "120s", value_parser = duration::wait)]
    timeout: Duration,
}

/// Results of the import.
#[derive(Default)]
struct Summary {
    models: usize,
    versions: usize,
    warnings: usize,
    failed: usize,
    /// Models whose queue had no limit in Triton.
    without_queue_limit: Vec<String>,
    /// Models for which Triton ignored the timeouts of clients.
    without_timeouts: Vec<String>,
}

/// If a model cannot be imported, continues with the next one and fails at the end.
pub async fn run(server: &str, args: ImportTritonArgs) -> Result<(), CliError> {
    let candidates = repository::read(&args.folder)?;
    if candidates.is_empty() {
        return Err(CliError::Local(format!(
            "{} has no folder of a model; a repository holds one folder per model",
            args.folder.display()
        )));
    }

    let mut client = if args.dry_run { None } else { Some(admin(server).await?) };
    let mut summary = Summary::default();
    for candidate in &candidates {
        let plan = match checked_plan(candidate) {
            Ok(plan) => plan,
            Err(reason) => {
                summary.failed += 1;
                output::note(&format!("skipped: {}: {reason}", candidate.name));
                continue;
            }
        };

        summary.warnings += warn(candidate, plan);
        output::print_done(&describe(candidate, plan))?;

        let pushed = match &mut client {
            Some(client) => push(client, candidate, plan, args.timeout, &mut summary.warnings).await,
            None => Ok(()),
        };

        match pushed {
            Ok(()) => summary.add(candidate, plan),
            // Without a connection the next model would fail too.
            Err(error @ CliError::Disconnected(_)) => return Err(error),
            Err(error) => {
                summary.failed += 1;
                output::note(&format!("failed: {}: {error}", candidate.name));
            }
        }
    }

    conclude(&summary, args.dry_run)
}

impl Summary {
    fn add(&mut self, candidate: &Candidate, plan: &ImportPlan) {
        self.models += 1;
        self.versions += plan.versions.len();
        if plan.mapped.settings.max_queue == 0 {
            self.without_queue_limit.push(candidate.name.clone());
        }
        if !plan.mapped.honors_timeouts {
            self.without_timeouts.push(candidate.name.clone());
        }
    }

    /// Returns notes about defaults that differ from Triton's. No line of a configuration mentions them, so
    /// they are printed once, not for each model.
    fn notes(&self) -> Vec<String> {
        let mut notes = Vec::new();
        if !self.without_queue_limit.is_empty() {
            notes.push(format!(
                "Triton bounds a queue only where max_queue_size is set; here the nodes' `max_queue` and `max_queue_time` hold for {}",
                self.without_queue_limit.join(", ")
            ));
        }
        if !self.without_timeouts.is_empty() {
            notes.push(format!(
                "the `timeout` that a client sends with a request counts here, in microseconds (10 is \
                 not 10 seconds); Triton ignores it without allow_timeout_override and a default timeout: \
                 check the clients of {}",
                self.without_timeouts.join(", ")
            ));
        }
        notes
    }
}

/// Returns the plan for a model, or the reason why the cluster would refuse it.
fn checked_plan(candidate: &Candidate) -> Result<&ImportPlan, String> {
    let plan = candidate.plan.as_ref().map_err(String::clone)?;
    acceptance::check(&candidate.name, plan).map(|()| plan)
}

/// Prints a line for each setting that is not carried over, and returns their number.
fn warn(candidate: &Candidate, plan: &ImportPlan) -> usize {
    let path = candidate.config_path.display();
    for note in &plan.mapped.notes {
        output::note(&format!("warning: {path}:{}: {}: {}", note.line, note.field, note.text));
    }
    plan.mapped.notes.len()
}

/// Returns a line such as `digits: version-1, version-3; maxBatch 8, oversize refuse; left out by its version policy: 2`.
fn describe(candidate: &Candidate, plan: &ImportPlan) -> String {
    let labels: Vec<String> = plan.versions.iter().map(|version| label(version.number)).collect();
    let mut text = format!("{}: {}", candidate.name, labels.join(", "));
    let settings = version_settings::describe(&plan.mapped.settings);
    if !settings.is_empty() {
        text.push_str(&format!("; {settings}"));
    }
    if !plan.not_served.is_empty() {
        let numbers: Vec<String> = plan.not_served.iter().map(u64::to_string).collect();
        text.push_str(&format!("; left out by its version policy: {}", numbers.join(", ")));
    }
    text
}

/// With such labels, a client's number means the version that it meant in Triton.
fn label(number: u64) -> String {
    starling_serving::mlserver::label_of(&number.to_string()).into_owned()
}

async fn push(
    client: &mut AdminClient<Channel>,
    candidate: &Candidate,
    plan: &ImportPlan,
    timeout: Duration,
    warnings: &mut usize,
) -> Result<(), CliError> {
    let name = &candidate.name;
    let mut is_changed = false;
    for version in &plan.versions {
        let label = label(version.number);
        let no_golden_samples = [];
        let artifact = LocalArtifact::read(&version.file, &no_golden_samples)?;
        let answer = upload(
            client,
            name,
            &label,
            plan.mapped.settings,
            &artifact,
            &super::notes::PushNotes::default(),
        )
        .await?;
        is_changed |= answer.changed;
        *warnings += usize::from(!answer.notice.is_empty());
        wait_until_ready(client, name, &label, timeout).await?;
        let done = if answer.changed { "is ready" } else { "was there already and is ready" };
        output::print_done(&format!("  {label} {done}"))?;
    }
    // If the import brought nothing new, the route stays as it is, because somebody may have changed it
    // since.
    match plan.versions.last() {
        Some(latest) if is_changed => route(client, name, &label(latest.number), timeout).await,
        _ => Ok(()),
    }
}

/// Routes all traffic to the latest version, which Triton uses for requests without a version.
async fn route(
    client: &mut AdminClient<Channel>,
    model: &str,
    latest: &str,
    timeout: Duration,
) -> Result<(), CliError> {
    let request = ListRequest { model: model.to_owned(), ..Default::default() };
    let routes = client.list_routes(request).await?.into_inner().routes;
    let current = routes.into_iter().find(|route| route.model == model);
    let is_latest = |weighted: &WeightedVersion| weighted.version == latest;
    if current.is_some_and(|route| route.weights.len() == 1 && route.weights.iter().all(is_latest)) {
        return Ok(());
    }
    let mut request = tonic::Request::new(SetRouteRequest {
        model: model.to_owned(),
        weights: vec![WeightedVersion { version: latest.to_owned(), weight_ppm: TOTAL_PPM }],
        request_id: new_request_id(),
        expected_epoch: 0,
        force: false,
        allow_unavailable: false,
    });
    request.set_timeout(timeout);
    let answer = client.set_route(request).await?;
    print_notice(model, answer.get_ref());
    output::print_done(&format!("  {latest} gets all traffic"))
}

fn conclude(summary: &Summary, dry_run: bool) -> Result<(), CliError> {
    let Summary { models, versions, warnings, failed, .. } = summary;
    for note in summary.notes() {
        output::note(&format!("note: {note}"));
    }
    let done = if dry_run { "would be imported" } else { "imported" };
    let text = format!("{models} models with {versions} versions {done}, {failed} not, {warnings} warnings");
    if *failed > 0 {
        return Err(CliError::No(text));
    }
    output::print_done(&text)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the notes for a repository with these models.
    fn notes(configurations: &[(&str, &str)]) -> Vec<String> {
        let root = tempfile::tempdir().unwrap();
        for (model, configuration) in configurations {
            std::fs::create_dir_all(root.path().join(model).join("1")).unwrap();
            std::fs::write(root.path().join(model).join("1/model.onnx"), "x").unwrap();
            std::fs::write(root.path().join(model).join("config.pbtxt"), configuration).unwrap();
        }
        let mut summary = Summary::default();
        for candidate in repository::read(root.path()).unwrap() {
            summary.add(&candidate, candidate.plan.as_ref().unwrap());
        }
        summary.notes()
    }

    #[test]
    fn models_for_which_triton_has_other_defaults_are_named_once() {
        let policy = |fields: &str| {
            format!("dynamic_batching {{ default_queue_policy {{ max_queue_size: 9 {fields} }} }}")
        };
        let heeded = policy("allow_timeout_override: true default_timeout_microseconds: 5");
        assert_eq!(notes(&[("heeded", &heeded)]), Vec::<String>::new());
        let notes = notes(&[
            ("heeded", &heeded),
            ("no_default", &policy("allow_timeout_override: true")),
            ("no_override", &policy("default_timeout_microseconds: 5")),
            ("plain", ""),
        ]);
        assert_eq!(notes.len(), 2, "{notes:?}");
        assert!(notes[0].ends_with("`max_queue_time` hold for plain"), "{notes:?}");
        assert!(notes[1].ends_with("check the clients of no_default, no_override, plain"), "{notes:?}");
    }
}
