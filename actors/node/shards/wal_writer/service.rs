//! The service that writes the node's WAL.

use std::sync::Mutex;

use millpond_core::storage::wal::Wal;

use super::{WalMetrics, WalWriter, WalWriterArguments};
use crate::context::NodeContext;
use crate::runtime::supervision::{ChildSpec, RestartPolicy};
use crate::service::NodeService;

/// Creates the service that writes the WAL, which must be recovered and synced. Its actor is never restarted: if it fails, the node stops.
pub fn service(context: &NodeContext, wal: Wal) -> NodeService {
    let (env, node_state, metrics) = (context.env.clone(), context.state.clone(), context.metrics.of::<WalMetrics>());
    let transfers = context.transfers.clone();
    let on_sync = Box::new(move |latency| transfers.record_wal_sync(latency));
    let arguments = Mutex::new(Some((wal, WalWriterArguments { env, node_state, on_sync, metrics })));
    NodeService::new("log-writer").child(ChildSpec::new::<WalWriter>(
        &context.log_writer,
        RestartPolicy::NEVER,
        move || {
            let arguments = arguments.lock().ok().and_then(|mut arguments| arguments.take());
            arguments.expect("the log writer is started only once")
        },
    ))
}
