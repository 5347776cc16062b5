//! Names the devices that a session can run on, and chooses a version's devices among those of a node.
//! It also has the limits in which a GPU differs from a CPU.

use std::str::FromStr;
use std::time::Duration;

use itertools::Itertools;
use serde::{Deserialize, Serialize};
use starling_domain::models::DeviceKind;

/// Higher GPU numbers are refused as mistakes.
const GPU_NUMBER_MAX: u32 = 1_023;

/// One execution provider on one device, written `cpu`, `cuda:0` or `tensorrt:1`.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, strum::Display,
)]
pub enum Device {
    #[strum(to_string = "cpu")]
    Cpu,
    /// A GPU, by its number, through CUDA.
    #[strum(to_string = "cuda:{0}")]
    Cuda(u32),
    /// A GPU, by its number, through TensorRT. CUDA runs the operators that TensorRT lacks.
    #[strum(to_string = "tensorrt:{0}")]
    TensorRt(u32),
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("'{0}' is not a device; write cpu, cuda:NUMBER or tensorrt:NUMBER")]
pub struct NotADevice(String);

/// The node has no device of the kind that the version requires.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the version wants a {wanted}, and this node runs on {} (config key `devices`)", .devices.iter().join(", "))]
pub struct NoSuchDevice {
    wanted: &'static str,
    devices: Vec<Device>,
}

/// The limits that differ between runs on a GPU and on a CPU.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DeviceLimits {
    /// Maximum number of tokens in a run of texts, including padding. Larger runs take more memory, and are no
    /// faster per text.
    pub tokens_per_run: usize,
    /// The fixed cost of a run, as a number of tokens that take the same time.
    pub run_cost_tokens: usize,
    /// Maximum number of bytes of different callers' texts in one run, since all these callers wait for the run to end.
    /// It corresponds to about `tokens_per_run` tokens.
    pub shared_text_bytes: usize,
    /// Longest time for measuring batch sizes.
    pub measuring_time: Duration,
    /// Whether the first run of each batch size is slow, and must not be measured. cuDNN builds a plan in it.
    pub plans_each_size: bool,
    /// Maximum number of processes of a job, which also has at most one per core.
    pub job_processes_max: usize,
    /// Whether a version may adapt to load by local mode, growing batches and extra instances. False on a GPU, because
    /// these mechanisms do not account for GPU memory.
    pub adapts_to_load: bool,
}

impl DeviceLimits {
    pub const CPU: Self = Self {
        tokens_per_run: 512,
        run_cost_tokens: 16,
        shared_text_bytes: 2 << 10,
        measuring_time: Duration::from_millis(200),
        plans_each_size: false,
        job_processes_max: usize::MAX,
        adapts_to_load: true,
    };
    pub const GPU: Self = Self {
        tokens_per_run: 8_192,
        run_cost_tokens: 256,
        shared_text_bytes: 32 << 10,
        measuring_time: Duration::from_secs(1),
        plans_each_size: true,
        job_processes_max: 1,
        adapts_to_load: false,
    };
}

impl Device {
    /// Whether it is a GPU, through CUDA or through TensorRT.
    pub fn is_gpu(self) -> bool {
        self != Self::Cpu
    }

    pub fn gpu_number(self) -> Option<u32> {
        match self {
            Self::Cpu => None,
            Self::Cuda(number) | Self::TensorRt(number) => Some(number),
        }
    }
}

impl FromStr for Device {
    type Err = NotADevice;

    fn from_str(text: &str) -> Result<Self, NotADevice> {
        let refuse = || NotADevice(text.to_owned());
        let (provider, number) = match text.split_once(':') {
            Some((provider, number)) => (provider, Some(number)),
            None => (text, None),
        };
        let number = match number {
            None => 0,
            Some(digits) if digits.bytes().all(|byte| byte.is_ascii_digit()) => {
                digits.parse().ok().filter(|number| *number <= GPU_NUMBER_MAX).ok_or_else(refuse)?
            }
            Some(_) => return Err(refuse()),
        };
        match provider {
            "cpu" if !text.contains(':') => Ok(Self::Cpu),
            "cuda" => Ok(Self::Cuda(number)),
            "tensorrt" => Ok(Self::TensorRt(number)),
            _ => Err(refuse()),
        }
    }
}

