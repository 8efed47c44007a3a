//! The shard: `step` takes what happened and says what to do.
//!
//! ```text
//! append.rs   admit -> stage            control.rs  streams and basins        read.rs    locate -> cut -> reply
//! stage.rs    stage -> seal -> Write    durable.rs  DiskDone -> commit -> apply -> reply, wake
//! lease.rs    who may append            work.rs     what a step costs
//! timer.rs    expiry, idle extents      checkpoint.rs, recover.rs, replay.rs  state.rs   what operations change
//! group.rs    what one group has under way                                    class.rs   claims and tickets
//! ```

mod answer;
mod append;
mod askers;
mod barrier;
mod behind;
mod borrow;
mod checkpoint;
mod class;
mod cleaner;
mod control;
mod copy;
mod durable;
mod expired;
mod fate;
mod follow;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod group;
mod handover;
mod health;
mod inspect;
mod kept;
mod lease;
mod log_retention;
mod outcome_cache;
mod probe;
mod read;
mod recover;
mod replay;
mod restore;
mod shortage;
mod shown;
mod stage;
mod state;
mod storage;
mod tables;
mod tier;
mod timer;
mod tokens;
mod told;
mod work;

#[cfg(test)]
#[allow(clippy::wildcard_enum_match_arm)]
mod cipher_tests;
#[cfg(test)]
#[allow(clippy::wildcard_enum_match_arm)]
mod class_tests;
#[cfg(test)]
#[allow(clippy::cast_possible_truncation, clippy::wildcard_enum_match_arm)]
mod damage_tests;
#[cfg(test)]
mod deletion_tests;
#[cfg(test)]
#[allow(clippy::cast_possible_truncation, clippy::wildcard_enum_match_arm)]
mod follow_tests;
#[cfg(test)]
mod format_tests;
#[cfg(test)]
mod identity_tests;
#[cfg(test)]
#[allow(clippy::wildcard_enum_match_arm)]
mod lease_tests;
#[cfg(test)]
#[allow(clippy::wildcard_enum_match_arm)]
mod read_tests;
#[cfg(test)]
#[allow(clippy::cast_possible_truncation, clippy::wildcard_enum_match_arm)]
mod rig;
#[cfg(test)]
#[allow(clippy::wildcard_enum_match_arm)]
mod room_tests;
#[cfg(test)]
mod snapshot_tests;
#[cfg(test)]
#[allow(clippy::wildcard_enum_match_arm)]
mod storage_tests;
#[cfg(test)]
#[allow(clippy::cast_possible_truncation, clippy::wildcard_enum_match_arm)]
mod suffix_tests;
#[cfg(test)]
#[allow(clippy::cast_possible_truncation, clippy::wildcard_enum_match_arm)]
mod tests;
#[cfg(test)]
#[allow(clippy::wildcard_enum_match_arm)]
mod tier_tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt::Display;

use model::config::MeteredClass;
use model::limits::BATCH_RECORDS_MAX;
use model::mutation::planted;
use model::{Routes, ShardId};
pub use replication::Voters;
use table::TableId;

use crate::event::{
    Conditions, Effect, Effects, Event, LeaseRequest, LogReadId, Now, Op, Reply, ReplyTo, Request, SessionId,
};
use crate::format::FORMAT;
use crate::format::segment::SegmentHeader;
pub use crate::log::recovery::{CheckpointCopy, LogImage};
use crate::log::space::Space;
use crate::log::writer::{LogWriter, seal_bytes_max};
use crate::log::{Geometry, Lsn, SegmentNo};
use crate::read::cache::TailCache;
use crate::read::trimmed::Trimmed;
use crate::read::waiters::{Waiter, Waiters};
use crate::shard::append::Refusal;
use crate::shard::checkpoint::Checkpoint;
use crate::shard::class::Tickets;
use crate::shard::cleaner::Cleaner;
pub(crate) use crate::shard::fate::FATES_BYTES;
use crate::shard::follow::Peers;
use crate::shard::group::{Group, Ticket};
pub use crate::shard::handover::GroupsShown;
pub use crate::shard::inspect::{
    BasinReport, ExtentReport, ReplicaReport, SegmentReport, ShardReport, StreamReport, inspect,
};
use crate::shard::read::Waiting;
pub use crate::shard::restore::{RestoredLog, RestoredStream, SKIPPED_MAX, TieredGroup, noted_basins, restore};
pub use crate::shard::shown::{GroupLed, Latencies, ReplicationShown, SnapshotProgress, Waits};
use crate::shard::stage::{SealedExtent, Stage};
use crate::shard::state::State;
use crate::shard::tables::Tables;
use crate::shard::tier::Tier;
use crate::shard::timer::{Chore, Timer};
use crate::shard::work::Work;
pub use crate::shard::work::{LongestSteps, StepKind};

