//! Tells the user what a push packs, and warns of files that rarely belong to a model.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use indicatif::HumanBytes;
use starling_engine::bundle::IGNORE_FILE;

/// Most files that a warning names.
const NAMES_SHOWN_MAX: usize = 10;
/// A key names its kind within this many bytes, also after a certificate or inside JSON.
const HEAD_BYTES: u64 = 8 << 10;
const KEY_ENDINGS: [&str; 5] = ["p12", "pfx", "jks", "keystore", "ppk"];
const CREDENTIALS: [&str; 8] = [
    ".env",
    ".envrc",
    ".netrc",
    ".pypirc",
    ".pgpass",
    ".git-credentials",
    ".databrickscfg",
    "credentials.json",
];
const CREDENTIAL_FOLDERS: [&str; 5] = [".ssh", ".aws", ".azure", ".kube", ".docker"];

/// Returns the lines to print. `files` are by their names in the bundle. Blocking.
pub(super) fn remarks(files: &BTreeMap<String, PathBuf>) -> Vec<String> {
    let bytes = files.values().filter_map(|file| file.metadata().ok()).map(|file| file.len()).sum();
    let count = if files.len() == 1 { "1 file".to_owned() } else { format!("{} files", files.len()) };
    let mut lines = vec![format!("packed {count} ({})", HumanBytes(bytes))];
    let environments: BTreeSet<&str> = files.keys().filter_map(|name| environment_of(name)).collect();
    let outside =
        files.iter().filter(|(name, _)| !environments.iter().any(|folder| name.starts_with(folder)));
    let secrets = outside.filter(|(name, file)| is_named_like_a_secret(name) || has_private_key(file));
    let secrets = Vec::from_iter(secrets.map(|(name, _)| name.as_str()));
    let environments =
        environments.into_iter().map(|folder| if folder.is_empty() { "./" } else { folder }).collect();
    for (names, problem) in [
        (
            secrets,
            "may hold secrets, which every node, every backup and everyone who may pull the model will have",
        ),
        (environments, "is a virtual environment, which nodes do not use"),
    ] {
        if !names.is_empty() {
            let more = if names.len() > NAMES_SHOWN_MAX { ", …" } else { "" };
            let names = names[..names.len().min(NAMES_SHOWN_MAX)].join(", ");
            lines.push(format!(
                "warning: {names}{more} {problem}; list such files in {IGNORE_FILE} to leave them out"
            ));
        }
    }
    lines
}

/// The folder of the virtual environment that this file marks, with its final slash.
fn environment_of(name: &str) -> Option<&str> {
    let folder = name.strip_suffix("pyvenv.cfg").or_else(|| name.strip_suffix("conda-meta/history"))?;
    (folder.is_empty() || folder.ends_with('/')).then_some(folder)
}

fn is_named_like_a_secret(name: &str) -> bool {
    let (folders, file) = name.rsplit_once('/').unwrap_or(("", name));
    let ending = file.rsplit_once('.').map(|(_, ending)| ending).unwrap_or_default();
    let is_template = ["example", "sample", "template"].contains(&ending);
    CREDENTIALS.contains(&file)
        || KEY_ENDINGS.contains(&ending)
        || ending == "env"
        || file.starts_with(".env.") && !is_template
        || ["id_rsa", "id_ecdsa", "id_ed25519"].contains(&file)
        || folders.split('/').any(|folder| CREDENTIAL_FOLDERS.contains(&folder))
}

fn has_private_key(file: &Path) -> bool {
    let mut head = Vec::new();
    let _ = File::open(file).and_then(|file| file.take(HEAD_BYTES).read_to_end(&mut head));
    String::from_utf8_lossy(&head).contains("PRIVATE KEY-----")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_and_environments_are_named_and_other_files_only_counted() {
        let folder = tempfile::tempdir().unwrap();
        let key = "-----BEGIN PRIVATE KEY-----";
        let files = [
            ("model.py", "pass"),
            (".env.example", ""),
            ("ca.pem", "-----BEGIN CERTIFICATE-----"),
            (".env", ""),
            ("conf/.env.prod", ""),
            ("conf/signer.txt", key),
            ("venv/pyvenv.cfg", ""),
            ("venv/lib/test.pem", key),
        ];
        let written = files.into_iter().enumerate().map(|(number, (name, text))| {
            let file = folder.path().join(number.to_string());
            std::fs::write(&file, text).unwrap();
            (name.to_owned(), file)
        });
        let lines = remarks(&written.collect());
        assert_eq!(lines[0], "packed 8 files (85 B)");
        assert!(
            lines[1].starts_with("warning: .env, conf/.env.prod, conf/signer.txt may hold secrets"),
            "{lines:?}"
        );
        assert!(lines[2].starts_with("warning: venv/ is a virtual environment"), "{lines:?}");
    }
}
