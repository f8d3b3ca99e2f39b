//! `GET /api/v1/live`: the live state of the cluster and its nodes. A WebSocket receives updates as the state changes. A plain request
//! returns the initial updates.
//!
//! Each node is polled independently, so an unresponsive node does not delay the others. A slow client gets fewer and larger updates
//! instead of a queue.

use std::collections::BTreeSet;
use std::sync::Arc;

use axum::extract::Request;
use axum::extract::ws::Message;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use futures_util::future::{BoxFuture, join_all};
use futures_util::stream::{self, FuturesUnordered};
use futures_util::{FutureExt as _, StreamExt as _};
use millpond_api::nodes::ClusterReport;
use millpond_core::id::NodeId;
use millpond_core::limits;
use serde::Serialize;
use tokio::sync::Semaphore;
use tokio::time::sleep;

use super::table::{RowChanges, VersionedTable};
use super::{LiveRequest, LiveUpdate, LiveUpdates};
use crate::context::NodeContext;
use crate::http::common::params::RequestParams;
use crate::http::common::urls::node_urls;
use crate::http::error::RequestError;
use crate::http::route_table::{RequiredAccess, RouteTrafficKind, Routes};
use crate::http::websocket::PendingWebSocket;
use crate::metadata::routes::nodes;
use crate::peers::call::PeerRequestError;

pub fn routes(live: LiveUpdates) -> Routes {
    let slots = Arc::new(Semaphore::new(limits::WATCHERS_MAX));
    Routes::builder(RouteTrafficKind::Admin, (live, slots)).get("/api/v1/live", RequiredAccess::OPERATE, watch).build()
}

async fn watch((live, slots): (LiveUpdates, Arc<Semaphore>), mut request: Request) -> Result<Response, RequestError> {
    let slot = slots.try_acquire_owned().map_err(|_| {
        let why = format!("this node already has {} live watchers: use another node", limits::WATCHERS_MAX);
        RequestError::new(StatusCode::TOO_MANY_REQUESTS, why)
    })?;
    if !request.headers().contains_key(header::UPGRADE) {
        return Ok(initial_updates(&live).await);
    }
    let gzip = RequestParams::from_query(request.uri().query())?.flag("gzip")?;
    let updates = stream::unfold(LiveSubscriber::new(live, gzip), |mut watcher| async move {
        let message = match watcher.next().await? {
            LiveUpdate::Json(text) => Message::Text(text.into()),
            LiveUpdate::Gzip(bytes) => Message::Binary(bytes.into()),
        };
        Some((Ok(message), watcher))
    });
    Ok(PendingWebSocket::from_request(&mut request, "this").await?.send(updates.boxed(), slot))
}

/// Returns the initial update of the cluster and of each node, as a JSON array.
async fn initial_updates(live: &LiveUpdates) -> Response {
    let cluster = ClusterFeed::default().next(live.context(), false).await;
    let first = |(node, _)| async move {
        live.context()
            .ask(node, live, LiveRequest::default())
            .await
            .map_or_else(|error| unresponsive_update(node, &error), |(_, update)| update)
    };
    let nodes = join_all(node_urls(live.context()).into_iter().map(first)).await;
    let texts = cluster.into_iter().chain(nodes).filter_map(|update| match update {
        LiveUpdate::Json(text) => Some(text),
        LiveUpdate::Gzip(_) => None,
    });
    let body = format!("[{}]", texts.collect::<Vec<_>>().join(","));
    ([(header::CONTENT_TYPE, "application/json")], body).into_response()
}

fn unresponsive_update(node: NodeId, error: &PeerRequestError) -> LiveUpdate {
    LiveUpdate::encode(&serde_json::json!({ "kind": "silent", "node": node, "why": error.to_string() }), false)
}

#[derive(Debug, Serialize)]
#[serde(tag = "kind", rename = "cluster")]
struct ClusterUpdate<'f> {
    whole: bool,
    name: &'f str,
    cluster: &'f ClusterReport,
    shards: RowChanges<'f>,
}

/// A shard's placement, and its leader as far as this node knows.
#[derive(Debug, Hash, Serialize)]
struct ShardRow {
    leader: Option<NodeId>,
    nodes: Vec<NodeId>,
    /// The nodes whose replica was lost with their data directory.
    lost: Vec<NodeId>,
}

/// The cluster state that one client of `/api/v1/live` has already received, used to send only changes.
#[derive(Debug, Default)]
struct ClusterFeed {
    version: u64,
    shards: VersionedTable,
    report: Option<ClusterReport>,
}

