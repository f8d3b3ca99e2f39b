//! Generates sample lines for tests, benchmarks and the demo.

use millpond_base::random::SeededRng;

use super::InputLogLine;

/// A deterministic generator of realistic service log lines.
#[derive(Clone, Debug)]
pub struct LineGenerator {
    rng: SeededRng,
}

impl LineGenerator {
    pub fn new(seed: u64) -> Self {
        Self { rng: SeededRng::new(seed) }
    }

    pub fn lines(&mut self, count: usize) -> Vec<InputLogLine> {
        (0..count).map(|_| self.line()).collect()
    }

    /// Returns the next random number.
    pub fn next_u64(&mut self) -> u64 {
        self.rng.next_u64()
    }

    fn below(&mut self, bound: u64) -> u64 {
        self.next_u64() % bound
    }

    fn line(&mut self) -> InputLogLine {
        let host = self.below(4);
        let (service, level, text) = match self.below(8) {
            0 => ("gateway", "info", self.access()),
            1 => ("checkout", "info", self.order()),
            2 => ("checkout", "error", self.failed_payment()),
            3 => ("database", "warn", self.slow_query()),
            4 => ("auth", "info", self.login()),
            5 => ("queue", "debug", self.consumed()),
            6 => ("storage", "info", self.block_received()),
            _ => ("scheduler", "info", self.scheduled()),
        };
        let labels =
            [("service_name", service.to_owned()), ("host", format!("{service}-{host}")), ("level", level.into())];
        let labels = labels.into_iter().map(|(name, value)| (name.to_owned(), value)).collect();
        InputLogLine { labels, text, ..InputLogLine::default() }
    }

    fn access(&mut self) -> String {
        let address = self.next_u64().to_le_bytes();
        let path = ["/", "/cart", "/api/v2/items", "/static/app.js", "/search?q=lamp"][self.below(5) as usize];
        let status = [200, 200, 200, 200, 304, 404, 500][self.below(7) as usize];
        let (bytes, ms) = (self.below(90_000), self.below(900));
        let [a, b, c, d, ..] = address;
        format!(
            "{a}.{b}.{c}.{d} - - \"GET {path} HTTP/1.1\" {status} {bytes} \"-\" \"Mozilla/5.0 (X11; Linux x86_64)\" {ms}ms"
        )
    }

    fn order(&mut self) -> String {
        let (trace, order, cents) = (self.next_u64(), self.below(1 << 32), self.below(50_000));
        let items = 1 + self.below(9);
        format!(
            r#"{{"msg":"order placed","trace_id":"{trace:016x}","order":{order},"items":{items},"cents":{cents},"currency":"EUR"}}"#
        )
    }

    fn failed_payment(&mut self) -> String {
        let (trace, attempt, ms) = (self.next_u64(), 1 + self.below(5), self.below(30_000));
        format!(
            "payment provider answered 502 after {ms} ms, attempt {attempt} of 5, trace_id={trace:016x} caller=payments/client.go:118"
        )
    }

    fn slow_query(&mut self) -> String {
        let (ms, rows, id) = (200 + self.below(9_000), self.below(100_000), self.below(1 << 24));
        format!(
            "duration: {ms}.{:03} ms  statement: SELECT * FROM orders WHERE customer_id = {id} ORDER BY created_at DESC; rows={rows}",
            self.below(1000)
        )
    }

    fn login(&mut self) -> String {
        let (user, port, session) = (self.below(20_000), 1024 + self.below(60_000), self.next_u64());
        format!(
            "Accepted publickey for user{user} from 10.{}.{}.{} port {port} ssh2: session {session:016x}",
            self.below(256),
            self.below(256),
            self.below(256)
        )
    }

    fn consumed(&mut self) -> String {
        let (partition, offset, lag) = (self.below(64), self.below(1 << 40), self.below(5_000));
        format!(
            "consumer group=billing topic=orders partition={partition} offset={offset} lag={lag} batch={}",
            self.below(512)
        )
    }

    fn block_received(&mut self) -> String {
        let (block, bytes) = (self.next_u64() >> 1, self.below(67_108_864));
        format!(
            "Received block blk_{block} of size {bytes} from /10.250.{}.{}:50010 mirrored to 2 replicas",
            self.below(256),
            self.below(256)
        )
    }

    fn scheduled(&mut self) -> String {
        let (job, ms) = (self.below(4_000), self.below(60_000));
        format!(
            "job nightly-report-{job} finished state=SUCCEEDED took={ms}ms worker=worker-{} next=+86400s",
            self.below(32)
        )
    }
}
