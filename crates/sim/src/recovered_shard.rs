//! A read-only shard for inspecting the result of recovery through the normal request interface.
//!
//! It starts like any other shard, but its writes are discarded.

use engine::event::{
    BasinChange, Effect, Effects, Event, Now, Op, Read, ReadFailure, ReadLimits, ReadReply, ReadStart, Reply, ReplyTo,
    Request, Target, TierDone, TierJob, VerifiedFrames,
};
use engine::shard::{LogImage, RecoveryError, RecoverySummary, Shard, ShardConfig};
use model::BasinId;
use tiering::ChunkRegistry;

use crate::disk::Disk;

/// A shard recovered from a disk image.
#[derive(Debug)]
pub(crate) struct RecoveredShard {
    shard: Shard,
    /// The recovery report.
    pub recovered: RecoverySummary,
    /// The basins that the shard published when it started.
    pub basins: Vec<BasinId>,
    known_chunks: ChunkRegistry,
    now: Now,
    last_token: u64,
}

impl RecoveredShard {
    /// Recovers a shard from `disk`.
    ///
    /// # Errors
    ///
    /// Fails if recovery rejects the disk.
    pub(crate) fn recover(config: ShardConfig, disk: &Disk, now: Now) -> Result<Self, RecoveryError> {
        let (mut shard, recovered) = Shard::recover(config, disk)?;
        let mut effects = Effects::default();
        let mut known_chunks = ChunkRegistry::default();
        let mut basins = Vec::new();
        shard.start(now, &mut effects);
        for effect in effects.drain() {
            if let Effect::Tier(TierJob::UpdateChunks(group, change)) = effect {
                known_chunks.apply(group, change);
            } else if let Effect::PublishBasin(BasinChange::Put(info)) = effect {
                basins.push(info.id);
            }
        }
        Ok(Self { shard, recovered, basins, known_chunks, now, last_token: 0 })
    }

    /// Returns the start time on the shard's monotonic clock, in microseconds.
    #[must_use]
    pub(crate) const fn started_us(&self) -> u64 {
        self.now.mono_us
    }

    /// Returns the number of streams.
    #[must_use]
    pub(crate) fn streams_count(&self) -> u64 {
        self.shard.stats().streams_count
    }

    /// Performs a request. Returns `None` if the reply would have to wait for a write.
    pub(crate) fn execute(&mut self, disk: &Disk, op: Op) -> Option<Reply> {
        self.last_token += 1;
        let reply_to = ReplyTo { worker: 0, token: self.last_token };
        let mut effects = Effects::default();
        let request = Request { reply_to, arrived_us: self.now.mono_us, forwarded_by: None, op };
        self.shard.step(self.now, Event::Request(request), &mut effects);
        // Background work, such as a search for expired records, can read in the same step as the request.
        let mut log_reads = Vec::new();
        let mut table_reads = Vec::new();
        let mut tier_reads = Vec::new();
        loop {
            let mut pauses = false;
            for effect in effects.drain() {
                match effect {
                    Effect::Reply { to, reply } if to == reply_to => return Some(reply),
                    Effect::ReadLog { id, segment, offset, len } => log_reads.push((id, segment, offset, len)),
                    Effect::ReadTable { id, table, offset, len } => table_reads.push((id, table, offset, len)),
                    Effect::Tier(TierJob::Read(id, wanted)) => tier_reads.push((id, wanted)),
                    Effect::Pause => pauses = true,
                    Effect::Reply { .. }
                    | Effect::Table(_)
                    | Effect::Tier(_)
                    | Effect::PublishBasin(_)
                    | Effect::PublishToken(_)
                    | Effect::PublishRows(_)
                    | Effect::RaiseLevel(_)
                    | Effect::LogEviction(_)
                    | Effect::PublishLeader { .. }
                    | Effect::PublishReplicas
                    | Effect::WriteExtent { .. }
                    | Effect::PrepareSegment { .. }
                    | Effect::RemoveSegment(_)
                    | Effect::EraseSegment(_)
                    | Effect::Checkpoint(_)
                    | Effect::SetTimer { .. }
                    | Effect::SendPeer { .. }
                    | Effect::SendHeartbeat { .. }
                    | Effect::SendGroup { .. } => {}
                }
            }
            if let Some((id, wanted)) = tier_reads.pop() {
                let result = VerifiedFrames::find(&disk.tier.chunks, &self.known_chunks, &wanted);
                self.shard.step(self.now, Event::Tier(TierDone::Read(id, result)), &mut effects);
                continue;
            }
            if let Some((id, table, offset, len)) = table_reads.pop() {
                let offset = usize::try_from(offset).expect("tables fit memory");
                let bytes = bytes::Bytes::copy_from_slice(disk.table_bytes(table, offset, len as usize));
                self.shard.step(self.now, Event::LogRead { id, result: Ok(bytes) }, &mut effects);
                continue;
            }
            if pauses && log_reads.is_empty() {
                self.shard.step(self.now, Event::Resumed, &mut effects);
                continue;
            }
            let (id, segment, offset, len) = log_reads.pop()?;
            let offset = usize::try_from(offset).expect("segments fit memory");
            let bytes = disk.bytes(segment).get(offset..offset + len as usize);
            let result =
                bytes.map(bytes::Bytes::copy_from_slice).ok_or_else(|| ReadFailure::Device("no such file".to_owned()));
            self.shard.step(self.now, Event::LogRead { id, result }, &mut effects);
        }
    }

    /// Reads a stream starting at sequence number `from`.
    pub(crate) fn read(&mut self, disk: &Disk, target: Target, from: u64) -> Option<Reply> {
        self.execute(disk, read_from(target, from))
    }
}

/// Builds a read request that starts at sequence number `from`.
#[must_use]
pub(crate) fn read_from(target: Target, from: u64) -> Op {
    let limits = ReadLimits { batches: 4, ..ReadLimits::default() };
    let start = ReadStart::SeqNum(from);
    Op::Read(Read { clamp: false, ..Read::new(target, start, limits) })
}

/// Returns true if the read has reached the tail.
#[must_use]
pub(crate) const fn is_at_end(reply: &ReadReply) -> bool {
    reply.next_seq_num >= reply.tail.seq_num
}
