//! Finds out whether the `.gitignore` files in and above a model's folder ignore one of its files.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use super::IgnoreRules;

pub struct GitIgnore {
    folder: PathBuf,
    /// The root of the repository, or `folder` if it is in none.
    root: PathBuf,
    /// The rules that were read so far, by their folder.
    rules: BTreeMap<PathBuf, IgnoreRules>,
}

impl GitIgnore {
    /// Blocking.
    pub fn new(folder: &Path) -> Self {
        let folder = folder.canonicalize().unwrap_or_else(|_| folder.to_owned());
        let root = folder.ancestors().find(|above| above.join(".git").exists());
        let root = root.unwrap_or(folder.as_path()).to_owned();
        Self { folder, root, rules: BTreeMap::new() }
    }

    /// For a temporary copy, which does not belong to the repository around it.
    pub fn without_repository(self) -> Self {
        Self { root: self.folder.clone(), ..self }
    }

    /// `name` is relative to the folder. Rules that ignore the folder itself do not count. Blocking.
    pub fn ignores(&mut self, name: &Path) -> bool {
        let file = self.folder.join(name);
        let depth = name.components().count();
        file.ancestors().take(depth).any(|path| self.ignores_entry(path, path != file.as_path()))
    }

    /// The nearest `.gitignore` with a matching rule decides.
    fn ignores_entry(&mut self, path: &Path, is_folder: bool) -> bool {
        for above in path.ancestors().skip(1).take_while(|above| above.starts_with(&self.root)) {
            let rules = self.rules.entry(above.to_owned());
            let rules = rules.or_insert_with(|| IgnoreRules::from_git(above, &self.folder));
            if let Some(rule) = rules.last_match(path.strip_prefix(above).unwrap_or(path), is_folder) {
                return !rule.is_negative();
            }
        }
        false
    }
}
