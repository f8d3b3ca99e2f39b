//! Decides whether this node may take part in a metadata group, in which one, and which peers it accepts. The inputs are the node's
//! identity, the latest known membership and the hellos of its peers. This module does no networking, persistence or replication.
//!
//! - The group forms only when all configured initial nodes are connected, uninitialized, and have the same settings, including the node
//!   list. Each node then persists the same set of data directory ids *before* it starts its replica. The cluster id is a hash of the node
//!   and directory ids, so all nodes agree on it.
//! - A node that missed the formation adopts it if the formation lists its current data directory. That directory was counted as a founder
//!   and has never voted.
//! - An empty or different data directory never votes as its node's previous replica. That replica's votes were lost with the old
//!   directory, and voting again could contradict them. The node waits until the cluster adds the new directory to the membership, which
//!   gives it a new replica id.
//! - A data directory that was restored from an older copy lacks state that other nodes rely on. Peers that saw a later generation reject
//!   it, and the node quarantines it (see `ages`).
//! - Once the cluster exists, its membership decides who belongs to it, and configuration files do not. The newest membership that a node
//!   has seen wins, from any source: it was committed, and a node that was offline may know only an older one.

mod ages;
mod arrival;
mod build;
mod error;
mod words;

use std::collections::BTreeMap;

use millpond_base::id::{Boot, ClusterId, NodeId, StoreId};

pub use ages::{Ages, Lived};
pub use arrival::Arrival;
pub use build::{Build, BuildRefusal, Versions};
pub use error::{FormError, HelloRefusal};
pub use words::{
    Belonging, Claim, Enrolled, Fingerprint, Formed, Hello, Identity, MetadataGroup, Roll, Settings, cluster_id,
};

/// Describes a node that found a cluster whose membership does not list its data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Outside {
    pub node: NodeId,
    /// This node's data directory.
    pub store: StoreId,
    pub cluster: ClusterId,
    /// The data directory that the cluster expects for this node, or `None` if the node is not a member.
    pub recorded: Option<StoreId>,
}

/// The next action of this node during cluster formation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decision {
    /// Wait for the other initial nodes. The node must not vote.
    Waiting {
        /// The nodes that are not connected.
        missing: Vec<NodeId>,
        /// The nodes that are connected but were rejected, with the reason.
        refused: Vec<(NodeId, HelloRefusal)>,
    },
    /// Wait until the cluster adds this node and its data directory. The node must not vote.
    Outside(Outside),
    /// Persist this in the node identity, then call [`Formation::recorded`] and start the metadata replica.
    Form(Belonging),
    /// Start the metadata replica. The node's membership is already persisted.
    Resume(Belonging),
    /// Quarantine the data directory, which is a stale copy, and start with an empty one.
    SetAside(FormError),
    /// Exit with this error.
    Refuse(FormError),
}

/// One node's view of cluster formation.
#[derive(Clone, Debug)]
pub struct Formation {
    settings: Settings,
    identity: Identity,
    /// The newest known membership of this node's cluster, or `None` while the node is uninitialized.
    roll: Option<Roll>,
    /// The last hello of each connected peer, including rejected ones.
    peers: BTreeMap<NodeId, Hello>,
    ages: Ages,
    /// A peer that has seen a later generation of this node's data directory.
    outlived: Option<NodeId>,
    /// The address of another process with this node's id.
    twin: Option<String>,
}

impl Formation {
    /// Creates the initial state from the configuration and the persisted identity.
    pub fn new(settings: Settings, identity: Identity) -> Self {
        let roll = identity.belongs.as_ref().map(Belonging::roll);
        let (peers, ages) = (BTreeMap::new(), Ages::default());
        Self { settings, identity, roll, peers, ages, outlived: None, twin: None }
    }

    /// Sets the generations that were read from disk.
    #[must_use]
    pub fn aged(self, ages: Ages) -> Self {
        Self { ages, ..self }
    }

    /// Returns the generation of this data directory and the last known generations of its peers.
    pub fn ages(&self) -> &Ages {
        &self.ages
    }

