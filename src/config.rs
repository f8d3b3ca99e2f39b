//! Configuration: cluster settings, which are fingerprinted and the same on every node, and per-node settings.
//!
//! The raw and resolved forms are separate types. [`ClusterConfigFile`] and [`NodeConfigFile`] mirror the TOML files, with optional fields. [`Config`]
//! is what a node runs with, after defaults and validation. Environment variables and command-line flags override the raw form before it is
//! resolved.
//!
//! This module does no I/O. The caller passes in the text of each file and its name.

mod access;
mod alerts;
mod environment;
mod listeners;
mod origin;
mod reload;
mod retention;
mod stateful_set;
mod storage;
mod tls;
mod values;

use std::collections::BTreeSet;
use std::fmt;
use std::net::SocketAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use crate::id::NodeId;
use crate::limits;
use crate::routing::ShardRoutingStrategy;

pub use access::{CertificateGrant, ClaimGrant, ClaimValue, JwtAlgorithm, JwtIssuer};
pub use alerts::{AlertSettings, ReceiverSettings, ReceiverUrl};
pub use environment::{CLUSTER_VARIABLE_PREFIX, NODE_VARIABLE_PREFIX, SettingVariable};
pub use listeners::{ListenerConfig, ListenerProtocol, split_address};
pub use origin::{Host, HostHeader, WebOrigin};
pub use reload::ConfigChanges;
pub use retention::{ConfigStreamSelector, RetentionRuleConfig, RetentionSettings};
pub use stateful_set::StatefulSet;
pub use storage::{DeleteSettings, TierSettings};
pub use tls::{TlsMode, TlsSettings};
pub use values::{BackupStoreUrl, ByteSize, ClusterCookie, ConfigDuration, ConfigName, HostPort};

/// The default and lowest value of `streams_per_tenant`. An admin of one tenant may set this limit, so a lower default would let them raise it.
const STREAMS_PER_TENANT: u32 = limits::STREAMS_PER_TENANT_MAX as u32;

/// The default of `slow_query`: about when a person stops waiting for a dashboard.
const SLOW_QUERY: Duration = Duration::from_secs(10);

/// An invalid configuration. Every message names the file and the problem.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The file is not valid TOML, has an unknown key, or has a malformed value.
    #[error("{file}:{line}:{column}: {message}\n  {line} | {excerpt}")]
    Syntax {
        file: String,
        /// The line number, starting at 1.
        line: usize,
        /// The column number, starting at 1.
        column: usize,
        message: String,
        /// The text of the offending line.
        excerpt: String,
    },
    /// An environment variable names an unknown setting, or has a malformed value.
    #[error("{name}: {message}")]
    Variable { name: String, message: String },
    #[error("{file}: `{key}` is {}, but must be {}", format_value(key, *value), format_range(key, *least, *most))]
    OutOfRange { file: String, key: &'static str, value: u64, least: u64, most: u64 },
    #[error("{file}: `replication` is {value}, but must be 1, 3 or 5 and at most the number of nodes ({nodes})")]
    Replication { file: String, value: u32, nodes: u64 },
    #[error("{file}: two nodes have the same {what} `{value}`; it must be unique")]
    DuplicateNode {
        file: String,
        /// The duplicated property: id, name or address.
        what: &'static str,
        value: String,
    },
    #[error("{file}: node {id} is not among the cluster's nodes ({known}): correct `id` or add it to the cluster file")]
    UnknownNode {
        file: String,
        id: NodeId,
        /// The ids of the configured nodes.
        known: String,
    },
    #[error("{file}: `id` is missing: set it to one of the cluster's node ids ({known})")]
    IdMissing {
        file: String,
        /// The ids of the configured nodes.
        known: String,
    },
    /// The bind address cannot be derived from the cluster file, which has a host name instead of an IP address.
    #[error(
        "{file}: this node's address in the cluster file, `{address}`, is a host name: set `{key}` to the address to bind"
    )]
    BindMissing { file: String, key: &'static str, address: String },
    /// An invalid JWT issuer, permission grant, listener, receiver or StatefulSet.
    #[error("{file}: {why}")]
    Access { file: String, why: String },
    #[error("{file}: set both `tls.clients_certificate` and `tls.clients_key`, or neither")]
    IncompleteClientsCertificate { file: String },
    /// An unsecured listener would be reachable from the network.
    #[error(
        "{file}: `{key}` is {address}, which is reachable from other hosts, so {}. Run `millpond certs create` to secure the \
         cluster, or bind 127.0.0.1. On a trusted network, set `insecure = true` or start with `--insecure`",
        security_requirement(key)
    )]
    NotLoopback { file: String, key: &'static str, address: SocketAddr },
}

