//! Certificate profiles and identity rules.

pub(crate) mod identity;
pub(crate) mod inspection;
pub(crate) mod pattern;
pub(crate) mod profile;
