//! Tracks the minimum and maximum number of times that each syslog, GELF, Fluent or journald message may be stored.
//!
//! The history of client calls requires unique record ids, but these senders send duplicates on purpose, so they are counted here instead.
//! The history still checks that all replicas and reads agree on the record at each offset.

use std::collections::BTreeMap;

use millpond_core::id::{Offset, ShardId};
use xxhash_rust::xxh3::xxh3_64;

use super::wire::{SenderLogMessage, SentTimestamp};
use crate::environment::EPOCH;
use crate::history::EXTERNAL_ID_BIT;

/// Upper bound on the distance of a node's clock from the start of the run, in nanoseconds.
const CLOCKS_WITHIN: i64 = 3 * 86_400 * 1_000_000_000;
/// Layout of a stored message's id, from the highest bit down: [`EXTERNAL_ID_BIT`], message number, shard, offset.
const NUMBER_SHIFT: u32 = 36;
const SHARD_SHIFT: u32 = 28;

#[derive(Debug)]
struct MessageSendCounts {
    message: SenderLogMessage,
    sender: &'static str,
    /// Maximum number of stored copies: one per send, plus the retries that may not be deduplicated.
    sent: u64,
    acknowledged: u64,
}

/// A record returned by a node.
#[derive(Clone, Copy, Debug)]
pub(in crate::workload) struct ReturnedRecord<'a> {
    pub(in crate::workload) shard: ShardId,
    pub(in crate::workload) offset: Offset,
    pub(in crate::workload) timestamp: i64,
    pub(in crate::workload) line: &'a str,
    /// Whether a metadata field preserves the timestamp that was sent.
    pub(in crate::workload) has_original: bool,
}

/// Send and acknowledgement counts for all messages of a run, by message number.
#[derive(Debug, Default)]
pub(in crate::workload) struct SenderLedger {
    entries: Vec<MessageSendCounts>,
}

impl SenderLedger {
    /// Creates a message that has not been sent yet.
    pub(super) fn message(&mut self, sender: &'static str, time: SentTimestamp, service: String) -> SenderLogMessage {
        let number = self.entries.len() as u64;
        let line = format!("message {number} of {sender} {:016x}", xxh3_64(&number.to_le_bytes()));
        let message = SenderLogMessage { number, time, service, line };
        self.entries.push(MessageSendCounts { message: message.clone(), sender, sent: 0, acknowledged: 0 });
        message
    }

    /// Records that the messages were sent, which raises the maximum number of stored copies of each by one.
    pub(super) fn sent(&mut self, messages: &[SenderLogMessage]) {
        messages.iter().for_each(|message| self.entry(message).sent += 1);
    }

    /// Records that the messages were acknowledged, which raises the minimum number of stored copies of each by one.
    pub(super) fn acknowledged(&mut self, messages: &[SenderLogMessage]) {
        messages.iter().for_each(|message| self.entry(message).acknowledged += 1);
    }

    fn entry(&mut self, message: &SenderLogMessage) -> &mut MessageSendCounts {
        &mut self.entries[usize::try_from(message.number).expect("a message number is a valid index")]
    }

    /// Returns the unique id that the history checker uses for one stored copy of a message.
    ///
    /// # Errors
    /// Fails if the line was never sent, or if its timestamp violates the policy for invalid timestamps.
    pub(in crate::workload) fn identify(&self, shown: ReturnedRecord<'_>) -> Result<u64, String> {
        let ReturnedRecord { shard, offset, timestamp, line, has_original } = shown;
        let entry = line.split(' ').nth(1).and_then(|number| self.entries.get(number.parse::<usize>().ok()?));
        let Some(MessageSendCounts { message, .. }) = entry.filter(|entry| entry.message.line == line) else {
            return Err(format!("damage: a node returned a line that was never sent: {line:?}"));
        };
        let is_kept = |sent: i64| timestamp == sent && !has_original;
        let is_replaced = (timestamp - EPOCH).abs() < CLOCKS_WITHIN && has_original;
        let is_right = match message.time {
            SentTimestamp::Usable(sent) => is_kept(sent),
            SentTimestamp::FarAhead(_) | SentTimestamp::Unreadable => is_replaced,
        };
        if !is_right {
            let (time, with) = (message.time, if has_original { "with" } else { "without" });
            return Err(format!(
                "streams: {line:?} was sent with timestamp {time:?}, but is stored at {timestamp} {with} the original in a field"
            ));
        }
        Ok(EXTERNAL_ID_BIT | message.number << NUMBER_SHIFT | u64::from(shard.0) << SHARD_SHIFT | offset.0)
    }

