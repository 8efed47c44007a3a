//! Disk pressure in a cluster: keeps enough space on a quorum to commit the entries that free space.
//!
//! The replicas' logs fill at different rates, because each wastes different amounts. Space is freed only by an entry,
//! such as a trim or a chunk upload, which must follow all the entries that consumed it. Therefore:
//!
//! - A follower reports its disk pressure in every response to its leader.
//! - A leader rejects writes that no quorum of their group has space for, which leaves space for the trim. Learners
//!   are no part of a quorum, so a full one throttles no writes.
//! - A leader has no more in flight than a quorum can store (see `flow_control`).
//! - A follower keeps the last of its log for votes. It accepts frames there only if no quorum can commit them without
//!   it.
//! - A follower that stays behind for lack of space is sent a snapshot, which conveys deletions without using the log.
//!
//! See docs/contributors/design/log-space.md#a-full-log, which also lists the cases in which this is not enough.

use std::collections::BTreeMap;

use model::NodeId;
use model::planted_bugs::planted;
use replication::{EntryHeader, Message, MessageKind};

use crate::event::Now;
use crate::shard::config::ShardConfig;
use crate::shard::group_slot::GroupSlot;
use crate::shard::groups::group::Group;
use crate::shard::groups::step::Step;
use crate::shard::log::Log;
use crate::shard::log::space::WritePurpose;
use crate::shard::raft::flow_control::Window;
use crate::shard::raft::leader_transfer::LAG_MAX;
use crate::shard::raft::{PERSIST_QUEUE_BYTES_MAX, PERSIST_QUEUE_RESERVE_BYTES, Replicator};

/// The kinds of write that a log has no space for. Each level includes the lower ones. See
/// [`Replicator::space_report`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum DiskPressure {
    #[default]
    None = 0,
    /// No space for `WritePurpose::Data`.
    Data = 1,
    /// No space for `WritePurpose::Control`.
    Changes = 2,
    /// No space for `WritePurpose::Replicated`.
    Frames = 3,
}

/// A leader's view of the disk pressure of one group's followers.
#[derive(Debug, Default)]
pub(super) struct GroupDiskPressure {
    /// The pressure that each follower has reported, and the time of the change. Omits followers without pressure.
    reported: BTreeMap<NodeId, (DiskPressure, u64)>,
    /// While any follower reports pressure, the time since which each lagging voter has been far behind.
    lagging: BTreeMap<NodeId, u64>,
    /// The pressure that limits the group's writes. See [`Replicator::quorum_disk_pressure`].
    of_quorum: DiskPressure,
}

impl GroupDiskPressure {
    fn of(&self, replica: NodeId) -> DiskPressure {
        self.reported.get(&replica).map_or(DiskPressure::None, |(pressure, _)| *pressure)
    }

    /// Drops obsolete reports, and finds the lagging replicas.
    fn refresh(&mut self, now: Now, group: &Group) {
        let configuration = group.replica.configuration();
        self.reported.retain(|from, (pressure, _)| {
            *pressure != DiskPressure::None && group.replica.is_leader() && configuration.member(*from).is_some()
        });
        let lagging = configuration.voters().filter(|id| !self.reported.is_empty() && is_lagging(now, group, *id));
        self.lagging = lagging.map(|id| (id, self.lagging.get(&id).copied().unwrap_or(now.mono_us))).collect();
    }
}

impl Replicator {
    /// Returns true if a quorum of a group has space for this kind of write.
    pub(crate) fn quorum_has_space(&self, slot: GroupSlot, purpose: WritePurpose) -> bool {
        let pressure = self.per_group[slot].disk_pressure.of_quorum;
        match purpose {
            WritePurpose::Data => pressure < DiskPressure::Data,
            WritePurpose::Compaction | WritePurpose::Control => pressure < DiskPressure::Changes,
            WritePurpose::Membership | WritePurpose::Retention => pressure < DiskPressure::Frames,
            WritePurpose::Replicated | WritePurpose::QuorumCritical | WritePurpose::Cleaner | WritePurpose::Reclaim => {
                true
            }
        }
    }

    /// Returns a voter that has been too full to catch up for `for_us`, if this node leads the group and cannot commit
    /// without it. No deletion can free its space then, so an operator must act.
    pub(crate) fn blocking_voter(
        &self,
        config: &ShardConfig,
        now_us: u64,
        group: &Group,
        for_us: u64,
    ) -> Option<NodeId> {
        let GroupDiskPressure { reported, lagging, .. } = &self.per_group[group.slot].disk_pressure;
        let is_stuck = |id: &NodeId| lagging.get(id).is_some_and(|since_us| now_us >= since_us + for_us);
        let is_reachable = |id: &NodeId| self.is_reachable(config, now_us, *id);
        let full = reported.keys().copied().filter(is_reachable).find(is_stuck)?;
        let has_quorum = group.replica.configuration().has_quorum(|id| is_reachable(&id) && !is_stuck(&id));
        (group.replica.is_leader() && !has_quorum).then_some(full)
    }

