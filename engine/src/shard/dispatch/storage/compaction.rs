//! The shard's side of key compaction: serves the requests of the compaction job (`crate::compaction`).
//!
//! In each *pass*, the job reads one stream and appends the surviving records to hidden streams, the *parts* of its
//! base. With a tier, the stream switches to a part only once the tier could restore it.

use bytes::Bytes;
use model::claim::CreateToken;
use model::{BasinName, Failure, Holder, Unavailable};

use crate::compaction::schedule::Urgency;
use crate::event::{CompactionRequest, PassId, Read, ReadLimits, ReadStart, Reply, ReplyTo, Target, Watch, WatchMode};
use crate::format::frame::FrameHeader;
use crate::shard::Dispatcher;
use crate::shard::config::{CONTROL_BYTES_MAX, SWITCH_BYTES_MAX};
use crate::shard::group_slot::GroupSlot;
use crate::shard::groups::bases::TierProgress;
use crate::shard::groups::lookup::StreamRef;
use crate::shard::groups::now_s;
use crate::shard::groups::step::Step;
use crate::shard::log::space::WritePurpose;

impl Dispatcher {
    pub(crate) fn handle_compaction(&mut self, step: &mut Step<'_>, to: ReplyTo, request: CompactionRequest) {
        let result = match request {
            _ if step.cx.is_draining => Err(Unavailable::Draining.into()),
            CompactionRequest::Begin(cursor, filter) => {
                let urgency = self.compaction_urgency(step);
                let result = step.groups.begin_pass(step.cx, step.now, cursor, filter, urgency);
                return step.effects.reply(to, Reply::Compaction(Box::new(result)));
            }
            CompactionRequest::Read { pass, from_seq_num, end_seq_num } => {
                let read = self.pass_target(step, pass).map(|target| pass_read(target, from_seq_num, end_seq_num));
                read.map(|read| self.read(step, to, read))
            }
            CompactionRequest::Aborted { pass, from_seq_num } => self.pass_target(step, pass).map(|target| {
                let watch = Watch::of_one(target, WatchMode::Aborted { from_seq_num });
                self.reader.watch(step, to, watch);
            }),
            CompactionRequest::Append { pass, frames } => self.append_to_base(step, to, pass, &frames),
            CompactionRequest::CompletePart { pass, summary } => self.end_part(step, to, pass, |step, slot| {
                step.groups.complete_part(step.cx, step.now, slot, pass, summary)
            }),
            CompactionRequest::Finish { pass, outcome } => self
                .end_part(step, to, pass, |step, slot| step.groups.finish_pass(step.cx, step.now, slot, pass, outcome)),
        };
        if let Err(failure) = result {
            step.effects.reply(to, Reply::Failed(failure));
        }
    }

    /// Handles a part whose deadline has passed. The open extent must have space for a switch.
    pub(crate) fn process_due_base(&mut self, step: &mut Step<'_>, StreamRef { slot, id }: StreamRef) {
        let tier = self.tier_progress(step, slot);
        let needs_check = step.process_due_base(StreamRef { slot, id }, tier);
        step.groups[slot].applied.streams.set_deadline(id, if needs_check { now_s(step.now) + 1 } else { 0 });
    }

    fn compaction_urgency(&self, step: &Step<'_>) -> Urgency {
        let config = &step.cx.config;
        let log = &*step.log;
        if config.has_tier {
            // The log is only a cache of the tier, and is normally almost full.
            Urgency::Normal
        } else if !log.has_log_space(log.free_bytes(), WritePurpose::Data)
            || !step.groups.slots().all(|slot| self.replicator.quorum_has_space(slot, WritePurpose::Data))
        {
            Urgency::LogFull
        } else if log.is_space_low() || log.appendable_bytes() < log.data_capacity_bytes(config) / SHORT_SPACE_DIVISOR {
            Urgency::SpaceShort
        } else {
            Urgency::Normal
        }
    }

    fn pass_target(&mut self, step: &mut Step<'_>, pass: PassId) -> Result<Target, Failure> {
        let (stream_ref, _) = step.groups.resolve_pass(step.now, pass)?;
        let stream = step.groups.stream(stream_ref).applied;
        Ok(Target {
            group: pass.group,
            basin_id: stream.basin,
            // A data group does not know the names of basins. This one appears only in error messages.
            basin: BasinName::try_from("of-a-compaction-pass").expect("a valid name"),
            stream: stream.name.clone(),
            stream_id: Some(stream.id),
            create_token: CreateToken::default(),
            holder: Holder::ANONYMOUS,
        })
    }

    fn append_to_base(
        &mut self,
        step: &mut Step<'_>,
        to: ReplyTo,
        pass: PassId,
        frames: &[(FrameHeader, Bytes)],
    ) -> Result<(), Failure> {
        let (StreamRef { slot, .. }, base) = step.groups.resolve_pass(step.now, pass)?;
        self.check_space(step, step.groups[slot].id, WritePurpose::Compaction).map_err(|(failure, _)| failure)?;
        let base = match base {
            Some(base) => base,
            None => step.stage_base(slot, pass)?,
        };
        step.stage_base_frames(StreamRef { slot, id: base }, pass, frames, to)
    }

    /// Lets `end` complete or discard the open part of a pass, and switches to the parts that are ready.
    fn end_part(
        &mut self,
        step: &mut Step<'_>,
        to: ReplyTo,
        pass: PassId,
        end: impl FnOnce(&mut Step<'_>, GroupSlot) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let (stream_ref @ StreamRef { slot, .. }, _) = step.groups.resolve_pass(step.now, pass)?;
        end(step, slot)?;
        let tier = self.tier_progress(step, slot);
        step.switch_if_ready(stream_ref, tier);
        step.effects.reply(to, Reply::Done);
        Ok(())
    }

    fn tier_progress(&self, step: &Step<'_>, slot: GroupSlot) -> TierProgress {
        let tiered_index =
            || self.tier.next_catalog_listed_index(&step.groups[slot]).min(self.tier.catalog_index(slot));
        let restorable_index = if step.cx.config.has_tier { tiered_index() } else { u64::MAX };
        TierProgress { restorable_index, is_writing_catalog: self.tier.cataloged_slot() == Some(slot) }
    }
}

/// Returns the maximum number of bytes that `request` adds to the open extent.
pub(crate) fn compaction_bytes_max(request: &CompactionRequest) -> usize {
    match request {
        CompactionRequest::Begin(..) | CompactionRequest::Read { .. } | CompactionRequest::Aborted { .. } => 0,
        CompactionRequest::Append { frames, .. } => {
            CONTROL_BYTES_MAX + frames.iter().map(|(header, _)| header.frame_bytes()).sum::<usize>()
        }
        CompactionRequest::CompletePart { .. } | CompactionRequest::Finish { .. } => SWITCH_BYTES_MAX,
    }
}

fn pass_read(target: Target, from_seq_num: u64, end_seq_num: u64) -> Read {
    let start = ReadStart::SeqNum(from_seq_num);
    let end_seq_num = Some(end_seq_num);
    let limits = ReadLimits { batches: READ_BATCHES, whole_frames: true, end_seq_num, ..ReadLimits::default() };
    Read { clamp: false, may_follow: false, ..Read::new(target, start, limits) }
}

/// Passes start early once appends have less than one part in this many of the log left.
const SHORT_SPACE_DIVISOR: u64 = 8;
/// The size of one read, in batches of up to 1 MiB.
const READ_BATCHES: usize = 4;
