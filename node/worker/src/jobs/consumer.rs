//! Runs a stream job, and reports its progress to the node.

use std::sync::Arc;

use starling_api::process::exit;
use starling_jobs::protocol::WorkError::Transient;
use starling_jobs::protocol::{StartedStream, StreamReport, TaskOutput, WorkerEvent, WorkerRequest};
use starling_jobs::{Delivery, OnOutage, dead_letters};
use starling_streams::{Stream, StreamStatus};

use super::failure::Failure;
use super::request::{job_of, mapping_options};
use crate::emit;
use crate::scoring::credential_files::CredentialFiles;
use crate::scoring::stream;
use crate::scoring::stream_scorer::{ModelLocation, StreamScorer};

/// Scores messages until the node ends this process.
pub(super) async fn consume(request: &WorkerRequest, node: u64) -> Result<TaskOutput, Failure> {
    let job = job_of(request)?;
    let group = format!("starling-{}", request.job);

    // With the same transactional id, the next process on this node ends the transactions that this one leaves open.
    let writer = format!("{group}-{node}");

    starling_api::client::connection::set_user_agent(format!("job:{}", request.job_name));
    let model = ModelLocation::cluster(
        &request.config.server,
        &job.model,
        job.version.as_deref().unwrap_or_default(),
        job.on_outage.unwrap_or(OnOutage::Wait),
    )
    .await?;

    let options = mapping_options(&job);
    let parameters = job.call_options().request_parameters();
    let mut credentials = CredentialFiles::new(request.config.kafka_properties.as_deref());
    let mut properties = stream::properties(request.config.kafka_properties.as_deref())?;

    // All jobs of the node share the properties file, so a consumer group from it gets a suffix for this job.
    // Otherwise Kafka would divide the messages among the jobs.
    if let Some(named) = properties.get_mut("group.id") {
        *named = format!("{named}-{group}");
    }

    let from = job.from.all().remove(0);
    let mut started = request.begun.clone().filter(|started| started.from == from);
    let stream = Stream {
        dead_letters: dead_letters(&job.to, job.dead_letters.as_deref()),
        from: from.clone(),
        to: job.to,
        group,
        writer,
        is_exactly_once: job.delivery == Delivery::ExactlyOnce,
        start: stream::start(job.start.as_deref()),
        started_in: started.as_ref().map(|started| started.group.clone()),
        properties,
        speedup: starling_raft::test_speedup::speedup(),
    };

    let runtime = tokio::runtime::Handle::current();
    let answers = StreamScorer {
        runtime,
        model,
        options,
        values: job.values,
        row_path: job.value,
        parameters,
        has_left_out_fields: false.into(),
        unseen_fields: Arc::default(),
        refused_input: Arc::default(),
    };

    let mut last_warning = String::new();
    let on_report = move |report: StreamReport, status: &StreamStatus| {
        // Tells the node in which consumer group the stream has started, unless it knows that already.
        let current = status.started_in.clone().map(|group| StartedStream { group, from: from.clone() });
        if let Some(current) = current
            && started.as_ref() != Some(&current)
        {
            started = Some(current.clone());
            emit(&WorkerEvent::StreamBegun(current));
        }

        if status.is_warning && report.reason != last_warning {
            last_warning.clone_from(&report.reason);
            crate::log(&last_warning);
        }

        emit(&WorkerEvent::StreamProgress(report));

        // Reports come between batches, so no transaction is open.
        if credentials.have_changed() {
            crate::log(
                "the Kafka properties or their certificates have changed, so the stream connects again",
            );
            emit(&WorkerEvent::Finished(Ok(TaskOutput::Outdated)));
            exit::end(0);
        }
    };
    Ok(stream::run(stream, answers, on_report, give_up).await.map(|()| TaskOutput::Committed)?)
}

/// Ends this process. The node starts another one, which continues.
fn give_up() -> ! {
    emit(&WorkerEvent::Finished(Err(Transient("the broker's client did not answer".to_owned()))));
    exit::end(exit::FAILED)
}
