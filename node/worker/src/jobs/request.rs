//! Reads the job and its column settings from the node's request.

use starling_jobs::Job;
use starling_jobs::protocol::WorkError::Permanent;
use starling_jobs::protocol::WorkerRequest;
use starling_rows::mapping::MapOptions;
use starling_rows::sink::OutputSelection;

use super::failure::Failure;

pub(super) fn output_selection(job: &Job, request: &WorkerRequest) -> Result<OutputSelection, Failure> {
    let started = request.started.parse::<jiff::Timestamp>().map(jiff::Timestamp::as_microsecond);
    let time = job.time_column.clone().map(|name| started.map(|time_us| (name, time_us))).transpose();
    Ok(OutputSelection {
        outputs: job.outputs.clone(),
        version: job.version_column.clone().map(|name| (name, request.version.clone())),
        time: time.map_err(|error| Failure(Permanent(format!("the run has no start time: {error}"))))?,
    })
}

pub(super) fn mapping_options(job: &Job) -> MapOptions {
    let maps = job.map.iter().map(|(input, columns)| (columns.all(), input.clone())).collect();
    MapOptions { maps, keep: job.keep.clone() }
}

pub(super) fn job_of(request: &WorkerRequest) -> Result<Job, Failure> {
    serde_json::from_value(request.spec.clone()).map_err(|error| Failure(Permanent(error.to_string())))
}
