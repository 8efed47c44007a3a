//! The *cut* of a backup: the rows of all groups, read while no Kafka transaction commits
//! (docs/contributors/design/backups.md).
//!
//! The groups keep changing otherwise, so the order of the phases decides which references hold in the backup:
//!
//! 1. Every coordinator pauses its commits, and finishes delivering the markers of earlier ones.
//! 2. The keyed rows of the data groups. A committed offset therefore never exceeds the tail of its partition.
//! 3. The streams of the data groups, and then those of the storage classes, each of which replaces its claim.
//!    An unavailable class is left out. The backup waits for it after phase 4, and starts again if it returns.
//! 4. The coordinators resume. If one has committed a transaction or changed since phase 1, the cut starts again.
//! 5. The metadata group. It has the basin of every stream, unless that basin has been deleted. If the restore of a
//!    topic has finished since phase 1, the cut starts again, because it may lack that topic's records.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use coordinators::transactions::CommitStatus;
use coordinators::transactions::limits::COMMIT_PAUSE_MS_MAX;
use model::consumer::{ConsumerId, ConsumerKey};
use model::{BasinId, BasinName, FeatureLevel, GroupId, StreamId};
use registry::RegistryView;

use crate::consumers::Installations;
use crate::event::{BackupMessage, InstallState};
use crate::format::peer::{SnapshotCursor, SnapshotMessage};
use crate::shard::backup::source::{BackupError, BackupIo, Page, for_each};
use crate::stream::state::{Lifecycle, Stream};
use crate::stream::table::{generation_of, slot_of, stream_id};

/// The rows of one group.
#[derive(Debug)]
pub(super) struct GroupCut {
    pub(super) id: GroupId,
    /// The pieces of everything except the streams, page by page.
    pub(super) head: Vec<Bytes>,
    /// The basins in those pages.
    pub(super) basins: BTreeMap<BasinId, BasinName>,
    /// The highest level of those pages.
    pub(super) feature_level: FeatureLevel,
    /// The streams without their bases, in the order of their slots.
    pub(super) streams: Vec<CutStream>,
    /// The claims whose storage class was unavailable.
    pub(super) unresolved: Vec<Stream>,
    /// The applied index at which the last page of streams was read.
    pub(super) applied_index: u64,
    /// The coordinator's report from before the rows were read.
    status: Option<CommitStatus>,
    /// True if nothing has happened in the group that invalidates the cut.
    is_consistent: bool,
    /// The consumers in `head`.
    consumers: Installations,
}

/// A stream in a cut.
#[derive(Debug)]
pub(super) struct CutStream {
    /// The row as `source` has it.
    pub(super) row: Stream,
    /// The group that has the records. For a Standard or Express stream, this is the group of its class.
    pub(super) source: GroupId,
    /// The Raft term of `source`.
    pub(super) term: u64,
    /// The ID in the backup. A Standard or Express stream has that of its claim.
    pub(super) id: StreamId,
    /// The consumers that the group of the claim has, but that the class had not installed or scanned yet. They start
    /// at the first record, because the restored group will not scan the stream again.
    rewound: Vec<ConsumerId>,
}

/// The records of a stream, or of one part of its base.
#[derive(Debug, Clone)]
pub(super) struct CutRange {
    /// The ID of the stream or part in the backup.
    pub(super) id: StreamId,
    /// Its ID in the source.
    pub(super) source_id: StreamId,
    pub(super) numbers: Range<u64>,
}

/// Reads the metadata group and the data groups, in order. Also returns the topics.
pub(super) async fn take_cut<I: BackupIo>(
    ios: &mut [I],
    groups_count: u32,
) -> Result<(Vec<GroupCut>, RegistryView), I::Error> {
    let mut attempts: u32 = 0;
    loop {
        let (_, before) = read_metadata(&mut ios[0]).await?;
        let mut groups: Vec<_> = (1..=groups_count).map(|id| GroupCut::new(GroupId(id))).collect();
        let pause_ms = (PAUSE_MS_MIN << attempts).min(COMMIT_PAUSE_MS_MAX);
        let unavailable = read_data_groups(ios, &mut groups, pause_ms).await?;
        let (mut metadata, registry) = read_metadata(&mut ios[0]).await?;
        metadata.is_consistent = !has_finished_restore(&before, &registry);
        groups.insert(0, metadata);
        attempts += 1;
        if attempts < CUT_ATTEMPTS_MAX && wait_for_any(&mut ios[0], unavailable).await? {
            continue;
        }
        match groups.iter().find(|group| !group.is_consistent).map(|group| group.id) {
            None => return Ok((groups, registry)),
            Some(id) if attempts == CUT_ATTEMPTS_MAX => return Err(BackupError::NoCut(id).into()),
            Some(_) => {}
        }
    }
}

