//! Causes failures in real Starling clusters, and reports the consequences. It uses only what is available to
//! users: the `starling` binary, its flags, and its gRPC services.

pub mod admin;
pub mod alertmanager;
#[cfg(feature = "streams")]
pub mod broker;
pub mod caller;
pub mod cause;
pub mod cluster;
pub mod digits;
pub mod faults;
pub mod feedback;
pub mod load;
pub mod network;
pub mod preload;
pub mod process;
pub mod receiver;
pub mod report;
pub mod reserved_port;
pub mod rollouts;
pub mod run;
pub mod scenarios;
pub mod site;
pub mod wait;
