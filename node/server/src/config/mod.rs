//! The configuration of a node. The table [`keys`] lists all keys. Their values come from a TOML file, the
//! environment and flags; later sources take precedence.

mod args;
mod field;
mod keys;
#[cfg(test)]
mod page;
mod settings;
mod sources;

pub use args::ServeArgs;
pub(crate) use field::Field;
pub(crate) use keys::KEYS;
pub use settings::Settings;
pub use sources::{RawSettings, resolve};
