//! Reconstruction of the state of idempotent and transactional producers in a restore.
//!
//! A stream's row holds that state as of the row's tail, but the restored records may end before or after it. Batches
//! that were not restored are removed from the state, or their retries would be acknowledged without being stored.
//! Batches that are newer than the row are added from the headers in the chunks, or their retries would be duplicated.
//! The same applies to markers, or aborted records would be visible. A stream's skipped ranges and its epoch are
//! corrected likewise.

use std::collections::BTreeMap;

use bytes::Bytes;
use coordinators::producers::{ProducerEvent, Producers, WrittenMarker};
use model::kafka::BatchHeader;
use model::{Epoch, StreamId};
use table::{FileOffset, Row};
use tiering::inventory::{InventoryStore, TieredGroup};
use tiering::{Chunk, ChunkId, TierError};

use crate::format::batch::{BatchPayload, producer_event};
use crate::format::catalog;
use crate::format::codec::{Reader, Writer};
use crate::format::frame::{FLAG_EPOCH, FRAME_HEADER_BYTES, FrameHeader};
use crate::shard::checkpoint::page::SnapshotPage;
use crate::stream::skipped::SkipTime;
use crate::stream::state::Stream;

/// Reads the chunks with records that are newer than their streams' rows, and keeps the batch headers of Kafka
/// partitions, and of streams with gaps or a new epoch, in `group` for the restore. A corrupt chunk is skipped, because
/// its records cannot be restored either.
///
/// # Errors
///
/// Fails if the bucket is unavailable.
pub async fn load_recent_batches(store: &impl InventoryStore, group: &mut TieredGroup) -> Result<(), TierError> {
    let id = group.id;
    load_recent_batches_with(group, async |chunk| store.read_frames(id, chunk).await).await
}

/// Implements [`load_recent_batches`] with a function that returns the frames of a chunk.
pub(crate) async fn load_recent_batches_with(
    group: &mut TieredGroup,
    read_frames: impl AsyncFn(Chunk) -> Result<Bytes, TierError>,
) -> Result<(), TierError> {
    let (mut tails, unbound_tails) = stream_tails(group);
    // A topic may have adopted a stream since its row was written. The heads of the other streams would waste memory.
    visit_recent_spans(group, &unbound_tails, &read_frames, |_, stream, span| {
        let changes_row =
            |head: &[u8]| FrameHeader::decode(head).is_ok_and(|it| it.is_gap() || it.flags & FLAG_EPOCH != 0);
        if batch_heads(span)
            .any(|(head, event)| changes_row(head) || event.is_some_and(|event| event.is_transactional()))
        {
            tails.insert(stream, unbound_tails[&stream]);
        }
    })
    .await?;
    let mut heads = BTreeMap::new();
    visit_recent_spans(group, &tails, &read_frames, |chunk, _, span| {
        let writer = heads.entry(chunk).or_insert_with(Writer::new);
        for (head, _) in batch_heads(span) {
            writer.bytes(head);
        }
    })
    .await?;
    group.batch_heads.extend(heads.into_iter().map(|(chunk, writer)| (chunk, writer.finish())));
    Ok(())
}

/// Calls `visit` with the frames of each row that extends beyond the tail of its stream in `tails`.
async fn visit_recent_spans(
    group: &TieredGroup,
    tails: &Tails,
    read_frames: &impl AsyncFn(Chunk) -> Result<Bytes, TierError>,
    mut visit: impl FnMut(ChunkId, StreamId, &[u8]),
) -> Result<(), TierError> {
    let is_recent = |row: &&Row| tails.get(&row.key.stream).is_some_and(|tail| row.end_seq_num > *tail);
    for (chunk, rows) in group.chunks.iter().filter(|(_, rows)| rows.iter().any(|row| is_recent(&row))) {
        let frames = match read_frames(*chunk).await {
            Ok(frames) => frames,
            Err(TierError::Lost(_)) => continue,
            Err(error @ TierError::Unavailable(_)) => return Err(error),
        };
        let span_of =
            |row: &Row| frames.get(usize::try_from(row.location.offset).ok()?..)?.get(..row.span_bytes as usize);
        for row in rows.iter().filter(is_recent) {
            if let Some(span) = span_of(row) {
                visit(chunk.id, row.key.stream, span);
            }
        }
    }
    Ok(())
}

