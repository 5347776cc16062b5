//! `starling release`: pushes a model with the settings of the live version, and rolls it out. It stores nothing
//! of its own, so running it again finds the same version and rollout in the cluster, and continues from there.
//!
//! The candidate is the model to release. A version's `standing` says how it lost its traffic, such as by a rollback.

mod candidate;
mod lost_steps;
mod plan;

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use starling_api::client::connection::{admin, new_request_id, rollouts};
use starling_api::rollout_text::{candidate_of, outcome_name};
use starling_api::rollout_wire::is_plan_of;
use starling_api::standing;
use starling_api::version_settings::VersionSpec;
use starling_domain::models::TrafficLoss;
use starling_proto::admin::{
    DryRunRolloutRequest, ListRolloutsRequest, Model, Rollout, RolloutEnding, RolloutSpec,
    StartRolloutRequest, Version,
};
use starling_rollouts::release::{ReleaseState, ReleaseStep, next_step, rollout_name};
use tonic::{Code, Status};

use self::candidate::Candidate;
use self::plan::ReleasePlan;
use super::rollout;
use crate::commands::models::notes::PushNotes;
use crate::commands::models::{apply, model};
use crate::commands::operations::cluster::feature_level;
use crate::interruption::unless_interrupted;
use crate::output::ProgressFormat;
use crate::packing::push_from;
use crate::wait_ready::wait_until_ready;
use crate::{CliError, duration, monitor, output};

/// Placeholder for the label that the cluster will choose.
const NEW_LABEL: &str = "new";
/// A release starts over if another run has taken its label or changed the live version.
const TRIES_MAX: usize = 3;

#[derive(Debug, Args)]
#[command(after_help = "\
The new version gets the settings, options and example rows of the live version,
unless flags replace them or the new file contradicts them. Categories must be
given again. Without a template it gets 10% and 50% of the traffic
for two minutes each, then all of it, and is rolled back if over 2% of its
requests fail. The first version of a model gets all traffic at once.
Running the command again continues the same release. A model that equals the
live one changes nothing. With --wait, the exit codes are those of
`starling rollout status --wait`.
Examples:
  starling release churn churn.joblib --wait
  starling release churn mlflow:churn@champion --template careful --wait")]
pub struct ReleaseArgs {
    /// Name of the model. It is created if it does not exist
    model: String,
    /// The model file or folder, or a source such as mlflow:MODEL@ALIAS, hf:OWNER/NAME or s3://…. Several models run
    /// in this order, as a pipeline
    #[arg(required = true)]
    source: Vec<PathBuf>,
    /// The steps and gates: the name of a Template in the cluster, or a .yaml file with one
    #[arg(long, value_name = "NAME")]
    template: Option<String>,
    /// Wait until the rollout has finished, or is held or paused
    #[arg(long)]
    wait: bool,
    /// How long to wait for the rollout
    #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = duration::millis)]
    timeout: u64,
    /// How long to wait for the version to become ready
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = duration::wait)]
    load_timeout: Duration,
    /// Print the plan, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Release the model although it was rolled back, or a user has taken its traffic away
    #[arg(long)]
    again: bool,
    /// Name of the new version [default: as for `model push`]
    #[arg(long)]
    label: Option<String>,
    /// Inputs that the new version requires and the live one does not, such as tenure,plan
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    new_inputs: Vec<String>,
    /// Inherit nothing from the live version
    #[arg(long)]
    default_settings: bool,
    /// Allow a Python model from Hugging Face or a web server to run its code on the nodes
    #[arg(long)]
    trust_code: bool,
    /// Compile a Python model on this machine, as `starling model compile` does, and push the compiled file. That needs no
    /// right to push code
    #[arg(long)]
    compile: bool,
    /// Turn on the inference log, and store a summary of this table, such as the training data, as the version's drift
    /// reference
    #[arg(long, value_name = "TABLE")]
    monitor: Option<String>,
    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    output: ProgressFormat,
    #[command(flatten)]
    version: VersionSpec,
}

