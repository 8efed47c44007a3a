//! The simulated driver: delivers events to a shard in bursts, executes its effects, and completes its disk jobs.

use engine::event::{
    BasinChange, CheckpointPart, Effect, Event, GroupMessage, Op, Request, TableJob, TierDone, TierJob,
};
use engine::log::{BLOCK_BYTES, Lsn, SegmentNo};
use engine::read::cache::OVERHEAD_BYTES;
use model::ShardId;
use tiering::TierQuery;

use super::{NodeEvent, Repeat, SingleNodeSim};
use crate::coverage::{CoveragePoint, Fault};
use crate::disk::{DiskJob, DiskJobId, list_chunk_streams, merge_chunks};
use crate::node::{CheckpointPhase, TablesPhase};
use crate::oracle::LoggedBatch;
use crate::violation::{Rule, Violation, violated};

impl SingleNodeSim {
    /// Adds an event to a shard's inbox and schedules a burst.
    pub(super) fn enqueue_event(&mut self, node: usize, shard: ShardId, event: Event) {
        #[cfg(feature = "mutations")]
        let Some(event) = self.tamper_with_event(node, shard, event) else { return };
        let delay_us = self.rng.below(60);
        let sim_shard = &mut self.nodes[node].shards[usize::from(shard.0)];
        sim_shard.inbox.push_back(event);
        if !sim_shard.is_burst_scheduled {
            sim_shard.is_burst_scheduled = true;
            self.schedule_after(delay_us, node, NodeEvent::Burst(shard));
        }
    }

    pub(super) fn on_request_arrival(&mut self, node: usize, shard: ShardId, request: Request) {
        self.trace_event(node, shard, "arrive", [request.reply_to.token, 0, 0]);
        self.enqueue_event(node, shard, Event::Request(request));
    }

    pub(super) fn on_timer(&mut self, node: usize, shard: ShardId, at_us: u64) -> Result<(), Violation> {
        let sim_shard = &mut self.nodes[node].shards[usize::from(shard.0)];
        if sim_shard.timer_us == Some(at_us) {
            sim_shard.timer_us = None;
            self.enqueue_event(node, shard, Event::Timer);
        }
        Ok(())
    }

    /// Delivers all queued events to a shard, followed by `BurstEnd`.
    pub(super) fn run_burst(&mut self, node: usize, shard: ShardId) -> Result<(), Violation> {
        let at = usize::from(shard.0);
        self.nodes[node].shards[at].is_burst_scheduled = false;
        self.advance_expectations(node, shard);
        let events = std::mem::take(&mut self.nodes[node].shards[at].inbox);
        let count = events.len() as u64;
        for event in events {
            self.step(node, shard, event)?;
        }
        self.step(node, shard, Event::BurstEnd)?;
        self.counts.events += count + 1;
        self.trace_event(node, shard, "burst", [count, 0, 0]);
        self.check_budgets(node, shard)?;
        let sim_shard = &self.nodes[node].shards[at];
        let is_full = sim_shard.shard.as_ref().is_some_and(|machine| machine.stats().index_full > 0);
        let effects: Vec<Effect> = self.nodes[node].shards[at].effects.drain().collect();
        for effect in effects {
            if let Some(left) = &mut self.nodes[node].dies_after {
                if *left == 0 {
                    return self.crash(node, Some(Fault::KillMidway));
                }
                *left -= 1;
            }
            self.execute(node, shard, effect)?;
        }
        self.record_index_state(node, shard, is_full);
        self.check_segments(node, shard)
    }

    /// Checks that the shard tracks every segment file. An untracked file is unusable until the next restart.
    fn check_segments(&self, node: usize, shard: ShardId) -> Result<(), Violation> {
        let sim_shard = &self.nodes[node].shards[usize::from(shard.0)];
        let known = sim_shard.shard.as_ref().map_or(0, |machine| machine.stats().segments_count);
        let files = sim_shard.disk.segments_count();
        let creating = u64::from(sim_shard.preparing == Some(false));
        if known == files + creating {
            return Ok(());
        }
        violated(
            Rule::Recycle,
            format!("{files} segments have a file and {creating} is being created, but the shard tracks {known}"),
        )
    }

