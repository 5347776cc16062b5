//! Lists the files of the Python runner, which are built into the binary.

use std::path::{Path, PathBuf};
use std::{env, fs, io};

const RUNNER: &str = "python/starling_runner";

fn main() -> io::Result<()> {
    println!("cargo::rerun-if-changed={RUNNER}");
    let mut names = runner_files(Path::new(""))?;
    names.sort();
    let entry = |name: &PathBuf| {
        format!(
            "({name:?}, include_str!(concat!(env!(\"CARGO_MANIFEST_DIR\"), \"/{RUNNER}/\", {name:?}))),\n"
        )
    };
    let out = env::var_os("OUT_DIR").ok_or_else(|| io::Error::other("OUT_DIR is not set"))?;
    fs::write(
        Path::new(&out).join("runner_files.rs"),
        format!("&[{}]", String::from_iter(names.iter().map(entry))),
    )
}

fn runner_files(inner: &Path) -> io::Result<Vec<PathBuf>> {
    let mut names = Vec::new();
    for entry in fs::read_dir(Path::new(RUNNER).join(inner))? {
        let entry = entry?;
        let name = inner.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            names.extend(runner_files(&name)?);
        } else if name.extension().is_some_and(|ending| ending == "py" || ending == "json") {
            names.push(name);
        }
    }
    Ok(names)
}
