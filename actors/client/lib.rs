//! A client for Millpond, a highly available log store.
//!
//! A [`Client`] spreads its requests over the nodes of a cluster and retries them on another node after a failure. A retried push is stored
//! once. Its methods need a Tokio runtime.
//!
//! ```no_run
//! use std::time::{Duration, SystemTime};
//!
//! use millpond_client::{Client, Record};
//!
//! # async fn run() -> Result<(), millpond_client::Error> {
//! let client = Client::builder(["https://a.example:3100", "https://b.example:3100"]).token_file("shop.token").build()?;
//! client.push(&[Record::new("paid").label("service_name", "shop").field("order", 17)]).await?;
//!
//! let now = SystemTime::now();
//! let mut found = client.query(r#"{service_name="shop"} | order="17""#, now - Duration::from_secs(3600)..now);
//! while let Some(record) = found.next().await? {
//!     println!("{}", record.line);
//! }
//! # Ok(())
//! # }
//! ```
//!
//! | task | method |
//! |---|---|
//! | store records | [`Client::push`], [`Client::push_with_key`] |
//! | read records | [`Client::query`] |
//! | evaluate a metric query | [`Client::query_instant`], [`Client::query_range`] |
//! | follow new records | [`Client::tail`] |
//! | send a program's `tracing` events | `Client::tracing_layer`, with the feature `tracing` |

#![warn(missing_docs)]

mod access;
mod balancer;
mod builder;
mod client;
mod dispatch;
mod encoder;
mod error;
mod error_code;
#[cfg(feature = "tracing")]
mod layer;
mod limits;
mod push;
mod push_outcome;
mod query;
mod random;
mod record;
mod retrying_push;
mod tail;
mod tls;

// Millpond's own commands and tests use these two. They are not part of the versioned API.
#[doc(hidden)]
pub mod credentials;
#[doc(hidden)]
pub mod http;

pub use balancer::BreakerState;
pub use builder::ClientBuilder;
pub use client::{Client, NodeStatus};
pub use error::{Error, FailedAttempt, Rejection};
pub use error_code::ErrorCode;
#[cfg(feature = "tracing")]
pub use layer::{FlushGuard, LayerBuilder, LayerStats, TracingLayer};
pub use push::PushReport;
pub use query::{LogQuery, Sample, Series};
pub use record::Record;
pub use tail::Tail;
