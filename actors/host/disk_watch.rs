//! `disk`: monitors disk usage and publishes it in the shared node state.
//!
//! Parent: `node`. It checks once per second on a worker thread and logs when a watermark is crossed. It sends no messages: ingest
//! admission and leaders read the shared state. A restart loses nothing. The WAL writer detects a completely full disk by itself; this
//! actor warns before that happens.

use std::io;
use std::sync::Arc;

use millpond::config::Limits;
use millpond::limits;
use millpond_api::status::{Fill, Mark};

use crate::board::Board;
use crate::env::{Env, Lane};
use crate::supervision::{Actor, ActorError, Own};

#[derive(Debug)]
pub enum DiskWatchMessage {
    /// Checks the disk usage.
    Look,
    /// The free and total bytes.
    Seen(io::Result<(u64, u64)>),
}

/// The actor that monitors disk usage.
#[derive(Debug)]
pub struct DiskWatch;

#[derive(Debug)]
pub struct DiskWatchArguments {
    /// Contains the watermarks.
    pub limits: Limits,
    pub board: Board,
    pub env: Env,
}

#[derive(Debug)]
pub struct DiskWatchState {
    arguments: DiskWatchArguments,
    /// Whether a check is running on a worker thread.
    looking: bool,
}

impl Actor for DiskWatch {
    type Message = DiskWatchMessage;
    type Arguments = DiskWatchArguments;
    type State = DiskWatchState;

    async fn pre_start(
        &self,
        myself: &Own<DiskWatchMessage>,
        arguments: DiskWatchArguments,
    ) -> Result<DiskWatchState, ActorError> {
        drop(myself.cast_every(limits::DISK_LOOK, || DiskWatchMessage::Look));
        Ok(DiskWatchState { arguments, looking: false })
    }

    async fn handle(
        &self,
        myself: &Own<DiskWatchMessage>,
        message: DiskWatchMessage,
        state: &mut DiskWatchState,
    ) -> Result<(), ActorError> {
        match message {
            DiskWatchMessage::Look if state.looking => {}
            DiskWatchMessage::Look => {
                state.looking = true;
                let (disk, myself) = (Arc::clone(&state.arguments.env.disk), myself.clone());
                let look = move || {
                    let seen = disk.free_bytes().and_then(|free| Ok((free, disk.total_bytes()?)));
                    // The send fails only if this incarnation of the actor has stopped.
                    let _ = myself.cast(DiskWatchMessage::Seen(seen));
                };
                state.arguments.env.blocking.run(Lane::Work, Box::new(look));
            }
            DiskWatchMessage::Seen(seen) => {
                state.looking = false;
                match seen {
                    Ok((free, total)) => state.seen(myself, free, total),
                    Err(error) => tracing::warn!(%error, "cannot determine disk usage"),
                }
            }
        }
        Ok(())
    }
}

impl DiskWatchState {
    fn seen(&self, myself: &Own<DiskWatchMessage>, free_bytes: u64, total_bytes: u64) {
        let DiskWatchArguments { limits, board, .. } = &self.arguments;
        let before = board.fill().mark;
        let mut fill = Fill { free_bytes, total_bytes, mark: before };
        fill.mark = reached(&fill, limits);
        myself.detail("used", format_args!("{} %", fill.used_percent()));
        if fill.mark != before {
            tell(before, &fill);
        }
        board.fill_is(fill);
    }
}

/// Logs a change of watermark.
fn tell(before: Mark, fill: &Fill) {
    let (used, free_bytes) = (fill.used_percent(), fill.free_bytes);
    match fill.mark {
        Mark::None => tracing::info!(used_percent = used, free_bytes, "disk usage is back below the warning watermark"),
        Mark::Warning if before == Mark::Refusing => {
            tracing::warn!(
                used_percent = used,
                free_bytes,
                "ingest is accepted again; disk usage is still above the warning watermark"
            );
        }
        Mark::Warning => tracing::warn!(used_percent = used, free_bytes, "the disk is filling up"),
        Mark::Refusing => {
            tracing::error!(used_percent = used, free_bytes, "the disk is nearly full: ingest is refused");
        }
    }
}

