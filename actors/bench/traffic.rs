//! A verifiable write load. Writers keep every shard busy, and a ledger tracks what was sent and acknowledged.
//!
//! Each request contains one stream, so it belongs to one shard, which the node names in its response. Every record ends with a space and
//! `demo_seq=N`. The line, labels and timestamp that were sent can be derived from N, so verification needs only one small entry per
//! request and one byte per record.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use millpond_actors::runtime::host::system::now;
use millpond_agent::input::InputLogLine;
use millpond_client::http::{self, Client, PushAck, PushStreamEncoder, RetryingPushClient};
use millpond_core::text::selector;
use millpond_testbed::observe::ApiLogRecord;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

/// Prefix of the sequence number at the end of each line.
const TAG: &str = " demo_seq=";
/// Number of streams to split the input into, so that most shards receive some.
const STREAMS: usize = 64;
/// Maximum number of altered records to describe.
const ALTERED_SHOWN_MAX: usize = 5;
/// The longest input line to send. Leaves space within the line size limit for the appended sequence number.
const LINE_BYTES_MAX: usize = millpond_core::limits::LINE_BYTES_MAX - 64;

/// A generated stream: its labels, the input lines that it cycles through, and its shard.
#[derive(Debug)]
struct TrafficStream {
    labels: Vec<(String, String)>,
    selector: String,
    lines: Vec<usize>,
    cursor: AtomicUsize,
    shard: u32,
}

/// A push request that was sent. It holds the records with sequence numbers `base..base + count`, taken from a stream starting at its line
/// `cursor`.
#[derive(Clone, Copy, Debug)]
struct SentPushRequest {
    base: u64,
    count: u64,
    stream: usize,
    cursor: usize,
    timestamp: i64,
    acknowledged: bool,
}

/// A record of every push request that the load generator has sent, and which were acknowledged.
#[derive(Debug, Default)]
struct SentRequestLedger {
    /// All requests sent, sorted by their first sequence number.
    requests: Vec<SentPushRequest>,
    next: u64,
    /// Maps the first sequence number of each request in flight to its shard.
    in_flight: BTreeMap<u64, u32>,
    /// Acknowledgements per shard, in time order.
    acknowledged: BTreeMap<u32, Vec<PushAckTiming>>,
    line_bytes: u64,
    retries: u64,
}

/// The timing of an acknowledged request.
#[derive(Clone, Copy, Debug)]
struct PushAckTiming {
    at: Instant,
    /// When the request was scheduled to be sent.
    due: Instant,
    /// When the successful attempt began.
    attempt_began: Instant,
    attempts: u32,
}

/// A write load generator. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct WriteLoadGenerator {
    shared: Arc<WriteLoadState>,
}

#[derive(Debug)]
struct WriteLoadState {
    lines: Vec<InputLogLine>,
    streams: Vec<TrafficStream>,
    ledger: Mutex<SentRequestLedger>,
    client: Client,
    nodes: Vec<String>,
    stop: AtomicBool,
    acknowledged_bytes: AtomicU64,
}

/// The intensity of the write load.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LoadProfile {
    /// Concurrent requests per shard.
    pub(crate) writers_per_shard: usize,
    /// Uncompressed bytes per request.
    pub(crate) request_bytes: usize,
    /// How long a request is retried before the run fails.
    pub(crate) retry_timeout: Duration,
    /// Total rate in uncompressed bytes per second, or `None` for unlimited.
    pub(crate) bytes_per_second: Option<u64>,
}

impl LoadProfile {
    /// Returns the interval between one writer's requests, given the number of writers.
    fn request_interval(&self, writers: usize) -> Option<Duration> {
        let rate = self.bytes_per_second? as f64 / writers as f64;
        Some(Duration::from_secs_f64(self.request_bytes as f64 / rate))
    }
}

/// The totals of what the load generator has sent.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct WriteLoadTotals {
    /// Records sent at least once.
    pub(crate) sent: u64,
    /// Records in acknowledged requests.
    pub(crate) acknowledged: u64,
    pub(crate) requests: u64,
    /// Number of retries.
    pub(crate) retries: u64,
    /// Bytes of input lines in the writers' acknowledged requests.
    pub(crate) line_bytes: u64,
}

