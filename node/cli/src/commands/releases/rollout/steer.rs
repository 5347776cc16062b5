//! Commands that control an existing rollout, such as pause, promote and abort.

use clap::{Args, Subcommand};
use starling_api::client::connection::{admin, new_request_id, rollouts};
use starling_proto::admin::{
    AbortRolloutRequest, GetRolloutRequest, PromoteRolloutRequest, Rollout, RolloutArm, RolloutEnding,
    RolloutRequest, SetRolloutArmsRequest, WriteResponse,
};
use starling_resources::percent::Percent;

use super::super::route::parse_weight;
use crate::{CliError, fenced_write, output};

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  starling rollout promote digits-v2              # go to the next stage
  starling rollout promote digits-v2 --full       # skip to the last stage
  starling rollout promote digits-ab --winner v2  # end an A/B test or bandit")]
pub struct PromoteArgs {
    /// Name of the rollout
    name: String,
    /// Skip to the last stage
    #[arg(long)]
    full: bool,
    /// For an A/B test or a bandit: the version that gets all traffic, by label or number
    #[arg(long, value_name = "VERSION", default_value = "", hide_default_value = true)]
    winner: String,
    /// Move the traffic at once, even if no node can load the version that gets it
    #[arg(long)]
    allow_unavailable: bool,
}

#[derive(Debug, Args)]
#[command(after_help = "Example: starling rollout abort digits-v2 --why 'wrong labels'")]
pub struct AbortArgs {
    /// Name of the rollout
    name: String,
    /// A reason, which is saved in the rollout's history
    #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true)]
    why: String,
    /// Move the traffic at once, even if no node can load the version that gets it
    #[arg(long)]
    allow_unavailable: bool,
}

#[derive(Debug, Args)]
#[command(after_help = "Example: starling rollout undo digits-v2")]
pub struct UndoArgs {
    /// Name of the rollout
    name: String,
    /// Move the traffic at once, even if no node can load the version that gets it
    #[arg(long)]
    allow_unavailable: bool,
}

#[derive(Debug, Subcommand)]
pub enum ArmsCommand {
    /// Set the arms and their traffic split. Arms that are not listed are removed
    Set(ArmsArgs),
}

/// The new arms.
#[derive(Debug, Args)]
#[command(after_help = "Example: starling rollout arms set digits-bandit v1=50% v2=30% v3=20%")]
pub struct ArmsArgs {
    /// Name of the rollout
    name: String,
    /// The share of each version, by label or number. The shares must sum to 100
    #[arg(required = true, value_name = "VERSION=PERCENT", value_parser = parse_weight)]
    arms: Vec<(String, Percent)>,
}

fn request_for(name: &str) -> RolloutRequest {
    RolloutRequest { name: name.to_owned(), request_id: new_request_id(), ..RolloutRequest::default() }
}

/// Awaits a call that moves traffic. If it takes a while, prints which versions it is waiting for.
async fn await_with_progress<T>(server: &str, name: &str, call: impl Future<Output = T>) -> T {
    let model = async {
        let request = GetRolloutRequest { name: name.to_owned(), stale: true };
        let rollout = rollouts(server).await.ok()?.get_rollout(request).await.ok()?.into_inner();
        Some((admin(server).await.ok()?, rollout.spec?.model))
    };
    fenced_write::with_progress(model, call).await
}

pub(super) async fn pause(server: &str, name: String) -> Result<(), CliError> {
    let request = request_for(&name);
    let answer = rollouts(server).await?.pause_rollout(request).await?;
    print_result(
        &name,
        answer.into_inner(),
        "is paused; its gates are still checked",
        "was already paused or held",
    )
}

pub(super) async fn resume(server: &str, name: String) -> Result<(), CliError> {
    let request = request_for(&name);
    let answer = rollouts(server).await?.resume_rollout(request).await?;
    print_result(&name, answer.into_inner(), "is resumed", "was already running")
}