    /// Returns a unique id for a record that is neither a message nor in the history. It has a number that no message has.
    pub(in crate::workload) fn id_of_other(shard: ShardId, offset: Offset) -> u64 {
        u64::MAX << NUMBER_SHIFT | u64::from(shard.0) << SHARD_SHIFT | offset.0
    }

    /// Checks how often each message is stored, given the ids of all stored records. Returns violations for the first lost and the first
    /// duplicated message.
    pub(in crate::workload) fn check(&self, held: impl Iterator<Item = u64>) -> Vec<String> {
        let mut copies: BTreeMap<u64, u64> = BTreeMap::new();
        for id in held.filter(|id| id & EXTERNAL_ID_BIT != 0) {
            *copies.entry((id & !EXTERNAL_ID_BIT) >> NUMBER_SHIFT).or_default() += 1;
        }
        let counted = || self.entries.iter().map(|entry| (entry, copies.get(&entry.message.number).map_or(0, |n| *n)));
        let lost = counted().find(|(entry, found)| *found < entry.acknowledged).map(|found| ("lost", found));
        let doubled = counted().find(|(entry, found)| *found > entry.sent).map(|found| ("duplicated", found));
        let describe = |(what, (entry, found)): (&str, (&MessageSendCounts, u64))| {
            let MessageSendCounts {
                message: SenderLogMessage { number, time, service, .. },
                sender,
                sent,
                acknowledged,
            } = entry;
            format!(
                "streams: message {number} of {sender} is {what}: sent {sent}, acknowledged {acknowledged}, stored {found} \
                 (stream {service}, time {time:?})"
            )
        };
        lost.into_iter().chain(doubled).map(describe).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shown(message: &SenderLogMessage, offset: u64, timestamp: i64, has_original: bool) -> ReturnedRecord<'_> {
        ReturnedRecord { shard: ShardId(3), offset: Offset(offset), timestamp, line: &message.line, has_original }
    }

    #[test]
    fn a_message_must_be_stored_between_its_acknowledged_and_sent_counts() {
        let mut ledger = SenderLedger::default();
        ledger.message("syslog", SentTimestamp::Unreadable, "never sent".to_owned());
        let message = ledger.message("syslog", SentTimestamp::Usable(EPOCH), "a".to_owned());
        ledger.sent(&[message.clone(), message.clone(), message.clone()]);
        ledger.acknowledged(&[message.clone(), message.clone()]);
        let check = |copies: u64| {
            let ids = (0..copies).map(|offset| ledger.identify(shown(&message, offset, EPOCH, false)).unwrap());
            ledger.check(ids.chain([0, 1])).concat()
        };
        assert!(check(1).contains("message 1 of syslog is lost: sent 3, acknowledged 2, stored 1"), "{}", check(1));
        assert_eq!((check(2), check(3)), (String::new(), String::new()));
        assert!(check(4).contains("is duplicated"), "{}", check(4));
    }

    #[test]
    fn only_an_invalid_timestamp_may_be_replaced_and_the_original_must_be_kept() {
        let mut ledger = SenderLedger::default();
        let ahead = EPOCH + 10 * CLOCKS_WITHIN;
        let usable = ledger.message("gelf", SentTimestamp::Usable(EPOCH), "a".to_owned());
        let early = ledger.message("gelf", SentTimestamp::FarAhead(ahead), "a".to_owned());
        for (message, timestamp, has_original, is_right) in [
            (&usable, EPOCH, false, true),
            (&usable, EPOCH + 1, false, false),
            (&usable, EPOCH, true, false),
            (&early, EPOCH + 1, true, true),
            (&early, EPOCH + 1, false, false),
            (&early, ahead, true, false),
            (&early, ahead, false, false),
        ] {
            let identified = ledger.identify(shown(message, 0, timestamp, has_original));
            assert_eq!(identified.is_ok(), is_right, "{message:?} at {timestamp}: {identified:?}");
        }
        let changed = SenderLogMessage { line: format!("{} ", usable.line), ..usable };
        assert!(ledger.identify(shown(&changed, 0, EPOCH, false)).unwrap_err().starts_with("damage"));
    }
}