/// What a shard is made of and may use. All sizes in bytes.
#[derive(Debug, Clone)]
pub struct ShardConfig {
    /// Which shard this is.
    pub shard: ShardId,
    /// Which groups there are, and which of them are on this shard.
    pub routes: Routes,
    /// Identifies the data directory; every segment and checkpoint carries it.
    pub directory_id: u128,
    /// Size of a segment file, at least [`SEGMENT_BYTES_MIN`]. Fixed when the data directory is made.
    pub segment_bytes: u64,
    /// Segments that may exist at once; when all hold live data, appends get "log full".
    pub segments_max: u64,
    /// Size of an extent; at least [`EXTENT_BYTES_MIN`], so that one batch of any shape fits.
    pub extent_bytes_max: usize,
    /// The replicas of every group, and which of them are here.
    pub voters: Voters,
    /// Extents that may be on their way to the device.
    pub in_flight_max: usize,
    /// Recent extents kept in memory for readers.
    pub cache_bytes_max: usize,
    /// Memory for index entries; when it is used up and tables do not take them, appends are told to come again. Blocks of
    /// tables have a quarter as much beside it.
    pub index_bytes_max: usize,
    /// Readers that may wait at once; one more is told that the server is busy.
    pub readers_max: usize,
    /// Basins that may exist; one more is refused. A log that has more is served, and gets no more. Of the shard with the metadata group only.
    pub basins_max: usize,
    /// Streams that the shard may have; one more is refused. A log that has more is served, and gets no more.
    pub streams_max: usize,
    /// Log written between two checkpoints.
    pub checkpoint_log_bytes: u64,
    /// There is a tier: what has left memory is stored there, and then the log need not keep it.
    pub has_tier: bool,
    /// Microseconds after which records are on their way there, however few they are.
    pub tier_flush_us: u64,
    /// Beside Standard there is the class Express, in buckets of its own.
    pub has_express: bool,
    /// The storage class of streams for which none was set.
    pub default_class: MeteredClass,
    /// Cut the log before a damaged extent instead of refusing to start. Loses what was acknowledged.
    pub accept_data_loss: bool,
}

/// What recovery found.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Recovered {
    /// Log bytes that were replayed behind the checkpoint.
    pub replayed_bytes: u64,
    /// Extents in them.
    pub extents_count: u64,
    /// Extents at the end that were never durable and were cut off.
    pub torn_count: u64,
    /// Streams that exist.
    pub streams_count: u64,
    /// Where the log goes on.
    pub end: Lsn,
    /// Damage that was cut off because the settings said so.
    pub lost: Option<String>,
    /// Segments of which extents were replayed, in order. What was read back may be no further than a cache: whoever runs
    /// the shard syncs them before its start, since everything in them is served as durable from then on.
    pub replayed: Vec<SegmentNo>,
    /// Segments that the writer comes to before it asks for another. Whoever runs the shard has them open before its start:
    /// a shortage of descriptors is no reason not to write what was accepted.
    pub to_write: Vec<SegmentNo>,
    /// The copy of the checkpoint that was used, when the other is not the same. Whoever runs the shard makes the other anew
    /// before its start, or takes it away: it may want parts of the log that are used again from then on.
    pub mend: Option<CheckpointCopy>,
    /// What was wrong with the other copy, where it should have been used, in a line.
    pub damaged_copy: Option<String>,
    /// Another list of tables, to be put in force before anything is written: some told of what was cut off.
    pub relist: Option<Vec<u8>>,
    /// Tables that are in force. Files of others are left over from work that did not come to its end.
    pub tables: Vec<TableId>,
}

