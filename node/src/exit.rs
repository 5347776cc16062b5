//! Exit codes of `starling`, documented in docs/reference/cli-conventions.md.

/// The command failed; the reason is on stderr.
pub const FAILED: u8 = 1;
/// A flag or setting is wrong. Nothing was done, and another try would fail in the same way.
pub const CANNOT_START: u8 = 2;
