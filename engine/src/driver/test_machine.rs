//! A state machine for driver tests. It exercises every part of a driver without a log format.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use model::{BasinId, Failure, GroupId, NodeId, Position, Unavailable};
use replication::control::{ReplicaPhase, ReplicaState, ReplicaStatus, ShardReplicas};
use replication::membership::{Configuration, MemberId};

use super::state_machine::StateMachine;
use crate::event::{
    BasinChange, BasinInfo, CheckpointPart, Effect, Effects, Event, GroupMessage, LogReadId, Now, Op, Provision, Reply,
    ReplyTo,
};
use crate::log::buffer::AlignedBuf;
use crate::log::{Lsn, SegmentNo};
use crate::shard::{CheckpointCopy, LogImage, RecoveryError, RecoverySummary, ShardConfig, ShardStats, StepKind};

/// A test double for a shard, which gives some operations a new meaning:
///
/// - [`Op::ListStreams`] writes `limit` bytes, in one extent per burst, and replies when they are durable.
/// - [`Op::CheckTail`] replies immediately.
/// - [`Op::GetStreamConfig`] reads back written data.
/// - [`Op::DeleteBasin`] sends a message to every data group.
/// - [`Op::MeterStorage`] issues a write that fails.
#[derive(Debug)]
pub(super) struct TestMachine {
    config: ShardConfig,
    segment_ready: bool,
    checkpoint_parts: Vec<CheckpointPart>,
    next_offset: u64,
    pending: Vec<(ReplyTo, usize)>,
    in_flight: BTreeMap<Lsn, Vec<ReplyTo>>,
    reads: BTreeMap<LogReadId, (ReplyTo, u64)>,
    follows: Vec<ReplyTo>,
    basin_drops: Vec<(ReplyTo, usize)>,
    timer: Option<(ReplyTo, u64)>,
    appends_total: u64,
}

impl TestMachine {
    pub(super) fn recover(config: ShardConfig, image: &dyn LogImage) -> Result<(Self, RecoverySummary), RecoveryError> {
        if image.checkpoint(CheckpointCopy::First) == Some(b"corrupt") {
            let text = format!("shard {}: the checkpoint is corrupt", config.shard.0);
            return Err(RecoveryError { text, is_skippable: false, is_tier_missing: false, is_log_unusable: false });
        }
        let machine = Self {
            config,
            segment_ready: image.segments() == [SegmentNo(1)],
            checkpoint_parts: vec![
                CheckpointPart::Commit,
                CheckpointPart::Bytes("checkpoint".into()),
                CheckpointPart::Begin,
            ],
            next_offset: 4096,
            pending: Vec::new(),
            in_flight: BTreeMap::new(),
            reads: BTreeMap::new(),
            follows: Vec::new(),
            basin_drops: Vec::new(),
            timer: None,
            appends_total: 0,
        };
        let to_write = image.segments();
        Ok((
            machine,
            RecoverySummary {
                streams_count: to_write.len() as u64,
                writable_segments: to_write,
                ..RecoverySummary::default()
            },
        ))
    }

    #[expect(clippy::wildcard_enum_match_arm, reason = "the test double supports only a few operations")]
    fn request(&mut self, now: Now, to: ReplyTo, op: Op, effects: &mut Effects) {
        match op {
            Op::CheckTail { .. } => effects.reply(to, Reply::Tail(Position { seq_num: 1, timestamp: now.wall_ms })),
            Op::ListStreams { limit, .. } => self.pending.push((to, limit)),
            Op::GetStreamConfig { .. } => {
                let id = LogReadId(to.token);
                let block = 1 + to.token % 8;
                self.reads.insert(id, (to, block));
                effects.push(Effect::ReadLog { id, segment: SegmentNo(1), offset: block * 4096, len: 4096 });
            }
            Op::CreateBasin { basin, config, .. } => {
                let info = BasinInfo::new(BasinId(1), basin, 1).with_config(config);
                effects.push(Effect::PublishBasin(BasinChange::Put(Arc::new(info.clone()))));
                effects.reply(to, Reply::Basin(info, Provision::Created));
            }
            Op::DeleteBasin { .. } => {
                let groups = self.config.routes.data_groups();
                self.basin_drops.push((to, groups.len()));
                for group in groups {
                    let message = GroupMessage::DropBasin(BasinId(to.token));
                    effects.push(Effect::SendGroup { to: *group, message });
                }
            }
            Op::DeleteStream { .. } => {
                self.timer = Some((to, now.mono_us + 3000));
                effects.push(Effect::SetTimer { at_us: now.mono_us + 3000 });
            }
            Op::Follow(_) => self.follows.push(to),
            Op::CancelFollow(token) => self.follows.retain(|follow| follow.token != token),
            Op::EndSession(_) => {}
            Op::MeterStorage(_) => {
                // An offset beyond the maximum file size.
                let offset = 1 << 62;
                let bytes = Bytes::from_owner(AlignedBuf::zeroed(4096));
                effects.push(Effect::WriteExtent { lsn: Lsn(offset), segment: SegmentNo(1), offset, bytes });
            }
            _ => panic!("the driver tests do not use this operation"),
        }
    }

