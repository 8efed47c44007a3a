//! Log replay: reapplies the entries after the checkpoint, through the same code that applied them originally.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt::Write as _;

use model::planted_bugs::planted;
use model::{GroupId, StreamId};
use replication::membership::MemberState;
use replication::{Descriptor, HardState, RecoveredRaftState, Replica};
use table::TableInfo;

use crate::format::checkpoint::GroupRow;
use crate::format::entry::{EntryPayload, decode_hard_state};
use crate::format::extent::ExtentHeader;
use crate::format::frame::{FLAG_FIRST_COPY, FLAG_LAST_COPY, FrameHeader, FrameKind};
use crate::log::recovery::{CheckpointCopy, Corruption, LogImage, ScanEnd, VerifiedExtent, scan};
use crate::log::writer::LogEnd;
use crate::log::{Geometry, Lsn, SegmentNo};
use crate::metadata::Basin;
use crate::shard::checkpoint::load::LoadedCheckpoint;
use crate::shard::config::{RecoveryError, ShardConfig};
use crate::shard::group_slot::{GroupSlot, PerGroup};
use crate::shard::groups::group::{Group, GroupLog, LogEntry};
use crate::shard::groups::pending_records::Run;
use crate::shard::groups::{Groups, IndexingParams};
use crate::shard::log::decode::decode_op;
use crate::shard::log::stage::{Spans, StagedOp};
use crate::shard::membership::NodeMembership;
use crate::stream::op::ControlOp;
use crate::stream::state::{Stream, seconds};

/// The replay state of one group. The rest of its state is in its [`Group`].
struct GroupReplay {
    member: MemberState,
    hard_state: HardState,
    /// Operations that no entry covers yet, each with the offset and length of its frame.
    pending: Vec<(StagedOp, u32, u32)>,
    /// The copies of a relocation whose last copy has not been found yet.
    copies: Vec<LogEntry>,
    /// The commit index according to the log and the checkpoint. Entries up to it are applied. Later entries stay in
    /// the group's log until Raft decides them.
    commit: u64,
}

/// Replays the log of a shard.
pub(crate) struct Replayer {
    membership: NodeMembership,
    /// The positions of the replayed extents. Recorded only in a cluster.
    pub(crate) extents: VecDeque<LogEnd>,
    groups: PerGroup<GroupReplay>,
    pub(crate) state: Groups,
    indexing: IndexingParams,
    /// The first inconsistency found, if any. It makes recovery fail.
    pub(crate) inconsistency: Option<String>,
    /// See [`Replayer::discard_after_checkpoint`].
    is_corrupt: bool,
    /// For each segment with a deletion, the time at which the first was written, in Unix seconds.
    pub(crate) deletions: BTreeMap<SegmentNo, u32>,
}

impl Replayer {
    /// Starts from a checkpoint, which lists the groups of the shard. Without one, the shard of an initial member has
    /// the groups that the routing tables assign to it.
    pub(crate) fn new(
        config: &ShardConfig,
        geometry: Geometry,
        indexed_through: SegmentNo,
        loaded: Option<LoadedCheckpoint>,
    ) -> Self {
        let mut replayer = Self {
            membership: config.membership.clone(),
            extents: VecDeque::new(),
            groups: PerGroup::new(),
            state: Groups::default(),
            indexing: IndexingParams { geometry, window_bytes: REPLAY_WINDOW_BYTES, indexed_through },
            inconsistency: None,
            is_corrupt: false,
            deletions: BTreeMap::new(),
        };
        match loaded {
            Some(mut loaded) => {
                std::mem::take(&mut loaded.groups).into_iter().for_each(|row| replayer.load_group(config, row));
                replayer.load_state(loaded);
            }
            None => {
                let initial =
                    config.routes.initial_groups_of(config.shard).filter(|_| config.membership.is_initial_member());
                initial.for_each(|id| replayer.load_group(config, GroupRow::new(id)));
            }
        }
        replayer
    }

