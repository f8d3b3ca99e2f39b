//! Human-readable descriptions of commands, for the server log and the audit log.

use std::fmt;

use millpond_base::access::{AccessGrant, TenantLimits, Token};
use millpond_base::id::{NodeId, ShardId};

use super::ClusterCommand;

impl fmt::Display for ClusterCommand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Form { members, .. } => write!(f, "form a cluster of {} nodes", members.len()),
            Self::PlaceShards { .. } => f.write_str("place the shards"),
            Self::BeginMove { shard, add, remove, .. } => describe_move(f, *shard, *add, *remove),
            Self::ConfirmMove { id } => write!(f, "confirm move {id}"),
            Self::EndMove { id } => write!(f, "finish move {id}"),
            Self::CancelMove { id } => write!(f, "cancel move {id}"),
            Self::WidenMove { id, remove } => write!(f, "extend move {id} to remove the replica on node {remove}"),
            Self::AddNode { node, address, .. } => write!(f, "add node {node} at {address}"),
            Self::DrainNode { node } => write!(f, "drain node {node}"),
            Self::UndrainNode { node } => write!(f, "stop draining node {node}"),
            Self::RemoveNode { node } => write!(f, "remove node {node}"),
            Self::ReplaceStore { node, .. } => write!(f, "replace the data directory of node {node}"),
            Self::SetReplication { copies: replication_factor } => {
                write!(f, "set the replication factor to {replication_factor}")
            }
            Self::RaiseLevel { level: cluster_version } => write!(f, "raise the cluster version to {cluster_version}"),
            Self::CreateToken { token, .. } => describe_token(f, token),
            Self::RevokeToken { name } => write!(f, "revoke token {name}"),
            Self::SetTenant { tenant, limits: None } => write!(f, "reset tenant {tenant} to the default limits"),
            Self::SetTenant { tenant, limits: Some(limits) } => describe_limits(f, tenant, *limits),
            Self::AddShards { total, .. } => write!(f, "raise the number of shards to {total}"),
            Self::OpenShards { total } => write!(f, "open {total} shards for writes"),
            Self::PutObject { kind, name, value: Some(_), .. } => write!(f, "store the {kind} `{name}`"),
            Self::WithinQuota { command, .. } => command.fmt(f),
            Self::PutObjects { kind, changes } => write!(f, "change {} objects of the kind {kind}", changes.len()),
            Self::PutObject { kind, name, value: None, .. } => write!(f, "remove the {kind} `{name}`"),
        }
    }
}

fn describe_move(
    f: &mut fmt::Formatter<'_>,
    shard: ShardId,
    add: Option<NodeId>,
    remove: Option<NodeId>,
) -> fmt::Result {
    match (add, remove) {
        (Some(to), Some(from)) if to != from => write!(f, "move a replica of {shard} from node {from} to node {to}"),
        (Some(to), Some(_)) => write!(f, "rebuild the replica of {shard} on node {to}"),
        (Some(to), None) => write!(f, "add a replica of {shard} on node {to}"),
        (None, Some(from)) => write!(f, "remove the replica of {shard} from node {from}"),
        (None, None) => write!(f, "move no replica of {shard}"),
    }
}

fn describe_token(f: &mut fmt::Formatter<'_>, Token { name, grant, .. }: &Token) -> fmt::Result {
    let AccessGrant { roles, tenants, matchers } = grant;
    let roles: Vec<&str> = roles.iter().map(|role| role.as_str()).collect();
    write!(f, "create token {name} with roles {}", roles.join(", "))?;
    if !tenants.is_empty() {
        write!(f, " for tenants {}", tenants.iter().map(String::as_str).collect::<Vec<_>>().join(", "))?;
    }
    if matchers.is_empty() { Ok(()) } else { f.write_str(", limited to some streams") }
}

fn describe_limits(f: &mut fmt::Formatter<'_>, tenant: &str, limits: TenantLimits) -> fmt::Result {
    let TenantLimits { rate_bytes, burst_bytes, streams, queries, tails, retention_seconds, quota } = limits;
    let known = [
        (rate_bytes, "bytes per second"),
        (burst_bytes, "bytes per burst"),
        (streams, "streams"),
        (queries, "queries"),
        (tails, "tails"),
        (retention_seconds, "seconds of retention"),
        (quota.objects, "objects of each kind"),
        (quota.bytes, "bytes of each kind of object"),
    ];
    let known: Vec<String> =
        known.into_iter().filter_map(|(limit, what)| limit.map(|limit| format!("{limit} {what}"))).collect();
    write!(f, "limit tenant {tenant} to {}", known.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;
    use millpond_base::access::{Role, TokenHash};

    #[test]
    fn a_token_is_described_by_its_name_and_permissions() {
        let grant =
            AccessGrant { roles: [Role::Write, Role::Read].into(), tenants: ["acme".into()].into(), matchers: vec![] };
        let token = Token { name: "ci".into(), grant, created: 0, expires: None };
        let description = ClusterCommand::CreateToken { hash: TokenHash([7; 32]), token }.to_string();
        assert_eq!(description, "create token ci with roles write, read for tenants acme");
    }

    #[test]
    fn only_the_limits_that_are_set_are_described() {
        let limits = Some(TenantLimits { tails: Some(2), ..TenantLimits::default() });
        let description = ClusterCommand::SetTenant { tenant: "acme".into(), limits }.to_string();
        assert_eq!(description, "limit tenant acme to 2 tails");
    }
}
