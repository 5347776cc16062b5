//! Loads the model of a batch job on the first device that can hold it.

use std::path::PathBuf;
use std::sync::Arc;

use starling_connectors::remotes::through_node::RemoteAccess;
use starling_domain::models::DeviceKind;
use starling_engine::devices::Device;
use starling_engine::{EngineOptions, PythonSettings};
use starling_jobs::protocol::WorkError::{Permanent, Transient};
use starling_jobs::protocol::WorkerRequest;
use starling_reason::Reason;

use super::failure::Failure;
use super::request::job_of;
use crate::scoring::local_scorer::{LocalScorer, ModelFile};
use crate::{ScoringError, logged};

pub(super) async fn open_model(request: &WorkerRequest, threads: usize) -> Result<LocalScorer, Failure> {
    let mut last_failure = Failure(Transient("this node has no device".to_owned()));
    let named = request.config.devices.iter().filter_map(|device| device.parse().ok()).collect();

    // Python models may also have GPUs that ONNX Runtime cannot use.
    let devices: Vec<Device> = request.config.python.as_ref().map_or(named, |python| python.devices.clone());
    let devices = match request.device {
        DeviceKind::Any => devices,
        // Parts go to any node, so one without that kind of device uses what it has.
        wanted => starling_engine::devices::choose(&devices, wanted).unwrap_or(devices),
    };

    // Tree ensembles run on the CPU if it is among the devices.
    let has_cpu = devices.contains(&Device::Cpu);

    // A GPU may have no memory left for another session. The next device is tried then.
    for device in devices {
        let custom_op_libraries = request.config.custom_op_libraries.iter().map(PathBuf::from).collect();
        let python = request.config.python.clone();
        let python = python.map(|python| PythonSettings { devices: vec![device], ..python });
        let runtime_options = EngineOptions {
            devices: if has_cpu && device.is_gpu() { vec![device, Device::Cpu] } else { vec![device] },
            cuda_tf32: request.config.cuda_tf32,
            custom_op_libraries,
            python,
            registered: request.signature.clone().map(Arc::new),
            ..EngineOptions::default()
        };

        let model = job_of(request)?.model;
        let server = request.config.server.clone();
        let remote = Some(RemoteAccess { model, server, secret_file: None });
        match LocalScorer::open(
            ModelFile {
                remote,
                max_run_time_millis: request.max_run_time_millis,
                ..ModelFile::at(&request.model)
            },
            runtime_options,
            threads,
        )
        .await
        {
            Ok(model) => return Ok(model),
            Err(ScoringError::Refused(reason)) => return Err(Failure(Permanent(reason))),
            Err(error) => {
                last_failure =
                    Failure(Transient(logged(&Reason::quoting("the model cannot be loaded", error))))
            }
        }
    }

    Err(last_failure)
}
