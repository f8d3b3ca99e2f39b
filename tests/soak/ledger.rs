//! What was written and deleted, and what a read must therefore return. It knows nothing of the cluster.
//!
//! A writer numbers its records. Each run of [`RECORDS_PER_USER`] belongs to one user, whose name is the unit of reads and deletes.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Mutex;
use std::time::Duration;

use super::note;
use crate::harness::now;

pub const TENANTS: [&str; 3] = ["shop", "bank", BRIEF];
/// The tenant with a retention limit.
pub const BRIEF: &str = "brief";
pub const RETENTION: Duration = Duration::from_secs(120);
/// Every line has an address at this domain, which the pipelines redact.
pub const SECRET: &str = "hunter2.example";
const RECORDS_PER_USER: usize = 200;
/// The records whose number is a multiple of this are noise, which a pipeline drops unless they come through Kafka.
const NOISE_EVERY: usize = 10;
const VIOLATIONS_MAX: usize = 50;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Protocol {
    Agent,
    Otlp,
    Kafka,
}

/// An index into the combinations of tenants and protocols.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Writer(usize);

impl Writer {
    pub fn all() -> impl Iterator<Item = Self> {
        (0..3 * TENANTS.len()).map(Self)
    }

    pub fn tenant(self) -> &'static str {
        TENANTS[self.0 / 3]
    }

    pub fn protocol(self) -> Protocol {
        [Protocol::Agent, Protocol::Otlp, Protocol::Kafka][self.0 % 3]
    }

    fn is_dropped(self, number: usize) -> bool {
        number.is_multiple_of(NOISE_EVERY) && self.protocol() != Protocol::Kafka
    }

    /// Returns a record's line as it is sent, or with another address.
    fn line(self, number: usize, address: &str) -> String {
        let kind = if number.is_multiple_of(NOISE_EVERY) { "noise" } else { "order" };
        let user = User { writer: self, index: number / RECORDS_PER_USER }.name();
        format!("record {}/{number} is {kind} of {user} for {address} in 杭州", self.0)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct User {
    pub writer: Writer,
    index: usize,
}

impl User {
    /// No name contains another.
    pub fn name(self) -> String {
        format!("user{}x{}z", self.writer.0, self.index)
    }

    fn numbers(self) -> Range<usize> {
        self.index * RECORDS_PER_USER..(self.index + 1) * RECORDS_PER_USER
    }

    /// Returns how many of the user's records are stored.
    pub fn records(self) -> usize {
        self.numbers().filter(|number| !self.writer.is_dropped(*number)).count()
    }
}

#[derive(Debug, Default)]
struct Entries {
    /// The timestamp of each record that was sent.
    sent: BTreeMap<Writer, Vec<i64>>,
    acknowledged: BTreeMap<Writer, usize>,
    deleted: BTreeSet<User>,
    reads: usize,
}

#[derive(Debug, Default)]
pub struct Ledger {
    entries: Mutex<Entries>,
    violations: Mutex<Vec<String>>,
}

impl Ledger {
    pub fn violation(&self, what: String) {
        let mut violations = self.violations.lock().unwrap();
        if violations.len() < VIOLATIONS_MAX {
            note(format_args!("VIOLATION {what}"));
            violations.push(what);
        }
    }

    pub fn violations(&self) -> Vec<String> {
        self.violations.lock().unwrap().clone()
    }

    /// Returns the lines of a writer's next records.
    pub fn send(&self, writer: Writer, time: i64, count: usize) -> Vec<String> {
        let mut entries = self.entries.lock().unwrap();
        let sent = entries.sent.entry(writer).or_default();
        sent.extend(std::iter::repeat_n(time, count));
        (sent.len() - count..sent.len()).map(|number| writer.line(number, &format!("ann{number}@{SECRET}"))).collect()
    }

    /// Records that the first `count` records of a writer were acknowledged.
    pub fn acknowledge(&self, writer: Writer, count: usize) {
        self.entries.lock().unwrap().acknowledged.insert(writer, count);
    }

    /// Returns the users whose records were all acknowledged, and neither expire nor were deleted.
    pub fn settled_users(&self) -> Vec<User> {
        let entries = self.entries.lock().unwrap();
        let lasting = entries.acknowledged.iter().filter(|(writer, _)| writer.tenant() != BRIEF);
        let users =
            lasting.flat_map(|(&writer, count)| (0..count / RECORDS_PER_USER).map(move |index| User { writer, index }));
        users.filter(|user| !entries.deleted.contains(user)).collect()
    }

    /// Returns the latest user of each writer whose records expire, of those that were all acknowledged.
    pub fn expiring_users(&self) -> Vec<User> {
        let entries = self.entries.lock().unwrap();
        let expiring = entries.acknowledged.iter().filter(|(writer, _)| writer.tenant() == BRIEF);
        expiring
            .filter_map(|(&writer, count)| Some(User { writer, index: (count / RECORDS_PER_USER).checked_sub(1)? }))
            .collect()
    }

    pub fn delete(&self, user: User) {
        self.entries.lock().unwrap().deleted.insert(user);
    }

    /// Returns the texts that no file may have once the delete requests are done.
    pub fn erased_texts(&self) -> Vec<String> {
        self.entries.lock().unwrap().deleted.iter().map(|user| user.name()).chain([SECRET.to_owned()]).collect()
    }

    /// Checks the lines of a read that began at `began` and has just ended. It read one user whose records were all acknowledged, or else all of a tenant whose
    /// writers have finished.
    pub fn check(&self, what: &str, tenant: &str, user: Option<User>, began: i64, lines: &str) {
        let mut found: BTreeMap<&str, usize> = BTreeMap::new();
        // The agent keeps the time at the start of a line.
        lines.lines().for_each(|line| *found.entry(&line[line.find("record ").unwrap_or(0)..]).or_default() += 1);
        let mut entries = self.entries.lock().unwrap();
        entries.reads += 1;
        let retention = if tenant == BRIEF { RETENTION.as_nanos() as i64 } else { began };
        let (expired, maybe_expired) = (began - retention, now() - retention);
        let mut wrong: BTreeMap<(&str, Writer), Vec<usize>> = BTreeMap::new();
        let is_read = |writer: Writer| writer.tenant() == tenant && user.is_none_or(|user| user.writer == writer);
        for (&writer, sent) in entries.sent.iter().filter(|(writer, _)| is_read(**writer)) {
            for number in user.map_or(0..sent.len(), User::numbers) {
                let is_deleted = entries.deleted.contains(&User { writer, index: number / RECORDS_PER_USER });
                let is_gone = is_deleted || writer.is_dropped(number) || sent[number] < expired;
                let fault = match found.remove(writer.line(number, "[REDACTED]").as_str()).unwrap_or(0) {
                    0 if !is_gone && sent[number] > maybe_expired => "lost",
                    1.. if is_gone => "returned although dropped, deleted or expired",
                    2.. => "duplicated",
                    _ => continue,
                };
                wrong.entry((fault, writer)).or_default().push(number);
            }
        }
        for ((fault, writer), numbers) in wrong {
            let (count, first, protocol) = (numbers.len(), numbers[0], writer.protocol());
            self.violation(format!(
                "{what}: {count} records of {tenant} through {protocol:?} are {fault}, from number {first}"
            ));
        }
        if let Some((line, _)) = found.first_key_value() {
            self.violation(format!("{what}: {} lines of {tenant} were never sent, such as {line:?}", found.len()));
        }
    }

    pub fn summary(&self) -> String {
        let Entries { acknowledged, deleted, reads, .. } = &*self.entries.lock().unwrap();
        format!(
            "{} records acknowledged, {} users erased, {reads} reads checked",
            acknowledged.values().sum::<usize>(),
            deleted.len()
        )
    }
}

#[test]
fn the_ledger_notices_lost_duplicated_deleted_and_unredacted_records() {
    let (ledger, writer) = (Ledger::default(), Writer(2));
    let sent = ledger.send(writer, now(), 2 * RECORDS_PER_USER);
    ledger.acknowledge(writer, sent.len());
    let mut lines = Vec::from_iter((0..sent.len()).map(|number| writer.line(number, "[REDACTED]")));
    ledger.check("right", "shop", None, now(), &lines.join("\n"));
    assert!(ledger.violations().is_empty());

    ledger.delete(ledger.settled_users()[1]);
    (lines[1], lines[2]) = (lines[0].clone(), sent[2].clone());
    ledger.check("wrong", "shop", None, now(), &lines.join("\n"));
    let all = ledger.violations().join("\n");
    for expected in [
        "1 records of shop through Kafka are duplicated",
        "2 records of shop through Kafka are lost",
        "200 records",
        SECRET,
    ] {
        assert!(all.contains(expected), "{all}");
    }
}
