//! The responses to Metadata and FindCoordinator, which tell a client where to connect.

use crate::error::{ErrorCode, Refusal, message_of};
use crate::wire::Writer;

/// Says that the operations that a client may use are not reported.
const NO_OPERATIONS: i32 = i32::MIN;

/// A node's Kafka listener.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Broker {
    pub id: i32,
    pub host: String,
    pub port: u16,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Partition {
    /// The broker that clients should use.
    pub leader: i32,
    pub replicas: Vec<i32>,
    /// The replicas whose nodes are connected.
    pub online: Vec<i32>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MetadataResponse {
    pub brokers: Vec<Broker>,
    pub cluster: String,
    pub controller: i32,
    /// The partitions of every topic that has no error.
    pub partitions: Vec<Partition>,
    pub topics: Vec<(String, ErrorCode)>,
}

impl MetadataResponse {
    /// Returns an upper bound of the encoded size of the topics.
    pub fn bytes(&self) -> usize {
        let partitions: usize = self.partitions.iter().map(|partition| 26 + 8 * partition.replicas.len()).sum();
        self.topics.iter().map(|(name, _)| 13 + name.len() + partitions).sum()
    }

    pub fn write(&self, writer: &mut Writer, version: i16) {
        writer.when(version >= 3, Writer::no_throttle).array(&self.brokers, |writer, broker| {
            writer.i32(broker.id).string(&broker.host).i32(broker.port.into());
            writer.when(version >= 1, |writer| writer.nullable_string(None))
        });
        writer.when(version >= 2, |writer| writer.string(&self.cluster));
        writer.when(version >= 1, |writer| writer.i32(self.controller));
        let partitions: Vec<(i32, &Partition)> = (0..).zip(&self.partitions).collect();
        writer.array(&self.topics, |writer, (name, error)| {
            writer.error(*error).string(name).when(version >= 1, |writer| writer.i8(0));
            let partitions = if *error == ErrorCode::None { &partitions[..] } else { &[] };
            writer.array(partitions, |writer, (index, partition)| {
                // Without a leader epoch, clients do not check for truncation, which cannot happen.
                writer
                    .error(ErrorCode::None)
                    .i32(*index)
                    .i32(partition.leader)
                    .when(version >= 7, |writer| writer.i32(-1));
                writer.array(&partition.replicas, |writer, id| writer.i32(*id));
                writer.array(&partition.online, |writer, id| writer.i32(*id)).when(version >= 5, |writer| writer.i32(0))
            });
            writer.when(version >= 8, |writer| writer.i32(NO_OPERATIONS))
        });
        writer.when(version >= 8, |writer| writer.i32(NO_OPERATIONS));
    }
}

pub fn write_coordinator(writer: &mut Writer, version: i16, found: &Result<Broker, Refusal>) {
    writer.when(version >= 1, Writer::no_throttle).error(ErrorCode::of(found));
    writer.when(version >= 1, |writer| writer.nullable_string(message_of(found)));
    match found {
        Ok(broker) => writer.i32(broker.id).string(&broker.host).i32(broker.port.into()),
        Err(_) => writer.i32(-1).string("").i32(-1),
    };
}
