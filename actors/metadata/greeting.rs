//! The handshake between nodes: encodes this node's hello message, and decodes and validates those of its peers.
//!
//! A hello is a sequence of MessagePack values. The first describes the build, and the second is the build-specific payload. The format of
//! the first never changes, so two builds that cannot decode each other's payload can still report the mismatch. An optional third value
//! holds the generations of data directories. If the cluster version allows it, a fourth holds the bytes that the node has admitted for
//! rate-limited tenants. Builds that do not know these two values ignore them.

use std::sync::Arc;

use bytes::Bytes;
use millpond::cluster::{Build, Formation, Hello};
use millpond::id::{Boot, ClusterId, Level, NodeId};

use crate::board::{Announcement, Usage};

/// The state needed to build this node's hello and to validate those of its peers.
#[derive(Debug)]
pub struct Greeting {
    formation: Formation,
    boot: Boot,
    build: Arc<Build>,
    waits: Option<Waits>,
}

/// A decoded hello from a peer.
#[derive(Debug)]
pub struct Greeted {
    pub hello: Hello,
    pub announced: Announcement,
    pub build: Build,
    /// The bytes that the peer has admitted for rate-limited tenants.
    pub usage: Usage,
}

/// The reason why a node has not joined a cluster yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Waits {
    /// Whether the cluster exists but its membership does not list this node's data directory.
    pub outside: bool,
    /// A message with the cause and the operator's next step.
    pub why: String,
}

impl Greeting {
    pub fn new(formation: Formation, boot: Boot, build: Arc<Build>) -> Self {
        Self { formation, boot, build, waits: None }
    }

    /// Sets or clears the reason why the node is waiting.
    #[must_use]
    pub fn waiting(self, waits: Option<Waits>) -> Self {
        Self { waits, ..self }
    }

    pub fn cluster(&self) -> Option<ClusterId> {
        self.formation.cluster()
    }

    /// Returns the reason why this node has not joined a cluster yet.
    pub fn waits(&self) -> Option<&Waits> {
        self.waits.as_ref()
    }

    /// Encodes this node's hello.
    ///
    /// `level` is the cluster version. Builds that do not support it will be rejected.
    pub fn ours(&self, announced: &Announcement, usage: &Usage, level: Level) -> Bytes {
        let mut bytes = rmp_serde::to_vec(&self.build.at_level(level)).expect("serializing plain data cannot fail");
        let said = (self.formation.hello(self.boot), announced);
        rmp_serde::encode::write(&mut bytes, &said).expect("serializing plain data cannot fail");
        rmp_serde::encode::write(&mut bytes, self.formation.ages()).expect("serializing plain data cannot fail");
        if level >= Level::ACCESS {
            rmp_serde::encode::write(&mut bytes, usage).expect("serializing plain data cannot fail");
        }
        bytes.into()
    }

    /// Decodes a peer's hello. `level` is the cluster version, as in [`Greeting::ours`].
    ///
    /// # Errors
    /// Fails if the builds are incompatible, the bytes cannot be decoded, or the hello names a node other than `from`.
    pub fn read(&self, from: NodeId, mut bytes: &[u8], level: Level) -> Result<Greeted, String> {
        let unread = |error: rmp_serde::decode::Error| format!("cannot decode the peer's hello: {error}");
        let build: Build = rmp_serde::from_read(&mut bytes).map_err(unread)?;
        self.build.at_level(level).judge(from, &build).map_err(|why| why.to_string())?;
        let (mut hello, announced): (Hello, Announcement) = rmp_serde::from_read(&mut bytes).map_err(unread)?;
        if !bytes.is_empty() {
            hello.ages = Some(rmp_serde::from_read(&mut bytes).map_err(unread)?);
        }
        let usage = if bytes.is_empty() { Usage::default() } else { rmp_serde::from_slice(bytes).map_err(unread)? };
        if hello.node == from {
            Ok(Greeted { hello, announced, build, usage })
        } else {
            Err(format!("the peer identifies itself as node {}", hello.node))
        }
    }

    /// Checks whether this node may communicate with the peer.
    pub fn judge(&self, hello: &Hello) -> Result<(), String> {
        self.formation.judge(hello).map_err(|why| why.to_string())
    }
}

#[cfg(test)]
mod tests {
    use millpond::cluster::{Fingerprint, Identity, Settings, Versions};
    use millpond::id::{ShardId, StoreId};

    use super::*;
    use crate::board::Used;

    fn greeting(node: u64, build: Build) -> Greeting {
        let settings = Settings {
            node: NodeId(node),
            initial: [NodeId(1), NodeId(2)].into(),
            fingerprint: Fingerprint::default(),
        };
        let identity = Identity { store: StoreId(u128::from(node)), node: NodeId(node), belongs: None };
        Greeting::new(Formation::new(settings, identity), Boot(1), Arc::new(build))
    }

    #[test]
    fn a_compatible_build_decodes_a_hello_and_an_incompatible_one_reports_the_versions() {
        let announced = Announcement::new(true, 5, [ShardId(0)]);
        let next = Build { version: "7.0.0".to_owned(), ..Build::default() };
        let usage = vec![Used { tenant: 7, node: NodeId(2), boot: Boot(1), bytes: 9 }];
        let told = greeting(2, next.clone()).ours(&announced, &usage, Level::ACCESS);
        let read = |hello: &[u8]| greeting(1, Build::default()).read(NodeId(2), hello, Level::FIRST).unwrap();
        assert_eq!(read(&told).usage, usage);
        let hello = greeting(2, next.clone()).ours(&announced, &usage, Level::FIRST);
        let heard = read(&hello);
        assert_eq!((heard.hello.node, heard.announced, heard.build), (NodeId(2), announced.clone(), next.clone()));
        assert!(heard.hello.ages.is_some() && heard.usage.is_empty());
        // Older builds omit the generations.
        let ages = rmp_serde::to_vec(&millpond::cluster::Ages::default()).unwrap();
        let shorter = &hello[..hello.len() - ages.len()];
        let heard = read(shorter).hello;
        assert_eq!((heard.node, heard.ages), (NodeId(2), None));
        let later = Versions { oldest: 90, newest: 91 };
        let mut hello = greeting(2, Build { protocol: later, ..next }).ours(&announced, &usage, Level::FIRST).to_vec();
        // Simulate an unknown format after the build value.
        hello.truncate(hello.len() - ages.len() - 7);
        let refused = greeting(1, Build::default()).read(NodeId(2), &hello, Level::FIRST).unwrap_err();
        assert!(refused.contains("7.0.0 with protocol 90 to 91"), "{refused}");
    }

    #[test]
    fn builds_that_do_not_support_the_cluster_version_are_rejected() {
        let (old, now) = (Build { protocol: Versions { oldest: 1, newest: 1 }, ..Build::default() }, Build::default());
        assert!(now.at_level(Level::FIRST).judge(NodeId(2), &old).is_ok());
        let raised = now.at_level(Level::PARTS);
        assert!(raised.judge(NodeId(2), &old).is_err() && old.judge(NodeId(1), &raised).is_err());
        assert!(raised.judge(NodeId(2), &now).is_ok());
    }
}