    /// Records that `stored` is durable. Keeps peer generations that were learned in the meantime.
    pub fn raised(&mut self, stored: &Ages) {
        self.ages.raised_to(stored);
    }

    /// Records a peer's report that another live process with this node's id is connected to it.
    pub fn has_twin(&mut self, address: String) {
        self.twin = Some(address);
    }

    /// Returns whether this process must stop, because its data directory is stale or it is a duplicate.
    pub fn is_over(&self) -> bool {
        self.outlived.is_some() || self.twin.is_some()
    }

    /// Returns this node's hello.
    pub fn hello(&self, boot: Boot) -> Hello {
        let claim = self.identity.belongs.as_ref().zip(self.roll.as_ref());
        Hello {
            node: self.settings.node,
            store: self.identity.store,
            boot,
            fingerprint: self.settings.fingerprint.clone(),
            claim: claim.map(|(belongs, roll)| Claim { formed: belongs.formed.clone(), roll: roll.clone() }),
            ages: Some(self.ages.clone()),
        }
    }

    /// Handles a new or changed hello from a peer. The hello counts for [`Formation::decide`] even if it is rejected. A hello from an older
    /// incarnation of a connected peer is validated but not stored.
    ///
    /// # Errors
    /// An error means that no other messages may be exchanged with this peer.
    pub fn met(&mut self, hello: Hello) -> Result<(), HelloRefusal> {
        let verdict = self.judge(&hello);
        let claim = self.sound(&hello).filter(|claim| self.is_ours(claim));
        if let Some(claim) = claim {
            self.learned(claim.roll.clone());
            if let Some(ages) = &hello.ages {
                self.compare_ages(&hello, ages, verdict.is_ok());
            }
        }
        let known = self.settings.initial.contains(&hello.node)
            || hello.node == self.settings.node
            || self.roll.as_ref().is_some_and(|roll| roll.nodes.contains_key(&hello.node));
        let newer = self.peers.get(&hello.node).is_none_or(|before| before.boot <= hello.boot);
        if known && newer {
            self.peers.insert(hello.node, hello);
        }
        verdict
    }

    /// Checks whether a peer has seen a later generation of this data directory, and records the peer's generation if it was accepted.
    fn compare_ages(&mut self, hello: &Hello, ages: &Ages, accepted: bool) {
        if ages.of(self.identity.store).is_some_and(|told| self.ages.is_outlived_by(told)) {
            self.outlived = Some(hello.node);
        }
        if accepted {
            self.ages.hear(hello.store, ages);
            let roll = self.roll.as_ref();
            self.ages.keep(|store| roll.is_some_and(|roll| roll.nodes.values().any(|node| node.store == store)));
        }
    }

    /// Handles a peer disconnect.
    pub fn parted(&mut self, node: NodeId) {
        self.peers.remove(&node);
    }

    /// Records that the result of a `Form` decision is durable.
    pub fn recorded(&mut self, belonging: Belonging) {
        self.roll = Some(belonging.roll());
        self.identity.belongs = Some(belonging);
        let claims = self.peers.values().filter_map(|hello| self.sound(hello)).filter(|claim| self.is_ours(claim));
        let latest = claims.map(|claim| &claim.roll).max_by_key(|roll| roll.applied).cloned();
        if let Some(roll) = latest {
            self.learned(roll);
        }
    }

    /// Updates the membership from the local state or from a peer in the same cluster. Ignores an older membership.
    pub fn learned(&mut self, roll: Roll) {
        if self.roll.as_ref().is_some_and(|known| known.applied < roll.applied) {
            self.roll = Some(roll);
        }
    }

    /// Returns the id of the cluster that this node has persisted.
    pub fn cluster(&self) -> Option<ClusterId> {
        self.identity.belongs.as_ref().map(|belonging| belonging.formed.cluster)
    }

    /// Returns the newest known membership, or `None` while the node is uninitialized.
    pub fn roll(&self) -> Option<&Roll> {
        self.roll.as_ref()
    }

