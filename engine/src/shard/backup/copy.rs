//! The backup job, which copies the groups of a running server.
//!
//! The groups keep changing, so the order of the phases decides which references hold in the backup:
//!
//! 1. The keyed rows of the data groups. A committed offset therefore never exceeds the tail of its partition.
//! 2. The generation of each group's newest stream. This includes the partition of every offset from phase 1.
//! 3. The metadata group. It has the basin of every stream from phase 2, unless that basin has been deleted.
//! 4. The streams that existed in phase 2. One that joined a topic after phase 3 is stored without its binding.
//!    Only this phase copies several groups at once.
//!
//! A stream is stored as its row and exactly the records that this row describes. The server pins nothing, so a trim or
//! a compaction may remove some of them first. The job then takes the stream's current row and continues from there.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::future::Future;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use coordinators::registry::RegistryView;
use futures_util::future::try_join_all;
use model::{GroupId, StreamId};
use tiering::ChunkOptions;

use crate::event::BackupMessage;
use crate::format::catalog;
use crate::format::checkpoint::PieceWriter;
use crate::format::codec::Malformed;
use crate::format::extent::verify_frames_from;
use crate::format::frame::FrameHeader;
use crate::format::peer::{RANGES_MAX, RecordRange, SnapshotCursor, SnapshotMessage};
use crate::shard::backup::objects::{BackupGroup, Object, ObjectWriter};
use crate::shard::checkpoint::page::SnapshotPage;
use crate::shard::recovery::restore::RowEncoder;
use crate::stream::state::{Lifecycle, Stream};
use crate::stream::table::{generation_of, slot_of};

/// The source and the destination of a backup.
pub trait BackupIo {
    /// The error that ends the backup.
    type Error: From<BackupError>;

    /// Sends a request to the leader of its group. Requests are idempotent, and may be retried on any node.
    fn fetch(&mut self, request: BackupMessage) -> impl Future<Output = Result<BackupMessage, Self::Error>>;
    /// Stores an object. The write may complete later, but before the backup is declared complete.
    fn store(&mut self, name: String, object: Bytes) -> impl Future<Output = Result<(), Self::Error>>;
}

/// The description of a backup whose objects have all been passed to [`BackupIo::store`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Backup {
    /// The segment size of the server in bytes.
    pub segment_bytes: u64,
    /// The metadata group and all data groups, in order.
    pub groups: Vec<BackupGroup>,
}

/// The reason why a backup cannot be completed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BackupError {
    /// A response is corrupt or does not match its request.
    #[error("the server sent an invalid response; use the same version of Millrace as the server")]
    InvalidResponse,
    /// The leader cannot read records that it should have.
    #[error(
        "the leader of group {} cannot read stream `{stream}` from sequence number {seq_num}, because the records are \
         corrupt. Replace that node, or trim the stream past these records",
        .group.0
    )]
    Unreadable {
        /// The stream's group.
        group: GroupId,
        /// The stream's name.
        stream: String,
        /// The first unreadable record.
        seq_num: u64,
    },
    /// Compaction replaced the records of this stream during every attempt to copy them.
    #[error(
        "key compaction rewrote stream `{0}` during each of {ATTEMPTS_MAX} attempts to copy it. Use a faster \
         destination, or raise the stream's `min_dirty_ratio` so that it is compacted less often"
    )]
    Overtaken(String),
}

impl From<Malformed> for BackupError {
    fn from(_: Malformed) -> Self {
        Self::InvalidResponse
    }
}

