//! The simulated driver: delivers events to a shard in bursts, executes its effects, and completes its disk jobs.

use engine::event::{
    BasinChange, CheckpointPart, Effect, Event, GroupMessage, Op, Request, TableJob, TierDone, TierJob,
};
use engine::log::space::SPARE_SEGMENTS;
use engine::log::{BLOCK_BYTES, Lsn, SegmentNo};
use engine::read::cache::OVERHEAD_BYTES;
use model::ShardId;
use tiering::Wanted;

use super::{Repeat, What, World};
use crate::coverage::{Fault, Point};
use crate::disk::{Work, WorkId, look_in, merge_in};
use crate::node::{CheckpointPhase, TablesPhase};
use crate::truth::BatchTruth;
use crate::violation::{Rule, Violation, broken};
use crate::zones::Weather;

impl World {
    /// Adds an event to a shard's inbox and schedules a burst.
    pub(super) fn give(&mut self, node: usize, shard: ShardId, event: Event) {
        let delay_us = self.rng.below(60);
        let seat = &mut self.nodes[node].seats[usize::from(shard.0)];
        seat.inbox.push_back(event);
        if !seat.is_called {
            seat.is_called = true;
            self.soon(delay_us, node, What::Burst(shard));
        }
    }

    pub(super) fn arrive(&mut self, node: usize, shard: ShardId, request: Request) {
        self.note(node, shard, "arrive", [request.reply_to.token, 0, 0]);
        self.give(node, shard, Event::Request(request));
    }

    pub(super) fn timer(&mut self, node: usize, shard: ShardId, at_us: u64) -> Result<(), Violation> {
        let seat = &mut self.nodes[node].seats[usize::from(shard.0)];
        if seat.timer_us == Some(at_us) {
            seat.timer_us = None;
            self.give(node, shard, Event::Timer);
        }
        Ok(())
    }

    /// Delivers all queued events to a shard, followed by `BurstEnd`.
    pub(super) fn burst(&mut self, node: usize, shard: ShardId) -> Result<(), Violation> {
        let at = usize::from(shard.0);
        self.nodes[node].seats[at].is_called = false;
        self.promise_more(node, shard);
        let events = std::mem::take(&mut self.nodes[node].seats[at].inbox);
        let count = events.len() as u64;
        for event in events {
            self.step(node, shard, event)?;
        }
        self.step(node, shard, Event::BurstEnd)?;
        self.counts.events += count + 1;
        self.note(node, shard, "burst", [count, 0, 0]);
        self.check_budgets(node, shard)?;
        let seat = &self.nodes[node].seats[at];
        let is_full = seat.shard.as_ref().is_some_and(|machine| machine.stats().index_full > 0);
        let effects: Vec<Effect> = self.nodes[node].seats[at].effects.drain().collect();
        for effect in effects {
            if let Some(left) = &mut self.nodes[node].dies_after {
                if *left == 0 {
                    return self.die(node, Some(Fault::KillMidway));
                }
                *left -= 1;
            }
            self.carry(node, shard, effect)?;
        }
        self.note_index(node, shard, is_full);
        self.check_segments(node, shard)
    }

    /// Checks that the shard tracks every segment file. An untracked file is unusable until the next restart.
    fn check_segments(&self, node: usize, shard: ShardId) -> Result<(), Violation> {
        let seat = &self.nodes[node].seats[usize::from(shard.0)];
        let known = seat.shard.as_ref().map_or(0, |machine| machine.stats().segments_count);
        let (files, in_the_making) = (seat.disk.segments_count(), u64::from(seat.preparing == Some(false)));
        if known == files + in_the_making {
            return Ok(());
        }
        broken(
            Rule::Recycle,
            format!("{files} segments have a file and {in_the_making} is being created, but the shard tracks {known}"),
        )
    }

