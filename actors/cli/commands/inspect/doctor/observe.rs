//! Collects what `millpond doctor` checks, from the HTTP API of every node.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use futures_util::future::join_all;
use millpond_api::config::{ConfigCheckReport, ConfigProblem};
use millpond_api::nodes::{ClusterReport, MemberReport};
use millpond_api::status::StatusReport;
use millpond_api::tree::{ActorReport, ActorTreeReport};
use millpond_client::http::Client;
use millpond_core::config::ConfigDuration;
use millpond_core::id::{ClusterVersion, NodeId};
use serde::de::DeserializeOwned;

use crate::cluster::admin::{cluster, formed_cluster};
use crate::commands::{NodesArgs, REQUEST_TIMEOUT, describe_no_response, format_error_chain, now};

/// What the nodes report, at about one moment.
#[derive(Debug)]
pub(super) struct Observations {
    /// The cluster as one node sees it. That node is ready, if any of its members is.
    pub(super) cluster: ClusterReport,
    /// Each node's reports, or the reason why it gave none.
    pub(super) nodes: BTreeMap<NodeId, Result<NodeObservations, String>>,
    /// Seconds since the Unix epoch.
    pub(super) now: i64,
}

impl Observations {
    pub(super) fn responding(&self) -> impl Iterator<Item = (NodeId, &NodeObservations)> {
        self.nodes.iter().filter_map(|(id, node)| Some((*id, node.as_ref().ok()?)))
    }

    pub(super) fn members(&self) -> impl Iterator<Item = &MemberReport> {
        self.cluster.members()
    }

    /// Returns the id of a node's cluster, if that is another one.
    pub(super) fn other_cluster(&self, id: NodeId) -> Option<&str> {
        let (its, ours) = (self.nodes.get(&id)?.as_ref().ok()?.view.cluster.as_ref()?, self.cluster.cluster.as_ref()?);
        (its != ours).then_some(its)
    }

    /// Returns true if a node has responded, or another one is connected to it.
    pub(super) fn runs(&self, id: NodeId) -> bool {
        let is_reached = |view: &ClusterReport| view.nodes.iter().any(|link| link.node == id && is_linked(link));
        self.responding().any(|(responding, node)| responding == id || is_reached(&node.view))
    }
}

pub(super) fn is_linked(link: &MemberReport) -> bool {
    matches!(link.link.as_str(), "self" | "connected")
}

#[derive(Clone, Debug)]
pub(super) struct NodeObservations {
    pub(super) status: StatusReport,
    /// The cluster as this node sees it.
    pub(super) view: ClusterReport,
    /// All actors, without their nesting.
    pub(super) actors: Vec<ActorReport>,
    /// The settings of the cluster file.
    pub(super) settings: toml::Table,
    /// The text of `/metrics`.
    pub(super) metrics: String,
    /// What is wrong with the node's files, or why it did not say.
    pub(super) problems: Result<Vec<ConfigProblem>, String>,
}

impl NodeObservations {
    /// Returns the value of a series, given as its name and labels appear in `/metrics`.
    pub(super) fn metric(&self, series: &str) -> Option<f64> {
        self.metrics.lines().find_map(|line| line.strip_prefix(series)?.strip_prefix(' ')?.parse().ok())
    }

    /// Returns the value of a series if it is above 0.
    pub(super) fn count(&self, series: &str) -> Option<u64> {
        self.metric(series).map(|value| value as u64).filter(|count| *count > 0)
    }

    pub(super) fn duration_setting(&self, table: &str, key: &str) -> Option<Duration> {
        self.settings.get(table)?.get(key)?.clone().try_into().ok().map(|ConfigDuration(duration)| duration)
    }
}