    fn load_group(&mut self, config: &ShardConfig, row: GroupRow) {
        if self.state.slot(row.id).is_some() {
            return self.record_inconsistency(format!("the checkpoint contains Raft group {} twice", row.id.0));
        } else if row.member.is_some() && !self.membership.has_peers {
            self.record_inconsistency(HAS_MEMBERS.to_owned());
        } else if row.member.is_none() && !self.membership.is_initial_member() {
            self.record_inconsistency("the log has data from before this node joined its cluster".to_owned());
        } else if row.member.is_none() && config.routes.initial_shard(row.id) != Some(config.shard) {
            self.record_inconsistency(format!(
                "the checkpoint contains Raft group {}, which is not on this shard: it was written with a different \
                 number of shards",
                row.id.0
            ));
        }
        let slot = self.state.insert(row.id, SegmentNo(0));
        let group = &mut self.state[slot];
        group.applied.streams.skip_generations(row.generation);
        group.applied.streams.merge_dropped(&row.dropped, &row.dropped_ranges);
        group.applied.lineage = row.lineage;
        group.applied_index = row.applied_index;
        group.applied_term = row.applied_term;
        group.rows_as_of = row.end_index;
        group.is_partial = row.is_partial;
        group.log_start = row.valid_from;
        group.created_at = row.member.as_ref().map_or(Lsn(0), |member| member.created_at);
        let member = row.member.map_or_else(|| self.membership.initial_member_state(), |member| member.state);
        let hard_state = row.hard_state;
        let commit = row.applied_index.max(row.end_index).max(row.hard_state.commit);
        self.groups.insert(slot, GroupReplay { member, hard_state, pending: Vec::new(), copies: Vec::new(), commit });
    }

    fn load_state(&mut self, loaded: LoadedCheckpoint) {
        let state = &mut self.state;
        let IndexingParams { geometry, indexed_through, .. } = self.indexing;
        state.tombstones = loaded.tombstones;
        for (group, applied_index, mut stream) in loaded.streams {
            stream.as_of = applied_index;
            // A segment's table may be newer than this row.
            stream.index.evict_through(indexed_through, geometry);
            if let Some(slot) = state.slot(group) {
                state[slot].applied.streams.load(stream);
            }
        }
        state.iter_mut().for_each(|group| group.applied.streams.finish_load(group.id));
        if let Some(slot) = state.slot(GroupId::METADATA) {
            let Group { applied, basins_as_of, .. } = &mut state[slot];
            for (info, request_key) in loaded.basins {
                applied.metadata.put(Basin { info: info.into(), request_key });
            }
            for token in &loaded.tokens {
                applied.tokens.apply(token);
            }
            applied.metadata.skip_ids(loaded.last_basin_id);
            *basins_as_of = loaded.basins_index;
        }
        for (id, tiered) in loaded.tiered {
            if let Some(slot) = state.slot(id) {
                state[slot].applied.tiered = tiered;
            }
        }
        for (id, rows) in loaded.keyed_rows {
            if let Some(slot) = state.slot(id) {
                state[slot].applied.keyed_rows = rows;
            }
        }
        for (id, keys) in loaded.keys {
            if let Some(slot) = state.slot(id) {
                state[slot].applied.keys = keys;
            }
        }
    }

    /// Returns true if every replica is from an earlier epoch of this node, so that none can use what the log has lost.
    pub(crate) fn are_all_silent(&self) -> bool {
        self.groups.values().all(|group| !self.membership.store.covers(group.member.store))
    }

    /// Detects a single server's log that was written with a different number of shards, or in a cluster.
    ///
    /// Every group of a shard writes its hard state in the first extent, so a log with hard states for only some of the
    /// expected groups has a different layout.
    pub(crate) fn check_group_layout(&mut self, config: &ShardConfig) {
        // In a cluster, a follower writes no hard state until it receives a message.
        if self.membership.has_peers {
            return;
        }
        if !self.state.tombstones.is_empty() {
            return self.record_inconsistency(HAS_MEMBERS.to_owned());
        }
        let has_terms = self.groups.values().any(|group| group.hard_state.term > 0);
        let is_missing =
            |id: &GroupId| self.state.slot(*id).is_none_or(|slot| has_terms && self.groups[slot].hard_state.term == 0);
        let missing = config.routes.initial_groups_of(config.shard).find(is_missing);
        if let Some(GroupId(id)) = planted!(missing, ForeignGroupsAccepted => None) {
            self.record_inconsistency(format!(
                "the log contains nothing for Raft group {id}: it was written with a different number of shards"
            ));
        }
    }

