//! Admission of Kafka batches. Checks a batch against the leader's view of its partition, and assigns its offsets. It
//! modifies no state.

use coordinators::producers::{Guard, ProducedBatch, SequenceCheck};
use model::Position;
use model::config::{PartitionBinding, ResolvedStreamConfig};
use model::kafka::{ErrorCode, KafkaBatch, TopicId};

use crate::stream::pending::StreamView;

/// The decision about an acceptable batch. The positions are those of the first record and of the end of the batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Admission {
    /// The batch is new. Its timestamps are running maxima, like those of S2 records.
    Append(Position, Position),
    /// The batch is a retry of the batch at these offsets. Both timestamps are the highest one in that batch.
    Duplicate(Position, Position),
}

/// Admits a batch for the topic with this ID.
///
/// # Errors
///
/// The refusal. It may be sent to the client only once the state on which it is based is durable.
pub(crate) fn admit_produce(
    stream: StreamView<'_>,
    topic: TopicId,
    batch: &KafkaBatch,
    guard: Option<Guard>,
) -> Result<Admission, ErrorCode> {
    let PartitionBinding { new_producer_id_min, .. } = require_binding(stream, topic)?;
    if stream.applied.cipher.is_some() {
        return Err(ErrorCode::InvalidTopicException);
    }
    let header = batch.header();
    let next = stream.next();
    let count = u64::from(header.records_count);
    if let Some(produced) = ProducedBatch::of(&header, next.seq_num) {
        let producers = stream.applied.producers();
        match producers.check(stream.pending_events(), &produced, guard, unsigned(new_producer_id_min)) {
            SequenceCheck::Append => {}
            SequenceCheck::Duplicate(original) => {
                let first = Position { seq_num: original.base_offset, timestamp: unsigned(original.max_timestamp) };
                return Ok(Admission::Duplicate(first, Position { seq_num: first.seq_num + count, ..first }));
            }
            SequenceCheck::Refuse(code) => return Err(code),
        }
    }
    // Kafka's offsets are signed.
    let end = next.seq_num.checked_add(count).filter(|end| i64::try_from(*end).is_ok());
    let at = |seq_num, timestamp| Position { seq_num, timestamp: next.timestamp.max(unsigned(timestamp)) };
    let end = at(end.ok_or(ErrorCode::PolicyViolation)?, header.max_timestamp);
    Ok(Admission::Append(at(next.seq_num, batch.first_timestamp()), end))
}

/// Returns the binding of a stream to the topic with this ID.
///
/// # Errors
///
/// UNKNOWN_TOPIC_OR_PARTITION unless both the applied and the pending binding are to that topic.
pub(crate) fn require_binding(stream: StreamView<'_>, topic: TopicId) -> Result<PartitionBinding, ErrorCode> {
    let binding = |config: &ResolvedStreamConfig| config.partition.filter(|binding| binding.topic_id == topic);
    // While a new binding is pending, the producer state still belongs to the previous topic.
    binding(&stream.applied.config).and(binding(stream.config())).ok_or(ErrorCode::UnknownTopicOrPartition)
}

fn unsigned(value: i64) -> u64 {
    u64::try_from(value).unwrap_or(0)
}
