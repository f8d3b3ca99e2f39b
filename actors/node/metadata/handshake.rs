//! The handshake between nodes: encodes this node's hello message, and decodes and validates those of its peers.
//!
//! A hello is a sequence of MessagePack values. The first describes the build, and the second is the build-specific payload. The format of
//! the first never changes, so two builds that cannot decode each other's payload can still report the mismatch. An optional third value
//! holds the generations of data directories. If the cluster version allows it, a fourth holds the bytes that the node has admitted for
//! rate-limited tenants, and a fifth its health. Builds that do not know these values ignore them.

use std::sync::Arc;

use bytes::Bytes;
use millpond_core::cluster::{BuildVersions, ClusterFormation, HelloMessage};
use millpond_core::id::{BootId, ClusterId, ClusterVersion, NodeId};

use crate::context::state::{NodeAnnouncement, UsageReport};

/// The state needed to build this node's handshake message (hello) and to validate those of its peers.
#[derive(Debug)]
pub struct HandshakeState {
    formation: ClusterFormation,
    boot: BootId,
    build: Arc<BuildVersions>,
    wait_reason: Option<FormationWaitReason>,
}

/// A decoded handshake message (hello) from a peer.
#[derive(Debug)]
pub struct DecodedHello {
    pub hello: HelloMessage,
    pub announced: NodeAnnouncement,
    pub build: BuildVersions,
    /// The bytes that the peer has accepted from rate-limited tenants.
    pub usage: UsageReport,
}

/// The reason why a node has not joined a cluster yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FormationWaitReason {
    /// Whether the cluster exists but its membership does not list this node's data directory.
    pub not_member: bool,
    /// A message with the cause and the operator's next step.
    pub why: String,
}

impl HandshakeState {
    pub fn new(formation: ClusterFormation, boot: BootId, build: Arc<BuildVersions>) -> Self {
        Self { formation, boot, build, wait_reason: None }
    }

    /// Sets or clears the reason why the node has not joined a cluster yet.
    #[must_use]
    pub fn with_wait_reason(self, wait_reason: Option<FormationWaitReason>) -> Self {
        Self { wait_reason, ..self }
    }

    pub fn cluster(&self) -> Option<ClusterId> {
        self.formation.cluster()
    }

    /// Returns the reason why this node has not joined a cluster yet.
    pub fn wait_reason(&self) -> Option<&FormationWaitReason> {
        self.wait_reason.as_ref()
    }

    /// Encodes this node's handshake message. Peers whose build does not support `cluster_version` will be rejected.
    pub fn encode_hello(
        &self,
        announced: &NodeAnnouncement,
        usage: &UsageReport,
        cluster_version: ClusterVersion,
    ) -> Bytes {
        let mut bytes = rmp_serde::to_vec(&self.build.at_cluster_version(cluster_version))
            .expect("serializing plain data cannot fail");
        let payload = (self.formation.hello(self.boot), announced);
        rmp_serde::encode::write(&mut bytes, &payload).expect("serializing plain data cannot fail");
        rmp_serde::encode::write(&mut bytes, self.formation.generations()).expect("serializing plain data cannot fail");
        // A node that has just started does not know the cluster's version yet, and must show its runs anyway.
        let (none, has_access) = (UsageReport::default(), cluster_version >= ClusterVersion::ACCESS);
        let (usage, health) = if has_access { (usage, announced.health.as_ref()) } else { (&none, None) };
        rmp_serde::encode::write(&mut bytes, usage).expect("serializing plain data cannot fail");
        rmp_serde::encode::write_named(&mut bytes, &health).expect("serializing plain data cannot fail");
        let rest = (announced.retention, &self.formation.generations().earlier);
        rmp_serde::encode::write(&mut bytes, &rest).expect("serializing plain data cannot fail");
        bytes.into()
    }

    /// Decodes a peer's handshake message.
    ///
    /// # Errors
    /// Fails if the peer's build is incompatible with this build or with `cluster_version`, the bytes cannot be decoded, or the message
    /// names a node other than `from`.
    pub fn decode_hello(
        &self,
        from: NodeId,
        mut bytes: &[u8],
        cluster_version: ClusterVersion,
    ) -> Result<DecodedHello, String> {
        let decode_error = |error: rmp_serde::decode::Error| format!("cannot decode the peer's hello: {error}");
        let build: BuildVersions = rmp_serde::from_read(&mut bytes).map_err(decode_error)?;
        self.build.at_cluster_version(cluster_version).check_compatible(from, &build).map_err(|why| why.to_string())?;
        let (mut hello, mut announced): (HelloMessage, NodeAnnouncement) =
            rmp_serde::from_read(&mut bytes).map_err(decode_error)?;
        if !bytes.is_empty() {
            hello.ages = Some(rmp_serde::from_read(&mut bytes).map_err(decode_error)?);
        }
        let usage = if bytes.is_empty() {
            UsageReport::default()
        } else {
            rmp_serde::from_read(&mut bytes).map_err(decode_error)?
        };
        if !bytes.is_empty() {
            announced.health = rmp_serde::from_read(&mut bytes).map_err(decode_error)?;
        }
        if let Some(ages) = hello.ages.as_mut().filter(|_| !bytes.is_empty()) {
            (announced.retention, ages.earlier) = rmp_serde::from_slice(bytes).map_err(decode_error)?;
        }
        if hello.node == from {
            Ok(DecodedHello { hello, announced, build, usage })
        } else {
            Err(format!("the peer identifies itself as node {}", hello.node))
        }
    }