/// The result of reading all records back from the cluster and comparing them with what was sent.
#[derive(Debug, Default)]
pub(crate) struct ReadBackResult {
    /// Acknowledged records that were found.
    pub(crate) found: u64,
    /// Acknowledged records that were not found.
    pub(crate) missing: u64,
    /// Records found more than once, acknowledged or not.
    pub(crate) duplicated: u64,
    /// Records that differ from what was sent, or that this run did not send.
    pub(crate) altered: u64,
    /// Descriptions of the first altered records.
    pub(crate) altered_examples: Vec<String>,
}

/// Fails if a writer has failed so far. Does not wait for those that still run.
pub(crate) fn check_writers(writers: &mut JoinSet<Result<()>>) -> Result<()> {
    while let Some(writer) = writers.try_join_next() {
        writer.context("writer task failed")??;
    }
    Ok(())
}

impl WriteLoadGenerator {
    /// Splits the lines into streams and discovers each stream's shard by sending one record.
    ///
    /// Fails if there is no usable line or a response does not name exactly one shard.
    pub(crate) async fn discover(lines: Vec<InputLogLine>, client: Client, nodes: Vec<String>) -> Result<Self> {
        let lines: Vec<InputLogLine> = lines.into_iter().filter(|line| line.text.len() <= LINE_BYTES_MAX).collect();
        ensure!(!lines.is_empty(), "the input has no usable lines");
        let mut streams = split(&lines);
        let mut ledger = SentRequestLedger::default();
        let mut pusher = RetryingPushClient::new(client.clone(), nodes.clone(), 0, Duration::from_secs(30));
        for (at, stream) in streams.iter_mut().enumerate() {
            let request = ledger.begin(stream, at, 1);
            let body = body(&lines, stream, &request);
            let acknowledged = pusher.push(&body).await.context("sending the first record of a stream")?;
            let [shard] = acknowledged.shards[..] else {
                bail!(
                    "a push of one stream was acknowledged by shards {:?}; expected exactly one",
                    acknowledged.shards
                );
            };
            stream.shard = shard;
            ledger.end(request.base, true);
        }
        let shared = WriteLoadState {
            lines,
            streams,
            ledger: Mutex::new(ledger),
            client,
            nodes,
            stop: AtomicBool::new(false),
            acknowledged_bytes: AtomicU64::new(0),
        };
        Ok(Self { shared: Arc::new(shared) })
    }

    /// Returns the shards that have streams.
    pub(crate) fn shards(&self) -> BTreeSet<u32> {
        self.shared.streams.iter().map(|stream| stream.shard).collect()
    }

    /// Starts the writers; they run until [`WriteLoadGenerator::finish`].
    pub(crate) fn start(&self, pressure: LoadProfile) -> JoinSet<Result<()>> {
        self.shared.stop.store(false, Ordering::Relaxed);
        let (mut writers, shards) = (JoinSet::new(), self.shards());
        let (count, began) = (shards.len() * pressure.writers_per_shard, Instant::now());
        let pause = pressure.request_interval(count);
        let assignments =
            shards.iter().flat_map(|shard| (0..pressure.writers_per_shard).map(|writer| (*shard, writer)));
        for (at, (shard, writer)) in assignments.enumerate() {
            let traffic = self.clone();
            // Stagger the writers across the interval, so that they do not all send at once.
            let first = began + pause.unwrap_or_default().mul_f64(at as f64 / count as f64);
            writers.spawn(async move { traffic.write(shard, writer, pressure, first, pause).await });
        }
        writers
    }

    /// Stops each writer after its current request, and waits for them. Fails if any writer failed.
    pub(crate) async fn finish(&self, mut writers: JoinSet<Result<()>>) -> Result<()> {
        self.shared.stop.store(true, Ordering::Relaxed);
        while let Some(writer) = writers.join_next().await {
            writer.context("writer task failed")??;
        }
        Ok(())
    }

