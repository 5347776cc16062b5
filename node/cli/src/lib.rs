//! Defines the command line, and calls the function for each command.

// `println!` and `eprintln!` panic on a closed pipe. Use the `output` module, which does not.
#![deny(clippy::print_stdout, clippy::print_stderr)]

mod arguments;
mod commands;
mod failure;
mod fenced_write;
mod help;
mod interruption;
mod monitor;
mod output;
pub mod packing;
mod resource;
mod wait_ready;
#[cfg(not(feature = "tables"))]
mod without_tables;

use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use starling_api::process::exit;
use starling_resources::duration;
use starling_server::config::ServeArgs;
#[cfg(feature = "tables")]
use starling_worker::scoring::table_request;

use self::arguments::listing;
use self::commands::analysis::{explain, factors, feedback, quality, query};
use self::commands::models::{apply, describe, get, model};
use self::commands::monitoring::{alert, contact, events, logs, status, ui};
use self::commands::operations::{cluster, login, node, secret, token};
use self::commands::predictions::{bench, job, lookup, predict};
use self::commands::releases::{automation, release, rollout, route};
use self::commands::setup::{completions, connection, schema};
#[cfg(feature = "tables")]
use self::commands::{
    analysis::drift::{self, DriftArgs},
    models::compile::CompileArgs,
    predictions::run::{self, RunArgs},
    releases::ci::{self, CiArgs},
    releases::compare::{self, CompareArgs},
};
pub use self::failure::CliError;
use self::help::{help_groups, other_tools, short_help};
#[cfg(not(feature = "tables"))]
use self::without_tables::{
    self as table_request, AnyArgs as RunArgs, AnyArgs as CiArgs, AnyArgs as CompareArgs,
    AnyArgs as CompileArgs, AnyArgs as DriftArgs,
};

/// The whole command line.
#[derive(Debug, Parser)]
#[command(
    name = "starling",
    version,
    about = "Starling serves, releases and monitors machine-learning models, in one binary",
    after_help = EXIT_CODES
)]
pub struct Cli {
    /// Any node of the cluster, as HOST, HOST:GRPC_PORT or https://HOST:GRPC_PORT. With a comma-separated
    /// list, the first node that responds is used [default: the nodes saved by `starling login`, else
    /// localhost:8001]
    #[arg(long, global = true, env = "STARLING_SERVER")]
    server: Option<String>,

    #[command(subcommand)]
    command: CliCommand,
}

const EXIT_CODES: &str = "\
Exit codes:
  0    success
  1    a check, a verification or a prediction failed
  2    invalid usage, configuration or local file
  3    the node or a quorum is unreachable; a retry may help
  4    no such model, version, node or rollout
  5    rejected by the cluster
  6    timed out
  7    a rollout was rolled back, aborted or undone
  8    a rollout is held or paused, and needs a user's decision
  130  interrupted
  141  the output was closed early, as by `| head`";

