//! Opens a spool after a shutdown, a crash or a power loss.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use millpond_storage::disk::{self, Disk, DiskFile};

use super::frame::{self, Frame, FrameAddress, FrameKind};
use super::{DIR, Positions, Spool, SpoolError, SpoolFile, SpoolOptions, open, path_of};

/// What opening a spool found.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SpoolRecovery {
    /// The bytes of an incomplete last frame that were cut. It was never sent, and its lines are read again.
    pub torn_bytes: u64,
    /// Whether damage made positions unreadable. If no later frame repeats them, lines are read and stored a second time.
    pub has_damaged_positions: bool,
}

fn number_of(name: &str) -> Option<u64> {
    let number = u64::from_str_radix(name.strip_suffix(".spool")?, 16).ok()?;
    (number < u64::MAX / 2 && path_of(number) == format!("{DIR}/{name}")).then_some(number)
}

impl Spool {
    /// Opens the spool in [`DIR`] of a disk that no other process uses. `run` must be random. This works on a full disk.
    pub fn open(disk: Arc<dyn Disk>, options: SpoolOptions, run: u128) -> Result<(Self, SpoolRecovery), SpoolError> {
        disk.create_dir(DIR)?;
        let numbers: Vec<u64> = disk.list(DIR)?.iter().filter_map(|name| number_of(name)).collect();
        let mut spool = Self {
            disk,
            options,
            run,
            appended: 0,
            files: VecDeque::new(),
            positions: Positions::new(),
            position_bytes: 0,
            has_snapshot: false,
            needs_repair: true,
            needs_space: false,
            first_confirmed: None,
            damaged_frames: 0,
        };
        let mut recovery = SpoolRecovery::default();
        for number in &numbers {
            spool.recover_file(*number, Some(number) == numbers.last(), &mut recovery)?;
        }
        spool.repair()?;
        Ok((spool, recovery))
    }

    fn recover_file(&mut self, number: u64, is_last: bool, recovery: &mut SpoolRecovery) -> Result<(), SpoolError> {
        let file = open(&*self.disk, number)?;
        let length = file.len()?;
        let mut spooled = SpoolFile { number, batches_at: 0, next: 0, end: 0, records: 0 };
        let (mut offset, mut last_batch) = (0, None);
        (self.has_snapshot, self.first_confirmed) = (false, None);
        while let Some(frame) = Frame::find(&*file, FrameAddress { file: number, offset }, length)? {
            if frame.version != frame::VERSION {
                return Err(SpoolError::NewerFormat { path: path_of(number), version: frame.version });
            }
            offset = frame.end();
            // Every frame is synced before the next is written, so only the very last can be torn.
            if is_last && frame.end() == length && frame.is_pending() && frame.body(&*file)?.is_none() {
                break;
            }
            let Some((info, changes)) = frame.metadata(&*file)? else { continue };
            if frame.kind == FrameKind::Snapshot {
                if frame.address.offset == 0 {
                    // The second copy is not needed, so damage to it does not matter.
                    offset *= 2;
                }
                // A batch must not be appended in the place of a copy that was cut short.
                (self.has_snapshot, offset) = (offset <= length, offset.min(length));
                (self.positions, self.position_bytes) = (Positions::new(), 0);
                (spooled.batches_at, spooled.next, recovery.has_damaged_positions) = (offset, offset, false);
            } else {
                recovery.has_damaged_positions |= frame.address.offset > spooled.end;
                last_batch = Some(frame);
            }
            self.apply(changes);
            spooled.end = offset;
            spooled.records = spooled.records.saturating_add(info.records);
            if frame.is_confirmed {
                // Batches are confirmed in order, so this also stands for earlier confirmations that could not be written.
                self.files.iter_mut().for_each(|earlier| (earlier.next, earlier.records) = (earlier.end, 0));
                (spooled.next, spooled.records, self.first_confirmed) = (offset, 0, Some(0));
            }
        }
        if is_last {
            recovery.torn_bytes = length - spooled.end;
            recovery.has_damaged_positions |= !self.has_snapshot;
            if let Some(frame) = last_batch {
                rewrite(&*file, &frame)?;
            }
        } else {
            spooled.end = length;
        }
        self.files.push_back(spooled);
        Ok(())
    }
}

/// Writes a frame again. If its sync failed just before the process ended, it is only in the page cache, where no later sync finds it.
fn rewrite(file: &dyn DiskFile, frame: &Frame) -> io::Result<()> {
    let mut bytes = vec![0; (frame.end() - frame.address.offset) as usize];
    file.read_at(frame.address.offset, &mut bytes)?;
    match file.write_at(frame.address.offset, &[&bytes]) {
        // A full copy-on-write file system cannot overwrite, and only delivery frees space.
        Err(error) if disk::is_full(&error) => Ok(()),
        written => written,
    }
}
