//! The sending half of a link: bounded queues for two priority classes, split into frames under credit-based flow control. It does not
//! track the connection state.
//!
//! Credit uses cumulative counters. The sender counts all bytes it has charged, the receiver counts all bytes it has received, and every
//! header carries both. The difference is the amount in flight, so the next grant makes up for a lost one.

use std::collections::VecDeque;

use bytes::Bytes;

use super::envelope::{FrameKind, LinkPriority, fragment_count};
use super::error::LinkError;
use crate::id::ShardId;
use crate::limits::{
    FRAME_BYTES_MAX, FRAME_OVERHEAD_BYTES, LINK_CALL_QUEUE_MAX, LINK_CONTROL_QUEUE_MAX, LINK_QUEUE_BYTES_MAX,
};

/// The size of the shard id and length that precede each Raft message in a batch.
pub(super) const RAFT_PREFIX_BYTES: usize = 8;

/// An outgoing frame, without the header fields that the link fills in.
#[derive(Debug)]
pub(super) struct OutgoingFrame {
    pub(super) priority: LinkPriority,
    pub(super) kind: FrameKind,
    pub(super) code: u8,
    pub(super) call: u64,
    pub(super) message: u64,
    pub(super) fragment: u32,
    pub(super) fragments: u32,
    pub(super) length: u32,
    pub(super) payload: Bytes,
}

impl OutgoingFrame {
    /// Creates the only frame of a message that belongs to no call.
    pub(super) fn whole(priority: LinkPriority, kind: FrameKind, message: u64, payload: Bytes) -> Self {
        let length = u32::try_from(payload.len()).expect("the message fits in a frame");
        Self { priority, kind, code: 0, call: 0, message, fragment: 0, fragments: 1, length, payload }
    }

    /// Returns the progress of its message once this frame is sent, or `None` if it is the last.
    fn progress(&self) -> Option<FragmentProgress> {
        let fragment = self.fragment + 1;
        (fragment < self.fragments).then_some(FragmentProgress { message: self.message, fragment })
    }
}

/// An RPC request, response or error response that is queued for sending.
#[derive(Debug)]
pub(super) struct QueuedRpcMessage {
    pub(super) kind: FrameKind,
    pub(super) code: u8,
    pub(super) call: u64,
    pub(super) body: Bytes,
}

/// The send progress of the message at the front of a queue.
#[derive(Clone, Copy, Debug)]
struct FragmentProgress {
    message: u64,
    fragment: u32,
}

/// The sending side of a link: its queues and flow control counters.
#[derive(Debug, Default)]
pub(super) struct LinkSendState {
    /// The maximum bytes in flight per priority class.
    pub(super) credit_bytes: u64,
    control: VecDeque<(ShardId, Bytes)>,
    control_bytes: usize,
    push_raft: VecDeque<(ShardId, Bytes)>,
    raft_progress: Option<FragmentProgress>,
    call_messages: VecDeque<QueuedRpcMessage>,
    call_progress: Option<FragmentProgress>,
    bulk_bytes: usize,
    calls_next: bool,
    messages: u64,
    /// The total bytes sent in each priority class, for flow control. `acknowledged` is how many the peer has received.
    pub(super) sent: [u64; 2],
    acknowledged: [u64; 2],
}

impl LinkSendState {
    pub(super) fn new(credit_bytes: usize) -> Self {
        Self { credit_bytes: credit_bytes as u64, ..Self::default() }
    }

    /// Queues a Raft message, or drops it and returns `false` if the queue is full. A message larger than one frame is always sent as bulk.
    pub(super) fn push_raft(&mut self, shard: ShardId, message: Bytes, control: bool) -> bool {
        let bytes = RAFT_PREFIX_BYTES + message.len();
        if control && bytes <= FRAME_BYTES_MAX {
            if self.control.len() >= LINK_CONTROL_QUEUE_MAX || self.control_bytes + bytes > LINK_QUEUE_BYTES_MAX {
                return false;
            }
            self.control_bytes += bytes;
            self.control.push_back((shard, message));
            return true;
        }
        if self.bulk_bytes + bytes > LINK_QUEUE_BYTES_MAX {
            return false;
        }
        self.bulk_bytes += bytes;
        self.push_raft.push_back((shard, message));
        true
    }