impl ShardConfig {
    /// Refuses to start on damage before which the log can be cut.
    pub(crate) fn refuse_to_cut(&self, what: impl Display) -> RecoveryError {
        self.refusal(
            true,
            what,
            "Restore this data directory from a copy, or start once with --accept-data-loss to cut the log before the damage: \
             everything from there on is lost, also of other streams; `millrace inspect DIR` shows what is there",
        )
    }

    /// Refuses to start where no cut helps.
    pub(crate) fn refuse(&self, what: impl Display) -> RecoveryError {
        self.refusal(false, what, "Restore this data directory from a copy; `millrace inspect DIR` shows what is there")
    }

    /// Refuses to start where records are in the tier only.
    pub(crate) fn refuse_without_tier(&self) -> RecoveryError {
        let text = format!(
            "shard {}: some of its records are in the tier only. Start with the same --tier as before",
            self.shard.0
        );
        RecoveryError { text, is_passable: false, lacks_tier: true }
    }

    /// `way_out` is for a node that is alone. In a cluster a copy, or a log that was cut, would have forgotten what the node has promised.
    fn refusal(&self, is_passable: bool, what: impl Display, way_out: &str) -> RecoveryError {
        let way_out = if self.voters.is_sole() { way_out } else { WAY_OUT_OF_CLUSTER };
        let text = format!("shard {}: {what}. Nothing was changed. {way_out}", self.shard.0);
        RecoveryError { text, is_passable, lacks_tier: false }
    }
}

/// Why a shard cannot start on what it found. Names the file, the extent, the streams and the way out.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecoveryError {
    /// All of that.
    pub text: String,
    /// Whether a start can go on without what is damaged: with [`ShardConfig::accept_data_loss`], or in a cluster with [`Voters::has_lost`].
    pub is_passable: bool,
    /// Nothing is damaged: the records are in a tier that the settings do not name.
    pub lacks_tier: bool,
}

impl Display for RecoveryError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.text)
    }
}

impl std::error::Error for RecoveryError {}

