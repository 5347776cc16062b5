//! The part of `starling.json` that specifies how a version uses GPUs.

use std::collections::BTreeMap;
use std::path::Path;

use serde::Deserialize;
use starling_domain::Signature;
use starling_domain::models::{DeviceKind, VersionSettings};

use crate::LoadError;
use crate::bundle::options::read_option;
use crate::bundle::{ModelKind, OPTIONS_FILE};
use crate::devices::Device;
use crate::gpu::tensorrt::{RunRows, ShapeProfile, ShapeRange};

pub(crate) const WITHOUT_EFFECT: &str =
    "gpus, gpuMemory, fp16 and shapes have no effect, because the model runs on the CPU";
pub const GPU_OPTIONS_KEY: &str = "gpu_options";

#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct GpuOptions {
    /// The numbers of the GPUs that the version may use on each node; `None` for all.
    gpus: Option<Vec<u32>>,
    /// Limit of ONNX Runtime's GPU memory arena for each session.
    pub(crate) memory_bytes: Option<usize>,
    pub(crate) fp16: bool,
    /// For TensorRT, by input.
    pub(crate) shapes: BTreeMap<String, ShapeRange>,
}

impl GpuOptions {
    /// Reads the options of the model at `path`. Blocking.
    pub fn read(path: &Path) -> Result<Self, LoadError> {
        let Some(own) = read_option(path, GPU_OPTIONS_KEY) else {
            return Ok(Self::default());
        };
        Self::deserialize(own).map_err(|error| format!("{GPU_OPTIONS_KEY} in {OPTIONS_FILE}: {error}").into())
    }

    pub(crate) fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    pub(crate) fn needs_tensorrt(&self) -> bool {
        self.fp16 || !self.shapes.is_empty()
    }

    /// Refuses a new version that asks for TensorRT, and for which no engine can be built ahead of requests. Returns a
    /// warning for the user, if there is one.
    pub(crate) fn check_shapes(
        &self,
        signature: &Signature,
        settings: &VersionSettings,
    ) -> Result<Option<String>, LoadError> {
        if !self.needs_tensorrt() {
            return Ok(None);
        }
        let is_batched = signature.batchable && !settings.batching_disabled;
        let wanted = settings.max_batch as usize;
        let rows = if is_batched { RunRows::AtMost(wanted.max(1)) } else { RunRows::OfRequest };
        let profile = ShapeProfile::new(&signature.native().inputs, &self.shapes, rows)?;
        match profile.rows_max() {
            Some(most) if is_batched && most < wanted.max(1) => {
                Err(format!("shapes allows {most} rows, which is less than a batch (maxBatch)").into())
            }
            _ => profile.check_names(true),
        }
    }

    /// Refuses options that cannot have an effect on a new version.
    pub(crate) fn check(&self, kind: ModelKind, device: DeviceKind) -> Result<(), LoadError> {
        let problem = if self.gpus.as_ref().is_some_and(Vec::is_empty) {
            "gpus is empty; for the CPU, set device: cpu"
        } else if self.memory_bytes == Some(0) {
            "gpuMemory is 0; leave it out for no limit"
        } else if !self.is_empty()
            && (device == DeviceKind::Cpu || matches!(kind, ModelKind::Trees | ModelKind::Remote))
        {
            WITHOUT_EFFECT
        } else if kind != ModelKind::Onnx && self.needs_tensorrt() {
            "fp16 and shapes are for ONNX models on TensorRT"
        } else if kind == ModelKind::Python && self.memory_bytes.is_some() {
            "gpuMemory is for ONNX Runtime; a Python model sets it in its own code"
        } else {
            return Ok(());
        };
        Err(problem.to_owned().into())
    }

    /// The error explains why the version must not run on this device.
    pub fn allows(&self, device: Device) -> Result<(), LoadError> {
        let Some(number) = device.gpu_number() else { return Ok(()) };
        if let Some(gpus) = self.gpus.as_ref().filter(|gpus| !gpus.contains(&number)) {
            return Err(format!(
                "the version has gpus: {gpus:?}, and this node has {device} (config key `devices`)"
            )
            .into());
        }
        if self.needs_tensorrt() && device != Device::TensorRt(number) {
            return Err(format!(
                "{} needs TensorRT, and this node has {device}; write tensorrt:{number} in `devices`",
                if self.fp16 { "fp16" } else { "shapes" }
            )
            .into());
        }
        Ok(())
    }

    /// Returns the devices that the version may use. If all are refused, fails with the error for the first.
    pub fn allowed_devices(&self, mut devices: Vec<Device>) -> Result<Vec<Device>, LoadError> {
        let first_device_check = devices.first().map_or(Ok(()), |first| self.allows(*first));
        devices.retain(|device| self.allows(*device).is_ok());
        if devices.is_empty() { first_device_check.map(|()| devices) } else { Ok(devices) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_with_a_byte_order_mark_is_honoured() {
        let folder = tempfile::tempdir().unwrap();
        let text = concat!("\u{feff}", r#"{"gpu_options": {"fp16": true}}"#);
        std::fs::write(folder.path().join(OPTIONS_FILE), text).unwrap();
        assert!(GpuOptions::read(folder.path()).unwrap().needs_tensorrt());
    }
}
