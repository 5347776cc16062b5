//! `starling apply`: changes the cluster to match the manifests. Applying the same file twice changes
//! nothing.

mod captured_names;
mod declared_route;
mod diff;
mod documents;
mod early_writes;
mod execute;
mod lines;
mod lookups;
mod manifest;
mod model;
mod narrow_capture;
mod order;
mod plan;
mod quality;
mod raw_values;
mod rollouts;
mod rules_and_shadows;
mod sources;
mod unknown_contacts;
mod unknown_models;

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use schemars::SchemaGenerator;
use serde_json::Value;
use starling_api::client::connection::admin;
use starling_control::automations::Template;
use starling_monitoring::alerts::Alert;
use starling_monitoring::inference_log::Capture;
use starling_proto::admin::{ListRequest, Model, Version};
use starling_resources::{Document, Kind};
use starling_rollouts::manifest::rollout::{self, RolloutForm, RolloutManifest};
use starling_rollouts::manifest::{comparison, conditions, envelope, fence, reader, values};

use self::captured_names::NameCheck;
use self::early_writes::EarlierDocuments;
use self::manifest::{ModelManifest, ParsedManifest};
use self::model::ModelForm;
use self::order::{Rebinding, Step};
use self::plan::{ApplyPlan, ApplyStep, PlanError};
pub(crate) use self::rollouts::{dry_run as dry_run_rollouts, start as start_rollout};
use crate::interruption::unless_interrupted;
use crate::{CliError, duration, output};

/// The manifests to apply.
#[derive(Debug, Args)]
#[command(after_help = "Example: starling apply -f manifests/ --dry-run")]
pub struct ApplyArgs {
    /// A manifest file, a folder of YAML files, or - for standard input. May be repeated
    #[arg(short, long = "filename", value_name = "PATH", required = true)]
    filename: Vec<PathBuf>,
    /// Show the changes as a diff without applying them
    #[arg(long)]
    dry_run: bool,
    /// Split traffic even between versions whose inputs or outputs differ, or between embedding models
    #[arg(long)]
    force: bool,
    /// Allow a Python model from Hugging Face or a web server to run its code on the nodes
    #[arg(long)]
    trust_code: bool,
    /// Also wait for versions that get no traffic to become ready
    #[arg(long)]
    wait: bool,
    /// Wait up to this long for each rollout to finish, and exit as `starling rollout status --wait` does
    #[arg(long, value_name = "DURATION", num_args = 0..=1, default_missing_value = "1h", value_parser = duration::millis)]
    wait_for_rollouts: Option<u64>,
    /// How long to wait for each version to become ready
    #[arg(long, value_name = "DURATION", default_value = "120s", value_parser = duration::wait)]
    timeout: Duration,
}

impl ApplyArgs {
    /// Applies one file and waits for all its versions, which may have any inputs and outputs.
    pub(super) fn for_import(file: &Path, trust_code: bool, timeout: Duration) -> Self {
        let filename = vec![file.to_owned()];
        Self {
            filename,
            dry_run: false,
            force: true,
            trust_code,
            wait: true,
            wait_for_rollouts: None,
            timeout,
        }
    }
}