/// Counters and gauges of one shard, for `/metrics`. A plain copy; the driver publishes it now and then.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ShardStats {
    /// Streams that exist.
    pub streams_count: u64,
    /// Readers that wait for records.
    pub readers_count: u64,
    /// Batches acknowledged.
    pub appends_total: u64,
    /// Records acknowledged.
    pub records_total: u64,
    /// Metered bytes acknowledged.
    pub append_metered_bytes_total: u64,
    /// Metered bytes handed to readers.
    pub read_metered_bytes_total: u64,
    /// Extents made durable.
    pub extents_total: u64,
    /// Bytes of them.
    pub extent_bytes_total: u64,
    /// Reads that went to the device.
    pub log_reads_total: u64,
    /// Reads of tables that went to the device.
    pub table_reads_total: u64,
    /// 1 while appends are refused since the index has all its memory and tables cannot be written.
    pub index_full: u64,
    /// Bytes of memory that tables take, without their blocks.
    pub tables_bytes: u64,
    /// Bytes of tables' blocks in memory.
    pub table_cache_bytes: u64,
    /// Tables.
    pub tables_count: u64,
    /// Those that are damaged: the segments that they speak for do not come free.
    pub tables_damaged_count: u64,
    /// Tables that were made of others.
    pub table_merges_total: u64,
    /// Bytes of frames that were written again so that their segments come free.
    pub moved_bytes_total: u64,
    /// Rows whose frames could not be.
    pub unmovable_rows_total: u64,
    /// Frames that reads looked at, of whatever stream, and searches for them.
    pub read_looks_total: u64,
    /// Bytes of recent extents in memory.
    pub cache_bytes: u64,
    /// Bytes of the index.
    pub index_bytes: u64,
    /// Bytes that entries may have as long as tables cannot be written.
    pub index_bytes_max: u64,
    /// Bytes admitted and not yet durable.
    pub pending_bytes: u64,
    /// Requests that wait for room in the open extent.
    pub deferred_count: u64,
    /// Segments that exist.
    pub segments_count: u64,
    /// Segments that hold nothing anybody needs.
    pub segments_free_count: u64,
    /// Segments that may exist.
    pub segments_max: u64,
    /// Bytes that the log may have, without what is kept so that the cleaner can work.
    pub log_bytes_max: u64,
    /// Bytes of it that cannot be written now: they are needed, or the file system has no room for them.
    pub log_bytes_used: u64,
    /// 1 while appends of data are refused for want of log, or of memory to index it.
    pub log_full: u64,
    /// Requests turned away because something was full.
    pub rejected_full_total: u64,
    /// Trims that took records from attached readers before their grace was over, for want of room.
    pub trims_hastened_total: u64,
    /// Messages of other replicas that no replica would send.
    pub peers_refused_total: u64,
    /// Groups that were copied from another replica, since no log had what was missing here.
    pub groups_copied_total: u64,
    /// Reads that met records which the disk does not give back.
    pub damaged_reads_total: u64,
    /// Those of them that got them from another node.
    pub borrowed_reads_total: u64,
    /// Pieces of streams that were damaged and are written again, as another node has them.
    pub mended_rows_total: u64,
    /// Chunks that this node has stored in the tier.
    pub tier_chunks_total: u64,
    /// Bytes of them.
    pub tier_bytes_total: u64,
    /// Chunks that were merged.
    pub tier_merged_total: u64,
    /// Objects stored so that appends to streams of the classes Standard and Express could be answered.
    pub tier_through_total: u64,
    /// Objects that this node has deleted there.
    pub tier_deleted_total: u64,
    /// Parts of streams that the tier lacks, since they were damaged on all replicas.
    pub tier_lost_rows_total: u64,
    /// Appends that were answered later, since the tier does not keep up.
    pub tier_slowed_total: u64,
    /// Reads that wanted records from there.
    pub tier_reads_total: u64,
    /// Bytes of segments that are written, and not in the tier as a whole.
    pub tier_waiting_bytes: u64,
    /// Bytes of segments that the log has let go of, and of which something may be needed still.
    pub tier_only_bytes: u64,
    /// Age of the oldest records that the tier may lack: so much is lost with all disks. The driver works it out when it is asked.
    pub tier_lag_seconds: u64,
    /// Since when it lacks them, on the clock of [`Now::mono_us`].
    pub tier_lacks_since_us: Option<u64>,
    /// Whether there is a tier.
    pub has_tier: bool,
    /// True for a storage-class shard that this node owns but has failed to open. Set by the driver.
    pub is_class_unavailable: bool,
    /// How its groups are led, and how far their other replicas are.
    pub groups: GroupsShown,
    /// The health conditions that decide leadership. Always empty on a node without peers.
    pub health: Conditions,
    /// Times that a group was led by another node than before, or by none.
    pub leaders_changed_total: u64,
    /// Checkpoints made.
    pub checkpoints_total: u64,
    /// Steps taken.
    pub steps_total: u64,
    /// The longest of them, by kind.
    pub longest_steps: LongestSteps,
}

/// One shard.
#[derive(Debug)]
pub struct Shard {
    config: ShardConfig,
    geometry: Geometry,
    state: State,
    writer: LogWriter,
    space: Space,
    stage: Stage,
    /// Extents on their way.
    sealed: VecDeque<SealedExtent>,
    /// Requests that wait for room in the open extent, in order. Bounded by what fronts may have outstanding.
    deferred: VecDeque<Request>,
    /// Sessions of which an input failed; each is removed by its front.
    poisoned: BTreeSet<SessionId>,
    cache: TailCache,
    waiters: Waiters,
    /// Readers whose records are there and who were not served yet. They count as waiting no more.
    woken: VecDeque<Waiter>,
    trimmed: Trimmed,
    reads: BTreeMap<LogReadId, Waiting>,
    last_read: u64,
    /// The end of the last extent that is durable and applied.
    applied_end: Lsn,
    /// Memory of the entries of all streams' indices.
    index_bytes: usize,
    tables: Tables,
    tier: Tier,
    tickets: Tickets,
    cleaner: Cleaner,
    checkpoint: Checkpoint,
    peers: Peers,
    chores: VecDeque<Chore>,
    timer: Timer,
    is_draining: bool,
    stats: ShardStats,
    work: Work,
    /// Room for the timestamps of one batch.
    timestamps: Box<[u64; BATCH_RECORDS_MAX]>,
}

