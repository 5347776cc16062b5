//! Unpacking a tar makes only plain files inside the destination, with no more bytes than the tar has.

#![no_main]

use std::fs;
use std::path::{Path, PathBuf};

use starling_engine::bundle::fuzzing::read_weights;
use starling_engine::bundle::{ModelKind, unpack::unpack};
use starling_fuzz::{INPUT_PATH, SCRATCH};

/// The destination is this deep in the scratch folder, so that even a wrong `unpack` would write inside that.
const DEPTH: usize = 8;
const BLOCK_BYTES: usize = 512;

libfuzzer_sys::fuzz_target!(|input: &[u8]| starling_fuzz::run(input, check));

fn check(input: &[u8]) -> Option<()> {
    if read_weights(&INPUT_PATH) {
        return Some(());
    }
    let tar = with_checksums(input);
    if could_leave_scratch(&tar) {
        return None;
    }

    let bundle = SCRATCH.join("bundle.tar");
    let root = SCRATCH.join("root");
    let destination = root.join("d/".repeat(DEPTH));
    fs::write(&bundle, &tar).unwrap();
    fs::create_dir_all(&destination).unwrap();
    let unpacked = unpack(&bundle, &destination);

    let files = files_below(&root);
    assert!(files.iter().all(|file| file.starts_with(&destination)), "{files:?}");
    assert!(files.iter().map(|file| file.metadata().unwrap().len()).sum::<u64>() <= tar.len() as u64);
    for file in &files {
        read_weights(file);
    }
    let kind = unpacked.and_then(|()| ModelKind::new(&destination));
    fs::remove_dir_all(&destination).unwrap();
    kind.ok().map(drop)
}

/// No mutation would get the checksum of a header right.
fn with_checksums(input: &[u8]) -> Vec<u8> {
    let mut tar = input.to_vec();
    for block in
        tar.as_chunks_mut::<BLOCK_BYTES>().0.iter_mut().filter(|block| block[257..].starts_with(b"ustar"))
    {
        let mut header = tar::Header::from_byte_slice(block).clone();
        header.set_cksum();
        block.copy_from_slice(header.as_bytes());
    }
    tar
}

/// `bundle/tests.rs` of the engine has such cases.
fn could_leave_scratch(tar: &[u8]) -> bool {
    let mut archive = tar::Archive::new(tar);
    let mut parent_parts = 0;
    for member in archive.entries().into_iter().flatten().map_while(Result::ok) {
        for name in [Some(member.path_bytes()), member.link_name_bytes()].into_iter().flatten() {
            if name.starts_with(b"/") {
                return true;
            }
            parent_parts += name.split(|byte| *byte == b'/').filter(|part| *part == b"..").count();
        }
    }
    parent_parts >= DEPTH
}

fn files_below(root: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    let mut folders = vec![root.to_owned()];
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(folder).unwrap().map(Result::unwrap) {
            let kind = entry.file_type().unwrap();
            assert!(kind.is_dir() || kind.is_file(), "{entry:?} is {kind:?}");
            if kind.is_dir() { &mut folders } else { &mut files }.push(entry.path());
        }
    }
    files
}
