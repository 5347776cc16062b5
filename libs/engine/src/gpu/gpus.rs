//! Lists the GPUs that this process may use. Their indexes in the list are the numbers in `cuda:N`.

#![allow(unsafe_code)]

use std::ffi::{c_int, c_uint};
use std::mem::ManuallyDrop;

use libloading::Library;
use uuid::Uuid;

/// The library comes with the driver.
const CUDA_DRIVER: &str = "libcuda.so.1";
/// A larger number of GPUs is taken for an error of the driver.
pub const GPUS_MAX: u32 = 64;
const CUDA_ERROR_NO_DEVICE: c_int = 100;

/// Returns the UUID of each GPU. CUDA's driver is asked first, because it applies `CUDA_VISIBLE_DEVICES`,
/// `CUDA_DEVICE_ORDER` and MIG itself. Otherwise `machine_uuids` is filtered. Blocking.
pub fn visible(machine_uuids: &[String]) -> Vec<String> {
    query_driver()
        .unwrap_or_else(|| filtered(machine_uuids, std::env::var("CUDA_VISIBLE_DEVICES").ok().as_deref()))
}

/// `None` if the driver is missing or does not work. A MIG instance gets the prefix `GPU-` too.
fn query_driver() -> Option<Vec<String>> {
    // SAFETY: The functions have these types in cuda.h, and write only to the locations that they are given. The
    // library is never unloaded, because it starts threads.
    unsafe {
        let cuda = ManuallyDrop::new(Library::new(CUDA_DRIVER).ok()?);
        let init = cuda.get::<unsafe extern "C" fn(c_uint) -> c_int>("cuInit").ok()?;
        let get_count = cuda.get::<unsafe extern "C" fn(*mut c_int) -> c_int>("cuDeviceGetCount").ok()?;
        let get = cuda.get::<unsafe extern "C" fn(*mut c_int, c_int) -> c_int>("cuDeviceGet").ok()?;
        let get_uuid =
            cuda.get::<unsafe extern "C" fn(*mut [u8; 16], c_int) -> c_int>("cuDeviceGetUuid_v2").ok()?;
        let mut count = 0;
        match init(0) {
            CUDA_ERROR_NO_DEVICE => return Some(Vec::new()),
            0 if get_count(&raw mut count) == 0 => {}
            _ => return None,
        }
        let uuid_of = |number: c_int| {
            let mut device = 0;
            let mut uuid = [0; 16];
            let is_read = get(&raw mut device, number) == 0 && get_uuid(&raw mut uuid, device) == 0;
            is_read.then(|| format!("GPU-{}", Uuid::from_bytes(uuid)))
        };
        (0..count).take(GPUS_MAX as usize).map(uuid_of).collect()
    }
}

/// Like CUDA, this takes numbers and UUID prefixes, and ends the list at the first name that is not a GPU.
fn filtered(machine_uuids: &[String], visible: Option<&str>) -> Vec<String> {
    let Some(names) = visible else { return machine_uuids.to_vec() };
    let find = |name: &str| match name.parse::<usize>() {
        Ok(number) => machine_uuids.get(number).cloned(),
        // The machine's list has only whole GPUs.
        Err(_) if name.starts_with("MIG-") && !machine_uuids.is_empty() => Some(name.to_owned()),
        Err(_) => {
            machine_uuids.iter().find(|uuid| name.starts_with("GPU-") && uuid.starts_with(name)).cloned()
        }
    };
    names.split(',').map(str::trim).map_while(find).take(GPUS_MAX as usize).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_variable_chooses_and_orders_the_gpus() {
        let machine = ["GPU-aa", "GPU-bb", "GPU-cc"].map(str::to_owned);
        for (visible, expected) in [
            (None, &["GPU-aa", "GPU-bb", "GPU-cc"][..]),
            (Some("2, 0"), &["GPU-cc", "GPU-aa"]),
            (Some("GPU-b,-1,2"), &["GPU-bb"]),
            (Some("0,7,1"), &["GPU-aa"]),
            (Some("MIG-dd"), &["MIG-dd"]),
            (Some(""), &[]),
        ] {
            assert_eq!(filtered(&machine, visible), expected, "{visible:?}");
        }
        assert!(filtered(&[], Some("0")).is_empty());
    }
}
