//! Crash recovery: loads the checkpoint and tables, replays the newer part of the log, finds the end of the log, and
//! rebuilds the segment reference counts.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use model::GroupId;
use model::config::MeteredClass;
use model::planted_bugs::planted;
use table::{FileId, Manifest, ManifestEdit, Table, TableDecodeError, TableId, TableInfo, TableSet};

use crate::format::checkpoint::{DeletionTimes, TieredSegments};
use crate::format::segment::SegmentHeader;
use crate::log::recovery::segment_damage::{SegmentCondition, find_hidden_extent};
use crate::log::recovery::{CheckpointCopy, LogImage, resume, scan};
use crate::log::segments::SegmentManager;
use crate::log::writer::{LogEnd, LogWriter};
use crate::log::{Geometry, Lsn, SegmentNo};
use crate::shard::checkpoint::Checkpointer;
use crate::shard::checkpoint::load::{LoadError, LoadedCheckpoint, load, replay_end};
use crate::shard::config::{GROUPS_MAX, RecoveryError, ShardConfig, segment_header};
use crate::shard::congestion::{AppendWindow, FairQueue, LateFlows};
use crate::shard::context::Context;
use crate::shard::erasure::ErasureState;
use crate::shard::groups::Groups;
use crate::shard::log::deleted_bytes::DeletedBytes;
use crate::shard::{Dispatcher, Shard, Timer};
use model::Feature;

use crate::shard::index::Indexer;
use crate::shard::index::cleaner::Cleaner;
use crate::shard::index::tables::Tables;
use crate::shard::lineage_schedule::LineageSchedule;
use crate::shard::log::Log;
use crate::shard::raft::Replicator;
use crate::shard::read::Reader;
use crate::shard::read::subscriptions::Subscriptions;
use crate::shard::recovery::replay::{EPOCHS_SKIPPED_AT_TRUNCATION, Replayer};
use crate::shard::repair::Repairs;
use crate::shard::repair::inspector::Inspector;
use crate::shard::repair::salvage::Salvages;
use crate::shard::repair::scrubber::Scrubber;
use crate::shard::replica_changes::ReplicaChanges;
use crate::shard::tier::Tier;
use crate::stream::index::ENTRY_BYTES;

/// The result of recovering a shard, including the work that the driver must do before starting it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RecoverySummary {
    /// The number of log bytes replayed after the checkpoint.
    pub replayed_bytes: u64,
    /// The number of extents replayed.
    pub extents_count: u64,
    /// The number of torn extents at the end of the log. They were never durable and have been discarded.
    pub torn_count: u64,
    /// The number of streams after recovery.
    pub streams_count: u64,
    /// The number of streams that request the class Standard or Express, but are stored as Native.
    pub native_fallbacks_count: u64,
    /// The LSN at which writing resumes.
    pub end: Lsn,
    /// A description of the corruption that was discarded, if the settings allowed data loss. Repairs and writes
    /// destroy the evidence, so a single server's driver must first create the marker of [`LogImage::has_loss_marker`].
    pub discarded_corruption: Option<String>,
    /// The segments from which extents were replayed, in order. Their data may have reached only a cache, so the driver
    /// must sync them before it starts the shard, which treats all of it as durable.
    pub replayed: Vec<SegmentNo>,
    /// The segments that the writer will use before it requests another. The driver must open them before it starts the
    /// shard, so that running out of file descriptors cannot prevent writing accepted requests.
    pub writable_segments: Vec<SegmentNo>,
    /// The checkpoint copy that was used, if the two copies differ. The driver must rewrite or remove the other copy
    /// before it starts the shard, because that copy may refer to parts of the log that are about to be reused.
    pub checkpoint_repair_source: Option<CheckpointCopy>,
    /// A one-line description of the defect in the other checkpoint copy, if that copy is corrupt.
    pub checkpoint_corruption: Option<String>,
    /// The segments whose header is corrupt or whose size is wrong, each with its correct header. The driver must
    /// restore both before it starts the shard. Records in a missing part then fail their checksums, and are repaired
    /// like any others.
    pub damaged_segments: Vec<(SegmentNo, Bytes)>,
    /// A replacement table list, if some tables referred to the discarded part of the log. The driver must install it
    /// before anything is written.
    pub new_table_list: Option<Vec<u8>>,
    /// The active tables. Any other table files are left over from interrupted work.
    pub tables: Vec<TableId>,
}

