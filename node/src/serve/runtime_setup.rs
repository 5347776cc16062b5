//! Loads ONNX Runtime with the libraries, operators and devices of the configuration, and finds the Python
//! for models that contain code. If something that was configured is missing, the node does not start.

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use starling_api::process::python;
use starling_engine::devices::Device;
use starling_engine::process::preload;
use starling_engine::{EngineContext, EngineOptions, PythonSettings};
use starling_server::config::Settings;

use super::StartupError;

/// The runtime, with messages to log once logging has started.
pub(super) struct LoadedRuntime {
    pub(super) onnx: EngineContext,
    /// Reasons why ONNX Runtime does not use GPUs of this machine. Empty if the configuration names the devices.
    pub(super) unusable_gpus: Vec<String>,
}

/// Loads everything for a node that listens on `host`, and sees this number of GPUs. Blocks. Called once
/// per process.
pub(super) fn load(settings: &Settings, host: IpAddr, gpus: u32) -> Result<LoadedRuntime, StartupError> {
    let python = python_for(settings, host)?;
    for library in &settings.preload_libraries {
        preload::load_globally(Path::new(library))
            .map_err(|error| StartupError::Permanent(error.to_string()))?;
    }

    let onnx = EngineContext::find_and_load().map_err(|error| StartupError::Permanent(error.to_string()))?;
    let mut devices = requested(&settings.devices)?;
    let mut unusable_gpus = Vec::new();
    let mut python_devices = devices.clone();
    if devices.is_empty() {
        (devices, unusable_gpus) =
            usable(gpus, |gpu| onnx.try_device(gpu).map_err(|error| error.to_string()));
        // Python models need only the GPU driver, so they may also use GPUs that ONNX Runtime cannot.
        python_devices = (0..gpus).map(Device::Cuda).chain([Device::Cpu]).collect();
    }

    let python = python.map(|python| PythonSettings { devices: python_devices, ..python });
    let custom_op_libraries = settings.custom_op_libraries.iter().map(PathBuf::from).collect();
    let options = EngineOptions {
        devices,
        cuda_tf32: settings.cuda_tf32,
        custom_op_libraries,
        python,
        engine_cache: Some(settings.data_dir.join("tensorrt")),
        ..EngineOptions::default()
    };
    let configured = onnx.with_options(options).map_err(|error| {
        StartupError::Permanent(format!("{error} (config keys `devices` and `custom_op_libraries`)"))
    })?;

    Ok(LoadedRuntime { onnx: configured, unusable_gpus })
}

/// `None` if this node runs no Python models. A node that other machines can reach must enable them
/// explicitly.
fn python_for(settings: &Settings, host: IpAddr) -> Result<Option<PythonSettings>, StartupError> {
    let interpreter = match &settings.python {
        Some(program) => {
            let named = python::named(program);
            Some(named.map_err(|problem| StartupError::Permanent(format!("key 'python': {problem}")))?)
        }
        None if host.is_loopback() => python::usual(),
        None => None,
    };
    let folder = std::path::absolute(settings.data_dir.join("python"));
    let folder = folder.map_err(|error| StartupError::Permanent(format!("key 'data_dir': {error}")))?;
    Ok(interpreter.map(|interpreter| PythonSettings {
        variables: settings.python_env.clone(),
        byte_code: Some(folder.join("byte-code")),
        plans: Some(folder.join("plans")),
        kept_free_bytes: starling_disk::reserve_of(&folder),
        environments: (settings.python_packages == "install").then_some(folder),
        is_node: true,
        ..PythonSettings::new(interpreter)
    }))
}

fn requested(names: &[String]) -> Result<Vec<Device>, StartupError> {
    let mut devices: Vec<Device> = Vec::with_capacity(names.len());
    for name in names {
        let device =
            name.parse().map_err(|error| StartupError::Permanent(format!("key 'devices': {error}")))?;
        if devices.contains(&device) {
            return Err(StartupError::Permanent(format!(
                "key 'devices': {device} is listed twice; `instances` is per device"
            )));
        }
        devices.push(device);
    }
    Ok(devices)
}

