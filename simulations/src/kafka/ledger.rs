//! What the Kafka clients have sent, fetched and committed, and its comparison with the records that the shards hold.

use std::collections::BTreeMap;
use std::ops::Range;

use millpond_core::id::ShardId;
use millpond_core::protocol::kafka::Message;
use millpond_testbed::kafka::{ConsumedMessage, ConsumedPage};

/// The tenant's lines as reads by offset have returned them, by shard and offset.
pub(crate) type StoredLines = BTreeMap<(ShardId, u64), String>;

pub(super) struct SentMessage {
    pub(super) timestamp: i64,
    pub(super) key: Option<[u8; 8]>,
    /// Unique in the topic.
    pub(super) value: String,
}

#[derive(Default)]
pub(super) struct PartitionLedger {
    /// The messages in the order of their sequence numbers.
    pub(super) sent: Vec<SentMessage>,
    /// For each acknowledged batch, the number of its first message and the offset in the response.
    pub(super) acknowledged: Vec<(usize, i64)>,
    /// The highest offset that a commit or a read of the group's offsets has confirmed.
    pub(super) committed: i64,
    /// The offsets that each Fetch has covered, and the number of its messages.
    pages: Vec<(Range<i64>, usize)>,
    /// The offset of each consumed message, by number.
    consumed: BTreeMap<usize, i64>,
}

#[derive(Default)]
pub(super) struct TopicLedger {
    /// The partitions that the producer knows.
    pub(super) partitions: Vec<PartitionLedger>,
    /// Whether the producer has ended, with every batch acknowledged.
    pub(super) is_complete: bool,
}

impl SentMessage {
    pub(super) fn message(&self) -> Message<'_> {
        let key = self.key.as_ref().map(<[u8; 8]>::as_slice);
        Message { timestamp: self.timestamp, key, value: Some(self.value.as_bytes()), headers: &[] }
    }
}

/// Returns the start of a line, which identifies its message.
fn name_of(line: &str) -> &str {
    line.split_once(" filler=").map_or(line, |(name, _)| name)
}

impl PartitionLedger {
    /// Notes an offset that the coordinator has confirmed. `before` was confirmed before the request was sent.
    pub(super) fn note_committed(&mut self, before: i64, offset: i64) -> Result<(), String> {
        self.committed = self.committed.max(offset);
        if offset < before { Err(format!("a committed offset went back from {before} to {offset}")) } else { Ok(()) }
    }

    pub(super) fn note_page(&mut self, from: i64, page: &ConsumedPage) -> Result<(), String> {
        let mut next = from;
        self.pages.push((from..page.next, page.messages.len()));
        for consumed @ ConsumedMessage { offset, timestamp, key, value, headers } in &page.messages {
            let message = Message { timestamp: *timestamp, key: key.as_deref(), value: value.as_deref(), headers: &[] };
            let number = self.sent.iter().position(|sent| sent.message() == message).filter(|_| headers.is_empty());
            let number = number.ok_or_else(|| format!("{consumed:?} was never sent"))?;
            let earlier = self.consumed.insert(number, *offset).unwrap_or(*offset);
            if earlier != *offset {
                return Err(format!("{} is at the offsets {earlier} and {offset}", name_of(&self.sent[number].value)));
            }
            if !(next..page.next).contains(offset) {
                return Err(format!("a Fetch returned offset {offset}, but expected {next}..{}", page.next));
            }
            next = offset + 1;
        }
        Ok(())
    }

    fn check(&self, stored: &[(i64, &str)], drains: bool) -> Result<(), String> {
        for number in 0..stored.len().max(self.sent.len()) {
            let (found, sent) =
                (stored.get(number).map(|(_, line)| *line), self.sent.get(number).map(|sent| &*sent.value));
            if found != sent {
                return Err(format!("{:?} is stored in the place of {:?}", found.map(name_of), sent.map(name_of)));
            }
        }
        let mut reported =
            self.acknowledged.iter().copied().chain(self.consumed.iter().map(|(number, at)| (*number, *at)));
        if let Some((number, offset)) = reported.find(|(number, offset)| stored[*number].0 != *offset) {
            let (actual, line) = stored[number];
            return Err(format!("{} is at offset {actual}, but a client was told {offset}", name_of(line)));
        }
        for (offsets, count) in &self.pages {
            let expected = stored.iter().filter(|(offset, _)| offsets.contains(offset)).count();
            if *count != expected {
                return Err(format!("a Fetch of the offsets {offsets:?} returned {count} of {expected} messages"));
            }
        }
        let is_due = |offset: i64| drains || offset < self.committed;
        let missed = (0..).zip(stored).find(|(number, (at, _))| is_due(*at) && !self.consumed.contains_key(number));
        missed.map_or(Ok(()), |(_, (_, line))| Err(format!("{} was never consumed", name_of(line))))
    }
}

impl TopicLedger {
    /// Returns true once the group has committed past the last message of every partition.
    pub(super) fn is_consumed(&self) -> bool {
        let is_consumed = |PartitionLedger { sent, consumed, committed, .. }: &PartitionLedger| {
            sent.len().checked_sub(1).is_none_or(|last| consumed.get(&last).is_some_and(|offset| offset < committed))
        };
        self.is_complete && self.partitions.iter().all(is_consumed)
    }

    /// Checks that each message is stored once and in order, and that no Fetch has skipped one.
    pub(super) fn check(&self, stored: &StoredLines, drains: bool) -> Result<(), String> {
        if let Some(((shard, _), line)) = stored.range((ShardId(self.partitions.len() as u32), 0)..).next() {
            return Err(format!("{} is stored in {shard}", name_of(line)));
        }
        (0..).map(ShardId).zip(&self.partitions).try_for_each(|(shard, partition)| {
            let lines = stored.range((shard, 0)..=(shard, u64::MAX));
            let lines: Vec<_> = lines.map(|((_, offset), line)| (offset.cast_signed(), line.as_str())).collect();
            partition.check(&lines, drains)
        })
    }
}
