//! Ties a background task to the actor that started it.

use tokio::task::JoinHandle;

/// A task that is aborted on drop, and so ends with the actor state that holds it.
#[derive(Debug)]
pub struct AbortOnDrop(pub JoinHandle<()>);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}
