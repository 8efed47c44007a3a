//! Applies and stages the changes to the consumers of a group, and checks commits.
//! See docs/contributors/design/subscriptions.md.

use std::ops::Range;

use model::consumer::{ConsumerId, ConsumerKey};
use model::planted_bugs::planted;
use model::{BasinId, StreamId};

use crate::consumers::{Installation, installation_row};
use crate::event::{InstallState, Reply, ReplyTo, StreamPosition};
use crate::shard::config::CONTROL_BYTES_MAX;
use crate::shard::group_slot::GroupSlot;
use crate::shard::groups::group::Group;
use crate::shard::groups::pending_consumers::{Losses, SLICE_STREAMS_MAX, StagedMove};
use crate::shard::groups::step::Step;
use crate::shard::step_budget::POSITION_COST;
use crate::stream::op::ControlOp;
use crate::stream::positions::{ConsumerOp, ConsumerPosition};
use crate::stream::state::Lifecycle;
use crate::stream::table::StreamTable;

/// The maximum bytes that one change to a consumer adds to the open extent.
pub(crate) const CONSUMER_CHANGE_BYTES_MAX: usize = CONTROL_BYTES_MAX + 24 * StreamPosition::PER_COMMIT_MAX;
/// The time for which a leader collects trimmed records before it logs their number. Trims can be very frequent.
const TRIM_COUNT_DELAY_US: u64 = 250_000;

impl Group {
    /// Applies a change of entry `index`. A stream's row may already reflect that entry.
    pub(super) fn change_consumer(&mut self, index: u64, consumer: ConsumerKey, change: &ConsumerOp) {
        if matches!(change, ConsumerOp::Commit(_) | ConsumerOp::Seek(_))
            && let Some(leader_state) = &mut self.leader_state
            && leader_state.pending.consumers.moves.front().is_some_and(|staged| staged.index <= index)
        {
            leader_state.pending.consumers.moves.pop_front();
        }
        let streams = &mut self.applied.streams;
        match change {
            ConsumerOp::Install(installation) => {
                // The keyed rows of a checkpoint or snapshot can be newer than a stream's row. Replay then finds the
                // consumer installed too early.
                if planted!(index <= self.rows_as_of, ReplayMarksBeforeInstall => false) {
                    remove_early_positions(streams, index, consumer.id);
                }
                self.put_installation(index, consumer, Some(installation));
            }
            ConsumerOp::Update(Some(installation)) => self.put_installation(index, consumer, Some(installation)),
            ConsumerOp::Update(None) => {
                // A replica that replays with a newer keyed row does not track the consumer's last appends. If it then
                // leads, its removal misses those positions on the other replicas.
                remove_early_positions(streams, index, consumer.id);
                self.put_installation(index, consumer, None);
            }
            ConsumerOp::Rewind(ids) => {
                for id in ids {
                    streams.change_positions(*id, |stream, positions| {
                        if index > stream.as_of && stream.lifecycle == Lifecycle::Active {
                            positions.lower(consumer.id, stream.first_seq_num(), stream.retained_since_s());
                        }
                    });
                }
            }
            ConsumerOp::Commit(commits) => {
                for committed in commits {
                    streams.change_positions(committed.stream, |stream, positions| {
                        if planted!(index > stream.as_of, CommitIgnoresAsOf => true) {
                            positions.raise(consumer.id, *committed);
                        }
                    });
                }
            }
            ConsumerOp::Seek(targets) => targets.iter().for_each(|it| seek(streams, index, consumer.id, *it)),
        }
    }

    /// Makes the reserved positions follow the installed consumers, if those have changed.
    pub(crate) fn update_reservations(&mut self) {
        if let Some(installed) = self.applied.keyed_rows.changed_consumers() {
            self.applied.streams.update_reservations(installed);
        }
    }

    fn put_installation(&mut self, index: u64, consumer: ConsumerKey, installation: Option<&Installation>) {
        self.applied.keyed_rows.apply(&[installation_row(consumer, installation)]);
        self.update_reservations();
        if let Some(leader_state) = &mut self.leader_state {
            let pending = &mut leader_state.pending.consumers;
            pending.attended_us.remove(&consumer);
            pending.installing.remove(&consumer);
            if pending.states.get(&consumer).is_some_and(|(staged_index, _)| *staged_index <= index) {
                pending.states.remove(&consumer);
            }
        }
    }

    /// Removes the consumers of a dropped basin. Their positions go with the streams.
    pub(super) fn drop_consumers(&mut self, basin: BasinId) {
        self.applied.keyed_rows.drop_consumers(basin);
        self.update_reservations();
        if let Some(leader_state) = &mut self.leader_state {
            let pending = &mut leader_state.pending.consumers;
            pending.scanned_to.retain(|consumer, _| consumer.basin != basin);
            pending.removed_to.retain(|consumer, _| consumer.basin != basin);
            pending.attended_us.retain(|consumer, _| consumer.basin != basin);
        }
    }

