//! Refuses to upload files that look like secrets, tables that Git ignores or that the model cannot read, and pickles
//! with training rows, until `.starlingignore` decides.
//!
//! An `original` names the tar or the source of which the files are a temporary copy, where nobody can add rules.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use starling_strings::list_first;
use tar::EntryType;
use tempfile::TempDir;

use super::training_rows::{TrainingRows, training_rows};
use super::{BundleError, Contents, GitIgnore, IGNORE_FILE, IgnoreRules, inner_path, is_bundle, unpack};
use crate::{SAMPLE_TABLES, prediction_tables};

/// The rules of a folder with links to steps that the user has named. Each is checked like a file that is pushed alone.
pub const NAMED_STEPS_RULES: &str = "# Links to named steps\n!*";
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

/// Checks the files that a push packs. Blocks on file I/O.
pub fn check_contents(contents: &Contents, original: Option<&str>) -> Result<(), BundleError> {
    let mut files = contents.files().values();
    let Some(folder) = contents.folder() else {
        return files.try_for_each(|file| check_alone(file, original));
    };
    if std::fs::read(folder.join(IGNORE_FILE)).is_ok_and(|rules| rules == NAMED_STEPS_RULES.as_bytes()) {
        return files.try_for_each(|link| {
            check_alone(&link.canonicalize().map_err(|error| BundleError::io(link, error))?, original)
        });
    }
    let samples = Vec::from_iter(sample_names().filter_map(|name| contents.file(&name)?.canonicalize().ok()));
    let names = files.filter_map(|file| file.strip_prefix(folder).ok()?.to_str());
    let is_sample = |name: &str| folder.join(name).canonicalize().is_ok_and(|file| samples.contains(&file));
    let unread = contents.unread_tables(is_table);
    check(folder, &read_rules(folder)?, &names.collect(), &unread, is_sample, original)
}

/// Checks a file that is uploaded as it is. A tar is unpacked below `scratch` meanwhile. Blocks on file I/O.
pub fn check_file(file: &Path, scratch: &Path, original: Option<&str>) -> Result<(), BundleError> {
    if !is_bundle(file)? {
        return check_alone(file, original);
    }
    let folder = TempDir::new_in(scratch).map_err(|error| BundleError::io(scratch, error))?;
    let name = file.display().to_string();
    check_tar(file, folder.path(), Some(original.unwrap_or(&name)))
}

/// Checks a file that is pushed without its folder. The rules of that folder can allow it.
fn check_alone(file: &Path, original: Option<&str>) -> Result<(), BundleError> {
    let (Some(folder), Some(name)) = (file.parent(), file.file_name()) else { return Ok(()) };
    match training_rows(file) {
        Some(rows) if !read_rules(folder)?.allows(Path::new(name)) => {
            Err(training_rows_error(rows, &name.to_string_lossy(), &rules_file(folder, original)))
        }
        _ => Ok(()),
    }
}

/// All members are uploaded, also those that a push of the folder would leave out.
fn check_tar(path: &Path, folder: &Path, original: Option<&str>) -> Result<(), BundleError> {
    match unpack(path, folder) {
        // The node refuses such a tar.
        Ok(()) | Err(BundleError::Member { .. } | BundleError::TooMany { .. }) => {}
        Err(error) => return Err(error),
    }
    let mut archive = tar::Archive::new(File::open(path).map_err(|error| BundleError::io(path, error))?);
    let mut names = Vec::new();
    for member in archive.entries_with_seek().into_iter().flatten().map_while(Result::ok) {
        let name = String::from_utf8_lossy(&member.path_bytes()).trim_start_matches("./").to_owned();
        if member.header().entry_type() == EntryType::Regular && inner_path(&name).is_ok() {
            names.push(name);
        }
    }

    let contents = Contents::new(folder, &[]).ok();
    let tables = Vec::from_iter(names.iter().filter(|name| is_table(name)).map(|name| folder.join(name)));
    let mut unread = BTreeSet::new();
    if let Some(contents) = &contents {
        unread = contents.unread_tables(is_table);
        let left_out = tables.iter().filter(|table| contents.files().values().all(|file| file != *table));
        unread.extend(left_out.map(PathBuf::as_path));
    }
    let is_sample = |name: &str| sample_names().any(|sample| sample == name);
    let names = BTreeSet::from_iter(names.iter().map(String::as_str));
    check(folder, &read_rules(folder)?, &names, &unread, is_sample, original)
}

fn sample_names() -> impl Iterator<Item = String> {
    SAMPLE_TABLES.into_iter().map(str::to_owned).chain(prediction_tables())
}

/// Where the user adds rules.
fn rules_file(folder: &Path, original: Option<&str>) -> String {
    match original {
        Some(name) => format!("{IGNORE_FILE} in a folder with the files of {name}, and push that folder"),
        None => folder.join(IGNORE_FILE).display().to_string(),
    }
}

fn training_rows_error(rows: TrainingRows, name: &str, rules_file: &str) -> BundleError {
    let problem = match rows {
        TrainingRows::Found => {
            "holds the training rows of a statsmodels model. Push the results with the Python client, or pickle \
             `starling_client.stats_results.without_rows(results)`.\nTo upload the rows"
        }
        TrainingRows::Unknown => {
            "cannot be searched for training rows, because its compression needs `python3` with the modules lzma \
             and bz2. Install that, or compress the file with gzip.\nTo upload it unchecked"
        }
    };
    BundleError::Private(format!("{name} {problem}, add this line to {rules_file}.\n!/{}", escaped(name)))
}

/// The error names the folder. Blocks on file I/O.
pub fn read_rules(folder: &Path) -> Result<IgnoreRules, BundleError> {
    IgnoreRules::new(folder).map_err(|error| BundleError::NoModel(format!("{}: {error}", folder.display())))
}

/// `names` are all files to upload, relative to `folder`. `unread` has the paths of the tables that the model
/// cannot read. Files that the user `has_chosen` pass. Blocks on file I/O.
pub fn check(
    folder: &Path,
    rules: &IgnoreRules,
    names: &BTreeSet<&str>,
    unread: &BTreeSet<&Path>,
    has_chosen: impl Fn(&str) -> bool,
    original: Option<&str>,
) -> Result<(), BundleError> {
    let git = GitIgnore::new(folder);
    let mut git = if original.is_some() { git.without_repository() } else { git };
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
        } else if is_table(name) && git.ignores(Path::new(name)) {
            tables.push(name);
        } else if unread.contains(file.as_path()) {
            needless.push(name);
        } else if with_rows.is_none() {
            with_rows = training_rows(&file).map(|rows| (rows, name));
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
    let rules_file = rules_file(folder, original);
    if reasons.is_empty() {
        return with_rows.map_or(Ok(()), |(rows, name)| Err(training_rows_error(rows, name, &rules_file)));
    }
    Err(BundleError::Private(format!(
        "{}.\nAdd these lines to {rules_file}. To upload a file, put ! before its line.\n{}",
        reasons.join(", and "),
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

fn is_table(name: &str) -> bool {
    table_extension(name).is_some()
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