    fn step(&mut self, node: usize, shard: ShardId, event: Event) -> Result<(), Violation> {
        let now_us = self.now_us;
        let now = self.nodes[node].now(now_us);
        let seat = &mut self.nodes[node].seats[usize::from(shard.0)];
        let cancelled = match &event {
            Event::Request(Request { op: Op::CancelFollow(token), .. }) => Some(*token),
            Event::ExtentDurable { .. } => {
                seat.unheard -= 1;
                seat.is_fresh = false;
                None
            }
            Event::SegmentReady { .. } | Event::SegmentFailed { .. } => {
                seat.preparing = None;
                None
            }
            Event::CheckpointWritten => {
                if seat.checkpoint == CheckpointPhase::Commit {
                    self.coverage.point(Point::CheckpointDone);
                    if std::mem::take(&mut seat.checkpoint_failed) {
                        self.coverage.point(Point::CheckpointFailed);
                    }
                }
                seat.checkpoint = CheckpointPhase::None;
                None
            }
            Event::CheckpointFailed { .. } => {
                seat.checkpoint = CheckpointPhase::None;
                seat.checkpoint_failed = true;
                None
            }
            Event::Request(_)
            | Event::BurstEnd
            | Event::LogRead { .. }
            | Event::TableDone(_)
            | Event::TableFailed { .. }
            | Event::Tier(_)
            | Event::Resumed
            | Event::Timer
            | Event::Group { .. }
            | Event::Peer { .. }
            | Event::Drain => None,
        };
        let machine = seat.shard.as_mut().expect("only a running node receives events");
        machine.step(now, event, &mut seat.effects);
        let (kind, work) = machine.last_step();
        if work > kind.work_max() {
            let what =
                format!("a step of kind `{}` took {work} units of work; the limit is {}", kind.name(), kind.work_max());
            return broken(Rule::Budget, what);
        }
        // The check visits every stream, so it runs less often when there are many streams.
        seat.unchecked += CHECKED_STREAMS;
        if seat.unchecked >= machine.stats().streams_count {
            machine.check();
            seat.unchecked = 0;
        }
        if let Some(token) = cancelled {
            self.follow_cancelled(node, shard, token)?;
        }
        Ok(())
    }

    fn check_budgets(&mut self, node: usize, shard: ShardId) -> Result<(), Violation> {
        let seat = &self.nodes[node].seats[usize::from(shard.0)];
        let machine = seat.shard.as_ref().expect("the shard has just stepped");
        let (stats, config) = (machine.stats(), &seat.config);
        // An index entry is smaller than its frame, and the entries of four segments stay in memory regardless of the
        // limit.
        let index_bytes_max = (config.index_bytes_max + INDEX_SLACK_BYTES) as u64 + 4 * config.segment_bytes;
        let extents = (config.extent_bytes_max * (config.in_flight_max + 1)) as u64;
        let bounds = [
            ("readers", stats.readers_count, config.readers_max as u64),
            ("pending bytes", stats.pending_bytes, extents),
            (
                "cache bytes",
                stats.cache_bytes,
                (config.cache_bytes_max + config.extent_bytes_max + OVERHEAD_BYTES) as u64,
            ),
            ("segments", stats.segments_count, config.segments_max + SPARE_SEGMENTS),
            ("index bytes", stats.index_bytes, index_bytes_max),
        ];
        if stats.deferred_count > 0 {
            self.coverage.point(Point::Deferred);
        }
        match bounds.into_iter().find(|(_, is, max)| is > max) {
            Some((what, is, max)) => broken(Rule::Budget, format!("{is} {what} exceed the limit of {max}")),
            None => Ok(()),
        }
    }

