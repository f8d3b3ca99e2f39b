//! Finds segments that an older build could not read. It works on a copy of the disk, so it does not affect the run.

use millpond_core::block::BlockFormat;
use millpond_core::storage::disk::{Disk as _, OpenMode};
use millpond_core::storage::lossy::LossyDisk;

/// The offset in a segment file of its first block's format version. All blocks of a segment have the same format.
const FORMAT_AT: u64 = 16 + 4;

/// Returns the path of a segment whose blocks have a format above `known`.
pub(crate) fn newer_segment(disk: &LossyDisk, known: BlockFormat) -> Option<String> {
    let disk = disk.copy_dir("shards");
    disk.paths(".blocks").into_iter().filter(|path| path.ends_with(".blocks")).find(|path| {
        let mut format = [0];
        let read = disk.open(path, OpenMode::Read).and_then(|file| file.read_at(FORMAT_AT, &mut format));
        read.is_ok() && format[0] > known as u8
    })
}