/// The result of loading the two copies of the checkpoint.
#[derive(Default)]
struct CheckpointLoad {
    loaded: Option<LoadedCheckpoint>,
    used: Option<CheckpointCopy>,
    /// See [`RecoverySummary::checkpoint_corruption`].
    checkpoint_corruption: Option<String>,
}

impl Shard {
    /// Recovers a shard from its log and checkpoint. An image without segments yields a new, empty shard.
    ///
    /// # Errors
    /// Fails if durable data is corrupt or missing.
    pub fn recover(config: ShardConfig, image: &dyn LogImage) -> Result<(Self, RecoverySummary), RecoveryError> {
        if image.has_loss_marker() && !config.accept_data_loss {
            return Err(config.truncatable_error(
                "a start with --accept-data-loss has truncated the log, but has ended before the streams skipped the \
                 sequence numbers of the lost records",
            ));
        }
        Self::recover_with(config, image, None)
    }

    /// Recovers a shard with a shorter table list, which the driver must install.
    fn recover_with_tables(
        config: ShardConfig,
        image: &dyn LogImage,
        manifest: Manifest,
    ) -> Result<(Self, RecoverySummary), RecoveryError> {
        let new_table_list = Some(manifest.encode());
        let (shard, recovered) = Self::recover_with(config, image, Some(manifest))?;
        Ok((shard, RecoverySummary { new_table_list, ..recovered }))
    }