    /// Drops a leader's entries from the first one that does not fit, as if the message had ended there.
    /// No frames fit while the persist queue is full. The leader resends them when this node responds again.
    pub(super) fn truncate_to_free_space(&self, log: &Log, slot: GroupSlot, message: &mut Message) {
        let mut waiting_bytes = self.persist_queue_bytes;
        let is_needed = message.commit_term == QUORUM_CRITICAL;
        let has_memory = waiting_bytes < (PERSIST_QUEUE_BYTES_MAX - PERSIST_QUEUE_RESERVE_BYTES) as u64
            || (waiting_bytes < PERSIST_QUEUE_BYTES_MAX as u64 && !self.has_queued_persist(slot));
        let taken = message.entries.iter().take_while(|head| {
            let Some(descriptor) = head.descriptor.filter(|_| needs_space(head)) else { return true };
            let fits =
                has_space_to_replicate(log, waiting_bytes) || (is_needed && has_space_for_quorum(log, waiting_bytes));
            waiting_bytes += u64::from(descriptor.frames_bytes);
            fits && has_memory
        });
        message.entries.truncate(taken.count());
    }

    /// Adjusts an outgoing message for disk pressure. A response carries this node's pressure, and a follower without
    /// space receives no frames. Returns `None` if nothing is left to send.
    pub(super) fn adjust_for_disk_pressure(
        &self,
        step: &Step<'_>,
        slot: GroupSlot,
        to: NodeId,
        mut message: Message,
    ) -> Option<Message> {
        if is_response(&message) {
            message.commit_term = self.space_report(step).into();
        } else if self.per_group[slot].disk_pressure.of(to) == DiskPressure::Frames
            && let Some(first) = message.entries.iter().position(needs_space)
        {
            // Use the follower's reserve only for uncommitted entries. A follower that lacks committed ones may lack
            // any amount.
            if message.index >= step.groups[slot].committed
                && self.quorum_disk_pressure(&step.cx.config, step.now, &step.groups[slot]) == DiskPressure::Frames
            {
                return Some(Message { commit_term: QUORUM_CRITICAL, ..message });
            }
            message.entries.truncate(first);
            return (first > 0).then_some(message);
        }
        Some(message)
    }

    /// Returns the byte that responses and heartbeats carry: the disk pressure, and the window in its upper bits.
    pub(super) fn space_report(&self, step: &Step<'_>) -> u8 {
        self.local_disk_pressure(step.log) as u8 | self.local_window_bits(step) << PRESSURE_BITS
    }

    pub(super) fn local_disk_pressure(&self, log: &Log) -> DiskPressure {
        let free_bytes = log.free_bytes().saturating_sub(self.persist_queue_bytes);
        if !has_space_to_replicate(log, self.persist_queue_bytes) {
            DiskPressure::Frames
        } else if !log.has_log_space(free_bytes, WritePurpose::Control) {
            DiskPressure::Changes
        } else if !log.has_log_space(free_bytes, WritePurpose::Data) || self.snapshots.is_out_of_space() {
            DiskPressure::Data
        } else {
            DiskPressure::None
        }
    }

    /// Records a follower's [`Self::space_report`].
    pub(crate) fn record_peer_pressure(&mut self, step: &Step<'_>, slot: GroupSlot, from: NodeId, report: u64) {
        if let Some(window) = u8::try_from(report >> PRESSURE_BITS).ok().and_then(Window::decode) {
            self.record_peer_window(step, slot, from, window);
        }
        let pressure = match report % (1 << PRESSURE_BITS) {
            0 => DiskPressure::None,
            1 => DiskPressure::Data,
            2 => DiskPressure::Changes,
            _ => DiskPressure::Frames,
        };
        if pressure != self.per_group[slot].disk_pressure.of(from) {
            self.per_group[slot].disk_pressure.reported.insert(from, (pressure, step.now.mono_us));
            self.update_quorum_pressure(&step.cx.config, step.now, &step.groups[slot]);
        }
    }

    /// Switches followers that have had no space for a while to a snapshot.
    pub(super) fn poll_disk_pressure(&mut self, step: &mut Step<'_>) {
        step.groups.iter().for_each(|group| self.update_quorum_pressure(&step.cx.config, step.now, group));
        step.groups.iter().for_each(|group| self.update_quorum_window(step, group));
        for (slot, state) in &self.per_group {
            for (from, (pressure, since_us)) in &state.disk_pressure.reported {
                if *pressure == DiskPressure::Frames && step.now.mono_us >= *since_us + SNAPSHOT_AFTER_US {
                    step.groups[slot].replica.force_snapshot(*from);
                }
            }
        }
    }

