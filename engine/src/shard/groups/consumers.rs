//! Applies and stages the changes to the consumers of a group, and checks commits. See ADR 0085.

use model::consumer::{ConsumerId, ConsumerKey};
use model::planted_bugs::{Mutation, planted};
use model::{BasinId, StreamId};

use crate::consumers::{Installation, installation_row};
use crate::event::{InstallState, Reply, ReplyTo, StreamPosition};
use crate::shard::config::CONTROL_BYTES_MAX;
use crate::shard::group_slot::GroupSlot;
use crate::shard::groups::group::Group;
use crate::shard::groups::pending_consumers::SLICE_STREAMS_MAX;
use crate::shard::groups::step::Step;
use crate::shard::step_budget::POSITION_COST;
use crate::stream::op::ControlOp;
use crate::stream::positions::ConsumerChange;
use crate::stream::state::Lifecycle;
use crate::stream::table::StreamTable;

/// The maximum bytes that one change to a consumer adds to the open extent.
pub(crate) const CONSUMER_CHANGE_BYTES_MAX: usize = CONTROL_BYTES_MAX + 16 * StreamPosition::PER_COMMIT_MAX;

impl Group {
    /// Applies a change of entry `index`. A stream's row may already reflect that entry.
    pub(super) fn change_consumer(&mut self, index: u64, consumer: ConsumerKey, change: &ConsumerChange) {
        let streams = &mut self.applied.streams;
        match change {
            ConsumerChange::Install(installation) => {
                // The keyed rows of a checkpoint or snapshot can be newer than a stream's row. Replay then finds the
                // consumer installed too early.
                if planted!(index <= self.rows_as_of, ReplayMarksBeforeInstall => false) {
                    remove_early_positions(streams, index, consumer.id);
                }
                self.put_installation(index, consumer, Some(installation));
            }
            ConsumerChange::Update(Some(installation)) => self.put_installation(index, consumer, Some(installation)),
            ConsumerChange::Update(None) => {
                // A replica that replays with a newer keyed row does not track the consumer's last appends. If it then
                // leads, its removal misses those positions on the other replicas.
                remove_early_positions(streams, index, consumer.id);
                self.put_installation(index, consumer, None);
            }
            ConsumerChange::Rewind(ids) => {
                for id in ids {
                    streams.change_positions(*id, |stream, positions| {
                        if index > stream.as_of && stream.lifecycle == Lifecycle::Active {
                            positions.lower(consumer.id, stream.first_seq_num());
                        }
                    });
                }
            }
            ConsumerChange::Commit(committed) => {
                for StreamPosition { stream: id, seq_num } in committed {
                    streams.change_positions(*id, |stream, positions| {
                        if planted!(index > stream.as_of, CommitIgnoresAsOf => true) {
                            positions.raise(consumer.id, *seq_num);
                        }
                    });
                }
            }
        }
    }

    fn put_installation(&mut self, index: u64, consumer: ConsumerKey, installation: Option<&Installation>) {
        self.applied.keyed_rows.apply(&[installation_row(consumer, installation)]);
        if let Some(leader_state) = &mut self.leader_state {
            let pending = &mut leader_state.pending.consumers;
            if pending.states.get(&consumer).is_some_and(|(staged_index, _)| *staged_index <= index) {
                pending.states.remove(&consumer);
            }
        }
    }

    /// Removes the consumers of a dropped basin. Their positions go with the streams.
    pub(super) fn drop_consumers(&mut self, basin: BasinId) {
        self.applied.keyed_rows.drop_consumers(basin);
        if let Some(leader_state) = &mut self.leader_state {
            let pending = &mut leader_state.pending.consumers;
            pending.scanned_to.retain(|consumer, _| consumer.basin != basin);
            pending.removed_to.retain(|consumer, _| consumer.basin != basin);
        }
    }

    /// Removes the positions of a deleted stream. Returns the retained records that were not committed, summed over the
    /// consumers.
    pub(super) fn drop_positions(&mut self, id: StreamId) -> u64 {
        let mut unread_count = 0;
        self.applied.streams.change_positions(id, |stream, positions| {
            let unread = |seq_num: u64| stream.tail.seq_num.saturating_sub(seq_num.max(stream.first_seq_num()));
            unread_count = positions.iter().map(|(_, seq_num)| unread(seq_num)).sum();
            positions.retain(|_| false);
        });
        unread_count
    }

    /// Returns the state of a consumer including its pending changes, and the index of the entry that a reply about it
    /// must wait for.
    pub(crate) fn consumer_state(&self, consumer: ConsumerKey) -> (u64, Option<InstallState>) {
        let pending = self.leader_state.as_ref().and_then(|it| it.pending.consumers.states.get(&consumer));
        pending.copied().unwrap_or_else(|| (0, self.applied.keyed_rows.consumers().state_of(consumer)))
    }

    /// Returns the term that turns and cursors carry.
    pub(crate) fn cursor_term(&self) -> u32 {
        u32::try_from(self.applied_term).unwrap_or(u32::MAX)
    }

