//! Runs a tenant's pipeline on one part of a request.

use bytes::Bytes;
use millpond_core::limits::{ENTRY_BYTES_MAX, LARGE_ENTRY_BYTES_MAX, LINE_BYTES_MAX, PIPELINE_TIME_PER_MIB};
use millpond_core::pipelines::{Pace, Pipeline, PipelineOutput, RunError, RunOptions};
use millpond_core::protocol::kafka::{Payload, TOPIC_LABEL};
use millpond_core::protocol::{ProtocolError, RequestBodyFormat, TimestampBounds};
use millpond_core::record::StreamRecords;
use millpond_core::shard::{Command, SubBatchSequence};

use super::encode_batch;

/// What the records of a request are, which decides how a pipeline treats them.
#[derive(Clone, Copy, Debug)]
pub(super) enum PipelineInput {
    Lines {
        may_be_split: bool,
    },
    /// The records that were decoded from a topic's messages. They pass the whole pipeline, as over HTTP.
    Payloads,
    /// A raw topic's messages, which are only redacted.
    Messages {
        line_max: usize,
    },
}

impl PipelineInput {
    /// Loki's clients send lines as they are. `send` and the agent use their protocol, but are lenient.
    pub(super) fn of(kind: RequestBodyFormat, is_lenient: bool) -> Self {
        let is_loki = matches!(kind, RequestBodyFormat::LokiProtobuf | RequestBodyFormat::LokiJson);
        Self::Lines { may_be_split: is_lenient || !is_loki }
    }

    /// Returns the pipeline's output for one part, and its batch. That must fit in one Raft entry, which compression normally ensures.
    pub(super) fn run(
        self,
        pipeline: &Pipeline,
        tenant: &str,
        part: &[StreamRecords],
        bounds: &TimestampBounds,
        pace: &Pace<'_>,
    ) -> Result<(PipelineOutput, Bytes), ProtocolError> {
        let may_be_large = matches!(self, Self::Messages { line_max } if line_max > LINE_BYTES_MAX);
        let entry_bytes_max = if may_be_large { LARGE_ENTRY_BYTES_MAX } else { ENTRY_BYTES_MAX };
        let bound = entry_bytes_max - Command::BATCH_OVERHEAD - Command::SUB_BATCH_OVERHEAD - SubBatchSequence::BYTES;
        for sheds in [false, true] {
            let run = |may_be_split| pipeline.run_at(part, bounds, RunOptions { may_be_split, sheds }, pace);
            let output = match self {
                Self::Lines { may_be_split } => run(may_be_split),
                Self::Payloads => run(true).map(|output| marked(part, output)),
                Self::Messages { .. } if sheds => break,
                Self::Messages { line_max } => pipeline.redact(part, bounds, line_max, pace),
            };
            match output {
                Ok(output) => {
                    let batch = encode_batch(tenant, &output.0);
                    if batch.len() <= bound {
                        return Ok((output, batch));
                    }
                }
                Err(RunError::OutputTooLarge) => {}
                Err(RunError::BinaryRefused) => return Err(ProtocolError::BinaryRefused),
                Err(RunError::Stopped) => {
                    let what = "seconds of work for each MiB in the tenant's pipeline; make its patterns match less text, as `[\\w.]+@` \
                                does instead of `\\S+@`";
                    return Err(ProtocolError::TooLarge { what, bound: PIPELINE_TIME_PER_MIB.as_secs() as usize });
                }
            }
        }
        let what =
            "bytes for one shard after the tenant's pipeline; send smaller requests, or make the pipeline add less";
        Err(ProtocolError::TooLarge { what, bound })
    }
}

/// Makes the output messages of the topic that `part` was sent to.
fn marked(part: &[StreamRecords], mut output: PipelineOutput) -> PipelineOutput {
    if let Some(StreamRecords { labels, records }) = part.first()
        && let Some(topic) = labels.get(TOPIC_LABEL)
        && let Some(payload) = records.first().and_then(|record| Payload::of_fields(&record.metadata))
    {
        payload.mark(topic, &mut output.0);
    }
    output
}