    /// Recomputes the quorum pressure of a group.
    fn update_quorum_pressure(&mut self, config: &ShardConfig, now: Now, group: &Group) {
        let pressure = &mut self.per_group[group.slot].disk_pressure;
        if !pressure.reported.is_empty() {
            pressure.refresh(now, group);
            self.per_group[group.slot].disk_pressure.of_quorum = self.quorum_disk_pressure(config, now, group);
        }
    }

    /// Returns the lowest pressure at which a quorum can still write. In a joint configuration, that takes both halves.
    ///
    /// The free space of an unreachable or lagging replica is of no use, but its absence alone is not pressure. It
    /// therefore counts as the highest pressure that any voter has reported.
    fn quorum_disk_pressure(&self, config: &ShardConfig, now: Now, group: &Group) -> DiskPressure {
        let configuration = group.replica.configuration();
        let pressure = &self.per_group[group.slot].disk_pressure;
        let is_responsive = |id: &NodeId| self.health.links.is_responsive(now.mono_us, *id);
        let reported = |id| pressure.of(id);
        let worst = configuration.voters().map(reported).max().unwrap_or_default();
        // Writes accepted during the grace period add up over successive leaders, so there is none once the reserve for
        // trims is in use.
        let grace_us = if worst == DiskPressure::Changes { 0 } else { LAG_GRACE_US };
        let keeps_up = |id| {
            is_responsive(&id) && pressure.lagging.get(&id).is_none_or(|since_us| now.mono_us < since_us + grace_us)
        };
        let effective = |id| if id == config.membership.node() || keeps_up(id) { reported(id) } else { worst };
        configuration.quorum_bound(effective).unwrap_or_default()
    }
}

/// Returns true if the log can accept replicated frames after `waiting_bytes` of queued ones.
pub(crate) fn has_space_to_replicate(log: &Log, waiting_bytes: u64) -> bool {
    let free_bytes = log.free_bytes().saturating_sub(waiting_bytes);
    planted!(log.has_log_space(free_bytes, WritePurpose::Replicated), FollowerFillsLog => true)
}

fn has_space_for_quorum(log: &Log, waiting_bytes: u64) -> bool {
    let free_bytes = log.free_bytes() + log.segments().uncreated_spare_bytes();
    log.has_log_space(free_bytes.saturating_sub(waiting_bytes), WritePurpose::QuorumCritical)
}

/// Returns true if a replica lacks many entries or an old one. A replica that is installing a snapshot accepts no
/// entries, however much space it has.
fn is_lagging(now: Now, Group { replica, log, .. }: &Group, id: NodeId) -> bool {
    replica.lag(id).is_some_and(|lag| {
        let since_us = log.submitted_us(replica.last_index() + 1 - lag);
        lag > LAG_MAX || since_us.is_some_and(|since_us| now.mono_us >= since_us + STALE_ENTRY_US)
    })
}

/// Returns false for an entry that may use the space for votes. A configuration may be what relieves a full node.
fn needs_space(head: &EntryHeader) -> bool {
    head.descriptor.is_some() && !head.is_configuration()
}

pub(super) const fn is_response(message: &Message) -> bool {
    matches!(message.kind, MessageKind::AppendEntriesResponse | MessageKind::HeartbeatResponse)
}

/// The number of low bits of a report that hold its [`DiskPressure`].
const PRESSURE_BITS: u32 = 2;
/// The value of [`Message::commit_term`] that marks a message's entries as `WritePurpose::QuorumCritical`.
const QUORUM_CRITICAL: u64 = 1;
/// The age at which an unacknowledged entry no longer counts as in flight.
const STALE_ENTRY_US: u64 = 1_000_000;
/// The time without space after which a follower is sent a snapshot. A shorter shortage may resolve itself.
const SNAPSHOT_AFTER_US: u64 = 2_000_000;
/// The time for which a full voter must have lagged before its leader stops reporting to the controller as a leader.
pub(crate) const BLOCKED_AFTER_US: u64 = 5_000_000;
/// The same time for the status. It advises a recovery, for which the controller must have noticed those 5 s later.
pub(super) const SHOWN_BLOCKED_AFTER_US: u64 = BLOCKED_AFTER_US + 7_000_000;
/// The grace period for lagging replicas. To a new leader, every follower appears far behind until it responds.
const LAG_GRACE_US: u64 = 300_000;
