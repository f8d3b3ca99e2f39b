//! The reasons why a recovery is refused or stops.

use std::io;
use std::path::{Path, PathBuf};

use millpond_core::cluster::{ClusterCommandError, UndecodableObject};
use millpond_core::id::{ClusterId, NodeId};

use crate::runtime::supervision::ActorError;

#[derive(Debug, thiserror::Error)]
pub enum RecoveryError {
    #[error("{0} has no data of a cluster; check the path, and that its volume is mounted")]
    NoData(PathBuf),
    #[error("{dir} is in use by process {holder}; stop the node first, and name each directory only once")]
    InUse { dir: PathBuf, holder: String },
    #[error("{dir} belongs to user {owner}, who could not open files of root; run this command as that user")]
    OtherOwner { dir: PathBuf, owner: u32 },
    #[error("{0} is a link or a mount point, which cannot be replaced; move its contents into the data directory")]
    NotReplaceable(PathBuf),
    #[error(
        "the data directory belongs to node {owner}, but the configuration is that of node {configured}; use the node's own file"
    )]
    OtherNode { owner: NodeId, configured: NodeId },
    #[error("{dir} belongs to cluster {theirs}, but this node belongs to {ours}; leave it out")]
    OtherCluster { dir: PathBuf, ours: ClusterId, theirs: ClusterId },
    #[error(
        "these data directories and their stores belong to the cluster `{0}`. To recover it, set `name` back in the cluster file. \
         To make a copy, restore a backup instead: a recovery would take that cluster's place in its stores"
    )]
    OtherName(String),
    #[error(
        "the cluster has removed or replaced {0}, so it may have erased records; recover from the other directories"
    )]
    Superseded(PathBuf),
    #[error("{0}/wal is missing, or older than the rest of the directory; mount it or put it back")]
    WalMissing(PathBuf),
    #[error("no directory has an intact cluster state; add another survivor with --from, or restore a backup")]
    NoClusterState,
    #[error(
        "these nodes have a majority of every group, so nothing is lost; start them, and use `millpond node replace` for the others"
    )]
    HasMajority,
    #[error("the shards have records in a tier, but its URL is unknown; add `[tier]` to the cluster file")]
    NoTierUrl,
    #[error(
        "cannot use {url}: {why}\nCheck the mount, this shell's credentials and the key file, and run this command again; or go on \
         without it with `--skip-store {url}`"
    )]
    Store { url: String, why: ActorError },
    #[error("in {dir}: {source}")]
    Files { dir: PathBuf, source: ActorError },
    #[error(transparent)]
    Catalogue(#[from] UndecodableObject),
    #[error("cannot build the new cluster state: {0}")]
    State(#[from] ClusterCommandError),
}

impl RecoveryError {
    pub(super) fn in_dir<E: Into<ActorError>>(dir: &Path) -> impl FnOnce(E) -> Self {
        move |source| Self::Files { dir: dir.to_owned(), source: source.into() }
    }

    pub(super) fn in_store<E: Into<ActorError>>(url: &str) -> impl FnOnce(E) -> Self {
        move |why| Self::Store { url: url.to_owned(), why: why.into() }
    }
}

pub(super) fn unless_missing<T>(outcome: io::Result<T>) -> io::Result<Option<T>> {
    outcome.map(Some).or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(None) } else { Err(error) })
}
