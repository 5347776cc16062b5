//! Fences make traffic switches atomic. No node uses new weights before every node can, and the Raft log
//! records when the last node has stopped using older ones.
//!
//! ```text
//! node:   renewal  asks the leader for a lease, and reports its applied index
//! leader: lease_book keeps the reports → plan (pure) → controller proposes the next step
//! ```
//!
//! Fences rest on one rule: a node uses the weights of a fenced route only while it has a [`Lease`], and a
//! lease requested after a step was committed is given only once that step is applied. So [`LEASE_EXPIRED_AFTER`]
//! after a step, no node uses older weights, whatever the network does. The leader need not wait that long
//! for nodes that report earlier that they have applied the step.

pub mod controller;
pub mod lease_book;
pub mod plan;
pub mod renewal;

use std::time::Duration;

/// Validity of a lease, from the moment before the node asked for it. Longer than most elections, during
/// which no node gets a new lease.
pub const LEASE: Duration = Duration::from_secs(5);
/// After this time on the leader's clock, a lease has expired on any node's clock. The speed of clocks may
/// differ by a tenth, and differs by much less.
pub const LEASE_EXPIRED_AFTER: Duration = Duration::from_millis(5_500);

pub use crate::routing::lease::Lease;
pub use renewal::{LeaseManager, LeaseState};
