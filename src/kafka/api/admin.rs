//! The admin requests that change topics. They are all refused, with a message that says what to do instead.
//!
//! Other admin requests are not offered, so clients refuse them as unsupported without sending them.

use super::{Api, RequestHeader};
use crate::error::ErrorCode;
use crate::topic::check_name;
use crate::wire::{Reader, Topics, WireError, Writer};

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AdminRequest {
    /// Each topic's name, and whether it should be compacted.
    CreateTopics(Vec<(String, bool)>),
    DeleteTopics(Vec<String>),
    CreatePartitions(Vec<String>),
    DeleteRecords(Topics<i32>),
    /// Each resource's type and name.
    AlterConfigs(Vec<(i8, String)>),
}

impl AdminRequest {
    pub(super) fn read(reader: &mut Reader, header: &RequestHeader) -> Result<Self, WireError> {
        let skip_ids = |reader: &mut Reader| reader.array(Reader::i32).map(drop);
        let setting = |reader: &mut Reader| {
            let (name, _operation) =
                (reader.string()?, reader.when(header.api == Api::IncrementalAlterConfigs, Reader::i8)?);
            Ok((name, reader.nullable_string()?.unwrap_or_default()))
        };
        Ok(if header.api == Api::CreateTopics {
            Self::CreateTopics(reader.array(|reader| {
                let (name, _partitions, _replicas) = (reader.string()?, reader.i32()?, reader.i16()?);
                reader.array(|reader| reader.i32().and_then(|_| skip_ids(reader)))?;
                let settings = reader.array(setting)?;
                Ok((name, settings.iter().any(|(name, value)| name == "cleanup.policy" && value.contains("compact"))))
            })?)
        } else if header.api == Api::DeleteTopics {
            Self::DeleteTopics(reader.array(Reader::string)?)
        } else if header.api == Api::CreatePartitions {
            Self::CreatePartitions(
                reader.array(|reader| Ok((reader.string()?, reader.i32()?, reader.array(skip_ids)?).0))?,
            )
        } else if header.api == Api::DeleteRecords {
            Self::DeleteRecords(reader.topics(|reader| Ok((reader.i32()?, reader.i64()?).0))?)
        } else {
            Self::AlterConfigs(reader.array(|reader| Ok(((reader.i8()?, reader.string()?), reader.array(setting)?).0))?)
        })
    }

    pub fn write_refusal(&self, writer: &mut Writer, version: i16) {
        let policy = ErrorCode::PolicyViolation;
        match self {
            Self::CreateTopics(topics) => {
                writer.when(version >= 2, Writer::no_throttle).array(topics, |writer, (name, is_compacted)| {
                    let refusal = check_name(name).err().unwrap_or_else(|| match is_compacted {
                        true => ErrorCode::InvalidConfig.because("Millpond does not compact topics"),
                        false => {
                            ErrorCode::TopicAlreadyExists.because("in Millpond every topic exists: just produce to it")
                        }
                    });
                    writer.string(name).error(refusal.code).when(version >= 1, |writer| writer.string(&refusal.message))
                })
            }
            Self::DeleteTopics(topics) => writer
                .when(version >= 1, Writer::no_throttle)
                .array(topics, |writer, name| writer.string(name).error(ErrorCode::TopicDeletionDisabled)),
            Self::CreatePartitions(topics) => writer.no_throttle().array(topics, |writer, name| {
                writer.string(name).error(policy).string("partitions are Millpond's shards: use `millpond shard add`")
            }),
            Self::DeleteRecords(topics) => {
                writer.no_throttle().topics(topics, |writer, partition| writer.i32(*partition).i64(-1).error(policy))
            }
            Self::AlterConfigs(resources) => writer.no_throttle().array(resources, |writer, (kind, name)| {
                writer
                    .error(policy)
                    .string("topics have no settings: use Millpond's cluster file")
                    .i8(*kind)
                    .string(name)
            }),
        };
    }
}