pub(super) async fn promote(server: &str, args: PromoteArgs) -> Result<(), CliError> {
    let PromoteArgs { name, full, winner, allow_unavailable } = args;
    let mut client = rollouts(server).await?;
    let request = PromoteRolloutRequest {
        name: name.clone(),
        full,
        winner: winner.clone(),
        request_id: new_request_id(),
        expected_revision: 0,
        allow_unavailable,
    };
    let answer = await_with_progress(server, &name, client.promote_rollout(request)).await?.into_inner();
    let request = GetRolloutRequest { name: name.clone(), stale: false };
    let rollout = client.get_rollout(request).await?.into_inner();
    let unchanged_text = "was already approved; `starling rollout status` shows what it waits for";
    print_result(&name, answer, &promotion_text(&rollout, &winner), unchanged_text)
}

/// Describes the result of a promotion: the end of the rollout, its next stage, or only approval of this
/// stage.
fn promotion_text(rollout: &Rollout, winner: &str) -> String {
    match (rollout.ending(), winner) {
        (RolloutEnding::None, _) if rollout.approved => {
            format!("is approved: stage {} ends once its gates pass", rollout.stage + 1)
        }
        (RolloutEnding::None, _) => format!("went on to stage {}", rollout.stage + 1),
        (_, "") => "has finished: the candidate gets all traffic".to_owned(),
        (_, winner) => format!("has finished: {winner} gets all traffic"),
    }
}

pub(super) async fn abort(server: &str, args: AbortArgs) -> Result<(), CliError> {
    let AbortArgs { name, why: reason, allow_unavailable } = args;
    let request = AbortRolloutRequest {
        name: name.clone(),
        why: reason,
        request_id: new_request_id(),
        expected_revision: 0,
        allow_unavailable,
    };
    let answer = await_with_progress(server, &name, rollouts(server).await?.abort_rollout(request)).await?;
    print_result(&name, answer.into_inner(), "aborted: the stable version gets all traffic", "did not change")
}

pub(super) async fn undo(
    server: &str,
    UndoArgs { name, allow_unavailable }: UndoArgs,
) -> Result<(), CliError> {
    let request = RolloutRequest { allow_unavailable, ..request_for(&name) };
    let answer = await_with_progress(server, &name, rollouts(server).await?.undo_rollout(request)).await?;
    print_result(
        &name,
        answer.into_inner(),
        "undone: the previous traffic split is restored",
        "had changed nothing that is left to undo",
    )
}

pub(super) async fn arms(server: &str, command: ArmsCommand) -> Result<(), CliError> {
    let ArmsCommand::Set(ArmsArgs { name, arms }) = command;
    let arm = |(version, weight): &(String, Percent)| RolloutArm {
        name: String::new(),
        version: version.clone(),
        weight_ppm: weight.ppm(),
    };
    let request = SetRolloutArmsRequest {
        name: name.clone(),
        arms: arms.iter().map(arm).collect(),
        request_id: new_request_id(),
    };
    let split: Vec<String> = arms.iter().map(|(version, weight)| format!("{version}={weight}")).collect();
    let answer = rollouts(server).await?.set_rollout_arms(request).await?;
    let split = split.join(" ");
    print_result(
        &name,
        answer.into_inner(),
        &format!("has the arms {split}"),
        &format!("already had the arms {split}"),
    )
}

fn print_result(
    name: &str,
    answer: WriteResponse,
    changed_text: &str,
    unchanged_text: &str,
) -> Result<(), CliError> {
    super::warn_of(name, &answer);
    let what = if answer.changed { changed_text } else { unchanged_text };
    output::print_done(&format!("rollout {name} {what} (log index {})", answer.log_index))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_promotion_says_whether_the_stage_still_waits_for_its_gates() {
        let approved = Rollout { approved: true, ..Rollout::default() };
        assert_eq!(promotion_text(&approved, ""), "is approved: stage 1 ends once its gates pass");
        assert_eq!(promotion_text(&Rollout { stage: 1, ..Rollout::default() }, ""), "went on to stage 2");
    }
}
