//! Unpacks a tar into a folder. The tar is untrusted: it is refused unless every member (entry) is a plain file or a
//! folder whose path stays inside the destination.

use std::fs::{self, File};
use std::io::{self, BufRead, Read};
use std::path::Path;

use flate2::read::MultiGzDecoder;
use tar::EntryType;

use super::{BundleError, MEMBERS_MAX, inner_path};

/// Every header of a tar has this text at `MAGIC_OFFSET`.
const MAGIC: &[u8] = b"ustar";
const MAGIC_OFFSET: usize = 257;
/// Largest size of a member that only carries the long name of the next one.
const EXTENSION_BYTES_MAX: u64 = 16 * 1024;
const COMPARISON_BUFFER_BYTES: usize = 256 * 1024;

/// Whether a file is a tar. Blocking.
pub fn is_bundle(file: &Path) -> Result<bool, BundleError> {
    let mut head = Vec::with_capacity(MAGIC_OFFSET + MAGIC.len());
    let opened = File::open(file).map_err(|error| BundleError::io(file, error))?;
    let head_bytes = (MAGIC_OFFSET + MAGIC.len()) as u64;
    opened.take(head_bytes).read_to_end(&mut head).map_err(|error| BundleError::io(file, error))?;
    Ok(head.get(MAGIC_OFFSET..) == Some(MAGIC))
}

/// Whether a file is a tar that is compressed by gzip, whatever its name is. Blocking.
pub fn is_compressed_bundle(file: &Path) -> bool {
    gzip_head(file).is_some_and(|head| head.get(MAGIC_OFFSET..) == Some(MAGIC))
}

/// The first bytes of a gzip file's content, up to the end of a tar's magic. `None` if they cannot be read.
pub(super) fn gzip_head(file: &Path) -> Option<Vec<u8>> {
    // Reading from a pipe would consume its bytes.
    if !file.is_file() {
        return None;
    }
    let mut head = Vec::new();
    let content = MultiGzDecoder::new(File::open(file).ok()?);
    content.take((MAGIC_OFFSET + MAGIC.len()) as u64).read_to_end(&mut head).ok()?;
    Some(head)
}

/// Writes the members of a tar into an empty folder. They need no more space than the tar itself. They are not synced,
/// so check a folder that is kept with [`is_unpacked_in`]. Blocking.
///
/// # Errors
/// A member is not a plain file, its name leads out of the folder, or there are too many members. Files that
/// were written before the error stay.
pub fn unpack(bundle: &Path, folder: &Path) -> Result<(), BundleError> {
    check_extension_headers(bundle)?;
    let opened = File::open(bundle).map_err(|error| BundleError::io(bundle, error))?;
    let mut archive = tar::Archive::new(io::BufReader::new(opened));
    for (index, member) in archive.entries().map_err(corrupt_bundle)?.enumerate() {
        if index >= MEMBERS_MAX {
            return Err(BundleError::TooMany { what: "files in the bundle", limit: MEMBERS_MAX });
        }

        let mut member = member.map_err(corrupt_bundle)?;
        let name = String::from_utf8_lossy(&member.path_bytes()).into_owned();
        let refuse = |reason: String| BundleError::Member { name: name.clone(), reason };
        let kind = member.header().entry_type();
        if kind == EntryType::Directory && matches!(name.as_str(), "." | "./") {
            continue;
        }

        let inner = inner_path(&name).map_err(|reason| refuse(format!("it {reason}")))?;
        match kind {
            EntryType::Directory => continue,
            EntryType::Regular => {}
            other => return Err(refuse(format!("it is {}", describe(other)))),
        }

        let destination = folder.join(inner);
        let parent = destination.parent().unwrap_or(folder);
        fs::create_dir_all(parent).map_err(|error| BundleError::io(parent, error))?;
        let mut file = File::create_new(&destination).map_err(|error| match error.kind() {
            io::ErrorKind::AlreadyExists => refuse("it is there twice".to_owned()),
            _ => BundleError::io(&destination, error),
        })?;
        let announced = member.size();
        let written = io::copy(&mut member, &mut file).map_err(corrupt_bundle)?;
        if written != announced {
            return Err(refuse(format!("{written} of its {announced} bytes are there")));
        }
    }
    Ok(())
}

/// Whether every file of a tar is still unchanged in the folder into which the tar was unpacked. Blocking.
pub fn is_unpacked_in(bundle: &Path, folder: &Path) -> Result<bool, BundleError> {
    let opened = File::open(bundle).map_err(|error| BundleError::io(bundle, error))?;
    let mut archive = tar::Archive::new(io::BufReader::new(opened));
    for member in archive.entries().map_err(corrupt_bundle)? {
        let member = member.map_err(corrupt_bundle)?;
        if member.header().entry_type() != EntryType::Regular {
            continue;
        }
        let name = String::from_utf8_lossy(&member.path_bytes()).into_owned();
        let is_same = inner_path(&name).is_ok_and(|inner| {
            File::open(folder.join(inner)).is_ok_and(|file| has_same_bytes(member, file).unwrap_or(false))
        });
        if !is_same {
            return Ok(false);
        }
    }
    Ok(true)
}

fn has_same_bytes(one: impl Read, other: impl Read) -> io::Result<bool> {
    let mut one = io::BufReader::with_capacity(COMPARISON_BUFFER_BYTES, one);
    let mut other = io::BufReader::with_capacity(COMPARISON_BUFFER_BYTES, other);
    loop {
        let left = one.fill_buf()?;
        let right = other.fill_buf()?;
        let shared = left.len().min(right.len());
        if shared == 0 {
            return Ok(left.len() == right.len());
        }
        if left[..shared] != right[..shared] {
            return Ok(false);
        }
        one.consume(shared);
        other.consume(shared);
    }
}

/// Limits the members that carry long names, because they are read into memory.
fn check_extension_headers(bundle: &Path) -> Result<(), BundleError> {
    let opened = File::open(bundle).map_err(|error| BundleError::io(bundle, error))?;
    let mut archive = tar::Archive::new(opened);
    for member in archive.entries_with_seek().map_err(corrupt_bundle)?.raw(true) {
        let member = member.map_err(corrupt_bundle)?;
        let kind = member.header().entry_type();
        let is_extension_header = kind.is_gnu_longname()
            || kind.is_gnu_longlink()
            || kind.is_pax_local_extensions()
            || kind.is_pax_global_extensions();
        if is_extension_header && member.size() > EXTENSION_BYTES_MAX {
            let reason = format!("its name takes more than {EXTENSION_BYTES_MAX} bytes");
            return Err(BundleError::Member { name: "a member".to_owned(), reason });
        }
    }
    Ok(())
}

fn corrupt_bundle(error: io::Error) -> BundleError {
    BundleError::NoModel(format!("the bundle is corrupt: {error}"))
}

fn describe(kind: EntryType) -> &'static str {
    match kind {
        EntryType::Symlink | EntryType::Link => "a link",
        EntryType::Char | EntryType::Block => "a device",
        EntryType::Fifo => "a pipe",
        EntryType::GNUSparse => "a sparse file",
        _ => "not a regular file",
    }
}