/// Chooses the devices if the configuration names none, and returns the reasons for GPUs left out.
fn usable(gpus: u32, try_gpu: impl Fn(Device) -> Result<(), String>) -> (Vec<Device>, Vec<String>) {
    let mut devices = Vec::new();
    let mut reasons = Vec::new();
    for gpu in (0..gpus).map(Device::Cuda) {
        match try_gpu(gpu) {
            Ok(()) => devices.push(gpu),
            Err(reason) => reasons.push(reason),
        }
    }
    devices.push(Device::Cpu);
    (devices, reasons)
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    const HERE: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

    #[test]
    fn python_is_off_on_a_public_address_unless_it_is_configured() {
        let outer = "192.0.2.1".parse().unwrap();
        let unspecified = Settings::default();
        assert_eq!(python_for(&unspecified, outer), Ok(None));
        assert_eq!(python_for(&unspecified, "0.0.0.0".parse().unwrap()), Ok(None));
        let here = python_for(&unspecified, HERE).unwrap().map(|python| python.interpreter);
        assert_eq!(here, python::usual());

        let requested = Settings {
            python: Some("/bin/sh".into()),
            python_packages: "install".to_owned(),
            python_env: vec!["HF_HOME".to_owned()],
            data_dir: "/data".into(),
            ..Settings::default()
        };
        let expected = PythonSettings {
            variables: vec!["HF_HOME".to_owned()],
            environments: Some("/data/python".into()),
            kept_free_bytes: starling_disk::reserve_of("/data".as_ref()),
            byte_code: Some("/data/python/byte-code".into()),
            plans: Some("/data/python/plans".into()),
            is_node: true,
            ..PythonSettings::new("/bin/sh".into())
        };
        assert_eq!(python_for(&requested, outer), Ok(Some(expected)));
        let missing = Settings { python: Some("/no/python".into()), ..Settings::default() };
        let refused = python_for(&missing, HERE).unwrap_err().to_string();
        assert_eq!(refused, "key 'python': '/no/python' is not an executable program on this machine");
    }

    #[test]
    fn devices_are_taken_in_the_order_of_the_configuration() {
        let names = ["cuda:1".to_owned(), "cpu".to_owned()];
        assert_eq!(requested(&names), Ok(vec![Device::Cuda(1), Device::Cpu]));
        assert_eq!(requested(&[]), Ok(vec![]));
    }

    #[test]
    fn what_is_no_device_or_there_twice_stops_the_start() {
        let refused = |names: &[&str]| {
            let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
            requested(&names).unwrap_err().to_string()
        };
        assert_eq!(
            refused(&["gpu"]),
            "key 'devices': 'gpu' is not a device; write cpu, cuda:NUMBER or tensorrt:NUMBER"
        );
        assert_eq!(
            refused(&["cuda:0", "cuda"]),
            "key 'devices': cuda:0 is listed twice; `instances` is per device"
        );
    }

    #[test]
    fn gpus_that_the_runtime_cannot_use_are_skipped_and_reported() {
        // No machine has this many GPUs, so the last one cannot be used by any build of the runtime.
        const GPUS: u32 = 64;
        let LoadedRuntime { onnx, unusable_gpus } = load(&Settings::default(), HERE, GPUS).unwrap();
        assert_eq!(onnx.devices().last(), Some(&Device::Cpu));
        let reason = unusable_gpus.last().expect("the last GPU cannot be used");
        assert!(reason.starts_with("device cuda:63 cannot be used: "), "{reason}");

        let requested = Settings { devices: vec!["cuda:63".to_owned()], ..Settings::default() };
        let refused = load(&requested, HERE, GPUS).err().expect("what was asked for stops the start");
        assert!(refused.to_string().contains("config keys `devices`"), "{refused}");
    }

    #[test]
    fn a_node_without_configured_devices_prefers_the_usable_gpus() {
        let (devices, reasons) = usable(0, |_| Ok(()));
        assert_eq!((devices, reasons.len()), (vec![Device::Cpu], 0));
        let two_are_usable = |gpu| if gpu < Device::Cuda(2) { Ok(()) } else { Err(format!("no {gpu}")) };
        let (devices, reasons) = usable(4, two_are_usable);
        assert_eq!(devices, [Device::Cuda(0), Device::Cuda(1), Device::Cpu]);
        assert_eq!(reasons, ["no cuda:2", "no cuda:3"]);
    }
}