    fn record_inconsistency(&mut self, problem: String) {
        self.inconsistency.get_or_insert(problem);
    }

    pub(crate) fn replay_extent(&mut self, extent: &VerifiedExtent<'_>) {
        if self.is_corrupt {
            return;
        }
        for (frame, payload, offset) in &extent.frames {
            let slot = self.state.slot(frame.group);
            if slot.is_none() && !self.state.tombstones.contains_key(&frame.group) {
                let id = frame.group.0;
                return self.record_inconsistency(format!(
                    "the log has a frame of Raft group {id}, which is not on this shard"
                ));
            }
            // The other frames belong to removed replicas.
            let Some(slot) = slot.filter(|slot| extent.header.lsn >= self.state[*slot].created_at) else { continue };
            let lsn = extent.header.lsn.plus(*offset as u64);
            if self.replay_frame(slot, frame, payload, *offset, lsn).is_none() {
                self.record_inconsistency(format!("the frame at lsn {} is intact, but {UNKNOWN_FRAME}", lsn.0));
            }
            let is_deletion = self.groups[slot].pending.last().is_some_and(|(op, ..)| op.deletes_data());
            if is_deletion || self.has_moved_deleted_records(slot, frame) {
                let written_s = planted!(seconds(extent.header.written_ms), ReplayedDeletionPostponed => u32::MAX - 1);
                self.deletions.entry(self.indexing.geometry.segment(lsn)).or_insert(written_s);
            }
        }
        let end = extent.header.end();
        for (slot, replayed) in self.groups.iter_mut().filter(|(_, replayed)| !replayed.pending.is_empty()) {
            // The leader was deposed before it wrote an entry for these frames.
            replayed.pending.clear();
            self.state[slot].overwritten_to = end;
        }
        if self.membership.has_peers {
            let ExtentHeader { lsn, prev_lsn, prev_header_crc, epoch, .. } = extent.header;
            self.extents.push_back(LogEnd { end: lsn, prev_lsn, prev_header_crc, epoch });
        }
        // Apply only after the whole extent, because a commit index may refer to later entries in the extent that
        // overwrite others. In a cluster those entries may come much later, so everything is applied at the end.
        if !self.membership.has_peers {
            self.state.slots().for_each(|slot| self.apply_committed(slot));
        }
    }

    /// Discards everything after the checkpoint, because the log is corrupt and other replicas have the data. Unapplied
    /// entries may have been overwritten within the corrupt range.
    ///
    /// `is_after_checkpoint` is true if the log is intact up to the end of the checkpoint. The entries that were
    /// applied while it was written are then kept, which makes its rows exact.
    pub(crate) fn discard_after_checkpoint(&mut self, is_after_checkpoint: bool) {
        self.is_corrupt = true;
        if is_after_checkpoint {
            for slot in self.state.slots() {
                self.groups[slot].commit = self.state[slot].rows_as_of;
                self.apply_committed(slot);
            }
        }
        self.extents.clear();
        for group in self.state.iter_mut() {
            group.log = GroupLog::default();
            group.overwritten_range = None;
            group.revivable = None;
        }
    }

    /// Makes the replicas with streams partial, because the tables have rows beyond the tails of those streams. A
    /// snapshot brings the same records again, but a new history must not continue from this state.
    pub(crate) fn require_snapshots(&mut self) {
        for group in self.state.iter_mut() {
            let has_streams = group.applied.streams.streams_from_slot(0).next().is_some();
            group.is_partial |= has_streams;
        }
    }

    /// Returns true if the cleaner has copied records that are deleted. It does so for a short time after a deletion,
    /// so the copy can be in a segment that the checkpoint has not marked.
    fn has_moved_deleted_records(&self, slot: GroupSlot, frame: &FrameHeader) -> bool {
        let stream = || self.state[slot].applied.streams.get(frame.stream);
        frame.kind == FrameKind::Moved
            && frame.payload_bytes > 0
            && stream().is_none_or(|stream| frame.first_seq_num < stream.trim_point)
    }