    async fn write(
        &self,
        shard: u32,
        writer: usize,
        pressure: LoadProfile,
        first: Instant,
        pause: Option<Duration>,
    ) -> Result<()> {
        let mut next = first;
        let shared = &self.shared;
        let own: Vec<usize> = (0..shared.streams.len()).filter(|at| shared.streams[*at].shard == shard).collect();
        let at = shard as usize + writer;
        let mut pusher =
            RetryingPushClient::new(shared.client.clone(), shared.nodes.clone(), at, pressure.retry_timeout);
        for round in writer.. {
            if let Some(pause) = pause {
                sleep_until(next).await;
                next += pause;
            } else {
                next = Instant::now();
            }
            if shared.stop.load(Ordering::Relaxed) {
                break;
            }
            let due = pause.map_or(next, |pause| next - pause);
            let stream = own[round % own.len()];
            let count = self.lines_for(stream, pressure.request_bytes);
            let request = self.ledger().begin(&shared.streams[stream], stream, count);
            let body = body(&shared.lines, &shared.streams[stream], &request);
            let answer = pusher.push(&body).await;
            let mut ledger = self.ledger();
            ledger.end(request.base, answer.is_ok());
            let acknowledged = answer.with_context(|| format!("writing to shard {shard}"))?;
            ledger.retries += u64::from(acknowledged.attempts - 1);
            let PushAck { attempts, attempt_began, .. } = acknowledged;
            let of_shard = ledger.acknowledged.entry(shard).or_default();
            of_shard.push(PushAckTiming { at: Instant::now(), due, attempt_began, attempts });
            let bytes: usize = (0..count).map(|row| shared.line(&request, row).text.len()).sum();
            ledger.line_bytes += bytes as u64;
            shared.acknowledged_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        }
        Ok(())
    }

    fn lines_for(&self, stream: usize, bytes: usize) -> u64 {
        let stream = &self.shared.streams[stream];
        let mut cursor = stream.cursor.load(Ordering::Relaxed);
        let (mut count, mut sum) = (0, 0);
        while sum < bytes {
            sum += self.shared.lines[stream.lines[cursor % stream.lines.len()]].text.len() + TAG.len() + 8;
            cursor += 1;
            count += 1;
        }
        count
    }

    fn ledger(&self) -> MutexGuard<'_, SentRequestLedger> {
        self.shared.ledger.lock().expect("the ledger lock is not poisoned")
    }

    /// Returns the bytes of lines acknowledged so far.
    pub(crate) fn acknowledged_bytes(&self) -> u64 {
        self.shared.acknowledged_bytes.load(Ordering::Relaxed)
    }

    /// Returns the first sequence number of each push request in flight to a shard.
    pub(crate) fn in_flight(&self, shard: u32) -> BTreeSet<u64> {
        self.ledger().in_flight.iter().filter(|(_, of)| **of == shard).map(|(base, _)| *base).collect()
    }

    /// Returns the longest gap between two acknowledgements on a shard, among the gaps that end within `span`.
    pub(crate) fn longest_pause(&self, shard: u32, span: &Range<Instant>) -> Option<Duration> {
        let ledger = self.ledger();
        let times = ledger.acknowledged.get(&shard)?;
        times.windows(2).filter(|pair| span.contains(&pair[1].at)).map(|pair| pair[1].at - pair[0].at).max()
    }

    /// Returns the [`Self::longest_pause`] of each shard that has one.
    pub(crate) fn longest_pauses(&self, span: &Range<Instant>) -> Vec<Duration> {
        self.shards().into_iter().filter_map(|shard| self.longest_pause(shard, span)).collect()
    }

    /// Returns the sorted latencies of the requests acknowledged within `span`, measured from their scheduled send time.
    pub(crate) fn latencies(&self, span: &Range<Instant>) -> Vec<Duration> {
        let ledger = self.ledger();
        let within = ledger.acknowledged.values().flatten().filter(|of| span.contains(&of.at));
        let mut latencies: Vec<Duration> = within.map(|of| of.at - of.due).collect();
        latencies.sort_unstable();
        latencies
    }

    /// Returns the highest attempt count among the requests acknowledged within `span`.
    pub(crate) fn most_attempts(&self, span: &Range<Instant>) -> u32 {
        let ledger = self.ledger();
        let within = ledger.acknowledged.values().flatten().filter(|of| span.contains(&of.at));
        within.map(|of| of.attempts).max().unwrap_or(0)
    }

    /// Returns the time of the shard's first acknowledgement for an attempt that began after `from`.
    pub(crate) fn resumed_at(&self, shard: u32, from: Instant) -> Option<Instant> {
        let ledger = self.ledger();
        let times = ledger.acknowledged.get(&shard)?;
        times.iter().filter(|of| of.attempt_began > from).map(|of| of.at).min()
    }

    pub(crate) fn totals(&self) -> WriteLoadTotals {
        let ledger = self.ledger();
        let acknowledged = ledger.requests.iter().filter(|request| request.acknowledged).map(|request| request.count);
        WriteLoadTotals {
            sent: ledger.next,
            acknowledged: acknowledged.sum(),
            requests: ledger.requests.len() as u64,
            retries: ledger.retries,
            line_bytes: ledger.line_bytes,
        }
    }

    /// Returns a verifier for the records sent so far.
    pub(crate) fn verifier(&self) -> ReadBackVerifier {
        let ledger = self.ledger();
        let seen = vec![0; usize::try_from(ledger.next).expect("the record count fits in usize")];
        ReadBackVerifier {
            requests: ledger.requests.clone(),
            seen,
            found: ReadBackResult::default(),
            shared: Arc::clone(&self.shared),
        }
    }
}