/// Returns the schemas of the manifests that are not resources.
pub(crate) fn schemas(generator: &mut SchemaGenerator) -> [(&'static str, Value); 2] {
    [
        ("Model", envelope::schema::<ModelForm>("Model", generator)),
        ("Rollout", envelope::schema::<RolloutForm>("Rollout", generator)),
    ]
}

/// Reads the rollouts of manifests. Any other document is an error.
pub(crate) fn read_rollouts(path: &Path) -> Result<Vec<RolloutManifest>, CliError> {
    let mut rollouts = Vec::new();
    for manifest in manifest::read(path)? {
        match manifest {
            ParsedManifest::Rollout(rollout) => rollouts.push(*rollout),
            ParsedManifest::Model(model) => {
                return Err(CliError::Local(format!(
                    "{}: model '{}' is not a rollout; `starling apply -f` takes both",
                    path.display(),
                    model.name
                )));
            }
            ParsedManifest::Declared(document) => {
                return Err(CliError::Local(format!(
                    "{}: {} is not a rollout; `starling apply -f` takes both",
                    path.display(),
                    document.key
                )));
            }
        }
    }
    Ok(rollouts)
}

/// Returns the alerts of manifests as JSON. Other documents are ignored.
pub(crate) fn read_alerts(path: &Path) -> Result<Vec<String>, CliError> {
    let alerts = documents_of::<Alert>(path)?;
    if alerts.is_empty() {
        return Err(CliError::Local(format!("{}: there is no alert in it", path.display())));
    }
    Ok(alerts)
}

/// Returns the only template of a manifest as JSON. Other documents are ignored.
pub(crate) fn read_template(path: &Path) -> Result<String, CliError> {
    match &documents_of::<Template>(path)?[..] {
        [template] => Ok(template.clone()),
        all => Err(CliError::Local(format!(
            "{}: it must have one `kind: Template`, and has {}",
            path.display(),
            all.len()
        ))),
    }
}

fn documents_of<K: Kind>(path: &Path) -> Result<Vec<String>, CliError> {
    let text = |manifest: ParsedManifest| match manifest {
        ParsedManifest::Declared(document) if document.key.kind.as_str() == K::NAME => {
            Some(document.text.to_string())
        }
        _ => None,
    };
    Ok(manifest::read(path)?.into_iter().filter_map(text).collect())
}

/// Reads all manifests before it changes anything.
pub async fn run(server: &str, args: ApplyArgs) -> Result<(), CliError> {
    let mut models: Vec<ModelManifest> = Vec::new();
    let mut rollouts: Vec<RolloutManifest> = Vec::new();
    let mut declared: Vec<Document> = Vec::new();
    for path in &args.filename {
        for manifest in manifest::read(path)? {
            match manifest {
                ParsedManifest::Model(model) => models.push(model),
                ParsedManifest::Rollout(rollout) => rollouts.push(*rollout),
                ParsedManifest::Declared(document) => declared.push(document),
            }
        }
    }

    require_no_conflicting_documents(&declared)?;
    if models.is_empty() && rollouts.is_empty() && declared.is_empty() {
        return Err(CliError::Local(
            "no manifest was found; a manifest is a .yaml file with `kind: Model`, `Rollout` or another one"
                .into(),
        ));
    }

    let has_sources =
        models.iter().flat_map(|model| &model.versions).any(|version| version.to_fetch.is_some());
    let applying = Box::pin(apply(server, args, models, rollouts, declared));

    // An interruption drops the future, which deletes the fetched files.
    if has_sources {
        unless_interrupted("apply the manifests again to continue", applying).await
    } else {
        applying.await
    }
}

/// Plans the changes of each model, orders and checks all steps, runs them, and then starts the rollouts.
async fn apply(
    server: &str,
    args: ApplyArgs,
    mut models: Vec<ModelManifest>,
    rollouts: Vec<RolloutManifest>,
    declared: Vec<Document>,
) -> Result<(), CliError> {
    let mut client = admin(server).await?;
    let mut fetched_files = Vec::new();

    // A manifest without versions may add to a model that another manifest creates.
    models.sort_by_key(|manifest| !manifest.lists_versions);
    let mut plans: Vec<PlannedModel> = Vec::with_capacity(models.len());

    // The routes as written. They are recorded later, even if `manifest.route` is cleared below.
    let mut routes = Vec::with_capacity(models.len());
    for mut manifest in models {
        routes.push(manifest.route.clone());
        let current = current_model(&mut client, &manifest.name).await?;
        let is_created = || plans.iter().any(|(earlier, ..)| earlier.name == manifest.name);
        if !manifest.lists_versions && current.is_none() && !is_created() {
            return Err(CliError::Local(format!(
                "model '{}' does not exist, so its manifest needs `spec.versions`, such as `versions: {{ v1: {{ artifact: ./model.onnx }} }}`; `starling get models` lists the existing models",
                manifest.name
            )));
        }
        keep_later_traffic_split(server, &mut manifest, current.as_ref(), &rollouts).await?;
        fetched_files.extend(sources::fetch(&mut manifest, current.as_ref(), args.trust_code).await?);
        let plan = plan::plan(&manifest, current.as_ref()).map_err(refused)?;
        plans.push((manifest, current, plan));
    }

    let model_names: Vec<&str> = plans.iter().map(|(manifest, ..)| manifest.name.as_str()).collect();
    quality::check(server, &declared).await?;
    unknown_models::warn(&mut client, &declared, &model_names).await?;
    let stored = lookups::stored_bindings(server, &declared).await?;
    let captures = documents::stored(server, &declared, Capture::NAME).await?;
    let models = Vec::from_iter(plans.iter().map(|(manifest, ..)| manifest.name.as_str()));
    let steps = order::steps(&declared, &stored, &captures, &models).map_err(CliError::No)?;
    let unknown_lookup = lookups::unknown_lookup(server, &declared, &stored).await?;
    let names = NameCheck::new(server, &declared, &captures);
    names.before_writes(&mut client, &plans).await?;
    if args.dry_run {
        if let Some(reason) = unknown_lookup {
            return Err(CliError::No(reason));
        }
        show_steps(server, &steps, &plans).await?;
        names.warn(&mut client).await;
        rollouts::dry_run(server, &rollouts, false).await?;
        return unknown_contacts::warn(server, &declared, &rollouts).await;
    }

    check_steps(server, &steps).await?;
    if let Some(reason) = unknown_lookup {
        return Err(tonic::Status::failed_precondition(reason).into());
    }

    let earlier = EarlierDocuments::read(server, &declared).await?;
    for (position, step) in steps.iter().enumerate() {
        match step {
            Step::Write(documents) => documents::apply(server, documents, false).await?,
            Step::Bind(document) => documents::apply(server, std::slice::from_ref(document), false).await?,
            Step::Model(index) => {
                let (manifest, current, plan) = &plans[*index];
                if let Err(error) = execute::execute(&mut client, manifest, plan, &names, &args).await {
                    earlier.restore(server, &declared, &unfinished_plans(&plans, &steps[position..])).await;
                    return Err(error);
                }
                if let Some(route) = &routes[*index] {
                    declared_route::record(&mut client, &manifest.name, route, current.as_ref()).await?;
                }
            }
            Step::Rebind(rebinding) => {
                let release = release_of(rebinding.declared.key.name.as_str(), &plans, &rollouts);
                lookups::rebind(server, &mut client, rebinding, &release).await?;
            }
        }
    }

    lookups::check_new_models(server, &declared, &plans).await?;
    drop(fetched_files);
    earlier.wait_for_envs(server, &declared, &plans, args.timeout).await?;
    quality::show_meanings(server, &declared).await;
    lookups::warn(&mut client, &declared).await;
    names.warn(&mut client).await;
    unknown_contacts::warn(server, &declared, &rollouts).await?;
    crate::commands::monitoring::alert::warn_about(server, &declared).await?;

    // Rollouts come last, because they may need the other documents.
    rollouts::apply(server, &rollouts, args.timeout).await?;
    let Some(timeout) = args.wait_for_rollouts else { return Ok(()) };

    for rollout in &rollouts {
        crate::commands::releases::rollout::wait_for_outcome(server, rollout.name.to_string(), timeout)
            .await?;
    }
    Ok(())
}

/// Applying an old manifest again must not undo a later traffic change, such as that of a rollout.
async fn keep_later_traffic_split(
    server: &str,
    manifest: &mut ModelManifest,
    current: Option<&Model>,
    rollouts: &[RolloutManifest],
) -> Result<(), CliError> {
    if let Some(rollout) = rollouts::superseding(server, rollouts, manifest).await? {
        manifest.route = None;
        output::print_done(&format!(
            "model {}: the traffic split is left as it is, because rollout {rollout} started from it and has changed it; `starling rollout undo {rollout}` rolls back",
            manifest.name
        ))?;
    } else if let Some((route, model)) = manifest.route.as_ref().zip(current)
        && declared_route::is_superseded(server, route, model).await?
    {
        manifest.route = None;
        output::print_done(&format!(
            "model {0}: the traffic split is left as it is, because the manifest has the route from before a rollout; `starling route set {0}` moves the traffic",
            manifest.name
        ))?;
    } else if let Some((route, model)) = manifest.route.as_ref().zip(current)
        && let Some(objection) = declared_route::objection(server, route, model).await?
    {
        let name = &model.name;
        if declared_route::is_unchanged(route, model) {
            manifest.route = None;
            output::print_done(&format!(
                "model {name}: the traffic split is left as it is, because {objection}; `starling route set {name}` moves the traffic"
            ))?;
        } else {
            output::note(&format!(
                "warning: model {name}: {objection}, and the changed route gives it traffic again"
            ));
        }
    }
    Ok(())
}

/// A manifest, the model in its current state, and the changes between them.
type PlannedModel = (ModelManifest, Option<Model>, ApplyPlan);

fn unfinished_plans<'a>(plans: &'a [PlannedModel], steps: &[Step]) -> Vec<&'a PlannedModel> {
    steps
        .iter()
        .filter_map(|step| if let Step::Model(index) = step { Some(&plans[*index]) } else { None })
        .collect()
}

