//! Handles read requests and completed device reads, and passes stalled reads to the component that can continue them.

use bytes::Bytes;
use model::planted_bugs::planted;

use crate::event::{Follow, LogReadId, Read, ReadFailure, Reply, ReplyTo, StreamSpec, Target};
use crate::log::SegmentNo;
use crate::read::waiters::Waiter;
use crate::shard::Dispatcher;
use crate::shard::groups::group::{ApplyPoint, not_leader_reply};
use crate::shard::groups::lookup::{PendingFailure, StreamRef, not_found, stream_deleting};
use crate::shard::groups::step::Step;
use crate::shard::index::IndexRead;
use crate::shard::read::disk::LogRanges;
use crate::shard::read::search::ReadMode;
use crate::shard::read::{PendingRead, ReadInput, ReadStall, is_peer_read, position_read};
use crate::shard::repair::salvage::Purpose;
use crate::stream::pending::PendingStatus;

impl Dispatcher {
    pub(crate) fn check_tail(&mut self, step: &mut Step<'_>, to: ReplyTo, target: &Target, create: Option<StreamSpec>) {
        match self.resolve_to_read(step, to, target, create) {
            Err(failure) => step.fail(to, failure),
            Ok(stream_ref) => {
                let stream = step.groups.stream(stream_ref);
                let reply = Reply::Tail(planted!(stream.applied.tail, TailUncommitted => stream.next()));
                // A stream whose creation is pending is empty, but must not be visible before it is durable.
                let apply_point =
                    if stream.is_visible() { ApplyPoint::Immediate } else { step.groups.apply_point(stream_ref) };
                step.reply_after(apply_point, to, reply);
            }
        }
    }

    /// Returns the stream to read. Creates a missing stream if `create` is given.
    fn resolve_to_read(
        &mut self,
        step: &mut Step<'_>,
        to: ReplyTo,
        target: &Target,
        create: Option<StreamSpec>,
    ) -> Result<StreamRef, PendingFailure> {
        match step.groups.find_stream(step.cx, target)? {
            Some(stream_ref) => match step.groups.stream(stream_ref).status() {
                PendingStatus::Creating | PendingStatus::Active | PendingStatus::DeletePending => Ok(stream_ref),
                PendingStatus::CreateAndDeletePending => {
                    Err((stream_deleting(target), step.groups.apply_point(stream_ref)))
                }
                // A snapshot includes the stream until it is purged. A group that needs the snapshot for its quorum
                // could not purge it first.
                PendingStatus::Deleting if is_peer_read(to) => Ok(stream_ref),
                PendingStatus::Deleting => Err((stream_deleting(target), ApplyPoint::Immediate)),
            },
            None => match create {
                Some(spec) => self.stage_create(step, target, spec, None, None),
                None => Err((not_found(target), ApplyPoint::Immediate)),
            },
        }
    }

    pub(crate) fn read(&mut self, step: &mut Step<'_>, to: ReplyTo, read: Read) {
        self.read_in_mode(step, to, read, ReadMode::Records);
    }

    pub(crate) fn read_in_mode(&mut self, step: &mut Step<'_>, to: ReplyTo, mut read: Read, mode: ReadMode) {
        let stream_ref = match self.resolve_to_read(step, to, &read.target, read.create.take()) {
            Ok(stream_ref) => stream_ref,
            Err(failure) => return step.fail(to, failure),
        };
        if let Some(read) = position_read(step, to, stream_ref, read) {
            self.run_read(step, read.with_mode(mode));
        }
    }

    /// Advances a read until it has a reply or waits for a device or a peer.
    pub(crate) fn run_read(&mut self, step: &mut Step<'_>, read: PendingRead) {
        let stall = self.reader.advance_read(step, &mut self.indexer, read, ReadInput::Nothing);
        self.resolve_stall(step, stall);
    }

