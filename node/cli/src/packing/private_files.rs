//! Refuses to upload files that look like secrets, tables that Git ignores or that the model cannot read, and pickles
//! with training rows, until `.starlingignore` decides.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use starling_engine::bundle::{Contents, GitIgnore, IGNORE_FILE, IgnoreRules, holds_training_rows};
use starling_engine::{SAMPLE_TABLES, prediction_tables};
use starling_strings::list_first;

use crate::CliError;

/// A refusal names this many files of each kind. With more files, the tables of a folder share a rule.
const NAMES_MAX: usize = 10;
/// The header of a private key appears within this many bytes, also after a certificate or inside JSON.
const HEAD_BYTES: u64 = 8 << 10;
/// The first line of a key has 64 characters or more, unless it was wrapped again.
const KEY_CHARACTERS_MIN: usize = 40;
const KEY_EXTENSIONS: [&str; 5] = ["p12", "pfx", "jks", "keystore", "ppk"];
const CREDENTIALS: [&str; 10] = [
    ".envrc",
    ".netrc",
    ".pypirc",
    ".pgpass",
    ".git-credentials",
    ".databrickscfg",
    "credentials.json",
    "id_rsa",
    "id_ecdsa",
    "id_ed25519",
];
const CREDENTIAL_FOLDERS: [&str; 5] = [".ssh", ".aws", ".azure", ".kube", ".docker"];
const TABLE_EXTENSIONS: [&str; 14] = [
    "csv", "tsv", "parquet", "jsonl", "ndjson", "xlsx", "xls", "feather", "arrow", "avro", "orc", "sqlite",
    "db", "duckdb",
];
const COMPRESSIONS: [&str; 6] = [".gz", ".bz2", ".xz", ".zst", ".lz4", ".zip"];

/// Checks the files that a push packs from a folder. Blocks on file I/O.
pub(super) fn check_contents(contents: &Contents) -> Result<(), CliError> {
    let Some(folder) = contents.folder() else {
        return contents.files().values().map(PathBuf::as_path).try_for_each(check_file);
    };
    let samples = SAMPLE_TABLES.into_iter().map(str::to_owned).chain(prediction_tables());
    let samples = Vec::from_iter(samples.filter_map(|name| contents.file(&name)?.canonicalize().ok()));
    let names = contents.files().values().filter_map(|file| file.strip_prefix(folder).ok()?.to_str());
    let is_sample = |name: &str| folder.join(name).canonicalize().is_ok_and(|file| samples.contains(&file));
    let unread = contents.unread_tables(|name| table_extension(name).is_some());
    check(folder, &read_rules(folder)?, &names.collect(), &unread, is_sample)
}

/// Checks a file that is pushed without its folder. The rules of that folder can allow it. Blocks on file I/O.
pub(super) fn check_file(file: &Path) -> Result<(), CliError> {
    let (Some(folder), Some(name)) = (file.parent(), file.file_name()) else { return Ok(()) };
    if !holds_training_rows(file) || read_rules(folder)?.allows(Path::new(name)) {
        return Ok(());
    }
    Err(training_rows_error(folder, &name.to_string_lossy()))
}

fn training_rows_error(folder: &Path, name: &str) -> CliError {
    CliError::Local(format!(
        "nothing was uploaded: {name} holds the training rows of a statsmodels model. Push the results with the \
         Python client, or pickle `starling_client.stats_results.without_rows(results)`.\n\
         To upload the rows, add this line to {}.\n!/{}",
        folder.join(IGNORE_FILE).display(),
        escaped(name),
    ))
}

/// Checks a tar, which is uploaded as it is. The node reports one that cannot be read. Blocks on file I/O.
pub(super) fn check_tar(path: &Path) -> Result<(), CliError> {
    let Ok(mut archive) = File::open(path).map(tar::Archive::new) else { return Ok(()) };
    let mut secrets = Vec::new();
    for member in archive.entries_with_seek().into_iter().flatten().map_while(Result::ok) {
        let name = String::from_utf8_lossy(&member.path_bytes()).trim_start_matches("./").to_owned();
        if member.size() > 0 && (is_named_like_a_secret(&name) || has_private_key(member)) {
            secrets.push(name);
        }
    }
    if secrets.is_empty() {
        return Ok(());
    }
    Err(CliError::Local(format!(
        "nothing was uploaded: {} in {} may hold secrets. Unpack it, and push the folder",
        list_first(&secrets, NAMES_MAX),
        path.display()
    )))
}

pub(super) fn read_rules(folder: &Path) -> Result<IgnoreRules, CliError> {
    IgnoreRules::new(folder).map_err(|error| CliError::Local(format!("{}: {error}", folder.display())))
}

