//! Kafka's error codes.

use millpond_decode::protocol::kafka::BatchError;

/// The codes that a node sends, under Kafka's names.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ErrorCode {
    #[default]
    None = 0,
    OffsetOutOfRange = 1,
    CorruptMessage = 2,
    UnknownTopicOrPartition = 3,
    NotLeaderOrFollower = 6,
    RequestTimedOut = 7,
    MessageTooLarge = 10,
    OffsetMetadataTooLarge = 12,
    CoordinatorNotAvailable = 15,
    NotCoordinator = 16,
    InvalidTopic = 17,
    NotEnoughReplicas = 19,
    InvalidRequiredAcks = 21,
    IllegalGeneration = 22,
    InconsistentGroupProtocol = 23,
    InvalidGroupId = 24,
    UnknownMemberId = 25,
    InvalidSessionTimeout = 26,
    RebalanceInProgress = 27,
    InvalidCommitOffsetSize = 28,
    TopicAuthorizationFailed = 29,
    GroupAuthorizationFailed = 30,
    ClusterAuthorizationFailed = 31,
    UnsupportedSaslMechanism = 33,
    IllegalSaslState = 34,
    UnsupportedVersion = 35,
    TopicAlreadyExists = 36,
    InvalidConfig = 40,
    InvalidRequest = 42,
    UnsupportedForMessageFormat = 43,
    PolicyViolation = 44,
    OutOfOrderSequenceNumber = 45,
    TransactionalIdAuthorizationFailed = 53,
    KafkaStorageError = 56,
    SaslAuthenticationFailed = 58,
    NonEmptyGroup = 68,
    GroupIdNotFound = 69,
    TopicDeletionDisabled = 73,
    UnsupportedCompressionType = 76,
    MemberIdRequired = 79,
    GroupMaxSizeReached = 81,
    FencedInstanceId = 82,
    InvalidRecord = 87,
}

/// An error code with its cause. Only some responses can carry the message.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Refusal {
    pub code: ErrorCode,
    pub message: String,
}

impl ErrorCode {
    pub fn because(self, why: impl ToString) -> Refusal {
        Refusal { code: self, message: why.to_string() }
    }

    /// Returns true if a producer sends the batch again.
    pub fn is_retriable(self) -> bool {
        matches!(
            self,
            Self::CorruptMessage | Self::UnknownTopicOrPartition | Self::RequestTimedOut | Self::NotEnoughReplicas
        )
    }

    /// Returns the code of an outcome.
    pub fn of<T>(outcome: &Result<T, Refusal>) -> Self {
        outcome.as_ref().err().map_or(Self::None, |refusal| refusal.code)
    }
}

impl From<BatchError> for Refusal {
    fn from(error: BatchError) -> Self {
        let code = match error {
            BatchError::OldFormat => ErrorCode::UnsupportedForMessageFormat,
            BatchError::Checksum => ErrorCode::CorruptMessage,
            BatchError::Codec => ErrorCode::UnsupportedCompressionType,
            BatchError::Transactional => ErrorCode::TransactionalIdAuthorizationFailed,
            BatchError::Malformed(_) => ErrorCode::InvalidRecord,
        };
        code.because(error)
    }
}

/// Returns the message of a failed outcome.
pub(crate) fn message_of<T>(outcome: &Result<T, Refusal>) -> Option<&str> {
    outcome.as_ref().err().map(|refusal| refusal.message.as_str())
}
