//! Live updates of a node's actors, replicas and events, for watchers such as the web UI. The first update is a full snapshot, and later
//! ones contain only changes.
//!
//! A node samples its state only while it has watchers, and all watchers share each sample. Each node serializes and compresses its own
//! updates; the node that a watcher is connected to forwards them unparsed. This module uses no actors, so updates continue while actors
//! fail.

pub mod routes;
mod rows;
pub mod table;

use std::io::Write as _;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use flate2::Compression;
use flate2::write::GzEncoder;
use millpond_core::id::{BootId, NodeId};
use millpond_core::limits;
use millpond_core::link::RpcMethod;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep_until, timeout_at};

use self::rows::{LiveNodeStatus, ReplicaRow};
use self::table::{RowChanges, VersionedTable};
use crate::context::NodeContext;
use crate::maintenance::StorageHandle;
use crate::peers::call::PeerRequest;
use crate::runtime::supervision::NodeHistoryEvent;

/// A client's position in the live status updates of one node. The default means that it has received nothing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LiveCursor {
    boot: BootId,
    version: u64,
    event: u64,
}

/// A client's request for the next live status update of a node.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct LiveRequest {
    /// The position of the last update received.
    pub after: LiveCursor,
    /// Whether the client accepts gzip for large updates.
    pub gzip: bool,
}

impl PeerRequest for LiveRequest {
    const METHOD: RpcMethod = RpcMethod::Live;
    const DEADLINE: Duration = limits::LIVE_DEADLINE;
    type Server = LiveUpdates;
    type Response = (LiveCursor, LiveUpdate);

    async fn respond(self, live: &LiveUpdates) -> Result<Self::Response, String> {
        Ok(live.next_local(self).await)
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum LiveUpdate {
    /// A JSON object.
    Json(String),
    /// A gzip-compressed JSON object.
    Gzip(#[serde(with = "serde_bytes")] Vec<u8>),
}

impl LiveUpdate {
    /// Serializes `value` as JSON, and compresses it if `gzip` is set and the JSON is large enough.
    pub fn encode(value: &impl Serialize, gzip: bool) -> Self {
        let json = serde_json::to_string(value).expect("updates have only string or integer keys");
        if !gzip || json.len() < limits::LIVE_COMPRESSED_FROM_BYTES {
            return Self::Json(json);
        }
        let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
        let written = encoder.write_all(json.as_bytes()).and_then(|()| encoder.finish());
        Self::Gzip(written.expect("writing to a Vec cannot fail"))
    }
}

#[derive(Debug, Serialize)]
#[serde(tag = "kind", rename = "node")]
struct LiveNodeUpdate<'l> {
    node: NodeId,
    whole: bool,
    status: LiveNodeStatus<'l>,
    actors: RowChanges<'l>,
    replicas: RowChanges<'l>,
    events: Vec<NodeHistoryEvent>,
}

/// The latest sample of the node's actors and replicas, from which live status updates are computed.
#[derive(Debug, Default)]
struct NodeSample {
    at: Option<Instant>,
    cursor: LiveCursor,
    actors: VersionedTable,
    replicas: VersionedTable,
}

impl NodeSample {
    fn refresh(&mut self, context: &NodeContext) {
        let (now, version) = (Instant::now(), self.cursor.version + 1);
        // Read the number of the newest supervision tree event before sampling, so that an event during sampling triggers another sample.
        self.cursor = LiveCursor { boot: context.env.boot, version, event: context.tree.history().newest() };
        self.at = Some(now);
        context.tree.rows(now, |name, row| self.actors.put(version, name, row));
        for shard in context.state.shards().groups() {
            if let Some(row) =
                context.state.shards().watch(shard).and_then(|slot| ReplicaRow::of(&slot.borrow().report))
            {
                self.replicas.put(version, &shard.to_string(), &row);
            }
        }
        self.actors.sweep(version);
        self.replicas.sweep(version);
    }
}

/// The source of this node's live status updates, as shown in the web UI. Cheap to clone.
#[derive(Clone, Debug)]
pub struct LiveUpdates {
    storage: StorageHandle,
    sample: Arc<Mutex<NodeSample>>,
}

impl LiveUpdates {
    pub fn new(storage: StorageHandle) -> Self {
        Self { storage, sample: Arc::default() }
    }

    pub fn context(&self) -> &NodeContext {
        &self.storage.context
    }

    fn sample(&self) -> MutexGuard<'_, NodeSample> {
        self.sample.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns this node's next live status update. If the client is up to date, waits for an event or for the next periodic sample.
    async fn next_local(&self, LiveRequest { after, gzip }: LiveRequest) -> (LiveCursor, LiveUpdate) {
        let after = if after.boot == self.context().env.boot { after } else { LiveCursor::default() };
        let history = self.context().tree.history();
        let latest = Some(self.sample()).filter(|sample| sample.cursor == after).and_then(|sample| sample.at);
        if let Some(at) = latest {
            let _ = timeout_at(at + limits::LIVE_EVERY, history.wait_for_event_after(after.event)).await;
            sleep_until(at + limits::LIVE_GAP).await;
        }
        let mut sample = self.sample();
        if sample.at.is_none_or(|at| at.elapsed() >= limits::LIVE_GAP) {
            sample.refresh(self.context());
        }
        let mut events = history.after(after.event);
        events.retain(|event| event.number <= sample.cursor.event);
        let update = LiveNodeUpdate {
            node: self.context().env.node,
            whole: after.version == 0,
            status: LiveNodeStatus::of(&self.storage),
            actors: sample.actors.changes_since(after.version),
            replicas: sample.replicas.changes_since(after.version),
            events,
        };
        (sample.cursor, LiveUpdate::encode(&update, gzip))
    }
}
