//! Encodes syslog, GELF, Fluent and journald messages. The shared test encoder `IngestWireFormat` is not used, because these senders choose
//! their own chunk ids and cursors, and may send unparsable timestamps.

use millpond_core::protocol::MessageFraming;

const SECOND: i64 = 1_000_000_000;
/// The text sent as an unparsable timestamp.
pub(in crate::workload) const UNREADABLE: &str = "yesterday";

/// The timestamp that a sender gives a record, in nanoseconds since the Unix epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SentTimestamp {
    /// A valid timestamp, which is stored unchanged.
    Usable(i64),
    /// A timestamp ahead of every node's clock.
    FarAhead(i64),
    /// Text that is not a timestamp.
    Unreadable,
}

impl SentTimestamp {
    fn text(self, write: impl FnOnce(i64) -> String) -> Option<String> {
        match self {
            Self::Usable(nanos) | Self::FarAhead(nanos) => Some(write(nanos)),
            Self::Unreadable => None,
        }
    }
}

#[derive(Clone, Debug)]
pub(super) struct SenderLogMessage {
    /// Identifies the message when counting how often it was sent and stored. Equal messages have the same number.
    pub(super) number: u64,
    pub(super) time: SentTimestamp,
    /// The `service_name` label of the message's stream.
    pub(super) service: String,
    pub(super) line: String,
}

/// Encodes a batch. If `id` is set, Fluent requests an acknowledgement for that chunk id, and journald derives its cursors from it.
pub(super) fn encode(framing: MessageFraming, messages: &[SenderLogMessage], id: Option<u64>) -> Vec<u8> {
    let each = messages.iter();
    match framing {
        MessageFraming::Syslog => each.flat_map(syslog).collect(),
        MessageFraming::Gelf | MessageFraming::JsonLines => each.flat_map(gelf).collect(),
        MessageFraming::Journal => {
            each.enumerate().flat_map(|(at, message)| journal(message, id.map(|id| (id, at)))).collect()
        }
        MessageFraming::Forward => forward(messages, id),
    }
}

/// Encodes Fluent's acknowledgement of a chunk.
pub(super) fn ack(id: u64) -> Vec<u8> {
    [vec![0x81], text("ack"), text(&chunk(id))].concat()
}

fn syslog(SenderLogMessage { time, service, line, .. }: &SenderLogMessage) -> Vec<u8> {
    let time =
        time.text(|nanos| jiff::Timestamp::from_nanosecond(nanos.into()).expect("every i64 is in range").to_string());
    let message = format!("<14>1 {} - {service} - - - {line}", time.as_deref().unwrap_or(UNREADABLE));
    format!("{} {message}", message.len()).into()
}

fn gelf(SenderLogMessage { time, service, line, .. }: &SenderLogMessage) -> Vec<u8> {
    let time = time.text(|nanos| format!("{}.{:09}", nanos / SECOND, nanos % SECOND));
    let time = time.unwrap_or_else(|| format!("\"{UNREADABLE}\""));
    let members = format!(r#""version":"1.1","timestamp":{time},"_service_name":"{service}","short_message":"{line}""#);
    format!("{{{members}}}\0").into()
}

fn journal(SenderLogMessage { time, service, line, .. }: &SenderLogMessage, cursor: Option<(u64, usize)>) -> Vec<u8> {
    let cursor = cursor.map(|(id, at)| format!("__CURSOR=s={id:x};i={at:x}\n")).unwrap_or_default();
    let time = time.text(|nanos| (nanos / 1_000).to_string());
    let time = time.as_deref().unwrap_or(UNREADABLE);
    format!("{cursor}__REALTIME_TIMESTAMP={time}\nservice_name={service}\nMESSAGE={line}\n\n").into()
}

/// Encodes a message in Forward mode: `[tag, [[time, record], ..], options]`.
fn forward(messages: &[SenderLogMessage], id: Option<u64>) -> Vec<u8> {
    let count = u16::try_from(messages.len()).expect("a few messages");
    let mut bytes = [&[0x93][..], &text("senders"), &[0xdc], &count.to_be_bytes()].concat();
    for SenderLogMessage { time, service, line, .. } in messages {
        let time = match time {
            SentTimestamp::Usable(nanos) | SentTimestamp::FarAhead(nanos) => {
                [&[0xd7, 0][..], &(((nanos / SECOND) << 32) | (nanos % SECOND)).to_be_bytes()].concat()
            }
            SentTimestamp::Unreadable => text(UNREADABLE),
        };
        let record = [vec![0x82], text("service_name"), text(service), text("message"), text(line)].concat();
        bytes.extend([vec![0x92], time, record].concat());
    }
    bytes.extend(id.map_or(vec![0x80], |id| [vec![0x81], text("chunk"), text(&chunk(id))].concat()));
    bytes
}

fn chunk(id: u64) -> String {
    format!("chunk-{id}")
}

/// Encodes a MessagePack string.
fn text(text: &str) -> Vec<u8> {
    let length = u8::try_from(text.len()).expect("senders write short texts");
    let header = if length < 32 { vec![0xa0 | length] } else { vec![0xd9, length] };
    [&header, text.as_bytes()].concat()
}