    fn replay_frame(
        &mut self,
        slot: GroupSlot,
        frame: &FrameHeader,
        payload: &[u8],
        offset: usize,
        lsn: Lsn,
    ) -> Option<()> {
        let replayed = &mut self.groups[slot];
        match frame.kind {
            FrameKind::Batch | FrameKind::Control => {
                let op = decode_op(frame, payload, offset)?;
                let frame_bytes = u32::try_from(frame.frame_bytes()).ok()?;
                replayed.pending.push((op, u32::try_from(offset).ok()?, frame_bytes));
            }
            FrameKind::HardState => {
                let hard_state = decode_hard_state(payload).ok()?;
                let before = replayed.hard_state;
                // A checkpoint may know of later ones than the log that it wants to have replayed.
                let is_newer = (hard_state.term, hard_state.vote) >= (before.term, before.vote);
                let commit = hard_state.commit.max(before.commit);
                replayed.hard_state = HardState { commit, ..if is_newer { hard_state } else { before } };
                replayed.commit = replayed.commit.max(commit);
            }
            // A moved frame takes effect only through its segment's table, or through a row of the checkpoint.
            FrameKind::Moved => {
                let segment = self.indexing.geometry.segment(lsn);
                self.state.record_records(slot, Run { start: lsn, segment, last_entry: None, since_us: 0 });
            }
            FrameKind::Unknown(_) => return None,
            FrameKind::Entry | FrameKind::Relocated => {
                let entry = self.take_entry(slot, payload, Lsn(lsn.0 - offset as u64), lsn)?;
                if frame.kind == FrameKind::Relocated {
                    return self.replay_copy(slot, entry, frame.flags, lsn);
                }
                self.replay_entry(slot, entry, lsn);
            }
        }
        Some(())
    }

    /// Decodes the entry whose frame is at `lsn` in `extent`, and takes the operations that it covers.
    fn take_entry(&mut self, slot: GroupSlot, payload: &[u8], extent: Lsn, lsn: Lsn) -> Option<LogEntry> {
        let EntryPayload { term, index, descriptor } = EntryPayload::decode(payload).ok()?;
        let mut ops = Vec::new();
        let mut spans = Spans::default();
        let pending = &mut self.groups[slot].pending;
        if let Some(Descriptor { frames_count, .. }) = descriptor {
            // Any earlier frames belong to a deposed leader that wrote no entry for them.
            let orphaned = pending.len().checked_sub(frames_count as usize)?;
            if orphaned > 0 {
                self.state[slot].overwritten_to = lsn;
            }
            for (op, start, bytes) in pending.drain(..).skip(orphaned) {
                spans.add(start, bytes);
                ops.push(op);
            }
        }
        Some(LogEntry { index, term, descriptor, lsn: extent, spans, durable_us: Some(0), submitted_us: 0, ops })
    }

    /// Collects the copies of a relocation, which replace their originals only with the last one. Otherwise a crash
    /// between two copies would truncate entries that this replica has acknowledged.
    fn replay_copy(&mut self, slot: GroupSlot, copy: LogEntry, flags: u16, lsn: Lsn) -> Option<()> {
        (flags & !(FLAG_FIRST_COPY | FLAG_LAST_COPY) == 0).then_some(())?;
        let replayed = &mut self.groups[slot];
        let extent = copy.lsn;
        self.state[slot].overwritten_to = lsn;
        if flags & FLAG_FIRST_COPY != 0 {
            replayed.copies.clear();
        }
        replayed.copies.push(copy);
        if planted!(flags & FLAG_LAST_COPY == 0, ReplayTruncatesAtCopy => false) {
            return Some(());
        }
        let copies = std::mem::take(&mut replayed.copies);
        if !self.state[slot].is_obsolete(extent) {
            // The earlier entries were applied, and must be applied again before a checkpoint omits them.
            replayed.commit = replayed.commit.max(copies[0].index.saturating_sub(1));
            copies.into_iter().for_each(|copy| self.add_entry(slot, copy, lsn));
            let group = &mut self.state[slot];
            group.log_start = extent;
            group.overwritten_range = None;
            group.revivable = None;
        }
        Some(())
    }

