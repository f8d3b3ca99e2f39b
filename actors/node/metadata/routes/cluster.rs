//! Routes that change the cluster: they add, drain, remove and replace nodes, add shards, and move replicas and leaders.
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
use axum::response::{IntoResponse as _, Response};
use millpond_core::class::ErrorClass;
use millpond_core::cluster::{ClusterCommand, ClusterCommandError};
use millpond_core::config::{ConfigName, HostPort};
use millpond_core::id::{ClusterVersion, DataDirId, NodeId, ShardId};
use millpond_core::limits;
use millpond_core::placement::{MoveReason, ProposedMove};
use serde::Deserialize;
use tokio::time::timeout;

use super::catalogue::{audited, formed_cluster, unavailable};
use super::nodes::upgrade_report;
use crate::backup::claims;
use crate::context::NodeContext;
use crate::context::messages::append::MetadataOutcome;
use crate::context::retention_policy::settled::Recorder;
use crate::http::common::body::read_json;
use crate::http::common::params::parse_shard;
use crate::http::common::response::json;
use crate::http::error::RequestError;
use crate::http::route_table::{RequiredAccess, RouteTrafficKind, Routes, path_param};
use crate::metadata::catalogue::{record_first_settings, record_settings};
use crate::metadata::leadership::transfer_leadership;
use crate::metadata::placer;
use crate::metadata::propose::{ProposeError, propose_command};
use crate::peers::call::PeerRequestError;
use crate::status::remote::CrashActor;
use crate::status::routes::crash_status;

