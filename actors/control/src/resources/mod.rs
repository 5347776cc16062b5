//! Resources that people declare in documents. Each kind has a typed struct, and all kinds are read, checked
//! and looked after in the same way. See `docs/internals/adding-a-resource-kind.md`.

pub mod controller;
mod desk;
pub mod document;
mod field_error;
pub mod kinds;
pub mod notices;
pub mod secret;

pub use desk::ResourceDesk;
pub use document::Document;
pub use field_error::FieldError;
pub use kinds::{KINDS, Kind, KnownKind, all_of};
pub use secret::{Secret, Unreadable};
