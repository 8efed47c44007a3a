//! The changes to a group's state by which its replica is paused, forced or removed.
//! `dispatch::replication::replicas` orders them.

use model::GroupId;
use replication::control::Recovery;
use replication::membership::{EntryId, MemberState, Store};
use replication::{HardState, RecoveredRaftState, Replica, ReplicaConfig};

use crate::format::checkpoint::MemberRow;
use crate::log::Lsn;
use crate::shard::groups::group::{Group, GroupLog, LogEntry};
use crate::shard::groups::{ApplyEffects, Groups};
use crate::shard::membership::NodeMembership;
use crate::stream::table::slot_of;

impl Group {
    /// Returns the membership that a checkpoint stores, or `None` if it follows from the initial members.
    pub(crate) fn member_row(&self, membership: &NodeMembership) -> Option<MemberRow> {
        let state = self.replica.member_state();
        (*state != membership.initial_member_state())
            .then(|| MemberRow { created_at: self.created_at, state: state.clone() })
    }

    /// Returns true if this is a learner of a data group. No quorum waits for its snapshot.
    pub(crate) fn is_moving_in(&self) -> bool {
        !self.is_voter() && self.id != GroupId::METADATA
    }

    /// Returns true if applying the whole log would make the state exact. After a snapshot, rows may be newer than the
    /// last entry.
    pub(crate) fn is_complete(&self) -> bool {
        !self.is_partial && self.rows_as_of.max(self.basins_as_of) <= self.last().0
    }

    /// Replaces the Raft replica with one that has this state, and that is silent until [`Group::resume`].
    pub(crate) fn pause(&mut self, state: MemberState, hard_state: HardState) {
        // No replica is created for this epoch.
        let config = ReplicaConfig::new(Store { epoch: u64::MAX, ..state.store });
        self.restart_replica(&config, state, hard_state);
        self.is_paused = true;
    }

    /// Lets a paused replica take part in its group. Its state must be durable.
    pub(crate) fn resume(&mut self, membership: &NodeMembership) {
        let state = self.replica.member_state().clone();
        let hard_state = self.replica.hard_state();
        self.restart_replica(&membership.replica_config(), state, hard_state);
        self.is_paused = false;
    }

    fn restart_replica(&mut self, config: &ReplicaConfig, state: MemberState, hard_state: HardState) {
        let Self { applied_index, applied_term, is_partial, .. } = *self;
        let entries = self.log.iter().map(LogEntry::head).collect();
        let restored = RecoveredRaftState { hard_state, applied_index, applied_term, entries, is_partial };
        self.set_replica(Replica::new(config, state, restored));
        self.committed = applied_index;
    }

    /// Makes this replica the only voter of its group. It must have applied its whole log, which lies before
    /// `log_end`.
    pub(crate) fn force(&mut self, recovery: &Recovery, log_end: Lsn) {
        assert!(self.log.is_empty(), "a survivor keeps every entry that it has");
        let Recovery { store, term, index, revision, survivor: _ } = *recovery;
        let (state, forced) = MemberState::of_sole_voter(store, EntryId { term, index }, revision);
        self.applied_index = index;
        self.applied_term = term;
        self.log_start = log_end;
        self.log = GroupLog::default();
        // Only the checkpoint may record the new term and index. Without it, they would apply to the old log.
        self.written_hard_state = forced.hard_state;
        self.pause(state, forced.hard_state);
    }

    /// Frees a slice of the state of a removed replica: up to `streams_max` streams from the table slot `next` on, or
    /// else some keyed rows and idempotency keys. Returns `None` once nothing is left.
    pub(crate) fn purge(&mut self, next: &mut usize, streams_max: usize) -> Option<ApplyEffects> {
        let streams = self.applied.streams.streams_from_slot(*next).take(streams_max);
        let ids: Vec<_> = streams.map(|(_, stream)| stream.id).collect();
        let mut change = ApplyEffects::default();
        let Some(last) = ids.last() else {
            self.applied.keyed_rows.clear();
            self.applied.keys.restart_at(0);
            let rows_count = self.applied.keyed_rows.free_garbage(streams_max).len();
            let keys_count = self.applied.keys.free_stale(KEYS_PER_STREAM * streams_max);
            return (rows_count + keys_count > 0).then_some(change);
        };
        *next = slot_of(*last) as usize + 1;
        ids.into_iter().for_each(|id| self.remove_stream(id, &mut change));
        Some(change)
    }
}

impl Groups {
    /// Returns true if a replica has its tombstone. Checkpoints omit it, but it keeps its state until one is committed.
    pub(crate) fn is_removed(&self, group: &Group) -> bool {
        self.tombstones.get(&group.id) == Some(&group.replica.member_state().id)
    }
}

/// Freeing this many idempotency keys takes as long as removing one stream.
const KEYS_PER_STREAM: usize = 8;
