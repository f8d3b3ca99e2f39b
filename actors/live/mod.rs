//! Live updates of a node's actors, replicas and events, for watchers such as the web UI. The first update is a full snapshot, and later
//! ones contain only changes.
//!
//! A node samples its state only while it has watchers, and all watchers share each sample. Each node serializes and compresses its own
//! updates; the node that a watcher is connected to forwards them unparsed. This module uses no actors, so updates continue while actors
//! fail.

pub mod peers;
mod rows;
pub mod table;

use std::io::Write as _;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use flate2::Compression;
use flate2::write::GzEncoder;
use millpond::id::{Boot, NodeId};
use millpond::limits;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep_until, timeout_at};

use self::rows::{ReplicaRow, Status};
use self::table::{Changes, Table};
use crate::site::Site;
use crate::supervision::Event;

/// A watcher's position in the updates of one node. The default means that it has received nothing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cursor {
    boot: Boot,
    version: u64,
    event: u64,
}

/// A watcher's request for the next update of a node.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct Ask {
    /// The position of the last update received.
    pub after: Cursor,
    /// Whether the watcher accepts gzip for large updates.
    pub gzip: bool,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Update {
    /// A JSON object.
    Json(String),
    /// A gzip-compressed JSON object.
    Gzip(#[serde(with = "serde_bytes")] Vec<u8>),
}

impl Update {
    /// Serializes `value` as JSON, and compresses it if `gzip` is set and the JSON is large enough.
    pub fn of(value: &impl Serialize, gzip: bool) -> Self {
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
struct NodeUpdate<'l> {
    node: NodeId,
    whole: bool,
    status: Status<'l>,
    actors: Changes<'l>,
    replicas: Changes<'l>,
    events: Vec<Event>,
}

/// The latest sample of the node's state.
#[derive(Debug, Default)]
struct Looked {
    at: Option<Instant>,
    cursor: Cursor,
    actors: Table,
    replicas: Table,
}

impl Looked {
    fn again(&mut self, site: &Site) {
        let (now, version) = (Instant::now(), self.cursor.version + 1);
        // Read the event number first. A later event then triggers another sample, which includes its effects.
        self.cursor = Cursor { boot: site.env.boot, version, event: site.tree.history().newest() };
        self.at = Some(now);
        site.tree.rows(now, |name, row| self.actors.put(version, name, row));
        for shard in site.board.shards().groups() {
            if let Some(row) = site.board.shards().watch(shard).and_then(|seat| ReplicaRow::of(&seat.borrow().standing))
            {
                self.replicas.put(version, &shard.to_string(), &row);
            }
        }
        self.actors.sweep(version);
        self.replicas.sweep(version);
    }
}

/// The source of this node's live updates. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Live {
    site: Site,
    looked: Arc<Mutex<Looked>>,
}

impl Live {
    pub fn new(site: Site) -> Self {
        Self { site, looked: Arc::default() }
    }

    pub fn site(&self) -> &Site {
        &self.site
    }

    fn looked(&self) -> MutexGuard<'_, Looked> {
        self.looked.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns this node's next update. If the watcher is up to date, waits for an event or for the next periodic sample.
    async fn next_here(&self, Ask { after, gzip }: Ask) -> (Cursor, Update) {
        let after = if after.boot == self.site.env.boot { after } else { Cursor::default() };
        let history = self.site.tree.history();
        let latest = Some(self.looked()).filter(|looked| looked.cursor == after).and_then(|looked| looked.at);
        if let Some(at) = latest {
            let _ = timeout_at(at + limits::LIVE_EVERY, history.passes(after.event)).await;
            sleep_until(at + limits::LIVE_GAP).await;
        }
        let mut looked = self.looked();
        if looked.at.is_none_or(|at| at.elapsed() >= limits::LIVE_GAP) {
            looked.again(&self.site);
        }
        let mut events = history.after(after.event);
        events.retain(|event| event.number <= looked.cursor.event);
        let update = NodeUpdate {
            node: self.site.env.node,
            whole: after.version == 0,
            status: Status::of(&self.site),
            actors: looked.actors.after(after.version),
            replicas: looked.replicas.after(after.version),
            events,
        };
        (looked.cursor, Update::of(&update, gzip))
    }
}
