//! Seeded random values with the distributions that are common in logs.

use millpond_agent::input::LineGenerator;

/// User agents, most frequent first.
pub(super) const USER_AGENTS: [&str; 12] = [
    "Mozilla/5.0 (Windows NT 10.0; Win64; x64) AppleWebKit/537.36 (KHTML, like Gecko) Chrome/131.0.0.0 Safari/537.36",
    "okhttp/4.12.0",
    "Shop/7.41.2 (iPhone; iOS 18.1; Scale/3.00)",
    "Mozilla/5.0 (Macintosh; Intel Mac OS X 10_15_7) AppleWebKit/605.1.15 (KHTML, like Gecko) Version/18.1 Safari/605.1.15",
    "Shop/7.40.0 (Android 14; Pixel 8)",
    "Mozilla/5.0 (X11; Linux x86_64; rv:133.0) Gecko/20100101 Firefox/133.0",
    "Go-http-client/2.0",
    "Mozilla/5.0 (Linux; Android 10; K) AppleWebKit/537.36 (KHTML, like Gecko) Chrome/130.0.0.0 Mobile Safari/537.36",
    "python-requests/2.32.3",
    "Mozilla/5.0 (compatible; Googlebot/2.1; +http://www.google.com/bot.html)",
    "axios/1.7.7",
    "curl/8.5.0",
];

#[derive(Clone, Debug)]
pub(super) struct Random(LineGenerator);

impl Random {
    pub(super) fn new(seed: u64) -> Self {
        Self(LineGenerator::new(seed))
    }

    pub(super) fn bits(&mut self) -> u64 {
        self.0.next_u64()
    }

    pub(super) fn below(&mut self, bound: usize) -> usize {
        (self.bits() % bound as u64) as usize
    }

    /// Returns a number from 0 up to, but not including, 1.
    fn fraction(&mut self) -> f64 {
        (self.bits() >> 11) as f64 / (1_u64 << 53) as f64
    }

    /// Returns a number below `bound`. Small numbers are the most frequent: half of the results are in the first eighth.
    pub(super) fn skewed(&mut self, bound: usize) -> usize {
        (self.fraction().powi(3) * bound as f64) as usize
    }

    /// Picks an item. Earlier items are more frequent.
    pub(super) fn favourite<'a, T>(&mut self, items: &'a [T]) -> &'a T {
        &items[self.skewed(items.len())]
    }

    /// Returns an approximately log-normal number, like a latency or a size. It is within a factor of 150 of the median.
    pub(super) fn around(&mut self, median: u32) -> u32 {
        let sum: f64 = (0..5).map(|_| self.fraction()).sum();
        (f64::from(median) * (2.0 * (sum - 2.5)).exp()) as u32
    }

    pub(super) fn push_hex(&mut self, digits: usize, into: &mut String) {
        let mut bits = 0;
        for at in 0..digits {
            bits = if at % 16 == 0 { self.bits() } else { bits >> 4 };
            into.push(char::from(b"0123456789abcdef"[(bits & 15) as usize]));
        }
    }

    pub(super) fn push_uuid(&mut self, into: &mut String) {
        for (before, digits) in [("", 8), ("-", 4), ("-4", 3), ("-a", 3), ("-", 12)] {
            into.push_str(before);
            self.push_hex(digits, into);
        }
    }

    pub(super) fn public_address(&mut self) -> String {
        let [first, second, third, fourth, ..] = self.bits().to_le_bytes();
        format!("{}.{second}.{third}.{fourth}", 11 + first % 210)
    }

    /// Returns the kind of suffix that Kubernetes adds to generated names.
    pub(super) fn name_suffix(&mut self, len: usize) -> String {
        const CHARACTERS: &[u8] = b"bcdfghjklmnpqrstvwxz2456789";
        (0..len).map(|_| char::from(CHARACTERS[self.below(CHARACTERS.len())])).collect()
    }
}
