//! The requests that a node serves, and their responses. The layouts follow the message definitions of Apache Kafka.

pub mod admin;
pub mod fetch;
pub mod group_admin;
pub mod groups;
pub mod metadata;
pub mod produce;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use bytes::Bytes;

use self::admin::{AdminRequest, ConfigResource, NewTopics};
use self::fetch::{FetchRequest, OffsetLookup};
use self::group_admin::GroupListFilter;
use self::groups::{GroupRequest, WantedOffsets};
use self::produce::ProduceRequest;
use crate::error::{ErrorCode, Refusal, message_of};
use crate::login::MECHANISM;
use crate::wire::{Reader, Topics, WireError, Writer};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Api {
    Produce = 0,
    Fetch = 1,
    ListOffsets = 2,
    Metadata = 3,
    OffsetCommit = 8,
    OffsetFetch = 9,
    FindCoordinator = 10,
    JoinGroup = 11,
    Heartbeat = 12,
    LeaveGroup = 13,
    SyncGroup = 14,
    DescribeGroups = 15,
    ListGroups = 16,
    SaslHandshake = 17,
    ApiVersions = 18,
    CreateTopics = 19,
    DeleteTopics = 20,
    DeleteRecords = 21,
    InitProducerId = 22,
    DescribeConfigs = 32,
    AlterConfigs = 33,
    SaslAuthenticate = 36,
    CreatePartitions = 37,
    DeleteGroups = 42,
    IncrementalAlterConfigs = 44,
    DescribeCluster = 60,
}

/// The versions that a node offers, and the first flexible one. Clients that do not negotiate send whatever their configured Kafka has.
///
/// kafka-python infers a release from Produce, and sends the versions of any earlier one without looking at these.
///
/// Produce is offered from 0, although batches need 3, because librdkafka otherwise stops compressing. Fetch 13 would need ids for topics.
pub const VERSIONS: [(Api, RangeInclusive<i16>, i16); 26] = [
    (Api::Produce, 0..=11, 9),
    (Api::Fetch, 4..=12, 12),
    (Api::ListOffsets, 1..=8, 6),
    (Api::Metadata, 0..=12, 9),
    (Api::OffsetCommit, 2..=9, 8),
    (Api::OffsetFetch, 1..=9, 6),
    (Api::FindCoordinator, 0..=4, 3),
    (Api::JoinGroup, 0..=9, 6),
    (Api::Heartbeat, 0..=4, 4),
    (Api::LeaveGroup, 0..=5, 4),
    (Api::SyncGroup, 0..=5, 4),
    (Api::DescribeGroups, 0..=5, 5),
    (Api::ListGroups, 0..=5, 3),
    (Api::SaslHandshake, 0..=1, i16::MAX),
    (Api::ApiVersions, 0..=API_VERSIONS_MAX, API_VERSIONS_MAX),
    (Api::CreateTopics, 0..=7, 5),
    (Api::DeleteTopics, 0..=6, 4),
    (Api::DeleteRecords, 0..=2, 2),
    (Api::InitProducerId, 0..=4, 2),
    (Api::DescribeConfigs, 0..=4, 4),
    (Api::AlterConfigs, 0..=2, 2),
    (Api::SaslAuthenticate, 0..=2, 2),
    (Api::CreatePartitions, 0..=3, 2),
    (Api::DeleteGroups, 0..=2, 2),
    (Api::IncrementalAlterConfigs, 0..=1, 1),
    (Api::DescribeCluster, 0..=2, 0),
];

const API_VERSIONS_MAX: i16 = 3;