    fn step(&mut self, node: usize, shard: ShardId, event: Event) -> Result<(), Violation> {
        let now_us = self.now_us;
        let now = self.nodes[node].now(now_us);
        let sim_shard = &mut self.nodes[node].shards[usize::from(shard.0)];
        let cancelled = match &event {
            Event::Request(Request { op: Op::CancelFollow(token), .. }) => Some(*token),
            Event::ExtentDurable { .. } => {
                sim_shard.undelivered_completions -= 1;
                sim_shard.is_fresh = false;
                None
            }
            Event::SegmentReady { .. } | Event::SegmentFailed { .. } => {
                sim_shard.preparing = None;
                None
            }
            Event::CheckpointWritten => {
                if sim_shard.checkpoint == CheckpointPhase::Commit {
                    self.coverage.point(CoveragePoint::CheckpointDone);
                    if std::mem::take(&mut sim_shard.checkpoint_failed) {
                        self.coverage.point(CoveragePoint::CheckpointFailed);
                    }
                }
                sim_shard.checkpoint = CheckpointPhase::None;
                None
            }
            Event::CheckpointFailed { .. } => {
                sim_shard.checkpoint = CheckpointPhase::None;
                sim_shard.checkpoint_failed = true;
                None
            }
            Event::Request(_)
            | Event::BurstEnd
            | Event::LogRead { .. }
            | Event::TableDone(_)
            | Event::TableFailed { .. }
            | Event::Tier(_)
            | Event::SegmentRemoved(_)
            | Event::Allowance(_)
            | Event::Resumed
            | Event::Timer
            | Event::Group { .. }
            | Event::Peer { .. }
            | Event::Heartbeat { .. }
            | Event::Halt(_)
            | Event::FeatureLevel(_)
            | Event::ExpectedLevel(_)
            | Event::Drain => None,
        };
        let machine = sim_shard.shard.as_mut().expect("only a running node receives events");
        machine.step(now, event, &mut sim_shard.effects);
        let (kind, work) = machine.last_step();
        if work > kind.work_max() {
            let message =
                format!("a step of kind `{}` took {work} units of work; the limit is {}", kind.name(), kind.work_max());
            return violated(Rule::Budget, message);
        }
        // The check visits every stream, so it runs less often when there are many streams.
        sim_shard.check_budget += CHECKED_STREAMS;
        if sim_shard.check_budget >= machine.stats().streams_count {
            machine.check_invariants();
            sim_shard.check_budget = 0;
        }
        if let Some(token) = cancelled {
            self.follow_cancelled(node, shard, token)?;
        }
        Ok(())
    }