async fn show_steps(server: &str, steps: &[Step], plans: &[PlannedModel]) -> Result<(), CliError> {
    for step in steps {
        match step {
            Step::Write(documents) => documents::apply(server, documents, true).await?,
            Step::Bind(document) => {
                match documents::apply(server, std::slice::from_ref(document), true).await {
                    Err(CliError::Refused(status)) if status.code() == tonic::Code::FailedPrecondition => {
                        let name = &document.key.name;
                        output::print_line(&format!(
                            "inputs {name}: would be checked after its upstream models are applied"
                        ))?
                    }
                    other => other?,
                }
            }
            Step::Rebind(rebinding) => {
                documents::apply(server, std::slice::from_ref(&rebinding.declared), true).await?
            }
            Step::Model(index) => {
                let (manifest, current, plan) = &plans[*index];
                output::print_line(&diff::render(manifest, current.as_ref(), plan))?;
                warn_of_embedding_mix(manifest, current.as_ref(), plan);
            }
        }
    }
    Ok(())
}

/// Asks the node to check all changed documents before the first is written.
async fn check_steps(server: &str, steps: &[Step]) -> Result<(), CliError> {
    for step in steps {
        match step {
            Step::Write(documents) => documents::check(server, documents).await?,
            // Only a missing permission fails here. Other errors may go away once earlier steps have moved the traffic.
            Step::Bind(declared) | Step::Rebind(Rebinding { declared, .. }) => {
                match documents::check(server, std::slice::from_ref(declared)).await {
                    Err(CliError::Refused(status)) if status.code() == tonic::Code::PermissionDenied => {
                        return Err(CliError::Refused(status));
                    }
                    _ => {}
                }
            }
            Step::Model(_) => {}
        }
    }
    Ok(())
}

