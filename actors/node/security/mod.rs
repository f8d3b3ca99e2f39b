//! TLS, tokens, external token issuers and the audit log.

pub mod audit;
pub mod issuers;
pub mod routes;
pub mod secrets;
pub mod tls;