/// Describes the settings that a listener needs before it may be reachable from other hosts.
fn security_requirement(key: &str) -> &'static str {
    if key == "http" {
        "it needs both a `[tls]` table whose `clients` is \"only\" and `authentication = true`"
    } else {
        "it needs a `[tls]` table whose `nodes` is \"only\""
    }
}

/// The format of the server log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ServerLogFormat {
    /// Pretty on a terminal, JSON otherwise.
    #[default]
    Auto,
    /// Human-readable text.
    Pretty,
    /// One JSON object per line.
    Json,
}

/// The least severe events that the server log includes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ServerLogLevel {
    Error,
    Warn,
    #[default]
    Info,
    Debug,
    Trace,
}

/// The raw contents of a cluster file.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClusterConfigFile {
    name: ConfigName,
    shards: Option<u32>,
    replication: Option<u32>,
    routing: Option<ShardRoutingStrategy>,
    cookie: Option<ClusterCookie>,
    rehome_after: Option<ConfigDuration>,
    rebalance: Option<bool>,
    streams_per_tenant: Option<u32>,
    #[serde(default)]
    retention: RetentionSettings,
    #[serde(default)]
    nodes: Vec<ClusterNodeEntry>,
    stateful_set: Option<StatefulSet>,
    backup: Option<RawBackupSettings>,
    tier: Option<TierSettings>,
    #[serde(default)]
    deletes: DeleteSettings,
    #[serde(default)]
    alerts: AlertSettings,
    #[serde(default)]
    issuers: Vec<JwtIssuer>,
    #[serde(default)]
    certificates: Vec<CertificateGrant>,
    #[serde(skip)]
    ambiguous_durations: Vec<(String, String)>,
}

/// The raw `[backup]` table.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct RawBackupSettings {
    url: BackupStoreUrl,
    every: Option<ConfigDuration>,
    keep: Option<u64>,
}

/// A node's entry in the cluster file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClusterNodeEntry {
    /// The node id, which is at least 1 and is never reused.
    pub id: NodeId,
    /// A human-readable name.
    pub name: ConfigName,
    /// The address that other nodes connect to.
    pub peer: HostPort,
    /// The address that clients connect to.
    pub http: HostPort,
    /// The node's failure domain. The replicas of a shard are spread over zones.
    pub zone: Option<ConfigName>,
}

/// The raw contents of a node file. Command-line flags override its fields.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NodeConfigFile {
    /// The path of the cluster file, relative to the node file. Without it, the node runs as a single-node cluster.
    pub cluster: Option<String>,
    /// This node's id in the cluster file.
    pub id: Option<NodeId>,
    /// The name of this node's pod in a StatefulSet.
    pub host_name: Option<String>,
    /// The data directory, relative to the working directory.
    pub data: Option<String>,
    /// The address that the HTTP listener binds.
    pub http: Option<SocketAddr>,
    /// The address that the peer listener binds.
    pub peer: Option<SocketAddr>,
    /// The amount of memory that the node may use.
    pub memory_bytes: Option<ByteSize>,
    /// The host names that clients may use for this node, in addition to those in the cluster file.
    #[serde(default)]
    pub hosts: Vec<Host>,
    /// The web origins that may send records (CORS), in addition to the node's own.
    #[serde(default)]
    pub allowed_origins: Vec<WebOrigin>,
    /// The `[tls]` table. Without it, TLS is disabled.
    pub tls: Option<TlsSettings>,
    #[serde(default)]
    pub encryption: EncryptionSettings,
    /// Whether clients must authenticate.
    pub authentication: Option<bool>,
    /// Whether `/metrics` is served without authentication.
    pub open_metrics: Option<bool>,
    /// Whether admins may read this node's replicas without a majority, if `authentication` is on.
    pub stale_reads: Option<bool>,
    /// Allows unsecured listeners to be reachable from other hosts.
    pub insecure: Option<bool>,
    /// Allows operators to make the node's internal tasks (actors) panic, for fault testing.
    pub fault_injection: Option<bool>,
    pub log_format: Option<ServerLogFormat>,
    pub log_level: Option<ServerLogLevel>,
    pub slow_query: Option<ConfigDuration>,
    #[serde(default)]
    pub limits: RawNodeLimits,
    /// Listeners for receiving records, in addition to the main HTTP listener.
    #[serde(default)]
    pub listeners: Vec<ListenerConfig>,
}