impl WriteLoadState {
    fn line(&self, request: &SentPushRequest, row: u64) -> &InputLogLine {
        let stream = &self.streams[request.stream];
        let row = usize::try_from(row).expect("a row index fits in usize");
        &self.lines[stream.lines[(request.cursor + row) % stream.lines.len()]]
    }
}

impl SentRequestLedger {
    fn begin(&mut self, stream: &TrafficStream, at: usize, count: u64) -> SentPushRequest {
        let lines = usize::try_from(count).expect("a line count fits in usize");
        let cursor = stream.cursor.fetch_add(lines, Ordering::Relaxed);
        let request =
            SentPushRequest { base: self.next, count, stream: at, cursor, timestamp: now(), acknowledged: false };
        self.next += count;
        self.in_flight.insert(request.base, stream.shard);
        self.requests.push(request);
        request
    }

    fn end(&mut self, base: u64, acknowledged: bool) {
        self.in_flight.remove(&base);
        let at =
            self.requests.binary_search_by_key(&base, |request| request.base).expect("the request is in the ledger");
        self.requests[at].acknowledged = acknowledged;
    }
}

/// Groups the lines by stream and splits the groups into about [`STREAMS`] streams.
fn split(lines: &[InputLogLine]) -> Vec<TrafficStream> {
    let mut groups: BTreeMap<Vec<(String, String)>, Vec<usize>> = BTreeMap::new();
    for (at, line) in lines.iter().enumerate() {
        let mut labels = line.labels.clone();
        if groups.len() >= STREAMS && !groups.contains_key(&labels) {
            labels = vec![("service_name".to_owned(), "others".to_owned())];
        }
        groups.entry(labels).or_default().push(at);
    }
    let parts = STREAMS.div_ceil(groups.len());
    let part = |labels: &Vec<(String, String)>, part: usize, lines: &[usize]| {
        let mut labels = labels.clone();
        labels.push(("part".to_owned(), part.to_string()));
        let selector = selector(labels.iter().map(|(name, value)| (name.as_str(), value.as_str())));
        TrafficStream { labels, selector, lines: lines.to_vec(), cursor: AtomicUsize::new(0), shard: 0 }
    };
    let of_group = |(labels, lines): (&Vec<(String, String)>, &Vec<usize>)| {
        (0..parts).map(|at| part(labels, at, lines)).collect::<Vec<_>>()
    };
    groups.iter().flat_map(of_group).collect()
}

