//! Reports that early drops make no room on full disks, and remembers it, because each start would otherwise try further segments.

use std::io;

use millpond_core::storage::disk::{Disk, remove_if_exists};
use tokio::time::Instant;

use super::ballast::open_or_create;
use crate::context::state::{DiskState, DropPause};

/// It is empty, so that it fits on a full disk.
const FILE: &str = "drops-paused";

/// Continues the pause of the last run, if there was one. Blocks.
pub(crate) fn resume(disk: &dyn Disk, state: &DiskState) {
    if disk.list("").is_ok_and(|names| names.iter().any(|name| name == FILE)) {
        begin(state, DropPause::Resumed(Instant::now()));
    }
}

/// Records the start or the end of a pause. Blocks.
pub(super) fn record(disk: &dyn Disk, state: &DiskState) -> io::Result<()> {
    match (state.pause(), state.needs_pause()) {
        (None, true) => {
            begin(state, DropPause::Begun);
            open_or_create(disk, FILE).and_then(|_| disk.sync_dir(""))
        }
        (Some(_), false) => remove_if_exists(disk, FILE).map(|()| state.set_pause(None)),
        (None, false) | (Some(_), true) => Ok(()),
    }
}

fn begin(state: &DiskState, pause: DropPause) {
    state.set_pause(Some(pause));
    tracing::warn!(
        "removing hidden segments made no room on the full disks, so it is paused. Look for file system snapshots and other programs \
         that take the space, or run `millpond store expire` to remove all that the new retention hides"
    );
}

#[cfg(test)]
mod tests {
    use millpond_core::id::ShardId;
    use millpond_core::limits;
    use millpond_core::shard::lifecycle::DropOffer;

    use super::*;
    use crate::runtime::host::disk::DataDirDisk;

    #[tokio::test(start_paused = true)]
    async fn a_pause_outlasts_restarts_until_no_shard_needs_room() {
        let dir = tempfile::tempdir().unwrap();
        let disk = DataDirDisk::open(dir.path()).unwrap();
        let start = |offer| {
            let state = DiskState::default();
            resume(&disk, &state);
            record(&disk, &state).unwrap();
            state.offer(ShardId(0), offer);
            record(&disk, &state).unwrap();
            state
        };
        start(DropOffer::Paused);
        start(DropOffer::Segment(1));
        let state = start(DropOffer::Segment(1));
        assert_eq!(state.oldest_offer(), Some(DropOffer::Paused));

        tokio::time::advance(limits::EARLY_DROP_RESUMED_PAUSE).await;
        assert_eq!(state.oldest_offer(), None);
        record(&disk, &state).unwrap();
        assert_eq!(start(DropOffer::Segment(1)).oldest_offer(), Some(DropOffer::Segment(1)));
    }
}
