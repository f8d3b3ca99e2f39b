//! Decodes ingest protocols and log files into normalized records.
//!
//! [`protocol`] decodes request bodies and [`reader`] parses files. Both extract raw records, which [`normalize`] turns into
//! the records that are stored.

mod encoding;
mod json;
mod legacy_encoding;
pub mod normalize;
pub mod protocol;
pub mod reader;
