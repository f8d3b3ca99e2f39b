//! Build compatibility: the protocol and disk format versions that a node supports, and whether two builds can share a cluster.
//!
//! Nodes are upgraded one at a time, so two builds share a cluster for a while. Each must understand the other's messages, and files are
//! transferred between them unconverted. Two builds are compatible if they have a protocol version and a disk format version in common.
//! This module does not know how the versions differ.

use std::fmt;

use millpond_base::id::{ClusterVersion, NodeId};
use millpond_base::limits;
use serde::{Deserialize, Serialize};

/// The supported versions of the node-to-node protocol: hellos, Raft messages, calls and the commands in Raft logs. These are the cluster
/// versions.
const PROTOCOL: VersionRange = VersionRange { oldest: ClusterVersion::FIRST.0, newest: ClusterVersion::NEWEST.0 };
/// The supported formats of the WAL, segments, snapshots and registry. Increment on every change that an older build cannot read. Versions
/// below 4 are rejected, because their blocks have a different layout.
const DISK: VersionRange = VersionRange { oldest: 4, newest: 6 };

/// An inclusive range of supported versions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VersionRange {
    pub oldest: u16,
    /// The newest supported version. Never lower than `oldest`.
    pub newest: u16,
}

impl VersionRange {
    /// Returns whether the ranges have a version in common.
    fn overlaps(self, other: Self) -> bool {
        self.oldest.max(other.oldest) <= self.newest.min(other.newest)
    }
}

impl fmt::Display for VersionRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { oldest, newest } = self;
        if oldest == newest { write!(f, "{newest}") } else { write!(f, "{oldest} to {newest}") }
    }
}

/// The version and supported formats of a Millpond build.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BuildVersions {
    /// The release version, for display only.
    pub version: String,
    pub protocol: VersionRange,
    pub disk: VersionRange,
}

impl Default for BuildVersions {
    /// Returns the running build.
    fn default() -> Self {
        Self { version: env!("CARGO_PKG_VERSION").to_owned(), protocol: PROTOCOL, disk: DISK }
    }
}

impl BuildVersions {
    /// Returns a copy with the oldest supported protocol version raised to `cluster_version`, so that peers that do not support that
    /// version count as incompatible.
    pub fn at_cluster_version(&self, cluster_version: ClusterVersion) -> Self {
        let mut build = self.clone();
        build.protocol.oldest = build.protocol.oldest.max(cluster_version.0);
        build
    }

    /// Checks that this build can share a cluster with the peer's build.
    pub fn check_compatible(&self, node: NodeId, peer: &Self) -> Result<(), IncompatibleBuild> {
        let bounded = peer.version.len() <= limits::BUILD_VERSION_BYTES_MAX;
        let refuse = |what: &'static str, ours: VersionRange, theirs: VersionRange| IncompatibleBuild {
            node,
            what,
            ours: (self.version.clone(), ours),
            theirs: (if bounded { peer.version.clone() } else { "of unknown version".to_owned() }, theirs),
        };
        if !self.protocol.overlaps(peer.protocol) {
            return Err(refuse("protocol", self.protocol, peer.protocol));
        }
        if !self.disk.overlaps(peer.disk) {
            return Err(refuse("disk formats", self.disk, peer.disk));
        }
        if bounded { Ok(()) } else { Err(refuse("version number", self.protocol, peer.protocol)) }
    }
}

/// The error for two builds that cannot share a cluster.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "node {node} runs millpond {} with {what} {}, this node runs millpond {} with {what} {}: upgrade one node at a time, through a \
     version that supports both", theirs.0, theirs.1, ours.0, ours.1
)]
pub struct IncompatibleBuild {
    /// The peer.
    pub node: NodeId,
    /// The kind of version that is incompatible, such as "protocol" or "disk formats".
    pub what: &'static str,
    /// This node's release version and supported range.
    pub ours: (String, VersionRange),
    /// The peer's release version and supported range.
    pub theirs: (String, VersionRange),
}

#[cfg(test)]
mod tests {
    use super::*;

    fn build(version: &str, protocol: (u16, u16), disk: (u16, u16)) -> BuildVersions {
        let of = |(oldest, newest)| VersionRange { oldest, newest };
        BuildVersions { version: version.to_owned(), protocol: of(protocol), disk: of(disk) }
    }

    #[test]
    fn builds_with_a_common_protocol_and_disk_version_are_compatible() {
        let (old, next, later) =
            (build("0.1.0", (1, 1), (1, 1)), build("0.2.0", (1, 2), (1, 3)), build("0.3.0", (2, 2), (2, 3)));
        for (one, other, together) in [(&old, &next, true), (&next, &later, true), (&old, &later, false)] {
            assert_eq!(one.check_compatible(NodeId(2), other).is_ok(), together, "{one:?} {other:?}");
            assert_eq!(other.check_compatible(NodeId(1), one).is_ok(), together, "{other:?} {one:?}");
        }
        assert_eq!(BuildVersions::default().check_compatible(NodeId(2), &BuildVersions::default()), Ok(()));
    }

    #[test]
    fn the_error_names_both_builds_and_their_supported_versions() {
        let (ours, theirs) = (build("0.1.0", (1, 2), (1, 1)), build("0.9.0", (2, 4), (3, 4)));
        let message = ours.check_compatible(NodeId(7), &theirs).unwrap_err().to_string();
        assert!(message.starts_with("node 7 runs millpond 0.9.0 with disk formats 3 to 4, "), "{message}");
        assert!(message.contains("this node runs millpond 0.1.0 with disk formats 1: "), "{message}");
        let message = build("0.1.0", (1, 1), (1, 1)).check_compatible(NodeId(7), &theirs).unwrap_err().to_string();
        assert!(message.contains("protocol 2 to 4") && message.contains("protocol 1:"), "{message}");
    }

    #[test]
    fn an_oversized_version_string_is_not_echoed() {
        let long = build(&"9".repeat(limits::BUILD_VERSION_BYTES_MAX + 1), (1, 1), (1, 1));
        let message = BuildVersions::default().check_compatible(NodeId(7), &long).unwrap_err().to_string();
        assert!(message.contains("of unknown version"), "{message}");
    }
}
