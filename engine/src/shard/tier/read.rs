//! Reads of evicted records from the tier. Each request fetches as much as one reply can hold.

use model::limits::{BATCH_METERED_BYTES_MAX, BATCH_RECORDS_MAX};
use model::{Failure, Unavailable};
use tiering::TierQuery;

use crate::event::{Effect, Effects, LogReadId, Reply, TierJob, VerifiedFrames};
use crate::shard::Shard;
use crate::shard::read::{PendingRead, ReadConsumer};

impl Shard {
    /// Starts fetching a read's records from the tier.
    pub(crate) fn read_tier(&mut self, read: PendingRead, effects: &mut Effects) {
        self.last_read_id += 1;
        let (target, limits) = (read.target(), read.limits());
        let at_most = |limit: Option<u64>, per_batch: u64| {
            let per_reply = limits.batches.clamp(1, BATCHES_MAX) as u64 * per_batch;
            u32::try_from(limit.unwrap_or(u64::MAX).min(per_reply)).expect("a reply is at most a few MiB")
        };
        let wanted = TierQuery {
            group: target.group,
            stream: target.incarnation.expect("a pending read has a resolved stream"),
            from_seq_num: read.next_seq_num(),
            arrived_s: read.arrived_s(),
            bytes_max: at_most(limits.bytes, BATCH_METERED_BYTES_MAX),
            records_max: at_most(limits.count, BATCH_RECORDS_MAX as u64),
        };
        self.reads.insert(LogReadId(self.last_read_id), ReadConsumer::Tier(read));
        self.stats.tier_reads_total += 1;
        effects.push(Effect::Tier(TierJob::Read(self.last_read_id, wanted)));
    }

    /// Handles a completed read from the tier.
    pub(super) fn on_tier_read(
        &mut self,
        id: u64,
        result: Result<VerifiedFrames, tiering::TierError>,
        effects: &mut Effects,
    ) {
        let Some(ReadConsumer::Tier(read)) = self.reads.remove(&LogReadId(id)) else {
            unreachable!("only requested reads complete")
        };
        let shard = self.config.shard.0;
        match result {
            _ if read.is_cancelled() => {}
            Ok(VerifiedFrames { frames, bytes }) => {
                self.work.add(frames.len() as u64);
                let problem = format!("shard {shard}: the requested records are missing from the tier or corrupt");
                self.continue_read_with(read, (&frames, bytes), problem, effects);
            }
            Err(tiering::TierError::Unavailable(_)) => {
                effects.reply(read.to(), Reply::Failed(Unavailable::TierUnreachable.into()))
            }
            Err(tiering::TierError::Lost(problem)) => {
                let problem = format!(
                    "shard {shard}: the records from sequence number {} are corrupt or missing in the tier: \
                     {problem}",
                    read.next_seq_num()
                );
                effects.reply(read.to(), Reply::Failed(Failure::Corrupt(problem)));
            }
        }
    }
}

/// The maximum number of batches per tier read. Every frame has at least one record, so these batches, with the rows at
/// both ends, fit a step's scan budget.
const BATCHES_MAX: usize = 4;