    pub(super) fn carry(&mut self, node: usize, shard: ShardId, effect: Effect) -> Result<(), Violation> {
        match effect {
            Effect::Reply { to, reply } => self.reply(node, shard, to, reply),
            Effect::Publish(change) => self.publish(node, shard, change),
            Effect::PublishToken(change) => {
                self.publish_token(node, shard, change, self.now_us.saturating_sub(HEARD_US))
            }
            Effect::WriteExtent { lsn, segment, offset, bytes } => {
                self.check_write(node, shard, (lsn, segment, offset), bytes.len())?;
                self.check_promises(node, shard, &bytes)?;
                self.note(node, shard, "write extent", [lsn.0, bytes.len() as u64, 0]);
                self.trace.absorb(&bytes);
                let now_us = self.now_us;
                let mono_us = self.nodes[node].now(now_us).mono_us;
                self.nodes[node].seats[usize::from(shard.0)].truth.will_write(lsn, mono_us);
                let offset = usize::try_from(offset).expect("segments fit memory");
                self.begin(node, shard, Work::Write { lsn, segment, offset, bytes });
                Ok(())
            }
            Effect::ReadLog { id, segment, offset, len } => {
                self.coverage.point(Point::DeviceRead);
                self.note(node, shard, "read log", [segment.0, offset, u64::from(len)]);
                let (offset, len) = (usize::try_from(offset).expect("segments fit memory"), len as usize);
                self.begin(node, shard, Work::Read { id, segment, offset, len });
                Ok(())
            }
            Effect::ReadTable { id, table, offset, len } => {
                self.coverage.point(Point::TableRead);
                self.note(node, shard, "read table", [table.0, offset, u64::from(len)]);
                let (offset, len) = (usize::try_from(offset).expect("tables fit memory"), len as usize);
                self.begin(node, shard, Work::ReadTable { id, table, offset, len });
                Ok(())
            }
            Effect::Table(job) => {
                let what = match &job {
                    TableJob::Rows(_) => "table rows",
                    TableJob::Forget => "table forget",
                    TableJob::Build(_) => "table build",
                    TableJob::Merge(_) => {
                        self.coverage.point(Point::TablesMerged);
                        "table merge"
                    }
                    TableJob::List(_) => "table list",
                    TableJob::Remove(_) => "table remove",
                };
                self.note(node, shard, what, [0; 3]);
                self.nodes[node].seats[usize::from(shard.0)].tables = TablesPhase::of(&job);
                self.begin(node, shard, Work::Table(job));
                Ok(())
            }
            Effect::Tier(TierJob::Know(group, change)) => {
                self.nodes[node].seats[usize::from(shard.0)].disk.known.apply(group, change);
                Ok(())
            }
            Effect::Tier(TierJob::Delete(group, chunks)) => {
                self.coverage.point(Point::TierDeleted);
                let disk = &mut self.nodes[node].seats[usize::from(shard.0)].disk;
                disk.tier.delete(group, &chunks);
                Ok(())
            }
            Effect::Tier(job) => {
                let what = if matches!(job, TierJob::Store(_)) { "tier store" } else { "tier read" };
                self.coverage.point(if matches!(job, TierJob::Store(_)) { Point::TierStored } else { Point::TierRead });
                self.note(node, shard, what, [0; 3]);
                self.begin(node, shard, Work::Tier(job));
                Ok(())
            }
            Effect::Pause => {
                self.give(node, shard, Event::Resumed);
                Ok(())
            }
            Effect::PrepareSegment { segment, recycled, header } => {
                self.check_prepare(node, shard, segment, recycled)?;
                self.note(node, shard, "prepare segment", [segment.0, recycled.map_or(0, |s| s.0), 0]);
                if let Some(recycled) = recycled {
                    self.coverage.point(Point::Recycled);
                    self.nodes[node].seats[usize::from(shard.0)].rots.retain(|rot| rot.segment != recycled);
                }
                self.nodes[node].seats[usize::from(shard.0)].preparing = Some(recycled.is_some());
                self.begin(node, shard, Work::Prepare { segment, recycled, header });
                Ok(())
            }
            Effect::Checkpoint(part) => {
                let what = match &part {
                    CheckpointPart::Begin => {
                        self.hurry_before_checkpoint();
                        "checkpoint begin"
                    }
                    CheckpointPart::Bytes(bytes) => {
                        self.trace.absorb(bytes);
                        "checkpoint bytes"
                    }
                    CheckpointPart::Commit => "checkpoint commit",
                };
                self.note(node, shard, what, [0; 3]);
                self.nodes[node].seats[usize::from(shard.0)].note_part(&part);
                self.begin(node, shard, Work::Checkpoint(part));
                Ok(())
            }
            Effect::SetTimer { at_us } => {
                let true_us = self.nodes[node].clock.true_us(self.now_us, at_us);
                self.nodes[node].seats[usize::from(shard.0)].timer_us = Some(at_us);
                self.soon(true_us - self.now_us, node, What::Timer(shard, at_us));
                Ok(())
            }
            Effect::SendPeer { .. } | Effect::PublishLeader { .. } => unreachable!("a single node has no peers"),
            Effect::SendGroup { to, message } => {
                if let GroupMessage::DropBasin(basin) = message
                    && !self.nodes[node].seats[0].truth.basins.is_going(basin)
                {
                    return broken(Rule::DeleteLawful, format!("basin {} is dropped before its deletion is durable", basin.0));
                }
                let shard = self.swarm.routes.shard(to).expect("one node has all groups");
                // Occasionally drop or duplicate the message.
                let delay_us = self.rng.below(200);
                if delay_us > 0 {
                    self.soon(delay_us, node, What::Message(shard, to, message.clone()));
                }
                if delay_us == 1 {
                    self.soon(delay_us + 100, node, What::Message(shard, to, message));
                }
                Ok(())
            }
        }
    }

