//! The handles that all actors of one node share. They are created once at boot and are cheap to clone.

pub mod copies;
pub mod folder;
pub mod memory;
pub mod registry;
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

/// The handles that a node passes to its services and actors.
#[derive(Clone, Debug)]
pub struct Site {
    pub config: Arc<Config>,
    /// The version and supported protocols of the running binary.
    pub build: Arc<Build>,
    /// The id of this node's data directory.
    pub store: StoreId,
    /// The job queues for the directories of local replicas.
    pub folders: Folders,
    /// The clock, randomness, disk, network and thread pools.
    pub env: Env,
    /// The supervision tree.
    pub tree: TreeHandle,
    /// The shared state: shard status, peers, disk, time and tenant rates.
    pub board: Board,
    /// The actor that writes the node's WAL.
    pub log: Address<LogWriterMessage>,
    /// The links to the other nodes.
    pub links: Links,
    /// The memory pools for ingest requests and queries.
    pub memory: Accounts,
    pub metrics: Arc<Metrics>,
    /// The leases and limits of snapshot transfers.
    pub transfers: Transfers,
    /// A single permit: only one shard led by this node is compacted at a time.
    pub merging: Arc<Semaphore>,
}