#[derive(Debug, Subcommand)]
enum CliCommand {
    /// Start a node
    #[command(after_help = "Examples:
  starling serve
  starling serve --config starling.toml
  starling serve --host 10.0.0.2 --secret-file secret --join 10.0.0.1:8003")]
    Serve(Box<ServeArgs>),
    /// Push, pull, import and delete model versions
    #[command(subcommand)]
    Model(model::ModelSubcommand),
    /// Send one inference request to a model
    Predict(predict::PredictArgs),
    /// Run batch inference on files, databases or Kafka topics
    Run(Box<RunArgs>),
    /// Worker process for a job
    #[command(hide = true)]
    Work,
    /// Worker process for the inference log
    #[command(hide = true)]
    RecordWork,
    /// Worker process that explains logged predictions
    #[command(hide = true)]
    ExplainWork,
    /// Worker process that checks the output schemas of a stream
    #[command(hide = true)]
    SchemaCheckWork,
    /// Checks the files that the Python client is about to push
    #[command(hide = true)]
    CheckFiles(packing::check_files::CheckFilesArgs),
    /// Query the inference log with SQL
    Query(query::QueryArgs),
    /// Replay logged requests on two versions and compare them
    Compare(CompareArgs),
    /// Test a model in CI before you push it
    Ci(Box<CiArgs>),
    /// Measure how well a model predicts, from its labels
    Quality(quality::QualityArgs),
    /// Detect drift in the inputs and outputs of a model
    Drift(DriftArgs),
    /// Erase rows from the inference log, as for a GDPR request
    Forget(query::ForgetArgs),
    /// Load-test any Open Inference Protocol server
    Bench(Box<bench::BenchArgs>),
    /// List models, versions, nodes, rollouts and other resources
    Get(get::GetArgs),
    /// Show the details of a model or another resource
    Describe(describe::DescribeArgs),
    /// Delete a model, or a resource such as an alert or a job
    Delete(resource::DeleteArgs),
    /// Test or silence an alert, or show its history
    #[command(subcommand)]
    Alert(alert::AlertCommand),
    /// Start, cancel or resume a batch inference job
    #[command(subcommand)]
    Job(job::JobCommand),
    /// Run, pause or inspect automatic releases from a registry
    #[command(subcommand)]
    Automation(automation::AutomationCommand),
    /// Test a notification channel
    #[command(subcommand)]
    Contact(contact::ContactCommand),
    /// Send ground truth or a reward for a prediction
    Feedback(feedback::FeedbackArgs),
    /// Push a retrained model and roll it out
    Release(Box<release::ReleaseArgs>),
    /// Set or show the traffic split between a model's versions
    #[command(subcommand)]
    Route(route::RouteSubcommand),
    /// Manage canary, blue/green, shadow, A/B and bandit rollouts
    #[command(subcommand, after_help = rollout::EXAMPLES)]
    Rollout(Box<rollout::RolloutSubcommand>),
    /// Show the current problems of the cluster
    Status(status::StatusArgs),
    /// Open the web UI in a browser, signed in
    Ui(ui::UiArgs),
    /// Show the recent log lines of a node
    Logs(logs::LogsArgs),
    /// Drain, undrain or remove a node
    #[command(subcommand)]
    Node(node::NodeCommand),
    /// Show the Raft status, verify or back up the cluster
    #[command(subcommand)]
    Cluster(cluster::ClusterSubcommand),
    /// Show the audit log: who changed what, and when
    Events(events::EventsArgs),
    /// Explain a prediction: its routing, or its SHAP values
    Explain(Box<explain::ExplainArgs>),
    /// Show the feature importance of a model (mean SHAP values)
    Factors(factors::FactorsArgs),
    /// Show what a feature store has for an id
    Lookup(lookup::LookupArgs),
    /// Create or update resources from YAML manifests
    Apply(apply::ApplyArgs),
    /// Save a cluster's address, token and certificate
    Login(login::LoginArgs),
    /// Create access tokens with a role (RBAC)
    #[command(subcommand)]
    Token(token::TokenCommand),
    /// Create or print the cluster secret and certificate
    #[command(subcommand)]
    Secret(secret::SecretCommand),
    /// Print the JSON Schema of manifests, for editors
    Schema(schema::SchemaArgs),
    /// Print the REST addresses and credentials for a client
    Connection(connection::ConnectionArgs),
    /// Print a shell completion script
    Completions(completions::CompletionsArgs),
}

impl Cli {
    /// Parses the command line. Ends the process if it is invalid.
    pub fn parse_command_line() -> Self {
        let words = listing::split_kind_and_name(std::env::args_os().collect());
        let command = help_groups::with_groups(short_help::with_short_help(Self::command()));
        let matches = command.try_get_matches_from(words);
        matches.and_then(|matches| Self::from_arg_matches(&matches)).unwrap_or_else(|error| {
            let arguments = std::env::args_os().skip(1).map(|word| word.to_string_lossy().into_owned());
            let error = other_tools::with_suggestion(error, &Self::command(), arguments);
            let _ = error.print();
            // clap also returns `--help` and `--version` as errors, but prints them to stdout.
            exit::end(if error.use_stderr() { exit::CANNOT_START } else { exit::SUCCESS })
        })
    }

    /// Whether the process is a node or its query worker. Both have a memory limit, which also counts freed memory
    /// that the allocator has not returned to the system.
    pub fn has_memory_limit(&self) -> bool {
        match self.command {
            CliCommand::Serve(_) => true,
            #[cfg(feature = "tables")]
            CliCommand::RecordWork => true,
            _ => false,
        }
    }