/// Returns the current watermark. `fill.mark` is the previous one.
///
/// A watermark is cleared only once usage is 1% of the disk below it. Without this hysteresis, retention, WAL file recycling and other
/// programs would make it flap. A watermark of 100% is disabled.
fn reached(fill: &Fill, limits: &Limits) -> Mark {
    let used = fill.used_percent();
    let at = |mark: Mark, percent: u64, free: u64| {
        let (back, slack) = if fill.mark >= mark { (1, fill.total_bytes / 100) } else { (0, 0) };
        percent < 100 && used >= percent.saturating_sub(back) && fill.free_bytes <= free.saturating_add(slack)
    };
    if fill.total_bytes == 0 {
        Mark::None
    } else if at(Mark::Refusing, limits.disk_refuse_percent, limits.disk_refuse_free.0) {
        Mark::Refusing
    } else if at(Mark::Warning, limits.disk_warn_percent, limits.disk_warn_free.0) {
        Mark::Warning
    } else {
        Mark::None
    }
}

#[cfg(test)]
mod tests {
    use millpond::config::{ByteSize, NodeFile};

    use super::*;

    fn limits(percent: (u64, u64), free: (u64, u64)) -> Limits {
        let settings = NodeFile::default().resolve("node.toml", None).unwrap();
        Limits {
            disk_warn_percent: percent.0,
            disk_refuse_percent: percent.1,
            disk_warn_free: ByteSize(free.0),
            disk_refuse_free: ByteSize(free.1),
            ..settings.node.limits
        }
    }

    fn of(mark: Mark, free_bytes: u64, total_bytes: u64) -> Fill {
        Fill { free_bytes, total_bytes, mark }
    }

    #[test]
    fn a_watermark_is_set_at_its_percentage_and_cleared_one_percent_below() {
        let wanted = limits((85, 95), (u64::MAX, u64::MAX));
        let at = |before, free| reached(&of(before, free, 1_000), &wanted);
        assert_eq!(at(Mark::None, 151), Mark::None);
        assert_eq!(at(Mark::None, 150), Mark::Warning);
        assert_eq!((at(Mark::Warning, 160), at(Mark::Warning, 161)), (Mark::Warning, Mark::None));
        assert_eq!((at(Mark::Warning, 51), at(Mark::Warning, 50)), (Mark::Warning, Mark::Refusing));
        assert_eq!((at(Mark::Refusing, 60), at(Mark::Refusing, 61)), (Mark::Refusing, Mark::Warning));
        assert_eq!(reached(&of(Mark::None, 0, 0), &wanted), Mark::None, "the disk size is unknown");
        assert_eq!(reached(&of(Mark::None, 0, u64::MAX), &wanted), Mark::Refusing);
        let none = limits((100, 100), (u64::MAX, u64::MAX));
        assert_eq!(reached(&of(Mark::None, 0, u64::MAX), &none), Mark::None, "the watermarks are disabled");
    }

    #[test]
    fn a_watermark_also_requires_low_free_space() {
        let wanted = limits((85, 95), (30, 8));
        let at = |before, free| reached(&of(before, free, 1_000), &wanted);
        assert_eq!((at(Mark::None, 31), at(Mark::None, 30)), (Mark::None, Mark::Warning));
        assert_eq!((at(Mark::Warning, 40), at(Mark::Warning, 41)), (Mark::Warning, Mark::None));
        assert_eq!((at(Mark::Warning, 9), at(Mark::Warning, 8)), (Mark::Warning, Mark::Refusing));
        assert_eq!((at(Mark::Refusing, 18), at(Mark::Refusing, 19)), (Mark::Refusing, Mark::Warning));
        assert_eq!(reached(&of(Mark::None, 1, 10), &wanted), Mark::Warning, "the percentage decides on a small disk");
    }
}
