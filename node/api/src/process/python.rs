//! Finds the Python that runs models, for nodes and for `starling run`.

use std::env;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

const DEFAULT_PROGRAM: &str = "python3";

#[derive(Debug, thiserror::Error)]
pub enum InterpreterError {
    #[error("'{}' is not an executable program on this machine", .0.display())]
    NotFound(PathBuf),
    #[error("'{}': {}", .0.display(), .1)]
    Path(PathBuf, std::io::Error),
}

/// Finds the interpreter that the user specified: a path, or a program on `PATH`.
pub fn named(program: &Path) -> Result<PathBuf, InterpreterError> {
    let has_folder = program.parent().is_some_and(|folder| !folder.as_os_str().is_empty());
    let found =
        if has_folder { Some(program.to_owned()).filter(|path| is_program(path)) } else { on_path(program) };
    let found = found.ok_or_else(|| InterpreterError::NotFound(program.to_owned()))?;
    // Models run in folders of their own.
    std::path::absolute(&found).map_err(|error| InterpreterError::Path(found, error))
}

/// Finds the default interpreter. One next to this binary belongs to the environment that both were installed
/// into.
pub fn usual() -> Option<PathBuf> {
    let binary = env::current_exe().ok();
    let sibling = binary.as_deref().and_then(Path::parent).map(|folder| folder.join(DEFAULT_PROGRAM));
    sibling.filter(|path| is_program(path)).or_else(|| named(Path::new(DEFAULT_PROGRAM)).ok())
}

fn on_path(program: &Path) -> Option<PathBuf> {
    let folders = env::var_os("PATH").unwrap_or_default();
    let folders = env::split_paths(&folders).filter(|folder| folder.is_absolute());
    folders.map(|folder| folder.join(program)).find(|path| is_program(path))
}

fn is_program(path: &Path) -> bool {
    path.metadata().is_ok_and(|file| file.is_file() && file.permissions().mode() & 0o111 != 0)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use super::*;

    fn named(program: &Path) -> Result<PathBuf, String> {
        super::named(program).map_err(|error| error.to_string())
    }

    #[test]
    fn a_name_is_searched_on_the_path_and_a_path_is_taken_as_it_is() {
        assert!(named(Path::new("sh")).unwrap().ends_with("sh"));
        assert_eq!(named(Path::new("/bin/sh")), Ok(PathBuf::from("/bin/sh")));
        let folder = tempfile::tempdir().unwrap();
        // A link in a virtual environment tells Python where its packages are, so it is not resolved.
        let link = folder.path().join("python3");
        symlink("/bin/sh", &link).unwrap();
        assert_eq!(named(&link), Ok(link));
        let text = folder.path().join("notes");
        fs::write(&text, "no program").unwrap();
        for invalid in [text.as_path(), folder.path(), Path::new("no-such-python"), Path::new("/no/python")] {
            let refused = format!("'{}' is not an executable program on this machine", invalid.display());
            assert_eq!(named(invalid), Err(refused));
        }
    }
}