/// Chooses a version's devices among those of its node. A version without a preference gets all devices of
/// the kind that the node lists first.
pub fn choose(devices: &[Device], wanted: DeviceKind) -> Result<Vec<Device>, NoSuchDevice> {
    let gpu_first = devices.first().is_some_and(|device| device.is_gpu());
    let (want_gpu, wanted) = match wanted {
        DeviceKind::Any => (gpu_first, "device"),
        DeviceKind::Cpu => (false, "CPU"),
        DeviceKind::Gpu => (true, "GPU"),
    };
    let chosen: Vec<Device> = devices.iter().copied().filter(|device| device.is_gpu() == want_gpu).collect();
    if chosen.is_empty() {
        return Err(NoSuchDevice { wanted, devices: devices.to_vec() });
    }
    Ok(chosen)
}

#[cfg(test)]
mod tests {
    use super::Device::{Cpu, Cuda, TensorRt};
    use super::*;

    #[test]
    fn devices_are_read_as_they_are_written() {
        for (text, device) in
            [("cpu", Cpu), ("cuda:0", Cuda(0)), ("cuda:7", Cuda(7)), ("tensorrt:1", TensorRt(1))]
        {
            assert_eq!(text.parse(), Ok(device));
            assert_eq!(device.to_string(), text);
        }
        assert_eq!("cuda".parse(), Ok(Cuda(0)));
        assert_eq!("tensorrt".parse(), Ok(TensorRt(0)));
    }

    #[test]
    fn what_is_no_device_is_refused_by_name() {
        for text in
            ["", "gpu", "CUDA:0", "cuda:", "cuda:x", "cuda:-1", "cuda:+1", "cuda:1024", "cpu:0", "cuda:0:1"]
        {
            let error = text.parse::<Device>().unwrap_err();
            assert_eq!(
                error.to_string(),
                format!("'{text}' is not a device; write cpu, cuda:NUMBER or tensorrt:NUMBER")
            );
        }
    }

    #[test]
    fn a_version_that_does_not_mind_gets_the_kind_listed_first() {
        assert_eq!(choose(&[Cuda(0), Cuda(1), Cpu], DeviceKind::Any), Ok(vec![Cuda(0), Cuda(1)]));
        assert_eq!(choose(&[Cpu, Cuda(0)], DeviceKind::Any), Ok(vec![Cpu]));
    }

    #[test]
    fn a_version_gets_what_it_wants_or_learns_what_there_is() {
        assert_eq!(choose(&[Cuda(0), Cpu, TensorRt(1)], DeviceKind::Gpu), Ok(vec![Cuda(0), TensorRt(1)]));
        assert_eq!(choose(&[Cuda(0), Cpu], DeviceKind::Cpu), Ok(vec![Cpu]));
        let without_gpu = choose(&[Cpu], DeviceKind::Gpu).unwrap_err();
        assert_eq!(
            without_gpu.to_string(),
            "the version wants a GPU, and this node runs on cpu (config key `devices`)"
        );
        let without_cpu = choose(&[Cuda(0), TensorRt(0)], DeviceKind::Cpu).unwrap_err();
        assert_eq!(
            without_cpu.to_string(),
            "the version wants a CPU, and this node runs on cuda:0, tensorrt:0 (config key `devices`)"
        );
    }

    #[test]
    fn devices_keep_their_names() {
        let devices = [Device::Cpu, Device::Cuda(0), Device::TensorRt(12)];
        assert_eq!(devices.map(|device| device.to_string()), ["cpu", "cuda:0", "tensorrt:12"]);
    }
}