    /// Removes the positions of a deleted stream. Returns the records that were not committed, summed over the named
    /// consumers. Trimmed records do not count, because [`Self::count_trimmed`] has seen them.
    pub(super) fn drop_positions(&mut self, id: StreamId) -> u64 {
        let mut total = 0;
        let mut pending = self.leader_state.as_mut().map(|leader_state| &mut leader_state.pending.consumers);
        self.applied.streams.change_positions(id, |stream, positions| {
            for position in positions.iter().filter(|position| !position.consumer.is_temporary()) {
                let count = stream.records_from(position.seq_num.max(stream.first_seq_num()));
                total += count;
                if let Some(pending) = &mut pending {
                    let consumer = ConsumerKey { basin: stream.basin, id: position.consumer };
                    pending.losses.entry(consumer).or_default().deleted_records += count;
                }
            }
            positions.retain(|_| false);
        });
        total
    }

    /// Counts the records that the named consumers have lost by a trim or a mark of `numbers`, if this replica leads.
    ///
    /// `received_end` returns the sequence number below which a consumer's members have received the records. Those are
    /// not lost, although a handler may trim them before it commits.
    pub(crate) fn count_trimmed(
        &mut self,
        now_us: u64,
        id: StreamId,
        numbers: &Range<u64>,
        received_end: impl Fn(ConsumerKey) -> u64,
    ) {
        let Some(leader_state) = &mut self.leader_state else { return };
        let Some(stream) = self.applied.streams.get(id) else { return };
        let Some(positions) = &stream.positions else { return };
        let installed = self.applied.keyed_rows.consumers();
        for position in positions.iter().filter(|position| !position.consumer.is_temporary()) {
            let consumer = ConsumerKey { basin: stream.basin, id: position.consumer };
            let start = numbers.start.max(position.seq_num).max(received_end(consumer));
            if start < numbers.end && installed.state_of(consumer) == Some(InstallState::Active) {
                let first = Losses { due_us: now_us + TRIM_COUNT_DELAY_US, ..Losses::default() };
                let losses = leader_state.pending.consumers.losses.entry(consumer).or_insert(first);
                // Records that were marked as lost have been counted then.
                let is_trim = numbers.end <= stream.first_seq_num();
                let lost_count = if is_trim { stream.lost.count_in(&(start..numbers.end)) } else { 0 };
                losses.trimmed_records += stream.skipped.records_in(start..numbers.end).saturating_sub(lost_count);
            }
        }
    }

    /// Returns the state of a consumer including its pending changes, and the index of the entry that a reply about it
    /// must wait for. That index is 0 if no change is pending.
    pub(crate) fn consumer_state(&self, consumer: ConsumerKey) -> (u64, Option<InstallState>) {
        let pending = self.leader_state.as_ref().and_then(|it| it.pending.consumers.states.get(&consumer));
        pending.copied().unwrap_or_else(|| (0, self.applied.keyed_rows.consumers().state_of(consumer)))
    }

    /// Returns the term that turns and cursors carry.
    pub(crate) fn cursor_term(&self) -> u32 {
        u32::try_from(self.applied_term).unwrap_or(u32::MAX)
    }

    /// Returns true if this replica leads, and has streams to scan, positions to remove or lost records to count.
    pub(crate) fn has_unfinished_consumers(&self) -> bool {
        self.has_consumer_slice_at(u64::MAX)
    }

    /// Like [`Self::has_unfinished_consumers`], but only for the work that is due at `now_us`.
    pub(crate) fn has_consumer_slice_at(&self, now_us: u64) -> bool {
        self.leader_state.as_ref().is_some_and(|leader_state| {
            leader_state.pending.consumers.losses.values().any(|losses| losses.due_us <= now_us)
                || self.applied.keyed_rows.consumers().next_unfinished(None).is_some()
        })
    }

