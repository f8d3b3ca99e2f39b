//! Measures the time from a producer's acknowledgement until a waiting consumer has the message, on three nodes. The baseline is the time
//! that the acknowledgement itself takes.

use std::convert::Infallible;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use millpond_actors::runtime::host::system::now;
use millpond_testbed::kafka::{KafkaClient, batch};
use tokio::net::TcpStream;
use tokio::time::{Instant, interval, sleep, timeout};

use super::{Args, BenchReport, KafkaCluster, NANOS_PER_MILLI, accepted, message, take_bytes};
use crate::{ATTEMPT_TIMEOUT, quantile};

/// Target for the p99 delay, in milliseconds.
const DELAY_MILLIS_MAX: f64 = 50.0;
const MESSAGES: u64 = 300;
const TOPIC: &str = "timed";
/// The default of most clients.
const FETCH_WAIT: Duration = Duration::from_millis(500);
/// Another topic writes this many bytes to the same partition at this interval: 6.5 MB/s.
const OTHER_TRAFFIC: (usize, Duration) = (64 << 10, Duration::from_millis(10));

type Connection = KafkaClient<TcpStream>;

pub(super) async fn run(args: &Args, lines: &[&str], report: &mut BenchReport) -> Result<()> {
    let nodes = KafkaCluster::start(args, 3, 16, "").await?;
    let metadata = nodes.connect(1).await?.metadata(Some(TOPIC)).await?;
    let leader = *metadata.topics.first().and_then(|(_, leaders)| leaders.first()).context("the topic is missing")?;
    let (mut producer, mut consumer) = (nodes.connect(leader).await?, nodes.connect(leader).await?);
    let idle = measure(&mut producer, &mut consumer).await?;
    let busy = tokio::select! {
        times = measure(&mut producer, &mut consumer) => times?,
        Err(error) = write_other_topic(nodes.connect(leader).await?, lines) => return Err(error),
    };
    for (case, [delays, writes]) in [("when idle", idle), ("beside 6.5 MB/s in the partition", busy)] {
        for (name, of) in [("p50", 0.5), ("p99", 0.99), ("max", 1.0)] {
            let baseline = quantile(&writes, of).as_secs_f64() * 1e3;
            let name = format!("time from acknowledgement to consumer {case}, {name}");
            let figure = report.milliseconds(&name, quantile(&delays, of)).relative_to(baseline);
            if of == 0.99 {
                figure.at_most(DELAY_MILLIS_MAX);
            }
        }
        for (name, of) in [("p50", 0.5), ("p99", 0.99)] {
            report.milliseconds(&format!("baseline: time until acknowledgement {case}, {name}"), quantile(&writes, of));
        }
    }
    Ok(())
}

/// Returns the sorted delays and the sorted times until acknowledgement. A message that overtakes its acknowledgement has no delay.
async fn measure(producer: &mut Connection, consumer: &mut Connection) -> Result<[Vec<Duration>; 2]> {
    let (mut next, mut times) = (accepted(consumer.list_offset(TOPIC, 0, -1).await)?, [Vec::new(), Vec::new()]);
    for number in 0..MESSAGES {
        let line = format!("message {number}");
        let produce = async {
            // The pause varies, so that messages arrive in every phase of the consumer's wait.
            sleep(Duration::from_millis(3 + number * 7 % 23)).await;
            let (batch, began) = (batch(None, &[message(now() / NANOS_PER_MILLI, &line)]), Instant::now());
            accepted(producer.produce(TOPIC, 0, &batch).await).map(|_| (began, Instant::now()))
        };
        let consume = async {
            loop {
                let page = accepted(consumer.fetch(TOPIC, 0, next, FETCH_WAIT).await)?;
                next = page.next;
                if !page.messages.is_empty() {
                    let values = page.messages.iter().map(|message| message.value.as_deref());
                    ensure!(values.eq([Some(line.as_bytes())]), "the consumer did not get exactly `{line}`");
                    return Ok(Instant::now());
                }
            }
        };
        let both = timeout(ATTEMPT_TIMEOUT, async { tokio::try_join!(produce, consume) }).await;
        let ((began, acknowledged), received) = both.context("a message did not arrive")??;
        times[0].push(received.saturating_duration_since(acknowledged));
        times[1].push(acknowledged - began);
    }
    times.iter_mut().for_each(|times| times.sort_unstable());
    Ok(times)
}

async fn write_other_topic(mut producer: Connection, lines: &[&str]) -> Result<Infallible> {
    let (mut lines, mut ticks) = (lines.iter().copied().cycle(), interval(OTHER_TRAFFIC.1));
    loop {
        ticks.tick().await;
        let (time, lines) = (now() / NANOS_PER_MILLI, take_bytes(&mut lines, OTHER_TRAFFIC.0));
        let batch = batch(None, &lines.into_iter().map(|line| message(time, line)).collect::<Vec<_>>());
        accepted(producer.produce("other", 0, &batch).await)?;
    }
}