async fn read_metadata<I: BackupIo>(io: &mut I) -> Result<(GroupCut, RegistryView), I::Error> {
    let mut metadata = GroupCut::new(GroupId::METADATA);
    let mut registry = RegistryView::default();
    metadata.read_head(io, |key, value| registry.apply(key, value)).await?;
    Ok((metadata, registry))
}

/// Returns true if the restore of a topic has finished between two views. A server that is restored from the backup
/// would create the partitions that the cut lacks, so the topic would pass for complete.
fn has_finished_restore(before: &RegistryView, after: &RegistryView) -> bool {
    let mut restored = after.all_topics().filter(|it| it.restore_id.is_some() && !it.is_restoring && !it.is_deleting);
    restored.any(|topic| before.topic_by_id(topic.basin, topic.id).is_none_or(|earlier| earlier.is_restoring))
}

/// Returns true if one of the storage classes becomes available.
async fn wait_for_any<I: BackupIo>(io: &mut I, classes: Vec<GroupId>) -> Result<bool, I::Error> {
    for class in classes {
        if io.try_fetch(first_page_request(class)).await?.is_some() {
            return Ok(true);
        }
    }
    Ok(false)
}

const fn first_page_request(group: GroupId) -> BackupMessage {
    BackupMessage { group, message: SnapshotMessage::FetchRows(SnapshotCursor::Start), frames: Vec::new() }
}

/// Performs phases 1 to 4 once. Returns the storage classes that were unavailable.
async fn read_data_groups<I: BackupIo>(
    ios: &mut [I],
    groups: &mut [GroupCut],
    pause_ms: u32,
) -> Result<Vec<GroupId>, I::Error> {
    pause_commits(ios, groups, pause_ms).await?;
    for_each(ios, groups, async |io: &mut I, group: &mut GroupCut| group.read_head(io, |_, _| {}).await).await?;
    for_each(ios, groups, async |io: &mut I, group: &mut GroupCut| group.read_streams(io).await).await?;
    let claims = groups.iter().flat_map(|group| &group.streams).filter_map(|stream| stream.row.config.claimed_by());
    let mut classes = Vec::new();
    let mut unavailable = Vec::new();
    for group in claims.collect::<BTreeSet<_>>() {
        if ios[0].probe(first_page_request(group)).await? {
            classes.push(GroupCut::new(group));
        } else {
            unavailable.push(group);
        }
    }
    for_each(ios, &mut classes, async |io: &mut I, class: &mut GroupCut| class.read_head(io, |_, _| {}).await).await?;
    for_each(ios, &mut classes, async |io: &mut I, class: &mut GroupCut| class.read_streams(io).await).await?;
    for_each(ios, groups, async |io: &mut I, group: &mut GroupCut| group.resume_commits(io).await).await?;
    resolve_claims(groups, classes);
    Ok(unavailable)
}

/// Returns once every coordinator has reported that it is quiet.
async fn pause_commits<I: BackupIo>(ios: &mut [I], groups: &mut [GroupCut], pause_ms: u32) -> Result<(), I::Error> {
    let mut waited_ms: u32 = 0;
    loop {
        for_each(ios, groups, async |io: &mut I, group: &mut GroupCut| group.pause_commits(io, pause_ms).await).await?;
        let Some(busy) = groups.iter().find(|group| group.status.is_none()) else { return Ok(()) };
        if waited_ms >= QUIET_WAIT_MS_MAX {
            return Err(BackupError::TransactionCompleting(busy.id).into());
        }
        let interval_ms = (waited_ms / 8).clamp(POLL_MS_MIN, POLL_MS_MAX);
        ios[0].sleep(interval_ms).await;
        waited_ms += interval_ms;
    }
}