    fn write(&mut self, effects: &mut Effects) {
        if !self.segment_ready || self.pending.is_empty() || self.in_flight.len() == self.config.in_flight_max {
            return;
        }
        let bytes: usize = self.pending.iter().map(|(_, bytes)| *bytes).sum();
        let bytes = bytes.next_multiple_of(4096).min(1 << 20);
        if self.next_offset + bytes as u64 > self.config.segment_bytes {
            self.next_offset = 4096;
        }
        let lsn = Lsn(self.next_offset);
        if self.in_flight.contains_key(&lsn) {
            return;
        }
        let mut extent = AlignedBuf::zeroed(bytes);
        for (block, memory) in (self.next_offset / 4096..).zip(extent.as_mut_slice().chunks_mut(4096)) {
            memory.fill(u8::try_from(block % 251).unwrap());
        }
        let bytes = Bytes::from_owner(extent);
        effects.push(Effect::WriteExtent { lsn, segment: SegmentNo(1), offset: lsn.0, bytes: bytes.clone() });
        self.next_offset += bytes.len() as u64;
        self.in_flight.insert(lsn, self.pending.drain(..).map(|(to, _)| to).collect());
    }
}

/// Returns the status of the replica with which `node`, one of `initial_members`, starts.
pub(super) fn initial_member_replica(group: GroupId, node: NodeId, initial_members: &[NodeId]) -> ReplicaStatus {
    let state = ReplicaState {
        group,
        id: MemberId::of_initial_member(node),
        epoch: 0,
        phase: ReplicaPhase::Complete,
        term: 1,
        last_term: 1,
        last_index: 1,
        configuration: Configuration::of_initial_members(initial_members),
    };
    ReplicaStatus { state, has_leader: true, bytes: 0, written_bytes: 0, in_sync: None, learner_lag_entries: None }
}

impl StateMachine for TestMachine {
    fn replicas(&self, _now: Now) -> ShardReplicas {
        let ShardConfig { routes, shard, membership, .. } = &self.config;
        let replica = |group| initial_member_replica(group, membership.node(), &membership.initial_members);
        ShardReplicas { replicas: routes.initial_groups_of(*shard).map(replica).collect(), ..ShardReplicas::default() }
    }

    fn start(&mut self, _now: Now, effects: &mut Effects) {
        if !self.segment_ready {
            let header = Bytes::from(vec![0; 4096]);
            effects.push(Effect::PrepareSegment { segment: SegmentNo(1), recycled: None, zeros_from: 0, header });
        }
        effects.push(Effect::Checkpoint(self.checkpoint_parts.pop().unwrap()));
    }

    fn last_step(&self) -> (StepKind, u64) {
        (StepKind::Seal, 0)
    }

    fn step(&mut self, now: Now, event: Event, effects: &mut Effects) {
        match event {
            Event::Request(request) => self.request(now, request.reply_to, request.op, effects),
            Event::BurstEnd => self.write(effects),
            Event::ExtentDurable { lsn } => {
                for to in self.in_flight.remove(&lsn).expect("the extent is in flight") {
                    self.appends_total += 1;
                    effects.reply(to, Reply::Done);
                }
            }
            Event::LogRead { id, result } => {
                let (to, block) = self.reads.remove(&id).expect("the read was requested");
                let block = u8::try_from(block).unwrap();
                assert_eq!(result.unwrap(), vec![block; 4096]);
                effects.reply(to, Reply::Done);
            }
            Event::SegmentReady { segment } => self.segment_ready = segment == SegmentNo(1),
            Event::TableDone(_) | Event::TableFailed { .. } | Event::Tier(_) | Event::Resumed => {
                unreachable!("the test machine emits no table or tier jobs")
            }
            Event::SegmentRemoved(_) => unreachable!("the test machine deletes no segments"),
            Event::Group {
                message: GroupMessage::Diverged(..) | GroupMessage::Abandon(_) | GroupMessage::Abandoned(..),
                ..
            } => unreachable!("the test machine has no tier"),
            Event::Allowance(_) | Event::Halt(_) | Event::FeatureLevel(_) | Event::ExpectedLevel(_) => {}
            Event::CheckpointWritten => {
                if let Some(part) = self.checkpoint_parts.pop() {
                    effects.push(Effect::Checkpoint(part));
                }
            }
            Event::Timer => {
                let (to, at_us) = self.timer.take().expect("the timer was set");
                assert!(now.mono_us >= at_us, "the timer does not fire early");
                effects.reply(to, Reply::Done);
            }
            Event::Group { to, message: GroupMessage::DropBasin(basin) } => {
                let message = GroupMessage::BasinDropped(basin, to);
                effects.push(Effect::SendGroup { to: GroupId::METADATA, message });
            }
            Event::Group { message: GroupMessage::BasinDropped(basin, _), .. } => {
                let drop =
                    self.basin_drops.iter().position(|(to, _)| to.token == basin.0).expect("the deletion was started");
                self.basin_drops[drop].1 -= 1;
                if self.basin_drops[drop].1 == 0 {
                    effects.reply(self.basin_drops.remove(drop).0, Reply::Done);
                }
            }
            Event::Drain => {
                for to in self.follows.drain(..) {
                    effects.reply(to, Reply::Failed(Failure::from(Unavailable::Draining)));
                }
            }
            Event::Peer { .. } | Event::Heartbeat { .. } => unreachable!("the test machine has no peers"),
            Event::SegmentFailed { reason, .. } | Event::CheckpointFailed { reason, .. } => panic!("{reason}"),
        }
    }

    fn is_idle(&self) -> bool {
        self.pending.is_empty() && self.in_flight.is_empty() && self.follows.is_empty()
    }

    fn stats(&self) -> ShardStats {
        ShardStats { appends_total: self.appends_total, ..ShardStats::default() }
    }
}