    /// Runs the command. Errors go to stderr and determine the exit code, which is returned.
    pub fn run(self, serve: fn(ServeArgs) -> u8) -> u8 {
        #[cfg(feature = "tables")]
        starling_engine::set_sample_reader(starling_rows::sample::columns);
        let _ = starling_api::client::ON_WARNING.set(output::note);

        let server = self.server.unwrap_or_else(starling_api::client::credentials::default_server);
        let outcome = match self.command {
            CliCommand::Serve(args) => return serve(*args),
            CliCommand::Completions(args) => completions::run(&args),
            CliCommand::Model(command) => on_runtime(model::run(&server, command)),
            CliCommand::Predict(args) => on_runtime(predict::run(&server, args)),
            CliCommand::Query(args) => on_runtime(query::run(&server, args)),
            CliCommand::Quality(args) => on_runtime(quality::run(&server, args)),
            CliCommand::Forget(args) => on_runtime(query::forget(&server, args)),
            CliCommand::Bench(args) => on_runtime(bench::run(&server, *args)),
            CliCommand::Get(args) => on_runtime(get::run(&server, args)),
            CliCommand::Describe(args) => on_runtime(describe::run(&server, args)),
            CliCommand::Delete(args) => on_runtime(resource::delete(&server, args)),
            CliCommand::Alert(command) => on_runtime(alert::run(&server, command)),
            CliCommand::Job(command) => on_runtime(job::run(&server, command)),
            CliCommand::Automation(command) => on_runtime(automation::run(&server, command)),
            CliCommand::Contact(command) => on_runtime(contact::run(&server, command)),
            CliCommand::Login(args) => on_runtime(login::run(args)),
            CliCommand::Token(command) => on_runtime(token::run(&server, command)),
            CliCommand::Secret(command) => secret::run(command),
            CliCommand::Connection(args) => on_runtime(connection::run(&server, &args)),
            CliCommand::CheckFiles(args) => packing::check_files::run(&args),
            CliCommand::Schema(args) => schema::run(&args),
            CliCommand::Feedback(args) => on_runtime(feedback::run(&server, args)),
            CliCommand::Release(args) => on_runtime(release::run(&server, *args)),
            CliCommand::Route(command) => on_runtime(route::run(&server, command)),
            CliCommand::Rollout(command) => on_runtime(rollout::run(&server, *command)),
            CliCommand::Status(args) => on_runtime(status::run(&server, args)),
            CliCommand::Ui(args) => on_runtime(ui::run(&server, &args)),
            CliCommand::Logs(args) => on_runtime(logs::run(&server, args)),
            CliCommand::Node(command) => on_runtime(node::run(&server, command)),
            CliCommand::Cluster(command) => on_runtime(cluster::run(&server, command)),
            CliCommand::Events(args) => on_runtime(events::run(&server, args)),
            CliCommand::Explain(args) => on_runtime(explain::run(&server, *args)),
            CliCommand::Lookup(args) => on_runtime(lookup::run(&server, args)),
            CliCommand::Factors(args) => on_runtime(factors::run(&server, args)),
            CliCommand::Apply(args) => on_runtime(apply::run(&server, args)),
            #[cfg(feature = "tables")]
            CliCommand::Run(args) => run::run(&server, *args),
            #[cfg(feature = "tables")]
            CliCommand::Work => starling_worker::jobs::run().map_err(Into::into),
            #[cfg(feature = "tables")]
            CliCommand::RecordWork => starling_worker::inference_log::run().map_err(Into::into),
            #[cfg(feature = "tables")]
            CliCommand::ExplainWork => starling_worker::explain::run().map_err(Into::into),
            #[cfg(feature = "tables")]
            CliCommand::SchemaCheckWork => starling_worker::schema_check::run().map_err(Into::into),
            #[cfg(feature = "tables")]
            CliCommand::Compare(args) => compare::run(&server, args),
            #[cfg(feature = "tables")]
            CliCommand::Ci(args) => ci::run(&server, *args),
            #[cfg(feature = "tables")]
            CliCommand::Drift(args) => drift::run(&server, args),
            #[cfg(not(feature = "tables"))]
            CliCommand::RecordWork => without_tables::record_work(),
            #[cfg(not(feature = "tables"))]
            _ => Err(without_tables::left_out()),
        };

        match outcome {
            Ok(()) => exit::SUCCESS,
            Err(error) => {
                if !matches!(error, CliError::NobodyReads) {
                    output::note(&format!("error: {error}"));
                }
                error.code()
            }
        }
    }
}

fn on_runtime(work: impl Future<Output = Result<(), CliError>>) -> Result<(), CliError> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| CliError::Local(format!("cannot start: {error}")))?;
    runtime.block_on(work)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_command_contradicts_itself() {
        Cli::command().debug_assert();
    }

    /// If a terminal wraps an example, copying it gives another command.
    #[test]
    fn examples_fit_into_a_line_of_a_terminal() {
        let mut commands = vec![Cli::command()];
        while let Some(command) = commands.pop() {
            let help = command.get_after_help().map(ToString::to_string).unwrap_or_default();
            for line in help.lines() {
                assert!(line.chars().count() <= 80, "{}: {line}", command.get_name());
            }
            commands.extend(command.get_subcommands().cloned());
        }
    }
}