    /// Replays an entry whose frame is at `lsn`, unless a snapshot or a relocation has replaced it.
    fn replay_entry(&mut self, slot: GroupSlot, entry: LogEntry, lsn: Lsn) {
        if self.state[slot].is_obsolete(entry.lsn) {
            self.state[slot].overwritten_to = lsn;
        } else {
            self.add_entry(slot, entry, lsn);
        }
    }

    /// Adds an entry, whose frame is at `lsn`, to its group's log. Local durability does not make it committed.
    fn add_entry(&mut self, slot: GroupSlot, entry: LogEntry, lsn: Lsn) {
        let group = &mut self.state[slot];
        let id = group.id.0;
        let (last_index, last_term) = group.last();
        let applied_index = group.applied_index;
        // A single server finds applied entries only if it last ran as a cluster of one, which overwrites none.
        let may_be_applied = self.membership.has_peers || entry.term <= group.applied_term;
        if may_be_applied && entry.index <= applied_index && group.log.is_empty() {
            // The checkpoint includes this entry or its replacement, but a follower may still need it.
            group.overwritten_to = lsn;
            return group.log.retain_applied(&entry, self.membership.retained_entries_max);
        }
        if self.membership.has_peers && entry.term < group.applied_term {
            // Another leader had overwritten this entry before the checkpoint.
            group.overwritten_to = lsn;
            return;
        }
        // In a cluster, an overwriting entry may have an older term: a new leader can resend an entry from an earlier
        // one.
        let is_later = entry.term > last_term || self.membership.has_peers;
        if entry.index <= last_index && is_later && entry.index > applied_index {
            group.overwrite(entry.index, lsn);
        } else if entry.index != last_index + 1 || entry.term < last_term {
            let LogEntry { index, term, .. } = entry;
            return self.record_inconsistency(format!(
                "Raft group {id} has entry {index} of term {term} after entry {last_index} of term {last_term}"
            ));
        }
        let hard_state = &mut self.groups[slot].hard_state;
        hard_state.term = hard_state.term.max(entry.term);
        group.log.push(entry);
    }

    /// Applies the entries that are known to be committed.
    fn apply_committed(&mut self, slot: GroupSlot) {
        let commit = planted!(self.groups[slot].commit, SuffixCommittedByRecovery => u64::MAX);
        while let Some(entry) = self.state[slot].log.pop_committed(commit) {
            if self.membership.has_peers {
                self.state[slot].log.retain_applied(&entry, self.membership.retained_entries_max);
            }
            self.state[slot].advance(entry.index, entry.term);
            // After a snapshot, the rows may be newer than the entries.
            let is_exact = !self.membership.has_peers || self.state[slot].is_exact();
            self.state.record_applied(self.indexing.geometry, slot, &entry, is_exact);
            for op in &entry.ops {
                self.apply(slot, entry.index, entry.lsn, op);
            }
        }
    }

    /// Applies the entries that must be committed, and creates each group's Raft replica from the replayed log.
    /// Nothing is visible externally before the driver has synced the replayed segments (`RecoverySummary::replayed`).
    pub(crate) fn restore_replicas(&mut self, segments: &BTreeSet<SegmentNo>) {
        for slot in self.state.slots() {
            if self.membership.has_peers {
                self.apply_committed(slot);
                self.infer_commits_from_recycled_segments(slot, segments);
            }
            self.infer_commits_from_members(slot);
            let group = &mut self.state[slot];
            let replayed = &self.groups[slot];
            let applied_index = group.applied_index;
            let applied_term = group.applied_term;
            let is_partial = group.is_partial;
            group.log.reset_retained_unless_at((applied_index, applied_term));
            let entries = group.log.retained().chain(group.log.iter().map(LogEntry::head)).collect();
            let hard_state = HardState { commit: applied_index, ..replayed.hard_state };
            let restored = planted!(
                RecoveredRaftState { hard_state, applied_index, applied_term, entries, is_partial },
                HardStateForgotten => RecoveredRaftState { applied_index, ..RecoveredRaftState::default() }
            );
            let mut replica = Replica::new(&self.membership.replica_config(), replayed.member.clone(), restored);
            replica.on_applied(applied_index);
            group.written_hard_state = replayed.hard_state;
            group.set_replica(replica);
        }
    }

