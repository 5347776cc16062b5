//! Reads `.starlingignore`, which leaves files of a model's folder out of a push. It has the syntax of `.gitignore`.

use std::path::Path;

use gix_glob::pattern::Case;
use gix_glob::{Pattern, wildmatch};

use super::BundleError;
use crate::text_file;

pub const IGNORE_FILE: &str = ".starlingignore";
const BYTES_MAX: u64 = 1 << 20;

/// The default leaves nothing out.
#[derive(Default)]
pub struct IgnoreRules(Vec<Pattern>);

impl IgnoreRules {
    /// The rules of a folder. They also leave out their own file. Blocking.
    pub fn new(folder: &Path) -> Result<Self, BundleError> {
        let file = folder.join(IGNORE_FILE);
        if !file.is_file() {
            return Ok(Self::default());
        }
        let text =
            text_file::read_file(&file, BYTES_MAX).map_err(|error| format!("it cannot be read: {error}"));
        let rules = text.and_then(|text| Self::parse(&text));
        rules.map_err(BundleError::IgnoreFile)
    }

    fn parse(text: &str) -> Result<Self, String> {
        let lines = text.split('\n').map(|line| line.strip_suffix('\r').unwrap_or(line)).chain([IGNORE_FILE]);
        let mut patterns = Vec::new();
        for (line, number) in lines.zip(1..).filter(|(line, _)| !line.starts_with('#')) {
            let rule = without_final_spaces(line).map_err(|problem| format!("line {number}: {problem}"))?;
            patterns.extend(gix_glob::parse(rule));
        }
        Ok(Self(patterns))
    }

    /// The rules of a folder's `.gitignore`, without malformed ones and those that ignore the folder `pushed`. Blocking.
    pub(super) fn from_git(folder: &Path, pushed: &Path) -> Self {
        let file = folder.join(".gitignore");
        let bytes = if file.is_file() { std::fs::read(file).unwrap_or_default() } else { Vec::new() };
        let text = String::from_utf8_lossy(&bytes);
        let lines = text.trim_start_matches('\u{feff}').lines().filter(|line| !line.starts_with('#'));
        let mut rules =
            Self(lines.filter_map(|line| gix_glob::parse(without_final_spaces(line).ok()?)).collect());
        if let Ok(name) = pushed.strip_prefix(folder)
            && rules.leaves_out(name, true)
        {
            rules.0.retain(|rule| {
                rule.is_negative() || !with_parents(name).any(|path| applies(rule, path, true))
            });
        }
        rules
    }

    /// `name` is relative to the folder. A negated rule (`!name`) cannot bring back a file whose folder is left out.
    pub fn leaves_out(&self, name: &Path, is_folder: bool) -> bool {
        with_parents(name).any(|path| {
            self.last_match(path, is_folder || path != name).is_some_and(|rule| !rule.is_negative())
        })
    }

    /// Whether a negated rule matches the file itself. One for its folder is no decision about each file in it.
    pub fn allows(&self, name: &Path) -> bool {
        self.last_match(name, false).is_some_and(Pattern::is_negative)
    }

    pub(super) fn last_match(&self, name: &Path, is_folder: bool) -> Option<&Pattern> {
        self.0.iter().rev().find(|rule| applies(rule, name, is_folder))
    }

    /// Whether the folder has this file, and does not leave it out. `file` begins with `folder`.
    pub(crate) fn keeps(&self, folder: &Path, file: &Path) -> bool {
        file.is_file() && !file.strip_prefix(folder).is_ok_and(|name| self.leaves_out(name, false))
    }
}

fn with_parents(name: &Path) -> impl Iterator<Item = &Path> {
    name.ancestors().filter(|path| !path.as_os_str().is_empty())
}

fn applies(rule: &Pattern, name: &Path, is_folder: bool) -> bool {
    let bytes = name.as_os_str().as_encoded_bytes();
    let file_name_start = bytes.iter().rposition(|byte| *byte == b'/').map(|slash| slash + 1);
    let mode = wildmatch::Mode::NO_MATCH_SLASH_LITERAL;
    rule.matches_repo_relative_path(bytes.into(), file_name_start, Some(is_folder), Case::Sensitive, mode)
}

/// Trims unescaped trailing spaces, and refuses a malformed rule. Git lets such a rule match nothing, which would
/// push the files that it should exclude.
fn without_final_spaces(line: &str) -> Result<&str, &'static str> {
    let mut letters = line.char_indices();
    let mut end = 0;
    while let Some((at, letter)) = letters.next() {
        match letter {
            ' ' => {}
            '\\' => {
                end = letters
                    .next()
                    .map(|(at, next)| at + next.len_utf8())
                    .ok_or("a backslash escapes nothing")?
            }
            '[' if !line[at..].contains(']') => return Err("a bracket is not closed"),
            _ => end = at + letter.len_utf8(),
        }
    }
    Ok(&line[..end])
}
