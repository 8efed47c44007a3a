//! Crashes and restarts: verifies that the surviving disk contents and the recovered shard both agree with the oracle.

use engine::event::{
    Effect, Effects, LeaseInfo, LeaseRequest, Op, Reply, ReplyTo, Request, StreamInfo, Target, UsageScope,
};
use engine::log::Lsn;
use engine::shard::{CheckpointCopy, LogImage, RecoverySummary, Shard, ShardConfig};
use model::{GroupId, Holder, NamePrefix, ShardId, StreamId};

use super::{NodeEvent, Repeat, SingleNodeSim};
use crate::coverage::{CoveragePoint, Fault, Phase};
use crate::disk::{Disk, TearMode};
use crate::node::new_ledger;
use crate::oracle::{ShardIncarnation, StreamOracle};
use crate::violation::{Rule, Violation, violated};

impl SingleNodeSim {
    /// Kills the process immediately. `cause` is the injected fault, or `None` if the process exits on an I/O error.
    pub(super) fn crash(&mut self, node: usize, cause: Option<Fault>) -> Result<(), Violation> {
        self.nodes[node].dies_after = None;
        for at in 0..self.nodes[node].shards.len() {
            let phases = self.nodes[node].shards[at].phases();
            if let Some(fault) = cause {
                self.coverage.fault(fault, &phases);
            }
            self.crash_shard(node, at, &phases)?;
        }
        self.nodes[node].is_up = false;
        self.nodes[node].incarnation += 1;
        self.nodes[node].paused_until_us = 0;
        self.nodes[node].basins.clear();
        self.nodes[node].tokens.clear();
        // In-flight requests get no reply. The oracle has determined their outcomes from the disk.
        let pending = std::mem::take(&mut self.pending);
        let (found, gone) = self.attempts.forget(pending.keys().copied());
        if found > 0 {
            self.coverage.point(CoveragePoint::IndefiniteFound);
        }
        if gone > 0 {
            self.coverage.point(CoveragePoint::IndefiniteGone);
        }
        for (token, pending) in &pending {
            self.record_loss(*token);
            self.unregister(pending);
        }
        self.reset_clients();
        let down_us = if self.rng.one_in(20) {
            self.rng.between(1, 600) * 1_000_000
        } else {
            self.rng.between(10_000, 3_000_000)
        };
        self.schedule(self.now_us + down_us, node, None, NodeEvent::Restart);
        Ok(())
    }

    /// Crashes one shard, so that its in-flight writes are partly applied.
    fn crash_shard(&mut self, node: usize, at: usize, phases: &[Phase]) -> Result<(), Violation> {
        self.nodes[node].shards[at].shard.iter().for_each(Shard::check_invariants);
        self.check_idle_extent(node, ShardId(u16::try_from(at).expect("few shards")))?;
        let tear = self.rng.pick(&TearMode::ALL);
        let Self { nodes, rng, .. } = self;
        let sim_shard = &mut nodes[node].shards[at];
        let (kept, lost) = sim_shard.crash(tear, rng);
        sim_shard.reset_volatile_state();
        let shard = sim_shard.config.shard;
        if kept > 0 && lost > 0 {
            self.coverage.fault(Fault::Torn, phases);
        }
        self.trace_event(node, shard, "dies", [kept, lost, 0]);
        self.update_oracle(node, shard)?;
        self.test_overwrite(node, shard)?;
        self.test_corruption(node, shard, phases)
    }