    /// Recovers a shard, using `manifest_override` if given instead of the table list on disk.
    fn recover_with(
        config: ShardConfig,
        image: &dyn LogImage,
        manifest_override: Option<Manifest>,
    ) -> Result<(Self, RecoverySummary), RecoveryError> {
        let geometry = Geometry { segment_bytes: config.segment_bytes };
        let header = segment_header(&config);
        let header_of = |segment| SegmentHeader { segment, ..header };
        let examine = |segment| (segment, SegmentCondition::of(image, &header_of(segment)));
        let conditions: BTreeMap<_, _> = image.segments().into_iter().map(examine).collect();
        let is_foreign = |segment: &SegmentNo| match conditions.get(segment) {
            Some(SegmentCondition::Foreign) => true,
            Some(SegmentCondition::Damaged) => planted!(false, DamagedSegmentRefused => true),
            Some(SegmentCondition::Intact) | None => false,
        };
        let segments: BTreeSet<_> = conditions.keys().copied().filter(|segment| !is_foreign(segment)).collect();
        let CheckpointLoad { mut loaded, used, checkpoint_corruption } = load_checkpoint(&config, image, &segments)?;
        let (from, durable_lsn) =
            loaded.as_ref().map_or_else(|| (first_extent(geometry), Lsn(0)), |l| (l.replay, l.durable_lsn));
        let (listed_to, listed) = loaded
            .as_mut()
            .map_or_else(|| (SegmentNo(0), BTreeMap::new()), |l| (l.cold.last, std::mem::take(&mut l.cold.rows)));
        let set = manifest_override
            .map_or_else(|| listed_tables(&config, image), Ok)
            .and_then(|manifest| open_tables(&config, image, manifest, &listed, &segments))?;
        let last_file = set.manifest().tables().last().map_or(SegmentNo(0), |table| SegmentNo(table.last_file.0));
        let indexed_through = listed_to.max(last_file);
        // A table that was built during the checkpoint has the index entries that the later stream rows lack.
        let mut cold_ranges = loaded.iter().flat_map(|l| &l.streams).filter_map(|(_, _, stream)| stream.index.cold());
        let needs_later_tables = cold_ranges.any(|cold| cold.last > listed_to);
        let uploads = loaded.as_ref().map_or_else(Vec::new, |l| l.upload_rows(geometry));
        // Without a checkpoint, replay finds every deletion, and no file has been recycled.
        let is_erasing = config.feature_level.enables(Feature::LocalErasure) && config.class_group().is_none();
        let deletion_times =
            loaded.as_mut().map_or_else(|| is_erasing.then_some(DeletionTimes::NONE), |l| l.deletion_times.take());
        let is_finalized = config.feature_level.enables(Feature::ExactErasure);
        let erasure = ErasureState::new(is_finalized && loaded.as_ref().is_none_or(|l| !l.has_unfinalized_times));
        let was_untiered = loaded
            .as_ref()
            .is_some_and(|l| l.tiered_segments == TieredSegments::default() && l.pending_uploads.is_none());
        let TieredSegments { through, evicted, .. } =
            loaded.as_mut().map_or_else(TieredSegments::default, |l| std::mem::take(&mut l.tiered_segments));
        if !config.has_tier && !evicted.is_empty() {
            return Err(config.missing_tier_error());
        }
        if (needs_later_tables || !evicted.is_empty()) && image.tables().is_none() {
            // The driver would delete the tables, which are the only index of these records.
            let problem = "the table list is missing, although the checkpoint shows that one existed";
            return Err(config.unusable_log_error(problem));
        }
        let mut replayer = Replayer::new(&config, geometry, indexed_through, loaded);
        if config.has_tier {
            replayer.state.track_uploads(uploads);
        }
        if config.membership.has_peers {
            // It is unknown which earlier parts of the log were overwritten, so assume that any may have been.
            replayer.state.iter_mut().for_each(|group| group.overwritten_to = from.end);
        }
        let mut replayed = Vec::new();
        let mut at = from;
        let mut discarded = None;
        let mut cleaner = Cleaner::default();
        let end = loop {
            let scanned = scan(image, geometry, at, durable_lsn, |extent| {
                let segment = geometry.segment(extent.header.lsn);
                if planted!(replayed.last() != Some(&segment), ReplayedNotSynced => false) {
                    replayed.push(segment);
                }
                replayer.replay_extent(&extent);
            });
            let corruption = match scanned {
                // The files of a storage class are a cache, which its journal has just filled.
                Ok(end) if config.class_group().is_some() => break end,
                Ok(end) => match find_hidden_extent(image, &header, end.log.end) {
                    None => break end,
                    // The rest is a prefix of the log, like an old copy, and silent replicas can do without its end.
                    Some(hidden) if config.membership.has_peers && replayer.are_all_silent() => {
                        discarded.get_or_insert_with(|| format!("shard {}: {hidden}", config.shard.0));
                        break end;
                    }
                    Some(hidden) if config.membership.has_peers => return Err(config.truncatable_error(hidden)),
                    Some(hidden) => hidden,
                },
                Err(corruption) => corruption,
            };
            if !config.membership.has_peers {
                let truncated_segment = geometry.segment(corruption.valid_end);
                let is_covered_by_table =
                    config.accept_data_loss && truncated_segment > listed_to && truncated_segment <= indexed_through;
                if let Some(manifest) = tables_before(set.manifest(), truncated_segment).filter(|_| is_covered_by_table)
                {
                    return Self::recover_with_tables(config, image, manifest);
                }
                let (end, problem) = replayer.truncate_at_corruption(&config, corruption, image, geometry, from)?;
                discarded = Some(problem);
                break end;
            }
            // If the log continues after the corruption, other replicas have the corrupt entries.
            let Some(next) = resume(image, geometry, &corruption) else {
                return Err(config.unusable_log_error(corruption));
            };
            if !replayer.are_all_silent() {
                return Err(config.truncatable_error(corruption));
            }
            discarded.get_or_insert_with(|| format!("shard {}: {corruption}", config.shard.0));
            replayer.discard_after_checkpoint(corruption.valid_end >= durable_lsn);
            // Later tables have rows of discarded records, whose sequence numbers a forced survivor would reissue.
            if indexed_through > listed_to {
                if !needs_later_tables
                    && let Some(manifest) = tables_before(set.manifest(), SegmentNo(listed_to.0 + 1))
                    && let Ok(recovered) = Self::recover_with_tables(config.clone(), image, manifest)
                {
                    return Ok(recovered);
                }
                replayer.require_snapshots();
            }
            // The checkpoint may have rows that point into the corrupt range.
            let first = geometry.segment(corruption.valid_end);
            let last = geometry.segment(next.end);
            (first.0..=last.0).for_each(|segment| cleaner.mark_corrupt(SegmentNo(segment), indexed_through));
            at = next;
        };
        replayer.restore_replicas(&segments);
        let has_skipped_corruption = at != from;
        if has_skipped_corruption {
            // Every later checkpoint starts after the corruption, and a replica leaves its silence only through one.
            at = end.log;
            replayer.state.iter_mut().for_each(|group| group.overwritten_to = at.end);
        }
        let replicator = Replicator::new(&replayer.state, std::mem::take(&mut replayer.extents), at);
        replayer.check_group_layout(&config);
        if let Some(contradiction) = replayer.inconsistency.take() {
            return Err(config.fatal_error(contradiction));
        }
        // Another segment's file has replaced one in which the log may continue.
        let last = geometry.segment(Lsn(end.log.end.0.saturating_sub(1)));
        let corrupt = [last, SegmentNo(last.0 + 1)].into_iter().find(is_foreign);
        if let Some(SegmentNo(no)) = corrupt.filter(|_| !config.accept_data_loss) {
            let problem =
                format!("segment {no:016x}.seg does not begin with a valid header, and the log may continue in it");
            // The files may only have been mixed up, which the operator can undo without any loss.
            let has_peers = config.membership.has_peers;
            return Err(if has_peers { config.fatal_error(problem) } else { config.truncatable_error(problem) });
        }
        // A segment gets its table only after a later extent is durable.
        let end_segment = geometry.segment(end.log.end);
        if end_segment <= indexed_through && indexed_through > SegmentNo(0) {
            return Err(config.unusable_log_error(format_args!(
                "the log ends in segment {:016x}.seg, but the tables show that it continued past {:016x}.seg: \
                 the later part is corrupt or missing",
                end_segment.0, indexed_through.0
            )));
        }
        let replayed_deletions = std::mem::take(&mut replayer.deletions);
        let mut state = replayer.finish();
        if let Some(slot) = state.slot(GroupId::METADATA) {
            state[slot].applied.metadata.skip_ids(u64::from(end.log.epoch / ERA_EPOCHS) * ERA_BASINS);
        }
        if config.has_tier && was_untiered {
            state.iter_mut().for_each(|group| group.uploads.restart_tracking(end_segment));
        }
        let streams_count = state.streams_count() as u64;
        let replay_from = geometry.segment(from.end).max(SegmentNo(1));
        let mut tables = Tables::new(set, indexed_through, config.index_bytes_max / TABLE_CACHE_DIVISOR);
        state.iter().for_each(|group| tables.first_segments.insert(group.id, geometry.segment(group.created_at)));
        let mut space = build_segment_manager(&config, geometry, &segments, replay_from, end.log.end);
        let index_bytes = retain_entries(&config, &state, &mut space, &mut tables)?;
        retain_rows(&config, &tables, &mut space, listed_to, &listed)?;
        space.restore_evicted(evicted);
        let deleted_bytes = deletion_times.map(|saved| {
            let mut deleted_bytes = DeletedBytes::recover(saved, &space);
            for (segment, at_s) in replayed_deletions {
                // The log may have moved on before the entry was applied.
                deleted_bytes.record_replayed(&space, SegmentNo(segment.0 + 1), at_s);
            }
            deleted_bytes
        });
        let is_damaged = |segment: &SegmentNo| conditions[segment] == SegmentCondition::Damaged;
        let damaged = segments.iter().copied().filter(is_damaged).filter(|segment| space.has_file(*segment));
        let recovered = RecoverySummary {
            damaged_segments: damaged.map(|segment| (segment, header_of(segment).encode())).collect(),
            replayed_bytes: end.bytes,
            extents_count: end.extents_count,
            torn_count: end.torn_count,
            streams_count,
            native_fallbacks_count: count_native_fallbacks(&config, &state),
            end: end.log.end,
            discarded_corruption: discarded,
            replayed,
            writable_segments: space.to_write().collect(),
            checkpoint_repair_source: used.filter(|used| image.checkpoint(*used) != image.checkpoint(used.other())),
            checkpoint_corruption,
            new_table_list: None,
            tables: tables.ids().collect(),
        };

        let all_groups = config.routes.data_groups().len().min(GROUPS_MAX.into()) + 1;

        let writer = LogWriter::new(geometry, end.log, config.extent_bytes_max, all_groups, config.in_flight_max);
        let mut indexer = Indexer::new(tables, cleaner, index_bytes);
        if has_skipped_corruption {
            indexer.record_discard(replay_from);
        }
        let mut cx = Context::new(config);
        cx.stats.repaired_files_total =
            recovered.damaged_segments.len() as u64 + u64::from(recovered.checkpoint_corruption.is_some());
        let shard = Self {
            log: Log::new(&cx.config, writer, space, deleted_bytes, end.log.end),
            dispatcher: Dispatcher {
                tier: Tier::new(&state, SegmentNo(through)),
                indexer,
                checkpointer: Checkpointer::new(at.end),
                reader: Reader::default(),
                subscriptions: Subscriptions::default(),
                replicator,

                deferred: VecDeque::new(),
                paused: VecDeque::new(),
                window: AppendWindow::default(),
                is_window_open: true,
                waiting: FairQueue::default(),
                late_flows: LateFlows::default(),
                full_windows: BTreeSet::new(),
                poisoned: BTreeSet::new(),
                changes: ReplicaChanges::default(),
                lineage: LineageSchedule::new(&state),
                erasure,
                repairs: Repairs::default(),
                salvages: Salvages::default(),
                inspector: Inspector::default(),
                scrubber: Scrubber::default(),
                verified_losses: VecDeque::new(),
                unchecked_writer_batches: 0,
                are_targets_due: false,
                timer: Timer::default(),
            },
            groups: state,
            cx,
        };
        Ok((shard, recovered))
    }
}

