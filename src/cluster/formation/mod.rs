//! Decides whether this node may take part in a metadata group, in which one, and which peers it accepts. The inputs are the node's
//! identity, the latest known membership and the handshake messages (hellos) of its peers. This module does no networking, persistence or
//! replication.
//!
//! - The group forms only when all configured initial nodes are connected, uninitialized, and have the same settings, including the node
//!   list. Each node then persists the same set of data directory ids *before* it starts its replica. The cluster id is a hash of the node
//!   and directory ids, so all nodes agree on it.
//! - A node that missed the formation adopts it if the formation lists its current data directory. That directory was counted as a founder
//!   and has never voted.
//! - An empty or different data directory never votes as its node's previous replica. That replica's votes were lost with the old
//!   directory, and voting again could contradict them. The node waits until the cluster adds the new directory to the membership, which
//!   gives it a new replica id.
//! - A data directory that was restored from an older copy lacks state that other nodes rely on. Peers that saw a later state of it reject
//!   it, and the node moves it aside (see [`StaleDataDirDetector`]).
//! - Once the cluster exists, its membership decides who belongs to it, and configuration files do not. The newest membership that a node
//!   has seen wins, from any source: it was committed, and a node that was offline may know only an older one.

mod arrival;
mod build;
mod error;
mod generation;
mod types;

use std::collections::BTreeMap;

use millpond_base::id::{BootId, ClusterId, DataDirId, NodeId};

pub use arrival::DuplicateProcessDecision;
pub use build::{BuildVersions, IncompatibleBuild, VersionRange};
pub use error::{FormationError, PeerHandshakeError};
pub use generation::{AnnouncedGeneration, StaleDataDirDetector};
pub use types::{
    ClaimedCluster, FormationRecord, FormationSettings, HelloMessage, JoinRecord, Membership, MembershipEntry,
    MetadataGroupConfig, NodeIdentity, SettingsFingerprint, cluster_id,
};

/// Describes a node that found a cluster whose membership does not list its data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UnregisteredNode {
    pub node: NodeId,
    /// This node's data directory.
    pub data_dir: DataDirId,
    pub cluster: ClusterId,
    /// The data directory that the cluster expects for this node, or `None` if the node is not a member.
    pub recorded: Option<DataDirId>,
}

/// The next action of this node during cluster formation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FormationDecision {
    /// Wait for the other initial nodes. The node must not vote.
    Waiting {
        /// The nodes that are not connected.
        missing: Vec<NodeId>,
        /// The nodes that are connected but were rejected, with the reason.
        refused: Vec<(NodeId, PeerHandshakeError)>,
    },
    /// Wait until the cluster adds this node and its data directory. The node must not vote.
    UnregisteredNode(UnregisteredNode),
    /// Persist this record of joining the cluster, then call [`ClusterFormation::on_persisted`] and start the metadata group's replica.
    Form(JoinRecord),
    /// Start the metadata replica. The node's membership is already persisted.
    Resume(JoinRecord),
    /// Move the data directory aside, because it was restored from an older copy, and start with an empty one.
    Quarantine(FormationError),
    /// Exit with this error.
    Refuse(FormationError),
}

/// The state machine that decides whether this node forms, joins or resumes a cluster, and which peers it accepts.
#[derive(Clone, Debug)]
pub struct ClusterFormation {
    settings: FormationSettings,
    identity: NodeIdentity,
    /// The newest known membership of this node's cluster, or `None` while the node is uninitialized.
    membership: Option<Membership>,
    /// The newest membership that peers have reported to an uninitialized node. Its configured peers may be gone before it is admitted.
    reported: Option<Membership>,
    /// The last handshake message of each connected peer, including rejected ones.
    peers: BTreeMap<NodeId, HelloMessage>,
    generations: StaleDataDirDetector,
    /// A peer that has seen a later state of this node's data directory, which proves that the directory is an older copy.
    stale_reported_by: Option<NodeId>,
    /// The address of another process with this node's id.
    duplicate_address: Option<String>,
}

impl ClusterFormation {
    /// Creates the initial state from the configuration and the persisted identity.
    pub fn new(settings: FormationSettings, identity: NodeIdentity) -> Self {
        let membership = identity.belongs.as_ref().map(JoinRecord::membership);
        let (peers, generations) = (BTreeMap::new(), StaleDataDirDetector::default());
        Self {
            settings,
            identity,
            membership,
            reported: None,
            peers,
            generations,
            stale_reported_by: None,
            duplicate_address: None,
        }
    }

    /// Sets the generation counters that were read from disk. They detect data directories restored from an older copy.
    #[must_use]
    pub fn with_generations(self, generations: StaleDataDirDetector) -> Self {
        Self { generations, ..self }
    }

