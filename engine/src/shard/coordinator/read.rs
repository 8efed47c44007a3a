//! Handles read requests and completed device reads, and passes stalled reads to the component that can continue them.

use bytes::Bytes;
use model::planted_bugs::planted;

use crate::event::{Effects, Follow, LogReadId, Now, Read, ReadFailure, Reply, ReplyTo, StreamSpec, Target};
use crate::log::SegmentNo;
use crate::read::waiters::Waiter;
use crate::shard::Shard;
use crate::shard::groups::group::{ApplyPoint, not_leader_reply};
use crate::shard::groups::lookup::{PendingFailure, StreamRef, not_found, stream_deleting};
use crate::shard::index::IndexRead;
use crate::shard::raft::read_repair::RowRewriter;
use crate::shard::read::{PendingRead, ReadInput, ReadRange, ReadStall, is_peer_read, position_read};
use crate::stream::pending::PendingStatus;

impl Shard {
    pub(super) fn check_tail(
        &mut self,
        now: Now,
        to: ReplyTo,
        target: &Target,
        create: Option<StreamSpec>,
        effects: &mut Effects,
    ) {
        match self.resolve_to_read(now, to, target, create) {
            Err(failure) => self.groups.fail(to, failure, effects),
            Ok(stream_ref) => {
                let stream = self.groups.stream(stream_ref);
                let reply = Reply::Tail(planted!(stream.applied.tail, TailUncommitted => stream.next()));
                // A stream whose creation is pending is empty, but must not be visible before it is durable.
                let apply_point =
                    if stream.is_visible() { ApplyPoint::Immediate } else { self.groups.apply_point(stream_ref) };
                self.groups.reply_after(apply_point, to, reply, effects);
            }
        }
    }

    /// Returns the stream to read. Creates a missing stream if `create` is given.
    fn resolve_to_read(
        &mut self,
        now: Now,
        to: ReplyTo,
        target: &Target,
        create: Option<StreamSpec>,
    ) -> Result<StreamRef, PendingFailure> {
        match self.groups.find_stream(&self.cx, target)? {
            Some(stream_ref) => match self.groups.stream(stream_ref).status() {
                PendingStatus::Creating | PendingStatus::Active | PendingStatus::DeletePending => Ok(stream_ref),
                PendingStatus::CreateAndDeletePending => {
                    Err((stream_deleting(target), self.groups.apply_point(stream_ref)))
                }
                // A snapshot includes the stream until it is purged. A group that needs the snapshot for its quorum
                // could not purge it first.
                PendingStatus::Deleting if is_peer_read(to) => Ok(stream_ref),
                PendingStatus::Deleting => Err((stream_deleting(target), ApplyPoint::Immediate)),
            },
            None => match create {
                Some(spec) => self.stage_create(now, target, spec, None, None),
                None => Err((not_found(target), ApplyPoint::Immediate)),
            },
        }
    }

    pub(crate) fn read(&mut self, now: Now, to: ReplyTo, mut read: Read, effects: &mut Effects) {
        let stream_ref = match self.resolve_to_read(now, to, &read.target, read.create.take()) {
            Ok(stream_ref) => stream_ref,
            Err(failure) => return self.groups.fail(to, failure, effects),
        };
        if let Some(read) = position_read(&mut self.groups, now, to, stream_ref, read, effects) {
            self.run_read(read, effects);
        }
    }

    /// Advances a read until it has a reply or waits for a device or a peer.
    pub(super) fn run_read(&mut self, read: PendingRead, effects: &mut Effects) {
        let stall = self.reader.advance_read(
            &mut self.cx,
            &mut self.log,
            &mut self.groups,
            &mut self.indexer,
            (read, ReadInput::Nothing),
            effects,
        );
        self.resolve_stall(stall, effects);
    }

    fn resolve_stall(&mut self, stall: Option<ReadStall>, effects: &mut Effects) {
        match stall {
            Some(ReadStall::Corrupt(read, segment, problem)) => {
                self.start_read_repair(read, (segment, problem), effects)
            }
            Some(ReadStall::Fetch(read, segment, range)) => self.start_log_read(read, segment, range, effects),
            None => {}
        }
    }

    /// Serves a tailing read, or makes it wait for new records.
    pub(super) fn follow(&mut self, now: Now, to: ReplyTo, follow: Follow, effects: &mut Effects) {
        if let Some(read) = self.reader.wait_or_read(&mut self.cx, &mut self.groups, now, to, follow, effects) {
            self.replicator.skip_confirmation(to);
            self.run_read(read, effects);
        }
    }

    /// Handles a completed read of the log or of a table.
    pub(super) fn on_log_read(
        &mut self,
        now: Now,
        id: LogReadId,
        result: Result<Bytes, ReadFailure>,
        effects: &mut Effects,
    ) {
        self.log.end_read();
        if let Some(read) = self.indexer.take_index_read(id) {
            let may_unblock_writes = !matches!(read, IndexRead::LivenessScan(_));
            if let Some(row) =
                self.indexer.on_index_read(&mut self.cx, &mut self.log, &mut self.groups, now, (read, result), effects)
            {
                self.fetch_row_from_peer(row, RowRewriter::Cleaner, effects);
            }
            if may_unblock_writes {
                self.retry_deferred(now, effects);
            }
        } else if let Some((to, base)) = self.replicator.take_peer_read(id) {
            self.replicator.on_catch_up_read(to, base, result);
        } else {
            let stall = self.reader.on_device_read(
                &mut self.cx,
                &mut self.log,
                &mut self.groups,
                &mut self.indexer,
                (id, result),
                effects,
            );
            self.resolve_stall(stall, effects);
        }
    }

    fn start_log_read(&mut self, mut read: PendingRead, segment: SegmentNo, range: ReadRange, effects: &mut Effects) {
        if self.cx.config.has_tier
            && segment <= self.tier.uploaded_through()
            && self.replicator.send_placeholders(&self.log, &mut read, self.tier.uploaded_through())
        {
            return;
        }
        if self.cx.config.has_tier && !self.log.segments().contains(segment) {
            return self.reader.read_tier(&mut self.cx, &mut self.log, read, effects);
        }
        self.reader.read_log(&mut self.cx, &mut self.log, read, range, effects);
    }

    /// Serves woken readers within the step's budget.
    pub(super) fn serve_woken(&mut self, now: Now, effects: &mut Effects) {
        let mut serves_watch = false;
        while self.cx.work.units() < WOKEN_WORK_MAX && self.reader.has_woken() {
            // Follows and watches take turns, so that neither kind can starve the other.
            serves_watch = !serves_watch;
            if serves_watch && self.reader.serve_woken_watch(&mut self.cx, &self.groups, effects) {
                continue;
            }
            let Some(Waiter { to, follow }) = self.reader.pop_woken() else { continue };
            let group = self.groups.slot(follow.target.group);
            if group.is_some_and(|slot| self.groups[slot].leader_state.is_some()) {
                self.follow(now, to, follow, effects);
            } else {
                self.cx.work.add(1);
                effects.reply(to, not_leader_reply());
            }
        }
    }
}

/// A step serves another woken reader only while its work is below this.
const WOKEN_WORK_MAX: u64 = 4_096;