/// The `[encryption]` table of a node file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EncryptionSettings {
    /// The path of the file with the master keys. With it, everything that the node writes to an object store is encrypted.
    pub key_file: Option<String>,
}

/// The `[limits]` table of a node file, before defaults are applied. [`NodeLimits`] describes each field.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RawNodeLimits {
    pub wal_segment_bytes: Option<ByteSize>,
    pub wal_bytes_max: Option<ByteSize>,
    pub head_bytes_max: Option<ByteSize>,
    pub sealing_bytes_max: Option<ByteSize>,
    pub head_age_max: Option<ConfigDuration>,
    pub connections_max: Option<u64>,
    pub queries_running_max: Option<u64>,
    pub query_series_max: Option<u64>,
    pub query_timeout: Option<ConfigDuration>,
    pub disk_warn_percent: Option<u64>,
    pub disk_refuse_percent: Option<u64>,
    pub disk_warn_free: Option<ByteSize>,
    pub disk_refuse_free: Option<ByteSize>,
    pub transfer_bytes_per_second: Option<ByteSize>,
    pub transfer_bytes_per_second_max: Option<ByteSize>,
    pub scrub_bytes_per_second: Option<ByteSize>,
}

/// The resolved settings that all nodes of a cluster share.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ClusterSettings {
    pub name: ConfigName,
    /// The number of shards that the cluster was created with.
    pub shards: u32,
    /// The initial replication factor. Once the cluster exists, its replicated state is authoritative.
    pub replication: u32,
    pub routing: ShardRoutingStrategy,
    /// A shared value that keeps nodes of different clusters from connecting.
    pub cookie: ClusterCookie,
    /// How long a node may be unreachable before its replicas are moved to other nodes.
    pub rehome_after: ConfigDuration,
    /// Whether replicas are moved to balance the nodes.
    pub rebalance: bool,
    /// The maximum number of active streams per shard, for tenants without their own limit.
    pub streams_per_tenant: u32,
    pub retention: RetentionSettings,
    /// The initial nodes, ordered by id. For a node that joins later, this lists itself and the nodes it can contact.
    pub nodes: Vec<ClusterNodeEntry>,
    /// The StatefulSet that `nodes` is derived from, if there is one.
    pub stateful_set: Option<StatefulSet>,
    /// The backup schedule. If `None`, backups run only on request.
    pub backup: Option<BackupSettings>,
    /// The object store for old segments. If `None`, no more segments move there.
    pub tier: Option<TierSettings>,
    pub deletes: DeleteSettings,
    pub alerts: AlertSettings,
    /// The key and text of each duration with the unit `M`, which means minutes here and months in other programs.
    #[serde(skip)]
    pub ambiguous_durations: Vec<(String, String)>,
    /// The accepted JWT issuers and the permissions that their tokens grant.
    pub issuers: Vec<JwtIssuer>,
    /// The permissions granted to TLS client certificates.
    pub certificates: Vec<CertificateGrant>,
}

/// The backup schedule. The leader of the metadata group runs it from its own settings.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct BackupSettings {
    pub url: BackupStoreUrl,
    /// The time from the start of one backup to the start of the next.
    pub every: ConfigDuration,
    /// The number of this cluster's backups to keep.
    pub keep: u64,
}

/// The hash of one cluster setting, which nodes compare during the handshake.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClusterSettingHash {
    /// The key in the cluster file.
    pub key: &'static str,
    /// The XXH3-64 hash of the key and its value.
    pub hash: u64,
    /// Whether the setting must be equal on all nodes for the whole life of the cluster, rather than only until the cluster is formed.
    pub lasting: bool,
}