    /// Returns the peer's cluster claim if it is within the size limits and consistent.
    fn sound<'a>(&self, hello: &'a Hello) -> Option<&'a Claim> {
        hello.claim.as_ref().filter(|claim| hello.is_bounded() && claim.adds_up())
    }

    fn is_ours(&self, claim: &Claim) -> bool {
        self.identity.belongs.as_ref().is_some_and(|belongs| belongs.formed.cluster == claim.formed.cluster)
    }

    /// Checks whether a peer is accepted. Both sides of a connection run this check.
    pub fn judge(&self, hello: &Hello) -> Result<(), HelloRefusal> {
        let node = hello.node;
        if node == self.settings.node {
            return Err(HelloRefusal::SameNode { node });
        }
        if !hello.is_bounded() {
            return Err(HelloRefusal::Excessive { node });
        }
        let (ours, theirs) = (self.identity.belongs.as_ref(), hello.claim.as_ref());
        let to_form = ours.is_none() && theirs.is_none();
        if to_form && !self.settings.initial.contains(&node) {
            return Err(HelloRefusal::UnknownNode { node });
        }
        if let Some(key) = self.settings.fingerprint.differs(&hello.fingerprint, to_form) {
            return Err(HelloRefusal::Setting { node, key });
        }
        if let Some(claim) = theirs.filter(|claim| !claim.adds_up()) {
            return Err(HelloRefusal::Inconsistent { node, cluster: claim.formed.cluster });
        }
        let (cluster, roll) = match (ours, theirs) {
            (None, None) => return Ok(()),
            (Some(ours), Some(theirs)) if ours.formed.cluster != theirs.formed.cluster => {
                let (ours, theirs) = (ours.formed.cluster, theirs.formed.cluster);
                return Err(HelloRefusal::OtherCluster { node, ours, theirs });
            }
            (Some(ours), theirs) => (ours.formed.cluster, self.latest(theirs)),
            (None, Some(theirs)) => (theirs.formed.cluster, self.latest(Some(theirs))),
        };
        let Some(roll) = roll else { return Err(HelloRefusal::UnknownNode { node }) };
        if ours.is_none() && !roll.knows(self.settings.node, self.identity.store) {
            return Err(HelloRefusal::WithoutUs { node, cluster });
        }
        match roll.nodes.get(&node) {
            None => Err(HelloRefusal::UnknownNode { node }),
            Some(_) if self.has_outlived(hello) => Err(HelloRefusal::OlderFolder { node }),
            Some(_) if roll.knows(node, hello.store) => Ok(()),
            Some(enrolled) => {
                Err(HelloRefusal::OtherStore { node, cluster, recorded: enrolled.store, theirs: hello.store })
            }
        }
    }

    /// Returns whether this node has seen a later generation of the peer's data directory.
    fn has_outlived(&self, hello: &Hello) -> bool {
        let told = self.ages.of(hello.store);
        hello.ages.as_ref().zip(told).is_some_and(|(ages, told)| ages.is_outlived_by(told))
    }

    /// Returns the newest membership among this node's, the one in `claim`, and those of peers that claim the same cluster.
    fn latest<'a>(&'a self, claim: Option<&'a Claim>) -> Option<&'a Roll> {
        let peers = self
            .peers
            .values()
            .filter_map(|hello| self.sound(hello))
            .filter(|other| claim.is_some_and(|claim| claim.formed.cluster == other.formed.cluster));
        let rolls = peers.chain(claim).map(|claim| &claim.roll);
        rolls.chain(self.roll.as_ref()).max_by_key(|roll| roll.applied)
    }

    /// Returns the next action. Call it after every change until the node stops waiting. Later calls detect that the node was removed, or
    /// its data directory replaced, while it was offline.
    pub fn decide(&self) -> Decision {
        let decision = self.check_self().and_then(|()| match &self.identity.belongs {
            Some(belonging) => Ok(Decision::Resume(belonging.clone())),
            None => self.decide_blank(),
        });
        match decision {
            Ok(decision) => decision,
            Err(why @ FormError::OlderFolder { .. }) => Decision::SetAside(why),
            Err(why) => Decision::Refuse(why),
        }
    }

    fn check_self(&self) -> Result<(), FormError> {
        let (node, store) = (self.settings.node, self.identity.store);
        if self.identity.node != node {
            return Err(FormError::OtherNode { folder: self.identity.node, configured: node });
        }
        let Some(belonging) = &self.identity.belongs else { return Ok(()) };
        let cluster = belonging.formed.cluster;
        if let Some(address) = self.twin.clone() {
            return Err(FormError::Twin { node, address });
        }
        if !belonging.roll().knows(node, store) {
            return Err(FormError::FolderChanged { cluster, node, store });
        }
        // The known membership is never older than the one with which this node joined.
        match &self.roll {
            Some(roll) if !roll.knows(node, store) => {
                let recorded = roll.nodes.get(&node).map(|enrolled| enrolled.store);
                Err(FormError::NotOurFolder { node, store, cluster, recorded })
            }
            Some(_) | None => self.outlived.map_or(Ok(()), |peer| Err(FormError::OlderFolder { node, store, peer })),
        }
    }

    fn decide_blank(&self) -> Result<Decision, FormError> {
        let (node, store) = (self.settings.node, self.identity.store);
        if self.peers.contains_key(&node) {
            return Err(FormError::SameNode { node });
        }
        if let Some(claim) = self.met_cluster()? {
            return Ok(self.decide_at(claim));
        }
        let refusal = |hello: &Hello| self.judge(hello).err().map(|why| (hello.node, why));
        let refused: Vec<_> = self.peers.values().filter_map(refusal).collect();
        let others = self.settings.initial.iter().filter(|other| **other != node);
        let missing: Vec<_> = others.copied().filter(|other| !self.peers.contains_key(other)).collect();
        // A node that is not in the initial list never forms a cluster. It waits to join one.
        let forms = self.settings.initial.contains(&node);
        if !refused.is_empty() || !missing.is_empty() || !forms {
            return Ok(Decision::Waiting { missing, refused });
        }
        let mut stores: BTreeMap<_, _> = self.peers.values().map(|hello| (hello.node, hello.store)).collect();
        stores.insert(node, store);
        Ok(Decision::Form(Belonging { formed: Formed::of(stores), joined: None }))
    }

    /// Decides whether an uninitialized node joins the cluster that it found, or waits to be added.
    fn decide_at(&self, claim: &Claim) -> Decision {
        let (node, store) = (self.settings.node, self.identity.store);
        let (formed, roll) = (claim.formed.clone(), self.latest(Some(claim)).unwrap_or(&claim.roll));
        let enrolled = roll.nodes.get(&node);
        if !roll.knows(node, store) {
            let recorded = enrolled.map(|enrolled| enrolled.store);
            return Decision::Outside(Outside { node, store, cluster: formed.cluster, recorded });
        }
        // If the node still has the replica id from the formation, it is a founder.
        let founder = enrolled.map(|enrolled| enrolled.replica) == formed.metadata_group().replicas.get(&node).copied();
        let joined = (!founder).then(|| roll.clone());
        Decision::Form(Belonging { formed, joined })
    }

    /// Returns the cluster that the peers of this uninitialized node belong to, if any.
    fn met_cluster(&self) -> Result<Option<&Claim>, FormError> {
        let mut met: Option<&Claim> = None;
        for (hello, claim) in self.peers.values().filter_map(|hello| Some((hello, self.sound(hello)?))) {
            let cluster = claim.formed.cluster;
            if let Some(key) = self.settings.fingerprint.differs(&hello.fingerprint, false) {
                return Err(FormError::OtherSettings { peer: hello.node, cluster, key });
            }
            if let Some(before) = met.filter(|before| before.formed.cluster != cluster) {
                return Err(FormError::TwoClusters { one: before.formed.cluster, other: cluster });
            }
            met = Some(claim);
        }
        Ok(met)
    }
}

#[cfg(test)]
mod tests;
