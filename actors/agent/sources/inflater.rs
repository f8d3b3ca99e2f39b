//! Reads the text in a compressed file by offset, forwards only.

use std::fs::File;
use std::io::{self, BufRead, Read};
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;

use crate::input;

/// Reads a shared file without using its seek position.
struct FileCursor(Arc<File>, u64);

impl Read for FileCursor {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.0.read_at(buffer, self.1)?;
        self.1 += length as u64;
        Ok(length)
    }
}

pub(super) fn decompress(file: &Arc<File>) -> io::Result<Box<dyn BufRead + Send>> {
    input::inflated(FileCursor(Arc::clone(file), 0))
}

pub(super) struct Inflater {
    /// `None` at the end of the text.
    decoder: Option<Box<dyn BufRead + Send>>,
    /// Text that may be requested again, and its offset.
    buffer: Vec<u8>,
    offset: u64,
    /// Whether the text ended early, because the archive is unfinished or damaged.
    pub(super) is_broken: bool,
}

impl Inflater {
    pub(super) fn new(file: &Arc<File>) -> io::Result<Self> {
        Ok(Self { decoder: Some(decompress(file)?), buffer: Vec::new(), offset: 0, is_broken: false })
    }

    /// Returns `length` bytes at `from`, or fewer at the end of the text. `from` must not decrease between calls.
    ///
    /// Skipped bytes are subtracted from `budget`. Returns `None` if it runs out first; call again to go on.
    pub(super) fn read_at(&mut self, from: u64, length: usize, budget: &mut u64) -> io::Result<Option<&[u8]>> {
        loop {
            let unwanted = from.saturating_sub(self.offset).min(self.buffer.len() as u64);
            self.buffer.drain(..unwanted as usize);
            self.offset += unwanted;
            *budget = budget.saturating_sub(unwanted);
            let Some(decoder) = self.decoder.as_mut().filter(|_| self.offset < from || self.buffer.len() < length)
            else {
                return Ok(Some(&self.buffer[..length.min(self.buffer.len())]));
            };
            if self.offset < from && *budget == 0 {
                return Ok(None);
            }
            match decoder.fill_buf() {
                Ok([]) => self.decoder = None,
                Ok(text) => {
                    let read = text.len();
                    self.buffer.extend_from_slice(text);
                    decoder.consume(read);
                }
                Err(error) if error.raw_os_error().is_some() => return Err(error),
                Err(_) => (self.decoder, self.is_broken) = (None, true),
            }
        }
    }
}
