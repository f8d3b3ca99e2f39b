//! What the actors of one node share. All of it is handles: cheap to clone, and made once in `boot`.

pub mod copies;
pub mod folder;
pub mod memory;
pub mod registry;
pub mod survey;
pub mod transfers;

use std::sync::Arc;

use millpond::cluster::Build;
use millpond::config::Config;
use millpond::id::StoreId;
use tokio::sync::Semaphore;

use crate::board::Board;
use crate::env::Env;
use crate::links::Links;
use crate::log_writer::LogWriterMessage;
use crate::metrics::Metrics;
use crate::site::folder::Folders;
use crate::site::memory::Accounts;
use crate::site::transfers::Transfers;
use crate::supervision::{Address, TreeHandle};

/// The handles that actors are made with.
#[derive(Clone, Debug)]
pub struct Site {
    /// What the operator chose.
    pub config: Arc<Config>,
    /// What the node runs.
    pub build: Arc<Build>,
    /// This node's data folder.
    pub store: StoreId,
    /// The folders of the groups that this node has replicas of.
    pub folders: Folders,
    /// Clock, randomness, disk, peers, threads.
    pub env: Env,
    /// Where actors are seen.
    pub tree: TreeHandle,
    /// Where replicas publish how they stand.
    pub board: Board,
    /// The node's WAL.
    pub log: Address<LogWriterMessage>,
    /// The other nodes.
    pub links: Links,
    /// What requests and queries take of the node's memory.
    pub memory: Accounts,
    /// Counters.
    pub metrics: Arc<Metrics>,
    /// What copies of snapshots share, to this node and from it.
    pub transfers: Transfers,
    /// The one place for a shard that this node leads and has segments merged of.
    pub merging: Arc<Semaphore>,
}
