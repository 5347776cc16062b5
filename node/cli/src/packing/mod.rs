//! Turns files, folders and remote sources into the artifact that a push uploads.

pub(crate) mod artifact;
#[cfg(feature = "tables")]
mod bucket_reader;
pub(crate) mod check_files;
pub(crate) mod local_archive;
pub(crate) mod nested_model;
mod packed_files;
pub(crate) mod push_from;
pub mod source_config;
pub(crate) mod step_files;
