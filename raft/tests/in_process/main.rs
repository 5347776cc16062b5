//! Tests whole nodes that run inside the test process.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

mod cluster;
mod history;
mod membership_changes;
mod single_node;
mod test_node;
