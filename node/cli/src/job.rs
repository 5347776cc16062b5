//! `starling job`: starts, cancels and resumes runs of jobs, and waits for them.

use std::time::Duration;

use clap::Subcommand;
use starling_api::client::connection::new_request_id;
use starling_api::job_runs::RunView;
use starling_control::jobs::run::RunStage;
use starling_proto::admin::steer_job_request::Action;
use starling_proto::admin::{GetResourceRequest, SteerJobRequest};

use super::describe::job::summary;
use super::resource::resources;
use super::{CliError, output};

const LOOK_EVERY: Duration = Duration::from_secs(1);

#[derive(Debug, Subcommand)]
pub enum JobCommand {
    /// Start a run of a job now
    #[command(after_help = "Example: starling job run nightly-churn --wait")]
    Run {
        /// Name of the job
        name: String,
        /// Show the progress until the run finishes
        #[arg(long)]
        wait: bool,
    },
    /// Cancel the current run. Its partial output is not published
    Cancel {
        /// Name of the job
        name: String,
    },
    /// Continue the last run from where it failed or was cancelled, without scoring finished parts again
    Resume {
        /// Name of the job
        name: String,
        /// Show the progress until the run finishes
        #[arg(long)]
        wait: bool,
    },
}

pub async fn run(server: &str, command: JobCommand) -> Result<(), CliError> {
    let (name, action, wait, done) = match command {
        JobCommand::Run { name, wait } => (name, Action::Run, wait, "starts"),
        JobCommand::Cancel { name } => (name, Action::Cancel, false, "is cancelled"),
        JobCommand::Resume { name, wait } => (name, Action::Resume, wait, "goes on"),
    };
    let run = steer(server, &name, action).await?;
    if wait {
        return follow(server, &name, &run).await;
    }
    output::print_done(&format!("job {name}: run {run} {done}; `starling describe job {name}` shows it"))
}

/// Returns the id of the run.
pub async fn steer(server: &str, name: &str, action: Action) -> Result<String, CliError> {
    let request =
        SteerJobRequest { name: name.to_owned(), action: action.into(), request_id: new_request_id() };
    Ok(resources(server).await?.steer_job(request).await?.into_inner().run)
}

/// Shows the progress of a run until it is over, then its result.
pub async fn follow(server: &str, name: &str, id: &str) -> Result<(), CliError> {
    let bar = indicatif::ProgressBar::new_spinner();
    bar.enable_steady_tick(Duration::from_millis(200));
    let request = GetResourceRequest { kind: "Job".to_owned(), name: name.to_owned(), stale: false };
    let (mut client, mut said) = (resources(server).await?, String::new());
    let ended = loop {
        let job = match client.get_resource(request.clone()).await {
            Ok(job) => job.into_inner(),
            // The node may be stopping, or there may be a new leader. The run continues.
            Err(status) if status.code() == tonic::Code::Unavailable => {
                bar.set_message(format!("{}; trying again", status.message()));
                tokio::time::sleep(LOOK_EVERY).await;
                continue;
            }
            Err(status) => return Err(status.into()),
        };
        let runs = RunView::all(&job);
        let Some(seen) = runs.into_iter().find(|seen| seen.id == id) else {
            return Err(CliError::No(format!(
                "run {id} of job {name} is forgotten; later runs took its place"
            )));
        };
        if seen.run.state.is_over() {
            break seen;
        }
        let status: serde_json::Value = serde_json::from_str(&job.status).unwrap_or_default();
        let reason = status["reason"].as_str().unwrap_or_default();
        // The reason is shown only while the job waits. After a run, it says how the run ended.
        if status["state"] == "waiting" && !reason.is_empty() && reason != said {
            bar.suspend(|| output::remark(&format!("job {name} waits: {reason}")));
            said = reason.to_owned();
        }
        bar.set_message(summary(&seen, jiff::Timestamp::now()));
        tokio::time::sleep(LOOK_EVERY).await;
    };
    bar.finish_and_clear();
    let said = summary(&ended, jiff::Timestamp::now());
    match ended.run.state {
        RunStage::Done => output::print_done(&format!("job {name}: {said}")),
        _ => Err(CliError::No(format!("job {name}: {said}"))),
    }
}
