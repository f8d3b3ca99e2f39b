//! Quarantines the contents of a data directory, so that the node can start with an empty one. Nothing is deleted, so an operator can
//! inspect it later.
//!
//! This is crash-safe: the registry is moved last, and until then it records that the quarantine must be completed.

use std::io;

use super::disk::Disk;

/// The subdirectories that a node writes to.
const FOLDERS: [&str; 3] = ["wal", "shards", "metadata"];
const REGISTRY: &str = "meta.redb";

/// Moves all data into the subdirectory `into`. The move is durable on return. After an error, call it again with the same name.
pub fn set_aside(disk: &dyn Disk, into: &str) -> io::Result<()> {
    disk.make_folder(into)?;
    for folder in FOLDERS {
        disk.move_folder(folder, &format!("{into}/{folder}"))?;
    }
    disk.rename(REGISTRY, &format!("{into}/{REGISTRY}"))?;
    disk.sync_folder(into)?;
    disk.sync_folder("")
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
            disk.sync_folder(path.rsplit_once('/').map_or("", |(folder, _)| folder)).unwrap();
        }
        disk
    }

    #[test]
    fn quarantine_completes_after_a_power_loss_at_any_point() {
        for operations in 0..12 {
            let disk = written(operations);
            disk.power_off_after(operations);
            let first = set_aside(&disk, "aside-7");
            disk.crash();
            let registry_is_there = disk.file_bytes(REGISTRY).is_some();
            assert!(
                first.is_err() || !registry_is_there,
                "the move succeeded but was not durable after {operations} operations"
            );
            if registry_is_there {
                set_aside(&disk, "aside-7").unwrap();
                disk.crash();
            }
            let moved: Vec<String> = FILES.iter().map(|path| format!("aside-7/{path}")).collect();
            let mut found = disk.paths("");
            found.sort_unstable_by_key(|path| moved.iter().position(|moved| moved == path));
            assert_eq!(found, moved, "after {operations} operations");
        }
    }
}
