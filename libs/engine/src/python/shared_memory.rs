//! The memory that the node shares with the process of a model: requests in the first half, responses in the
//! second. The node reads and writes it like a file. So nothing that the process does to it can harm the
//! node.

use std::fs::File;
use std::io::{self, BufWriter, Seek, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::FileExt;

use bytes::Bytes;
use rustix::fs::{FallocateFlags, MemfdFlags, fallocate, memfd_create};

use super::wire::TensorLocation;
use crate::process::memory::free_bytes;

/// Size of each half, and so of the largest request or response. Only what was written takes memory.
const HALF_BYTES: u64 = 4 << 30;
/// Memory of each half that is kept from run to run.
const KEPT_BYTES_MAX: u64 = 16 << 20;
/// A smaller tensor is copied without reading the free memory, which takes several system calls.
const UNCHECKED_BYTES_MAX: u64 = 16 << 20;
/// Smaller chunks of a request are written together.
const BUFFER_BYTES: usize = 64 << 10;

pub(super) struct SharedMemory {
    requests: BufWriter<File>,
    responses: File,
}

impl SharedMemory {
    pub(super) fn new() -> io::Result<Self> {
        let memory = File::from(memfd_create("starling-model", MemfdFlags::CLOEXEC)?);
        memory.set_len(2 * HALF_BYTES)?;
        Ok(Self { responses: memory.try_clone()?, requests: BufWriter::with_capacity(BUFFER_BYTES, memory) })
    }

    /// Writes the inputs of a run side by side. Each has the chunks of its contents, and their common shape.
    pub(super) fn write<'a>(
        &mut self,
        inputs: impl Iterator<Item = (&'a [Bytes], &'a [i64])>,
    ) -> io::Result<Vec<TensorLocation>> {
        self.requests.rewind()?;
        let mut locations = Vec::with_capacity(inputs.size_hint().0);
        let mut offset = 0;
        for (chunks, shape) in inputs {
            let bytes = chunks.iter().map(|chunk| chunk.len() as u64).sum::<u64>();
            if offset + bytes > HALF_BYTES {
                return Err(io::Error::other(format!("the request has more than {HALF_BYTES} bytes")));
            }
            chunks.iter().try_for_each(|chunk| self.requests.write_all(chunk))?;
            locations.push(TensorLocation { offset, bytes, shape: shape.to_vec() });
            offset += bytes;
        }
        self.requests.flush()?;
        Ok(locations)
    }

    /// Copies a tensor of a response.
    pub(super) fn read(&self, tensor: &TensorLocation) -> io::Result<Bytes> {
        if tensor.bytes > HALF_BYTES {
            return Err(io::Error::other("it is larger than the memory"));
        }
        if tensor.bytes > UNCHECKED_BYTES_MAX
            && let Some(free) = free_bytes().filter(|free| tensor.bytes > *free)
        {
            let reason = format!(
                "it has {} MiB, and the node has {} MiB free; send fewer rows",
                tensor.bytes >> 20,
                free >> 20
            );
            return Err(io::Error::new(io::ErrorKind::OutOfMemory, reason));
        }

        let mut contents = vec![0; tensor.bytes as usize];
        self.responses.read_exact_at(&mut contents, tensor.offset)?;
        Ok(contents.into())
    }

    /// Releases the memory of a large run. Must not be called during a run.
    pub(super) fn shrink(&self, requests: &[TensorLocation], responses: &[TensorLocation]) -> io::Result<()> {
        for (half, tensors) in [(0, requests), (HALF_BYTES, responses)] {
            if tensors.iter().any(|tensor| tensor.offset + tensor.bytes > half + KEPT_BYTES_MAX) {
                let hole = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
                fallocate(&self.responses, hole, half + KEPT_BYTES_MAX, HALF_BYTES - KEPT_BYTES_MAX)?;
            }
        }
        Ok(())
    }
}

impl AsFd for SharedMemory {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.responses.as_fd()
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::fd::AsRawFd;
    use std::os::unix::fs::MetadataExt;

    use super::*;

    #[test]
    fn a_large_request_is_read_as_it_was_written_and_then_its_memory_is_given_back() {
        let mut memory = SharedMemory::new().unwrap();
        let chunk = Bytes::from(vec![7; 20 << 20]);
        let chunks = [Bytes::from_static(b"ab"), chunk.clone()];
        let locations = memory.write([(&chunks[..], &[1, 2][..]), (&chunks[..1], &[2])].into_iter()).unwrap();
        let end = (20 << 20) + 2;
        assert_eq!(locations[1], TensorLocation { offset: end, bytes: 2, shape: vec![2] });
        assert_eq!(memory.read(&locations[1]).unwrap(), "ab");
        assert_eq!(memory.read(&locations[0]).unwrap()[2..], chunk);
        let in_memory = || memory.responses.metadata().unwrap().blocks() * 512;
        assert!(in_memory() > 20 << 20);
        // Containers have little of /dev/shm.
        let target = fs::read_link(format!("/proc/self/fd/{}", memory.as_fd().as_raw_fd())).unwrap();
        assert!(target.to_string_lossy().starts_with("/memfd:"), "{}", target.display());
        memory.shrink(&locations, &[]).unwrap();
        assert!(in_memory() <= 16 << 20);
    }
}
