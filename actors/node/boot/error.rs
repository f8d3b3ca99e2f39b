//! The reasons why a node does not start.

use std::io::{self, ErrorKind};

use millpond_core::class::ErrorClass;
use millpond_core::id::{ClusterId, NodeId};
use millpond_core::storage::disk;
use millpond_core::storage::error::StorageError;
use millpond_core::storage::registry::UnfinishedRecovery;
use millpond_core::storage::snapshot::SnapshotError;

use crate::runtime::host::disk::DataDirError;
use crate::runtime::supervision::ActorError;
use crate::security::tls::TlsError;

/// An error that prevents a node from starting.
#[derive(Debug, thiserror::Error)]
pub enum BootError {
    /// The data directory cannot be used.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// The WAL cannot be recovered.
    #[error(transparent)]
    Wal(#[from] StorageError),
    /// The node is a member of a cluster but has no WAL. If it started, it could vote twice in one term.
    #[error(
        "this data directory belongs to cluster {cluster}, but its log is gone: `wal` is missing or empty. If `wal` is on a \
         separate file system, mount that and start again. If the WAL is lost, give node {node} an empty data directory \
         and run `millpond node replace`"
    )]
    WalMissing { cluster: ClusterId, node: NodeId },
    /// The newest WAL file that this node is known to have created is missing.
    #[error(
        "part of the WAL is missing: `wal` is older than the rest of the data directory. It may have been restored from a \
         backup, or one of its files was deleted. If you still have the current WAL, put it back and start again. Otherwise give \
         node {node} an empty data directory and run `millpond node replace`"
    )]
    WalOutdated { node: NodeId },
    /// The data directory was restored from an outdated copy, and moving its contents aside failed.
    #[error(
        "this data directory is a stale copy, and its contents cannot be quarantined (moved aside): {0}. Move them away and start \
         again"
    )]
    Quarantine(io::Error),
    /// The configured number of shards differs from the cluster's, so records would be routed to the wrong shards.
    #[error(
        "the cluster was formed with {formed} shards, and `shards` is {configured} in the cluster settings of this node. \
         The setting cannot change: set `shards = {formed}` on every node, and use `millpond shard add` for more shards"
    )]
    ShardCount { formed: u32, configured: u32 },
    /// The registry (the node's local key-value file) cannot be read.
    #[error(transparent)]
    Registry(#[from] SnapshotError),
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The admin key cannot be read or created.
    #[error("cannot read or create {dir}/admin.key: {source}")]
    AdminKey { dir: String, source: io::Error },
    #[error("cannot listen on {address} for {what}: {source}{}", listen_advice(source))]
    Listen { address: String, what: &'static str, source: io::Error },
    #[error("cannot start threads: {0}")]
    Threads(io::Error),
    /// A value in the registry cannot be decoded.
    #[error("meta.redb is damaged: {0}")]
    RegistryValue(ActorError),
    #[error(transparent)]
    Recovery(UnfinishedRecovery),
    /// An actor or a startup task failed.
    #[error("the node did not start: {0}")]
    Actors(String),
}

impl BootError {
    /// Converts a failure to read or write a value of the registry.
    pub(super) fn of_registry(error: ActorError) -> Self {
        if error.is::<UnfinishedRecovery>() {
            return Self::Recovery(UnfinishedRecovery);
        }
        error.downcast().map_or_else(Self::RegistryValue, |error| Self::Registry(*error))
    }

    /// Returns the operating system's error if it refused access to a file of the data directory. That says nothing about the file's content.
    pub fn disk_error(&self) -> Option<&io::Error> {
        let source = if let Self::Wal(StorageError::Io { source, .. }) | Self::Quarantine(source) = self {
            Some(source)
        } else if let Self::Registry(error) = self {
            error.io()
        } else {
            None
        };
        source.filter(|source| !matches!(source.kind(), ErrorKind::InvalidData | ErrorKind::UnexpectedEof))
    }

    pub fn class(&self) -> ErrorClass {
        let passes = |source: &io::Error| disk::is_full(source) || source.kind() == ErrorKind::PermissionDenied;
        match self {
            _ if self.disk_error().is_some_and(passes) => ErrorClass::Retry,
            Self::DataDir(error) => error.class(),
            Self::Wal(error) => error.class(),

            Self::Tls(error) => error.class(),
            Self::Recovery(_) | Self::Listen { .. } | Self::Threads(_) | Self::AdminKey { .. } => ErrorClass::Retry,
            Self::WalMissing { .. }
            | Self::WalOutdated { .. }
            | Self::Quarantine(_)
            | Self::ShardCount { .. }
            | Self::Registry(_)
            | Self::RegistryValue(_)
            | Self::Actors(_) => ErrorClass::Fatal,
        }
    }
}

/// Returns advice to append to the error of a failed bind, or an empty string.
fn listen_advice(source: &io::Error) -> &'static str {
    let advice = [
        (ErrorKind::AddrInUse, "; is another node running there?"),
        (ErrorKind::AddrNotAvailable, "; this host does not have that address"),
        (ErrorKind::PermissionDenied, "; ports below 1024 require privileges, so choose a higher port"),
    ];
    advice.into_iter().find(|(kind, _)| *kind == source.kind()).map_or("", |(_, advice)| advice)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_disk_or_a_missing_permission_in_the_registry_is_not_corruption() {
        let failure = |kind: ErrorKind| {
            BootError::of_registry(
                SnapshotError::Io { action: "write", file: "meta.redb".to_owned(), source: kind.into() }.into(),
            )
        };
        assert_eq!(failure(ErrorKind::StorageFull).class(), ErrorClass::Retry);
        assert_eq!(failure(ErrorKind::PermissionDenied).class(), ErrorClass::Retry);
        assert!(failure(ErrorKind::ReadOnlyFilesystem).disk_error().is_some());
        assert!(failure(ErrorKind::UnexpectedEof).disk_error().is_none());
    }
}