/// The next sequence number of each stream, according to the catalog.
type Tails = BTreeMap<StreamId, u64>;

/// The frames that [`load_recent_batches`] found.
#[derive(Debug)]
pub(super) struct RecentBatches(BTreeMap<StreamId, Vec<RecentBatch>>);

#[derive(Debug)]
struct RecentBatch {
    frame: FrameHeader,
    event: Option<ProducerEvent>,
    new_epoch: Option<Epoch>,
    /// The location that represents the batch's chunk in the restored log.
    location: FileOffset,
}

impl RecentBatches {
    pub(super) fn new(heads: &[(ChunkId, Vec<u8>)], location_of: impl Fn(ChunkId) -> FileOffset) -> Self {
        let mut batches = BTreeMap::<_, Vec<_>>::new();
        for (chunk, heads) in heads {
            let mut reader = Reader::new(heads);
            while let Ok(head) = reader.bytes() {
                let Ok(frame) = FrameHeader::decode(head) else { continue };
                let event = producer_event(&frame, &head[FRAME_HEADER_BYTES..]);
                let new_epoch = BatchPayload::parse(&frame, &head[FRAME_HEADER_BYTES..]).ok().and_then(|it| it.epoch);
                let recent = RecentBatch { frame, event, new_epoch, location: location_of(*chunk) };
                batches.entry(frame.stream).or_default().push(recent);
            }
        }
        Self(batches)
    }

    /// Makes the skipped ranges of `stream` match its restored `rows` and its restored tail.
    pub(super) fn restore_skips(&self, stream: &mut Stream, rows: &[Row]) {
        if stream.is_base {
            return;
        }
        for row in rows {
            // An earlier restore without a skip may have reissued numbers that the catalog lists as skipped.
            if u64::from(row.records_count) > stream.skipped.records_in(row.key.first_seq_num..row.end_seq_num) {
                stream.skipped.truncate(row.key.first_seq_num);
            }
        }
        let batches = self.0.get(&stream.id).into_iter().flatten();
        let mut gaps: Vec<_> =
            batches.filter(|it| it.frame.is_gap() && is_adopted(rows, &it.frame, it.location)).collect();
        gaps.sort_by_key(|gap| gap.frame.first_seq_num);
        for gap in gaps {
            let time = SkipTime { timestamp: gap.frame.last_timestamp, arrived_s: gap.frame.arrived_s };
            stream.skipped.push(gap.frame.first_seq_num..gap.frame.end_seq_num(), time);
        }
        stream.skipped.truncate(stream.tail.seq_num);
    }

    /// Gives `stream` the epoch of the last raise in its restored `rows`, if that is newer than its catalog.
    pub(super) fn restore_epoch(&self, stream: &mut Stream, catalog_tail: u64, rows: &[Row]) {
        let raises = self.0.get(&stream.id).into_iter().flatten().filter(|it| it.new_epoch.is_some());
        let restored =
            raises.filter(|it| it.frame.first_seq_num >= catalog_tail && is_adopted(rows, &it.frame, it.location));
        if let Some(last) = restored.max_by_key(|it| it.frame.first_seq_num) {
            stream.set_epoch(last.new_epoch);
        }
    }

