//! The `tracing` layer. The tests' own threads have no runtime; only the mock nodes do.

use std::sync::{Arc, Mutex};
use std::time::Duration;
use std::{fmt, io};

use millpond_client::{FlushGuard, LayerBuilder, LayerStats};
use tokio::runtime::Runtime;
use tracing::{Dispatch, dispatcher, error, field, info, info_span, warn};
use tracing_subscriber::prelude::*;

use crate::mock::{Entry, MockNode, Reply, Request, WAIT, status, wait_until};

struct Fixture {
    runtime: Runtime,
    node: MockNode,
    dispatch: Dispatch,
    guard: FlushGuard,
    errors: Arc<Mutex<Vec<String>>>,
}

impl Fixture {
    fn new(node: impl Future<Output = MockNode>, configure: impl FnOnce(LayerBuilder) -> LayerBuilder) -> Self {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let node = runtime.block_on(node);
        let errors = Arc::new(Mutex::new(Vec::new()));
        let reported = Arc::clone(&errors);
        let builder = node.builder().build().unwrap().tracing_layer("shop");
        let builder = builder.on_error(move |error| reported.lock().unwrap().push(error.to_owned()));
        let (layer, guard) = configure(builder).start().unwrap();
        Self { runtime, node, dispatch: tracing_subscriber::registry().with(layer).into(), guard, errors }
    }

    fn emit(&self, events: impl FnOnce()) {
        dispatcher::with_default(&self.dispatch, events);
    }
}

/// Returns the records that a node would have stored, which is those of each key once.
fn entries(node: &MockNode) -> Vec<Entry> {
    let mut pushes = node.pushes();
    pushes.dedup_by_key(|push| push.header("idempotency-key").to_owned());
    pushes.iter().flat_map(|push| push.streams()).flat_map(|stream| stream.entries).collect()
}

fn counts(stats: LayerStats) -> [u64; 3] {
    [stats.stored, stats.pending, stats.dropped]
}