/// Asks every node. Fails if none of the given ones describes the cluster.
pub(super) async fn observe(args: &NodesArgs) -> Result<Observations> {
    let (mut first_view, given) = (cluster(args).await?, args.urls());
    if first_view.cluster.is_none() {
        first_view = formed_cluster(args).await.unwrap_or(first_view);
    }
    let uses_tls = given.iter().any(|url| url.starts_with("https"));
    let client = args.client(REQUEST_TIMEOUT)?;
    let of_member = async |member: &MemberReport| {
        let url = member.url.as_deref().context("its URL is not known")?;
        // A proxy may terminate TLS, and the credential must not go around it in plaintext.
        ensure!(url.starts_with("https") == uses_tls, "{url} has another scheme than the given URLs");
        let node = observe_node(&client, url).await?;
        ensure!(node.status.node == member.node, "{url} is node {}", node.status.node);
        Ok(node)
    };
    let members: Vec<&MemberReport> = first_view.members().collect();
    let results = join_all(members.iter().map(|member| of_member(member))).await;
    let results = results.into_iter().map(|result| result.map_err(|error| format_error_chain(&error)));
    let mut nodes: BTreeMap<_, _> = members.iter().map(|member| member.node).zip(results).collect();
    // A node may be reachable only at a given URL, such as a forwarded port. One that is in no cluster lists no members, and one
    // that has started its own lists only itself.
    if !nodes.contains_key(&first_view.seen_from) || given.len() > nodes.len() || nodes.values().any(Result::is_err) {
        for node in join_all(given.iter().map(|url| observe_node(&client, url))).await.into_iter().flatten() {
            if nodes.get(&node.status.node).is_none_or(Result::is_err) {
                nodes.insert(node.status.node, Ok(node));
            }
        }
    }
    ensure!(nodes.values().any(Result::is_ok), "node {} stopped responding during the check", first_view.seen_from);
    let cluster = main_view(&first_view, &nodes.values().flatten().collect::<Vec<_>>()).clone();
    Ok(Observations { cluster, nodes, now: now() / 1_000_000_000 })
}

/// Returns the best view of the cluster. If the nodes belong to several, that is the one with the most members.
fn main_view<'a>(first: &'a ClusterReport, nodes: &[&'a NodeObservations]) -> &'a ClusterReport {
    let others = nodes.iter().map(|node| &node.view).filter(|view| view.cluster != first.cluster);
    let largest = others.chain([first]).max_by_key(|view| view.members().count()).unwrap_or(first);
    let ready = nodes.iter().find(|node| node.status.ready && node.view.cluster == largest.cluster);
    ready.map_or(largest, |node| &node.view)
}

/// Returns true if one of the nodes runs, but defers the authentication.
pub(super) async fn cannot_check_tokens(args: &NodesArgs) -> bool {
    let Ok(client) = args.client(REQUEST_TIMEOUT) else { return false };
    let status = async |url: String| client.get(&url).await.ok().map(|response| response.status.as_u16());
    // A proxy without a backend also responds with 503.
    let defers = async |url: String| {
        status(format!("{url}/livez")).await == Some(200) && status(format!("{url}/api/v1/nodes")).await == Some(503)
    };
    join_all(args.urls().into_iter().map(&defers)).await.contains(&true)
}

async fn observe_node(client: &Client, url: &str) -> Result<NodeObservations> {
    let (status, view, tree, config, metrics) = tokio::try_join!(
        get_json::<StatusReport>(client, url, "/api/v1/status"),
        get_json::<ClusterReport>(client, url, "/api/v1/nodes"),
        get_json::<ActorTreeReport>(client, url, "/api/v1/tree"),
        get(client, url, "/config"),
        get(client, url, "/metrics"),
    )?;
    ensure!(status.node == view.seen_from && status.node == tree.node, "{url} leads to several nodes");
    let settings =
        toml::from_str::<toml::Table>(&config).ok().and_then(|mut config| config.remove("cluster")?.try_into().ok());
    let settings = settings.with_context(|| format!("{url}/config: unexpected response"))?;
    let (mut actors, mut unvisited) = (Vec::new(), tree.actors);
    while let Some(mut actor) = unvisited.pop() {
        unvisited.append(&mut actor.children);
        actors.push(actor);
    }
    // Older builds lack the route, and would audit the request as denied.
    let problems = if view.upgrade.newest < ClusterVersion::RECOVERY {
        Ok(Vec::new())
    } else {
        let report = get_json::<ConfigCheckReport>(client, url, "/api/v1/config/check").await;
        report.map(|report| report.problems).map_err(|error| format_error_chain(&error))
    };
    Ok(NodeObservations { status, view, actors, settings, metrics, problems })
}

async fn get(client: &Client, node: &str, path: &str) -> Result<String> {
    let response = client.get(&format!("{node}{path}")).await;
    let response = response.map_err(|error| anyhow!(describe_no_response(node, &error)))?;
    ensure!(response.status.is_success(), "{node}{path}: {}: {}", response.status, response.text());
    Ok(String::from_utf8_lossy(&response.body).into_owned())
}

async fn get_json<T: DeserializeOwned>(client: &Client, node: &str, path: &str) -> Result<T> {
    serde_json::from_str(&get(client, node, path).await?).with_context(|| format!("{node}{path}: unexpected response"))
}