pub(crate) const fn first_extent(geometry: Geometry) -> LogEnd {
    LogEnd { end: geometry.start(SegmentNo(1)), prev_lsn: Lsn(0), prev_header_crc: 0, epoch: 0 }
}

fn count_native_fallbacks(config: &ShardConfig, groups: &Groups) -> u64 {
    let native_groups = groups.iter().filter(|group| !group.id.is_class_group());
    let streams = native_groups.flat_map(|group| group.applied.streams.streams_from_slot(0));
    streams.filter(|(_, stream)| config.class_of(&stream.config) != MeteredClass::Native).count() as u64
}

/// Loads the newer checkpoint copy, or the other one if it is corrupt.
///
/// Either copy suffices. They differ only after a crash between their commits, and in that case no segment that the
/// older copy needs has been recycled.
fn load_checkpoint(
    config: &ShardConfig,
    image: &dyn LogImage,
    segments: &BTreeSet<SegmentNo>,
) -> Result<CheckpointLoad, RecoveryError> {
    let shard = config.shard.0;
    let expected = (config.directory_id, config.shard, config.segment_bytes);
    let [first, second] = CheckpointCopy::ALL.map(|copy| image.checkpoint_prefix(copy).and_then(replay_end));
    let copy = if second > first { CheckpointCopy::Second } else { CheckpointCopy::First };
    let mut checkpoint_corruption = None;
    for copy in [copy, copy.other()] {
        let Some(bytes) = image.checkpoint(copy) else { continue };
        match load(bytes, expected) {
            Ok(loaded) => {
                let other = image.checkpoint(copy.other()).filter(|other| *other != bytes);
                let verify_other = || planted!(load(other?, expected).err(), SecondCheckpointUnverified => None);
                let checkpoint_corruption = checkpoint_corruption.or_else(verify_other).map(|problem| {
                    format!("shard {shard}: {problem}; recovered from the {} copy and rewrote the other", copy.name())
                });
                let loaded = planted!(Some(loaded), CheckpointGenerationsMixed =>
                match image.checkpoint(copy.other()).map(|bytes| load(bytes, expected)) {
                    Some(Ok(other)) => Some(LoadedCheckpoint { streams: other.streams, ..loaded }),
                    Some(Err(_)) | None => Some(loaded),
                });
                return Ok(CheckpointLoad { loaded, used: Some(copy), checkpoint_corruption });
            }
            Err(problem @ LoadError::Foreign(_)) => checkpoint_corruption = Some(problem),
            Err(problem @ LoadError::Damaged(_)) => checkpoint_corruption = checkpoint_corruption.or(Some(problem)),
        }
    }
    match checkpoint_corruption {
        Some(LoadError::Damaged(problem)) => return Err(config.unusable_log_error(problem)),
        Some(LoadError::Foreign(problem)) => return Err(config.fatal_error(problem)),
        None => {}
    }
    // Without a checkpoint, the log must start at its first segment.
    match segments.first() {
        None | Some(SegmentNo(1)) => Ok(CheckpointLoad::default()),
        Some(first) => Err(config.unusable_log_error(format_args!(
            "the checkpoint is missing and the log begins with segment {:016x}.seg",
            first.0
        ))),
    }
}