    fn publish(&mut self, node: usize, shard: ShardId, change: BasinChange) -> Result<(), Violation> {
        let truth = &self.nodes[node].seats[usize::from(shard.0)].truth.basins;
        match change {
            BasinChange::Put(info) => {
                let is_so = truth.get(&info.name).is_some_and(|basin| basin.had(&info));
                if !is_so && !truth.was_deleting(&info.name, self.now_us.saturating_sub(HEARD_US)) {
                    return broken(Rule::Basins, format!("basin `{}` is published in a state that is not in the log", info.name));
                }
                self.nodes[node].basins.insert(info.name.clone(), info);
            }
            BasinChange::Removed(name) => {
                if !truth.was_absent(&name, self.now_us.saturating_sub(HEARD_US)) {
                    return broken(Rule::Basins, format!("basin `{name}` is published as removed but still exists"));
                }
                self.coverage.point(Point::BasinGone);
                self.nodes[node].basins.remove(&name);
            }
        }
        Ok(())
    }

    /// Checks that an extent may be written at this position.
    fn check_write(
        &self,
        node: usize,
        shard: ShardId,
        (lsn, segment, offset): (Lsn, SegmentNo, u64),
        len: usize,
    ) -> Result<(), Violation> {
        let seat = &self.nodes[node].seats[usize::from(shard.0)];
        let geometry = seat.truth.geometry();
        let is_placed = geometry.segment(lsn) == segment
            && geometry.offset(lsn) == offset
            && lsn.0 + len as u64 <= geometry.end(segment).0
            && offset >= BLOCK_BYTES as u64
            && offset.is_multiple_of(BLOCK_BYTES as u64)
            && len.is_multiple_of(BLOCK_BYTES);
        if !is_placed || !seat.disk.has(segment) {
            return broken(Rule::Chain, format!("invalid write of {len} bytes at offset {offset} of segment {} for lsn {}", segment.0, lsn.0));
        }
        if lsn < seat.truth.end() {
            return broken(Rule::Chain, format!("a write at {} below the durable end {}", lsn.0, seat.truth.end().0));
        }
        if seat.disk.writes_count() >= seat.config.in_flight_max {
            return broken(Rule::Budget, format!("more than {} extents in flight", seat.config.in_flight_max));
        }
        let overlaps = seat.disk.under_way().any(|work| match work {
            Work::Write { lsn: other, bytes, .. } => {
                other.0 < lsn.0 + len as u64 && lsn.0 < other.0 + bytes.len() as u64
            }
            Work::Read { .. }
            | Work::ReadTable { .. }
            | Work::Table(_)
            | Work::Tier(_)
            | Work::Prepare { .. }
            | Work::Checkpoint(_) => false,
        });
        if overlaps { broken(Rule::Chain, format!("two in-flight extents overlap at {}", lsn.0)) } else { Ok(()) }
    }

