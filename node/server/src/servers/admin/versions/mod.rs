//! Pushes, inspects and downloads versions.

pub(crate) mod audited;
pub(crate) mod deployer;
pub(crate) mod inspect;
pub(crate) mod model_sample;
pub(crate) mod pull;
pub(crate) mod push;
mod pushed_kind;
