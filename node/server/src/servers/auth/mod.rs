//! Identifies callers, and decides what each may do.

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
