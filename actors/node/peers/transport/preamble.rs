//! The preamble that opens a connection between nodes, and its one-byte response. Both precede the ractor_cluster handshake.
//!
//! ```text
//! preamble   "MLPD" (4), version u8 (1), purpose u8 (0 session, 1 knock), from u64, to u64, cluster u64;
//!            integers little-endian, 30 bytes; `cluster` is the XXH3 of the cluster's name
//! response   u8: 0 if accepted, otherwise a rejection code
//! duplicate  follows the `UnknownNode` code only if another process with this node ID is connected:
//!            its boot number u64, address length u8, address
//! ```

use std::io;

use millpond_core::id::{BootId, DataDirId, NodeId};
use thiserror::Error;
use tokio::io::{AsyncRead, AsyncReadExt};
use xxhash_rust::xxh3::xxh3_64;

const MAGIC: [u8; 4] = *b"MLPD";
const VERSION: u8 = 1;

pub(super) const PREAMBLE_BYTES: usize = 30;

/// The purpose of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ConnectionPurpose {
    /// The connection will carry the traffic between the two nodes.
    Session,
    /// Asks the other node to dial back and open a session.
    Knock,
}

/// The first message on a connection. Identifies both nodes and the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ConnectionPreamble {
    pub(super) purpose: ConnectionPurpose,
    pub(super) from: NodeId,
    pub(super) to: NodeId,
    pub(super) cluster: u64,
}

/// The reason a connection was rejected. The error messages are worded for the rejected node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub(super) enum ConnectionRejectReason {
    /// The connection's first message is malformed or has an unsupported version.
    #[error("the peer uses an incompatible protocol version")]
    Version = 1,
    #[error("a different node is listening at this address")]
    WrongNode = 2,
    #[error("the peer belongs to a cluster with a different name")]
    WrongCluster = 3,
    /// The connecting node is not, or not yet, in the receiver's peer set.
    #[error("the peer does not know this node")]
    UnknownNode = 4,
    /// The node with the higher ID tried to open a session, or the one with the lower ID asked to be dialled.
    #[error("the peer expects the connection in the opposite direction: the node with the lower ID must open it")]
    WrongDirection = 5,
    /// A plaintext connection to a node that requires TLS.
    #[error("the peer requires TLS: add a `[tls]` table to this node's configuration")]
    TlsRequired = 6,
    /// The connecting node presented another node's certificate.
    #[error("this node's certificate does not match its node ID")]
    WrongCertificate = 7,
}

impl ConnectionRejectReason {
    /// Returns the reason worded for the log of the rejecting node.
    pub(super) const fn local_message(self) -> &'static str {
        match self {
            Self::Version => "the peer uses an incompatible protocol version",
            Self::WrongNode => "the peer expected a different node at this address",
            Self::WrongCluster => "the peer belongs to a cluster with a different name",
            Self::UnknownNode => "the peer is unknown to this node",
            Self::WrongDirection => "the peer connected in the wrong direction",
            Self::TlsRequired => {
                "TLS is required but the peer does not use it: add a `[tls]` table to its configuration"
            }
            Self::WrongCertificate => "the peer's certificate does not match the node ID it claims",
        }
    }

    /// Decodes the response byte. Returns `None` if the connection was accepted. An unknown code counts as a version mismatch.
    pub(super) const fn from_code(verdict: u8) -> Option<Self> {
        match verdict {
            0 => None,
            2 => Some(Self::WrongNode),
            3 => Some(Self::WrongCluster),
            4 => Some(Self::UnknownNode),
            5 => Some(Self::WrongDirection),
            6 => Some(Self::TlsRequired),
            7 => Some(Self::WrongCertificate),
            _ => Some(Self::Version),
        }
    }
}

/// Another process that is already connected with the same node ID.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct DuplicateProcess {
    pub(super) boot: BootId,
    pub(super) address: String,
    /// Builds before 0.3.0 neither send nor read this.
    pub(super) data_dir: Option<DataDirId>,
}

impl DuplicateProcess {
    /// Encodes the rejection of a second process with the same node ID: the `UnknownNode` code, then the connected process's boot ID and
    /// address. Older builds read only the code.
    pub(super) fn encode(&self) -> Vec<u8> {
        let address = &self.address.as_bytes()[..self.address.len().min(usize::from(u8::MAX))];
        let length = u8::try_from(address.len()).expect("the address was truncated to 255 bytes");
        let data_dir: Vec<u8> = self.data_dir.iter().flat_map(|id| id.0.to_le_bytes()).collect();
        [&[ConnectionRejectReason::UnknownNode as u8][..], &self.boot.0.to_le_bytes(), &[length], address, &data_dir]
            .concat()
    }