/// The resolved settings of one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct NodeSettings {
    pub id: NodeId,
    pub name: ConfigName,
    /// The data directory, relative to the working directory.
    pub data: String,
    /// The address that the HTTP listener binds.
    pub http: SocketAddr,
    /// The address that the peer listener binds, or `None` if the node has no peers.
    pub peer: Option<SocketAddr>,
    /// The host names that clients may use for this node, in addition to those in the cluster file.
    pub hosts: Vec<Host>,
    /// The web origins that may send records (CORS), in addition to the node's own.
    pub allowed_origins: Vec<WebOrigin>,
    /// The amount of memory that the node may use.
    pub memory_bytes: ByteSize,
    /// Whether clients must authenticate.
    pub authentication: bool,
    /// Whether `/metrics` is served without authentication.
    pub open_metrics: bool,
    /// Whether admins may read this node's replicas without a majority, if `authentication` is on.
    pub stale_reads: bool,
    /// Whether unsecured listeners may be reachable from other hosts.
    pub insecure: bool,
    /// Whether operators may make the node's internal tasks (actors) panic, for fault testing.
    pub fault_injection: bool,
    pub log_format: ServerLogFormat,
    pub log_level: ServerLogLevel,
    /// Queries that take at least this long are written to the server log.
    pub slow_query: ConfigDuration,
    pub limits: NodeLimits,
    /// `None` disables TLS.
    pub tls: Option<TlsSettings>,
    pub encryption: EncryptionSettings,
    /// Listeners for receiving records, in addition to the main HTTP listener.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub listeners: Vec<ListenerConfig>,
}

/// The configurable limits. All other limits are constants.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct NodeLimits {
    /// The size of one WAL file.
    pub wal_segment_bytes: ByteSize,
    /// The size of the node's WAL above which an unreachable replica no longer prevents trimming.
    pub wal_bytes_max: ByteSize,
    /// The total uncompressed size of the node's heads (records not yet written to segments), above which the largest head is written out.
    pub head_bytes_max: ByteSize,
    /// The size limit for uncompressed records that are still in memory while they are being written to segments, capped at
    /// `head_bytes_max`. The node applies backpressure to writes when its in-memory records exceed the sum of both limits.
    pub sealing_bytes_max: ByteSize,
    /// The age, by the shard leader's clock, at which a shard's in-memory records are written to a segment even if there are few.
    pub head_age_max: ConfigDuration,
    /// The maximum concurrent connections of the HTTP listener.
    pub connections_max: u64,
    /// The maximum concurrent queries. Further queries wait.
    pub queries_running_max: u64,
    /// The maximum number of series in a result.
    pub query_series_max: u64,
    pub query_timeout: ConfigDuration,
    /// The disk usage, in percent, at which the node warns. 100 disables the warning.
    pub disk_warn_percent: u64,
    /// The disk usage, in percent, at which the node rejects writes. At 100, it rejects them only when the WAL cannot be written.
    pub disk_refuse_percent: u64,
    /// The node does not warn about disk usage while more than this much space is free, whatever the percentage. A few percent of a large
    /// disk is a lot of space.
    pub disk_warn_free: ByteSize,
    /// The node accepts writes while more than this much disk space is free, whatever the percentage.
    pub disk_refuse_free: ByteSize,
    /// The rate that transfers may always use in each direction. They are limited only while the node stores records.
    pub transfer_bytes_per_second: ByteSize,
    /// The rate up to which transfers speed up while the WAL's latency stays normal.
    pub transfer_bytes_per_second_max: ByteSize,
    /// The rate at which the node reads its files to find corruption.
    pub scrub_bytes_per_second: ByteSize,
}

/// The complete, validated configuration of a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Config {
    pub cluster: ClusterSettings,
    pub node: NodeSettings,
}

fn parse<T: for<'de> Deserialize<'de>>(text: &str, file: &str) -> Result<T, ConfigError> {
    toml::from_str(text).map_err(|error| {
        let at = error.span().map_or(0, |span| span.start).min(text.len());
        let before = text.get(..at).unwrap_or("");
        let line = before.matches('\n').count() + 1;
        let column = before.rsplit('\n').next().map_or(0, |line| line.chars().count()) + 1;
        let excerpt = text.lines().nth(line - 1).unwrap_or("").to_owned();
        ConfigError::Syntax { file: file.to_owned(), line, column, message: error.message().to_owned(), excerpt }
    })
}

/// Formats a setting's value for an error message, as a byte size if the key names one.
fn format_value(key: &str, value: u64) -> String {
    if key.contains("_bytes") { ByteSize(value).to_string() } else { value.to_string() }
}

fn format_range(key: &str, least: u64, most: u64) -> String {
    match most {
        u64::MAX => format!("at least {}", format_value(key, least)),
        _ => format!("from {} to {}", format_value(key, least), format_value(key, most)),
    }
}

