//! The runtimes that serve client connections.
//!
//! Thousands of ingest connections are thousands of tasks, which all become ready after each WAL write. On a shared runtime, queries and
//! Raft messages would wait behind them at every step. Connections therefore start on a separate runtime, and move to the actors' runtime
//! after their first request that is not an ingest request.

use std::io;
use std::sync::Arc;

use tokio::runtime::{Builder, Handle, Runtime};

/// The ingest runtime, and a handle to the actors' runtime. Cheap to clone.
#[derive(Clone, Debug)]
pub struct ConnectionRuntimes {
    senders: Arc<IngestRuntime>,
    others: Handle,
}

/// A runtime that can be dropped inside another runtime, because it does not wait for its tasks.
#[derive(Debug)]
struct IngestRuntime(Option<Runtime>);

impl Drop for IngestRuntime {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

impl ConnectionRuntimes {
    /// Starts the ingest runtime with one thread per two CPU cores. The current runtime serves all other requests. Most work on a request is
    /// done elsewhere, and waking an idle thread costs more than reading a small push.
    pub fn start() -> io::Result<Self> {
        let threads = std::thread::available_parallelism().map_or(1, |cores| cores.get().div_ceil(2));
        let runtime =
            Builder::new_multi_thread().worker_threads(threads).thread_name("clients").enable_all().build()?;
        Ok(Self { senders: Arc::new(IngestRuntime(Some(runtime))), others: Handle::current() })
    }

    /// Returns the runtime for ingest connections and for new connections.
    pub fn ingest(&self) -> &Handle {
        self.senders.0.as_ref().map_or(&self.others, Runtime::handle)
    }

    /// Returns the runtime for all other connections.
    pub fn general(&self) -> &Handle {
        &self.others
    }
}
