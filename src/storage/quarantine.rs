//! Quarantines the contents of a data directory: moves them into a subdirectory, so that the node can start with an empty one. Nothing is
//! deleted, so an operator can inspect it later.
//!
//! This is crash-safe: `meta.redb` is moved last, and until then it records that the quarantine must be completed.

use std::io;

use super::disk::Disk;

/// The subdirectories that a node writes to.
const DATA_SUBDIRS: [&str; 3] = ["wal", "shards", "metadata"];
const REGISTRY: &str = "meta.redb";

/// Moves all data into the subdirectory `into`. The move is durable on return. After an error, call it again with the same name.
pub fn quarantine(disk: &dyn Disk, into: &str) -> io::Result<()> {
    disk.create_dir(into)?;
    for dir in DATA_SUBDIRS {
        disk.rename_dir(dir, &format!("{into}/{dir}"))?;
    }
    disk.rename(REGISTRY, &format!("{into}/{REGISTRY}"))?;
    disk.sync_dir(into)?;
    disk.sync_dir("")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::OpenMode;
    use crate::lossy::LossyDisk;

    const FILES: [&str; 4] = ["metadata/snapshot-1", "shards/0/3.blocks", "wal/00000001.seg", "meta.redb"];

    fn written(seed: u64) -> LossyDisk {
        let disk = LossyDisk::new(seed);
        for path in FILES {
            disk.open(path, OpenMode::CreateNew).unwrap().write_at(0, &[path.as_bytes()]).unwrap();
            disk.open(path, OpenMode::ReadWrite).unwrap().sync().unwrap();
            disk.sync_dir(path.rsplit_once('/').map_or("", |(dir, _)| dir)).unwrap();
        }
        disk
    }

    #[test]
    fn quarantine_completes_after_a_power_loss_at_any_point() {
        for operations in 0..12 {
            let disk = written(operations);
            disk.power_off_after(operations);
            let first = quarantine(&disk, "aside-7");
            disk.crash();
            let registry_is_there = disk.file_bytes(REGISTRY).is_some();
            assert!(
                first.is_err() || !registry_is_there,
                "the move succeeded but was not durable after {operations} operations"
            );
            if registry_is_there {
                quarantine(&disk, "aside-7").unwrap();
                disk.crash();
            }
            let moved: Vec<String> = FILES.iter().map(|path| format!("aside-7/{path}")).collect();
            let mut found = disk.paths("");
            found.sort_unstable_by_key(|path| moved.iter().position(|moved| moved == path));
            assert_eq!(found, moved, "after {operations} operations");
        }
    }
}