fn check_range(file: &str, key: &'static str, value: u64, least: u64, most: u64) -> Result<u64, ConfigError> {
    if (least..=most).contains(&value) {
        return Ok(value);
    }
    Err(ConfigError::OutOfRange { file: file.to_owned(), key, value, least, most })
}

impl ClusterConfigFile {
    /// Parses a cluster file. `file` is its name, for error messages.
    pub fn parse(text: &str, file: &str) -> Result<Self, ConfigError> {
        parse(text, file)
    }

    /// Maps every file path through `map_path`. Paths in a cluster file are relative to that file.
    #[must_use]
    pub fn with_paths(mut self, map_path: impl Fn(String) -> String) -> Self {
        for issuer in &mut self.issuers {
            issuer.keys = issuer.keys.take().map(&map_path);
            issuer.client_secret_file = issuer.client_secret_file.take().map(&map_path);
        }
        self.alerts = self.alerts.with_paths(map_path);
        self
    }

    /// Applies the defaults and validates the settings. `file` is the file's name, for error messages.
    pub fn resolve(self, file: &str) -> Result<ClusterSettings, ConfigError> {
        let mut nodes = match &self.stateful_set {
            Some(set) => set.initial_nodes(file, &self.nodes, self.replication)?,
            None => self.nodes,
        };
        let count = check_range(file, "nodes", nodes.len() as u64, 1, limits::NODES_MAX as u64)?;
        nodes.sort_by_key(|member| member.id);
        for member in &nodes {
            check_range(file, "nodes.id", member.id.0, 1, u64::from(u32::MAX))?;
        }
        check_unique(file, "id", nodes.iter().map(|member| member.id.to_string()))?;
        check_unique(file, "name", nodes.iter().map(|member| member.name.to_string()))?;
        let addresses = nodes.iter().flat_map(|member| [member.peer.to_string(), member.http.to_string()]);
        check_unique(file, "address", addresses)?;
        let shards = self.shards.unwrap_or(limits::SHARDS);
        check_range(file, "shards", shards.into(), 1, limits::SHARDS_MAX.into())?;
        let replication = self.replication.unwrap_or(if count < 3 { 1 } else { 3 });
        if !limits::REPLICATION_ALLOWED.contains(&replication) || u64::from(replication) > count {
            return Err(ConfigError::Replication { file: file.to_owned(), value: replication, nodes: count });
        }
        let rehome_after = self.rehome_after.map_or(limits::REHOME_AFTER, |span| span.0);
        let (least, most) = limits::REHOME_AFTER_BOUNDS;
        check_range(file, "rehome_after (ms)", millis(rehome_after), millis(least), millis(most))?;
        let streams_per_tenant = self.streams_per_tenant.unwrap_or(STREAMS_PER_TENANT);
        let most = limits::STREAMS_PER_TENANT_RAISED_MAX;
        check_range(file, "streams_per_tenant", streams_per_tenant.into(), STREAMS_PER_TENANT.into(), most.into())?;
        access::check(file, &self.issuers, &self.certificates)?;
        Ok(ClusterSettings {
            name: self.name,
            shards,
            replication,
            routing: self.routing.unwrap_or_default(),
            cookie: self.cookie.unwrap_or_else(|| ClusterCookie("millpond".to_owned())),
            rehome_after: ConfigDuration(rehome_after),
            rebalance: self.rebalance.unwrap_or(true),
            streams_per_tenant,
            retention: self.retention.checked(file)?,
            nodes,
            stateful_set: self.stateful_set,
            backup: self.backup.map(|backup| backup.resolve(file)).transpose()?,
            tier: self.tier.map(|tier| tier.checked(file)).transpose()?,
            deletes: self.deletes.checked(file)?,
            alerts: self.alerts.checked(file)?,
            ambiguous_durations: self.ambiguous_durations,
            issuers: self.issuers,
            certificates: self.certificates,
        })
    }
}

impl RawBackupSettings {
    fn resolve(self, file: &str) -> Result<BackupSettings, ConfigError> {
        let every = self.every.map_or(limits::BACKUP_EVERY, |span| span.0);
        let (least, most) = limits::BACKUP_EVERY_BOUNDS;
        check_range(file, "backup.every (ms)", millis(every), millis(least), millis(most))?;
        let (least, most) = limits::BACKUP_KEEP_BOUNDS;
        let keep = check_range(file, "backup.keep", self.keep.unwrap_or(limits::BACKUP_KEEP), least, most)?;
        Ok(BackupSettings { url: self.url, every: ConfigDuration(every), keep })
    }
}