    /// Returns the generation of this data directory and the last known generations of its peers.
    pub fn generations(&self) -> &StaleDataDirDetector {
        &self.generations
    }

    /// Records that the data directory generation in `stored` is durable. Keeps peer generations that were learned in the meantime.
    pub fn on_generations_persisted(&mut self, stored: &StaleDataDirDetector) {
        self.generations.advance_to(stored);
    }

    /// Records a peer's report that another live process with this node's id is connected to it.
    ///
    /// A node that has not joined may be that process's replacement, and keeps waiting, unless it is a copy of that process's `data_dir`.
    pub fn on_duplicate_process(&mut self, address: String, data_dir: Option<DataDirId>) {
        if self.identity.belongs.is_some() || data_dir == Some(self.identity.store) {
            self.duplicate_address = Some(address);
        }
    }

    /// Returns whether this process must stop, because its data directory is stale or it is a duplicate.
    pub fn must_stop(&self) -> bool {
        self.stale_reported_by.is_some() || self.duplicate_address.is_some()
    }

    /// Returns this node's handshake message.
    pub fn hello(&self, boot: BootId) -> HelloMessage {
        let claim = self.identity.belongs.as_ref().zip(self.membership.as_ref());
        HelloMessage {
            node: self.settings.node,
            store: self.identity.store,
            boot,
            fingerprint: self.settings.fingerprint.clone(),
            claim: claim.map(|(belongs, membership)| ClaimedCluster {
                formed: belongs.formed.clone(),
                roll: membership.clone(),
            }),
            ages: Some(self.generations.clone()),
        }
    }

    /// Handles a new or changed handshake message from a peer. The message counts for [`ClusterFormation::decide`] even if it is rejected. One
    /// from an earlier run of a connected peer is validated but not stored.
    ///
    /// # Errors
    /// An error means that no other messages may be exchanged with this peer.
    pub fn on_hello(&mut self, hello: HelloMessage) -> Result<(), PeerHandshakeError> {
        let verdict = self.validate(&hello);
        let claim = self.valid_claim(&hello).filter(|claim| self.is_ours(claim));
        if let Some(claim) = claim {
            self.update_membership(claim.roll.clone());
            if let Some(generations) = &hello.ages {
                self.compare_generations(&hello, generations, verdict.is_ok());
            }
        }
        // An uninitialized node that is not configured must not keep the configured ones from forming a cluster.
        let members = if hello.claim.is_some() { self.members_to_dial() } else { self.membership.as_ref() };
        let admits = |claim: &ClaimedCluster| claim.roll.has_member(self.settings.node, self.identity.store);
        let known = self.settings.initial.contains(&hello.node)
            || self.membership.is_none() && self.valid_claim(&hello).is_some_and(admits)
            || hello.node == self.settings.node
            || members.is_some_and(|membership| membership.nodes.contains_key(&hello.node));
        if self.peers.get(&hello.node).is_some_and(|before| before.boot > hello.boot) {
            return verdict;
        }
        self.peers.remove(&hello.node);
        if known {
            if let Some(claim) = self.valid_claim(&hello).filter(|_| self.membership.is_none()) {
                self.reported = self.latest_membership(Some(claim)).cloned();
            }
            self.peers.insert(hello.node, hello);
        }
        verdict
    }

    /// Checks whether a peer's handshake shows that this data directory is an older copy. If the peer was accepted, also records its
    /// generation counter.
    fn compare_generations(&mut self, hello: &HelloMessage, generations: &StaleDataDirDetector, accepted: bool) {
        if generations.last_seen(self.identity.store).is_some_and(|last_seen| self.generations.is_stale(last_seen)) {
            self.stale_reported_by = Some(hello.node);
        }
        if accepted {
            self.generations.observe(hello.store, generations);
            let membership = self.membership.as_ref();
            self.generations.retain_peers(|data_dir| {
                membership.is_some_and(|membership| membership.nodes.values().any(|node| node.store == data_dir))
            });
        }
    }

    /// Handles a peer disconnect.
    pub fn on_disconnect(&mut self, node: NodeId) {
        self.peers.remove(&node);
    }

    /// Records that this node has durably stored which cluster it belongs to.
    pub fn on_persisted(&mut self, belonging: JoinRecord) {
        self.membership = Some(belonging.membership());
        self.identity.belongs = Some(belonging);
        let claims =
            self.peers.values().filter_map(|hello| self.valid_claim(hello)).filter(|claim| self.is_ours(claim));
        let latest = claims.map(|claim| &claim.roll).max_by_key(|membership| membership.applied).cloned();
        if let Some(membership) = latest {
            self.update_membership(membership);
        }
    }