    fn check_budgets(&mut self, node: usize, shard: ShardId) -> Result<(), Violation> {
        let sim_shard = &self.nodes[node].shards[usize::from(shard.0)];
        let machine = sim_shard.shard.as_ref().expect("the shard has just stepped");
        let stats = machine.stats();
        let config = &sim_shard.config;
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
            ("index bytes", stats.index_bytes, index_bytes_max),
        ];
        if stats.deferred_count > 0 {
            self.coverage.point(CoveragePoint::Deferred);
        }
        match bounds.into_iter().find(|(_, actual, max)| actual > max) {
            Some((resource, actual, max)) => {
                violated(Rule::Budget, format!("{actual} {resource} exceed the limit of {max}"))
            }
            None => Ok(()),
        }
    }

    pub(super) fn execute(&mut self, node: usize, shard: ShardId, effect: Effect) -> Result<(), Violation> {
        #[cfg(feature = "mutations")]
        let effect = self.tamper_with_effect(node, shard, effect)?;
        match effect {
            Effect::Reply { to, reply } => self.on_reply(node, shard, to, reply),
            Effect::PublishBasin(change) => self.publish(node, shard, change),
            // No client of this scenario uses a coordinator.
            Effect::PublishRows(_) | Effect::LogEviction(_) => {
                violated(Rule::SentOnce, "keyed rows changed without a request")
            }
            Effect::RaiseLevel(_) => panic!("a server at the latest feature level has found a higher one"),
            Effect::PublishToken(change) => {
                self.publish_token(node, shard, change, self.now_us.saturating_sub(NOTIFY_US_MAX))
            }
            Effect::WriteExtent { lsn, segment, offset, bytes } => {
                self.check_write(node, shard, lsn, segment, offset, bytes.len())?;
                self.check_extent_header(node, shard, &bytes)?;
                self.trace_event(node, shard, "write extent", [lsn.0, bytes.len() as u64, 0]);
                self.trace.absorb(&bytes);
                let now_us = self.now_us;
                let mono_us = self.nodes[node].now(now_us).mono_us;
                self.nodes[node].shards[usize::from(shard.0)].oracle.on_extent_submitted(lsn, mono_us);
                let offset = usize::try_from(offset).expect("segments fit memory");
                self.start_io(node, shard, DiskJob::Write { lsn, segment, offset, bytes });
                Ok(())
            }
            Effect::ReadLog { id, segment, offset, len } => {
                self.coverage.point(CoveragePoint::DeviceRead);
                self.trace_event(node, shard, "read log", [segment.0, offset, u64::from(len)]);
                let offset = usize::try_from(offset).expect("segments fit memory");
                let len = len as usize;
                self.start_io(node, shard, DiskJob::Read { id, segment, offset, len });
                Ok(())
            }
            Effect::ReadTable { id, table, offset, len } => {
                self.coverage.point(CoveragePoint::TableRead);
                self.trace_event(node, shard, "read table", [table.0, offset, u64::from(len)]);
                let offset = usize::try_from(offset).expect("tables fit memory");
                let len = len as usize;
                self.start_io(node, shard, DiskJob::ReadTable { id, table, offset, len });
                Ok(())
            }
            Effect::Table(job) => {
                let label = match &job {
                    TableJob::AddRows(_) => "table rows",
                    TableJob::DiscardRows => "table forget",
                    TableJob::Build(_) => "table build",
                    TableJob::Merge(_) => {
                        self.coverage.point(CoveragePoint::TablesMerged);
                        "table merge"
                    }
                    TableJob::ReplaceList(_) => "table list",
                    TableJob::Remove(_) => "table remove",
                };
                self.trace_event(node, shard, label, [0; 3]);
                self.nodes[node].shards[usize::from(shard.0)].tables = TablesPhase::of(&job);
                self.start_io(node, shard, DiskJob::Table(job));
                Ok(())
            }
            Effect::Tier(TierJob::UpdateChunks(group, change)) => {
                self.nodes[node].shards[usize::from(shard.0)].disk.known_chunks.apply(group, change);
                Ok(())
            }
            Effect::Tier(TierJob::Delete(group, chunks)) => {
                self.coverage.point(CoveragePoint::TierDeleted);
                let disk = &mut self.nodes[node].shards[usize::from(shard.0)].disk;
                disk.tier.delete(group, &chunks);
                Ok(())
            }
            Effect::Tier(job) => {
                let label = if matches!(job, TierJob::Upload(_)) { "tier store" } else { "tier read" };
                self.coverage.point(if matches!(job, TierJob::Upload(_)) {
                    CoveragePoint::TierStored
                } else {
                    CoveragePoint::TierRead
                });
                self.trace_event(node, shard, label, [0; 3]);
                self.start_io(node, shard, DiskJob::Tier(job));
                Ok(())
            }
            Effect::Pause => {
                self.enqueue_event(node, shard, Event::Resumed);
                Ok(())
            }
            Effect::PrepareSegment { segment, recycled, zeros_from, header } => {
                self.check_prepare(node, shard, segment, recycled)?;
                self.trace_event(node, shard, "prepare segment", [segment.0, recycled.map_or(0, |s| s.0), 0]);
                if let Some(recycled) = recycled {
                    self.coverage.point(CoveragePoint::Recycled);
                    self.nodes[node].shards[usize::from(shard.0)].bit_rot.retain(|rot| rot.segment != recycled);
                } else {
                    self.check_new_segment(node, shard)?;
                }
                self.nodes[node].shards[usize::from(shard.0)].preparing = Some(recycled.is_some());
                let zeros_from = usize::try_from(zeros_from).expect("simulated files are small");
                self.start_io(node, shard, DiskJob::Prepare { segment, recycled, zeros_from, header });
                Ok(())
            }
            Effect::RemoveSegment(segment) | Effect::EraseSegment(segment) => {
                self.check_unneeded(node, shard, segment)?;
                self.coverage.point(CoveragePoint::SegmentRemoved);
                self.trace_event(node, shard, "remove segment", [segment.0, 0, 0]);
                self.nodes[node].shards[usize::from(shard.0)].bit_rot.retain(|rot| rot.segment != segment);
                self.start_io(node, shard, DiskJob::Remove(segment));
                Ok(())
            }
            Effect::Checkpoint(part) => {
                let label = match &part {
                    CheckpointPart::Begin => {
                        self.race_with_checkpoint();
                        "checkpoint begin"
                    }
                    CheckpointPart::Bytes(bytes) => {
                        self.trace.absorb(bytes);
                        "checkpoint bytes"
                    }
                    CheckpointPart::Commit => "checkpoint commit",
                };
                self.trace_event(node, shard, label, [0; 3]);
                self.nodes[node].shards[usize::from(shard.0)].record_checkpoint_part(&part);
                self.start_io(node, shard, DiskJob::Checkpoint(part));
                Ok(())
            }
            Effect::SetTimer { at_us } => {
                let true_us = self.nodes[node].clock.true_us(self.now_us, at_us);
                self.nodes[node].shards[usize::from(shard.0)].timer_us = Some(at_us);
                self.schedule_after(true_us - self.now_us, node, NodeEvent::Timer(shard, at_us));
                Ok(())
            }
            Effect::PublishLeader { .. } | Effect::PublishReplicas => Ok(()),
            Effect::SendPeer { .. } | Effect::SendHeartbeat { .. } => unreachable!("a single node has no peers"),
            Effect::SendGroup { to, message } => {
                if let GroupMessage::DropBasin(basin) = message
                    && !self.nodes[node].shards[0].oracle.basins.is_deleted(basin)
                {
                    return violated(
                        Rule::DeleteLawful,
                        format!("basin {} is dropped before its deletion is durable", basin.0),
                    );
                }
                let shard = self.profile.routes.initial_shard(to).expect("one node has all groups");
                // Occasionally drop or duplicate the message.
                let delay_us = self.rng.below(200);
                if delay_us > 0 {
                    self.schedule_after(delay_us, node, NodeEvent::Message(shard, to, message.clone()));
                }
                if delay_us == 1 {
                    self.schedule_after(delay_us + 100, node, NodeEvent::Message(shard, to, message));
                }
                Ok(())
            }
        }
    }

    fn publish(&mut self, node: usize, shard: ShardId, change: BasinChange) -> Result<(), Violation> {
        let oracle = &self.nodes[node].shards[usize::from(shard.0)].oracle.basins;
        match change {
            BasinChange::Put(info) => {
                let is_logged = oracle.get(&info.name).is_some_and(|basin| basin.had_state(&info));
                if !is_logged && !oracle.was_deleting(&info.name, self.now_us.saturating_sub(NOTIFY_US_MAX)) {
                    return violated(
                        Rule::Basins,
                        format!("basin `{}` is published in a state that is not in the log", info.name),
                    );
                }
                self.nodes[node].basins.insert(info.name.clone(), info);
            }
            BasinChange::Removed(name) => {
                if !oracle.was_absent(&name, self.now_us.saturating_sub(NOTIFY_US_MAX)) {
                    return violated(Rule::Basins, format!("basin `{name}` is published as removed but still exists"));
                }
                self.coverage.point(CoveragePoint::BasinGone);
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
        lsn: Lsn,
        segment: SegmentNo,
        offset: u64,
        len: usize,
    ) -> Result<(), Violation> {
        let sim_shard = &self.nodes[node].shards[usize::from(shard.0)];
        let geometry = sim_shard.oracle.geometry();
        let is_placed = geometry.segment(lsn) == segment
            && geometry.offset(lsn) == offset
            && lsn.0 + len as u64 <= geometry.end(segment).0
            && offset >= BLOCK_BYTES as u64
            && offset.is_multiple_of(BLOCK_BYTES as u64)
            && len.is_multiple_of(BLOCK_BYTES);
        if !is_placed || !sim_shard.disk.has(segment) {
            return violated(
                Rule::Chain,
                format!("invalid write of {len} bytes at offset {offset} of segment {} for lsn {}", segment.0, lsn.0),
            );
        }
        if lsn < sim_shard.oracle.end() {
            return violated(
                Rule::Chain,
                format!("a write at {} below the durable end {}", lsn.0, sim_shard.oracle.end().0),
            );
        }
        if sim_shard.disk.writes_count() >= sim_shard.config.in_flight_max {
            return violated(Rule::Budget, format!("more than {} extents in flight", sim_shard.config.in_flight_max));
        }
        let overlaps = sim_shard.disk.in_flight().any(|work| match work {
            DiskJob::Write { lsn: other, bytes, .. } => {
                other.0 < lsn.0 + len as u64 && lsn.0 < other.0 + bytes.len() as u64
            }
            DiskJob::Read { .. }
            | DiskJob::ReadTable { .. }
            | DiskJob::Table(_)
            | DiskJob::Tier(_)
            | DiskJob::Prepare { .. }
            | DiskJob::Remove(_)
            | DiskJob::Checkpoint(_) => false,
        });
        if overlaps { violated(Rule::Chain, format!("two in-flight extents overlap at {}", lsn.0)) } else { Ok(()) }
    }

    /// Checks that a segment may be created, and that the segment it recycles is no longer needed.
    fn check_prepare(
        &self,
        node: usize,
        shard: ShardId,
        segment: SegmentNo,
        recycled: Option<SegmentNo>,
    ) -> Result<(), Violation> {
        let sim_shard = &self.nodes[node].shards[usize::from(shard.0)];
        if sim_shard.disk.has(segment) {
            return violated(Rule::Recycle, format!("segment {} is created but already exists", segment.0));
        }
        recycled.map_or(Ok(()), |old| self.check_unneeded(node, shard, old))
    }

    /// Checks that a segment that is recycled or deleted exists, and is no longer needed.
    fn check_unneeded(&self, node: usize, shard: ShardId, old: SegmentNo) -> Result<(), Violation> {
        let sim_shard = &self.nodes[node].shards[usize::from(shard.0)];
        if !sim_shard.disk.has(old) {
            return violated(Rule::Recycle, format!("segment {} is released but does not exist", old.0));
        }
        let geometry = sim_shard.oracle.geometry();
        for (group, id, stream) in sim_shard.oracle.streams() {
            let is_elsewhere = |lsn| geometry.segment(lsn) != old && sim_shard.disk.has(geometry.segment(lsn));
            let is_in_segment = |lsn| geometry.segment(lsn) == old;
            let mut lost =
                stream.batches.iter().filter(|b| b.positions().any(is_in_segment) && !b.positions().any(is_elsewhere));
            let is_tiered = |batch: &&LoggedBatch| {
                let wanted = TierQuery::single_record(group, id, batch.first);
                sim_shard.config.has_tier && sim_shard.disk.read_tier(&wanted.into()).is_ok()
            };
            if let Some(batch) = lost.find(|batch| !is_tiered(batch)) {
                let copies: Vec<_> = batch.copies.iter().map(|lsn| geometry.segment(*lsn).0).collect();
                let message = format!(
                    "segment {} is released but holds live records from {} of stream `{}`, with copies in \
                     {copies:?}",
                    old.0, batch.first, stream.name
                );
                return violated(Rule::Recycle, message);
            }
        }
        Ok(())
    }

    /// Submits a job to the disk and schedules its completion.
    fn start_io(&mut self, node: usize, shard: ShardId, work: DiskJob) {
        let slow = self.nodes[node].slow_until_us > self.now_us;
        // Devices stall occasionally, some for a long time, so jobs can complete out of order.
        let stall_us = if self.rng.one_in(200) { self.rng.pick(&[8_000, 8_000, 8_000, 400_000]) } else { 0 };
        // Sometimes delay an extent until a whole checkpoint has overtaken it.
        let is_overtaken = matches!(work, DiskJob::Write { .. })
            && self.nodes[node].shards[usize::from(shard.0)].checkpoint != CheckpointPhase::None
            && self.rng.one_in(if self.profile.has_busy_basins { 3 } else { 10 });
        let stall_us = if is_overtaken { 50_000 } else { stall_us };
        let base_us = match &work {
            DiskJob::Write { .. } => self.rng.between(60, 260),
            DiskJob::Read { .. } => self.rng.between(50, 400),
            DiskJob::Prepare { recycled: Some(_), .. } => self.rng.between(200, 3_000),
            DiskJob::Prepare { recycled: None, .. } => self.rng.between(1_000, 60_000),
            DiskJob::Remove(_) => self.rng.between(200, 60_000),
            DiskJob::Checkpoint(_) => self.rng.between(50, 4_000),
            DiskJob::ReadTable { .. } => self.rng.between(50, 400),
            DiskJob::Table(TableJob::AddRows(_) | TableJob::DiscardRows) => self.rng.between(5, 100),
            DiskJob::Table(_) => self.rng.between(200, 40_000),
            DiskJob::Tier(TierJob::Upload(_)) => self.rng.between(2_000, 400_000),
            DiskJob::Tier(_) => self.rng.between(500, 50_000),
        };
        let mut after_us = base_us * if slow { 100 } else { 1 } + stall_us;
        let sim_shard = &mut self.nodes[node].shards[usize::from(shard.0)];
        let armed = sim_shard.armed_faults.iter().position(|fault| can_affect(*fault, &work));
        let id = sim_shard.disk.submit(work);
        if let Some(armed) = armed {
            let fault = sim_shard.armed_faults.swap_remove(armed);
            sim_shard.failing_jobs.insert(id, fault);
            after_us = base_us.min(FAILS_US);
        }
        let is_rare_moment = sim_shard.disk.writes_count() > 1;
        if is_rare_moment {
            self.inject_rare_fault(node, 6);
        }
        self.schedule_after(after_us, node, NodeEvent::IoComplete(shard, id));
    }

    /// Completes or fails a disk job.
    pub(super) fn complete_io(&mut self, node: usize, shard: ShardId, id: DiskJobId) -> Result<(), Violation> {
        let at = usize::from(shard.0);
        if let Some(fault) = self.nodes[node].shards[at].failing_jobs.remove(&id) {
            return self.fail_io(node, shard, id, fault);
        }
        let Some((work, read)) = self.nodes[node].shards[at].disk.finish(id) else { return Ok(()) };
        match work {
            DiskJob::Write { lsn, segment, offset, bytes } => {
                self.trace_event(node, shard, "extent durable", [lsn.0, 0, 0]);
                let start = offset;
                let end = offset + bytes.len();
                let sim_shard = &mut self.nodes[node].shards[at];
                sim_shard.bit_rot.retain(|rot| rot.segment != segment || rot.offset < start || rot.offset >= end);
                sim_shard.undelivered_completions += 1;
                let is_rare_moment = sim_shard.disk.writes_count() > 0;
                self.update_oracle(node, shard)?;
                self.enqueue_event(node, shard, Event::ExtentDurable { lsn });
                if is_rare_moment {
                    self.inject_rare_fault(node, 6);
                }
                // Target the shortest crash window: one extent is durable but unreported, and another is in flight.
                if is_rare_moment && self.profile.faults.contains_key(&Fault::Kill) && self.rng.one_in(5) {
                    let after_us = self.rng.below(20);
                    self.schedule_after(after_us, node, NodeEvent::Fault(Fault::Kill, Repeat::No));
                }
            }
            DiskJob::Read { id, .. } | DiskJob::ReadTable { id, .. } => {
                self.enqueue_event(node, shard, Event::LogRead { id, result: Ok(read) });
            }
            DiskJob::Table(job) => {
                let is_listed = matches!(job, TableJob::ReplaceList(_));
                let sim_shard = &mut self.nodes[node].shards[at];
                sim_shard.tables = TablesPhase::None;
                let done = sim_shard.disk.run_table_job(job);
                self.enqueue_event(node, shard, Event::TableDone(done));
                // Crash when a table list is durable but the shard has not been notified.
                if is_listed && self.profile.faults.contains_key(&Fault::Kill) && self.rng.one_in(10) {
                    let after_us = self.rng.below(50);
                    self.schedule_after(after_us, node, NodeEvent::Fault(Fault::Kill, Repeat::No));
                }
            }
            DiskJob::Tier(TierJob::Upload(upload)) => {
                let stored = self.nodes[node].shards[at].store(&upload);
                self.enqueue_event(node, shard, Event::Tier(TierDone::Uploaded(upload.group, stored)));
            }
            DiskJob::Tier(TierJob::Read(id, wanted)) => {
                let result = self.nodes[node].shards[at].disk.read_tier(&wanted);
                self.enqueue_event(node, shard, Event::Tier(TierDone::Read(id, result)));
            }
            DiskJob::Tier(TierJob::Survey(job)) => {
                let disk = &self.nodes[node].shards[at].disk;
                let coverage = disk.tier.chunks.survey(&disk.known_chunks, job.query, job.distant_max);
                self.enqueue_event(node, shard, Event::Tier(TierDone::Surveyed(job.id, coverage)));
            }
            DiskJob::Tier(TierJob::ListStreams(group, chunk, after)) => {
                let listing = list_chunk_streams(&self.nodes[node].shards[at].disk.tier.chunks, group, &chunk, after);
                self.enqueue_event(node, shard, Event::Tier(TierDone::StreamsListed(listing)));
            }
            DiskJob::Tier(TierJob::Verify(group, chunk)) => {
                let chunks = &self.nodes[node].shards[at].disk.tier.chunks;
                let verified = engine::log::chunk_check::verify_in_memory(chunks, group, &chunk);
                self.enqueue_event(node, shard, Event::Tier(verified));
            }
            DiskJob::Tier(TierJob::Examine(job)) => {
                let examined = job.perform_in_memory(&self.nodes[node].shards[at].disk.tier.chunks);
                self.enqueue_event(node, shard, Event::Tier(examined));
            }
            DiskJob::Tier(TierJob::ReadHeader(group, chunk)) => {
                let chunks = &self.nodes[node].shards[at].disk.tier.chunks;
                let header = chunks.get_range(group, chunk, 0..tiering::HEADER_BYTES as u64);
                self.enqueue_event(node, shard, Event::Tier(TierDone::HeaderRead(header)));
            }
            // The listing reflects the bucket at completion time.
            DiskJob::Tier(TierJob::ListGcCandidates(group)) => {
                let listed = self.nodes[node].shards[at].disk.tier.list(group);
                self.enqueue_event(node, shard, Event::Tier(TierDone::GcCandidatesListed(Ok(listed))));
            }
            DiskJob::Tier(TierJob::Catalog(part)) => {
                let written = self.nodes[node].shards[at].disk.tier.write_catalog(&part);
                self.enqueue_event(node, shard, Event::Tier(TierDone::CatalogWritten(written)));
            }
            DiskJob::Tier(TierJob::CheckHistory(check)) => {
                let history = self.nodes[node].shards[at].disk.tier.check_history(&check);
                self.enqueue_event(node, shard, Event::Tier(TierDone::HistoryChecked(check.leader, history)));
            }
            DiskJob::Tier(TierJob::SetDiverged(_) | TierJob::ReadAbandonment(_)) => {
                panic!("a false alarm has halted a server that runs on no old copy")
            }
            DiskJob::Tier(TierJob::Merge(merge)) => {
                self.coverage.point(CoveragePoint::TierMerged);
                let merged = merge_chunks(&mut self.nodes[node].shards[at].disk.tier.chunks, &merge);
                self.enqueue_event(node, shard, Event::Tier(TierDone::Merged(merged)));
            }
            DiskJob::Tier(TierJob::Note(_)) => unreachable!("only a node with class shards has claims"),
            DiskJob::Tier(TierJob::Probe | TierJob::Adopt(_)) => unreachable!("only a cluster has these jobs"),
            DiskJob::Tier(TierJob::UpdateChunks(..) | TierJob::Delete(..)) => {}
            DiskJob::Prepare { segment, recycled, .. } => {
                // The recycled segment may be unnecessary for the new checkpoint but still needed by the active one.
                let is_between = self.nodes[node].shards[at].checkpoint != CheckpointPhase::None && recycled.is_some();
                self.enqueue_event(node, shard, Event::SegmentReady { segment });
                if is_between && self.profile.faults.contains_key(&Fault::Kill) && self.rng.one_in(3) {
                    let after_us = self.rng.below(50);
                    self.schedule_after(after_us, node, NodeEvent::Fault(Fault::Kill, Repeat::No));
                }
            }
            DiskJob::Remove(_) => self.enqueue_event(node, shard, Event::SegmentRemoved(Ok(()))),
            DiskJob::Checkpoint(part) => {
                let overtakes = part == CheckpointPart::Commit && self.nodes[node].shards[at].disk.writes_count() > 0;
                self.enqueue_event(node, shard, Event::CheckpointWritten);
                if overtakes && self.profile.faults.contains_key(&Fault::Kill) && self.rng.one_in(5) {
                    let after_us = self.rng.below(250);
                    self.schedule_after(after_us, node, NodeEvent::Fault(Fault::Kill, Repeat::No));
                }
            }
        }
        Ok(())
    }

    /// Updates the oracle with all newly durable extents.
    pub(super) fn update_oracle(&mut self, node: usize, shard: ShardId) -> Result<(), Violation> {
        let Self { nodes, attempts, now_us, .. } = self;
        let node = &mut nodes[node];
        let wall_ms_max = node.wall_ms_max;
        let sim_shard = &mut node.shards[usize::from(shard.0)];
        sim_shard.oracle.scan(&sim_shard.disk, *now_us, wall_ms_max, attempts).map(drop)
    }
}

/// Returns true if the fault can affect this job.
pub(super) const fn can_affect(fault: Fault, work: &DiskJob) -> bool {
    match work {
        DiskJob::Write { .. } => matches!(fault, Fault::WriteError | Fault::SyncError),
        DiskJob::Read { .. } | DiskJob::ReadTable { .. } => {
            matches!(fault, Fault::ReadError | Fault::ReadMisdirected | Fault::ReadFlipped)
        }
        DiskJob::Table(job) => {
            matches!(fault, Fault::NoSpaceTable)
                && matches!(job, TableJob::Build(_) | TableJob::Merge(_) | TableJob::ReplaceList(_))
        }
        DiskJob::Tier(_) => matches!(fault, Fault::TierFails),
        DiskJob::Prepare { .. } | DiskJob::Remove(_) => matches!(fault, Fault::NoSpaceSegment),
        DiskJob::Checkpoint(_) => matches!(fault, Fault::NoSpaceCheckpoint),
    }
}

/// Maximum latency of a failing job.
const FAILS_US: u64 = 200;
/// Upper bound on the time until a shard is notified of a durable write, including process pauses.
const NOTIFY_US_MAX: u64 = 10_000_000;
/// Average number of streams checked per step.
const CHECKED_STREAMS: u64 = 8;
/// Allowance above the index limit for the entries of in-flight extents.
const INDEX_SLACK_BYTES: usize = 128 << 10;