fn release_of<'a>(
    model: &str,
    plans: &'a [PlannedModel],
    rollouts: &[RolloutManifest],
) -> lookups::Release<'a> {
    let plans = Vec::from_iter(plans.iter().filter(|(manifest, ..)| manifest.name == model));
    let pushes =
        plans.iter().flat_map(|(.., plan)| &plan.steps).any(|step| matches!(step, ApplyStep::Push { .. }));
    lookups::Release {
        is_under_way: pushes || rollouts.iter().any(|rollout| rollout.spec.model.as_str() == model),
        versions: plans
            .into_iter()
            .flat_map(|(manifest, ..)| &manifest.versions)
            .map(|version| version.label.as_str())
            .collect(),
    }
}

/// In a dry run, warns as the node would if traffic is split between different embedding models. A version that is not
/// pushed yet is assumed to have the outputs of the last existing one, because versions that share traffic must match.
fn warn_of_embedding_mix(manifest: &ModelManifest, current: Option<&Model>, plan: &ApplyPlan) {
    let known = current.map_or(&[][..], |model| &model.versions);
    let version = |name: &String| {
        let existing =
            known.iter().find(|version| version.label == *name || version.ordinal.to_string() == *name);
        let planned = manifest.versions.iter().find(|version| version.label == *name);
        existing.cloned().or_else(|| {
            let sha256 = planned?.artifact.sha256.clone();
            let outputs = known.last()?.outputs.clone();
            Some(Version { label: name.clone(), sha256, outputs, ..Version::default() })
        })
    };
    for step in &plan.steps {
        let plan::ApplyStep::SetRoute(weights) = step else { continue };
        let split: Vec<Version> = weights
            .iter()
            .filter(|(_, share)| share.ppm() > 0)
            .filter_map(|(name, _)| version(name))
            .collect();
        if let Some(warning) = starling_api::embedding_mix::warning(&split) {
            output::note(&format!("warning: route of {}: {warning}", manifest.name));
        }
    }
}

/// Refuses manifests that declare the same document twice with different content.
fn require_no_conflicting_documents(declared: &[Document]) -> Result<(), CliError> {
    let mut known = HashMap::new();
    for document in declared {
        if known.insert(&document.key, &document.text).is_some_and(|text| *text != document.text) {
            return Err(CliError::Local(format!("{} is declared twice, in two ways", document.key)));
        }
    }
    Ok(())
}

/// Converts a planning error. A route that a rollout controls gives the same exit code as the node's own refusal would.
fn refused(error: PlanError) -> CliError {
    match error {
        PlanError::RouteOwned { .. } => CliError::from(tonic::Status::failed_precondition(error.to_string())),
        _ => CliError::Local(error.to_string()),
    }
}

/// Returns `None` if the cluster does not have the model.
pub(crate) async fn current_model(
    client: &mut starling_proto::admin::admin_client::AdminClient<starling_api::client::connection::Channel>,
    name: &str,
) -> Result<Option<Model>, CliError> {
    let request = ListRequest { model: name.to_owned(), ..Default::default() };
    match client.list_models(request).await {
        Ok(answer) => Ok(answer.into_inner().models.into_iter().find(|model| model.name == name)),
        Err(status) if status.code() == tonic::Code::NotFound => Ok(None),
        Err(status) => Err(status.into()),
    }
}
