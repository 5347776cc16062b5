//! Releasing: pushes a version, and checks it before it gets traffic.

pub(crate) mod checks;
pub(crate) mod push;