    /// Checks that a segment may be created, and that the segment it recycles is no longer needed.
    fn check_prepare(
        &self,
        node: usize,
        shard: ShardId,
        segment: SegmentNo,
        recycled: Option<SegmentNo>,
    ) -> Result<(), Violation> {
        let seat = &self.nodes[node].seats[usize::from(shard.0)];
        if seat.disk.has(segment) {
            return broken(Rule::Recycle, format!("segment {} is created but already exists", segment.0));
        }
        let Some(old) = recycled else { return Ok(()) };
        if !seat.disk.has(old) {
            return broken(Rule::Recycle, format!("segment {} is recycled but does not exist", old.0));
        }
        let geometry = seat.truth.geometry();
        for (group, id, stream) in seat.truth.streams() {
            let is_elsewhere = |lsn| geometry.segment(lsn) != old && seat.disk.has(geometry.segment(lsn));
            let lies_there = |lsn| geometry.segment(lsn) == old;
            let mut lost =
                stream.batches.iter().filter(|b| b.places().any(lies_there) && !b.places().any(is_elsewhere));
            let is_tiered = |batch: &&BatchTruth| {
                let wanted = Wanted::one(group, id, batch.first);
                seat.config.has_tier && seat.disk.read_tier(wanted).is_ok()
            };
            if let Some(batch) = lost.find(|batch| !is_tiered(batch)) {
                let copies: Vec<_> = batch.copies.iter().map(|lsn| geometry.segment(*lsn).0).collect();
                let what = format!(
                    "segment {} is recycled but holds live records from {} of stream `{}`, with copies in \
                     {copies:?}",
                    old.0, batch.first, stream.name
                );
                return broken(Rule::Recycle, what);
            }
        }
        Ok(())
    }

    /// Submits a job to the disk and schedules its completion.
    fn begin(&mut self, node: usize, shard: ShardId, work: Work) {
        let slow = self.nodes[node].slow_until_us > self.now_us;
        // Devices stall occasionally, some for a long time, so jobs can complete out of order.
        let stall_us = if self.rng.one_in(200) { self.rng.pick(&[8_000, 8_000, 8_000, 400_000]) } else { 0 };
        // Sometimes delay an extent until a whole checkpoint has overtaken it.
        let is_overtaken = matches!(work, Work::Write { .. })
            && self.nodes[node].seats[usize::from(shard.0)].checkpoint != CheckpointPhase::None
            && self.rng.one_in(if self.swarm.has_busy_basins { 3 } else { 10 });
        let stall_us = if is_overtaken { 50_000 } else { stall_us };
        let base_us = match &work {
            Work::Write { .. } => self.rng.between(60, 260),
            Work::Read { .. } => self.rng.between(50, 400),
            Work::Prepare { recycled: Some(_), .. } => self.rng.between(200, 3_000),
            Work::Prepare { recycled: None, .. } => self.rng.between(1_000, 60_000),
            Work::Checkpoint(_) => self.rng.between(50, 4_000),
            Work::ReadTable { .. } => self.rng.between(50, 400),
            Work::Table(TableJob::Rows(_) | TableJob::Forget) => self.rng.between(5, 100),
            Work::Table(_) => self.rng.between(200, 40_000),
            Work::Tier(TierJob::Store(_)) => self.rng.between(2_000, 400_000),
            Work::Tier(_) => self.rng.between(500, 50_000),
        };
        let mut after_us = base_us * if slow { 100 } else { 1 } + stall_us;
        let seat = &mut self.nodes[node].seats[usize::from(shard.0)];
        let armed = seat.armed.iter().position(|fault| fits(*fault, &work));
        let id = seat.disk.begin(work);
        if let Some(armed) = armed {
            let fault = seat.armed.swap_remove(armed);
            seat.doomed.insert(id, fault);
            after_us = base_us.min(FAILS_US);
        }
        let is_rare_moment = seat.disk.writes_count() > 1;
        if is_rare_moment {
            self.haunt(node, 6);
        }
        self.soon(after_us, node, What::DiskEnd(shard, id));
    }