    /// Makes the producer state of `stream` match its restored `rows`. `original` holds the trim point and the tail
    /// that the stream had in its catalog.
    pub(super) fn rebuild(&mut self, stream: &mut Stream, original: (u64, u64), rows: &[Row]) {
        let (trim_point, mut next) = original;
        if let Some(producers) = &mut stream.producers {
            producers.truncate(rows.last().map_or(trim_point, |last| last.end_seq_num));
        }
        let mut batches = self.0.remove(&stream.id).unwrap_or_default();
        batches.sort_by_key(|recent| recent.frame.first_seq_num);
        for RecentBatch { frame, mut event, location, .. } in batches {
            if !is_adopted(rows, &frame, location) {
                continue;
            }
            if let Some(ProducerEvent::Marker(written)) = &mut event {
                // A page of aborted ranges may be lost. It may also lack ranges that the row still needs, because a
                // trim or a compaction after the catalog had dropped them. The restored leader writes new pages.
                written.index_change = None;
            }
            if let Some(producers) = stream.producers.as_mut().filter(|_| frame.first_seq_num > next) {
                abort_at_loss(producers, next, frame.arrived_s);
            }
            if let Some(event) = event.filter(|_| frame.first_seq_num >= next) {
                stream.producers.get_or_insert_default().record(&event, frame.arrived_s);
            }
            next = next.max(frame.end_seq_num());
        }
    }
}

/// Returns true if a frame of the chunk at `location` is in one of `rows`. Several chunks can cover an offset, and only
/// the adopted one is certain to have the restored record.
fn is_adopted(rows: &[Row], frame: &FrameHeader, location: FileOffset) -> bool {
    let row = rows[..rows.partition_point(|row| row.key.first_seq_num <= frame.first_seq_num)].last();
    row.is_some_and(|row| row.location == location && frame.first_seq_num < row.end_seq_num)
}

/// Aborts the transactions that are open where lost records begin. Those may have included an abort marker, and the
/// producer's next commit marker must not take its place.
fn abort_at_loss(producers: &mut Producers, offset: u64, arrived_s: u32) {
    for marker in producers.restore_markers() {
        producers.record(&ProducerEvent::Marker(WrittenMarker { marker, offset, index_change: None }), arrived_s);
    }
}

/// Returns the newest tails in the rows of partitions, and in the other rows. The restore reports a corrupt catalog.
fn stream_tails(group: &TieredGroup) -> (Tails, Tails) {
    let pages = group.catalog.iter().chain(&group.notes).filter_map(|bytes| {
        let (_, pieces) = catalog::open(bytes).ok()?;
        SnapshotPage::decode(pieces, group.id).ok()
    });
    let mut bound = Tails::new();
    let mut unbound = Tails::new();
    for (_, stream) in pages.flat_map(|page| page.rows) {
        let tails = if stream.config.partition.is_some() { &mut bound } else { &mut unbound };
        let tail = tails.entry(stream.id).or_insert(0);
        *tail = stream.tail.seq_num.max(*tail);
    }
    unbound.retain(|stream, _| !bound.contains_key(stream));
    (bound, unbound)
}

/// Returns the head and the event of each intact frame. The head is the frame's header, and the part of its payload
/// that changes the producer state or the epoch.
fn batch_heads(mut frames: &[u8]) -> impl Iterator<Item = (&[u8], Option<ProducerEvent>)> {
    let next_frame = move || {
        let header = FrameHeader::decode(frames).ok()?;
        Some((header, frames.split_off(..header.frame_bytes())?))
    };
    std::iter::from_fn(next_frame).filter_map(|(header, frame)| {
        let payload = &frame[FRAME_HEADER_BYTES..];
        let event = producer_event(&header, payload);
        let kept_bytes = match event {
            Some(ProducerEvent::Batch(_)) => BatchHeader::BYTES,
            Some(ProducerEvent::Marker(_)) => payload.len(),
            None => BatchPayload::parse(&header, payload)
                .ok()
                .filter(|it| it.epoch.is_some())
                .map_or(0, |it| it.records_offset),
        };
        (crc32c::crc32c(payload) == header.payload_crc).then(|| (&frame[..FRAME_HEADER_BYTES + kept_bytes], event))
    })
}