fn body(lines: &[InputLogLine], stream: &TrafficStream, request: &SentPushRequest) -> Bytes {
    let mut encoded = PushStreamEncoder::new(stream.selector.as_str());
    let mut text = String::new();
    let count = usize::try_from(request.count).expect("a line count fits in usize");
    for (row, timestamp) in (0..count).zip(request.timestamp..) {
        let line = &lines[stream.lines[(request.cursor + row) % stream.lines.len()]];
        tagged(&mut text, line, request.base + row as u64);
        encoded.push(timestamp, &text, line.metadata.iter().map(|(name, value)| (name.as_str(), value.as_str())));
    }
    http::encode([&encoded])
}

fn tagged(into: &mut String, line: &InputLogLine, number: u64) {
    into.clear();
    into.push_str(&line.text);
    into.push_str(TAG);
    into.push_str(&number.to_string());
}

/// Counts records as they are read back and compares each with what was sent.
#[derive(Debug)]
pub(crate) struct ReadBackVerifier {
    shared: Arc<WriteLoadState>,
    requests: Vec<SentPushRequest>,
    seen: Vec<u8>,
    found: ReadBackResult,
}

impl ReadBackVerifier {
    /// Checks one record read from `shard`.
    pub(crate) fn check(&mut self, shard: u32, record: &ApiLogRecord<'_>) {
        let number = record.line.rfind(TAG).and_then(|at| record.line[at + TAG.len()..].parse::<u64>().ok());
        let Some(number) = number.filter(|number| *number < self.seen.len() as u64) else {
            self.record_altered(format!(
                "shard {shard} offset {}: record was not sent by this run: {}",
                record.offset, record.line
            ));
            return;
        };
        let at = self.requests.partition_point(|request| request.base <= number) - 1;
        let request = self.requests[at];
        let row = number - request.base;
        let mut expected = String::new();
        let line = self.shared.line(&request, row);
        tagged(&mut expected, line, number);
        let stream = &self.shared.streams[request.stream];
        let labels =
            stream.labels.iter().all(|(name, value)| record.labels.get(name.as_str()).is_some_and(|v| v == value));
        let metadata =
            line.metadata.iter().all(|(name, value)| record.metadata.get(name.as_str()).is_some_and(|v| v == value));
        let timestamp = request.timestamp + i64::try_from(row).expect("a row index fits in i64");
        if *expected != *record.line || !labels || !metadata || timestamp != record.timestamp || stream.shard != shard {
            self.record_altered(format!("shard {shard} offset {}: {record:?}, sent as {expected}", record.offset));
        }
        let number = usize::try_from(number).expect("the number is an index into `seen`");
        self.seen[number] = self.seen[number].saturating_add(1);
    }

    fn record_altered(&mut self, text: String) {
        self.found.altered += 1;
        if self.found.altered_examples.len() < ALTERED_SHOWN_MAX {
            self.found.altered_examples.push(text);
        }
    }

    /// Counts the found, missing and duplicated records.
    pub(crate) fn finish(mut self) -> ReadBackResult {
        for request in &self.requests {
            let from = usize::try_from(request.base).expect("the base is an index into `seen`");
            let count = usize::try_from(request.count).expect("the count is at most the length of `seen`");
            for seen in &self.seen[from..from + count] {
                self.found.duplicated += u64::from(*seen > 1);
                if request.acknowledged {
                    self.found.found += u64::from(*seen > 0);
                    self.found.missing += u64::from(*seen == 0);
                }
            }
        }
        self.found
    }
}

#[cfg(test)]
mod tests {
    use std::borrow::Cow;

    use millpond_agent::input::LineGenerator;

    use super::*;

    fn traffic() -> WriteLoadGenerator {
        let lines = LineGenerator::new(1).lines(500);
        let streams = split(&lines);
        let shared = WriteLoadState {
            lines,
            streams,
            ledger: Mutex::default(),
            client: Client::new(Duration::from_secs(1)),
            nodes: Vec::new(),
            stop: AtomicBool::new(false),
            acknowledged_bytes: AtomicU64::new(0),
        };
        WriteLoadGenerator { shared: Arc::new(shared) }
    }