    /// Queues an RPC request, response or error response. Returns `false` if the queue is full. Error responses are limited by count
    /// instead of bytes, so one can still be sent when the real response did not fit.
    pub(super) fn push_call_message(&mut self, character: QueuedRpcMessage) -> bool {
        let bytes = FRAME_OVERHEAD_BYTES + character.body.len();
        let full = if character.kind == FrameKind::RpcFault {
            self.call_messages.len() >= LINK_CALL_QUEUE_MAX
        } else {
            self.bulk_bytes + bytes > LINK_QUEUE_BYTES_MAX
        };
        if full {
            return false;
        }
        self.bulk_bytes += bytes;
        self.call_messages.push_back(character);
        true
    }

    /// Removes a request from the queue. Returns `false` if any part of it has been sent.
    pub(super) fn cancel_unsent(&mut self, call: u64) -> bool {
        let begun = usize::from(self.call_progress.is_some());
        let mut characters = self.call_messages.iter().enumerate().skip(begun);
        let Some((at, _)) =
            characters.find(|(_, character)| character.kind == FrameKind::Request && character.call == call)
        else {
            return false;
        };
        let character = self.call_messages.remove(at).expect("the index was just found");
        self.bulk_bytes -= FRAME_OVERHEAD_BYTES + character.body.len();
        true
    }

    /// Clears the queues. Returns the number of dropped Raft messages, and the calls whose request was entirely unsent.
    pub(super) fn clear(&mut self) -> (u64, Vec<u64>) {
        let dropped = self.control.len() + self.push_raft.len();
        let begun = usize::from(self.call_progress.is_some());
        let requests = self.call_messages.iter().skip(begun).filter(|character| character.kind == FrameKind::Request);
        let unsent = requests.map(|character| character.call).collect();
        self.control.clear();
        self.push_raft.clear();
        self.call_messages.clear();
        (self.raft_progress, self.call_progress) = (None, None);
        (self.control_bytes, self.bulk_bytes) = (0, 0);
        (dropped as u64, unsent)
    }

    /// Records the peer's received byte counts.
    pub(super) fn acknowledge(&mut self, received: [u64; 2]) -> Result<(), LinkError> {
        for (&received, &sent) in received.iter().zip(&self.sent) {
            if received > sent {
                return Err(LinkError::InvalidCredit { received, sent });
            }
        }
        for (acknowledged, received) in self.acknowledged.iter_mut().zip(received) {
            *acknowledged = (*acknowledged).max(received);
        }
        Ok(())
    }

    /// Treats everything sent so far as acknowledged, after the peer or the connection has changed.
    pub(super) fn reset_credit(&mut self) {
        self.acknowledged = self.sent;
    }

    /// Returns the bytes in flight in a priority class.
    pub(super) const fn outstanding(&self, priority: LinkPriority) -> u64 {
        self.sent[priority as usize] - self.acknowledged[priority as usize]
    }

    /// Returns the queued bytes.
    pub(super) const fn queued(&self) -> usize {
        self.control_bytes + self.bulk_bytes
    }

    /// Returns the next frame that flow control allows, control frames first. Bulk Raft messages and RPC messages alternate. A queue that
    /// is waiting for credit is not skipped, so the other's small frames cannot starve it.
    pub(super) fn next(&mut self) -> Option<OutgoingFrame> {
        if let Some(frame) = self.next_control() {
            return Some(frame);
        }
        let characters = !self.call_messages.is_empty() && (self.calls_next || self.push_raft.is_empty());
        let frame = if characters { self.next_call_frame() } else { self.next_raft() };
        if frame.is_some() {
            self.calls_next = !characters;
        }
        frame
    }

    fn try_charge(&mut self, priority: LinkPriority, payload: usize) -> bool {
        let charge = (payload + FRAME_OVERHEAD_BYTES) as u64;
        if self.outstanding(priority) + charge > self.credit_bytes {
            return false;
        }
        self.sent[priority as usize] += charge;
        true
    }

    fn next_message_number(&mut self) -> u64 {
        self.messages += 1;
        self.messages
    }

    fn next_control(&mut self) -> Option<OutgoingFrame> {
        let (count, bytes) = fitting(&self.control);
        if count == 0 || !self.try_charge(LinkPriority::Control, bytes) {
            return None;
        }
        self.control_bytes -= bytes;
        let payload = encode_batch(&mut self.control, count, bytes);
        Some(OutgoingFrame::whole(LinkPriority::Control, FrameKind::Raft, self.next_message_number(), payload))
    }