fn check_unique(file: &str, what: &'static str, values: impl Iterator<Item = String>) -> Result<(), ConfigError> {
    let mut seen = BTreeSet::new();
    for value in values {
        if !seen.insert(value.clone()) {
            return Err(ConfigError::DuplicateNode { file: file.to_owned(), what, value });
        }
    }
    Ok(())
}

impl ClusterSettings {
    /// Returns a hash of each setting except `issuers`, `certificates`, `streams_per_tenant`, `tier`, `deletes` and `alerts`. The hash is stable
    /// across hosts and versions: XXH3-64 of `key=value`, with the cookie escaped and the nodes ordered by id. Nodes with different hashes do not connect.
    ///
    /// Settings that describe the initial cluster, or that only the leader uses, must match only until the cluster is formed. After that,
    /// the cluster state holds the nodes and the replication factor, and the rest can be changed one node at a time.
    pub fn setting_hashes(&self) -> Vec<ClusterSettingHash> {
        let print = |key: &'static str, lasting: bool, value: &dyn fmt::Display| ClusterSettingHash {
            key,
            hash: xxh3_64(format!("{key}={value}").as_bytes()),
            lasting,
        };
        let mut nodes = String::new();
        for ClusterNodeEntry { id, name, peer, http, zone } in &self.nodes {
            let zone = zone.as_ref().map_or("", ConfigName::as_str);
            nodes.push_str(&format!("{id} {name} {peer} {http} {zone}\n"));
        }
        let backup = self.backup.as_ref().map_or_else(String::new, |backup| {
            let BackupSettings { url, every, keep } = backup;
            format!("{url} {every} {keep}")
        });
        vec![
            print("name", true, &self.name),
            print("shards", true, &self.shards),
            print("routing", true, &self.routing.name()),
            print("cookie", true, &self.cookie.0.escape_default()),
            print("replication", false, &self.replication),
            print("rehome_after", false, &self.rehome_after),
            print("rebalance", false, &self.rebalance),
            print("retention", false, &self.retention),
            print("nodes", false, &nodes),
            print("backup", false, &backup),
        ]
    }

    /// Returns one hash of all setting hashes, for display: XXH3-64 of one `key=hash` line for each.
    pub fn fingerprint(&self) -> u64 {
        // The pods of a StatefulSet share their settings, although a later pod also lists itself.
        let lines = self
            .setting_hashes()
            .into_iter()
            .filter(|setting| self.stateful_set.is_none() || setting.key != "nodes")
            .map(|ClusterSettingHash { key, hash, .. }| format!("{key}={hash:016x}\n"));
        xxh3_64(lines.collect::<String>().as_bytes())
    }

    pub fn node(&self, id: NodeId) -> Option<&ClusterNodeEntry> {
        self.nodes.iter().find(|member| member.id == id)
    }

    /// Returns the name of a node that is listed or belongs to the StatefulSet.
    pub fn node_name(&self, id: NodeId) -> Option<String> {
        let listed = self.node(id).map(|member| member.name.to_string());
        listed.or_else(|| Some(self.stateful_set.as_ref()?.pod_name(id)))
    }

    /// Returns the address at which other nodes reach a node that is listed or belongs to the StatefulSet.
    pub fn peer_address(&self, id: NodeId) -> Option<String> {
        let listed = self.node(id).map(|member| member.peer.as_str().to_owned());
        listed.or_else(|| Some(self.stateful_set.as_ref()?.peer_address(id)))
    }

    fn ids(&self) -> String {
        self.nodes.iter().map(|member| member.id.to_string()).collect::<Vec<_>>().join(", ")
    }

    fn single() -> Self {
        let text = format!(
            r#"name = "single"
nodes = [{{ id = 1, name = "node-1", peer = "127.0.0.1:4100", http = "127.0.0.1:{}" }}]"#,
            limits::HTTP_PORT
        );
        let settings = ClusterConfigFile::parse(&text, "defaults").and_then(|file| file.resolve("defaults"));
        settings.expect("the default settings are valid")
    }
}

impl NodeConfigFile {
    /// Parses a node file. `file` is its name, for error messages.
    pub fn parse(text: &str, file: &str) -> Result<Self, ConfigError> {
        parse(text, file)
    }

