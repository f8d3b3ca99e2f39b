//! How full the disk of this node is, and what that forbids.

/// Room on the disk, as the log-writer last saw it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Room {
    /// Ingest may go on.
    Ample,
    /// Only the reserve is left: ingest is refused, consensus goes on.
    ReserveOnly,
}
