//! Chooses the folder for temporary files of this process and of the processes that it starts.
#![allow(unsafe_code)]

use std::ffi::OsStr;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::{env, fs};

use tempfile::TempDir;

const VARIABLE: &str = "TMPDIR";
/// Name of the folder in the data directory of a node.
const FOLDER: &str = "tmp";
const OF_NODE: &str = "node-";
#[cfg(feature = "tables")]
const OF_COMMAND: &str = "starling-";

/// The folder for a node's temporary files, which is removed when this value is dropped.
#[derive(Debug, Default)]
pub struct Scratch {
    /// None if the user's folder is used.
    _own: Option<TempDir>,
    /// Reason why the user's folder is not used.
    pub unusable: Option<String>,
}

/// Chooses the folder for a node. `TMPDIR` takes precedence if it can be written to. Otherwise the folder
/// lies in the data directory, which a node can always write to and which has the space that it was given.
/// Call this while the process has one thread.
pub fn of_node(data_dir: &Path) -> io::Result<Scratch> {
    let mut unusable = None;
    if let Some(given) = env::var_os(VARIABLE).filter(|given| !given.is_empty()) {
        match try_to_write(Path::new(&given)) {
            Ok(()) => return Ok(Scratch::default()),
            Err(error) => unusable = Some(format!("{VARIABLE}={}: {error}", given.display())),
        }
    }
    let all = std::path::absolute(data_dir)?.join(FOLDER);
    match fs::create_dir(&all) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
        _ => {}
    }
    let own = tempfile::Builder::new().prefix(OF_NODE).tempdir_in(all)?;
    point_to(own.path());
    Ok(Scratch { _own: Some(own), unusable })
}

/// Creates a folder for all temporary files of this command, including its threads and child processes.
/// Dropping the value removes it. Call this while the process has one thread.
#[cfg(feature = "tables")]
pub fn of_command() -> io::Result<TempDir> {
    let own = tempfile::Builder::new().prefix(OF_COMMAND).tempdir()?;
    point_to(own.path());
    Ok(own)
}

/// Removes the folder of this command before another program replaces the process. Returns the parent folder.
#[cfg(feature = "tables")]
pub fn leave() -> PathBuf {
    let own = env::temp_dir();
    let is_own =
        own.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(OF_COMMAND.as_bytes()));
    match own.parent().filter(|_| is_own) {
        Some(parent) => {
            let _ = fs::remove_dir_all(&own);
            parent.to_owned()
        }
        None => own,
    }
}

/// Removes the folders of nodes that were killed. Only the node that holds the lock of the data directory may
/// call this.
pub fn remove_leftovers(data_dir: &Path) -> io::Result<()> {
    let own = env::temp_dir();
    for left in leftovers(&data_dir.join(FOLDER), own.file_name())? {
        fs::remove_dir_all(left)?;
    }
    Ok(())
}

/// Writes a few bytes, which also detects a full disk.
fn try_to_write(folder: &Path) -> io::Result<()> {
    tempfile::tempfile_in(folder)?.write_all(&[0; 4096])
}

fn leftovers(all: &Path, own: Option<&OsStr>) -> io::Result<Vec<PathBuf>> {
    let entries = match fs::read_dir(all) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };
    let mut left = Vec::new();
    for entry in entries {
        let entry = entry?;
        let name = entry.file_name();
        if name.as_encoded_bytes().starts_with(OF_NODE.as_bytes()) && Some(name.as_os_str()) != own {
            left.push(entry.path());
        }
    }
    Ok(left)
}

fn point_to(folder: &Path) {
    // SAFETY: no other thread runs yet that could read the environment at the same time.
    unsafe { env::set_var(VARIABLE, folder) };
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_others_have_left_goes_and_the_own_folder_stays() {
        let data_dir = tempfile::tempdir().unwrap();
        let all = data_dir.path().join(FOLDER);
        assert_eq!(leftovers(&all, None).unwrap(), Vec::<PathBuf>::new());
        for name in ["node-old", "node-own", "somebody's"] {
            fs::create_dir_all(all.join(name).join("inside")).unwrap();
        }
        assert_eq!(leftovers(&all, Some(OsStr::new("node-own"))).unwrap(), [all.join("node-old")]);
        remove_leftovers(data_dir.path()).unwrap();
        assert_eq!(fs::read_dir(&all).unwrap().count(), 1);
    }
}