    /// Applies the defaults and validates the settings. `cluster` is the cluster file and its name, if the node file refers to one. `file`
    /// is the node file's name, for error messages.
    pub fn resolve(mut self, file: &str, cluster: Option<(ClusterConfigFile, &str)>) -> Result<Config, ConfigError> {
        let mut cluster = match cluster {
            Some((cluster, cluster_file)) => cluster.resolve(cluster_file)?,
            None => ClusterSettings::single(),
        };
        if let Some(set) = &cluster.stateful_set {
            set.place(file, &mut self, &mut cluster.nodes)?;
        }
        let id = match (self.id, cluster.nodes.as_slice()) {
            (Some(id), _) => id,
            (None, [only]) => only.id,
            (None, _) => return Err(ConfigError::IdMissing { file: file.to_owned(), known: cluster.ids() }),
        };
        let Some(member) = cluster.node(id) else {
            return Err(ConfigError::UnknownNode { file: file.to_owned(), id, known: cluster.ids() });
        };
        let insecure = self.insecure.unwrap_or(false);
        let tls = self.tls.map(|tls| tls.checked(file)).transpose()?;
        let authentication = self.authentication.unwrap_or(false);
        let only = |mode: fn(&TlsSettings) -> TlsMode| tls.as_ref().is_some_and(|tls| mode(tls) == TlsMode::Only);
        let allows_remote = insecure || authentication && only(|tls| tls.clients);
        let http = bind_address(file, "http", self.http, &member.http, allows_remote)?;
        let secured = listeners::HttpPortSecurity { allows_remote, authentication, tls: only(|tls| tls.clients) };
        listeners::check(file, &self.listeners, secured)?;
        let peer = match cluster.nodes.len() {
            1 => None,
            _ => Some(bind_address(file, "peer", self.peer, &member.peer, insecure || only(|tls| tls.nodes))?),
        };
        let memory_bytes = self.memory_bytes.unwrap_or(ByteSize(limits::MEMORY_BYTES));
        check_range(file, "memory_bytes", memory_bytes.0, limits::MEMORY_BYTES_MIN, u64::MAX)?;
        let node = NodeSettings {
            id,
            name: member.name.clone(),
            data: self.data.unwrap_or_else(|| "millpond-data".to_owned()),
            http,
            peer,
            hosts: self.hosts,
            allowed_origins: self.allowed_origins,
            memory_bytes,
            authentication,
            open_metrics: self.open_metrics.unwrap_or(false),
            stale_reads: self.stale_reads.unwrap_or(false),
            insecure,
            fault_injection: self.fault_injection.unwrap_or(false),
            log_format: self.log_format.unwrap_or_default(),
            log_level: self.log_level.unwrap_or_default(),
            slow_query: self.slow_query.unwrap_or(ConfigDuration(SLOW_QUERY)),
            limits: self.limits.resolve(file)?,
            tls,
            encryption: self.encryption,
            listeners: self.listeners,
        };
        Ok(Config { cluster, node })
    }
}

fn bind_address(
    file: &str,
    key: &'static str,
    chosen: Option<SocketAddr>,
    known: &HostPort,
    open: bool,
) -> Result<SocketAddr, ConfigError> {
    let missing = || ConfigError::BindMissing { file: file.to_owned(), key, address: known.to_string() };
    let address = chosen.or_else(|| known.0.parse().ok()).ok_or_else(missing)?;
    if !address.ip().is_loopback() && !open {
        return Err(ConfigError::NotLoopback { file: file.to_owned(), key, address });
    }
    Ok(address)
}