    /// Checks whether this node may communicate with the peer.
    pub fn validate(&self, hello: &HelloMessage) -> Result<(), String> {
        self.formation.validate(hello).map_err(|why| why.to_string())
    }
}

#[cfg(test)]
mod tests {
    use millpond_core::cluster::{FormationSettings, NodeIdentity, SettingsFingerprint, VersionRange};
    use millpond_core::id::{DataDirId, ShardId};

    use super::*;
    use crate::context::state::TenantAdmittedBytes;

    fn handshake(node: u64, build: BuildVersions) -> HandshakeState {
        let settings = FormationSettings {
            node: NodeId(node),
            initial: [NodeId(1), NodeId(2)].into(),
            fingerprint: SettingsFingerprint::default(),
        };
        let identity = NodeIdentity { store: DataDirId(u128::from(node)), node: NodeId(node), belongs: None };
        HandshakeState::new(ClusterFormation::new(settings, identity), BootId(1), Arc::new(build))
    }

    #[test]
    fn a_compatible_build_decodes_a_hello_and_an_incompatible_one_reports_the_versions() {
        let announced = NodeAnnouncement::new(true, 5, [ShardId(0)]);
        let next = BuildVersions { version: "7.0.0".to_owned(), ..BuildVersions::default() };
        let usage = vec![TenantAdmittedBytes { tenant: 7, node: NodeId(2), boot: BootId(1), bytes: 9 }];
        let message = handshake(2, next.clone()).encode_hello(&announced, &usage, ClusterVersion::ACCESS);
        let read = |hello: &[u8]| {
            handshake(1, BuildVersions::default()).decode_hello(NodeId(2), hello, ClusterVersion::FIRST).unwrap()
        };
        assert_eq!(read(&message).usage, usage);
        let hello = handshake(2, next.clone()).encode_hello(&announced, &usage, ClusterVersion::FIRST);
        let received = read(&hello);
        assert_eq!(
            (received.hello.node, received.announced, received.build),
            (NodeId(2), announced.clone(), next.clone())
        );
        assert!(received.hello.ages.is_some() && received.usage.is_empty());
        // Older builds omit the data directory generations from their handshake.
        let generations = rmp_serde::to_vec(&millpond_core::cluster::StaleDataDirDetector::default()).unwrap();
        // No usage, no health, and a pair of no retention and no runs.
        let generations = [generations, vec![0x90, 0xc0, 0x92, 0xc0, 0x90]].concat();
        let shorter = hello.strip_suffix(&generations[..]).unwrap();
        let received = read(shorter).hello;
        assert_eq!((received.node, received.ages), (NodeId(2), None));
        let later = VersionRange { oldest: 90, newest: 91 };
        let mut hello = handshake(2, BuildVersions { protocol: later, ..next })
            .encode_hello(&announced, &usage, ClusterVersion::FIRST)
            .to_vec();
        // Simulate a handshake whose build description is readable but whose remainder is not.
        hello.truncate(hello.len() - generations.len() - 7);
        let refused =
            handshake(1, BuildVersions::default()).decode_hello(NodeId(2), &hello, ClusterVersion::FIRST).unwrap_err();
        assert!(refused.contains("7.0.0 with protocol 90 to 91"), "{refused}");
    }

    #[test]
    fn builds_that_do_not_support_the_cluster_version_are_rejected() {
        let (old, now) = (
            BuildVersions { protocol: VersionRange { oldest: 1, newest: 1 }, ..BuildVersions::default() },
            BuildVersions::default(),
        );
        assert!(now.at_cluster_version(ClusterVersion::FIRST).check_compatible(NodeId(2), &old).is_ok());
        let raised = now.at_cluster_version(ClusterVersion::PARTIAL_BATCHES);
        assert!(raised.check_compatible(NodeId(2), &old).is_err() && old.check_compatible(NodeId(1), &raised).is_err());
        assert!(raised.check_compatible(NodeId(2), &now).is_ok());
    }
}