impl ClusterFeed {
    /// Returns the changes since the last call, or `None` if there are none.
    async fn next(&mut self, context: &NodeContext, gzip: bool) -> Option<LiveUpdate> {
        let mut report = nodes::cluster_report(context).await;
        // The clock skew estimate varies with heartbeat latency. Round it, so that this jitter does not cause updates.
        report.nodes.iter_mut().for_each(|node| node.clock_ahead_ms -= node.clock_ahead_ms % 100);
        let cluster = context.state.cluster().current();
        self.version += 1;
        for placement in context.state.shards().groups().filter_map(|shard| cluster.placement(shard)) {
            let lost = placement.replicas.iter().filter(|(_, replica)| cluster.lost().contains(replica));
            let row = ShardRow {
                leader: context.state.shards().leader(placement.shard),
                nodes: placement.replicas.keys().copied().collect(),
                lost: lost.map(|(node, _)| *node).collect(),
            };
            self.shards.put(self.version, &placement.shard.to_string(), &row);
        }
        let shards = self.shards.changes_since(self.version - 1);
        if shards.is_empty() && self.report.as_ref() == Some(&report) {
            return None;
        }
        let config = context.config();
        let (whole, name) = (self.version == 1, config.cluster.name.as_str());
        Some(LiveUpdate::encode(&ClusterUpdate { whole, name, cluster: self.report.insert(report), shards }, gzip))
    }
}

/// A source of live status updates: the cluster as a whole, or one node.
#[derive(Debug)]
enum LiveFeed {
    Cluster(Box<ClusterFeed>),
    Node { node: NodeId, ask: LiveRequest, is_unresponsive: bool },
}

impl LiveFeed {
    async fn next(mut self, live: Arc<LiveUpdates>, gzip: bool) -> (Self, Option<LiveUpdate>) {
        let update = match &mut self {
            Self::Cluster(feed) => {
                if feed.version > 0 {
                    sleep(limits::LIVE_EVERY).await;
                }
                feed.next(live.context(), gzip).await
            }
            Self::Node { node, ask, is_unresponsive } => {
                if *is_unresponsive {
                    sleep(limits::LIVE_EVERY).await;
                }
                match live.context().ask(*node, &*live, *ask).await {
                    Ok((cursor, update)) => {
                        (ask.after, *is_unresponsive) = (cursor, false);
                        Some(update)
                    }
                    Err(error) => {
                        *is_unresponsive = true;
                        Some(unresponsive_update(*node, &error))
                    }
                }
            }
        };
        (self, update)
    }
}

/// Merges the live status updates of the cluster and all its nodes for one WebSocket client.
struct LiveSubscriber {
    live: Arc<LiveUpdates>,
    gzip: bool,
    /// The nodes that are being polled for updates.
    followed: BTreeSet<NodeId>,
    /// The current cluster members, which should be polled for updates.
    members: BTreeSet<NodeId>,
    feeds: FuturesUnordered<BoxFuture<'static, (LiveFeed, Option<LiveUpdate>)>>,
}

impl LiveSubscriber {
    fn new(live: LiveUpdates, gzip: bool) -> Self {
        let (followed, members, feeds) = Default::default();
        let watcher = Self { live: Arc::new(live), gzip, followed, members, feeds };
        watcher.follow(LiveFeed::Cluster(Box::default()));
        watcher
    }

    fn follow(&self, feed: LiveFeed) {
        self.feeds.push(feed.next(Arc::clone(&self.live), self.gzip).boxed());
    }

    async fn next(&mut self) -> Option<LiveUpdate> {
        loop {
            let (feed, update) = self.feeds.next().await?;
            match feed {
                LiveFeed::Cluster(_) if update.is_some() => self.follow_members(),
                LiveFeed::Node { node, .. } if !self.members.contains(&node) => {
                    self.followed.remove(&node);
                    continue;
                }
                LiveFeed::Cluster(_) | LiveFeed::Node { .. } => {}
            }
            self.follow(feed);
            if update.is_some() {
                return update;
            }
        }
    }

    fn follow_members(&mut self) {
        self.members = node_urls(self.live.context()).into_iter().map(|(node, _)| node).collect();
        for &node in self.members.difference(&self.followed) {
            self.follow(LiveFeed::Node {
                node,
                ask: LiveRequest { gzip: self.gzip, ..LiveRequest::default() },
                is_unresponsive: false,
            });
        }
        self.followed.extend(&self.members);
    }
}