    /// Updates the membership from the local state or from a peer in the same cluster. Ignores an older membership.
    pub fn update_membership(&mut self, membership: Membership) {
        if self.membership.as_ref().is_some_and(|known| known.applied < membership.applied) {
            self.membership = Some(membership);
        }
    }

    /// Returns the id of the cluster that this node has persisted.
    pub fn cluster(&self) -> Option<ClusterId> {
        self.identity.belongs.as_ref().map(|belonging| belonging.formed.cluster)
    }

    /// Returns the newest known membership, or `None` while the node is uninitialized.
    pub fn membership(&self) -> Option<&Membership> {
        self.membership.as_ref()
    }

    /// Returns the members that this node connects to, in addition to its configured peers.
    pub fn members_to_dial(&self) -> Option<&Membership> {
        self.membership.as_ref().or(self.reported.as_ref())
    }

    /// Returns the cluster that the peer says it belongs to, if that information is within the size limits and consistent.
    fn valid_claim<'a>(&self, hello: &'a HelloMessage) -> Option<&'a ClaimedCluster> {
        hello.claim.as_ref().filter(|claim| hello.is_within_limits() && claim.is_consistent())
    }

    fn is_ours(&self, claim: &ClaimedCluster) -> bool {
        self.identity.belongs.as_ref().is_some_and(|belongs| belongs.formed.cluster == claim.formed.cluster)
    }

    /// Checks whether a peer is accepted. Both sides of a connection run this check.
    pub fn validate(&self, hello: &HelloMessage) -> Result<(), PeerHandshakeError> {
        let node = hello.node;
        if node == self.settings.node {
            return Err(PeerHandshakeError::SameNode { node });
        }
        if !hello.is_within_limits() {
            return Err(PeerHandshakeError::TooLarge { node });
        }
        let (ours, theirs) = (self.identity.belongs.as_ref(), hello.claim.as_ref());
        let to_form = ours.is_none() && theirs.is_none();
        if to_form && !self.settings.initial.contains(&node) {
            return Err(PeerHandshakeError::UnknownNode { node });
        }
        if let Some(key) = self.settings.fingerprint.first_difference(&hello.fingerprint, to_form) {
            return Err(PeerHandshakeError::SettingMismatch { node, key });
        }
        if let Some(claim) = theirs.filter(|claim| !claim.is_consistent()) {
            return Err(PeerHandshakeError::Inconsistent { node, cluster: claim.formed.cluster });
        }
        let (cluster, membership) = match (ours, theirs) {
            (None, None) => return Ok(()),
            (Some(ours), Some(theirs)) if ours.formed.cluster != theirs.formed.cluster => {
                let (ours, theirs) = (ours.formed.cluster, theirs.formed.cluster);
                return Err(PeerHandshakeError::OtherCluster { node, ours, theirs });
            }
            (Some(ours), theirs) => (ours.formed.cluster, self.latest_membership(theirs)),
            (None, Some(theirs)) => (theirs.formed.cluster, self.latest_membership(Some(theirs))),
        };
        let Some(membership) = membership else { return Err(PeerHandshakeError::UnknownNode { node }) };
        if ours.is_none() && !membership.has_member(self.settings.node, self.identity.store) {
            return Err(PeerHandshakeError::SelfNotMember { node, cluster });
        }
        match membership.nodes.get(&node) {
            None => Err(PeerHandshakeError::UnknownNode { node }),
            Some(_) if self.is_peer_stale(hello) => Err(PeerHandshakeError::StaleDataDir { node }),
            Some(_) if membership.has_member(node, hello.store) => Ok(()),
            Some(enrolled) => {
                Err(PeerHandshakeError::WrongDataDir { node, cluster, recorded: enrolled.store, theirs: hello.store })
            }
        }
    }

    /// Returns whether the peer's data directory is an older copy, because this node has seen a later state of it.
    fn is_peer_stale(&self, hello: &HelloMessage) -> bool {
        let last_seen = self.generations.last_seen(hello.store);
        hello.ages.as_ref().zip(last_seen).is_some_and(|(generations, last_seen)| generations.is_stale(last_seen))
    }

    /// Returns the newest membership among this node's, the one in `claim`, and those of peers that claim the same cluster.
    fn latest_membership<'a>(&'a self, claim: Option<&'a ClaimedCluster>) -> Option<&'a Membership> {
        let peers = self
            .peers
            .values()
            .filter_map(|hello| self.valid_claim(hello))
            .filter(|other| claim.is_some_and(|claim| claim.formed.cluster == other.formed.cluster));
        let memberships = peers.chain(claim).map(|claim| &claim.roll);
        memberships.chain(self.membership.as_ref()).max_by_key(|membership| membership.applied)
    }

    /// Returns the next action. Call it after every change until the node stops waiting. Later calls detect that the node was removed, or
    /// its data directory replaced, while it was offline.
    pub fn decide(&self) -> FormationDecision {
        let decision = self.check_self().and_then(|()| match &self.identity.belongs {
            Some(belonging) => Ok(FormationDecision::Resume(belonging.clone())),
            None => self.decide_uninitialized(),
        });
        match decision {
            Ok(decision) => decision,
            Err(why @ FormationError::StaleDataDir { .. }) => FormationDecision::Quarantine(why),
            Err(why) => FormationDecision::Refuse(why),
        }
    }

    fn check_self(&self) -> Result<(), FormationError> {
        let (node, data_dir) = (self.settings.node, self.identity.store);
        if self.identity.node != node {
            return Err(FormationError::OtherNode { owner: self.identity.node, configured: node });
        }
        if let Some(address) = self.duplicate_address.clone() {
            return Err(FormationError::DuplicateProcess { node, address });
        }
        let Some(belonging) = &self.identity.belongs else { return Ok(()) };
        let cluster = belonging.formed.cluster;
        if !belonging.membership().has_member(node, data_dir) {
            return Err(FormationError::InconsistentIdentity { cluster, node, data_dir });
        }
        // The known membership is never older than the one with which this node joined.
        match &self.membership {
            Some(membership) if !membership.has_member(node, data_dir) => {
                let recorded = membership.nodes.get(&node).map(|enrolled| enrolled.store);
                Err(FormationError::DataDirNotRegistered { node, data_dir, cluster, recorded })
            }
            Some(_) | None => {
                self.stale_reported_by.map_or(Ok(()), |peer| Err(FormationError::StaleDataDir { node, data_dir, peer }))
            }
        }
    }

    fn decide_uninitialized(&self) -> Result<FormationDecision, FormationError> {
        let (node, data_dir) = (self.settings.node, self.identity.store);
        if self.peers.contains_key(&node) {
            return Err(FormationError::SameNode { node });
        }
        if let Some(claim) = self.discovered_cluster()? {
            return Ok(self.decide_join(claim));
        }
        let refusal = |hello: &HelloMessage| self.validate(hello).err().map(|why| (hello.node, why));
        let refused: Vec<_> = self.peers.values().filter_map(refusal).collect();
        let others = self.settings.initial.iter().filter(|other| **other != node);
        let missing: Vec<_> = others.copied().filter(|other| !self.peers.contains_key(other)).collect();
        // A node that is not in the initial list never forms a cluster. It waits to join one.
        let forms = self.settings.initial.contains(&node);
        if !refused.is_empty() || !missing.is_empty() || !forms {
            return Ok(FormationDecision::Waiting { missing, refused });
        }
        let mut data_dirs: BTreeMap<_, _> = self.peers.values().map(|hello| (hello.node, hello.store)).collect();
        data_dirs.insert(node, data_dir);
        Ok(FormationDecision::Form(JoinRecord { formed: FormationRecord::of(data_dirs), joined: None }))
    }

    /// Decides whether an uninitialized node joins the cluster that it found, or waits to be added.
    fn decide_join(&self, claim: &ClaimedCluster) -> FormationDecision {
        let (node, data_dir) = (self.settings.node, self.identity.store);
        let (formed, membership) = (claim.formed.clone(), self.latest_membership(Some(claim)).unwrap_or(&claim.roll));
        let enrolled = membership.nodes.get(&node);
        if !membership.has_member(node, data_dir) {
            let recorded = enrolled.map(|enrolled| enrolled.store);
            return FormationDecision::UnregisteredNode(UnregisteredNode {
                node,
                data_dir,
                cluster: formed.cluster,
                recorded,
            });
        }
        // If the node still has the replica id assigned when the cluster formed, it is one of the initial nodes.
        let founder = enrolled.map(|enrolled| enrolled.replica) == formed.metadata_group().replicas.get(&node).copied();
        let joined = (!founder).then(|| membership.clone());
        FormationDecision::Form(JoinRecord { formed, joined })
    }

    /// Returns the cluster that the peers of this uninitialized node belong to, if any.
    fn discovered_cluster(&self) -> Result<Option<&ClaimedCluster>, FormationError> {
        let mut met: Option<&ClaimedCluster> = None;
        for (hello, claim) in self.peers.values().filter_map(|hello| Some((hello, self.valid_claim(hello)?))) {
            let cluster = claim.formed.cluster;
            if let Some(key) = self.settings.fingerprint.first_difference(&hello.fingerprint, false) {
                return Err(FormationError::SettingMismatch { peer: hello.node, cluster, key });
            }
            if let Some(before) = met.filter(|before| before.formed.cluster != cluster) {
                return Err(FormationError::TwoClusters { one: before.formed.cluster, other: cluster });
            }
            met = Some(claim);
        }
        Ok(met)
    }
}

#[cfg(test)]
mod tests;
