//! The settings of a [`TracingLayer`].

use std::collections::BTreeMap;
use std::fmt;
use std::io::{self, Write as _};
use std::sync::Arc;
use std::time::Duration;

use super::queue::Queue;
use super::sender::{self, ErrorHandler};
use super::{FlushGuard, TracingLayer};
use crate::client::Client;
use crate::error::Error;
use crate::limits::layer::{FLUSH_TIMEOUT, LABEL_NAME_BYTES_MAX, LABEL_VALUE_BYTES_MAX, LABELS_MAX, QUEUE_BYTES};
use crate::record::label_text;

/// The settings of a [`TracingLayer`], from [`Client::tracing_layer`].
#[must_use]
pub struct LayerBuilder {
    client: Client,
    labels: BTreeMap<String, String>,
    queue_bytes: usize,
    flush_timeout: Duration,
    on_error: ErrorHandler,
}

impl Client {
    /// Starts to configure a [`TracingLayer`] whose records have the label `service_name`. It needs no runtime.
    ///
    /// ```no_run
    /// use tracing_subscriber::{filter::LevelFilter, prelude::*};
    ///
    /// # fn main() -> Result<(), millpond_client::Error> {
    /// let client = millpond_client::Client::builder(["http://127.0.0.1:3100"]).build()?;
    /// let (layer, _guard) = client.tracing_layer("shop").start()?;
    /// tracing_subscriber::registry().with(layer.with_filter(LevelFilter::INFO)).init();
    ///
    /// tracing::info!(order = 17, "paid");
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// The layer uses this client's nodes and credentials, but its own connections. It retries without a deadline, also while the token is
    /// refused.
    pub fn tracing_layer(&self, service_name: impl Into<String>) -> LayerBuilder {
        LayerBuilder {
            client: self.clone(),
            labels: BTreeMap::from([("service_name".to_owned(), service_name.into())]),
            queue_bytes: QUEUE_BYTES,
            flush_timeout: FLUSH_TIMEOUT,
            // Unlike `eprintln!`, this does not panic if standard error is closed.
            on_error: Arc::new(|message| drop(writeln!(io::stderr(), "millpond-client: {message}"))),
        }
    }
}

impl LayerBuilder {
    /// Adds a label to every record.
    pub fn label(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.labels.insert(name.into(), value.into());
        self
    }

    /// Limits the memory of the events that are not yet stored. The default is 32 MiB, for about 60,000 short events.
    pub fn queue_bytes(mut self, bytes: usize) -> Self {
        self.queue_bytes = bytes;
        self
    }

    /// Sets how long dropping the [`FlushGuard`] waits. The default is 5 seconds.
    pub fn flush_timeout(mut self, timeout: Duration) -> Self {
        self.flush_timeout = timeout;
        self
    }

    /// Passes the layer's own problems to `handler` instead of standard error: an outage or rejected events, at most once a minute, and
    /// events that are unsent when the guard is dropped.
    pub fn on_error(mut self, handler: impl Fn(&str) + Send + Sync + 'static) -> Self {
        self.on_error = Arc::new(handler);
        self
    }

    /// Starts the layer's thread, which ends once the layer is dropped. Keep the guard until the program ends.
    ///
    /// # Errors
    /// [`Error::Invalid`] if a node would reject the labels, or the thread cannot be started.
    pub fn start(self) -> Result<(TracingLayer, FlushGuard), Error> {
        let is_too_long = |(name, value): (&String, &String)| {
            name.len() > LABEL_NAME_BYTES_MAX || value.len() > LABEL_VALUE_BYTES_MAX
        };
        if self.labels.len() > LABELS_MAX || self.labels.iter().any(is_too_long) {
            return Err(Error::Invalid(format!(
                "a stream has at most {LABELS_MAX} labels, with names of {LABEL_NAME_BYTES_MAX} and values of \
                 {LABEL_VALUE_BYTES_MAX} bytes"
            )));
        }
        let labels = label_text(&self.labels)?;
        let (queue, events, receiver) = Queue::new(self.queue_bytes);
        sender::spawn(&self.client, labels, Arc::clone(&queue), receiver, Arc::clone(&self.on_error))
            .map_err(|error| Error::Invalid(format!("cannot start the thread that sends events: {error}")))?;
        let guard = FlushGuard::new(Arc::clone(&queue), self.flush_timeout, self.on_error);
        Ok((TracingLayer { queue, events }, guard))
    }
}

impl fmt::Debug for LayerBuilder {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("LayerBuilder").field("labels", &self.labels).finish_non_exhaustive()
    }
}
