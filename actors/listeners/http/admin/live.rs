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
use millpond::id::NodeId;
use millpond::limits;
use millpond_api::nodes::ClusterReport;
use serde::Serialize;
use tokio::sync::Semaphore;
use tokio::time::sleep;

use super::nodes;
use crate::listeners::error::RequestError;
use crate::listeners::http::common::params::Params;
use crate::listeners::http::common::urls::node_urls;
use crate::listeners::http::routes::{RequiredAccess, RouteClass, Routes};
use crate::listeners::http::websocket::PendingWebSocket;
use crate::live::peers::AskError;
use crate::live::table::{Changes, Table};
use crate::live::{Ask, Live, Update};
use crate::site::Site;

pub fn routes(live: Live) -> Routes {
    let places = Arc::new(Semaphore::new(limits::WATCHERS_MAX));
    Routes::builder(RouteClass::Admin, (live, places)).get("/api/v1/live", RequiredAccess::OPERATE, watch).build()
}

async fn watch((live, places): (Live, Arc<Semaphore>), mut request: Request) -> Result<Response, RequestError> {
    let place = places.try_acquire_owned().map_err(|_| {
        let why = format!("this node already has {} live watchers: use another node", limits::WATCHERS_MAX);
        RequestError::new(StatusCode::TOO_MANY_REQUESTS, why)
    })?;
    if !request.headers().contains_key(header::UPGRADE) {
        return Ok(once(&live).await);
    }
    let gzip = Params::of_url(request.uri().query())?.flag("gzip")?;
    let updates = stream::unfold(Watcher::new(live, gzip), |mut watcher| async move {
        let message = match watcher.next().await? {
            Update::Json(text) => Message::Text(text.into()),
            Update::Gzip(bytes) => Message::Binary(bytes.into()),
        };
        Some((Ok(message), watcher))
    });
    Ok(PendingWebSocket::of(&mut request, "this").await?.send(updates.boxed(), place))
}

/// Returns the initial update of the cluster and of each node, as a JSON array.
async fn once(live: &Live) -> Response {
    let cluster = ClusterFeed::default().next(live.site(), false).await;
    let first = |(node, _)| async move {
        live.next(node, Ask::default()).await.map_or_else(|error| silent(node, &error), |(_, update)| update)
    };
    let nodes = join_all(node_urls(live.site()).into_iter().map(first)).await;
    let texts = cluster.into_iter().chain(nodes).filter_map(|update| match update {
        Update::Json(text) => Some(text),
        Update::Gzip(_) => None,
    });
    let body = format!("[{}]", texts.collect::<Vec<_>>().join(","));
    ([(header::CONTENT_TYPE, "application/json")], body).into_response()
}

fn silent(node: NodeId, error: &AskError) -> Update {
    Update::of(&serde_json::json!({ "kind": "silent", "node": node, "why": error.to_string() }), false)
}

#[derive(Debug, Serialize)]
#[serde(tag = "kind", rename = "cluster")]
struct ClusterUpdate<'f> {
    whole: bool,
    name: &'f str,
    cluster: &'f ClusterReport,
    shards: Changes<'f>,
}

/// A shard's placement, and its leader as far as this node knows.
#[derive(Debug, Hash, Serialize)]
struct ShardRow {
    leader: Option<NodeId>,
    nodes: Vec<NodeId>,
    /// The nodes whose replica was lost with their data directory.
    lost: Vec<NodeId>,
}

/// The cluster state that one watcher has already received.
#[derive(Debug, Default)]
struct ClusterFeed {
    version: u64,
    shards: Table,
    report: Option<ClusterReport>,
}

impl ClusterFeed {
    /// Returns the changes since the last call, or `None` if there are none.
    async fn next(&mut self, site: &Site, gzip: bool) -> Option<Update> {
        let mut report = nodes::cluster_report(site).await;
        // The skew estimate varies with heartbeat latency. Round it, so that this jitter does not cause updates.
        report.nodes.iter_mut().for_each(|node| node.clock_ahead_ms -= node.clock_ahead_ms % 100);
        let cluster = site.board.cluster().borrow().clone();
        self.version += 1;
        for placement in site.board.groups().filter_map(|shard| cluster.placement(shard)) {
            let lost = placement.replicas.iter().filter(|(_, replica)| cluster.lost().contains(replica));
            let row = ShardRow {
                leader: site.board.leader(placement.shard),
                nodes: placement.replicas.keys().copied().collect(),
                lost: lost.map(|(node, _)| *node).collect(),
            };
            self.shards.put(self.version, &placement.shard.to_string(), &row);
        }
        let shards = self.shards.after(self.version - 1);
        if shards.is_empty() && self.report.as_ref() == Some(&report) {
            return None;
        }
        let (whole, name) = (self.version == 1, site.config.cluster.name.as_str());
        Some(Update::of(&ClusterUpdate { whole, name, cluster: self.report.insert(report), shards }, gzip))
    }
}

/// A source of updates.
#[derive(Debug)]
enum Feed {
    Cluster(Box<ClusterFeed>),
    Node { node: NodeId, ask: Ask, is_silent: bool },
}

impl Feed {
    async fn next(mut self, live: Arc<Live>, gzip: bool) -> (Self, Option<Update>) {
        let update = match &mut self {
            Self::Cluster(feed) => {
                if feed.version > 0 {
                    sleep(limits::LIVE_EVERY).await;
                }
                feed.next(live.site(), gzip).await
            }
            Self::Node { node, ask, is_silent } => {
                if *is_silent {
                    sleep(limits::LIVE_EVERY).await;
                }
                match live.next(*node, *ask).await {
                    Ok((cursor, update)) => {
                        (ask.after, *is_silent) = (cursor, false);
                        Some(update)
                    }
                    Err(error) => {
                        *is_silent = true;
                        Some(silent(*node, &error))
                    }
                }
            }
        };
        (self, update)
    }
}

/// The feeds of one WebSocket.
struct Watcher {
    live: Arc<Live>,
    gzip: bool,
    /// The nodes that have a feed.
    followed: BTreeSet<NodeId>,
    /// The nodes that should have a feed.
    members: BTreeSet<NodeId>,
    feeds: FuturesUnordered<BoxFuture<'static, (Feed, Option<Update>)>>,
}

impl Watcher {
    fn new(live: Live, gzip: bool) -> Self {
        let (followed, members, feeds) = Default::default();
        let watcher = Self { live: Arc::new(live), gzip, followed, members, feeds };
        watcher.follow(Feed::Cluster(Box::default()));
        watcher
    }

    fn follow(&self, feed: Feed) {
        self.feeds.push(feed.next(Arc::clone(&self.live), self.gzip).boxed());
    }

    async fn next(&mut self) -> Option<Update> {
        loop {
            let (feed, update) = self.feeds.next().await?;
            match feed {
                Feed::Cluster(_) if update.is_some() => self.follow_members(),
                Feed::Node { node, .. } if !self.members.contains(&node) => {
                    self.followed.remove(&node);
                    continue;
                }
                Feed::Cluster(_) | Feed::Node { .. } => {}
            }
            self.follow(feed);
            if update.is_some() {
                return update;
            }
        }
    }

    fn follow_members(&mut self) {
        self.members = node_urls(self.live.site()).into_iter().map(|(node, _)| node).collect();
        for &node in self.members.difference(&self.followed) {
            self.follow(Feed::Node { node, ask: Ask { gzip: self.gzip, ..Ask::default() }, is_silent: false });
        }
        self.followed.extend(&self.members);
    }
}
