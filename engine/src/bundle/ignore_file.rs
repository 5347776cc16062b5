//! Reads `.starlingignore`, which leaves files of a model's folder out of a push. It has the syntax of `.gitignore`.

use std::path::Path;

use glob::{MatchOptions, Pattern};

use super::BundleError;
use crate::text_file;

pub const IGNORE_FILE: &str = ".starlingignore";
const BYTES_MAX: u64 = 1 << 20;
const AS_IN_GIT: MatchOptions = MatchOptions {
    case_sensitive: true,
    require_literal_separator: true,
    require_literal_leading_dot: false,
};

/// The default leaves nothing out.
#[derive(Default)]
pub(crate) struct IgnoreRules(Vec<Rule>);

struct Rule {
    pattern: Pattern,
    is_exception: bool,
    is_for_folders: bool,
}

impl IgnoreRules {
    /// The rules of a folder. They also leave out their own file. Blocking.
    pub(crate) fn of(folder: &Path) -> Result<Self, BundleError> {
        let file = folder.join(IGNORE_FILE);
        if !file.is_file() {
            return Ok(Self::default());
        }
        let text = text_file::read_file(&file, BYTES_MAX).map_err(|error| format!("cannot be read: {error}"));
        let rules = text.and_then(|text| Self::parse(&text));
        rules.map_err(|reason| BundleError::Member { name: IGNORE_FILE.to_owned(), reason })
    }

    fn parse(text: &str) -> Result<Self, String> {
        let lines = text.lines().chain([IGNORE_FILE]).zip(1..);
        let rules = lines.filter(|(line, _)| !line.trim().is_empty() && !line.starts_with('#'));
        let parsed =
            rules.map(|(line, number)| Rule::parse(line).map_err(|error| format!("line {number}: {error}")));
        parsed.collect::<Result<_, _>>().map(Self)
    }

    /// `name` is relative to the folder. No exception brings back a file whose folder is left out.
    pub(crate) fn leaves_out(&self, name: &Path, is_folder: bool) -> bool {
        name.ancestors().filter(|path| !path.as_os_str().is_empty()).any(|path| {
            let applies = |rule: &&Rule| {
                (is_folder || path != name || !rule.is_for_folders)
                    && rule.pattern.matches_path_with(path, AS_IN_GIT)
            };
            self.0.iter().rev().find(applies).is_some_and(|rule| !rule.is_exception)
        })
    }
}

impl Rule {
    fn parse(line: &str) -> Result<Self, &'static str> {
        let trimmed = line.trim_end_matches(' ');
        let line = if trimmed.ends_with('\\') { line.get(..=trimmed.len()).unwrap_or(line) } else { trimmed };
        let (is_exception, line) = line.strip_prefix('!').map_or((false, line), |rest| (true, rest));
        let (is_for_folders, line) = line.strip_suffix('/').map_or((false, line), |rest| (true, rest));
        let anywhere = if line.contains('/') { "" } else { "**/" };
        let parts = line.strip_prefix('/').unwrap_or(line).split('/').map(in_glob_syntax);
        let mut text = anywhere.to_owned() + &parts.collect::<Result<Vec<_>, _>>()?.join("/");
        // In Git, `a/**` matches what is inside `a`, and not `a` itself.
        if text.ends_with("**") {
            text.push_str("/*");
        }
        Ok(Self { pattern: Pattern::new(&text).map_err(|error| error.msg)?, is_exception, is_for_folders })
    }
}

/// Translates the part of a pattern between two slashes.
fn in_glob_syntax(part: &str) -> Result<String, &'static str> {
    if part == "**" {
        return Ok(part.to_owned());
    }
    if part.contains("[:") {
        return Err("classes such as [:digit:] are not supported; write a range such as [0-9]");
    }
    let (mut text, mut letters) = (String::new(), part.chars());
    while let Some(letter) = letters.next() {
        match letter {
            '\\' => {
                text += &Pattern::escape(&letters.next().ok_or("a backslash escapes nothing")?.to_string())
            }
            '*' if text.ends_with('*') => {}
            '^' if text.ends_with('[') => text.push('!'),
            letter => text.push(letter),
        }
    }
    Ok(text)
}