impl Shard {
    /// Takes one event and says what to do about it.
    pub fn step(&mut self, now: Now, event: Event, effects: &mut Effects) {
        self.work.begin(StepKind::of(&event));
        self.peers.step_us = now.mono_us;
        // The end of its burst follows, and looks after the rest once for all of them.
        let is_one_of_many = matches!(event, Event::Request(_) | Event::Peer { .. });
        match event {
            Event::Request(request) => self.request(now, request, effects),
            Event::BurstEnd => {
                self.catch_up(now, effects);
                self.flush(now, effects);
            }
            Event::ExtentDurable { lsn } => self.extent_durable(now, lsn, effects),
            Event::LogRead { id, result } => self.log_read(now, id, result, effects),
            Event::TableDone(done) => self.table_done(now, done, effects),
            Event::TableFailed { is_shortage, .. } => self.table_failed(now, is_shortage, effects),
            Event::Tier(done) => self.tier_done(now, done, effects),
            Event::Resumed => self.resumed(now, effects),
            Event::SegmentReady { segment } => {
                self.space.prepared(segment);
                self.go_on(now, effects);
            }
            Event::SegmentFailed { segment, why, reason: _ } => self.space.prepare_failed(segment, why, now.mono_us),
            Event::CheckpointWritten => self.checkpoint_written(now, effects),
            Event::CheckpointFailed { is_shortage, reason: _ } => self.checkpoint_failed(now, is_shortage),
            Event::Timer => self.timer_fired(now, effects),
            Event::Group { to, message } => self.group_message(now, to, message, effects),
            Event::Peer { from, group, message, frames } => {
                self.peer_said(now, from, group, (message, frames), effects);
            }
            Event::Drain => {
                self.drain(now);
                self.hand_over_all(effects);
            }
        }
        if is_one_of_many {
            self.collect_snapshot_reads(effects);
            self.ask_whether_leading(effects);
        } else {
            self.change_places(now, effects);
            self.look_after(now, effects);
        }
        self.work.end();
    }

    /// What has to go on whatever happens: checkpoints, segments, tables, peers, time.
    fn look_after(&mut self, now: Now, effects: &mut Effects) {
        if self.trimmed.holds_log() && self.needs_trimmed() {
            // It takes a checkpoint to make room of it: before appends are refused.
            self.hasten_trims();
        }
        self.poll_log_retention();
        self.consider_checkpoint(now, effects);
        self.say_farewell(now, effects);
        self.prepare_segment(now, effects);
        self.mind_tables(now, effects);
        self.mind_tier(now, effects);
        self.poll_snapshot_responses(now, effects);
        self.ask_whether_leading(effects);
        self.send_peers(now, effects);
        self.arm_timer(now, effects);
    }

    /// What the last step was about, and the units of work it took.
    #[must_use]
    pub const fn last_step(&self) -> (StepKind, u64) {
        self.work.last()
    }

    /// Asks for what the shard needs to begin: elections, a first segment, basins to show. Called once, before any event, and
    /// when what was replayed is synced ([`Recovered::replayed`]).
    pub fn start(&mut self, now: Now, effects: &mut Effects) {
        for group in &mut self.state.groups {
            for basin in group.agreed.metadata.iter() {
                effects.push(Effect::Publish(crate::event::BasinChange::Put(basin.info.clone())));
            }
            for token in group.agreed.tokens.iter() {
                effects.push(Effect::PublishToken(crate::event::TokenChange::Put(token.clone())));
            }
            if self.config.voters.is_sole() {
                group.stand(now.mono_us);
            }
        }
        self.show_tier(effects);
        self.wake_replicas(now, effects);
        self.stage.must_seal = true;
        self.flush(now, effects);
        self.prepare_segment(now, effects);
        self.arm_timer(now, effects);
    }