    /// Returns true if this replica leads, and has streams to scan or positions to remove.
    pub(crate) fn has_unfinished_consumers(&self) -> bool {
        self.leader_state.is_some() && self.applied.keyed_rows.consumers().next_unfinished(None).is_some()
    }

    /// Returns the next slice of a scan or removal, which the caller must stage. Consumers take turns.
    fn next_consumer_slice(&mut self) -> Option<(ConsumerKey, ConsumerChange)> {
        let (pending, applied) = self.pending_and_applied();
        let (consumers, streams) = (applied.keyed_rows.consumers(), &applied.streams);
        let consumer = consumers.next_unfinished(pending.consumers.last)?;
        pending.consumers.last = Some(consumer);
        if pending.consumers.states.contains_key(&consumer) || pending.streams.is_dropping(consumer.basin) {
            return None;
        }
        let Installation { state, prefix } = consumers.get(consumer)?;
        let change = match state {
            InstallState::Scanning => pending.consumers.next_scan(streams, consumer, prefix),
            InstallState::Removing => pending.consumers.next_removal(streams, consumer),
            InstallState::Active => return None,
        };
        Some((consumer, change))
    }
}

impl Step<'_> {
    /// Writes a change to the open extent, which must have [`CONSUMER_CHANGE_BYTES_MAX`] bytes of space.
    pub(crate) fn stage_consumer_change(
        &mut self,
        slot: GroupSlot,
        consumer: ConsumerKey,
        change: ConsumerChange,
        reply: Option<(ReplyTo, Reply)>,
    ) {
        let index = self.groups[slot].next_index();
        let pending = &mut self.groups[slot].leader_state().pending.consumers;
        match &change {
            ConsumerChange::Install(installation) | ConsumerChange::Update(Some(installation)) => {
                pending.scanned_to.remove(&consumer);
                pending.states.insert(consumer, (index, Some(installation.state)));
            }
            ConsumerChange::Update(None) => {
                pending.states.insert(consumer, (index, None));
            }
            ConsumerChange::Rewind(_) | ConsumerChange::Commit(_) => {}
        }
        self.stage_control(slot, ControlOp::ChangeConsumer(consumer, change), reply);
    }

    /// Stages one slice of the scans and removals of a group that this node leads.
    pub(crate) fn stage_consumer_slice(&mut self, slot: GroupSlot) {
        self.cx.work.add(SLICE_STREAMS_MAX as u64 * POSITION_COST);
        let slice = self.groups[slot].next_consumer_slice();
        let is_empty = |change: &ConsumerChange| matches!(change, ConsumerChange::Rewind(ids) if ids.is_empty());
        if let Some((consumer, change)) = slice.filter(|(_, change)| !is_empty(change)) {
            self.stage_consumer_change(slot, consumer, change, None);
        }
    }
}

/// The positions of a commit, checked against the state of its group.
#[derive(Debug, Default)]
pub(crate) struct CheckedCommit {
    /// The positions that advance the consumer.
    pub(crate) advancing: Vec<StreamPosition>,
    /// The indexes of the positions whose streams no longer exist.
    pub(crate) deleted: Vec<u32>,
}

impl Group {
    /// Sorts the positions of a commit. Returns `None` if one is beyond the tail of its stream.
    pub(crate) fn check_commit(&self, consumer: ConsumerKey, positions: &[StreamPosition]) -> Option<CheckedCommit> {
        let mut checked = CheckedCommit::default();
        for (at, position) in (0u32..).zip(positions) {
            let recreated = || self.applied.streams.in_slot_of(position.stream).map_or(position.stream, |it| it.id);
            let view = self.view(planted!(position.stream, CursorReachesRecreatedStream => recreated()));
            let Some(view) =
                view.filter(|view| view.applied.basin == consumer.basin && view.applied.lifecycle == Lifecycle::Active)
            else {
                checked.deleted.push(at);
                continue;
            };
            // A follower may have served records that this replica has not applied yet.
            if position.seq_num > view.next().seq_num {
                return None;
            }
            let tail = view.applied.tail.seq_num;
            if position.seq_num > view.applied.position_of(consumer.id).unwrap_or(tail) {
                let removes = Mutation::RemovalDecidedWhenStaging.is_on() && position.seq_num >= tail;
                let seq_num = if removes { u64::MAX } else { position.seq_num };
                checked.advancing.push(StreamPosition { stream: view.applied.id, seq_num });
            }
        }
        Some(checked)
    }
}

/// Removes the positions of a consumer from the streams whose rows precede entry `index`.
fn remove_early_positions(streams: &mut StreamTable, index: u64, consumer: ConsumerId) {
    let early = streams.behind_from(consumer, 0).filter(|stream| index > stream.as_of);
    for id in early.map(|stream| stream.id).collect::<Vec<_>>() {
        streams.change_positions(id, |_, positions| positions.retain(|other| other != consumer));
    }
}
