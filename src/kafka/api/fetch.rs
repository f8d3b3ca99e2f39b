//! Fetch and ListOffsets. Fetch sessions are declined, so every request lists all of its partitions.

use std::time::Duration;

use bytes::Bytes;

use crate::error::ErrorCode;
use crate::wire::{Reader, Topics, WireError, Writer};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FetchRequest {
    /// How long to wait for `bytes_min`.
    pub wait: Duration,
    pub bytes_min: usize,
    pub bytes_max: usize,
    pub topics: Topics<FetchPosition>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FetchPosition {
    pub partition: i32,
    pub offset: i64,
    pub bytes_max: usize,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fetched {
    pub partition: i32,
    /// The offset after the shard's last record.
    pub end: Result<u64, ErrorCode>,
    pub batches: Vec<Bytes>,
}

fn read_size(reader: &mut Reader) -> Result<usize, WireError> {
    Ok(usize::try_from(reader.i32()?).unwrap_or(0))
}

pub(super) fn read_milliseconds(reader: &mut Reader) -> Result<Duration, WireError> {
    Ok(Duration::from_millis(read_size(reader)? as u64))
}

impl FetchRequest {
    pub(super) fn read(reader: &mut Reader, version: i16) -> Result<Self, WireError> {
        let (_replica, wait) = (reader.i32()?, read_milliseconds(reader)?);
        let (bytes_min, bytes_max) = (read_size(reader)?, read_size(reader)?);
        let (_isolation, _session) = (reader.i8()?, reader.when(version >= 7, Reader::i64)?);
        let topics = reader.topics(|reader| {
            let (partition, _epoch) = (reader.i32()?, reader.when(version >= 9, Reader::i32)?);
            let (offset, _last_epoch) = (reader.i64()?, reader.when(version >= 12, Reader::i32)?);
            let _start = reader.when(version >= 5, Reader::i64)?;
            Ok(FetchPosition { partition, offset, bytes_max: read_size(reader)? })
        })?;
        Ok(Self { wait, bytes_min, bytes_max, topics })
    }
}

pub fn write_fetched(writer: &mut Writer, version: i16, topics: &Topics<Fetched>) {
    writer.no_throttle().when(version >= 7, |writer| writer.error(ErrorCode::None).i32(0));
    writer.topics(topics, |writer, Fetched { partition, end, batches }| {
        let (error, end) = (end.err().unwrap_or_default(), end.map_or(-1, u64::cast_signed));
        // Without transactions, the last stable offset is the end, and none is aborted. The first offset is not reported.
        writer.i32(*partition).error(error).i64(end).i64(end).when(version >= 5, |writer| writer.i64(-1)).length(0);
        writer.when(version >= 11, |writer| writer.i32(-1)).shared_bytes(batches)
    });
}

/// What a ListOffsets request asks of one partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OffsetLookup {
    pub partition: i32,
    /// `None` asks for the message with the highest timestamp, which is not supported.
    pub target: Option<LookupTarget>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LookupTarget {
    Earliest,
    Latest,
    /// The first message whose time is not earlier than this one, in milliseconds.
    Time(i64),
}

/// The answer to an [`OffsetLookup`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FoundOffset {
    /// `None` if no message is late enough.
    pub offset: Option<u64>,
    /// The message's time in milliseconds, for a lookup by time.
    pub time: Option<i64>,
}

impl OffsetLookup {
    pub(super) fn read_all(reader: &mut Reader, version: i16) -> Result<Topics<Self>, WireError> {
        let (_replica, _isolation) = (reader.i32()?, reader.when(version >= 2, Reader::i8)?);
        reader.topics(|reader| {
            let (partition, _epoch) = (reader.i32()?, reader.when(version >= 4, Reader::i32)?);
            let target = match reader.i64()? {
                -1 => Some(LookupTarget::Latest),
                // The second is the start of a broker's own disk. Consumers cannot tell that from the tier.
                -2 | -4 => Some(LookupTarget::Earliest),
                -3 => None,
                time => Some(LookupTarget::Time(time)),
            };
            Ok(Self { partition, target })
        })
    }
}

pub fn write_offsets(writer: &mut Writer, version: i16, topics: &Topics<(i32, Result<FoundOffset, ErrorCode>)>) {
    writer.when(version >= 2, Writer::no_throttle).topics(topics, |writer, (partition, found)| {
        let FoundOffset { offset, time } = found.unwrap_or_default();
        writer.i32(*partition).error(found.err().unwrap_or_default());
        writer
            .i64(time.unwrap_or(-1))
            .i64(offset.map_or(-1, u64::cast_signed))
            .when(version >= 4, |writer| writer.i32(-1))
    });
}
