//! Decides which changed settings a running node adopts, and which need a restart.

use std::collections::BTreeSet;

use toml::{Table, Value};

use super::{ClusterSettings, Config, NodeLimits, NodeSettings};

/// The keys whose values differ after a reload, such as `retention.age`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConfigChanges {
    pub applied: Vec<String>,
    /// The node keeps its values of these until it restarts.
    pub needs_restart: Vec<String>,
}

impl Config {
    /// Returns the configuration that a node with this one runs with after it has read `new`.
    ///
    /// # Errors
    /// Fails if `new` is meant for another node or cluster, whose retention must not apply to this node's records.
    pub fn reloaded(&self, new: &Self) -> Result<(Self, ConfigChanges), String> {
        let identity = |Self { node, cluster }: &Self| {
            format!("node {} of cluster `{}` with {} shards", node.id, cluster.name, cluster.shards)
        };
        if identity(self) != identity(new) {
            return Err(format!("the configuration is that of {}, but this is {}", identity(new), identity(self)));
        }
        // The WAL and the connection slots are sized when the node starts.
        let NodeLimits { wal_segment_bytes, wal_bytes_max, connections_max, .. } = self.node.limits;
        let node = NodeSettings {
            hosts: new.node.hosts.clone(),
            allowed_origins: new.node.allowed_origins.clone(),
            log_level: new.node.log_level,
            slow_query: new.node.slow_query,
            stale_reads: new.node.stale_reads,
            limits: NodeLimits { wal_segment_bytes, wal_bytes_max, connections_max, ..new.node.limits },
            ..self.node.clone()
        };
        // This node's own addresses are bound, and the set of nodes decides how a cluster forms.
        let mut nodes = self.cluster.nodes.clone();
        for other in nodes.iter_mut().filter(|other| other.id != self.node.id) {
            if let Some(moved) = new.cluster.node(other.id) {
                other.peer = moved.peer.clone();
                other.http = moved.http.clone();
            }
        }
        let cluster = ClusterSettings {
            nodes,
            rehome_after: new.cluster.rehome_after,
            rebalance: new.cluster.rebalance,
            streams_per_tenant: new.cluster.streams_per_tenant,
            retention: new.cluster.retention.clone(),
            ambiguous_durations: new.cluster.ambiguous_durations.clone(),
            deletes: new.cluster.deletes,
            alerts: new.cluster.alerts.clone(),
            issuers: new.cluster.issuers.clone(),
            certificates: new.cluster.certificates.clone(),
            ..self.cluster.clone()
        };
        let running = Self { cluster, node };
        let changes = ConfigChanges { applied: self.differences(&running), needs_restart: running.differences(new) };
        Ok((running, changes))
    }

    fn differences(&self, other: &Self) -> Vec<String> {
        let mut keys = Vec::new();
        for (ours, theirs) in self.files().iter().zip(&other.files()) {
            collect_differences("", ours, theirs, &mut keys);
        }
        keys
    }

    /// Returns the settings of the node file and of the cluster file.
    fn files(&self) -> [Table; 2] {
        let tables = [Table::try_from(&self.node), Table::try_from(&self.cluster)];
        let [node, mut cluster] = tables.map(|table| table.expect("every setting can be serialized as TOML"));
        // Serializing hides the cookie.
        cluster.insert("cookie".to_owned(), self.cluster.cookie.reveal().into());
        [node, cluster]
    }
}

fn collect_differences(prefix: &str, ours: &Table, theirs: &Table, into: &mut Vec<String>) {
    for key in ours.keys().chain(theirs.keys()).collect::<BTreeSet<_>>() {
        match (ours.get(key), theirs.get(key)) {
            (Some(Value::Table(ours)), Some(Value::Table(theirs))) => {
                collect_differences(&format!("{prefix}{key}."), ours, theirs, into);
            }
            (ours, theirs) if ours != theirs => into.push(format!("{prefix}{key}")),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::config::{ByteSize, ClusterCookie, ConfigDuration, ServerLogLevel};

    #[test]
    fn a_reload_adopts_what_it_can_and_keeps_reporting_the_rest() {
        let (old, mut new) = (Config::single(), Config::single());
        new.node.log_level = ServerLogLevel::Debug;
        new.node.memory_bytes = ByteSize(1 << 30);
        (new.node.limits.connections_max, new.node.limits.queries_running_max) = (5, 5);
        new.cluster.retention.age = Some(ConfigDuration(Duration::from_secs(60)));
        new.cluster.cookie = ClusterCookie("other".to_owned());
        let (running, changes) = old.reloaded(&new).unwrap();
        assert_eq!(changes.applied, ["limits.queries_running_max", "log_level", "retention.age"]);
        assert_eq!(changes.needs_restart, ["limits.connections_max", "memory_bytes", "cookie"]);
        assert_eq!((running.node.limits.queries_running_max, running.node.memory_bytes), (5, old.node.memory_bytes));
        assert_eq!(running.reloaded(&new).unwrap().1, ConfigChanges { applied: Vec::new(), ..changes });
        new.cluster.shards += 1;
        assert!(running.reloaded(&new).unwrap_err().contains("with 17 shards, but this is node 1"));
    }
}
