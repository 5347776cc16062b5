//! Unpacks a `model.tar.gz`, which is how SageMaker and many pipelines store a model.

use std::fs::{self, File};
use std::io::{self, BufReader, Read};
use std::path::{Path, PathBuf};

use flate2::bufread::MultiGzDecoder;
use starling_connectors::sources::SourceError;
use starling_disk::check_space;
use starling_engine::bundle;

/// The free space is checked again after this many bytes, because an archive does not declare its unpacked
/// size.
const CHUNK_BYTES: u64 = 64 << 20;

/// Returns the model's folder below `scratch` if `fetched` is a compressed tar, or a folder that holds nothing
/// else. Returns any other path as it is. Blocking.
pub fn unpack_compressed(fetched: &Path, scratch: &Path) -> Result<PathBuf, SourceError> {
    let archive = only_entry(fetched).unwrap_or_else(|| fetched.to_owned());
    let name = archive.file_name().unwrap_or_default().to_string_lossy();
    if !bundle::is_compressed_bundle(&archive) {
        return Ok(fetched.to_owned());
    }
    let refused = |reason: String| SourceError::Refused(format!("{name} cannot be unpacked: {reason}"));
    let tar = scratch.join("model.tar");
    let folder = scratch.join("model");
    decompress(&archive, &tar, scratch).map_err(|error| refused(error.to_string()))?;
    bundle::unpack(&tar, &folder).map_err(|error| refused(error.to_string()))?;
    // Only frees space; the caller deletes the whole folder later.
    let _ = fs::remove_file(tar);
    Ok(only_entry(&folder).filter(|inner| inner.is_dir()).unwrap_or(folder))
}

fn decompress(archive: &Path, tar: &Path, scratch: &Path) -> io::Result<()> {
    let mut reader = MultiGzDecoder::new(BufReader::new(File::open(archive)?));
    let mut out = File::create(tar)?;
    let mut size_bytes = 0;
    loop {
        // The files take as much space again as the tar.
        if check_space(scratch, size_bytes)?.is_err() {
            return Err(io::ErrorKind::StorageFull.into());
        }
        match io::copy(&mut (&mut reader).take(CHUNK_BYTES), &mut out)? {
            0 => return Ok(()),
            copied => size_bytes += copied,
        }
    }
}

fn only_entry(folder: &Path) -> Option<PathBuf> {
    let mut entries = fs::read_dir(folder).ok()?;
    let first = entries.next()?.ok()?;
    entries.next().is_none().then(|| first.path())
}