/// Copies all groups. Each of `ios` copies the streams of one group at a time, and the first also copies the rest.
///
/// The job holds the topics in memory, and one page of rows, one catalog and one chunk for each of `ios`.
///
/// # Errors
///
/// Fails with the first error of any of `ios`, or with a [`BackupError`].
///
/// # Panics
///
/// If `ios` is empty.
pub async fn back_up<I: BackupIo>(ios: &mut [I], options: ChunkOptions) -> Result<Backup, I::Error> {
    let mut job = Job { io: &mut ios[0], options, groups_count: 1, segment_bytes: 0 };
    // Every server has the data group 1, whose response has the number of groups.
    let (mut heads, mut id, mut registry) = (Vec::new(), 1, RegistryView::default());
    while id <= job.groups_count {
        heads.push(job.copy_head(GroupId(id), &mut registry).await?);
        id += 1;
    }
    let mut data_groups = Vec::new();
    for objects in heads {
        let page = job.fetch_page(objects.group.id, SnapshotCursor::Start).await?;
        data_groups.push((objects, page.contents.group.ok_or(BackupError::InvalidResponse)?.generation));
    }
    let mut groups = vec![job.copy_head(GroupId::METADATA, &mut registry).await?.group];
    let Job { groups_count, segment_bytes, .. } = job;
    let (registry, remaining) = (&registry, RefCell::new(data_groups.iter_mut()));
    let take_group = || remaining.borrow_mut().next();
    let copies = ios.iter_mut().map(|io| async move {
        let mut job = Job { io, options, groups_count, segment_bytes };
        while let Some((objects, generation)) = take_group() {
            job.copy_streams(objects, *generation, registry).await?;
        }
        Ok::<(), I::Error>(())
    });
    try_join_all(copies).await?;
    groups.extend(data_groups.iter().map(|(objects, _)| objects.group));
    Ok(Backup { segment_bytes, groups })
}

struct Job<'a, I> {
    io: &'a mut I,
    options: ChunkOptions,
    /// The number of data groups and the segment size, from the latest page.
    groups_count: u32,
    segment_bytes: u64,
}

/// A page of a group's rows.
struct Page {
    pieces: Bytes,
    contents: SnapshotPage,
    applied_index: u64,
    next: Option<SnapshotCursor>,
}

/// For each stream or base, the sequence number after the last frame that was stored.
type Progress = BTreeMap<StreamId, u64>;