    fn request(&mut self, now: Now, request: Request, effects: &mut Effects) {
        let room_bytes = log_bytes_max(&request.op);
        // The end of a session stays behind its appends.
        let ends = planted!(matches!(request.op, Op::EndSession(_)), SessionEndOvertakes => false);
        let keeps_order = room_bytes > 0 || ends;
        let must_wait = !self.deferred.is_empty() || self.peers.handover.is_under_way();
        let waits = planted!(keeps_order && must_wait, DeferredOvertaken => false);
        if waits || (room_bytes > 0 && !self.make_room(now, room_bytes, effects)) {
            self.deferred.push_back(request);
            return;
        }
        self.serve(now, request, effects);
    }

    fn serve(&mut self, now: Now, request: Request, effects: &mut Effects) {
        // A probe checks leadership itself, and needs no ReadIndex round.
        if matches!(request.op, Op::Probe { .. }) || !self.turns_away(&request, effects) {
            self.serve_here(now, request, effects);
        }
    }

    fn serve_here(&mut self, now: Now, request: Request, effects: &mut Effects) {
        let Request { reply_to: to, arrived_us, through: _, op } = request;
        match op {
            Op::Append(append) => self.append(now, to, arrived_us, append, effects),
            Op::OpenSession { target, create } => self.open_session(now, to, &target, create, effects),
            Op::EndSession(session) => {
                self.poisoned.remove(&session);
                self.forget_session(session);
            }
            Op::CheckTail { target, create } => self.check_tail(now, to, &target, create, effects),
            Op::Read(read) => self.read(now, to, read, effects),
            Op::Follow(follow) => self.follow(now, to, follow, effects),
            Op::CancelFollow(token) => {
                self.peers.barrier.forget(ReplyTo { front: to.front, token });
                self.forget_told(ReplyTo { front: to.front, token });
                self.cancel_follow(ReplyTo { front: to.front, token });
            }
            Op::CreateStream { target, spec, request_key } => {
                self.create_stream(now, to, &target, spec, request_key, effects)
            }
            Op::EnsureStream { target, spec } => self.ensure_stream(now, to, &target, spec, effects),
            Op::ReconfigureStream { target, change, defaults } => {
                self.reconfigure_stream(to, &target, change, &defaults, effects);
            }
            Op::GetStreamConfig { target } => self.get_stream_config(to, &target, effects),
            Op::DeleteStream { target } => self.delete_stream(now, to, &target, effects),
            Op::Lease { target, request } => self.lease(now, to, &target, request, effects),
            Op::ListStreams { basin_id, prefix, start_after, limit } => {
                let lists = self.state.groups.iter().map(|g| g.agreed.catalog.list(basin_id, &prefix, &start_after));
                let (page, has_more) = control::merge_lists(lists, limit);
                self.work.add((1 + page.len() as u64) * work::LISTED);
                effects.reply(to, Reply::Streams(page, has_more));
            }
            Op::MeterStorage(of) => self.meter_storage(to, of, effects),
            Op::CreateBasin { basin, config, request_key } => {
                self.create_basin(now, to, basin, config, request_key, effects)
            }
            Op::EnsureBasin { basin, config } => self.ensure_basin(now, to, basin, config, effects),
            Op::ReconfigureBasin { basin, change } => self.reconfigure_basin(to, &basin, change, effects),
            Op::DeleteBasin { basin } => self.delete_basin(now, to, &basin, effects),
            Op::IssueToken { token, issuer } => self.issue_token(now, to, token, issuer.as_deref(), effects),
            Op::RevokeToken { id, last_administrator } => self.revoke_token(now, to, &id, last_administrator, effects),
            Op::AppliedIndex { group } => self.applied_index(to, group, effects),
            Op::Probe { group, needs_all } => effects.reply(to, self.probe(now, group, needs_all)),
            Op::AwaitApplied { group, index } => self.await_applied(now, to, (group, index), effects),
            Op::Lead(order) => self.take_order(now, to, order, effects),
            Op::Recall { origin, asked_us } => self.recall(now, to, (origin, asked_us), effects),
            Op::OfClass { ask, .. } => self.ask_class(to, ask, effects),
        }
    }