    /// Restarts the process from its disks.
    pub(super) fn restart(&mut self, node: usize) -> Result<(), Violation> {
        self.nodes[node].is_up = true;
        self.counts.incarnations += 1;
        self.inject_rare_fault(node, 3);
        let logs: Vec<_> = self.nodes[node].shards.iter().map(|it| (&it.config, &it.disk)).collect();
        self.nodes[node].ledger = new_ledger(&logs);
        for at in 0..self.nodes[node].shards.len() {
            let shard = ShardId(u16::try_from(at).expect("few shards"));
            let disk = &self.nodes[node].shards[at].disk;
            let had_checkpoint = CheckpointCopy::ALL.into_iter().any(|copy| disk.checkpoint(copy).is_some());
            let (mut machine, mut recovered) = self.recover(node, shard)?;
            self.coverage.point(if had_checkpoint {
                CoveragePoint::RecoveredCheckpoint
            } else {
                CoveragePoint::RecoveredPlain
            });
            if recovered.torn_count > 0 {
                self.coverage.point(CoveragePoint::TornEnd);
            }
            let disk = &mut self.nodes[node].shards[at].disk;
            recovered.replayed.iter().for_each(|segment| disk.sync(*segment));
            if let Some(used) = recovered.checkpoint_repair_source {
                self.coverage.point(CoveragePoint::CheckpointCopyRepaired);
                disk.repair_checkpoint(used);
            }
            disk.keep_tables(recovered.new_table_list.take(), &recovered.tables);
            self.reset_expectations(node, shard);
            self.trace_event(
                node,
                shard,
                "recovered",
                [recovered.end.0, recovered.extents_count, recovered.torn_count],
            );
            machine.restore_scrub_state(&self.nodes[node].shards[at].scrub_state);
            self.register_usage(node, shard, &machine);
            self.nodes[node].shards[at].shard = Some(machine);
            let now_us = self.now_us;
            let now = self.nodes[node].now(now_us);
            let sim_shard = &mut self.nodes[node].shards[at];
            let mut effects = Effects::default();
            sim_shard.shard.as_mut().expect("just recovered").start(now, &mut effects);
            for effect in effects.drain().collect::<Vec<_>>() {
                self.execute(node, shard, effect)?;
            }
            self.audit(node, shard)?;
            self.audit_tokens(node, shard)?;
        }
        Ok(())
    }

    /// Sometimes injects a fault into a rare and short window: just after a start, or with several extents in flight.
    pub(super) fn inject_rare_fault(&mut self, node: usize, one_in: u64) {
        let faults: Vec<Fault> = self.profile.faults.keys().copied().filter(|f| !f.accompanies_crash()).collect();
        if faults.is_empty() || !self.rng.one_in(one_in) || self.faults_stopped {
            return;
        }
        let on_demand_client = self.profile.clients_count;
        self.schedule_after(1, node, NodeEvent::Act(on_demand_client));
        // Segment creation within such a window is rarer still, so its failure is chosen more often.
        let no_space = faults.contains(&Fault::NoSpaceSegment) && self.rng.one_in(5);
        let fault = if no_space { Fault::NoSpaceSegment } else { self.rng.pick(&faults) };
        let after_us = self.rng.below(250);
        self.schedule_after(after_us, node, NodeEvent::Fault(fault, Repeat::No));
    }

    fn recover(&mut self, node: usize, shard: ShardId) -> Result<(Shard, RecoverySummary), Violation> {
        let sim_shard = &self.nodes[node].shards[usize::from(shard.0)];
        let initial_segments_max = self.nodes[node].ledger.as_ref().map(|ledger| ledger.initial_segments_max(shard));
        let config = ShardConfig { initial_segments_max, ..sim_shard.config.clone() };
        let (machine, recovered) = match Shard::recover(config, &sim_shard.disk) {
            Ok(recovered) => recovered,
            Err(error) => return violated(Rule::Recovery, error.to_string()),
        };
        let end = sim_shard.oracle.end();
        let streams = sim_shard.oracle.streams().count() as u64;
        if !sim_shard.oracle.may_continue_at(recovered.end) {
            let message =
                format!("recovery ends at {}, but the chain of synced extents ends at {}", recovered.end.0, end.0);
            return violated(Rule::Recovery, message);
        }
        if recovered.streams_count != streams {
            return violated(
                Rule::Recovery,
                format!("recovered {} streams instead of {streams}", recovered.streams_count),
            );
        }
        Ok((machine, recovered))
    }

