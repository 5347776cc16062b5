//! Scores a Kafka topic in this process.

use std::os::unix::process::CommandExt;
use std::path::PathBuf;

use starling_api::process::{exit, scratch};
use starling_jobs::{
    OnOutage, READS_OWN_OUTPUT, Values, check_source, check_target, dead_letters, reads_own_output,
};
use starling_streams::{Start, Stream};
use starling_worker::scoring::local_scorer::ModelFile;
use starling_worker::scoring::stream;
use starling_worker::scoring::stream_scorer::{ModelLocation, StreamScorer};

use super::args::RunArgs;
use super::engine_options::runtime_options;
use super::stream_progress::StreamProgress;
use super::{group, open_model};
use crate::{CliError, output};

/// Creates the scorer for a Kafka topic or a stream of JSON lines, with a local model file or a deployed model.
pub(super) async fn create_scorer(server: &str, args: &RunArgs) -> Result<StreamScorer, CliError> {
    let model = if args.uses_model_file() {
        let file = ModelFile { max_batch: args.max_batch, ..ModelFile::at(args.model_to_open().as_ref()) };
        let model = open_model::load(file, runtime_options(args.device)?).await?;
        let model = model.with_call_options(&args.call_options()).map_err(CliError::Local)?;
        model.check_batching(output::note);
        ModelLocation::here(model)
    } else if args.max_batch.is_some() {
        let reason = "--max-batch is for a model that runs on this machine; the cluster batches these messages by the settings of the version";
        return Err(CliError::Local(reason.to_owned()));
    } else {
        let uses_defaults = args.on_outage.as_deref() == Some("default");
        let on_outage = if uses_defaults { OnOutage::Default } else { OnOutage::Wait };
        ModelLocation::cluster(server, &args.model, &args.version, on_outage).await?
    };

    let options = args.options();
    let runtime = tokio::runtime::Handle::current();
    let row_path = args.value.clone();
    let parameters = args.call_options().request_parameters();
    let has_left_out_fields = false.into();
    Ok(StreamScorer {
        runtime,
        model,
        options,
        values: Values::Json,
        row_path,
        parameters,
        has_left_out_fields,
        refused_input: Default::default(),
        unseen_fields: std::sync::Arc::default(),
    })
}

/// Runs until Ctrl-C. Messages that were scored by then are neither lost nor scored again.
pub(super) async fn stream_here(server: &str, args: RunArgs) -> Result<(), CliError> {
    let from = args.from.first().cloned().unwrap_or_default();
    let to = args.to.clone().unwrap_or_default();
    if args.from.len() > 1 || !args.is_plain() {
        let reason = "a stream has one topic, and all of its messages: --where, --query, --limit, --factors and --dry-run are for files";
        return Err(CliError::Local(reason.to_owned()));
    }

    check_source(&from).map_err(|problem| CliError::Local(format!("--from {problem}")))?;
    check_target(&to).map_err(|problem| CliError::Local(format!("--to {problem}")))?;
    if reads_own_output(&from, &to, None) {
        return Err(CliError::Local(format!("--from {READS_OWN_OUTPUT}")));
    }

    let scorer = create_scorer(server, &args).await?;
    let group::GroupNames { before: legacy_group, now: new_group } =
        group::names(&args.model, args.uses_model_file(), &from, &to);
    let properties = std::env::var_os("STARLING_KAFKA_PROPERTIES").map(PathBuf::from);
    let mut properties = stream::properties(properties.as_deref())?;

    // The consumer group is `group.id`, unless offsets were committed under `legacy_group`, its name in older releases.
    properties.entry("group.id".to_owned()).or_insert(new_group);

    let stream = Stream {
        dead_letters: dead_letters(&to, None),
        from,
        to,
        // The process id is not enough, because all processes in containers have the same one.
        writer: format!("{legacy_group}-{}", uuid::Uuid::new_v4().simple()),
        group: legacy_group,
        is_exactly_once: true,
        start: Start::Earliest,
        started_in: None,
        properties,
        speedup: starling_raft::test_speedup::speedup(),
    };

    let mut progress = StreamProgress::begin(&stream);
    Ok(stream::run(
        stream,
        scorer,
        move |report, status| progress.show(&report, status.is_warning),
        restart_process,
    )
    .await?)
}

/// Replaces this process by a new one with the same command line.
fn restart_process() -> ! {
    output::note("the Kafka client does not respond; restarting");
    let mut command = std::process::Command::new("/proc/self/exe");
    let failed = command.args(std::env::args_os().skip(1)).env("TMPDIR", scratch::remove()).exec();
    output::note(&failed.to_string());
    exit::end(exit::FAILED)
}