    /// Reads the duplicate process's boot number and address, which follow the rejection code.
    pub(super) async fn read(from: &mut (impl AsyncRead + Unpin)) -> io::Result<Self> {
        let boot = BootId(from.read_u64_le().await?);
        let mut address = vec![0; usize::from(from.read_u8().await?)];
        from.read_exact(&mut address).await?;
        if address.is_empty() || address.iter().any(|byte| !(b' '..=b'~').contains(byte)) {
            return Err(io::ErrorKind::InvalidData.into());
        }
        let data_dir = from.read_u128_le().await.ok().map(DataDirId);
        Ok(Self { boot, address: String::from_utf8_lossy(&address).into_owned(), data_dir })
    }
}

/// Hashes a cluster name for the first message of a connection.
pub(super) fn cluster_name_hash(name: &str) -> u64 {
    xxh3_64(name.as_bytes())
}

impl ConnectionPreamble {
    pub(super) fn encode(&self) -> [u8; PREAMBLE_BYTES] {
        let mut bytes = [0; PREAMBLE_BYTES];
        bytes[..4].copy_from_slice(&MAGIC);
        bytes[4] = VERSION;
        bytes[5] = u8::from(self.purpose == ConnectionPurpose::Knock);
        bytes[6..14].copy_from_slice(&self.from.0.to_le_bytes());
        bytes[14..22].copy_from_slice(&self.to.0.to_le_bytes());
        bytes[22..].copy_from_slice(&self.cluster.to_le_bytes());
        bytes
    }

    pub(super) fn decode(bytes: &[u8; PREAMBLE_BYTES]) -> Result<Self, ConnectionRejectReason> {
        let number = |at: usize| {
            let mut eight = [0; 8];
            eight.copy_from_slice(&bytes[at..at + 8]);
            u64::from_le_bytes(eight)
        };
        let purpose = match bytes[5] {
            0 => ConnectionPurpose::Session,
            1 => ConnectionPurpose::Knock,
            _ => return Err(ConnectionRejectReason::Version),
        };
        if bytes[..4] != MAGIC || bytes[4] != VERSION {
            return Err(ConnectionRejectReason::Version);
        }
        Ok(Self { purpose, from: NodeId(number(6)), to: NodeId(number(14)), cluster: number(22) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn preamble_round_trips(from: u64, to: u64, cluster: u64, knock: bool) {
            let purpose = if knock { ConnectionPurpose::Knock } else { ConnectionPurpose::Session };
            let preamble = ConnectionPreamble { purpose, from: NodeId(from), to: NodeId(to), cluster };
            prop_assert_eq!(ConnectionPreamble::decode(&preamble.encode()), Ok(preamble));
        }

        #[test]
        fn arbitrary_bytes_never_panic(bytes in prop::array::uniform30(any::<u8>())) {
            let _ = ConnectionPreamble::decode(&bytes);
        }
    }

    #[tokio::test]
    async fn duplicate_process_round_trips_after_a_backward_compatible_code() {
        let twin = DuplicateProcess {
            boot: BootId(u64::MAX - 1),
            address: "10.0.0.5:3101".to_owned(),
            data_dir: Some(DataDirId(7)),
        };
        let written = twin.encode();
        assert_eq!(ConnectionRejectReason::from_code(written[0]), Some(ConnectionRejectReason::UnknownNode));
        assert_eq!(DuplicateProcess::read(&mut &written[1..]).await.unwrap(), twin);
        assert!(
            DuplicateProcess::read(&mut &written[1..5]).await.is_err()
                && DuplicateProcess::read(&mut &[][..]).await.is_err()
        );
        assert!(DuplicateProcess::read(&mut &[3; 40][..]).await.is_err(), "another protocol has no address there");
        let far = DuplicateProcess { address: "a".repeat(300), data_dir: None, ..twin };
        assert_eq!(DuplicateProcess::read(&mut &far.encode()[1..]).await.unwrap().address.len(), 255);
    }

    #[test]
    fn rejection_codes_round_trip() {
        let of_tls = [ConnectionRejectReason::TlsRequired, ConnectionRejectReason::WrongCertificate];
        let others = [
            ConnectionRejectReason::Version,
            ConnectionRejectReason::WrongNode,
            ConnectionRejectReason::WrongCluster,
            ConnectionRejectReason::UnknownNode,
            ConnectionRejectReason::WrongDirection,
        ];
        for turned in others.into_iter().chain(of_tls) {
            assert_eq!(ConnectionRejectReason::from_code(turned as u8), Some(turned));
        }
        assert_eq!(ConnectionRejectReason::from_code(0), None);
    }
}