#[derive(Debug, thiserror::Error)]
#[error("cannot pay")]
struct PaymentError(#[source] io::Error);

#[test]
fn an_event_becomes_a_record_with_its_spans_fields_and_dropping_the_guard_sends_it() {
    let fixture = Fixture::new(MockNode::healthy(), |layer| layer.label("env", "prod").flush_timeout(WAIT));
    fixture.emit(|| {
        let _request = info_span!("request", user = "ann", order = 1, message = "of the span").entered();
        let payment = info_span!("payment", step = field::Empty, user = "bob").entered();
        payment.record("step", 1).record("step", 2);
        warn!(target: "shop::pay", order = 17, level = 3, card = ?Some("visa"), "declined {}", "twice");
        drop(payment);
        error!(name: "failure", error = &PaymentError(io::Error::other("no route")) as &dyn std::error::Error);
    });
    drop(fixture.guard);

    assert_eq!(fixture.node.pushes()[0].streams()[0].labels, r#"{env="prod",service_name="shop"}"#);
    let [declined, failure] = &entries(&fixture.node)[..] else { panic!("two records") };
    assert_eq!(declined.line, "declined twice");
    let expected = [
        ("detected_level", "warn"),
        ("order", "17"),
        ("level", "3"),
        ("card", "Some(\"visa\")"),
        ("step", "2"),
        ("user", "bob"),
        ("message", "of the span"),
        ("target", "shop::pay"),
        ("span", "payment"),
    ];
    assert_eq!(declined.fields(), expected);
    assert_eq!((&*failure.line, failure.field("error")), ("failure", Some("cannot pay: no route")));
    assert!(fixture.errors.lock().unwrap().is_empty());
}

#[test]
fn during_an_outage_the_queue_keeps_the_oldest_events_and_a_record_counts_the_others() {
    let fixture = Fixture::new(MockNode::start(|_| Reply::HangUp), |layer| layer.queue_bytes(20_000));
    fixture.emit(|| (0..1_000).for_each(|number| info!("{number}")));
    fixture.runtime.block_on(wait_until("a batch is retried", async || fixture.node.pushes().len() > 1));
    let [0, kept, dropped] = counts(fixture.guard.stats()) else { panic!("nothing is stored") };
    assert!((10..100).contains(&kept) && kept + dropped == 1_000, "{kept} and {dropped}");

    fixture.node.recover();
    assert_eq!(counts(fixture.guard.flush(WAIT)), [kept, 0, dropped]);
    fixture.emit(|| info!("{kept}"));
    assert_eq!(counts(fixture.guard.flush(WAIT)), [kept + 1, 0, dropped]);
    let (reports, events): (Vec<_>, Vec<_>) =
        entries(&fixture.node).into_iter().partition(|entry| entry.field("dropped_events").is_some());
    assert!(events.iter().map(|entry| entry.line.parse::<u64>().unwrap()).eq(0..=kept));
    assert_eq!(
        reports.iter().map(|entry| entry.field("dropped_events").unwrap()).collect::<Vec<_>>(),
        [dropped.to_string()]
    );
}

#[test]
fn rejected_events_are_counted_and_reported() {
    let rejection = status(400, "2 records stored, 1 records refused:\ntoo old");
    let fixture = Fixture::new(MockNode::replying([rejection]), |layer| layer);
    fixture.emit(|| (0..3).for_each(|_| info!("event")));
    assert_eq!(counts(fixture.guard.flush(WAIT)), [2, 0, 1]);
    assert!(entries(&fixture.node).iter().any(|entry| entry.field("dropped_events") == Some("1")));
    assert!(fixture.errors.lock().unwrap()[0].contains("too old"));
}

#[test]
fn a_batch_is_kept_while_a_proxy_refuses_it() {
    let refusals =
        [status(404, "no route"), status(200, "maintenance"), status(400, "plain HTTP"), status(400, "plain HTTP")];
    let fixture = Fixture::new(MockNode::replying(refusals), |layer| layer);
    fixture.emit(|| info!("event"));
    assert_eq!(counts(fixture.guard.flush(WAIT)), [1, 0, 0]);
    assert_eq!(fixture.node.pushes().len(), 5);
}

#[test]
fn a_batch_that_is_too_large_for_a_proxy_is_sent_in_parts_and_in_order() {
    let fits = |push: &Request| push.streams()[0].entries.len() <= 2;
    let node = MockNode::start(move |push| if fits(push) { status(204, "") } else { status(413, "too large") });
    let fixture = Fixture::new(node, |layer| layer);
    fixture.emit(|| (0..7).for_each(|at| info!("{at}")));
    assert_eq!(counts(fixture.guard.flush(WAIT)), [7, 0, 0]);
    let stored = fixture.node.pushes().into_iter().filter(fits).flat_map(|push| push.streams().remove(0).entries);
    assert_eq!(String::from_iter(stored.map(|entry| entry.line)), "0123456");
}

#[test]
fn the_guard_gives_up_at_its_deadline_and_says_why() {
    let node = MockNode::start(|_| status(401, "unknown token"));
    let fixture = Fixture::new(node, |layer| layer.flush_timeout(Duration::from_millis(10)));
    fixture.emit(|| info!("event"));
    fixture.runtime.block_on(wait_until("the event is retried", async || fixture.node.pushes().len() > 1));
    drop(fixture.guard);
    let error = fixture.errors.lock().unwrap().pop().unwrap();
    assert!(error.contains("1 events were unconfirmed") && error.contains("unknown token"), "{error}");
}

/// Enters `depth` spans with ten fields each, whose names all differ.
macro_rules! wide_spans {
    ($($depth:literal)*) => {
        [$(info_span!(
            "wide",
            { concat!("a", $depth) } = 0, { concat!("b", $depth) } = 0, { concat!("c", $depth) } = 0, { concat!("d", $depth) } = 0,
            { concat!("e", $depth) } = 0, { concat!("f", $depth) } = 0, { concat!("g", $depth) } = 0, { concat!("h", $depth) } = 0,
            { concat!("i", $depth) } = 0, { concat!("j", $depth) } = 0
        ).entered()),*]
    };
}

#[test]
fn an_event_beyond_the_limits_of_a_node_is_cut_and_marked() {
    let fixture = Fixture::new(MockNode::healthy(), |layer| layer);
    fixture.emit(|| {
        info!("{}", "€".repeat(400_000));
        info!(large = "€".repeat(400_000), small = "kept", "large field");
        info!("{}", "x".repeat(256 << 10));
        let _spans = wide_spans!(0 1 2 3 4 5 6 7 8 9 10 11 12 13);
        info!(own = "kept", "many fields");
    });
    assert_eq!(counts(fixture.guard.flush(WAIT)), [4, 0, 0]);
    let entries = entries(&fixture.node);
    let marks: Vec<_> = entries.iter().map(|entry| entry.field("truncated")).collect();
    assert_eq!(marks, [Some("line"), Some("fields"), None, Some("fields")]);
    assert_eq!([entries[1].field("small"), entries[3].field("own")], [Some("kept"); 2]);
    for entry in &entries {
        let field_bytes: usize = entry.fields().iter().map(|(name, value)| name.len() + value.len()).sum();
        assert!(entry.line.len() <= 256 << 10 && entry.metadata.len() < 128 && field_bytes < 64 << 10);
    }
}

#[test]
fn events_of_the_layers_own_thread_are_ignored() {
    let subscriber = Arc::new(Mutex::new(Dispatch::none()));
    let shared = Arc::clone(&subscriber);
    // The error handler runs on that thread.
    let log_error = move |error: &str| dispatcher::with_default(&shared.lock().unwrap(), || error!("{error}"));
    let fixture = Fixture::new(MockNode::replying([status(413, "too large")]), |layer| layer.on_error(log_error));
    *subscriber.lock().unwrap() = fixture.dispatch.clone();
    fixture.emit(|| info!("event"));
    assert_eq!(counts(fixture.guard.flush(WAIT)), [0, 0, 1]);
}

struct LogsWhenFormatted;

impl fmt::Debug for LogsWhenFormatted {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        info!("formatting");
        formatter.write_str("value")
    }
}

#[test]
fn a_value_that_logs_while_it_is_formatted_does_not_deadlock() {
    let fixture = Fixture::new(MockNode::healthy(), |layer| layer);
    fixture.emit(|| {
        let span = info_span!("span", value = field::Empty).entered();
        span.record("value", field::debug(LogsWhenFormatted));
    });
    assert_eq!(counts(fixture.guard.flush(WAIT)), [1, 0, 0]);
}

#[tokio::test]
async fn labels_that_a_node_would_reject_fail_at_the_start() {
    let client = MockNode::healthy().await.builder().build().unwrap();
    let many = (0..15).fold(client.tracing_layer("shop"), |layer, number| layer.label(format!("l{number}"), "v"));
    for layer in [many, client.tracing_layer("x".repeat(3_000)), client.tracing_layer("shop").label("a-b", "c")] {
        assert!(layer.start().is_err());
    }
}