/// Replaces each claim with its stream. Every stream has a claim, but a claim may outlive or precede its stream.
/// `classes` are the available ones.
fn resolve_claims(groups: &mut [GroupCut], classes: Vec<GroupCut>) {
    let key = |class: GroupId, row: &Stream| (class, row.basin, row.name.clone());
    let mut by_name = BTreeMap::new();
    let mut installed = BTreeMap::new();
    for GroupCut { id, streams, consumers, .. } in classes {
        by_name.extend(streams.into_iter().map(|stream| (key(id, &stream.row), stream)));
        installed.insert(id, consumers);
    }
    for group in groups {
        let is_unresolved = |stream: &mut CutStream| {
            stream.row.config.claimed_by().is_some_and(|class| !installed.contains_key(&class))
        };
        group.unresolved = group.streams.extract_if(.., is_unresolved).map(|claim| claim.row).collect();
        let consumers = &group.consumers;
        let resolve = |claim: CutStream| {
            let Some(class) = claim.row.config.claimed_by() else { return Some(claim) };
            let basin = claim.row.basin;
            let in_class: &Installations = installed.get(&class)?;
            let is_active = |id| in_class.state_of(ConsumerKey { basin, id }) == Some(InstallState::Active);
            let rewound = consumers.matching(basin, &claim.row.name).filter(|id| !is_active(*id)).collect();
            let mut stream = by_name.remove(&key(class, &claim.row))?;
            if stream.row.config.storage_class.is_none() {
                // The stream has the server's default class, which a restore could not know otherwise.
                let name = GroupId::for_class(class.class()).and_then(GroupId::class_name);
                Arc::make_mut(&mut stream.row.config).storage_class = name.map(Into::into);
            }
            Some(CutStream { id: claim.id, rewound, ..stream })
        };
        group.streams = std::mem::take(&mut group.streams).into_iter().filter_map(resolve).collect();
    }
}

impl GroupCut {
    pub(super) fn new(id: GroupId) -> Self {
        Self {
            id,
            head: Vec::new(),
            basins: BTreeMap::new(),
            feature_level: FeatureLevel::BASE,
            streams: Vec::new(),
            unresolved: Vec::new(),
            applied_index: 0,
            status: None,
            is_consistent: false,
            consumers: Installations::default(),
        }
    }

    async fn pause_commits<I: BackupIo>(&mut self, io: &mut I, pause_ms: u32) -> Result<(), I::Error> {
        if self.status.is_none() {
            self.status = Some(io.pause_commits(self.id, pause_ms).await?).filter(|status| status.is_quiet);
        }
        Ok(())
    }

    async fn resume_commits<I: BackupIo>(&mut self, io: &mut I) -> Result<(), I::Error> {
        let status = io.pause_commits(self.id, 0).await?;
        self.is_consistent = self.status.is_some_and(|before| status.has_no_commit_since(before));
        Ok(())
    }

    /// Reads everything except the streams, and calls `on_keyed_row` with each key and value.
    async fn read_head<I: BackupIo>(
        &mut self,
        io: &mut I,
        mut on_keyed_row: impl FnMut(&Bytes, Option<&[u8]>),
    ) -> Result<(), I::Error> {
        let mut next = Some(SnapshotCursor::Start);
        while let Some(cursor) = next.filter(|cursor| !matches!(cursor, SnapshotCursor::Streams(_))) {
            let page = Page::fetch(io, self.id, cursor).await?;
            for (key, value) in &page.contents.keyed_rows {
                self.consumers.apply(key, value.as_deref());
                on_keyed_row(key, value.as_deref());
            }
            self.basins.extend(page.contents.basins.into_iter().map(|(basin, _)| (basin.id, basin.name)));
            self.head.push(page.pieces);
            self.feature_level = self.feature_level.max(page.feature_level);
            next = page.next;
        }
        Ok(())
    }

