//! Measures what an event costs the calling thread in the `tracing` layer of `millpond-client`, while the layer sends to a real node.

use std::hint::black_box;
use std::io;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Result, ensure};
use clap::Args as ClapArgs;
use millpond_client::{Client, FlushGuard, http};
use tracing::{Dispatch, dispatcher, info, info_span};
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::{fmt, registry};

use super::{ATTEMPT_TIMEOUT, BenchReport, CommonBenchArgs, READY_TIMEOUT, ScratchDir, median, start};

/// Target time of one event on the calling thread, in microseconds.
const EVENT_MICROS_MAX: f64 = 2.0;
/// Events per timed pass. They fit into the layer's default queue, so none takes the cheaper path of being dropped.
const EVENTS_PER_PASS: u32 = 20_000;

#[derive(ClapArgs, Debug)]
pub(super) struct Args {
    /// Number of passes of 20,000 events. The median pass is reported
    #[arg(long, default_value_t = 15, value_parser = clap::value_parser!(u32).range(1..))]
    passes: u32,
    #[command(flatten)]
    pub(super) common: CommonBenchArgs,
}

/// Microseconds per event in the median pass.
struct EventCosts {
    baseline: f64,
    queued: f64,
    /// From the start of a pass until its last event is acknowledged.
    stored: f64,
    dropped: f64,
}

pub(super) async fn run(args: &Args) -> Result<BenchReport> {
    ensure!(args.common.input.is_none(), "this benchmark emits its own events, so it takes no --input");
    let scratch = ScratchDir::make(&args.common)?;
    let cluster = start(&scratch, 1, 4, &http::Client::new(ATTEMPT_TIMEOUT)).await?;
    let (client, passes) = (Client::builder(cluster.urls()).build()?, args.passes);
    let measured = client.clone();
    let costs = tokio::task::spawn_blocking(move || measure(&measured, passes)).await??;

    let count = r#"sum(count_over_time({service_name="queued"}[1d]))"#;
    let series = client.query_instant(count, SystemTime::now()).await?;
    let found: f64 = series.iter().flat_map(|series| &series.samples).map(|sample| sample.value).sum();
    let emitted = f64::from(passes) * f64::from(EVENTS_PER_PASS);
    ensure!(found == emitted, "the node has {found} of {emitted} events");

    let mut report = BenchReport::new(
        "The tracing layer: 1 calling thread, 1 node",
        format!("{emitted} events, each with a formatted message and 3 fields, in a span with 2 fields"),
    );
    report.figure("baseline: time per event of tracing-subscriber's text layer, without output", costs.baseline, "us");
    report
        .figure_over("time per event on the calling thread", costs.queued, "us", costs.baseline)
        .at_most(EVENT_MICROS_MAX);
    report
        .figure_over("time per event while the queue is full", costs.dropped, "us", costs.baseline)
        .at_most(EVENT_MICROS_MAX);
    report.figure("events stored per second", 1e6 / costs.stored, "");
    Ok(report)
}

fn measure(client: &Client, passes: u32) -> Result<EventCosts> {
    let text = Dispatch::new(registry().with(fmt::layer().with_ansi(false).with_writer(io::sink)));
    let (layer, guard) = client.tracing_layer("queued").start()?;
    let (full_layer, full_guard) = client.tracing_layer("dropped").queue_bytes(0).start()?;
    let (queueing, dropping) = (Dispatch::new(registry().with(layer)), Dispatch::new(registry().with(full_layer)));
    let mut times: [Vec<Duration>; 4] = Default::default();
    for _ in 0..passes {
        times[0].push(pass(&text));
        let began = Instant::now();
        times[1].push(pass(&queueing));
        ensure!(flush(&guard)? == 0, "the layer dropped events");
        times[2].push(began.elapsed());
        times[3].push(pass(&dropping));
        flush(&full_guard)?;
    }
    let [baseline, queued, stored, dropped] =
        times.map(|times| median(times).as_secs_f64() * 1e6 / f64::from(EVENTS_PER_PASS));
    Ok(EventCosts { baseline, queued, stored, dropped })
}

/// Returns the number of dropped events.
fn flush(guard: &FlushGuard) -> Result<u64> {
    let stats = guard.flush(READY_TIMEOUT);
    ensure!(stats.pending == 0, "{} events were not stored within {READY_TIMEOUT:?}", stats.pending);
    Ok(stats.dropped)
}

fn pass(subscriber: &Dispatch) -> Duration {
    dispatcher::with_default(subscriber, || {
        let _span = info_span!("request", trace_id = "4bf92f3577b34da6a3ce929d0e0e4736", route = "/checkout").entered();
        let began = Instant::now();
        for order in (0..EVENTS_PER_PASS).map(black_box) {
            info!(order, user = "ann@example.com", paid = true, "order placed with {} items", order % 9);
        }
        began.elapsed()
    })
}
