//! The threads that serve clients.
//!
//! Thousands of senders are thousands of tasks, all ready again with each write of the log. Among them a query would wait behind
//! all others at every step, and so would the words between two replicas. So connections have threads of their own, and whoever asks
//! for something else than to store records is served by those of the actors from then on.

use std::io;
use std::sync::Arc;

use tokio::runtime::{Builder, Handle, Runtime};

/// Cheap to clone.
#[derive(Clone, Debug)]
pub struct Threads {
    senders: Arc<Senders>,
    others: Handle,
}

/// A runtime that can be let go of from within another: nobody waits for what still runs there.
#[derive(Debug)]
struct Senders(Option<Runtime>);

impl Drop for Senders {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

impl Threads {
    /// As many for senders as the machine has cores; the others are those on which this is called.
    ///
    /// # Errors
    /// When they cannot be started.
    pub fn start() -> io::Result<Self> {
        let runtime = Builder::new_multi_thread().thread_name("clients").enable_all().build()?;
        Ok(Self { senders: Arc::new(Senders(Some(runtime))), others: Handle::current() })
    }

    /// Those that serve senders, and everybody who has yet to ask for something.
    pub fn of_senders(&self) -> &Handle {
        self.senders.0.as_ref().map_or(&self.others, Runtime::handle)
    }

    /// Those that serve everybody else.
    pub fn of_others(&self) -> &Handle {
        &self.others
    }
}
