//! Lists the files that belong to a model of Python: all of its folder, except for those that tools leave
//! there.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use super::{BundleError, IGNORE_FILE, IgnoreRules, MEMBERS_MAX};

const LEFT_OUT: [&str; 3] = ["__pycache__", ".git", ".venv"];

/// Returns the files by their names in the folder, such as `weights/a.bin`. A link to a file counts as the file.
/// Blocking.
///
/// # Errors
/// There are too many files, or something that is neither a file nor a folder.
pub(crate) fn python_files(
    folder: &Path,
    ignored: &IgnoreRules,
) -> Result<BTreeMap<String, PathBuf>, BundleError> {
    let mut files = BTreeMap::new();
    let mut folders = vec![String::new()];
    while let Some(inner) = folders.pop() {
        let path = folder.join(&inner);
        let cannot_read = |error| BundleError::io(&path, error);
        for entry in fs::read_dir(&path).map_err(cannot_read)? {
            let entry = entry.map_err(cannot_read)?;
            let refuse = |name: String, reason: &str| BundleError::Member { name, reason: reason.to_owned() };
            let name = match entry.file_name().into_string() {
                Ok(name) if LEFT_OUT.contains(&name.as_str()) => continue,
                Ok(name) => format!("{inner}{name}"),
                Err(name) => {
                    return Err(refuse(name.to_string_lossy().into_owned(), "its name is not UTF-8"));
                }
            };
            if ignored.leaves_out(Path::new(&name), entry.path().is_dir()) {
                continue;
            }
            if entry.file_type().map_err(cannot_read)?.is_dir() {
                folders.push(format!("{name}/"));
                continue;
            }
            if !entry.path().is_file() {
                let reason =
                    "it is no file; `cp -rL FOLDER COPY` copies a folder with what its links lead to";
                return Err(in_environment(folder, &name).unwrap_or_else(|| refuse(name, reason)));
            }
            if files.len() == MEMBERS_MAX {
                let too_many = BundleError::TooMany { what: "files in the folder", limit: MEMBERS_MAX };
                return Err(in_environment(folder, &name).unwrap_or(too_many));
            }
            files.insert(name, entry.path());
        }
    }
    Ok(files)
}

/// If a file that cannot be packed lies in a virtual environment, that is the real mistake.
fn in_environment(folder: &Path, name: &str) -> Option<BundleError> {
    let is_environment =
        |inner: &&Path| ["pyvenv.cfg", "conda-meta"].iter().any(|it| folder.join(inner).join(it).exists());
    let inner =
        Path::new(name).ancestors().filter(|inner| !inner.as_os_str().is_empty()).find(is_environment)?;
    let name = format!("{}/", inner.display());
    let reason =
        format!("it is a virtual environment, which nodes do not use; add the line {name} to {IGNORE_FILE}");
    Some(BundleError::Member { name, reason })
}