pub fn routes(context: NodeContext) -> Routes {
    Routes::builder(RouteTrafficKind::Admin, context)
        .post("/api/v1/nodes", RequiredAccess::OPERATE, add)
        .post("/api/v1/nodes/{node}/crash", RequiredAccess::OPERATE, crash)
        .post("/api/v1/nodes/{node}/{action}", RequiredAccess::OPERATE, change_node)
        .post("/api/v1/shards", RequiredAccess::ADMIN, add_shards)
        .post("/api/v1/shards/{shard}/move", RequiredAccess::OPERATE, begin_move)
        .post("/api/v1/shards/{shard}/transfer-leader", RequiredAccess::OPERATE, transfer_leader)
        .post("/api/v1/replication", RequiredAccess::OPERATE, replication)
        .post("/api/v1/rebalance", RequiredAccess::OPERATE, rebalance)
        .post("/api/v1/upgrade/finish", RequiredAccess::OPERATE, finish_upgrade)
        .build()
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct AddNodeBody {
    node: NodeId,
    store: String,
    address: String,
    #[serde(default)]
    zone: String,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct ReplaceNodeBody {
    store: String,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct EmptyBody {}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct AddShardsBody {
    total: u32,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct MoveReplicaBody {
    from: NodeId,
    to: NodeId,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct TransferLeaderBody {
    to: NodeId,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct ReplicationFactorBody {
    copies: u32,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct CrashActorBody {
    actor: String,
}

impl AddNodeBody {
    fn command(self) -> Result<ClusterCommand, RequestError> {
        let data_dir = data_dir(&self.store)?;
        let address = HostPort::try_from(self.address).map_err(RequestError::bad_request)?.as_str().to_owned();
        if !self.zone.is_empty() {
            ConfigName::try_from(self.zone.clone()).map_err(RequestError::bad_request)?;
        }
        Ok(ClusterCommand::AddNode { node: self.node, store: data_dir, address, zone: self.zone })
    }
}

async fn add(context: NodeContext, request: Request) -> Result<Response, RequestError> {
    let command = read_json::<AddNodeBody>(request).await?.command()?;
    if context.config().node.peer.is_none() {
        let why = "this node has no peer port, because its cluster file lists no other node; add the new one there, and restart \
                   this node first (see \"Grow from one node to three\" in OPERATIONS.md)";
        return Err(RequestError::new(StatusCode::CONFLICT, why));
    }
    forward_command(&context, command, &[]).await
}

/// Drains, undrains, removes or replaces a node.
async fn change_node(context: NodeContext, request: Request) -> Result<Response, RequestError> {
    let node = path_param(&request, "node");
    let action = path_param(&request, "action");
    let node = parse_node(&node)?;
    let command = match action.as_str() {
        "replace" => {
            ClusterCommand::ReplaceStore { node, store: data_dir(&read_json::<ReplaceNodeBody>(request).await?.store)? }
        }
        "drain" => with_empty_body(request, ClusterCommand::DrainNode { node }).await?,
        "undrain" => with_empty_body(request, ClusterCommand::UndrainNode { node }).await?,
        "remove" => with_empty_body(request, ClusterCommand::RemoveNode { node }).await?,
        other => {
            let why = format!("unknown node action `{other}`: expected drain, undrain, remove or replace");
            return Err(RequestError::new(StatusCode::NOT_FOUND, why));
        }
    };
    forward_command(&context, command, &[node]).await
}

/// Makes an actor on any node panic, for fault injection.
async fn crash(context: NodeContext, request: Request) -> Result<Response, RequestError> {
    let node = path_param(&request, "node");
    let (node, CrashActorBody { actor }) = (parse_node(&node)?, read_json(request).await?);
    if node != context.env.node && !context.links.is_peer(node) {
        return Err(RequestError::new(StatusCode::NOT_FOUND, format!("there is no node {node}")));
    }
    let result = context.ask(node, &context, CrashActor(actor.clone())).await.map_err(|error| {
        if matches!(&error, PeerRequestError::Call(call) if !call.is_certainly_unsent()) {
            let why = format!("{error}: {actor} may have panicked before the response was sent");
            return RequestError::new(StatusCode::GATEWAY_TIMEOUT, why);
        }
        RequestError::new(status_for_class(error.class()), error)
    })?;
    result.map_err(|refused| RequestError::new(crash_status(&refused), refused))?;
    let response = audited(&serde_json::json!({ "asked": true }), format!("make {actor} of node {node} panic"));
    Ok((StatusCode::ACCEPTED, response).into_response())
}

fn parse_node(text: &str) -> Result<NodeId, RequestError> {
    text.parse().map(NodeId).map_err(|_| RequestError::bad_request(format!("`{text}` is not a node id")))
}

async fn add_shards(context: NodeContext, request: Request) -> Result<Response, RequestError> {
    let AddShardsBody { total } = read_json(request).await?;
    let command = placer::add_shards_command(&context, total);
    let command = command.map_err(|error| RequestError::new(status_for_class(error.class()), error))?;
    forward_command(&context, command, &[]).await
}

/// Starts a replica move against this node's version of the shard map. If that version was stale, waits for the newer one and retries,
/// because an operator's request does not depend on a version.
async fn begin_move(context: NodeContext, request: Request) -> Result<Response, RequestError> {
    let shard = path_param(&request, "shard");
    let shard = parse_group(&context, &shard)?;
    let MoveReplicaBody { from, to } = read_json(request).await?;
    let (add, remove, why) = (Some(to), Some(from), MoveReason::Requested);
    let mut known = context.state.cluster().subscribe();
    let mut attempts = 0;
    loop {
        attempts += 1;
        let expects = known.borrow_and_update().shards().epoch;
        let outcome =
            forward_command(&context, ClusterCommand::BeginMove { shard, add, remove, why, expects }, &[from, to])
                .await;
        let is_retryable = outcome.as_ref().is_err_and(|refused| refused.status == StatusCode::SERVICE_UNAVAILABLE);
        if !is_retryable || attempts == limits::MOVE_ATTEMPTS {
            return outcome;
        }
        let newer = known.wait_for(|cluster| cluster.shards().epoch != expects);
        if !timeout(limits::MAP_PROPAGATION_TIME, newer).await.is_ok_and(|newer| newer.is_ok()) {
            return outcome;
        }
    }
}

async fn transfer_leader(context: NodeContext, request: Request) -> Result<Response, RequestError> {
    let shard = path_param(&request, "shard");
    let shard = parse_group(&context, &shard)?;
    let TransferLeaderBody { to } = read_json(request).await?;
    if !formed_cluster(&context)?.members().contains_key(&to) {
        return Err(RequestError::new(StatusCode::NOT_FOUND, format!("there is no node {to}")));
    }
    let asked = transfer_leadership(&context, shard, to).await;
    tracing::info!(%shard, %to, outcome = ?asked, "an operator requested a leadership transfer");
    asked.map_err(|error| RequestError::new(status_for_class(error.class()), error))?;
    Ok(json(StatusCode::ACCEPTED, &serde_json::json!({ "asked": true })))
}

async fn replication(context: NodeContext, request: Request) -> Result<Response, RequestError> {
    let ReplicationFactorBody { copies: replication_factor } = read_json(request).await?;
    forward_command(&context, ClusterCommand::SetReplication { copies: replication_factor }, &[]).await
}

/// Raises the cluster version to the newest that this build supports, if every node supports it.
async fn finish_upgrade(context: NodeContext, request: Request) -> Result<Response, RequestError> {
    let EmptyBody {} = read_json(request).await?;
    let upgrade = context.confirmed_upgrade_status().await.map_err(unavailable)?;
    let report = upgrade_report(&upgrade);
    if !report.waits.is_empty() {
        let why = format!("the upgrade cannot be finished: {}", report.waits.join(", "));
        return Err(RequestError::new(StatusCode::CONFLICT, why));
    }
    let has_records = context.state.cluster().version() >= ClusterVersion::RECOVERY;
    // Afterwards, nothing shows that an older build has just run.
    if !has_records {
        let record = record_settings(&context, |settings| settings.limits_change(Recorder::Follower));
        record.await.map_err(unavailable)?;
        claims::reserve_for_original(&context).await.map_err(unavailable)?;
    }
    let response = forward_command(&context, ClusterCommand::RaiseLevel { level: upgrade.newest }, &[]).await?;
    // The first settings that are recorded do not wait, so they must be those from before a reload that follows.
    if !has_records && let Err(error) = record_first_settings(&context).await {
        tracing::warn!(%error, "cannot record the retention settings; the leader will");
    }
    Ok(response)
}

/// Starts the moves that the planner proposes, even if automatic rebalancing is off. The response lists the moves that were rejected.
async fn rebalance(context: NodeContext, request: Request) -> Result<Response, RequestError> {
    let EmptyBody {} = read_json(request).await?;
    let no_plan = || RequestError::new(StatusCode::SERVICE_UNAVAILABLE, placer::NO_PLAN);
    let plan = placer::plan(&context).await.ok_or_else(no_plan)?;
    let expects = plan.epoch;
    let (mut begun, mut refused) = (0, Vec::new());
    for ProposedMove { shard, add, remove, why } in plan.wishes {
        match check_proposal(
            propose_command(&context, ClusterCommand::BeginMove { shard, add, remove, why, expects }).await,
        ) {
            Ok(()) => begun += 1,
            Err(RequestError { message, .. }) => refused.push(format!("{shard}: {message}")),
        }
    }
    tracing::info!(begun, ?refused, "an operator requested a rebalance");
    Ok(json(StatusCode::OK, &serde_json::json!({ "begun": begun, "refused": refused })))
}

/// Proposes a command to the metadata group and waits for the result. A rejection becomes a 404 if one of `nodes` is unknown.
pub(crate) async fn forward_command(
    context: &NodeContext,
    command: ClusterCommand,
    nodes: &[NodeId],
) -> Result<Response, RequestError> {
    check_cluster_version(context, &command)?;
    let description = command.to_string();
    let outcome = propose_command(context, command).await;
    tracing::info!(command = description, ?outcome, "an operator proposed a cluster change");
    check_proposal(outcome).map_err(|refused| {
        // Check for unknown node ids only after the command was rejected: the leader may know a node that this node does not know yet.
        let cluster = context.state.cluster().current();
        let unknown = nodes.iter().any(|node| !cluster.members().contains_key(node));
        let status =
            if refused.status == StatusCode::CONFLICT && unknown { StatusCode::NOT_FOUND } else { refused.status };
        RequestError { status, ..refused }
    })?;
    Ok(audited(&serde_json::json!({ "done": true }), description))
}

/// Rejects a command that needs a newer cluster version, because a node that cannot decode a command stops.
fn check_cluster_version(context: &NodeContext, command: &ClusterCommand) -> Result<(), RequestError> {
    let needed = command.min_cluster_version();
    if context.state.cluster().version() >= needed || matches!(command, ClusterCommand::RaiseLevel { .. }) {
        return Ok(());
    }
    formed_cluster(context)?;
    let why = if needed == ClusterVersion::TIERING {
        ClusterCommandError::NoCatalogue
    } else {
        ClusterCommandError::ClusterVersionTooLow
    };
    Err(RequestError::new(StatusCode::CONFLICT, why))
}

fn check_proposal(outcome: Result<MetadataOutcome, ProposeError>) -> Result<(), RequestError> {
    match outcome {
        Ok(MetadataOutcome::Done) => Ok(()),
        Ok(MetadataOutcome::Refused { class, why }) => Err(RequestError::new(status_for_class(class), why)),
        Err(ProposeError::Unknown) => Err(RequestError::new(StatusCode::GATEWAY_TIMEOUT, ProposeError::Unknown)),
        Err(error) => Err(RequestError::new(status_for_class(error.class()), error)),
    }
}

fn status_for_class(class: ErrorClass) -> StatusCode {
    match class {
        ErrorClass::Retry => StatusCode::SERVICE_UNAVAILABLE,
        ErrorClass::Refuse => StatusCode::CONFLICT,
        ErrorClass::Fatal => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

/// Parses a shard number, or the name of the metadata group.
fn parse_group(context: &NodeContext, text: &str) -> Result<ShardId, RequestError> {
    if text == ShardId::METADATA.to_string() {
        return Ok(ShardId::METADATA);
    }
    parse_shard(text, context.state.shards().count()).map_err(|why| RequestError::new(StatusCode::NOT_FOUND, why))
}

fn data_dir(text: &str) -> Result<DataDirId, RequestError> {
    let data_dir = u128::from_str_radix(text, 16).ok().filter(|_| text.len() == 32);
    data_dir.map(DataDirId).ok_or_else(|| {
        RequestError::bad_request(format!(
            "`{}` is not a data directory id: expected 32 hexadecimal digits",
            text.escape_debug()
        ))
    })
}

async fn with_empty_body(request: Request, command: ClusterCommand) -> Result<ClusterCommand, RequestError> {
    let EmptyBody {} = read_json(request).await?;
    Ok(command)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::http::common::body::parse_json;

    fn refused(text: &str) -> RequestError {
        parse_json::<AddNodeBody>(&Bytes::copy_from_slice(text.as_bytes())).and_then(AddNodeBody::command).unwrap_err()
    }

    #[test]
    fn an_add_node_body_is_parsed_with_a_hexadecimal_data_directory_id() {
        let text = r#"{"node":4,"store":"000000000000000000000000000000ff","address":"10.0.0.4:4100","zone":"b"}"#;
        let add = parse_json::<AddNodeBody>(&Bytes::from_static(text.as_bytes())).unwrap().command().unwrap();
        let (address, zone) = ("10.0.0.4:4100".to_owned(), "b".to_owned());
        assert_eq!(add, ClusterCommand::AddNode { node: NodeId(4), store: DataDirId(255), address, zone });
    }

    #[test]
    fn an_invalid_body_is_rejected_with_the_reason() {
        let node = |data_dir: &str, address: &str, more: &str| {
            refused(&format!(r#"{{"node":4,"store":"{data_dir}","address":"{address}"{more}}}"#))
        };
        let good = "0123456789abcdef0123456789abcdef";
        assert!(node("ff", "a:1", "").message.contains("32 hexadecimal digits"));
        assert!(node(good, "nowhere", "").message.contains("host:port"));
        assert!(node(good, "a:1", r#","zone":"a b""#).message.contains("is not a valid name"));
        assert!(node(good, "a:1", r#","state":"active""#).message.contains("unknown field `state`"));
        assert!(refused("{}").message.contains("missing field `node`"));
        assert!(
            [refused("{"), refused("[]"), node("-1", "a:1", "")].iter().all(|it| it.status == StatusCode::BAD_REQUEST)
        );
    }

    #[test]
    fn the_status_shows_whether_to_retry() {
        let refused =
            |class| check_proposal(Ok(MetadataOutcome::Refused { class, why: "so".to_owned() })).unwrap_err().status;
        assert_eq!(refused(ErrorClass::Refuse), StatusCode::CONFLICT);
        assert_eq!(refused(ErrorClass::Retry), StatusCode::SERVICE_UNAVAILABLE);
        assert_eq!(check_proposal(Err(ProposeError::NoLeader)).unwrap_err().status, StatusCode::SERVICE_UNAVAILABLE);
        assert_eq!(check_proposal(Err(ProposeError::Unknown)).unwrap_err().status, StatusCode::GATEWAY_TIMEOUT);
        assert_eq!(check_proposal(Ok(MetadataOutcome::Done)), Ok(()));
    }
}
