//! Handles a process that connects with the id of an already connected node. It is either the same node after a power loss, or a duplicate
//! that runs on a copy of the data directory, such as a cloned host.

use millpond_base::mutant;
/// What to do with a process that connects with the id of an already connected node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DuplicateProcessDecision {
    /// Accept the new process as that node.
    Accept,
    /// Wait until the connected process responds or times out.
    Wait,
    /// The connected process is alive, so the new one is a duplicate and must exit.
    Duplicate,
}

impl DuplicateProcessDecision {
    /// Decides whether to accept a newly connecting process. `connected` means that another process with its node id is connected and
    /// presumed alive. `answered` means that the other process has responded to a heartbeat sent after the new one arrived.
    pub fn of(connected: bool, answered: bool) -> Self {
        match (connected, answered) {
            (false, _) => Self::Accept,
            (true, _) if mutant!(TwinTakesOver) => Self::Accept,
            (true, false) => Self::Wait,
            (true, true) => Self::Duplicate,
        }
    }
}