    /// Completes or fails a disk job.
    pub(super) fn disk_end(&mut self, node: usize, shard: ShardId, id: WorkId) -> Result<(), Violation> {
        let at = usize::from(shard.0);
        if let Some(fault) = self.nodes[node].seats[at].doomed.remove(&id) {
            return self.disk_fails(node, shard, id, fault);
        }
        let Some((work, read)) = self.nodes[node].seats[at].disk.finish(id) else { return Ok(()) };
        match work {
            Work::Write { lsn, segment, offset, bytes } => {
                self.note(node, shard, "extent durable", [lsn.0, 0, 0]);
                let (start, end) = (offset, offset + bytes.len());
                let seat = &mut self.nodes[node].seats[at];
                seat.rots.retain(|rot| rot.segment != segment || rot.offset < start || rot.offset >= end);
                seat.unheard += 1;
                let is_rare_moment = seat.disk.writes_count() > 0;
                self.look(node, shard)?;
                self.give(node, shard, Event::ExtentDurable { lsn });
                if is_rare_moment {
                    self.haunt(node, 6);
                }
                // Target the shortest crash window: one extent is durable but unreported, and another is in flight.
                if is_rare_moment && self.swarm.faults.contains_key(&Fault::Kill) && self.rng.one_in(5) {
                    let after_us = self.rng.below(20);
                    self.soon(after_us, node, What::Mishap(Fault::Kill, Repeat::No));
                }
            }
            Work::Read { id, .. } | Work::ReadTable { id, .. } => {
                self.give(node, shard, Event::LogRead { id, result: Ok(read) });
            }
            Work::Table(job) => {
                let is_listed = matches!(job, TableJob::List(_));
                let seat = &mut self.nodes[node].seats[at];
                seat.tables = TablesPhase::None;
                let done = seat.disk.make(job);
                self.give(node, shard, Event::TableDone(done));
                // Crash when a table list is durable but the shard has not been notified.
                if is_listed && self.swarm.faults.contains_key(&Fault::Kill) && self.rng.one_in(10) {
                    let after_us = self.rng.below(50);
                    self.soon(after_us, node, What::Mishap(Fault::Kill, Repeat::No));
                }
            }
            Work::Tier(TierJob::Store(cut)) => {
                let stored = self.nodes[node].seats[at].store(&cut);
                self.give(node, shard, Event::Tier(TierDone::Stored(cut.group, stored)));
            }
            Work::Tier(TierJob::Read(id, wanted)) => {
                let result = self.nodes[node].seats[at].disk.read_tier(wanted);
                self.give(node, shard, Event::Tier(TierDone::Read(id, result)));
            }
            Work::Tier(TierJob::Look(group, chunk, after)) => {
                let looked = look_in(&self.nodes[node].seats[at].disk.tier.chunks, (group, &chunk), after);
                self.give(node, shard, Event::Tier(TierDone::Looked(looked)));
            }
            // The listing reflects the bucket at completion time.
            Work::Tier(TierJob::List(group)) => {
                let listed = self.nodes[node].seats[at].disk.tier.list(group);
                self.give(node, shard, Event::Tier(TierDone::Listed(Ok(listed))));
            }
            Work::Tier(TierJob::Catalog(part)) => {
                self.nodes[node].seats[at].disk.tier.write_catalog(part);
                self.give(node, shard, Event::Tier(TierDone::Written(Ok(()))));
            }
            Work::Tier(TierJob::Merge(merge)) => {
                self.coverage.point(Point::TierMerged);
                let merged = merge_in(&mut self.nodes[node].seats[at].disk.tier.chunks, &merge);
                self.give(node, shard, Event::Tier(TierDone::Merged(merged)));
            }
            Work::Tier(TierJob::WriteThrough(job)) => {
                self.coverage.point(Point::WrittenThrough);
                let (group, id) = (job.group, job.id);
                let written = self.nodes[node].seats[at].disk.tier.write_through(&job, Weather::Mild);
                self.give(node, shard, Event::Tier(TierDone::WrittenThrough(group, id, written)));
            }
            Work::Tier(TierJob::Probe) => unreachable!("a node without peers does not probe"),
            Work::Tier(TierJob::Know(..) | TierJob::Delete(..)) => {}
            Work::Prepare { segment, recycled, .. } => {
                // The recycled segment may be unnecessary for the new checkpoint but still needed by the active one.
                let is_between = self.nodes[node].seats[at].checkpoint != CheckpointPhase::None && recycled.is_some();
                self.give(node, shard, Event::SegmentReady { segment });
                if is_between && self.swarm.faults.contains_key(&Fault::Kill) && self.rng.one_in(3) {
                    let after_us = self.rng.below(50);
                    self.soon(after_us, node, What::Mishap(Fault::Kill, Repeat::No));
                }
            }
            Work::Checkpoint(part) => {
                let overtakes = part == CheckpointPart::Commit && self.nodes[node].seats[at].disk.writes_count() > 0;
                self.give(node, shard, Event::CheckpointWritten);
                if overtakes && self.swarm.faults.contains_key(&Fault::Kill) && self.rng.one_in(5) {
                    let after_us = self.rng.below(250);
                    self.soon(after_us, node, What::Mishap(Fault::Kill, Repeat::No));
                }
            }
        }
        Ok(())
    }