    /// Queries every stream of a shard that has just recovered, before it receives any other request.
    fn audit(&mut self, node: usize, shard: ShardId) -> Result<(), Violation> {
        let now_us = self.now_us;
        let now = self.nodes[node].now(now_us);
        let Self { nodes, .. } = self;
        let sim_shard = &mut nodes[node].shards[usize::from(shard.0)];
        let machine = sim_shard.shard.as_mut().expect("just recovered");
        let mut others = Vec::new();
        let mut request_fn = |op: Op| {
            let mut effects = Effects::default();
            let reply_to = ReplyTo { worker: 1, token: 0 };
            let request = Request { reply_to, arrived_us: now.mono_us, forwarded_by: None, op };
            machine.step(now, engine::event::Event::Request(request), &mut effects);
            let mut result = None;
            for effect in effects.drain() {
                match effect {
                    Effect::Reply { to, reply } if to == reply_to => result = Some(reply),
                    // The shard emits any other effect only once, so keep it for execution.
                    other => others.push(other),
                }
            }
            result
        };
        let incarnation = sim_shard.oracle.incarnation();
        let mut held_count = 0;
        for (group, id, stream) in sim_shard.oracle.streams() {
            audit_stream(group, id, stream, &mut request_fn)?;
            held_count += u32::from(audit_lease(group, id, stream, incarnation, &mut request_fn)?);
        }
        let basins: std::collections::BTreeSet<_> = sim_shard.oracle.streams().map(|(_, _, s)| s.basin).collect();
        for basin_id in basins {
            let prefix = NamePrefix::empty();
            let start_after = NamePrefix::empty();
            let Some(Reply::Streams(listed, _)) =
                request_fn(Op::ListStreams { basin_id, prefix, start_after, limit: 1000 })
            else {
                return violated(Rule::Recovery, "a listing got no reply");
            };
            let stored = stored_bytes(request_fn(Op::MeterStorage(UsageScope::Basin(basin_id))))?;
            let streams = sim_shard.oracle.streams().filter(|(_, _, s)| s.basin == basin_id && s.deleted_ms.is_none());
            let least: u64 = streams.map(|(_, _, s)| s.metered_bytes()).sum();
            if stored < least {
                return violated(
                    Rule::Recovery,
                    format!("a basin's usage is {stored} bytes, but must be at least {least}"),
                );
            }
            let matches_oracle = |info: &&StreamInfo| {
                let found = sim_shard.oracle.groups().find_map(|group| group.stream_by_name(basin_id, &info.name));
                found.is_some_and(|(_, stream)| stream.cipher == info.cipher)
            };
            if let Some(info) = listed.iter().find(|info| !matches_oracle(info)) {
                return violated(
                    Rule::Recovery,
                    format!("stream `{}` was recovered with cipher {:?}", info.name, info.cipher),
                );
            }
            let expected_count = sim_shard.oracle.streams().filter(|(_, _, s)| s.basin == basin_id).count();
            if listed.len() != expected_count {
                return violated(
                    Rule::Recovery,
                    format!("{} streams are listed instead of {expected_count}", listed.len()),
                );
            }
        }
        if held_count > 0 {
            self.coverage.point(CoveragePoint::LeaseRecovered);
        }
        others.into_iter().try_for_each(|effect| self.execute(node, shard, effect))
    }
}

/// Checks that the tail, configuration and deletion state of a recovered stream match the oracle exactly.
fn audit_stream(
    group: GroupId,
    id: StreamId,
    stream: &StreamOracle,
    request_fn: &mut impl FnMut(Op) -> Option<Reply>,
) -> Result<(), Violation> {
    let target = target_of(group, id, stream);
    let reply = request_fn(Op::CheckTail { target: target.clone(), create: None });
    match (&reply, stream.deleted_ms) {
        (Some(Reply::Tail(tail)), None) if *tail == stream.tail => {}
        (Some(Reply::Failed(_)), Some(_)) => return Ok(()),
        _ => {
            let message = format!("stream `{}` ends at {:?} but was recovered as {reply:?}", stream.name, stream.tail);
            return violated(Rule::Recovery, message);
        }
    }
    match request_fn(Op::GetStreamConfig { target: target.clone() }) {
        Some(Reply::StreamConfig(config)) if config == *stream.config.current() => {}
        other => {
            return violated(Rule::Configuration, format!("stream `{}` was recovered with {other:?}", stream.name));
        }
    }
    let stored = stored_bytes(request_fn(Op::MeterStorage(UsageScope::Stream(target))))?;
    // Trimmed records may count toward usage while neighbouring records keep them in the log.
    let allowed = stream.metered_bytes()..=stream.appended_metered_bytes;
    if allowed.contains(&stored) {
        return Ok(());
    }
    violated(Rule::Recovery, format!("stream `{}`: usage is {stored} bytes, outside {allowed:?}", stream.name))
}