fn listed_tables(config: &ShardConfig, image: &dyn LogImage) -> Result<Manifest, RecoveryError> {
    let Some(bytes) = image.tables() else { return Ok(Manifest::default()) };
    Manifest::decode(bytes).map_err(|error| match error {
        TableDecodeError::Corrupt(_) => config.unusable_log_error(format_args!("tables: {error}")),
        TableDecodeError::UnsupportedVersion(_) => config.fatal_error(format_args!("tables: {error}")),
    })
}

/// Returns the table list without the tables of `segment` and later, for a log that is truncated in `segment`. Those
/// tables refer to discarded data, and their valid rows are rebuilt by replay. Returns `None` if a table covers
/// segments on both sides.
fn tables_before(manifest: &Manifest, segment: SegmentNo) -> Option<Manifest> {
    let later_tables = manifest.tables().iter().filter(|table| table.last_file.0 >= segment.0);
    let is_apart = later_tables.clone().all(|table| table.first_file.0 >= segment.0);
    let edit = ManifestEdit { add: Vec::new(), remove: later_tables.map(|table| table.id).collect() };
    manifest.with_edit(&edit).ok().filter(|_| is_apart)
}

/// Opens the listed tables and checks that they cover every segment that the checkpoint lists as indexed. The
/// running shard rebuilds a table that cannot be opened.
fn open_tables(
    config: &ShardConfig,
    image: &dyn LogImage,
    manifest: Manifest,
    listed: &BTreeMap<SegmentNo, u64>,
    segments: &BTreeSet<SegmentNo>,
) -> Result<TableSet, RecoveryError> {
    let covers = |segment: &SegmentNo| manifest.tables().iter().any(|table| table.files().contains(&FileId(segment.0)));
    if let Some(segment) = listed.keys().find(|segment| !covers(segment)) {
        return Err(config.unusable_log_error(format_args!(
            "the table list has no table for segment {:016x}.seg, although the checkpoint shows that one existed",
            segment.0
        )));
    }
    let open = |info: &TableInfo| match Table::open(image.table_tail(info)) {
        Ok(table) => Ok(table),
        Err(TableDecodeError::Corrupt(_)) => {
            let files = segments.range(SegmentNo(info.first_file.0)..=SegmentNo(info.last_file.0));
            Ok(Table::without_tail(*info, files.map(|segment| FileId(segment.0))))
        }
        Err(newer @ TableDecodeError::UnsupportedVersion(_)) => {
            Err(config.fatal_error(format_args!("table {:016x}.tbl: {newer}", info.id.0)))
        }
    };
    let tables = manifest.tables().iter().map(open).collect::<Result<Vec<_>, _>>()?;
    let mut set = TableSet::default();
    set.install(manifest, tables).map_err(|missing| config.unusable_log_error(missing))?;
    Ok(set)
}