    /// Serves what waited for room, as far as there is room now.
    fn go_on(&mut self, now: Now, effects: &mut Effects) {
        self.write_followed(now, effects);
        self.write_copied(now, effects);
        self.do_chores(now, effects);
        while !self.peers.handover.is_under_way()
            && let Some(request) = self.deferred.pop_front()
        {
            if !self.make_room(now, log_bytes_max(&request.op), effects) {
                self.deferred.push_front(request);
                break;
            }
            self.serve(now, request, effects);
        }
        self.flush(now, effects);
    }

    /// Answers once what `ticket` names is applied.
    fn reply_after(&mut self, Ticket { group, index }: Ticket, to: ReplyTo, reply: Reply, effects: &mut Effects) {
        match index {
            0 => effects.reply(to, reply),
            _ => self.state.groups[group].reply_after(index, to, reply, effects),
        }
    }

    fn fail(&mut self, to: ReplyTo, (failure, ticket): Refusal, effects: &mut Effects) {
        self.reply_after(ticket, to, Reply::Failed(failure), effects);
    }

    fn prepare_segment(&mut self, now: Now, effects: &mut Effects) {
        // Votes cannot be refused, and a replica that writes none holds up the others.
        let is_stuck = self.is_stuck() || (self.space.is_awaited() && !self.config.voters.is_sole());
        self.space.stuck(is_stuck);
        let Some(prepare) = self.space.prepare(now.mono_us) else { return };
        let header = SegmentHeader { segment: prepare.segment, ..segment_header(&self.config) };
        effects.push(Effect::PrepareSegment {
            segment: prepare.segment,
            recycled: prepare.recycled,
            header: header.encode(),
        });
    }

    /// Whether everything that was accepted is durable and answered, and, of a shard that drains, its last checkpoint made or
    /// given up.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.is_quiet() && !self.checkpoint.is_owed() && !(self.is_draining && self.has_heirs())
    }

    /// Whether everything that was accepted is durable and answered.
    fn is_quiet(&self) -> bool {
        self.writer.is_idle()
            && self.woken.is_empty()
            && self.deferred.is_empty()
            && self.tier.answers.is_quiet()
            && self.tier.pace.is_quiet()
            // What another leader has sent is its to commit.
            && self.state.groups.iter().all(|g| g.log.is_empty() || g.lead.is_none())
    }

    /// Proves what must hold of it between two steps. For tests and the simulator: it looks at everything.
    ///
    /// # Panics
    /// When something does not hold.
    pub fn check(&self) {
        self.state.groups.iter().for_each(Group::check);
        self.cleaner.check(|segment| self.space.has(segment));
    }

    /// Counters and gauges.
    #[must_use]
    pub fn stats(&self) -> ShardStats {
        let usage = self.space.usage(self.writer.end());
        // What is kept for the cleaner holds no data.
        let moving_bytes = append::moving_bytes(self.geometry.segment_bytes);
        let log_bytes_max = (usage.segments_max * self.geometry.segment_bytes).saturating_sub(moving_bytes);
        ShardStats {
            streams_count: self.state.streams_count() as u64,
            readers_count: self.waiters.len() as u64,
            groups: self.groups_shown(),
            health: self.peers.health.conditions(),
            cache_bytes: self.cache.bytes() as u64,
            index_bytes: (self.index_bytes + self.cleaner.memory_bytes()) as u64,
            index_full: u64::from(self.is_index_full()),
            tables_bytes: self.tables.memory_bytes() as u64,
            table_cache_bytes: self.tables.cache.bytes() as u64,
            tables_count: self.tables.tables_count() as u64,
            tables_damaged_count: self.tables.damaged_count() as u64,
            table_merges_total: self.tables.merges_total(),
            index_bytes_max: self.config.index_bytes_max as u64,
            pending_bytes: self.writer.pending_bytes(),
            deferred_count: self.deferred.len() as u64,
            segments_count: usage.segments_count,
            segments_free_count: usage.segments_free_count,
            segments_max: usage.segments_max,
            log_bytes_max,
            log_bytes_used: log_bytes_max.saturating_sub(usage.room_bytes.saturating_sub(moving_bytes)),
            log_full: u64::from(self.is_full()),
            tier_waiting_bytes: self.tier_waiting_bytes(),
            tier_only_bytes: self.space.elsewhere().len() as u64 * self.geometry.segment_bytes,
            tier_lacks_since_us: self.tier.lacks_since_us(),
            has_tier: self.config.has_tier,
            steps_total: self.work.steps_total(),
            longest_steps: LongestSteps { work: self.work.longest(), ..LongestSteps::default() },
            ..self.stats
        }
    }
}

