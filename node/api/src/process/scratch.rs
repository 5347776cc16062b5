//! Chooses the folder for temporary files of this process and of the processes that it starts.
#![allow(unsafe_code)]

use std::ffi::OsStr;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::{env, fs};

use parking_lot::Mutex;

const VARIABLE: &str = "TMPDIR";
/// Name of the folder in the data directory of a node.
const FOLDER: &str = "tmp";
/// Subfolder in which a command or worker creates the locale for text models.
pub const LOCALE: &str = "locale";
/// Prefixes of a process's own folder, in a data directory and elsewhere.
const IN_DATA_DIR: &str = "node-";
const ELSEWHERE: &str = "starling-";

/// The folder that this process has created. [`crate::process::exit::end`] removes it.
static PROCESS_FOLDER: Mutex<Option<PathBuf>> = Mutex::new(None);

/// Creates the folder for a node. `TMPDIR` takes precedence if it can be written to. Otherwise the folder is
/// in the data directory, which a node can always write to and which has the space that it was given. Returns
/// the reason if `TMPDIR` is set and not used. Call this while the process has one thread.
pub fn from_node(data_dir: &Path) -> io::Result<Option<String>> {
    let mut unusable = None;
    if let Some(given) = env::var_os(VARIABLE).filter(|given| !given.is_empty()) {
        match try_to_write(Path::new(&given)).and_then(|()| for_command()) {
            Ok(_) => return Ok(None),
            Err(error) => unusable = Some(format!("{VARIABLE}={}: {error}", given.display())),
        }
    }
    let parent = std::path::absolute(data_dir)?.join(FOLDER);
    match fs::create_dir(&parent) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
        _ => {}
    }
    create(&parent, IN_DATA_DIR)?;
    Ok(unusable)
}

/// Creates a folder for all temporary files of this command or worker, including its threads and child
/// processes. Call this while the process has one thread.
pub fn for_command() -> io::Result<PathBuf> {
    create(&env::temp_dir(), ELSEWHERE)
}

/// Removes the folder of this process before the process ends, or another program replaces it. Returns the
/// parent folder.
pub fn remove() -> PathBuf {
    let Some(mut own) = PROCESS_FOLDER.lock().take() else { return env::temp_dir() };
    let _ = fs::remove_dir_all(&own);
    own.pop();
    own
}

/// Removes the folders of nodes that were killed. Only the node that holds the lock of the data directory may
/// call this.
pub fn remove_leftovers(data_dir: &Path) -> io::Result<()> {
    let own = env::temp_dir();
    for leftover in leftovers(&data_dir.join(FOLDER), own.file_name())? {
        fs::remove_dir_all(leftover)?;
    }
    Ok(())
}

/// Writes a few bytes, which also detects a full disk.
fn try_to_write(folder: &Path) -> io::Result<()> {
    tempfile::tempfile_in(folder)?.write_all(&[0; 4096])
}

fn leftovers(parent: &Path, own: Option<&OsStr>) -> io::Result<Vec<PathBuf>> {
    let entries = match fs::read_dir(parent) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };
    let mut folders = Vec::new();
    for entry in entries {
        let entry = entry?;
        let name = entry.file_name();
        if name.as_encoded_bytes().starts_with(IN_DATA_DIR.as_bytes()) && Some(name.as_os_str()) != own {
            folders.push(entry.path());
        }
    }
    Ok(folders)
}

fn create(parent: &Path, prefix: &str) -> io::Result<PathBuf> {
    let own = tempfile::Builder::new().prefix(prefix).tempdir_in(parent)?.keep();
    // SAFETY: no other thread runs yet that could read the environment at the same time.
    unsafe { env::set_var(VARIABLE, &own) };
    *PROCESS_FOLDER.lock() = Some(own.clone());
    Ok(own)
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
