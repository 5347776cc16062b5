//! Metadata about the user's Python code that was traced into a plan, the form in which it runs without Python.

use serde::Deserialize;

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct OwnCode {
    /// The errors that the code can raise, indexed by [`super::RefusalKind::Raised`].
    pub faults: Vec<Fault>,
    /// The column of a `where`, and the file and line of the condition that it represents.
    pub branches: Vec<(usize, String)>,
}

/// An error that the code raises for some rows. Its strings are constants, so they never quote a row.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Fault {
    pub status: FaultStatus,
    /// The exception's class, and the line that raises it.
    pub description: String,
    pub message: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FaultStatus {
    /// An error that blames the request, such as `ValueError`.
    Invalid,
    /// Any other exception.
    Failed,
    /// A user-defined exception with the `status_code` 400.
    Declined,
    /// The same with 422.
    Unprocessable,
    /// Python accepts the row, and the plan cannot compute it exactly.
    Limit,
}