    /// Updates the oracle with all newly durable extents.
    pub(super) fn look(&mut self, node: usize, shard: ShardId) -> Result<(), Violation> {
        let Self { nodes, attempts, now_us, .. } = self;
        let node = &mut nodes[node];
        let (wall_ms_max, seat) = (node.wall_ms_max, &mut node.seats[usize::from(shard.0)]);
        seat.truth.look(&seat.disk, *now_us, wall_ms_max, attempts).map(drop)
    }
}

/// Returns true if the fault can affect this job.
pub(super) const fn fits(fault: Fault, work: &Work) -> bool {
    match work {
        Work::Write { .. } => matches!(fault, Fault::WriteError | Fault::SyncError),
        Work::Read { .. } | Work::ReadTable { .. } => {
            matches!(fault, Fault::ReadError | Fault::ReadMisdirected | Fault::ReadFlipped)
        }
        Work::Table(job) => {
            matches!(fault, Fault::NoSpaceTable)
                && matches!(job, TableJob::Build(_) | TableJob::Merge(_) | TableJob::List(_))
        }
        Work::Tier(_) => matches!(fault, Fault::TierFails),
        Work::Prepare { .. } => matches!(fault, Fault::NoSpaceSegment),
        Work::Checkpoint(_) => matches!(fault, Fault::NoSpaceCheckpoint),
    }
}

/// Maximum latency of a failing job.
const FAILS_US: u64 = 200;
/// Upper bound on the time until a shard is notified of a durable write, including process pauses.
const HEARD_US: u64 = 10_000_000;
/// Average number of streams checked per step.
const CHECKED_STREAMS: u64 = 8;
/// Allowance above the index limit for the entries of in-flight extents.
const INDEX_SLACK_BYTES: usize = 128 << 10;
