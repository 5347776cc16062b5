//! Process setup and exit: the temporary folder, the Python interpreter and exit codes.

pub mod exit;
pub mod python;
pub mod scratch;