impl ReleaseArgs {
    fn notes(&self) -> Result<PushNotes, CliError> {
        PushNotes::new(&self.version, &self.source, Path::new(""))
    }
}

/// The model and its rollouts, as the cluster has them.
#[derive(Default)]
struct ClusterModelState {
    model: Model,
    rollouts: Vec<Rollout>,
}

impl ClusterModelState {
    async fn fetch(server: &str, name: &str) -> Result<Self, CliError> {
        let Some(model) = apply::current_model(&mut admin(server).await?, name).await? else {
            return Ok(Self::default());
        };
        let request = ListRolloutsRequest { model: name.to_owned(), stale: false };
        Ok(Self {
            model,
            rollouts: rollouts(server).await?.list_rollouts(request).await?.into_inner().rollouts,
        })
    }

    fn under_way(&self) -> Option<&Rollout> {
        self.rollouts.iter().find(|rollout| rollout.ending() == RolloutEnding::None)
    }

    /// The version that has all traffic, or had it before the rollout that is under way.
    fn live(&self) -> Result<Option<&Version>, CliError> {
        let weights = self.model.route.as_ref().map_or(&[][..], |route| &route.weights);
        let label = match (self.under_way().and_then(|rollout| rollout.spec.as_ref()), weights) {
            (Some(spec), _) => &spec.from,
            (None, []) => return Ok(None),
            (None, [only]) => &only.version,
            (None, _) => {
                let name = &self.model.name;
                let split = crate::commands::models::get::weights(weights);
                let reason = format!(
                    "the traffic of {name} is split ({split}); give one version all of it first, with `starling route set`"
                );
                return Err(Status::failed_precondition(reason).into());
            }
        };
        Ok(self.model.versions.iter().find(|version| version.label == *label))
    }

    /// The versions with the candidate's model and settings, the newest first.
    fn identical_versions<'a>(&'a self, candidate: &'a Candidate) -> impl Iterator<Item = &'a Version> {
        self.model
            .versions
            .iter()
            .rev()
            .filter(|version| candidate.is_same_as(version) && version.phase != "failed")
    }

    /// The version that an earlier run has pushed.
    fn pushed<'a>(&'a self, candidate: &'a Candidate, label: Option<&str>) -> Option<&'a Version> {
        self.identical_versions(candidate).find(|version| label.is_none_or(|label| label == version.label))
    }

    /// Returns the reason why the candidate needs `--again`, if it was rolled back before. After a rollback by a gate
    /// (an automatic check), the same model may be released with other settings. After one by a user, it may not.
    fn refusal(&self, candidate: &Candidate) -> Option<String> {
        let rolled_back_by_user =
            self.model.versions.iter().rev().filter(|it| candidate.inspected.taken_back.contains(&it.label));
        self.identical_versions(candidate).chain(rolled_back_by_user).find_map(|version| {
            // If `objection` names a rolled-back version with the same file, that version's history counts.
            let version =
                self.model.versions.iter().find(|it| it.label == version.objection).unwrap_or(version);
            let model = &self.model.name;
            let label = &version.label;
            let last = self
                .last_rollout_of(label)
                .filter(|last| rollout::outcome(last).is_err() && last.ending() != RolloutEnding::None);
            if version.standing == standing::loss_name(TrafficLoss::Replaced) {
                return None;
            }
            let how = match last {
                Some(last) => {
                    format!("its rollout {} was {}: {}", last.name, outcome_name(last.ending()), last.why)
                }
                None if version.standing.is_empty() => return None,
                None => format!("it was {}", version.standing),
            };
            Some(format!("this model is {model} {label}, and {how}; --again releases it again"))
        })
    }

    /// Finds the newest rollout of any version that equals the candidate, and returns it with that version's label.
    fn last_release_of(&self, candidate: &Candidate) -> Option<(String, &Rollout)> {
        self.identical_versions(candidate)
            .filter_map(|version| Some((version.label.clone(), self.last_rollout_of(&version.label)?)))
            .max_by_key(|(_, rollout)| rollout.started_at_index)
    }