/// `names` are all files to upload, relative to `folder`. `unread` has the paths of the tables that the model
/// cannot read. Files that the user `has_chosen` pass. Blocks on file I/O.
pub(super) fn check(
    folder: &Path,
    rules: &IgnoreRules,
    names: &BTreeSet<&str>,
    unread: &BTreeSet<&Path>,
    has_chosen: impl Fn(&str) -> bool,
) -> Result<(), CliError> {
    let mut git = GitIgnore::new(folder);
    let mut secrets = Vec::new();
    let mut tables = Vec::new();
    let mut needless = Vec::new();
    let mut with_rows = None;
    for &name in names {
        let file = folder.join(name);
        let is_empty = file.metadata().is_ok_and(|metadata| metadata.len() == 0);
        if is_empty || rules.allows(Path::new(name)) || has_chosen(name) {
            continue;
        }
        if is_named_like_a_secret(name) || File::open(&file).is_ok_and(has_private_key) {
            secrets.push(name);
        } else if table_extension(name).is_some() && git.ignores(Path::new(name)) {
            tables.push(name);
        } else if unread.contains(file.as_path()) {
            needless.push(name);
        } else if with_rows.is_none() && holds_training_rows(&file) {
            with_rows = Some(name);
        }
    }

    let mut reasons = Vec::new();
    if !secrets.is_empty() {
        reasons.push(format!("{} may hold secrets", list_first(&secrets, NAMES_MAX)));
    }
    if !tables.is_empty() {
        let plural = if tables.len() == 1 { "" } else { "s" };
        reasons.push(format!("Git ignores the table{plural} {}", list_first(&tables, NAMES_MAX)));
    }
    if !needless.is_empty() {
        let listed = list_first(&needless, NAMES_MAX);
        reasons.push(format!("the model does not seem to read the data in {listed}"));
    }
    if reasons.is_empty() {
        return with_rows.map_or(Ok(()), |name| Err(training_rows_error(folder, name)));
    }
    Err(CliError::Local(format!(
        "nothing was uploaded: {}.\nAdd these lines to {}. To upload a file, put ! before its line.\n{}",
        reasons.join(", and "),
        folder.join(IGNORE_FILE).display(),
        Vec::from_iter(rules_for(&secrets.into_iter().chain(tables).chain(needless).collect(), names))
            .join("\n"),
    )))
}

/// Returns rules that match the `refused` files, and no other file of `all`.
fn rules_for(refused: &BTreeSet<&str>, all: &BTreeSet<&str>) -> BTreeSet<String> {
    let too_wide = BTreeSet::from_iter(all.difference(refused).copied().filter_map(wildcard_rule));
    let rules = refused.iter().map(|name| match wildcard_rule(name) {
        Some(rule) if refused.len() > NAMES_MAX && !too_wide.contains(&rule) => rule,
        _ => format!("/{}", escaped(name)),
    });
    rules.collect()
}

/// Returns the rule for all tables with this one's folder and extension.
fn wildcard_rule(name: &str) -> Option<String> {
    let folder = &name[..name.rfind('/').map_or(0, |slash| slash + 1)];
    Some(format!("/{}*.{}", escaped(folder), table_extension(name)?))
}

fn escaped(name: &str) -> String {
    let letters = name.chars().map(|letter| match letter {
        '\\' | '*' | '?' | '[' | ']' | ' ' => format!("\\{letter}"),
        // A rule cannot contain a line break.
        '\n' | '\r' => "?".to_owned(),
        _ => letter.to_string(),
    });
    letters.collect()
}

/// Returns an extension such as `csv` or `CSV.gz`, or `None` if the file is not a table.
fn table_extension(name: &str) -> Option<&str> {
    let lower = name.to_ascii_lowercase();
    let plain = COMPRESSIONS.iter().find_map(|suffix| lower.strip_suffix(*suffix)).unwrap_or(lower.as_str());
    let (stem, extension) = plain.rsplit_once('.')?;
    TABLE_EXTENSIONS.contains(&extension).then(|| &name[stem.len() + 1..])
}

fn is_named_like_a_secret(name: &str) -> bool {
    let (folders, file) = name.rsplit_once('/').unwrap_or(("", name));
    let extension = file.rsplit_once('.').map(|(_, extension)| extension).unwrap_or_default();
    let is_template =
        file.split(['.', '-', '_']).any(|word| ["example", "sample", "template"].contains(&word));
    let has_variables = extension == "env" || file.starts_with(".env.");
    let is_login =
        ["credentials", "config", "config.json"].contains(&file) || file.to_lowercase().contains("token");
    CREDENTIALS.contains(&file)
        || KEY_EXTENSIONS.contains(&extension)
        || has_variables && !is_template
        || is_login && folders.split('/').any(|folder| CREDENTIAL_FOLDERS.contains(&folder))
}

/// The header alone does not count, because libraries that parse keys quote it.
fn has_private_key(file: impl Read) -> bool {
    let mut head = Vec::new();
    let _ = file.take(HEAD_BYTES).read_to_end(&mut head);
    // In JSON and in code, the line breaks are escaped.
    let text = String::from_utf8_lossy(&head).replace("\\n", "\n").replace("\\r", "\r");
    text.split("PRIVATE KEY-----").skip(1).any(|rest| {
        let body = rest.trim_start_matches([' ', '\t', '\r', '\n', '"', '\'']);
        let base64 = body.bytes().take_while(|byte| byte.is_ascii_alphanumeric() || b"+/".contains(byte));
        base64.count() >= KEY_CHARACTERS_MIN || body.starts_with("Proc-Type: 4,ENCRYPTED")
    })
}
