//! Returns memory that ONNX Runtime has freed to the system. ONNX Runtime uses the allocator of the C
//! library, which keeps free memory between blocks in use. After some loads, that is as much as the small
//! models themselves take.

#![allow(unsafe_code)]

use std::time::Duration;

/// Delay after a load or unload. Loads and unloads come in groups, and free more memory for a while after
/// they end.
pub(crate) const RELEASE_AFTER: Duration = Duration::from_secs(1);

/// Takes some milliseconds, in which runs that allocate memory may have to wait. It must not run on a
/// low-priority thread, which could make them wait for longer.
pub(crate) fn release() {
    drop(tokio::task::spawn_blocking(trim));
}

/// Like [`release`], for a load that needs the memory.
pub(crate) async fn release_now() {
    let _ = tokio::task::spawn_blocking(trim).await;
}

/// Gives each large block a mapping of its own, which ends when the block is freed. By default, the C library stops
/// doing so after the first such block, up to 32 MiB. Each thread that has loaded a model then keeps free memory
/// that [`release`] cannot reach, and a node exceeds its budget by tens of megabytes. Runs are not slowed down,
/// because ONNX Runtime takes their tensors from an arena of its own.
pub(crate) fn map_large_blocks() {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    // SAFETY: `mallopt` takes the allocator's lock, and only changes how later blocks are allocated.
    unsafe {
        const LARGE_BYTES: libc::c_int = 1 << 20;
        libc::mallopt(libc::M_MMAP_THRESHOLD, LARGE_BYTES);
        // The ratio that the C library uses itself. It would otherwise shrink a heap after most frees.
        libc::mallopt(libc::M_TRIM_THRESHOLD, 2 * LARGE_BYTES);
    }
}

#[cfg(all(target_os = "linux", target_env = "gnu"))]
fn trim() {
    // SAFETY: `malloc_trim` may be called at any time and from any thread, and touches only free memory.
    unsafe { libc::malloc_trim(0) };
}

/// Other C libraries have no such call, and keep less free memory.
#[cfg(not(all(target_os = "linux", target_env = "gnu")))]
fn trim() {}

#[cfg(all(test, target_os = "linux", target_env = "gnu"))]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

    use std::env;
    use std::ffi::c_void;
    use std::process::Command;

    use starling_domain::models::VersionSettings;

    use super::*;
    use crate::versions::testing::{eventually, host, load};

    /// Environment variable that is set in the process that runs the test alone.
    const ALONE: &str = "STARLING_TEST_ALONE";
    const BLOCKS: usize = 512;
    /// Size of a block. The C library returns larger blocks by itself.
    const BLOCK_BYTES: usize = 64 * 1024;
    const PAGE_BYTES: usize = 4_096;

    fn resident_pages(block: usize) -> usize {
        let mut pages = [0_u8; BLOCK_BYTES / PAGE_BYTES];
        let begin = block.next_multiple_of(PAGE_BYTES) as *mut c_void;
        // SAFETY: `mincore` reads only tables of the system, and writes one byte per page.
        match unsafe { libc::mincore(begin, BLOCK_BYTES - PAGE_BYTES, pages.as_mut_ptr()) } {
            0 => pages.iter().filter(|page| **page & 1 == 1).count(),
            _ => 0,
        }
    }

    /// Runs in a process of its own, because the loads of other tests would return the memory or use it.
    #[tokio::test]
    async fn what_is_free_after_a_load_goes_back_to_the_system() {
        if env::var_os(ALONE).is_some() {
            return frees_a_lot_and_loads_a_model().await;
        }
        let (_, name) = module_path!().split_once("::").unwrap();
        let name = format!("{name}::what_is_free_after_a_load_goes_back_to_the_system");
        let mut alone = Command::new(env::current_exe().unwrap());
        let alone = alone.args(["--exact", &name, "--nocapture"]).env(ALONE, "1").output().unwrap();
        let output = String::from_utf8_lossy(&alone.stdout);
        assert!(
            alone.status.success() && output.contains("1 passed"),
            "{output}{}",
            String::from_utf8_lossy(&alone.stderr)
        );
    }

    async fn frees_a_lot_and_loads_a_model() {
        // SAFETY: Each block is written within its bounds and freed once. The last block is kept, because
        // memory above all blocks in use is returned in any case.
        let blocks = unsafe {
            let mut blocks: Vec<usize> = (0..=BLOCKS)
                .map(|_| {
                    let block = libc::malloc(BLOCK_BYTES);
                    libc::memset(block, 1, BLOCK_BYTES);
                    block as usize
                })
                .collect();
            blocks.pop();
            blocks.iter().for_each(|block| libc::free(*block as *mut c_void));
            blocks
        };
        let resident = || blocks.iter().map(|block| resident_pages(*block)).sum::<usize>();
        let before = resident();
        assert!(before > BLOCKS * 12, "{before} pages of {} are still there", BLOCKS * 15);

        let host = host().await;
        load(&host, "matmul", VersionSettings::default()).await;
        eventually("most of it is gone", || resident() < before / 2).await;
        host.shutdown(Duration::from_secs(5)).await;
    }
}
