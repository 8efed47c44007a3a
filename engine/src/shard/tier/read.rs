//! Reads of evicted records from the tier. Each request fetches as much as one reply can hold.

use model::limits::{BATCH_METERED_BYTES_MAX, BATCH_RECORDS_MAX};
use model::{Failure, Unavailable};
use tiering::Wanted;

use crate::event::{Effect, Effects, LogReadId, Proved, Reply, TierJob};
use crate::shard::Shard;
use crate::shard::read::{PendingRead, Waiting};

impl Shard {
    /// Starts fetching a read's records from the tier.
    pub(crate) fn read_tier(&mut self, read: PendingRead, effects: &mut Effects) {
        self.last_read += 1;
        let (target, limits) = (read.target(), read.limits());
        let at_most = |limit: Option<u64>, of_batch: u64| {
            let of_answer = limits.batches.clamp(1, BATCHES_MAX) as u64 * of_batch;
            u32::try_from(limit.unwrap_or(u64::MAX).min(of_answer)).expect("a reply is at most a few MiB")
        };
        let wanted = Wanted {
            group: target.group,
            stream: target.incarnation.expect("a pending read has a resolved stream"),
            from_seq_num: read.next(),
            arrived_s: read.arrived_s(),
            bytes_max: at_most(limits.bytes, BATCH_METERED_BYTES_MAX),
            records_max: at_most(limits.count, BATCH_RECORDS_MAX as u64),
        };
        self.reads.insert(LogReadId(self.last_read), Waiting::Tier(read));
        self.stats.tier_reads_total += 1;
        effects.push(Effect::Tier(TierJob::Read(self.last_read, wanted)));
    }

    /// Handles a completed read from the tier.
    pub(super) fn tier_read(&mut self, id: u64, result: Result<Proved, tiering::Failure>, effects: &mut Effects) {
        let Some(Waiting::Tier(read)) = self.reads.remove(&LogReadId(id)) else {
            unreachable!("only requested reads complete")
        };
        let shard = self.config.shard.0;
        match result {
            _ if read.is_cancelled() => {}
            Ok(Proved { frames, bytes }) => {
                self.work.add(frames.len() as u64);
                let what = format!("shard {shard}: the requested records are missing from the tier or corrupt");
                self.go_on_with(read, (&frames, bytes), what, effects);
            }
            Err(tiering::Failure::NotNow(_)) => effects.reply(read.to(), Reply::Failed(Unavailable::TierAway.into())),
            Err(tiering::Failure::Lost(what)) => {
                let what = format!(
                    "shard {shard}: the records from sequence number {} are corrupt or missing in the tier: \
                     {what}",
                    read.next()
                );
                effects.reply(read.to(), Reply::Failed(Failure::Corrupt(what)));
            }
        }
    }
}

/// The maximum number of batches per tier read. Every frame has at least one record, so these batches, with the rows at
/// both ends, fit a step's scan budget.
const BATCHES_MAX: usize = 4;
