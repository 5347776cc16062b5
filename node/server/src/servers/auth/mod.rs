//! Identifies callers, and decides what each may do. `endpoints` has the role that each call requires, `scope` what a
//! token for some models sees, and `group_rights` the rights that a user's groups give.

pub(crate) mod auth_context;
mod claims;
pub(crate) mod code_permission;
pub(crate) mod cors;
pub(crate) mod endpoints;
mod group_rights;
pub(crate) mod jwt;
pub(crate) mod refusals;
pub(crate) mod scope;
pub(crate) mod security;
pub mod session;
pub(crate) mod sign_in_codes;
pub(crate) mod sign_outs;
pub(crate) mod signed;
mod socket_owner;
mod tokens;