/// Builds the segment manager from the existing segments.
fn build_segment_manager(
    config: &ShardConfig,
    geometry: Geometry,
    segments: &BTreeSet<SegmentNo>,
    replay_from: SegmentNo,
    end: Lsn,
) -> SegmentManager {
    let current = segments.contains(&geometry.segment(end)).then(|| geometry.segment(end));
    // A log that ends exactly at a segment boundary continues in the next segment.
    let current =
        current.filter(|_| geometry.offset(end) != 0).unwrap_or(SegmentNo(geometry.segment(end).0.saturating_sub(1)));
    let written = segments.range(..=current).copied();
    let ready = (current.0 + 1..).map(SegmentNo).take_while(|s| segments.contains(s)).collect();
    // In a log without extents, the first segment is ready rather than written.
    let segments_max = config.initial_segments_max.unwrap_or(config.segments_max);
    SegmentManager::new(geometry, segments_max, replay_from, written, ready)
}

/// Adds a segment reference for every in-memory index entry, and checks that the segment exists. Returns the memory
/// used by the entries.
fn retain_entries(
    config: &ShardConfig,
    state: &Groups,
    space: &mut SegmentManager,
    tables: &mut Tables,
) -> Result<usize, RecoveryError> {
    let geometry = Geometry { segment_bytes: config.segment_bytes };
    let mut index_bytes = 0;
    for group in state.iter() {
        for (_, stream) in group.applied.streams.streams_from_slot(0) {
            let mut before = None;
            for entry in stream.index.entries() {
                let segment = geometry.segment(entry.lsn);
                if before.replace(segment) != Some(segment) {
                    tables.record_entry(segment, (group.id, stream.id), entry.local_arrival_s());
                }
                if !space.contains(segment) {
                    return Err(config.unusable_log_error(format_args!(
                        "segment {:016x}.seg is missing or corrupt, but holds records of stream `{}` from \
                         sequence number {}",
                        segment.0, stream.name, entry.first_seq_num
                    )));
                }
                space.retain(entry.lsn);
                index_bytes += ENTRY_BYTES;
            }
        }
    }
    Ok(index_bytes)
}