impl<I: BackupIo> Job<'_, I> {
    /// Copies everything except the streams. The rows of the metadata group are also applied to `registry`.
    async fn copy_head(&mut self, group: GroupId, registry: &mut RegistryView) -> Result<ObjectWriter, I::Error> {
        let (mut objects, mut next) = (ObjectWriter::new(group), Some(SnapshotCursor::Start));
        while let Some(cursor) = next.filter(|cursor| !matches!(cursor, SnapshotCursor::Streams(_))) {
            let page = self.fetch_page(group, cursor).await?;
            next = page.next;
            if group == GroupId::METADATA {
                page.contents.keyed_rows.iter().for_each(|(key, value)| registry.apply(key, value.as_deref()));
            }
            if objects.add_pieces(&page.pieces) {
                self.store_catalog(&mut objects).await?;
            }
        }
        self.store_catalog(&mut objects).await?;
        Ok(objects)
    }

    /// Copies the streams up to `generation`. The restore derives the row of a base from the link in its owner.
    async fn copy_streams(
        &mut self,
        objects: &mut ObjectWriter,
        generation: u32,
        registry: &RegistryView,
    ) -> Result<(), I::Error> {
        let (group, mut next) = (objects.group.id, Some(SnapshotCursor::Streams(0)));
        while let Some(cursor) = next {
            let page = self.fetch_page(group, cursor).await?;
            let is_wanted = |row: &Stream| is_live(row) && generation_of(row.id) <= generation;
            let rows: Vec<_> = page.contents.rows.into_iter().map(|(_, row)| *row).filter(is_wanted).collect();
            let mut progress = Progress::new();
            self.copy_records(objects, &rows, &mut progress).await?;
            let (mut encoder, mut pieces) = (RowEncoder::new(group, page.applied_index), PieceWriter::default());
            for row in rows {
                if let Some(mut row) = self.complete_stream(objects, row, &mut progress).await? {
                    unbind_from_missing_topic(&mut row, registry);
                    encoder.push(&row, &mut pieces);
                    objects.group.streams_count += 1;
                }
            }
            encoder.end(&mut pieces);
            if objects.add_pieces(&pieces.finish()) {
                self.store_catalog(objects).await?;
            }
            next = page.next;
        }
        self.store_chunk(objects).await?;
        self.store_catalog(objects).await
    }

    /// Follows a stream whose records were unavailable to its current row, until a row's records are all stored.
    /// Returns that row, or `None` if the stream has been deleted.
    async fn complete_stream(
        &mut self,
        objects: &mut ObjectWriter,
        mut row: Stream,
        progress: &mut Progress,
    ) -> Result<Option<Stream>, I::Error> {
        let (group, mut attempts) = (objects.group.id, 1);
        while let Some(missing) = first_missing(&row, progress) {
            let Some(current) = self.fetch_row(group, row.id).await? else { return Ok(None) };
            let is_still_needed = |range: RecordRange| (range.stream, range.from) == (missing.stream, missing.from);
            if missing_ranges(&current, progress).any(is_still_needed) {
                let stream = row.name.to_string();
                return Err(BackupError::Unreadable { group, stream, seq_num: missing.from }.into());
            }
            // A pass switches once for each part. Its further progress does not count as an attempt.
            let progress_of = |row: &Stream| Some(row.base.as_ref()?.unfinished?.next_seq_num);
            let is_same_pass = progress_of(&current) > progress_of(&row);
            if attempts >= CHASES_MAX && current.base.is_none() {
                // The stream is trimmed faster than it can be copied. A fixed tail ensures that the copy ends.
                row.trim(current.trim_point);
            } else if attempts < ATTEMPTS_MAX {
                row = current;
            } else {
                return Err(BackupError::Overtaken(row.name.to_string()).into());
            }
            attempts += u32::from(!is_same_pass);
            self.copy_records(objects, std::slice::from_ref(&row), progress).await?;
        }
        Ok(Some(row))
    }

    /// Copies the records that `rows` lack, as far as they are available.
    async fn copy_records(
        &mut self,
        objects: &mut ObjectWriter,
        rows: &[Stream],
        progress: &mut Progress,
    ) -> Result<(), I::Error> {
        let ranges = rows.iter().flat_map(|row| missing_ranges(row, progress));
        let mut wanted: BTreeMap<_, _> = ranges.map(|range| (range.stream, range)).collect();
        while !wanted.is_empty() {
            let message = SnapshotMessage::FetchRanges(wanted.values().take(RANGES_MAX).copied().collect());
            let response = self.fetch(objects.group.id, message).await?;
            let SnapshotMessage::Ranges { unavailable, .. } = response.message else {
                return Err(BackupError::InvalidResponse.into());
            };
            let bytes =
                if let [whole] = &response.frames[..] { whole.clone() } else { response.frames.concat().into() };
            let (frames, _) = verify_frames_from(&bytes, 0).map_err(|_| BackupError::InvalidResponse)?;
            if frames.is_empty() && !unavailable.iter().any(|(stream, _)| wanted.contains_key(stream)) {
                return Err(BackupError::InvalidResponse.into());
            }
            for (header, payload, _) in frames {
                let end = advance(&mut wanted, progress, &header).filter(|_| header.group == objects.group.id);
                progress.insert(header.stream, end.ok_or(BackupError::InvalidResponse)?);
                objects.add_frame(header, bytes.slice_ref(payload));
            }
            for (stream, _) in unavailable {
                wanted.remove(&stream);
            }
            if objects.has_frames_bytes(self.options.chunk_bytes) {
                self.store_chunk(objects).await?;
            }
        }
        Ok(())
    }

    /// Returns the current row of a stream. A page is complete, so a stream that it omits has been deleted.
    async fn fetch_row(&mut self, group: GroupId, id: StreamId) -> Result<Option<Stream>, I::Error> {
        let page = self.fetch_page(group, SnapshotCursor::Streams(slot_of(id).into())).await?;
        Ok(page.contents.rows.into_iter().map(|(_, row)| *row).find(|row| row.id == id).filter(is_live))
    }

    async fn fetch_page(&mut self, group: GroupId, cursor: SnapshotCursor) -> Result<Page, I::Error> {
        let response = self.fetch(group, SnapshotMessage::FetchRows(cursor)).await?;
        Ok(self.decode_page(group, response.message).map_err(BackupError::from)?)
    }

    fn decode_page(&mut self, group: GroupId, message: SnapshotMessage) -> Result<Page, Malformed> {
        let SnapshotMessage::Rows { next, applied_index, pieces: page, .. } = message else { return Err(Malformed) };
        let (groups_count, pieces) = catalog::open(&page)?;
        let segment_bytes = catalog::summarize(&page).and_then(|summary| summary.segment_bytes).ok_or(Malformed)?;
        (self.groups_count, self.segment_bytes) = (groups_count, segment_bytes);
        Ok(Page { contents: SnapshotPage::decode(pieces, group)?, pieces: page.slice_ref(pieces), applied_index, next })
    }

    async fn fetch(&mut self, group: GroupId, message: SnapshotMessage) -> Result<BackupMessage, I::Error> {
        self.io.fetch(BackupMessage { group, message, frames: Vec::new() }).await
    }

    async fn store_catalog(&mut self, objects: &mut ObjectWriter) -> Result<(), I::Error> {
        self.store(objects.take_catalog(self.groups_count, self.segment_bytes)).await
    }

    async fn store_chunk(&mut self, objects: &mut ObjectWriter) -> Result<(), I::Error> {
        self.store(objects.take_chunk(self.options).map_err(|_| BackupError::InvalidResponse)?).await
    }

    async fn store(&mut self, object: Option<Object>) -> Result<(), I::Error> {
        let Some((name, object)) = object else { return Ok(()) };
        self.io.store(name, object).await
    }
}

