//! Routes that change the cluster: they add, drain, remove and replace nodes, and move replicas and leaders.
//!
//! All are POST requests with an optional JSON body, and any node accepts them. The response is JSON once the change is committed; the
//! cluster carries it out afterwards. Errors are plain text:
//!
//! - 400: the request is invalid.
//! - 404: the node or shard does not exist.
//! - 409: the change is not allowed in the current state.
//! - 503: nothing was changed, and a retry may succeed.
//! - 504: the change may or may not have been committed.

use axum::extract::Request;
use axum::http::StatusCode;
use axum::response::Response;
use millpond::class::Class;
use millpond::cluster::{Command, CommandRefusal};
use millpond::config::{HostPort, Name};
use millpond::id::{NodeId, ShardId, StoreId};
use millpond::limits;
use millpond::placement::{MoveReason, Wish};
use serde::Deserialize;
use tokio::time::timeout;

use super::nodes::upgrade_report;
use super::ops::crash_status;
use crate::audit::Did;
use crate::listeners::error::RequestError;
use crate::listeners::http::common::body::read_json;
use crate::listeners::http::common::params::parse_shard;
use crate::listeners::http::common::response::json;
use crate::listeners::http::routes::{RequiredAccess, RouteClass, Routes, path_param};
use crate::live::peers::{self, AskError};
use crate::messages::append::Governed;
use crate::metadata::govern::{GovernError, govern};
use crate::metadata::leadership::hand_over;
use crate::metadata::placer;
use crate::site::Site;