    fn last_rollout_of(&self, label: &str) -> Option<&Rollout> {
        let version_rollouts = self
            .rollouts
            .iter()
            .filter(|rollout| rollout.spec.as_ref().and_then(candidate_of) == Some(label));
        version_rollouts.max_by_key(|rollout| rollout.started_at_index)
    }
}

pub async fn run(server: &str, args: ReleaseArgs) -> Result<(), CliError> {
    // An interruption drops the future, which deletes the fetched files.
    let interruption_note =
        "a rollout that has started continues; run the command again to continue the release";
    args.output.begin();
    unless_interrupted(interruption_note, async {
        let notes = args.notes()?;
        monitor::check(server, &args.model, args.monitor.as_deref()).await?;
        let mut started = Box::pin(begin(server, &args)).await;
        for _ in 1..TRIES_MAX {
            let Err(CliError::Refused(status)) = &started else { break };
            let is_generated_label_taken = status.code() == Code::AlreadyExists && args.label.is_none();
            if status.code() != Code::Aborted && !is_generated_label_taken {
                break;
            }
            started = Box::pin(begin(server, &args)).await;
        }
        let Started { label, rollout } = started?;
        if let Some(label) = &label {
            notes.report_if_ignored(&mut admin(server).await?, &args.model, label).await?;
        }
        match &rollout {
            Some(name) if args.wait => rollout::follow(server, name.clone(), args.timeout).await?,
            Some(name) => output::print_done(&format!("`starling rollout watch {name}` shows the rollout"))?,
            None => {}
        }
        model::print_result(server, args.output, &args.model, label.as_deref(), rollout.as_deref()).await
    })
    .await
}

/// The version and rollout that a release resulted in. A dry run has neither.
#[derive(Default)]
struct Started {
    label: Option<String>,
    /// The rollout to follow, if there is one.
    rollout: Option<String>,
}

/// Applies `--monitor` to the version, and returns the result of the release. The drift reference is renewed even
/// if the model is unchanged.
async fn apply_monitor(
    server: &str,
    args: &ReleaseArgs,
    label: &str,
    rollout: Option<String>,
) -> Result<Started, CliError> {
    if args.dry_run {
        return Ok(Started::default());
    }
    monitor::begin(server, &args.model, label, args.monitor.as_deref()).await?;
    Ok(Started { label: Some(label.to_owned()), rollout })
}

