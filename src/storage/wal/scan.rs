//! Reads the records of one WAL file in order, and searches for marks after a break in the checksum chain. This module does not apply
//! records.

use std::io;
use std::ops::Range;

use memchr::memmem;
use millpond_base::mutant;

use super::files::PreallocatedWalFile;
use super::format::{
    MARK_BYTES, MARK_MAGIC, RECORD_BYTES, RECORDS_AT, RaftLogId, WalFileHeader, WalPosition, WalRecord,
    WalRecordHeader, decode, decode_unchained_mark, next_chain,
};
use crate::error::{StorageError, io_error};

/// The number of bytes read at once when scanning a WAL file.
const WINDOW_BYTES: u64 = 1 << 20;

/// A read buffer over a file.
#[derive(Debug)]
struct WalReadBuffer<'a> {
    file: &'a PreallocatedWalFile,
    at: u64,
    bytes: Vec<u8>,
}

impl WalReadBuffer<'_> {
    /// Returns a range of the file, or `None` if it extends past the end.
    fn get(&mut self, offset: u64, length: u64) -> Result<Option<&[u8]>, StorageError> {
        let Some(end) = offset.checked_add(length).filter(|end| *end <= self.file.capacity) else { return Ok(None) };
        if offset < self.at || end > self.at + self.bytes.len() as u64 {
            let until = end.max(offset.saturating_add(WINDOW_BYTES)).min(self.file.capacity);
            self.bytes.resize(usize::try_from(until - offset).expect("a WAL file fits in memory"), 0);
            self.at = offset;
            let read = self.file.file.read_at(offset, &mut self.bytes);
            read.map_err(io_error("read", &self.file.name))?;
        }
        let start = (offset - self.at) as usize;
        Ok(Some(&self.bytes[start..start + length as usize]))
    }
}

/// A WAL record that was read and whose checksum is valid.
#[derive(Clone, Copy, Debug)]
pub(super) struct ScannedWalRecord {
    pub(super) owner: RaftLogId,
    pub(super) item: WalRecord,
    pub(super) offset: u64,
    /// The length of the whole record.
    pub(super) length: u32,
    /// The seed of this record's checksum, normally the previous record's checksum.
    pub(super) chain: u32,
}

/// Reads the records of one WAL file in order, until one fails its checksum.
#[derive(Debug)]
pub(super) struct WalScanner<'a> {
    window: WalReadBuffer<'a>,
    header: WalFileHeader,
    at: u64,
    chain: u32,
}

impl<'a> WalScanner<'a> {
    pub(super) fn new(file: &'a PreallocatedWalFile, header: WalFileHeader) -> Self {
        Self { window: WalReadBuffer { file, at: 0, bytes: Vec::new() }, header, at: RECORDS_AT, chain: header.chain() }
    }

    /// Returns the offset of the next record, or the end of the valid records.
    pub(super) fn at(&self) -> u64 {
        self.at
    }

    /// Returns the next record, or `None` if no valid record follows.
    pub(super) fn next(&mut self) -> Result<Option<ScannedWalRecord>, StorageError> {
        match self.read()? {
            #[cfg(debug_assertions)]
            None if mutant!(GenerationIgnored) => self.read_past_end(),
            found => Ok(found),
        }
    }

    /// Returns the first group commit marker after the last valid record, even one from an earlier use of the file. Only a deliberately
    /// injected bug calls this.
    #[cfg(debug_assertions)]
    fn read_past_end(&mut self) -> Result<Option<ScannedWalRecord>, StorageError> {
        let end = self.at;
        let rest = self.window.get(end, self.window.file.capacity - end)?.expect("within the file");
        let marks = memmem::find_iter(rest, MARK_MAGIC).filter_map(|magic| magic.checked_sub(RECORD_BYTES));
        for mark in marks.collect::<Vec<_>>() {
            self.at = end + mark as u64;
            let found = self.read()?;
            if found.is_some() {
                return Ok(found);
            }
        }
        self.at = end;
        Ok(None)
    }

    fn read(&mut self) -> Result<Option<ScannedWalRecord>, StorageError> {
        let (offset, chain) = (self.at, self.chain);
        let Some(record_header) = self.record_header()? else { return Ok(None) };
        if record_header.generation != self.header.generation && !mutant!(GenerationIgnored) {
            return Ok(None);
        }
        let length = RECORD_BYTES as u64 + u64::from(record_header.length);
        let Some(record) = self.window.get(offset, length)? else { return Ok(None) };
        let Some((owner, item)) = decode(record, chain) else { return Ok(None) };
        let Ok(length) = u32::try_from(length) else { return Ok(None) };
        (self.at, self.chain) = (offset + u64::from(length), next_chain(record_header.checksum));
        Ok(Some(ScannedWalRecord { owner, item, offset, length, chain }))
    }

    /// Returns the payload of the record that `next` just returned.
    pub(super) fn payload(&mut self, found: &ScannedWalRecord) -> Result<&[u8], StorageError> {
        let record = self.window.get(found.offset, u64::from(found.length))?;
        Ok(&record.expect("the record was already read in full")[RECORD_BYTES..])
    }

    /// Returns whether the bytes after the last valid record are a partly written record, and not leftovers from an earlier use of the
    /// file.
    pub(super) fn ends_torn(&mut self) -> Result<bool, StorageError> {
        let generation = self.header.generation;
        Ok(self.record_header()?.is_some_and(|record_header| record_header.generation == generation))
    }

    fn record_header(&mut self) -> Result<Option<WalRecordHeader>, StorageError> {
        Ok(self.window.get(self.at, RECORD_BYTES as u64)?.and_then(WalRecordHeader::decode))
    }

    /// Returns the highest offset known to be durable, according to the file's header and the group commit markers after the last valid
    /// record.
    pub(super) fn durable_beyond(&mut self) -> Result<u64, StorageError> {
        let mut durable = self.header.durable;
        let mut at = self.at;
        while let Some(search_range) = search_range(at, self.window.file.capacity) {
            let length = search_range.end - search_range.start;
            let bytes = self.window.get(search_range.start, length)?.expect("within the file");
            for magic in memmem::find_iter(bytes, MARK_MAGIC) {
                let Some(start) = magic.checked_sub(RECORD_BYTES) else { continue };
                let position = WalPosition { generation: self.header.generation, offset: at + start as u64 };
                let named = decode_unchained_mark(&bytes[start..], self.header.salt, position);
                if let Some(named) = named.filter(|named| named.generation == position.generation) {
                    durable = durable.max(named.offset);
                }
            }
            at = search_range.end - (MARK_BYTES - 1).min(length - 1);
            if search_range.end == self.window.file.capacity {
                break;
            }
        }
        Ok(durable)
    }
}

/// Returns the next byte range to search for group commit markers. The caller overlaps consecutive ranges by one byte less than a marker.
fn search_range(at: u64, capacity: u64) -> Option<Range<u64>> {
    let end = at.saturating_add(WINDOW_BYTES).min(capacity);
    (at < end).then_some(at..end)
}

/// Reads and verifies one record.
pub(super) fn read_record(
    file: &PreallocatedWalFile,
    offset: u64,
    length: u32,
    chain: u32,
) -> io::Result<Option<(Vec<u8>, RaftLogId, WalRecord)>> {
    let mut record = vec![0; length as usize];
    file.file.read_at(offset, &mut record)?;
    Ok(decode(&record, chain).map(|(owner, item)| (record, owner, item)))
}