    /// Reads the streams that exist now. A later one could repeat the name of a stream on an earlier page.
    async fn read_streams<I: BackupIo>(&mut self, io: &mut I) -> Result<(), I::Error> {
        let group = Page::fetch(io, self.id, SnapshotCursor::Start).await?.contents.group;
        let group = group.ok_or(BackupError::InvalidResponse)?;
        let mut next = Some(SnapshotCursor::Streams(0));
        while let Some(cursor) = next {
            let page = Page::fetch(io, self.id, cursor).await?;
            let rows = page.contents.rows.into_iter().map(|(_, row)| *row);
            for mut row in rows.filter(|row| is_live(row) && generation_of(row.id) <= group.generation) {
                if let Some(previous) = self.streams.last().filter(|previous| previous.row.config == row.config) {
                    row.config = Arc::clone(&previous.row.config);
                }
                let source = self.id;
                let term = group.hard_state.term;
                self.streams.push(CutStream { id: row.id, source, term, row, rewound: Vec::new() });
            }
            self.applied_index = page.applied_index;
            next = page.next;
        }
        Ok(())
    }
}

impl CutStream {
    /// Returns the records that the row describes: those in its base, and its own.
    pub(super) fn ranges(&self) -> impl Iterator<Item = CutRange> {
        ranges_of(&self.row).map(|(source_id, numbers)| CutRange { id: self.backup_id(source_id), source_id, numbers })
    }

    /// Returns true if a later row could show a part of a transaction that the cut lacks.
    pub(super) fn is_transactional(&self) -> bool {
        self.row.producers().has_transactions()
    }

    /// Returns the stream with its current row. A page is complete, so a stream that it omits has been deleted.
    pub(super) async fn fetch_current<I: BackupIo>(&self, io: &mut I) -> Result<Option<Self>, I::Error> {
        let page = Page::fetch(io, self.source, SnapshotCursor::Streams(slot_of(self.row.id).into())).await?;
        let row = page.contents.rows.into_iter().map(|(_, row)| *row).find(|row| row.id == self.row.id);
        let Self { source, term, id, .. } = *self;
        Ok(row.filter(is_live).map(|row| Self { row, source, term, id, rewound: self.rewound.clone() }))
    }

    /// Returns the row as the backup stores it. It loses the binding to a topic that is not in `registry`, which only
    /// deleting that topic could otherwise remove.
    pub(super) fn to_stored_row(&self, registry: &RegistryView) -> Stream {
        let mut row = self.row.with_id(self.id);
        let first = self.row.first_seq_num();
        let since_s = row.retained_since_s();
        row.change_positions(|positions| self.rewound.iter().for_each(|id| positions.lower(*id, first, since_s)));
        row.base.iter_mut().flat_map(|link| &mut link.parts).for_each(|part| part.id = self.backup_id(part.id));
        if row.config.partition.is_some_and(|it| registry.topic_by_id(row.basin, it.topic_id).is_none()) {
            Arc::make_mut(&mut row.config).partition = None;
        }
        row
    }

    fn backup_id(&self, source_id: StreamId) -> StreamId {
        if source_id == self.row.id {
            self.id
        } else if self.source.is_class_group() {
            // A generation is unique within its group, and no slot is as high as the ID of a class.
            stream_id(generation_of(source_id), self.source.0)
        } else {
            source_id
        }
    }
}

/// Returns the ID and the sequence numbers of each part of a stream's base, and then of its own records.
pub(super) fn ranges_of(row: &Stream) -> impl Iterator<Item = (StreamId, Range<u64>)> {
    row.base.iter().flat_map(|link| link.ranges()).chain([(row.id, row.trim_point..row.tail.seq_num)])
}

pub(super) fn is_live(row: &Stream) -> bool {
    row.lifecycle == Lifecycle::Active && !row.is_base
}

/// The limit of the first pause, which doubles with each attempt. Commits wait this long if the command is killed.
const PAUSE_MS_MIN: u32 = 2_000;
const CUT_ATTEMPTS_MAX: u32 = 8;
/// The time for which a backup waits for the markers of committed transactions before it fails.
const QUIET_WAIT_MS_MAX: u32 = 60_000;
const POLL_MS_MIN: u32 = 2;
const POLL_MS_MAX: u32 = 100;