/// Makes one attempt at the release. Pushes the candidate and starts its rollout, unless an earlier run has done
/// so.
async fn begin(server: &str, args: &ReleaseArgs) -> Result<Started, CliError> {
    let model = &args.model;
    let template = plan::template(server, args.template.as_deref()).await?;
    let before = ClusterModelState::fetch(server, model).await?;
    let candidate = Box::pin(Candidate::new(server, args, before.live()?)).await?;

    // Another run may have pushed the model meanwhile.
    let cluster = ClusterModelState::fetch(server, model).await?;
    let live = cluster.live()?;
    if live.map(|live| live.ordinal) != before.live()?.map(|live| live.ordinal) {
        return Err(Status::aborted(format!(
            "the live version of {model} has changed meanwhile; run the command again"
        ))
        .into());
    }
    let Some(live) = live else {
        return release_first(server, args, &cluster, &candidate).await;
    };

    // An earlier run may have released the same candidate. `last` is its rollout.
    let (label, last) = cluster.last_release_of(&candidate).unzip();
    let label = label.unwrap_or_else(|| NEW_LABEL.to_owned());
    let new_inputs = plan::new_inputs(server, args, &live.label).await?;
    let level = feature_level(server).await?;
    let plan_for = |to: &str| ReleasePlan::new(&template, model, &new_inputs, &live.label, to, level);

    // A plan cannot lead from the live version to itself, so the placeholder is used then.
    let plan = plan_for(if label == live.label { NEW_LABEL } else { &label })?;
    let refusal = cluster.refusal(&candidate);
    let situation = ReleaseState {
        has_own_rollout: last.is_some_and(|last| {
            last.ending() == RolloutEnding::None || !args.again && has_completed(last, &plan)
        }),
        is_live: candidate.is_same_as(live),
        was_refused: refusal.is_some(),
        again: args.again,
        blocking_rollout: cluster.under_way().map(|other| other.name.as_str()),
    };

    match next_step(situation) {
        ReleaseStep::Follow => {
            let name = last.map(|last| last.name.clone()).unwrap_or_default();
            output::print_done(&format!("{model} {label} has the rollout {name} already"))?;
            apply_monitor(server, args, &label, Some(name)).await
        }
        ReleaseStep::Nothing => {
            let other = cluster.under_way().map(|other| format!("; rollout {} continues", other.name)).unwrap_or_default();
            output::print_done(&format!("{model} {} is this model already, so nothing changes{other}", live.label))?;
            apply_monitor(server, args, &live.label, None).await
        }
        ReleaseStep::Refuse => Err(CliError::WentBack(refusal.unwrap_or_default())),
        ReleaseStep::WaitFor(other) => Err(Status::failed_precondition(format!(
            "rollout {other} of {model} has to end first; `starling rollout status {other} --wait` waits for it, and `starling rollout abort {other}` ends it"
        ))
        .into()),
        ReleaseStep::Start => {
            let occupies_label = |it: &&Version| Some(&it.label) == args.label.as_ref() && it.phase != "failed" && !candidate.is_same_as(it);
            if let Some(Version { label, .. }) = cluster.model.versions.iter().find(occupies_label) {
                return Err(Status::already_exists(format!("{model} {label} is another model or has other settings; choose another --label")).into());
            }

            let mut lines = plan.lines();
            lines.extend(plan.note.map(str::to_owned));
            lines.extend(rollout::label_advice(server, &plan.to_wire()).await?);
            lines.extend((!candidate.inherited.is_empty()).then(|| format!("from {}: {}", live.label, candidate.inherited.join(", "))));
            lines.extend(unloaded_line(&cluster, &candidate, &live.label));
            output::print_done(&lines.join("\n"))?;

            let label = label_for(args, &cluster, &candidate);
            let printed_warnings = check(server, &rollout_name(model, &label), &plan_for(&label)?, &candidate).await?;

            if args.dry_run {
                return Ok(Started::default());
            }

            let label = push(server, args, &cluster, &candidate).await?;
            let started = apply_monitor(server, args, &label, None).await?;
            monitor::warn_of_lost_reference(server, model, &live.label, &label).await?;
            let name = start(server, rollout_name(model, &label), &plan_for(&label)?, &printed_warnings).await?;
            Ok(Started { rollout: Some(name), ..started })
        }
    }
}

/// A completed shadow rollout does not make its version live, so it must be recognized or it would run again.
fn has_completed(rollout: &Rollout, plan: &ReleasePlan) -> bool {
    let is_planned = |spec: &RolloutSpec| is_plan_of(plan.to_wire(), spec);
    rollout.ending() == RolloutEnding::Completed && rollout.spec.as_ref().is_some_and(is_planned)
}

async fn release_first(
    server: &str,
    args: &ReleaseArgs,
    cluster: &ClusterModelState,
    candidate: &Candidate,
) -> Result<Started, CliError> {
    let model = &args.model;
    output::print_done(&format!(
        "{model} has no live version, so {} gets all traffic at once",
        candidate.copy
    ))?;
    if args.dry_run {
        return Ok(Started::default());
    }
    let label = push(server, args, cluster, candidate).await?;
    match ClusterModelState::fetch(server, model).await?.live()? {
        Some(live) if live.label != label && !candidate.is_same_as(live) => Err(Status::failed_precondition(format!(
            "{model} {} has gone live first, so {label} has no traffic; run the command again to roll it out",
            live.label
        ))
        .into()),
        _ => apply_monitor(server, args, &label, None).await,
    }
}

