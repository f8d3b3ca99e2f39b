//! The receiving half of a link: deduplicates frames, reassembles fragments and accounts for credit. It does not interpret messages.

use bytes::Bytes;

use super::envelope::{FrameHeader, FrameKind, LinkPriority};
use super::error::LinkError;
use crate::id::ShardId;
use crate::mutant;

/// The reordering window, in frames. An older frame cannot be distinguished from a duplicate.
const WINDOW: u64 = 128;

/// A partially reassembled message.
#[derive(Debug)]
struct PartialMessage {
    message: u64,
    next: u32,
    buffer: Vec<u8>,
}

/// The receiving side of a link: duplicate detection, fragment reassembly and flow control. Reset when the peer restarts.
///
/// Invariant: there is at most one partial message per stream (Raft and calls), each at most `MESSAGE_BYTES_MAX`. A peer can therefore make
/// this node buffer at most twice that.
#[derive(Debug, Default)]
pub(super) struct LinkReceiveState {
    /// The highest sequence number received. `seen` is a bitmap of the `WINDOW` frames up to it.
    pub(super) highest: u64,
    seen: u128,
    /// For flow control: the total bytes received in each priority class, taken from the running totals in the peer's frame headers.
    pub(super) received: [u64; 2],
    /// The total bytes that the peer had sent in each priority class, according to its previous heartbeat.
    previous_sent: [u64; 2],
    /// The frame sequence number of the peer's latest heartbeat. `checked_through` is that of the heartbeat before it, up to which frames
    /// have been checked for loss.
    heartbeat: u64,
    checked_through: u64,
    /// Frame counts for loss detection. Index 0 counts the received frames that the peer sent between its last two heartbeats, and index 1
    /// those it sent after the last one. Older frames are not counted: they were already declared lost, and would hide a later loss.
    arrived: [u64; 2],
    /// Some frame up to this sequence number was lost: it had not arrived by the second heartbeat sent after it.
    pub(super) missed: u64,
    partials: [Option<PartialMessage>; 2],
}

impl LinkReceiveState {
    /// Records a frame's sequence number. Fails if the frame is a duplicate.
    pub(super) fn admit(&mut self, sequence: u64) -> Result<(), LinkError> {
        if self.highest == 0 {
            // Frames sent before the first one received do not count as lost.
            self.heartbeat = sequence.saturating_sub(1);
            self.checked_through = self.heartbeat;
        }
        self.admit_once(sequence)?;
        if sequence > self.checked_through {
            self.arrived[usize::from(sequence > self.heartbeat)] += 1;
        }
        Ok(())
    }

    fn admit_once(&mut self, sequence: u64) -> Result<(), LinkError> {
        if sequence > self.highest {
            let ahead = sequence - self.highest;
            self.seen = if ahead < WINDOW { self.seen << ahead } else { 0 };
            self.seen |= 1;
            self.highest = sequence;
            return Ok(());
        }
        let behind = self.highest - sequence;
        if behind >= WINDOW || self.seen & (1 << behind) != 0 {
            return Err(LinkError::Duplicate { sequence });
        }
        self.seen |= 1 << behind;
        Ok(())
    }

    /// Updates the received byte total of a priority class from `sent`, the peer's running totals in a frame header. Earlier frames that
    /// have not arrived yet thus count as received too.
    pub(super) fn count(&mut self, priority: LinkPriority, sent: [u64; 2]) {
        let priority = priority as usize;
        self.received[priority] = self.received[priority].max(sent[priority]);
    }

    /// Handles a heartbeat from the peer by detecting lost frames and restoring their flow control credit. Anything sent before the
    /// previous heartbeat that has not arrived counts as lost.
    pub(super) fn heartbeat(&mut self, sequence: u64, sent: [u64; 2]) {
        if sequence <= self.heartbeat {
            return;
        }
        if self.heartbeat - self.checked_through > self.arrived[0] {
            self.missed = self.heartbeat;
        }
        let overtaking = self.overtaking(sequence);
        self.arrived = [self.arrived[1].saturating_sub(overtaking), overtaking];
        self.checked_through = self.heartbeat;
        for priority in 0..2 {
            let previous_sent = if mutant!(CreditNotReturned) { 0 } else { self.previous_sent[priority] };
            let lost = previous_sent.saturating_sub(self.received[priority]);
            self.received[priority] += lost;
        }
        self.heartbeat = sequence;
        self.previous_sent = sent;
    }

    /// Returns the number of received frames that were sent after `sequence`.
    fn overtaking(&self, sequence: u64) -> u64 {
        let behind = self.highest.saturating_sub(sequence);
        let newer = if behind < WINDOW { self.seen & ((1 << behind) - 1) } else { self.seen };
        u64::from(newer.count_ones())
    }

    /// Adds a fragment, and returns the message once it is complete.
    pub(super) fn assemble(&mut self, header: &FrameHeader, payload: Bytes) -> Result<Option<Bytes>, LinkError> {
        header.check(payload.len())?;
        if header.fragments == 1 {
            return Ok(Some(payload));
        }
        let stream = usize::from(header.kind != FrameKind::Raft);
        if header.fragment == 0 {
            let mut buffer = Vec::with_capacity(header.length as usize);
            buffer.extend_from_slice(&payload);
            self.partials[stream] = Some(PartialMessage { message: header.message, next: 1, buffer });
            return Ok(None);
        }
        let torn = LinkError::MissingFragment { message: header.message };
        let Some(mut partial) = self.partials[stream].take_if(|partial| partial.message == header.message) else {
            return Err(torn);
        };
        if partial.next != header.fragment {
            return Err(torn);
        }
        partial.next += 1;
        partial.buffer.extend_from_slice(&payload);
        if partial.next == header.fragments {
            return Ok(Some(Bytes::from(partial.buffer)));
        }
        self.partials[stream] = Some(partial);
        Ok(None)
    }

    /// Discards partial messages after their connection has closed.
    pub(super) fn forget_partials(&mut self) {
        self.partials = [None, None];
    }
}

/// Splits a batch of Raft messages without copying.
pub(super) fn split_batch(batch: &Bytes) -> Result<Vec<(ShardId, Bytes)>, LinkError> {
    let mut messages = Vec::new();
    let mut at = 0;
    while at < batch.len() {
        let broken = LinkError::TruncatedBatch { at, length: batch.len() };
        let Some((prefix, rest)) = batch[at..].split_first_chunk::<8>() else {
            return Err(broken);
        };
        let shard = u32::from_le_bytes([prefix[0], prefix[1], prefix[2], prefix[3]]);
        let length = u32::from_le_bytes([prefix[4], prefix[5], prefix[6], prefix[7]]) as usize;
        if length > rest.len() {
            return Err(broken);
        }
        messages.push((ShardId(shard), batch.slice(at + 8..at + 8 + length)));
        at += 8 + length;
    }
    Ok(messages)
}
