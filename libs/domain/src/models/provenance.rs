//! Who pushed a version, when, and with which notes. A provenance is set at the push and never changes.

use std::collections::BTreeMap;

use serde::Serialize;

use crate::codec::{Decode, Encode};
use crate::{FeatureLevel, Principal, WallTime};

/// Feature level from which a version has a [`Provenance`] and [`super::Version::is_detector`].
pub const PROVENANCE_SINCE: FeatureLevel = FeatureLevel::new(21);
pub const NOTES_MAX: usize = 16;
/// Maximum size of all names and texts of a version's notes together.
pub const NOTES_BYTES_MAX: usize = 2 << 10;

/// Texts by name, such as `commit`.
pub type Notes = BTreeMap<String, String>;

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode, Serialize)]
pub struct Provenance {
    pub pushed_by: Principal,
    /// By the clock of the node that received the push.
    pub pushed_at: WallTime,
    pub notes: Notes,
}

/// No variant quotes a note's text, which may hold a secret.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NoteError {
    #[error("a version has at most {NOTES_MAX} notes, and {0} were given; remove some")]
    TooMany(usize),
    #[error(
        "a version's notes have at most {NOTES_BYTES_MAX} bytes together, and {0} were given; shorten them"
    )]
    TooLarge(usize),
    #[error("a note's name consists of letters, digits, '.', '_' and '-', such as `data` or `sample.rows`")]
    InvalidName,
    #[error("the note `{0}` has a control character, such as a line break; write it as one line of text")]
    ControlCharacter(String),
    #[error("the note `{0}` has a URL with a password, and notes are kept for good; remove the password")]
    Password(String),
}

/// Checks the notes of a push. An empty note only removes an automatic one, so it counts toward no limit.
pub fn check_notes(notes: &Notes) -> Result<(), NoteError> {
    for (name, text) in notes {
        if name.is_empty() || !name.chars().all(|letter| letter.is_alphanumeric() || "._-".contains(letter)) {
            return Err(NoteError::InvalidName);
        }
        if text.chars().any(char::is_control) {
            return Err(NoteError::ControlCharacter(name.clone()));
        }
        if has_url_with_password(text) {
            return Err(NoteError::Password(name.clone()));
        }
    }

    let stored = notes.iter().filter(|(_, text)| !text.is_empty());
    let sizes = Vec::from_iter(stored.map(|(name, text)| name.len() + text.len()));
    if sizes.len() > NOTES_MAX {
        return Err(NoteError::TooMany(sizes.len()));
    }
    let size_bytes = sizes.iter().sum();
    if size_bytes > NOTES_BYTES_MAX {
        return Err(NoteError::TooLarge(size_bytes));
    }
    Ok(())
}

/// The notes to store. An explicit note wins, and an empty one removes its name. An automatic note never fails a push:
/// if it breaks a rule, it is left out.
pub fn merge_notes(explicit: &Notes, automatic: &Notes) -> Result<Notes, NoteError> {
    check_notes(explicit)?;
    let mut notes = explicit.clone();
    for (name, text) in automatic.iter().filter(|(name, _)| !explicit.contains_key(*name)).take(NOTES_MAX) {
        notes.insert(name.clone(), text.clone());
        if check_notes(&notes).is_err() {
            notes.remove(name);
        }
    }
    notes.retain(|_, text| !text.is_empty());
    Ok(notes)
}

fn has_url_with_password(text: &str) -> bool {
    text.split("://").skip(1).any(|rest| {
        let authority = rest.split(['/', '?', '#', ' ']).next().unwrap_or_default();
        let credentials = authority.rsplit_once('@').and_then(|(user, _)| user.split_once(':'));
        credentials.is_some_and(|(_, password)| !password.is_empty())
    })
}
