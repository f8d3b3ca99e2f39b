//! Helpers for reading requests and building responses. They do not depend on any route.

pub mod body;
pub mod headers;
pub mod params;
pub mod response;
pub mod urls;