    /// Applies the entries that a sole voter has persisted, and those that a later configuration entry depends on.
    fn infer_commits_from_members(&mut self, slot: GroupSlot) {
        loop {
            self.apply_committed(slot);
            let unapplied = self.state[slot].log.iter().map(LogEntry::head);
            let replayed = &mut self.groups[slot];
            let Some(commit) = replayed.member.infer_commit(self.membership.store, unapplied) else { return };
            replayed.commit = replayed.commit.max(commit);
        }
    }

    /// Infers commits from recycled segments.
    ///
    /// A segment is recycled only when nothing refers to it. If the index still points into a missing segment, the
    /// entry that removed those records was applied before the crash. All entries up to it are therefore committed,
    /// even if no hard state records that.
    fn infer_commits_from_recycled_segments(&mut self, slot: GroupSlot, segments: &BTreeSet<SegmentNo>) {
        let geometry = self.indexing.geometry;
        let has_missing_segment = |stream: &Stream| {
            stream.index.entries().iter().any(|entry| !segments.contains(&geometry.segment(entry.lsn)))
        };
        let streams = self.state[slot].applied.streams.streams_from_slot(0);
        let mut affected: Vec<StreamId> =
            streams.filter(|(_, stream)| has_missing_segment(stream)).map(|(_, s)| s.id).collect();
        while !affected.is_empty() {
            let group = &self.state[slot];
            let Some(next) = group.log.iter().next().map(|entry| entry.index) else { return };
            self.groups[slot].commit = next;
            self.apply_committed(slot);
            let streams = &self.state[slot].applied.streams;
            affected.retain(|id| streams.get(*id).is_some_and(has_missing_segment));
        }
    }

    fn apply(&mut self, slot: GroupSlot, index: u64, extent: Lsn, op: &StagedOp) {
        match self.state[slot].should_apply(index, op) {
            Ok(true) => {}
            Ok(false) => return,
            Err(inconsistency) => return self.record_inconsistency(inconsistency),
        }
        match op {
            StagedOp::Batch(op, ..) => {
                let lsn = extent.plus(u64::from(op.offset));
                drop(self.state.apply_batch(slot, index, op, lsn, self.indexing));
            }
            StagedOp::Control(ControlOp::Reconfigure(_), _) if !self.membership.has_peers => {
                self.record_inconsistency(HAS_MEMBERS.to_owned());
            }
            StagedOp::Control(ControlOp::Reconfigure(configuration), _) => {
                self.groups[slot].member.apply(index, configuration);
            }
            StagedOp::Control(op, _) => drop(self.state.apply_control(slot, index, op)),
        }
        while self.state.remove_dropped_streams(usize::MAX).is_some() {
            // Finish a basin drop before later operations reuse the slots of its streams.
        }
    }

    /// Truncates the log before the corruption if the settings accept data loss, and fails otherwise.
    pub(crate) fn truncate_at_corruption(
        &mut self,
        config: &ShardConfig,
        corruption: Corruption,
        image: &dyn LogImage,
        geometry: Geometry,
        from: LogEnd,
    ) -> Result<(ScanEnd, String), RecoveryError> {
        let mut text = corruption.to_string();
        let mut names = Vec::new();
        for (group, id) in &corruption.streams {
            let name = self.state.slot(*group).and_then(|slot| self.state[slot].name_of(*id));
            names.push(name.map_or_else(|| format!("stream id {}", id.0), |name| format!("`{name}`")));
        }
        if names.is_empty() {
            text.push_str("; the affected streams cannot be determined");
        } else {
            let _ = write!(text, "; it holds records of {}", names.join(", "));
        }
        if !config.accept_data_loss {
            return Err(config.truncatable_error(text));
        }
        let truncated = TruncatedImage { image, geometry, end: corruption.valid_end };
        // Everything before the corruption is already applied. Scan again only to find the end of the truncated log.
        let end = scan(&truncated, geometry, from, Lsn(0), |_: VerifiedExtent<'_>| {});
        let mut end = end.map_err(|error| config.truncatable_error(error))?;
        end.log.epoch = end.log.epoch.saturating_add(EPOCHS_SKIPPED_AT_TRUNCATION);
        Ok((end, format!("shard {}: {text}", config.shard.0)))
    }

    pub(crate) fn finish(mut self) -> Groups {
        for group in self.state.iter_mut() {
            // Forget the rows' indexes, because nothing is replayed again and entry indexes may be reused after a
            // truncation. Keep them if peers may still send entries that a snapshot row already reflects.
            if !self.membership.has_peers || group.rows_as_of.max(group.basins_as_of) <= group.applied_index {
                group.applied.streams.reset_as_of();
                group.rows_as_of = 0;
                group.basins_as_of = 0;
            }
        }
        self.state
    }
}

/// A log image truncated at an LSN.
struct TruncatedImage<'a> {
    image: &'a dyn LogImage,
    geometry: Geometry,
    end: Lsn,
}