/// Checks that a recovered lease has the same holder and its full duration. Returns true if the lease is held.
pub(super) fn audit_lease(
    group: GroupId,
    id: StreamId,
    stream: &StreamOracle,
    incarnation: ShardIncarnation,
    request_fn: &mut impl FnMut(Op) -> Option<Reply>,
) -> Result<bool, Violation> {
    if stream.deleted_ms.is_some() {
        return Ok(false);
    }
    let reply = request_fn(Op::Lease { target: target_of(group, id, stream), request: LeaseRequest::Inspect });
    let expected = stream.lease.current().as_ref().filter(|holding| !holding.has_expired).map(|holding| LeaseInfo {
        holder: holding.held.holder.clone(),
        duration: holding.held.duration,
        generation: holding.generation,
        expires_in_ms: (holding.expiry_bounds_us(incarnation).1 - incarnation.started_us) / 1000,
    });
    match reply {
        Some(Reply::Lease(lease)) if lease == expected => Ok(expected.is_some()),
        other => violated(
            Rule::Recovery,
            format!("the lease of `{}` is {expected:?} but was recovered as {other:?}", stream.name),
        ),
    }
}

fn stored_bytes(reply: Option<Reply>) -> Result<u64, Violation> {
    match reply {
        Some(Reply::StorageUsage(stored)) => Ok(stored.iter().map(|(_, bytes)| bytes).sum()),
        other => violated(Rule::Recovery, format!("unexpected reply to a storage usage request: {other:?}")),
    }
}

/// Builds a request target for one incarnation of a stream.
pub(super) fn target_of(group: GroupId, id: StreamId, stream: &StreamOracle) -> Target {
    Target {
        group,
        basin_id: stream.basin,
        basin: model::BasinName::try_from("some-basin").expect("valid"),
        stream: stream.name.clone(),
        stream_id: Some(id),
        create_token: model::claim::CreateToken::default(),
        holder: Holder::ANONYMOUS,
    }
}

/// Returns the durable position recorded at the end of this checkpoint copy, or the start of the log without one.
pub(super) fn checkpoint_durable(disk: &Disk, copy: CheckpointCopy) -> Lsn {
    // Layout: magic 8, then pieces of kind 1, bytes 4, crc 4, payload. The last piece has kind 5 and starts with the
    // position.
    const END: u8 = 5;
    let find = |bytes: &[u8]| {
        let mut rest = bytes.get(8..)?;
        loop {
            let len = u32::from_le_bytes(rest.get(1..5)?.try_into().ok()?) as usize;
            let payload = rest.get(9..9 + len)?;
            if rest[0] == END {
                return Some(Lsn(u64::from_le_bytes(payload.get(..8)?.try_into().ok()?)));
            }
            rest = &rest[9 + len..];
        }
    };
    disk.checkpoint(copy).and_then(find).unwrap_or(Lsn(0))
}

/// Returns the replay start recorded in this checkpoint copy, or the start of the log without one.
pub(super) fn replay_end(disk: &Disk, copy: CheckpointCopy) -> Lsn {
    // magic 8 | kind 1, bytes 4, crc 4 | directory 16, shard 2, segment bytes 8 | replay end
    const REPLAY_AT: usize = 8 + 9 + 26;
    let raw = disk.checkpoint(copy).and_then(|bytes| bytes.get(REPLAY_AT..REPLAY_AT + 8));
    raw.and_then(|raw| raw.try_into().ok()).map_or(Lsn(0), |raw| Lsn(u64::from_le_bytes(raw)))
}