/// Chooses the candidate's label. Concurrent runs choose the same one, so the second push changes nothing.
fn label_for(args: &ReleaseArgs, cluster: &ClusterModelState, candidate: &Candidate) -> String {
    let Candidate { artifact, settings, copy, inspected, .. } = candidate;
    let source_label =
        |source| push_from::label_for(&cluster.model.versions, source, &artifact.sha256, settings);
    let pushed = cluster.pushed(candidate, args.label.as_deref()).map(|version| version.label.clone());
    let label = pushed.or_else(|| args.label.clone()).or_else(|| copy.source.as_ref().map(source_label));
    label.unwrap_or_else(|| inspected.next_label.clone())
}

/// Returns the label of the version once it is ready.
async fn push(
    server: &str,
    args: &ReleaseArgs,
    cluster: &ClusterModelState,
    candidate: &Candidate,
) -> Result<String, CliError> {
    let mut client = admin(server).await?;
    let Candidate { artifact, settings, copy, .. } = candidate;
    let mut label = label_for(args, cluster, candidate);
    if cluster.pushed(candidate, args.label.as_deref()).is_none() {
        let notes = args.notes()?.with_fetched(&copy.path);
        let uploaded = model::upload(&mut client, &args.model, &label, *settings, artifact, &notes).await;
        label = uploaded.map_err(|error| copy.name_source(error))?.label;
    }
    model::print_ready(&wait_until_ready(&mut client, &args.model, &label, args.load_timeout).await?)?;
    Ok(label)
}

/// Returns a line about the older versions that will be unloaded once the candidate is promoted.
fn unloaded_line(cluster: &ClusterModelState, candidate: &Candidate, live: &str) -> Option<String> {
    let versions = cluster
        .model
        .versions
        .iter()
        .filter(|it| !it.standing.is_empty() && !it.loaded_on.is_empty() && !candidate.is_same_as(it));
    let labels = Vec::from_iter(versions.map(|version| version.label.as_str()));
    (!labels.is_empty()).then(|| {
        format!(
            "after the promotion: {live} stays loaded for a rollback, and {} only on request",
            labels.join(", ")
        )
    })
}

/// Runs the rollout's start checks on the node, before anything is pushed. Returns the warnings that it has
/// printed.
async fn check(
    server: &str,
    name: &str,
    plan: &ReleasePlan,
    candidate: &Candidate,
) -> Result<String, CliError> {
    let signature = candidate.inspected.signature.clone();
    let request = DryRunRolloutRequest {
        name: name.to_owned(),
        spec: Some(plan.to_wire()),
        again: true,
        signature,
        classes: candidate.inspected.classes.clone(),
        json_outputs: candidate.inspected.json_outputs.clone(),
        column_order: candidate.inspected.column_order.clone(),
        sha256: candidate.artifact.sha256.clone(),
    };
    let checked = rollouts(server).await?.dry_run_rollout(request).await.map_err(|status| {
        if !candidate.is_sample_dropped || status.code() != Code::InvalidArgument {
            return status;
        }
        let advice =
            "the example rows of the live version do not fit the model, so give it its own with --sample";
        Status::invalid_argument(format!("{}. Also, {advice}", status.message()))
    });
    let notice = checked?.into_inner().notice;
    if !notice.is_empty() {
        output::note(&format!("warning: rollout {name}: {notice}"));
    }
    Ok(notice)
}

async fn start(
    server: &str,
    name: String,
    plan: &ReleasePlan,
    printed_warnings: &str,
) -> Result<String, CliError> {
    let spec = Some(plan.to_wire());
    // Without `again`, a rollout of this name that has ended would make the start do nothing.
    let request = StartRolloutRequest { name: name.clone(), spec, again: true, request_id: new_request_id() };
    let started = rollouts(server).await?.start_rollout(request).await?.into_inner();
    if !printed_warnings.contains(&started.notice) {
        rollout::warn_of(&name, &started);
    }
    output::print_done(&format!("rollout {name} has started"))?;
    Ok(name)
}