/// Sets each indexed segment's count of live rows, and checks that the segment exists. Uses the checkpoint's counts
/// where available, and counts all rows for newer tables.
fn retain_rows(
    config: &ShardConfig,
    tables: &Tables,
    space: &mut SegmentManager,
    listed_to: SegmentNo,
    listed: &BTreeMap<SegmentNo, u64>,
) -> Result<(), RecoveryError> {
    let newer = tables.tallies().filter(|(segment, _)| *segment > listed_to);
    for (segment, rows_count) in newer.chain(listed.iter().map(|(segment, rows)| (*segment, *rows))) {
        if !space.contains(segment) {
            return Err(config.unusable_log_error(format_args!(
                "segment {:016x}.seg is missing or corrupt, but the index tables show that it holds records",
                segment.0
            )));
        }
        space.set_rows(segment, rows_count);
    }
    Ok(())
}

/// The table block cache gets the index memory limit divided by this, in addition to that limit.
const TABLE_CACHE_DIVISOR: usize = 4;
/// The number of epochs in an era. Each era assigns basin IDs from its own range of `ERA_BASINS` IDs.
///
/// Truncating the log skips two eras, so an ID from the discarded part is never reused. Reuse would expose the streams
/// that other shards hold for a lost basin under the name of a new one. The epoch, and so the range, is persisted with
/// the first extent after the truncation.
const ERA_EPOCHS: u32 = EPOCHS_SKIPPED_AT_TRUNCATION / 2;
const ERA_BASINS: u64 = 1 << 40;