impl RawNodeLimits {
    fn resolve(self, file: &str) -> Result<NodeLimits, ConfigError> {
        let segment = self.wal_segment_bytes.map_or(limits::WAL_FILE_BYTES, |size| size.0);
        let (least, most) = (2 * limits::WAL_GROUP_BYTES_MAX as u64 + (1 << 20), 256 << 20);
        check_range(file, "limits.wal_segment_bytes", segment, least, most)?;
        let wal = self.wal_bytes_max.map_or(limits::WAL_BYTES_MAX.max(4 * segment), |size| size.0);
        check_range(file, "limits.wal_bytes_max", wal, 4 * segment, u64::MAX)?;
        let prefix = self.head_bytes_max.map_or(limits::HEAD_BYTES_MAX as u64, |size| size.0);
        check_range(file, "limits.head_bytes_max", prefix, limits::BLOCK_FRAME_RAW_BYTES_MAX as u64, u64::MAX)?;
        let sealing = self.sealing_bytes_max.map_or(limits::SEALING_BYTES_MAX as u64, |size| size.0);
        check_range(file, "limits.sealing_bytes_max", sealing, limits::BLOCK_FRAME_RAW_BYTES_MAX as u64, u64::MAX)?;
        let age = self.head_age_max.map_or(limits::HEAD_AGE_MAX, |span| span.0);
        check_range(file, "limits.head_age_max (ms)", millis(age), 1_000, millis(limits::KEY_TTL))?;
        let connections = self.connections_max.unwrap_or(limits::CONNECTIONS_MAX as u64);
        let series = self.query_series_max.unwrap_or(limits::SERIES_MAX as u64);
        let timeout = self.query_timeout.map_or(limits::QUERY_DEADLINE, |span| span.0);
        check_range(file, "limits.query_timeout (ms)", millis(timeout), 1_000, millis(limits::QUERY_DEADLINE_MAX))?;
        let queries = self.queries_running_max.unwrap_or(limits::QUERIES_RUNNING_MAX as u64);
        let (warn, refuse) = limits::DISK_PERCENT;
        let refuse =
            check_range(file, "limits.disk_refuse_percent", self.disk_refuse_percent.unwrap_or(refuse), 1, 100)?;
        let warn = self.disk_warn_percent.unwrap_or(warn.min(refuse));
        let transfer = self.transfer_bytes_per_second.map_or(limits::TRANSFER_BYTES_PER_SECOND, |size| size.0);
        check_range(
            file,
            "limits.transfer_bytes_per_second",
            transfer,
            limits::TRANSFER_BYTES_PER_SECOND_MIN,
            u64::MAX,
        )?;
        let fastest = transfer.saturating_mul(limits::TRANSFER_SPEEDUP_MAX);
        let fastest = self.transfer_bytes_per_second_max.map_or(fastest, |size| size.0);
        check_range(file, "limits.transfer_bytes_per_second_max", fastest, transfer, u64::MAX)?;
        let scrub = self.scrub_bytes_per_second.map_or(limits::SCRUB_BYTES_PER_SECOND, |size| size.0);
        check_range(file, "limits.scrub_bytes_per_second", scrub, limits::SCRUB_BYTES_PER_SECOND_MIN, u64::MAX)?;
        Ok(NodeLimits {
            wal_segment_bytes: ByteSize(segment),
            wal_bytes_max: ByteSize(wal),
            head_bytes_max: ByteSize(prefix),
            sealing_bytes_max: ByteSize(sealing),
            head_age_max: ConfigDuration(age),
            connections_max: check_range(file, "limits.connections_max", connections, 1, 1 << 20)?,
            queries_running_max: check_range(file, "limits.queries_running_max", queries, 1, 1 << 10)?,
            query_series_max: check_range(file, "limits.query_series_max", series, limits::SERIES_MAX as u64, 100_000)?,
            query_timeout: ConfigDuration(timeout),
            disk_warn_percent: check_range(file, "limits.disk_warn_percent", warn, 1, refuse)?,
            disk_refuse_percent: refuse,
            disk_warn_free: self.disk_warn_free.unwrap_or(ByteSize(limits::DISK_FREE.0)),
            disk_refuse_free: self.disk_refuse_free.unwrap_or(ByteSize(limits::DISK_FREE.1)),
            transfer_bytes_per_second: ByteSize(transfer),
            transfer_bytes_per_second_max: ByteSize(fastest),
            scrub_bytes_per_second: ByteSize(scrub),
        })
    }
}

fn millis(length: Duration) -> u64 {
    u64::try_from(length.as_millis()).unwrap_or(u64::MAX)
}

impl Config {
    /// Returns the default configuration: one node on 127.0.0.1:3100 with its data in `millpond-data`.
    pub fn single() -> Self {
        NodeConfigFile::default().resolve("defaults", None).expect("the default settings are valid")
    }

    /// Returns all configured hosts: those in `hosts`, plus the addresses and name of every node in the cluster.
    pub fn hosts(&self) -> impl Iterator<Item = Host> {
        let nodes = self.cluster.nodes.iter();
        let named = nodes.flat_map(|node| [node.http.host(), node.peer.host(), Host::parse(node.name.as_str())]);
        self.node.hosts.iter().cloned().chain(named.flatten())
    }

    /// Returns the configuration as TOML, with the cookie redacted.
    pub fn to_toml(&self) -> String {
        toml::to_string(self).expect("every setting can be serialized as TOML")
    }
}

#[cfg(test)]
mod tests;
