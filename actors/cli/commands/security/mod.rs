//! The commands for certificates, keys, tokens and tenants.

pub(crate) mod certs;
pub(crate) mod key;
pub(crate) mod tenant;
pub(crate) mod token;
pub(crate) mod token_file;
