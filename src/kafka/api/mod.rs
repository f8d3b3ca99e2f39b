//! The requests that a node serves, and their responses. The layouts follow the message definitions of Apache Kafka.

pub mod admin;
pub mod fetch;
pub mod groups;
pub mod metadata;
pub mod produce;
#[cfg(test)]
mod tests;

use std::ops::RangeInclusive;

use bytes::Bytes;

use self::admin::AdminRequest;
use self::fetch::{FetchRequest, OffsetLookup};
use self::groups::GroupRequest;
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
    SaslHandshake = 17,
    ApiVersions = 18,
    CreateTopics = 19,
    DeleteTopics = 20,
    DeleteRecords = 21,
    InitProducerId = 22,
    AlterConfigs = 33,
    SaslAuthenticate = 36,
    CreatePartitions = 37,
    IncrementalAlterConfigs = 44,
}

/// The versions that a node offers. Produce is offered from 0, although batches need 3, because librdkafka otherwise stops compressing.
pub const VERSIONS: [(Api, RangeInclusive<i16>); 21] = [
    (Api::Produce, 0..=8),
    (Api::Fetch, 4..=11),
    (Api::ListOffsets, 1..=5),
    (Api::Metadata, 0..=8),
    (Api::OffsetCommit, 2..=7),
    (Api::OffsetFetch, 1..=5),
    (Api::FindCoordinator, 0..=2),
    (Api::JoinGroup, 0..=5),
    (Api::Heartbeat, 0..=3),
    (Api::LeaveGroup, 0..=3),
    (Api::SyncGroup, 0..=3),
    (Api::SaslHandshake, 0..=1),
    (Api::ApiVersions, 0..=API_VERSIONS_MAX),
    (Api::CreateTopics, 0..=4),
    (Api::DeleteTopics, 0..=3),
    (Api::DeleteRecords, 0..=1),
    (Api::InitProducerId, 0..=1),
    (Api::AlterConfigs, 0..=1),
    (Api::SaslAuthenticate, 0..=1),
    (Api::CreatePartitions, 0..=1),
    (Api::IncrementalAlterConfigs, 0..=0),
];

/// The only offered version of any API that has tagged fields.
const API_VERSIONS_MAX: i16 = 3;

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
    /// `None` asks for all topics.
    Metadata(Option<Vec<String>>),
    InitProducerId {
        is_transactional: bool,
    },
    Produce(ProduceRequest),
    Fetch(FetchRequest),
    ListOffsets(Topics<OffsetLookup>),
    FindCoordinator {
        is_transactional: bool,
    },
    Group {
        group: String,
        request: GroupRequest,
    },
    Admin(AdminRequest),
}

/// Decodes a frame, without its length. Like Kafka, it ignores bytes after the last field that it needs.
pub fn decode(reader: &mut Reader) -> Result<(RequestHeader, Request), WireError> {
    let (key, version, correlation) = (reader.i16()?, reader.i16()?, reader.i32()?);
    // A client opens with its newest ApiVersions, and is told which ones it may use.
    let is_offered = |(api, versions): &&(Api, RangeInclusive<i16>)| {
        *api as i16 == key && (versions.contains(&version) || *api == Api::ApiVersions)
    };
    let (api, _) = *VERSIONS.iter().find(is_offered).ok_or(WireError::Unsupported { key, version })?;
    let header = RequestHeader { api, version, correlation, client: reader.nullable_string()?.unwrap_or_default() };
    let request = match api {
        Api::ApiVersions => Request::ApiVersions,
        Api::SaslHandshake => Request::SaslHandshake { mechanism: reader.string()? },
        Api::SaslAuthenticate => Request::SaslAuthenticate(reader.bytes()?),
        Api::Metadata => {
            // In version 0, an empty list asks for all topics.
            Request::Metadata(reader.nullable_array(Reader::string)?.filter(|topics| version > 0 || !topics.is_empty()))
        }
        Api::InitProducerId => Request::InitProducerId { is_transactional: produce::read_transaction(reader)? },
        Api::Produce => Request::Produce(ProduceRequest::read(reader, version)?),
        Api::Fetch => Request::Fetch(FetchRequest::read(reader, version)?),
        Api::ListOffsets => Request::ListOffsets(OffsetLookup::read_all(reader, version)?),
        Api::FindCoordinator => {
            reader.string()?;
            Request::FindCoordinator { is_transactional: reader.when(version >= 1, Reader::i8)? != 0 }
        }
        Api::JoinGroup | Api::SyncGroup | Api::Heartbeat | Api::LeaveGroup | Api::OffsetCommit | Api::OffsetFetch => {
            Request::Group { group: reader.string()?, request: GroupRequest::read(reader, &header)? }
        }
        Api::CreateTopics
        | Api::DeleteTopics
        | Api::DeleteRecords
        | Api::AlterConfigs
        | Api::CreatePartitions
        | Api::IncrementalAlterConfigs => Request::Admin(AdminRequest::read(reader, &header)?),
    };
    Ok((header, request))
}

impl RequestHeader {
    /// Returns the frame of the response. `write` gets the version.
    pub fn respond(&self, write: impl FnOnce(&mut Writer, i16)) -> Vec<Bytes> {
        let mut writer = Writer::default();
        write(writer.i32(self.correlation), self.version);
        writer.finish()
    }
}

pub fn write_api_versions(writer: &mut Writer, version: i16) {
    let is_flexible = version == API_VERSIONS_MAX;
    let is_known = (0..=API_VERSIONS_MAX).contains(&version);
    writer.error(if is_known { ErrorCode::None } else { ErrorCode::UnsupportedVersion });
    // A flexible version has the count plus one as a varint, and ends each structure with its number of tagged fields.
    if is_flexible {
        writer.i8(VERSIONS.len() as i8 + 1)
    } else {
        writer.i32(VERSIONS.len() as i32)
    };
    for (api, versions) in &VERSIONS {
        writer.i16(*api as i16).i16(*versions.start()).i16(*versions.end()).when(is_flexible, |writer| writer.i8(0));
    }
    writer.when(is_known && version >= 1, Writer::no_throttle).when(is_flexible, |writer| writer.i8(0));
}

pub fn write_sasl_handshake(writer: &mut Writer, error: ErrorCode) {
    writer.error(error).array(&[MECHANISM], |writer, name| writer.string(name));
}

pub fn write_sasl_authenticate(writer: &mut Writer, version: i16, outcome: &Result<(), Refusal>) {
    writer.error(ErrorCode::of(outcome)).nullable_string(message_of(outcome)).bytes(&[]);
    // The session has no lifetime. It ends when its token is no longer valid.
    writer.when(version >= 1, |writer| writer.i64(0));
}