impl Api {
    /// ApiVersions is left out, because its headers are never flexible for a node: the client does not know the versions yet.
    pub fn is_flexible(self, version: i16) -> bool {
        self != Self::ApiVersions && VERSIONS.iter().any(|(api, _, first)| *api == self && version >= *first)
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RequestHeader {
    pub api: Api,
    pub version: i16,
    /// The number that the response repeats.
    pub correlation: i32,
    pub client: String,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request {
    ApiVersions,
    SaslHandshake {
        mechanism: String,
    },
    SaslAuthenticate(Bytes),
    Metadata {
        /// `None` asks for all topics.
        topics: Option<Vec<String>>,
        may_create: bool,
    },
    DescribeCluster,
    InitProducerId {
        is_transactional: bool,
    },
    Produce(ProduceRequest),
    Fetch(FetchRequest),
    ListOffsets(Topics<OffsetLookup>),
    FindCoordinator {
        groups: Vec<String>,
        is_transactional: bool,
    },
    Group {
        group: String,
        request: GroupRequest,
    },
    /// OffsetFetch for several groups. Naming one twice must not multiply the response.
    ReadOffsets(BTreeMap<String, WantedOffsets>),
    DescribeGroups(BTreeSet<String>),
    ListGroups(GroupListFilter),
    DeleteGroups(BTreeSet<String>),
    CreateTopics(NewTopics),
    DescribeConfigs(Vec<ConfigResource>),
    Admin(AdminRequest),
}

/// Decodes a frame, without its length. Like Kafka, it ignores bytes after the last field that it needs.
pub fn decode(reader: &mut Reader) -> Result<(RequestHeader, Request), WireError> {
    let (key, version, correlation) = (reader.i16()?, reader.i16()?, reader.i32()?);
    // A client opens with its newest ApiVersions, and is told which ones it may use.
    let is_offered = |(api, versions, _): &&(Api, RangeInclusive<i16>, i16)| {
        *api as i16 == key && (versions.contains(&version) || *api == Api::ApiVersions)
    };
    let (api, ..) = *VERSIONS.iter().find(is_offered).ok_or(WireError::Unsupported { key, version })?;
    let header = RequestHeader { api, version, correlation, client: reader.nullable_string()?.unwrap_or_default() };
    if api.is_flexible(version) {
        reader.make_flexible();
        reader.tags()?;
    }
    let request = match api {
        Api::ApiVersions => Request::ApiVersions,
        Api::SaslHandshake => Request::SaslHandshake { mechanism: reader.string()? },
        Api::SaslAuthenticate => Request::SaslAuthenticate(reader.bytes()?),
        Api::Metadata => metadata::read(reader, version)?,
        Api::DescribeCluster => Request::DescribeCluster,
        Api::InitProducerId => Request::InitProducerId { is_transactional: produce::read_transaction(reader)? },
        Api::Produce => Request::Produce(ProduceRequest::read(reader, version)?),
        Api::Fetch => Request::Fetch(FetchRequest::read(reader, version)?),
        Api::ListOffsets => Request::ListOffsets(OffsetLookup::read_all(reader, version)?),
        Api::FindCoordinator => metadata::read_coordinators(reader, version)?,
        Api::OffsetFetch if version >= 8 => Request::ReadOffsets(groups::read_offsets_of_groups(reader, version)?),
        Api::DescribeGroups => Request::DescribeGroups(reader.list(Reader::string)?.into_iter().collect()),
        Api::ListGroups => Request::ListGroups(GroupListFilter::read(reader, version)?),
        Api::DeleteGroups => Request::DeleteGroups(reader.list(Reader::string)?.into_iter().collect()),
        Api::CreateTopics => Request::CreateTopics(NewTopics::read(reader, version)?),
        Api::DescribeConfigs => Request::DescribeConfigs(reader.array(ConfigResource::read)?),
        Api::JoinGroup | Api::SyncGroup | Api::Heartbeat | Api::LeaveGroup | Api::OffsetCommit | Api::OffsetFetch => {
            Request::Group { group: reader.string()?, request: GroupRequest::read(reader, &header)? }
        }
        Api::DeleteTopics
        | Api::DeleteRecords
        | Api::AlterConfigs
        | Api::CreatePartitions
        | Api::IncrementalAlterConfigs => Request::Admin(AdminRequest::read(reader, &header)?),
    };
    Ok((header, request))
}

impl RequestHeader {
    /// Returns true for a Fetch of segmentio/kafka-go, which takes control batches for messages and loses its position at an empty batch.
    ///
    /// Its users may replace the client id. No other client asks for versions in version 0 (its `greeting`) and then fetches in version 10.
    pub fn is_of_kafka_go(&self, greeting: Option<i16>) -> bool {
        self.client.contains("segmentio/kafka-go") || (greeting, self.version) == (Some(0), 10)
    }

    /// Returns the frame of the response. `write` gets the version.
    pub fn respond(&self, write: impl FnOnce(&mut Writer, i16)) -> Vec<Bytes> {
        let mut writer = Writer::default();
        writer.i32(self.correlation).when(self.api.is_flexible(self.version), Writer::make_flexible);
        write(writer.tags(), self.version);
        writer.tags().finish()
    }
}

pub fn write_api_versions(writer: &mut Writer, version: i16) {
    let is_known = (0..=API_VERSIONS_MAX).contains(&version);
    writer.error(if is_known { ErrorCode::None } else { ErrorCode::UnsupportedVersion });
    writer.when(version == API_VERSIONS_MAX, Writer::make_flexible);
    writer.array(&VERSIONS, |writer, (api, versions, _)| {
        writer.i16(*api as i16).i16(*versions.start()).i16(*versions.end())
    });
    writer.when(is_known && version >= 1, Writer::no_throttle);
}

pub fn write_sasl_handshake(writer: &mut Writer, error: ErrorCode) {
    writer.error(error).array(&[MECHANISM], |writer, name| writer.string(name));
}

pub fn write_sasl_authenticate(writer: &mut Writer, version: i16, outcome: &Result<(), Refusal>) {
    writer.error(ErrorCode::of(outcome)).nullable_string(message_of(outcome)).bytes(&[]);
    // The session has no lifetime. It ends when its token is no longer valid.
    writer.when(version >= 1, |writer| writer.i64(0));
}