/// Removes the binding to a topic that is not in the backup. Only deleting that topic could otherwise remove it.
fn unbind_from_missing_topic(row: &mut Stream, registry: &RegistryView) {
    if row.config.partition.is_some_and(|it| registry.topic_by_id(row.basin, it.topic_id).is_none()) {
        Arc::make_mut(&mut row.config).partition = None;
    }
}

fn is_live(row: &Stream) -> bool {
    row.lifecycle == Lifecycle::Active && !row.is_base
}

/// Returns the records of a row that have not been stored: those in its base, and its own.
fn missing_ranges(row: &Stream, progress: &Progress) -> impl Iterator<Item = RecordRange> {
    let parts = row.base.iter().flat_map(|link| link.ranges());
    parts.chain([(row.id, row.trim_point..row.tail.seq_num)]).filter_map(|(stream, Range { start, end })| {
        let from = progress.get(&stream).map_or(start, |stored| start.max(*stored));
        (from < end).then_some(RecordRange { stream, from, end })
    })
}

fn first_missing(row: &Stream, progress: &Progress) -> Option<RecordRange> {
    missing_ranges(row, progress).next()
}

/// Removes the records of a frame from `wanted`. Returns the frame's end, or `None` if it does not continue its range.
fn advance(wanted: &mut BTreeMap<StreamId, RecordRange>, progress: &Progress, frame: &FrameHeader) -> Option<u64> {
    let range = wanted.get_mut(&frame.stream)?;
    let end = frame.first_seq_num.checked_add(frame.numbers_count.into()).filter(|end| *end <= range.end)?;
    // An indivisible frame may start before the trim point, but never inside a frame that is already stored.
    let stored = progress.get(&frame.stream).copied().unwrap_or(0);
    if !(stored..=range.from).contains(&frame.first_seq_num) || end <= range.from {
        return None;
    }
    range.from = end;
    if end == range.end {
        wanted.remove(&frame.stream);
    }
    Some(end)
}

/// The rows that the job tries for one stream before it accepts the loss of records that a trim has removed.
const CHASES_MAX: u32 = 4;
/// The rows that the job tries for a compacted stream before the backup fails.
const ATTEMPTS_MAX: u32 = 16;