impl LogImage for TruncatedImage<'_> {
    fn segments(&self) -> Vec<SegmentNo> {
        let last = self.geometry.segment(self.end);
        self.image.segments().into_iter().filter(|s| *s <= last).collect()
    }

    fn bytes(&self, segment: SegmentNo) -> &[u8] {
        let bytes = self.image.bytes(segment);
        if segment < self.geometry.segment(self.end) {
            return bytes;
        }
        let end = usize::try_from(self.geometry.offset(self.end)).unwrap_or(usize::MAX);
        bytes.get(..end).unwrap_or(bytes)
    }

    fn checkpoint(&self, copy: CheckpointCopy) -> Option<&[u8]> {
        self.image.checkpoint(copy)
    }

    fn tables(&self) -> Option<&[u8]> {
        self.image.tables()
    }

    fn table_tail(&self, info: &TableInfo) -> &[u8] {
        self.image.table_tail(info)
    }
}

/// The message for an intact frame that this version cannot interpret.
const UNKNOWN_FRAME: &str =
    "this version does not know how to read it: a newer version of Millrace wrote it, so run that version";
/// The message for a log with configurations, on a server without peers.
const HAS_MEMBERS: &str =
    "the log belongs to a cluster whose members have changed, but this server has no peer listener";
/// The span of an index entry during replay. It equals the initial span in normal operation.
const REPLAY_WINDOW_BYTES: u32 = 256 << 10;
/// The number of epochs skipped at a truncation, so that no discarded extent can pass as a continuation of the log.
pub(super) const EPOCHS_SKIPPED_AT_TRUNCATION: u32 = 1000;

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::sync::Arc;

    use model::{BasinId, StreamName};

    use super::*;
    use crate::format::checkpoint::{ColdSegments, TieredSegments};
    use crate::shard::test_harness::config;

    fn stream(generation: u64, slot: u64, name: &str) -> Stream {
        let id = StreamId(generation << 32 | slot);
        Stream::new(id, BasinId(1), StreamName::try_from(name).expect("valid"), Arc::default(), 0)
    }

    fn replayer(rows: Vec<(u64, Stream)>) -> Replayer {
        let streams = rows.into_iter().map(|(index, stream)| (GroupId(1), index, Box::new(stream))).collect();
        let row = GroupRow {
            applied_index: 100,
            applied_term: 1,
            generation: 9,
            end_index: 200,
            valid_from: Lsn(8192),
            ..GroupRow::new(GroupId(1))
        };
        let row = GroupRow::decode(&row.encode().finish()).map(|read| GroupRow { end_index: row.end_index, ..read });
        let loaded = LoadedCheckpoint {
            replay: LogEnd { end: Lsn(0), prev_lsn: Lsn(0), prev_header_crc: 0, epoch: 0 },
            durable_lsn: Lsn(0),
            cold: ColdSegments { last: SegmentNo(0), rows: BTreeMap::new() },
            groups: vec![row.expect("the row round-trips")],
            tombstones: BTreeMap::new(),
            streams,
            basins: vec![],
            basins_index: 0,
            last_basin_id: 1,
            tokens: vec![],
            tiered: vec![],
            tiered_segments: TieredSegments::default(),
            pending_uploads: None,
            deletion_times: None,
            has_unfinalized_times: false,
            keyed_rows: BTreeMap::new(),
            keys: BTreeMap::new(),
        };
        Replayer::new(&config(), Geometry { segment_bytes: 8 << 20 }, SegmentNo(0), Some(loaded))
    }

    fn creation(stream: &Stream) -> StagedOp {
        let id = stream.id;
        let basin = stream.basin;
        let name = stream.name.clone();
        let op = ControlOp::CreateStream {
            id,
            basin,
            name,
            config: Arc::default(),
            cipher: None,
            created_ms: 0,
            request_key: None,
            holder: model::Holder::ANONYMOUS,
        };
        StagedOp::Control(op, None)
    }

    fn holder(replayer: &Replayer, name: &str) -> Option<u64> {
        let slot = replayer.state.slot(GroupId(1)).expect("the group is on this shard");
        let id = replayer.state[slot].applied.streams.find(BasinId(1), &StreamName::try_from(name).expect("valid"))?;
        Some(id.0 >> 32)
    }

    #[test]
    fn later_stream_wins_when_two_rows_share_a_name() {
        for rows in [
            [(100, stream(3, 5, "a")), (150, stream(7, 900, "a"))],
            [(150, stream(7, 2, "a")), (160, stream(3, 5, "a"))],
        ] {
            assert_eq!(holder(&replayer(rows.into()), "a"), Some(7));
        }
    }

    #[test]
    fn creation_superseded_by_a_later_row_is_skipped_with_its_operations() {
        let mut replayer = replayer(vec![(150, stream(7, 900, "a"))]);
        let slot = replayer.state.slot(GroupId(1)).expect("the group is on this shard");
        let gone = stream(4, 5, "a");
        replayer.apply(slot, 110, Lsn(1), &creation(&gone));
        replayer.apply(slot, 120, Lsn(2), &StagedOp::Control(ControlOp::PurgeStream { id: gone.id }, None));
        assert_eq!((holder(&replayer, "a"), replayer.inconsistency), (Some(7), None));
    }

    #[test]
    fn stream_can_take_the_slot_of_one_whose_basin_is_deleted() {
        let mut replayer = replayer(vec![(100, stream(3, 5, "a")), (150, stream(7, 900, "b"))]);
        let slot = replayer.state.slot(GroupId(1)).expect("the group is on this shard");
        // As after a snapshot, where the basin's streams are not removed immediately.
        replayer.state.apply_control(slot, 110, &ControlOp::DropBasin { basin: BasinId(1) });
        let mut next = stream(4, 5, "c");
        next.basin = BasinId(2);
        assert_eq!(replayer.state[slot].should_apply(120, &creation(&next)), Ok(true));
    }

    #[test]
    fn corruption_after_a_fuzzy_checkpoint_keeps_the_entries_that_make_it_exact() {
        for (is_after_checkpoint, expected) in [(true, (200, true)), (false, (100, false))] {
            let mut replayer = replayer(vec![]);
            let slot = replayer.state.slot(GroupId(1)).expect("the group is on this shard");
            for index in 101..=210 {
                let lsn = Lsn(8192);
                let entry = LogEntry {
                    index,
                    term: 1,
                    descriptor: None,
                    lsn,
                    spans: Spans::default(),
                    durable_us: Some(0),
                    submitted_us: 0,
                    ops: Vec::new(),
                };
                replayer.replay_entry(slot, entry, lsn);
            }
            replayer.discard_after_checkpoint(is_after_checkpoint);
            assert_eq!((replayer.state[slot].last().0, replayer.state[slot].is_complete()), expected);
        }
    }

    #[test]
    fn entries_from_before_a_snapshot_are_ignored() {
        let mut replayer = replayer(vec![]);
        let slot = replayer.state.slot(GroupId(1)).expect("the group is on this shard");
        let mut last_index_after = |lsn: u64| {
            let lsn = Lsn(lsn);
            let entry = LogEntry {
                index: 101,
                term: 1,
                descriptor: None,
                lsn,
                spans: Spans::default(),
                durable_us: Some(0),
                submitted_us: 0,
                ops: Vec::new(),
            };
            replayer.replay_entry(slot, entry, lsn);
            replayer.state[slot].last().0
        };
        assert_eq!([4096, 8192].map(&mut last_index_after), [100, 101]);
    }
}