    /// Returns the next slice of a scan or removal, which the caller must stage. Consumers take turns.
    fn next_consumer_slice(&mut self, now_us: u64) -> Option<(ConsumerKey, ConsumerOp)> {
        let (pending, applied) = self.pending_and_applied();
        let consumers = applied.keyed_rows.consumers();
        let streams = &applied.streams;
        if let Some(count) = pending.consumers.next_count(now_us, consumers) {
            return Some(count).filter(|(consumer, _)| !pending.streams.is_dropping(consumer.basin));
        }
        let consumer = consumers.next_unfinished(pending.consumers.last)?;
        pending.consumers.last = Some(consumer);
        if pending.consumers.states.contains_key(&consumer) || pending.streams.is_dropping(consumer.basin) {
            return None;
        }
        let installation = consumers.get(consumer)?;
        let change = match installation.state {
            InstallState::Scanning => pending.consumers.next_scan(streams, consumer, installation),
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
        change: ConsumerOp,
        reply: Option<(ReplyTo, Reply)>,
    ) {
        let index = self.groups[slot].next_index();
        let pending = &mut self.groups[slot].leader_state().pending.consumers;
        match &change {
            ConsumerOp::Install(installation) | ConsumerOp::Update(Some(installation)) => {
                pending.scanned_to.remove(&consumer);
                pending.states.insert(consumer, (index, Some(installation.state)));
            }
            ConsumerOp::Update(None) => {
                pending.states.insert(consumer, (index, None));
            }
            ConsumerOp::Commit(positions) | ConsumerOp::Seek(positions) => {
                let streams = positions.iter().map(|position| position.stream).collect();
                pending.moves.push_back(StagedMove { index, consumer: consumer.id, streams });
            }
            ConsumerOp::Rewind(_) => {}
        }
        if let ConsumerOp::Install(installation) = &change
            && consumer.id.is_temporary()
        {
            pending.installing.insert(consumer, installation.clone());
        }
        self.stage_control(slot, ControlOp::ChangeConsumer(consumer, change), reply);
    }

    /// Stages one slice of the scans and removals of a group that this node leads.
    pub(crate) fn stage_consumer_slice(&mut self, slot: GroupSlot) {
        self.cx.work.add(SLICE_STREAMS_MAX as u64 * POSITION_COST);
        let slice = self.groups[slot].next_consumer_slice(self.now.mono_us);
        let is_empty = |change: &ConsumerOp| matches!(change, ConsumerOp::Rewind(ids) if ids.is_empty());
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
    /// The indexes of the positions that a seek has invalidated.
    pub(crate) stale: Vec<u32>,
    /// The indexes of the positions that lie beyond a failed event.
    pub(crate) refused: Vec<u32>,
}

impl Group {
    /// Sorts the positions of a commit. Returns `None` if one is beyond the tail of its stream.
    pub(crate) fn check_commit(
        &self,
        consumer: ConsumerKey,
        positions: &[StreamPosition],
        is_refused: impl Fn(&StreamPosition) -> bool,
    ) -> Option<CheckedCommit> {
        let mut checked = CheckedCommit::default();
        for (at, position) in (0u32..).zip(positions) {
            let view = planted!(self.view(position.stream), CursorReachesRecreatedStream =>
                self.view(self.applied.streams.in_slot_of(position.stream).map_or(position.stream, |it| it.id)));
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
            if view.applied.position_of(consumer.id).is_some_and(|it| it.invalidates(position.generation)) {
                checked.stale.push(at);
            } else if is_refused(position) {
                checked.refused.push(at);
            } else if position.seq_num > view.applied.committed_by(consumer.id) {
                let seq_num = planted!(position.seq_num, RemovalDecidedWhenStaging =>
                    if position.seq_num < view.applied.tail.seq_num { position.seq_num } else { u64::MAX });
                checked.advancing.push(StreamPosition { stream: view.applied.id, seq_num, ..*position });
            }
        }
        Some(checked)
    }

    /// Returns true if a staged commit or seek may change a consumer's position in a stream.
    pub(crate) fn has_staged_move(&self, consumer: ConsumerId, stream: StreamId) -> bool {
        let mut moves = self.leader_state.iter().flat_map(|leader_state| &leader_state.pending.consumers.moves);
        moves.any(|staged| staged.consumer == consumer && staged.streams.contains(&stream))
    }

    /// Returns true if a seek may give a consumer this position. A stream that has been deleted meanwhile is skipped.
    pub(crate) fn is_valid_seek(&self, consumer: ConsumerKey, target: &StreamPosition) -> bool {
        self.applied.streams.get(target.stream).is_some_and(|stream| {
            let mut followers = self.applied.keyed_rows.consumers().matching(stream.basin, &stream.name);
            target.seq_num <= stream.tail.seq_num && followers.any(|id| id == consumer.id)
        })
    }
}

/// Applies the seek of entry `index` to one stream.
fn seek(streams: &mut StreamTable, index: u64, consumer: ConsumerId, target: StreamPosition) {
    let generation = 1 + u32::try_from(index % u64::from(u32::MAX)).expect("the remainder has 32 bits");
    streams.change_positions(target.stream, |stream, positions| {
        if index > stream.as_of && stream.lifecycle == Lifecycle::Active {
            let since_s = target.since_s.max(stream.retained_since_s());
            positions.set(ConsumerPosition { consumer, seq_num: target.seq_num, generation, since_s });
        }
    });
}

/// Removes the positions of a consumer from the streams whose rows precede entry `index`.
fn remove_early_positions(streams: &mut StreamTable, index: u64, consumer: ConsumerId) {
    let early = streams.behind_from(consumer, 0).filter(|stream| index > stream.as_of);
    for id in early.map(|stream| stream.id).collect::<Vec<_>>() {
        streams.change_positions(id, |_, positions| positions.retain(|other| other != consumer));
    }
}