    fn see(verifier: &mut ReadBackVerifier, request: &SentPushRequest, row: u64, altered: &str) {
        let shared = Arc::clone(&verifier.shared);
        let mut line = String::new();
        tagged(&mut line, shared.line(request, row), request.base + row);
        line.insert_str(0, altered);
        let stream = &shared.streams[request.stream];
        let labels = stream.labels.iter().map(|(n, v)| (Cow::from(n.as_str()), Cow::from(v.as_str()))).collect();
        let timestamp = request.timestamp + i64::try_from(row).unwrap();
        let record = ApiLogRecord { offset: 0, timestamp, labels, line: line.into(), metadata: BTreeMap::new() };
        verifier.check(0, &record);
    }

    #[test]
    fn missing_duplicated_and_altered_records_are_counted() {
        let traffic = traffic();
        let (first, second) = {
            let mut ledger = traffic.ledger();
            let first = ledger.begin(&traffic.shared.streams[0], 0, 10);
            let second = ledger.begin(&traffic.shared.streams[5], 5, 10);
            ledger.end(first.base, true);
            ledger.end(second.base, false);
            (first, second)
        };
        let mut verifier = traffic.verifier();
        for row in 0..9 {
            see(&mut verifier, &first, row, "");
        }
        see(&mut verifier, &first, 4, "");
        see(&mut verifier, &second, 3, "");
        see(&mut verifier, &second, 4, "altered ");
        let found = verifier.finish();
        assert_eq!((found.found, found.missing, found.duplicated, found.altered), (9, 1, 1, 1));
        assert!(found.altered_examples[0].contains("altered"));
    }

    #[test]
    fn in_flight_requests_are_tracked_per_shard() {
        let traffic = traffic();
        let request = traffic.ledger().begin(&traffic.shared.streams[0], 0, 3);
        assert_eq!(traffic.in_flight(0), BTreeSet::from([request.base]));
        traffic.ledger().end(request.base, true);
        assert!(traffic.in_flight(0).is_empty());
        assert_eq!(traffic.totals().acknowledged, 3);
    }

    #[test]
    fn pauses_latencies_and_attempts_are_limited_to_the_span() {
        let (traffic, began) = (traffic(), Instant::now());
        let at = |millis| began + Duration::from_millis(millis);
        let acknowledged = [(10, 5, 1), (40, 20, 3), (50, 45, 1), (90, 70, 2)];
        let acknowledged = acknowledged.map(|(ack, due, attempts)| PushAckTiming {
            at: at(ack),
            due: at(due),
            attempt_began: at(ack - 1),
            attempts,
        });
        traffic.ledger().acknowledged.insert(4, acknowledged.to_vec());
        let span = at(45)..at(100);
        assert_eq!(traffic.longest_pause(4, &span), Some(Duration::from_millis(40)));
        assert_eq!(traffic.longest_pause(4, &(at(0)..at(45))), Some(Duration::from_millis(30)));
        assert_eq!(traffic.latencies(&span), [5, 20].map(Duration::from_millis));
        assert_eq!((traffic.most_attempts(&span), traffic.most_attempts(&(at(0)..at(45)))), (2, 3));
        assert_eq!(traffic.resumed_at(4, at(45)), Some(at(50)));
    }

    #[test]
    fn the_rate_is_divided_among_the_writers() {
        let retry_timeout = Duration::from_secs(1);
        let paced =
            LoadProfile { writers_per_shard: 1, request_bytes: 1_000, retry_timeout, bytes_per_second: Some(4_000) };
        assert_eq!(paced.request_interval(16), Some(Duration::from_secs(4)));
        assert_eq!(LoadProfile { bytes_per_second: None, ..paced }.request_interval(16), None);
    }

    #[test]
    fn every_line_of_the_input_is_in_a_stream() {
        let traffic = traffic();
        let lines: BTreeSet<usize> = traffic.shared.streams.iter().flat_map(|stream| stream.lines.clone()).collect();
        assert_eq!(lines.len(), traffic.shared.lines.len());
        assert!(traffic.shared.streams.len() >= STREAMS);
    }
}
