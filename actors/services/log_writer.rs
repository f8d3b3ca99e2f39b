//! The service that writes the node's WAL.

use std::sync::Mutex;

use millpond::storage::wal::Wal;

use super::Service;
use crate::log_writer::{LogWriter, LogWriterArguments, WalMetrics};
use crate::site::Site;
use crate::supervision::{ChildSpec, Restart};

/// `wal` must be recovered and synced. The log writer is never restarted: if it fails, the node stops.
pub fn service(site: &Site, wal: Wal) -> Service {
    let (env, board, metrics) = (site.env.clone(), site.board.clone(), site.metrics.of::<WalMetrics>());
    let arguments = Mutex::new(Some(LogWriterArguments { wal, env, board, metrics }));
    Service::new("log-writer").child(ChildSpec::new(&site.log, Restart::NEVER, move || {
        let arguments = arguments.lock().ok().and_then(|mut arguments| arguments.take());
        (LogWriter, arguments.expect("the log writer is started only once"))
    }))
}
