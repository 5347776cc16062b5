//! The configuration of a node. The table [`keys`] lists all keys. Their values come from a TOML file, the
//! environment and flags; later sources take precedence.

mod field;
mod keys;
#[cfg(test)]
mod page;
mod settings;
mod sources;

pub(crate) use field::Field;
pub(crate) use keys::KEYS;
pub(crate) use settings::Settings;
pub(crate) use sources::{RawSettings, resolve};
