//! A `tracing` layer that sends events to a cluster.
//!
//! The calling thread only formats an event (`event`) and adds it to a lock-free queue (`queue`). The layer's own thread (`sender`) fits
//! events to the node's limits (`fit`), and pushes one batch at a time.

mod builder;
mod event;
mod fit;
mod guard;
mod queue;
mod sender;

use std::sync::Arc;

use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Subscriber};
use tracing_subscriber::layer::{Context, Layer};
use tracing_subscriber::registry::LookupSpan;

pub use builder::LayerBuilder;
use event::{Fields, QueuedEvent};
pub use guard::FlushGuard;
pub use queue::LayerStats;
use queue::{EventSender, Queue};

/// Sends `tracing` events to a cluster, from [`Client::tracing_layer`](crate::Client::tracing_layer).
///
/// An event's message is the record's line. Its other fields and those of the spans around it become the record's fields; if a name occurs
/// twice, the innermost value is kept. The layer adds `detected_level`, `target`, and the name of the innermost `span`.
///
/// The layer never waits for the network or for room in its queue. It drops an event that does not fit, and later sends a record with the
/// number of such events in the field `dropped_events`. An event that exceeds a node's limits is cut, and gets the field `truncated`.
#[derive(Debug)]
pub struct TracingLayer {
    queue: Arc<Queue>,
    events: EventSender,
}

impl<S: Subscriber + for<'a> LookupSpan<'a>> Layer<S> for TracingLayer {
    fn on_new_span(&self, attributes: &Attributes<'_>, id: &Id, context: Context<'_, S>) {
        let Some(span) = context.span(id) else { return };
        // Values are formatted before the span is locked, because their `Debug` may emit an event.
        let mut fields = Fields::default();
        attributes.record(&mut fields);
        // Not `insert`, which panics if a subscriber has two of these layers.
        span.extensions_mut().replace(fields);
    }

    fn on_record(&self, id: &Id, values: &Record<'_>, context: Context<'_, S>) {
        let Some(span) = context.span(id) else { return };
        let mut newer = Fields::default();
        values.record(&mut newer);
        if let Some(fields) = span.extensions_mut().get_mut::<Fields>() {
            fields.update(newer);
        }
    }

    fn on_event(&self, event: &Event<'_>, context: Context<'_, S>) {
        // The HTTP client emits events too, and sending those would cause more.
        if sender::is_own_thread() {
            return;
        }
        let mut queued = QueuedEvent::new(event);
        for span in context.event_scope(event).into_iter().flatten() {
            queued.add_span(span.name(), span.extensions().get::<Fields>());
        }
        self.queue.offer(&self.events, queued);
    }
}