    fn resolve_stall(&mut self, step: &mut Step<'_>, stall: Option<ReadStall>) {
        match stall {
            Some(ReadStall::Corrupt(read, segment, problem)) => self.start_read_repair(step, read, segment, problem),
            Some(ReadStall::Fetch(read, segment, ranges)) => self.start_log_read(step, read, segment, ranges),
            Some(ReadStall::Tiered(mut read, placeholder)) => {
                let is_sent = placeholder.is_some_and(|frame| self.replicator.forward_placeholder(&mut read, &frame));
                if !is_sent {
                    self.read_tier(step, read);
                }
            }
            None => {}
        }
    }

    /// Serves a tailing read, or makes it wait for new records.
    pub(crate) fn follow(&mut self, step: &mut Step<'_>, to: ReplyTo, follow: Follow) {
        if let Some(read) = self.reader.wait_or_read(step, to, follow) {
            self.replicator.skip_confirmation(to);
            self.run_read(step, read);
        }
    }

    /// Handles a completed read of the log or of a table.
    pub(crate) fn on_log_read(&mut self, step: &mut Step<'_>, id: LogReadId, result: Result<Bytes, ReadFailure>) {
        step.log.end_read();
        if let Some(read) = self.indexer.take_index_read(id) {
            let may_unblock_writes = !matches!(read, IndexRead::LivenessScan(_));
            if let Some(row) = self.indexer.on_index_read(step, read, result) {
                self.salvage_row(step, row, Purpose::Relocation);
            }
            if may_unblock_writes {
                self.retry_deferred(step);
            }
        } else if let Some((to, base)) = self.replicator.take_peer_read(id) {
            self.replicator.on_catch_up_read(to, base, result);
        } else if let Some(search) = self.subscriptions.take_search(id) {
            self.subscriptions.on_block_read(step, &mut self.indexer, search, result);
        } else if self.scrubber.is_reading(id) {
            self.on_scrub_read(step, result);
        } else if self.replicator.is_relocation_read(id) {
            self.replicator.on_relocation_read(step.now.mono_us, result);
        } else {
            let stall = self.reader.on_device_read(step, &mut self.indexer, id, result);
            self.resolve_stall(step, stall);
            self.serve_queued_reads(step);
        }
    }

    /// Continues the reads that have waited for the read budget, within the step's budget.
    pub(crate) fn serve_queued_reads(&mut self, step: &mut Step<'_>) {
        while step.cx.work.units() < QUEUED_WORK_MAX
            && let Some(read) = self.reader.dequeue(&step.cx.config)
        {
            step.cx.work.add(1);
            self.run_read(step, read);
        }
    }

    fn start_log_read(&mut self, step: &mut Step<'_>, mut read: PendingRead, segment: SegmentNo, ranges: LogRanges) {
        let uploaded_through = step.groups.uploaded_through(read.target().group);
        if step.cx.config.has_tier
            && segment <= uploaded_through
            && self.replicator.send_placeholders(step.log, &mut read, uploaded_through)
        {
            return;
        }
        if step.cx.config.has_tier && (!step.log.has_frames_at(ranges[0].start) || read.prefers_tier(step)) {
            return self.read_tier(step, read);
        }
        self.reader.read_log(step, read, ranges);
    }

    /// Serves woken readers within the step's budget.
    pub(crate) fn serve_woken(&mut self, step: &mut Step<'_>) {
        let mut serves_watch = false;
        while step.cx.work.units() < WOKEN_WORK_MAX && self.reader.has_woken() {
            // Follows and watches take turns, so that neither kind can starve the other.
            serves_watch = !serves_watch;
            if serves_watch && self.reader.serve_woken_watch(step) {
                continue;
            }
            let Some(Waiter { to, follow }) = self.reader.pop_woken() else { continue };
            let group = step.groups.slot(follow.target.group).map(|slot| &step.groups[slot]);
            if group.is_some_and(|group| {
                group.leader_state.is_some() || (self.replicator.is_follower_read(to) && group.may_serve_records())
            }) {
                self.follow(step, to, follow);
            } else {
                step.cx.work.add(1);
                step.effects.reply(to, not_leader_reply());
            }
        }
    }
}

/// A step serves another woken reader only while its work is below this.
const WOKEN_WORK_MAX: u64 = 4_096;
/// The same for queued reads. One of them may add a full scan to a step that handles a completed read.
const QUEUED_WORK_MAX: u64 = 2_048;
