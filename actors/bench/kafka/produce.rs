//! Compares the CPU time of an idempotent producer with Loki's protobuf push. Both send the same requests: the lines of one of 16 streams,
//! compressed with snappy.

use anyhow::{Result, ensure};
use bytes::Bytes;
use futures_util::future::try_join_all;
use millpond_actors::runtime::host::system::now;
use millpond_core::protocol::kafka::{Compression, Producer};
use millpond_testbed::encoders::{IngestWireFormat, SampleRecord};
use millpond_testbed::kafka::batch;

use super::{Args, BenchReport, KafkaCluster, NANOS_PER_MILLI, accepted, message, take_bytes};
use crate::protocols::{COST_RATIO_MAX, wait_until_sealed};

/// The lines in a request, in KiB: about the default batch sizes of librdkafka and of Java's client.
const REQUEST_KIB: [usize; 2] = [900, 16];
const STREAMS: usize = 16;
/// The connections, each with one request in flight. A stream has one writer, so its batches are in order.
const WRITERS: usize = 8;
const _: () = assert!(STREAMS.is_multiple_of(WRITERS));

#[derive(Clone, Copy, Debug)]
enum Protocol {
    Loki,
    Kafka,
}

pub(super) async fn run(args: &Args, lines: &[&str], report: &mut BenchReport) -> Result<()> {
    for kib in REQUEST_KIB {
        let (mut lines, count) = (lines.iter().copied().cycle(), args.bytes.div_ceil(kib as u64 * 1024));
        let requests: Vec<_> = (0..count).map(|_| take_bytes(&mut lines, kib * 1024)).collect();
        let baseline = cost(args, Protocol::Loki, &requests).await?;
        let cost = cost(args, Protocol::Kafka, &requests).await?;
        report
            .figure_over(&format!("CPU time to produce batches of {kib} KiB"), cost, "s/GB", baseline)
            .at_most(COST_RATIO_MAX * baseline);
        report.figure(&format!("baseline: CPU time of Loki protobuf pushes of {kib} KiB"), baseline, "s/GB");
    }
    Ok(())
}

fn name(request: usize) -> String {
    format!("bench-{}", request % STREAMS)
}

/// Returns the CPU seconds per GB that a node takes to ingest and seal the requests.
async fn cost(args: &Args, protocol: Protocol, requests: &[Vec<&str>]) -> Result<f64> {
    let bodies = &encode(protocol, requests)?;
    let node = &KafkaCluster::start(args, 1, STREAMS as u32, "limits.head_age_max = \"5s\"").await?;
    let before = node.cluster.cpu()?;
    let write = |writer| async move {
        let mut kafka = node.connect(1).await?;
        for (at, body) in bodies.iter().enumerate().skip(writer).step_by(WRITERS) {
            match protocol {
                Protocol::Loki => node.ports.send(&node.client, IngestWireFormat::Loki, 1, body.clone()).await?,
                Protocol::Kafka => _ = accepted(kafka.produce(&name(at), (at % STREAMS) as i32, body).await)?,
            }
        }
        anyhow::Ok(())
    };
    try_join_all((0..WRITERS).map(write)).await?;
    let (stored, sent) = (wait_until_sealed(&node.cluster, &node.client).await?, requests.iter().flatten().count());
    ensure!(stored == sent as u64, "{protocol:?}: {stored} records were stored, but {sent} were sent");
    let bytes: usize = requests.iter().flatten().map(|line| line.len()).sum();
    Ok(node.cluster.cpu()?.saturating_sub(before).as_secs_f64() * 1e9 / bytes as f64)
}

fn encode(protocol: Protocol, requests: &[Vec<&str>]) -> Result<Vec<Bytes>> {
    let (first, mut sequences) = (now() / NANOS_PER_MILLI - requests.len() as i64, [0; STREAMS]);
    let body = |(at, lines): (usize, &Vec<&str>)| {
        let (time, service) = (first + at as i64, &name(at));
        match protocol {
            Protocol::Loki => {
                let sample = |text| SampleRecord { time: time * NANOS_PER_MILLI, service, text, fields: Vec::new() };
                Ok(IngestWireFormat::Loki.encode(&lines.iter().copied().map(sample).collect::<Vec<_>>()))
            }
            Protocol::Kafka => {
                let producer = Producer { id: 1, epoch: 0, sequence: sequences[at % STREAMS] };
                sequences[at % STREAMS] += lines.len() as u32;
                compress(&batch(Some(producer), &lines.iter().map(|line| message(time, line)).collect::<Vec<_>>()))
            }
        }
    };
    requests.iter().enumerate().map(body).collect()
}

/// Compresses the messages of a batch with snappy, and updates the header's length, attributes and checksum.
fn compress(plain: &[u8]) -> Result<Bytes> {
    let (header, messages) = plain.split_at(61);
    let mut batch = [header, &snap::raw::Encoder::new().compress_vec(messages)?].concat();
    let length = u32::try_from(batch.len() - 12)?;
    batch[8..12].copy_from_slice(&length.to_be_bytes());
    batch[22] = Compression::Snappy as u8;
    let checksum = crc32c::crc32c(&batch[21..]);
    batch[17..21].copy_from_slice(&checksum.to_be_bytes());
    Ok(batch.into())
}
