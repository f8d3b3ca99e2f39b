//! The layer's thread, which pushes the queued events in order, one batch at a time.

use std::cell::Cell;
use std::sync::Arc;
use std::time::{Instant, SystemTime};
use std::{io, thread};

use tokio::runtime;
use tokio::time::{sleep, timeout};

use super::event::QueuedEvent;
use super::fit::fit;
use super::queue::{EventReceiver, Queue};
use crate::client::Client;
use crate::dispatch::RetryPolicy;
use crate::encoder::{PushStreamEncoder, encode};
use crate::error::{Error, FailedAttempt};
use crate::limits::layer::{BATCH_BYTES, LINGER, REFUSAL_DELAY, REPORT_AFTER, REPORT_INTERVAL};
use crate::random;
use crate::record::to_nanos;

pub(super) type ErrorHandler = Arc<dyn Fn(&str) + Send + Sync>;

thread_local! {
    static IS_OWN_THREAD: Cell<bool> = const { Cell::new(false) };
}

/// Returns true on a layer's thread, and on those that resolve host names for it.
pub(super) fn is_own_thread() -> bool {
    IS_OWN_THREAD.get()
}

/// Starts the thread. `labels` is in LogQL syntax.
pub(super) fn spawn(
    client: &Client,
    labels: String,
    queue: Arc<Queue>,
    events: EventReceiver,
    on_error: ErrorHandler,
) -> io::Result<()> {
    let (policy, observed) = (client.retry.clone(), Arc::clone(&queue));
    let observer = move |failed: &FailedAttempt| {
        observed.progress().last_error = Some(failed.to_string());
        policy.observe(failed);
    };
    let retry = RetryPolicy {
        includes_unauthorized: true,
        observer: Some(Arc::new(observer)),
        ..RetryPolicy::new(REPORT_AFTER)
    };
    let client = Client { dispatcher: client.dispatcher.detached(), retry, query_timeout: client.query_timeout };
    let sender = Sender { client, labels, queue, events, on_error, complained: None };
    // The runtime is built on the thread, because dropping one panics inside another, which the caller may be in.
    let (report_start, started) = std::sync::mpsc::channel();
    thread::Builder::new().name("millpond-client".to_owned()).spawn(move || {
        IS_OWN_THREAD.set(true);
        match runtime::Builder::new_current_thread().enable_all().on_thread_start(|| IS_OWN_THREAD.set(true)).build() {
            Ok(runtime) => {
                drop(report_start);
                let (Ok(()) | Err(Abandoned)) = runtime.block_on(sender.run());
            }
            Err(error) => drop(report_start.send(error)),
        }
    })?;
    started.recv().map_or(Ok(()), Err)
}

struct Sender {
    client: Client,
    labels: String,
    queue: Arc<Queue>,
    events: EventReceiver,
    on_error: ErrorHandler,
    complained: Option<Instant>,
}

/// The layer has been dropped while the cluster is away. Its remaining events stay pending.
struct Abandoned;

fn add(batch: &mut PushStreamEncoder, event: &QueuedEvent) {
    let (line, mut fields) = event.line_and_fields();
    let line = fit(line, &mut fields);
    batch.push(to_nanos(event.time), line, fields);
}

impl Sender {
    async fn run(mut self) -> Result<(), Abandoned> {
        loop {
            let mut first = tokio::select! {
                biased;
                event = self.events.recv() => match event {
                    Some(event) => Some(event),
                    None => return self.report_drops().await,
                },
                () = self.queue.urgent.notified() => None,
            };
            if first.is_some() && !self.queue.is_filling() {
                // Either way, the waiting is over.
                let _ = timeout(LINGER, self.queue.urgent.notified()).await;
            }
            loop {
                let is_full = self.send_batch(first.take()).await?;
                self.report_drops().await?;
                if !is_full {
                    break;
                }
            }
        }
    }

    /// Sends `first` and the events after it. Returns true if the batch was full, so that more may be waiting.
    async fn send_batch(&mut self, mut first: Option<QueuedEvent>) -> Result<bool, Abandoned> {
        let (mut batch, mut events) = (PushStreamEncoder::new(&self.labels), Vec::new());
        while batch.encoded_bytes() < BATCH_BYTES
            && let Some(event) = first.take().or_else(|| self.events.try_recv().ok())
        {
            add(&mut batch, &event);
            events.push(event);
        }
        let is_full = batch.encoded_bytes() >= BATCH_BYTES;
        let mut parts = Vec::from_iter((!events.is_empty()).then_some((batch, &events[..])));
        while let Some((batch, events)) = parts.pop() {
            let stored = match self.push(&batch).await? {
                None if events.len() > 1 => {
                    let (earlier, later) = events.split_at(events.len() / 2);
                    for half in [later, earlier] {
                        let mut batch = PushStreamEncoder::new(&self.labels);
                        half.iter().for_each(|event| add(&mut batch, event));
                        parts.push((batch, half));
                    }
                    continue;
                }
                stored => stored.unwrap_or(0),
            };
            self.queue.release(events.iter().map(QueuedEvent::bytes).sum());
            self.queue.advance(|progress| {
                progress.stored += stored as u64;
                progress.rejected += (events.len() - stored) as u64;
            });
        }
        Ok(is_full)
    }

    /// Sends a record about the events that were dropped since the last such record. It has its own request, so that its fate is known.
    async fn report_drops(&mut self) -> Result<(), Abandoned> {
        let dropped = self.queue.stats().dropped;
        let count = dropped - self.queue.progress().reported;
        if count == 0 {
            return Ok(());
        }
        let line = format!("dropped {count} events, because the queue was full or the cluster rejected them");
        let count = count.to_string();
        let fields = [("detected_level", "warn"), ("target", "millpond_client"), ("dropped_events", &count)];
        let mut report = PushStreamEncoder::new(&self.labels);
        report.push(to_nanos(SystemTime::now()), &line, fields);
        let is_stored = self.push(&report).await? == Some(1);
        self.queue.advance(|progress| {
            progress.report_attempted = dropped;
            if is_stored {
                progress.reported = dropped;
            }
        });
        Ok(())
    }

    /// Pushes until a node decides. Returns the number of stored records, or `None` if the batch is too large for a proxy.
    async fn push(&mut self, batch: &PushStreamEncoder) -> Result<Option<usize>, Abandoned> {
        let (key, body) = (random::key(), encode([batch]));
        loop {
            let Err(error) = self.client.push_encoded(&key, body.clone()).await else {
                self.queue.progress().last_error = None;
                return Ok(Some(batch.records()));
            };
            self.complain(&error);
            if let Some((stored, _)) = self.client.final_rejection(&key, &error).await {
                return Ok(Some(stored.min(batch.records() - 1)));
            }
            if matches!(error, Error::Refused { status: 413, .. } | Error::RefusedWithCode { status: 413, .. }) {
                return Ok(None);
            }
            if self.events.is_closed() {
                return Err(Abandoned);
            }
            sleep(REFUSAL_DELAY).await;
        }
    }

    fn complain(&mut self, error: &Error) {
        self.queue.progress().last_error = Some(error.to_string());
        if self.complained.is_none_or(|at| at.elapsed() >= REPORT_INTERVAL) {
            self.complained = Some(Instant::now());
            (self.on_error)(&format!("cannot store events: {error}"));
        }
    }
}