/// What all segments of a log have in common.
fn segment_header(config: &ShardConfig) -> SegmentHeader {
    SegmentHeader {
        directory_id: config.directory_id,
        shard: config.shard,
        segment: SegmentNo(0),
        segment_bytes: config.segment_bytes,
        format: FORMAT,
    }
}

/// Bytes that a request may put into the open extent; 0 when it needs no log.
const fn log_bytes_max(op: &Op) -> usize {
    match op {
        Op::Append(append) => {
            append.batch.stored_bytes_max() + (1 + append.origin.is_some() as usize) * CONTROL_BYTES_MAX
        }
        Op::OpenSession { create, .. } | Op::CheckTail { create, .. } => match create {
            Some(_) => CONTROL_BYTES_MAX,
            None => 0,
        },
        Op::Read(read) => match read.create {
            Some(_) => CONTROL_BYTES_MAX,
            None => 0,
        },
        Op::Lease { request, .. } => match request {
            LeaseRequest::Inspect => 0,
            LeaseRequest::Acquire { .. } | LeaseRequest::Renew { .. } | LeaseRequest::Release { .. } => {
                CONTROL_BYTES_MAX
            }
        },
        Op::CreateStream { .. }
        | Op::EnsureStream { .. }
        | Op::ReconfigureStream { .. }
        | Op::DeleteStream { .. }
        | Op::CreateBasin { .. }
        | Op::EnsureBasin { .. }
        | Op::ReconfigureBasin { .. }
        | Op::DeleteBasin { .. }
        | Op::RevokeToken { .. } => CONTROL_BYTES_MAX,
        // An expired token may have to give its place.
        Op::IssueToken { .. } => 2 * CONTROL_BYTES_MAX,
        Op::EndSession(_)
        | Op::Follow(_)
        | Op::CancelFollow(_)
        | Op::GetStreamConfig { .. }
        | Op::AppliedIndex { .. }
        | Op::Probe { .. }
        | Op::AwaitApplied { .. }
        | Op::Lead(_)
        | Op::Recall { .. }
        | Op::MeterStorage(_)
        | Op::OfClass { .. }
        | Op::ListStreams { .. } => 0,
    }
}

/// Bytes of a control frame: two frame headers, a name, a configuration with a storage class of at most 64 bytes;
/// or an access token with the longest names in its scope.
pub(crate) const CONTROL_BYTES_MAX: usize = 1024;
/// Smallest segment: several extents and the reserve fit.
pub const SEGMENT_BYTES_MIN: u64 = 16 << 20;
/// Smallest extent: a batch of 1 MiB metered takes at most about twice that when stored, for tiny headers.
pub const EXTENT_BYTES_MIN: usize = 5 << 19;
/// Most groups of a shard: the entries of all of them fit the smallest extent beside the largest batch.
pub const GROUPS_MAX: u16 = 512;
const _: () = assert!(seal_bytes_max(GROUPS_MAX as usize + 1) + (9 << 18) <= EXTENT_BYTES_MIN);
/// What to do with a node that cannot start, while others have what it had.
const WAY_OUT_OF_CLUSTER: &str = "The other nodes of the cluster have all that was acknowledged: start a new node with an empty directory in \
     the place of this one, and run `millrace cluster replace`. Neither a copy nor a part of this directory may be used";
