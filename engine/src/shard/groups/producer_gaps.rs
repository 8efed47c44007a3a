//! The gaps in the sequence numbers of Kafka producers that a leader has seen.
//!
//! A previous leader may have refused the batch that a gap lacks, and may respond long after the election. librdkafka
//! can then send its next batch to the new leader before it repeats that one. After `OUT_OF_ORDER_SEQUENCE_NUMBER`, it
//! would raise its epoch, and store the unacknowledged batches of all partitions again (librdkafka issue 4953).
//!
//! A leader therefore treats each gap as temporary for a few seconds, from the first time that it sees it.

use std::collections::BTreeMap;

use model::StreamId;

/// The time at which each gap was first seen, by partition and producer ID.
#[derive(Debug, Default)]
pub(crate) struct ProducerGaps(BTreeMap<(StreamId, u64), u64>);

impl ProducerGaps {
    /// Records that a producer's batch does not follow its last one. Returns true while the gap counts as temporary.
    pub(crate) fn observe(&mut self, now_us: u64, stream: StreamId, producer_id: u64) -> bool {
        let is_recent = |seen_us: u64| now_us < seen_us + GRACE_US;
        if let Some(seen_us) = self.0.get(&(stream, producer_id)) {
            return is_recent(*seen_us);
        }
        if self.0.len() >= GAPS_MAX {
            self.0.retain(|_, seen_us| is_recent(*seen_us));
        }
        let of_partition = self.0.range((stream, 0)..=(stream, u64::MAX));
        let recent_count = of_partition.filter(|(_, seen_us)| is_recent(**seen_us)).count();
        let has_room = self.0.len() < GAPS_MAX && recent_count < PARTITION_GAPS_MAX;
        if has_room {
            self.0.insert((stream, producer_id), now_us);
        }
        has_room
    }

    /// Records that a producer's batch was accepted, which ends its gap.
    pub(crate) fn close(&mut self, stream: StreamId, producer_id: u64) {
        self.0.remove(&(stream, producer_id));
    }
}

/// The time for which a gap gets a retriable error.
pub(crate) const GRACE_US: u64 = 5_000_000;
/// The gaps that the leader of a group remembers. It then forgets the lasting ones, or else reports a new gap at once.
const GAPS_MAX: usize = 1024;
/// The temporary gaps of one partition, so that its producers cannot take all places.
const PARTITION_GAPS_MAX: usize = 128;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_gaps_of_one_partition_leave_room_for_others() {
        let mut gaps = ProducerGaps::default();
        let temporary_count = (0..2 * GAPS_MAX as u64).filter(|id| gaps.observe(0, StreamId(1), *id)).count();
        assert_eq!(temporary_count, PARTITION_GAPS_MAX);
        assert!(gaps.observe(0, StreamId(2), 0));
    }

    #[test]
    fn lasting_gaps_make_room_for_new_ones() {
        let mut gaps = ProducerGaps::default();
        assert!((0..GAPS_MAX as u64).all(|id| gaps.observe(0, StreamId(id), 0)));
        assert!(!gaps.observe(0, StreamId(0), 1));
        assert!(gaps.observe(GRACE_US, StreamId(0), 1));
    }
}