    fn next_raft(&mut self) -> Option<OutgoingFrame> {
        let (count, bytes) = fitting(&self.push_raft);
        if count == 0 {
            return self.raft_fragment();
        }
        if !self.try_charge(LinkPriority::Bulk, bytes) {
            return None;
        }
        self.bulk_bytes -= bytes;
        let payload = encode_batch(&mut self.push_raft, count, bytes);
        Some(OutgoingFrame::whole(LinkPriority::Bulk, FrameKind::Raft, self.next_message_number(), payload))
    }

    /// Returns the next fragment of a bulk message of `length` bytes, if there is credit for it. `cut` returns a range of the message.
    fn next_fragment(
        &mut self,
        kind: FrameKind,
        progress: Option<FragmentProgress>,
        length: usize,
        cut: impl FnOnce(usize, usize) -> Bytes,
    ) -> Option<OutgoingFrame> {
        let (priority, fragment) = (LinkPriority::Bulk, progress.map_or(0, |progress| progress.fragment));
        let from = fragment as usize * FRAME_BYTES_MAX;
        let through = (from + FRAME_BYTES_MAX).min(length);
        if !self.try_charge(priority, through - from) {
            return None;
        }
        let message = progress.map_or_else(|| self.next_message_number(), |progress| progress.message);
        let fragments = u32::try_from(fragment_count(length)).expect("the message size is limited");
        let length = u32::try_from(length).expect("the message size is limited");
        let payload = cut(from, through);
        Some(OutgoingFrame { priority, kind, code: 0, call: 0, message, fragment, fragments, length, payload })
    }

    /// Returns the next fragment of a Raft message that is larger than a frame.
    fn raft_fragment(&mut self) -> Option<OutgoingFrame> {
        let (shard, message) = self.push_raft.front()?.clone();
        let length = RAFT_PREFIX_BYTES + message.len();
        let frame = self.next_fragment(FrameKind::Raft, self.raft_progress, length, |from, through| {
            if from > 0 {
                return message.slice(from - RAFT_PREFIX_BYTES..through - RAFT_PREFIX_BYTES);
            }
            let mut bytes = Vec::with_capacity(through);
            prefix(&mut bytes, shard, &message);
            bytes.extend_from_slice(&message[..through - RAFT_PREFIX_BYTES]);
            Bytes::from(bytes)
        })?;
        self.raft_progress = frame.progress();
        if self.raft_progress.is_none() {
            self.push_raft.pop_front();
            self.bulk_bytes -= length;
        }
        Some(frame)
    }

    fn next_call_frame(&mut self) -> Option<OutgoingFrame> {
        let queued = self.call_messages.front()?;
        let (kind, code, call, body) = (queued.kind, queued.code, queued.call, queued.body.clone());
        let frame =
            self.next_fragment(kind, self.call_progress, body.len(), |from, through| body.slice(from..through))?;
        self.call_progress = frame.progress();
        if self.call_progress.is_none() {
            self.call_messages.pop_front();
            self.bulk_bytes -= FRAME_OVERHEAD_BYTES + body.len();
        }
        Some(OutgoingFrame { code, call, ..frame })
    }
}

/// Returns how many messages from the front of the queue fit in one frame, and their size including prefixes.
fn fitting(queue: &VecDeque<(ShardId, Bytes)>) -> (usize, usize) {
    let (mut count, mut bytes) = (0, 0);
    for (_, message) in queue {
        let more = RAFT_PREFIX_BYTES + message.len();
        if bytes + more > FRAME_BYTES_MAX {
            break;
        }
        (count, bytes) = (count + 1, bytes + more);
    }
    (count, bytes)
}

fn encode_batch(queue: &mut VecDeque<(ShardId, Bytes)>, count: usize, bytes: usize) -> Bytes {
    let mut payload = Vec::with_capacity(bytes);
    for (shard, message) in queue.drain(..count) {
        prefix(&mut payload, shard, &message);
        payload.extend_from_slice(&message);
    }
    Bytes::from(payload)
}

fn prefix(into: &mut Vec<u8>, shard: ShardId, message: &Bytes) {
    into.extend_from_slice(&shard.0.to_le_bytes());
    into.extend_from_slice(&u32::try_from(message.len()).expect("the message size is limited").to_le_bytes());
}