pub fn routes(site: Site) -> Routes {
    Routes::builder(RouteClass::Admin, site)
        .post("/api/v1/nodes", RequiredAccess::OPERATE, add)
        .post("/api/v1/nodes/{node}/crash", RequiredAccess::OPERATE, crash)
        .post("/api/v1/nodes/{node}/{action}", RequiredAccess::OPERATE, change)
        .post("/api/v1/shards/{shard}/move", RequiredAccess::OPERATE, begin_move)
        .post("/api/v1/shards/{shard}/transfer-leader", RequiredAccess::OPERATE, transfer)
        .post("/api/v1/replication", RequiredAccess::OPERATE, replication)
        .post("/api/v1/rebalance", RequiredAccess::OPERATE, rebalance)
        .post("/api/v1/upgrade/finish", RequiredAccess::OPERATE, finish_upgrade)
        .build()
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Add {
    node: NodeId,
    store: String,
    address: String,
    #[serde(default)]
    zone: String,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Replace {
    store: String,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Nothing {}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct BeginMove {
    from: NodeId,
    to: NodeId,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Transfer {
    to: NodeId,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Replication {
    copies: u32,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Crash {
    actor: String,
}

impl Add {
    fn command(self) -> Result<Command, RequestError> {
        let store = store(&self.store)?;
        let address = HostPort::try_from(self.address).map_err(RequestError::bad_request)?.as_str().to_owned();
        if !self.zone.is_empty() {
            Name::try_from(self.zone.clone()).map_err(RequestError::bad_request)?;
        }
        Ok(Command::AddNode { node: self.node, store, address, zone: self.zone })
    }
}

async fn add(site: Site, request: Request) -> Result<Response, RequestError> {
    let command = read_json::<Add>(request).await?.command()?;
    carry(&site, command, &[]).await
}

/// Drains, undrains, removes or replaces a node.
async fn change(site: Site, request: Request) -> Result<Response, RequestError> {
    let node = path_param(&request, "node");
    let action = path_param(&request, "action");
    let node = parse_node(&node)?;
    let command = match action.as_str() {
        "replace" => Command::ReplaceStore { node, store: store(&read_json::<Replace>(request).await?.store)? },
        "drain" => nothing(request, Command::DrainNode { node }).await?,
        "undrain" => nothing(request, Command::UndrainNode { node }).await?,
        "remove" => nothing(request, Command::RemoveNode { node }).await?,
        other => {
            let why = format!("unknown node action `{other}`: expected drain, undrain, remove or replace");
            return Err(RequestError::new(StatusCode::NOT_FOUND, why));
        }
    };
    carry(&site, command, &[node]).await
}

/// Makes an actor on any node panic, for fault injection.
async fn crash(site: Site, request: Request) -> Result<Response, RequestError> {
    let node = path_param(&request, "node");
    let (node, Crash { actor }) = (parse_node(&node)?, read_json(request).await?);
    if node != site.env.node && !site.links.knows(node) {
        return Err(RequestError::new(StatusCode::NOT_FOUND, format!("there is no node {node}")));
    }
    let told = peers::crash(&site, node, &actor).await.map_err(|error| {
        if matches!(&error, AskError::Call(call) if !call.is_certainly_unsent()) {
            let why = format!("{error}: {actor} may have panicked before the response was sent");
            return RequestError::new(StatusCode::GATEWAY_TIMEOUT, why);
        }
        RequestError::new(of_class(error.class()), error)
    })?;
    told.map_err(|refused| RequestError::new(crash_status(&refused), refused))?;
    let mut response = json(StatusCode::ACCEPTED, &serde_json::json!({ "asked": true }));
    response.extensions_mut().insert(Did(format!("make {actor} of node {node} panic").into()));
    Ok(response)
}

fn parse_node(text: &str) -> Result<NodeId, RequestError> {
    text.parse().map(NodeId).map_err(|_| RequestError::bad_request(format!("`{text}` is not a node id")))
}

/// Starts a replica move against this node's version of the shard map. If that version was stale, waits for the newer one and retries,
/// because an operator's request does not depend on a version.
async fn begin_move(site: Site, request: Request) -> Result<Response, RequestError> {
    let shard = path_param(&request, "shard");
    let shard = group(&site, &shard)?;
    let BeginMove { from, to } = read_json(request).await?;
    let (add, remove, why) = (Some(to), Some(from), MoveReason::Requested);
    let mut known = site.board.cluster().subscribe();
    let mut attempts = 0;
    loop {
        attempts += 1;
        let expects = known.borrow_and_update().shards().epoch;
        let outcome = carry(&site, Command::BeginMove { shard, add, remove, why, expects }, &[from, to]).await;
        let may_fit = outcome.as_ref().is_err_and(|refused| refused.status == StatusCode::SERVICE_UNAVAILABLE);
        if !may_fit || attempts == limits::MOVE_ATTEMPTS {
            return outcome;
        }
        let newer = known.wait_for(|cluster| cluster.shards().epoch != expects);
        if !timeout(limits::MAP_HEARD_WITHIN, newer).await.is_ok_and(|newer| newer.is_ok()) {
            return outcome;
        }
    }
}

async fn transfer(site: Site, request: Request) -> Result<Response, RequestError> {
    let shard = path_param(&request, "shard");
    let shard = group(&site, &shard)?;
    let Transfer { to } = read_json(request).await?;
    if site.board.cluster().borrow().members().get(&to).is_none() {
        return Err(RequestError::new(StatusCode::NOT_FOUND, format!("there is no node {to}")));
    }
    let asked = hand_over(&site, shard, to).await;
    tracing::info!(%shard, %to, outcome = ?asked, "an operator requested a leadership transfer");
    asked.map_err(|error| RequestError::new(of_class(error.class()), error))?;
    Ok(json(StatusCode::ACCEPTED, &serde_json::json!({ "asked": true })))
}

async fn replication(site: Site, request: Request) -> Result<Response, RequestError> {
    let Replication { copies } = read_json(request).await?;
    carry(&site, Command::SetReplication { copies }, &[]).await
}

/// Raises the cluster version to the newest that this build supports, if every node supports it.
async fn finish_upgrade(site: Site, request: Request) -> Result<Response, RequestError> {
    let Nothing {} = read_json(request).await?;
    let upgrade = site.board.cluster().borrow().upgrade(&site.board.levels());
    let report = upgrade_report(&upgrade);
    if !report.waits.is_empty() {
        let why = format!("the upgrade cannot be finished: {}", report.waits.join(", "));
        return Err(RequestError::new(StatusCode::CONFLICT, why));
    }
    carry(&site, Command::RaiseLevel { level: upgrade.newest }, &[]).await
}

/// Starts the moves that the planner proposes, even if automatic rebalancing is off. The response lists the moves that were rejected.
async fn rebalance(site: Site, request: Request) -> Result<Response, RequestError> {
    let Nothing {} = read_json(request).await?;
    let no_plan = || RequestError::new(StatusCode::SERVICE_UNAVAILABLE, placer::NO_PLAN);
    let plan = placer::plan(&site).await.ok_or_else(no_plan)?;
    let expects = plan.epoch;
    let (mut begun, mut refused) = (0, Vec::new());
    for Wish { shard, add, remove, why } in plan.wishes {
        match judge(govern(&site, Command::BeginMove { shard, add, remove, why, expects }).await) {
            Ok(()) => begun += 1,
            Err(RequestError { why, .. }) => refused.push(format!("{shard}: {why}")),
        }
    }
    tracing::info!(begun, ?refused, "an operator requested a rebalance");
    Ok(json(StatusCode::OK, &serde_json::json!({ "begun": begun, "refused": refused })))
}

/// Proposes a command to the metadata group and waits for the result. A rejection becomes a 404 if one of `nodes` is unknown.
pub(super) async fn carry(site: &Site, command: Command, nodes: &[NodeId]) -> Result<Response, RequestError> {
    check_level(site, &command)?;
    let said = command.to_string();
    let outcome = govern(site, command).await;
    tracing::info!(command = said, ?outcome, "an operator proposed a cluster change");
    judge(outcome).map_err(|refused| {
        // Check the nodes only after a rejection: the leader may know a node that this one does not know yet.
        let cluster = site.board.cluster().borrow().clone();
        let unknown = nodes.iter().any(|node| !cluster.members().contains_key(node));
        let status =
            if refused.status == StatusCode::CONFLICT && unknown { StatusCode::NOT_FOUND } else { refused.status };
        RequestError { status, ..refused }
    })?;
    let mut response = json(StatusCode::OK, &serde_json::json!({ "done": true }));
    response.extensions_mut().insert(Did(said.into()));
    Ok(response)
}

/// Rejects a command that needs a newer cluster version, because a node that cannot decode a command stops.
fn check_level(site: &Site, command: &Command) -> Result<(), RequestError> {
    if site.board.level() >= command.needs() || matches!(command, Command::RaiseLevel { .. }) {
        return Ok(());
    }
    Err(RequestError::new(StatusCode::CONFLICT, CommandRefusal::Level))
}

fn judge(outcome: Result<Governed, GovernError>) -> Result<(), RequestError> {
    match outcome {
        Ok(Governed::Done) => Ok(()),
        Ok(Governed::Refused { class, why }) => Err(RequestError::new(of_class(class), why)),
        Err(GovernError::Unknown) => Err(RequestError::new(StatusCode::GATEWAY_TIMEOUT, GovernError::Unknown)),
        Err(error) => Err(RequestError::new(of_class(error.class()), error)),
    }
}

fn of_class(class: Class) -> StatusCode {
    match class {
        Class::Retry => StatusCode::SERVICE_UNAVAILABLE,
        Class::Refuse => StatusCode::CONFLICT,
        Class::Fatal => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

/// Parses a shard number, or the name of the metadata group.
fn group(site: &Site, text: &str) -> Result<ShardId, RequestError> {
    if text == ShardId::METADATA.to_string() {
        return Ok(ShardId::METADATA);
    }
    parse_shard(text, site.board.shards()).map_err(|why| RequestError::new(StatusCode::NOT_FOUND, why))
}

fn store(text: &str) -> Result<StoreId, RequestError> {
    let store = u128::from_str_radix(text, 16).ok().filter(|_| text.len() == 32);
    store.map(StoreId).ok_or_else(|| {
        RequestError::bad_request(format!(
            "`{}` is not a data directory id: expected 32 hexadecimal digits",
            text.escape_debug()
        ))
    })
}

async fn nothing(request: Request, command: Command) -> Result<Command, RequestError> {
    let Nothing {} = read_json(request).await?;
    Ok(command)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::listeners::http::common::body::parse_json;

    fn refused(text: &str) -> RequestError {
        parse_json::<Add>(&Bytes::copy_from_slice(text.as_bytes())).and_then(Add::command).unwrap_err()
    }

    #[test]
    fn an_add_node_body_is_parsed_with_a_hexadecimal_data_directory_id() {
        let text = r#"{"node":4,"store":"000000000000000000000000000000ff","address":"10.0.0.4:4100","zone":"b"}"#;
        let add = parse_json::<Add>(&Bytes::from_static(text.as_bytes())).unwrap().command().unwrap();
        let (address, zone) = ("10.0.0.4:4100".to_owned(), "b".to_owned());
        assert_eq!(add, Command::AddNode { node: NodeId(4), store: StoreId(255), address, zone });
    }

    #[test]
    fn an_invalid_body_is_rejected_with_the_reason() {
        let node = |store: &str, address: &str, more: &str| {
            refused(&format!(r#"{{"node":4,"store":"{store}","address":"{address}"{more}}}"#))
        };
        let good = "0123456789abcdef0123456789abcdef";
        assert!(node("ff", "a:1", "").why.contains("32 hexadecimal digits"));
        assert!(node(good, "nowhere", "").why.contains("host:port"));
        assert!(node(good, "a:1", r#","zone":"a b""#).why.contains("no name"));
        assert!(node(good, "a:1", r#","state":"active""#).why.contains("unknown field `state`"));
        assert!(refused("{}").why.contains("missing field `node`"));
        assert!(
            [refused("{"), refused("[]"), node("-1", "a:1", "")].iter().all(|it| it.status == StatusCode::BAD_REQUEST)
        );
    }

    #[test]
    fn the_status_shows_whether_to_retry() {
        let refused = |class| judge(Ok(Governed::Refused { class, why: "so".to_owned() })).unwrap_err().status;
        assert_eq!(refused(Class::Refuse), StatusCode::CONFLICT);
        assert_eq!(refused(Class::Retry), StatusCode::SERVICE_UNAVAILABLE);
        assert_eq!(judge(Err(GovernError::NoLeader)).unwrap_err().status, StatusCode::SERVICE_UNAVAILABLE);
        assert_eq!(judge(Err(GovernError::Unknown)).unwrap_err().status, StatusCode::GATEWAY_TIMEOUT);
        assert_eq!(judge(Ok(Governed::Done)), Ok(()));
    }
}
