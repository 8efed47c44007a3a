//! Read repair: fetches records from another replica when the local copy is corrupt or unreadable.
//!
//! The read continues with the fetched records. The log cleaner then rewrites them, so that later reads succeed
//! locally.

use bytes::{Bytes, BytesMut};
use model::{Failure, Position, StreamId};
use replication::ReplicaId;
use table::Row;

use crate::event::{Effect, Effects, Now, PeerMessage, ReadLimits, Reply, ReplyTo};
use crate::format::extent::verify_frames_from;
use crate::format::frame::FrameHeader;
use crate::format::peer::SnapshotMessage;
use crate::log::SegmentNo;
use crate::read::collect::Collector;
use crate::read::raw_frames::batches_to_frames;
use crate::shard::Shard;
use crate::shard::read::PendingRead;
use crate::shard::read::reply::busy_reply;

/// The fetches that are waiting for another replica.
#[derive(Debug, Default)]
pub(crate) struct RepairFetches(Vec<RepairFetch>);

#[derive(Debug)]
struct RepairFetch {
    consumer: RepairConsumer,
    /// The group index, the stream and the first sequence number to fetch.
    wanted: (usize, StreamId, u64),
    peer: ReplicaId,
    /// The number of replicas that have not been tried yet.
    peers_left: usize,
    /// The start of the timeout. `None` until the first poll after the request.
    requested_us: Option<u64>,
    /// True if some replica did not respond, and so may still have the records.
    has_timed_out: bool,
}

/// The consumer of fetched records.
#[derive(Debug)]
enum RepairConsumer {
    /// A client read, with a description of the local corruption.
    Read(PendingRead, String),
    /// A rewrite of this row, with the frames fetched so far.
    Rewrite(RowRewriter, Row, Vec<(FrameHeader, Bytes)>),
}

/// The component that rewrites a locally corrupt row.
#[derive(Debug, Clone, Copy)]
pub(crate) enum RowRewriter {
    /// The log cleaner, which receives the result in `Cleaner::on_row_fetched`.
    Cleaner,
    /// The tier upload, which receives the result in [`Shard::on_tier_row_fetched`].
    Tier,
}

impl RepairFetches {
    pub(crate) const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Cancels the fetch for a read whose client no longer waits.
    pub(crate) fn cancel(&mut self, to: ReplyTo) {
        self.0.retain(|fetch| !matches!(&fetch.consumer, RepairConsumer::Read(read, _) if read.to() == to));
    }
}

impl Shard {
    /// Continues a read whose records are unreadable locally, from the tier or another replica. `segment` is the
    /// affected segment if known, and `problem` describes the failure.
    pub(crate) fn start_read_repair(
        &mut self,
        read: PendingRead,
        (segment, problem): (Option<SegmentNo>, String),
        effects: &mut Effects,
    ) {
        self.stats.corrupt_reads_total += 1;
        if self.config.has_tier && segment.is_some_and(|segment| segment <= self.tier.uploaded_through()) {
            return self.read_tier(read, effects);
        }
        let stream_ref = self.find_stream(read.target()).ok().flatten();
        // A read on behalf of another replica fails here. That replica then tries the next one itself.
        let Some((group, stream)) =
            stream_ref.filter(|_| self.other_voters_count() > 0 && !Self::is_peer_read(read.to()))
        else {
            return effects.reply(read.to(), Reply::Failed(Failure::Corrupt(problem)));
        };
        segment.into_iter().for_each(|segment| self.cleaner.mark_corrupt(segment, self.tables.indexed_through()));
        if self.peers.repair_fetches.0.len() >= REPAIR_FETCHES_MAX {
            return effects.reply(read.to(), busy_reply());
        }
        let wanted = (group, stream, read.next_seq_num());
        self.start_repair_fetch(RepairConsumer::Read(read, problem), wanted, effects);
    }

    /// Fetches the records of a row that cannot be rewritten because they are corrupt locally.
    pub(crate) fn fetch_row_from_peer(&mut self, row: Row, writer: RowRewriter, effects: &mut Effects) {
        let (group, stream) = (row.key.group, row.key.stream);
        let at = self.state.group_index(group).expect("rows of other groups are dead");
        let trim_point = self.state.groups[at].applied.catalog.get(stream).map_or(0, |stream| stream.trim_point);
        let wanted = (at, stream, row.key.first_seq_num.max(trim_point));
        self.start_repair_fetch(RepairConsumer::Rewrite(writer, row, Vec::new()), wanted, effects);
    }

    fn other_voters_count(&self) -> usize {
        let me = self.config.voters.local_id;
        self.config.voters.voter_ids().filter(|voter| *voter != me).count()
    }

    fn start_repair_fetch(&mut self, consumer: RepairConsumer, wanted: (usize, StreamId, u64), effects: &mut Effects) {
        let (peer, peers_left) = (self.config.voters.local_id, self.other_voters_count());
        self.fetch_from_next_peer(
            RepairFetch { consumer, wanted, peer, peers_left, requested_us: None, has_timed_out: false },
            effects,
        );
    }

    fn fetch_from_next_peer(&mut self, fetch: RepairFetch, effects: &mut Effects) {
        let Some(peers_left) = fetch.peers_left.checked_sub(1) else {
            return match fetch.consumer {
                RepairConsumer::Read(read, problem) => {
                    effects.reply(read.to(), Reply::Failed(Failure::Corrupt(problem)))
                }
                RepairConsumer::Rewrite(writer, row, _) => {
                    self.deliver_fetched_row(writer, row, (!fetch.has_timed_out).then(Vec::new), effects);
                }
            };
        };
        let (to, (group, stream, from)) = (self.config.voters.next_voter(fetch.peer), fetch.wanted);
        let message = PeerMessage::Snapshot(SnapshotMessage::FetchRecords(stream, from));
        effects.push(Effect::SendPeer { to, group: self.state.groups[group].id, message, frames: Vec::new() });
        self.peers.repair_fetches.0.push(RepairFetch { peer: to, peers_left, requested_us: None, ..fetch });
    }

    /// Delivers the result for a row. `frames` is empty if all replicas confirmed that they lack the records, and
    /// `None` if some replica may have them.
    fn deliver_fetched_row(
        &mut self,
        writer: RowRewriter,
        row: Row,
        frames: Option<Vec<(FrameHeader, Bytes)>>,
        effects: &mut Effects,
    ) {
        match writer {
            RowRewriter::Cleaner => self.cleaner.on_row_fetched(row, frames.unwrap_or_default()),
            RowRewriter::Tier => self.on_tier_row_fetched(&row, frames, effects),
        }
    }

    /// Retries timed-out fetches with the next replica.
    pub(crate) fn poll_repair_fetches(&mut self, now: Now, effects: &mut Effects) {
        let is_late = |fetch: &mut RepairFetch| {
            now.mono_us >= *fetch.requested_us.get_or_insert(now.mono_us) + RESPONSE_TIMEOUT_US
        };
        let late: Vec<_> = self.peers.repair_fetches.0.extract_if(.., is_late).collect();
        late.into_iter()
            .for_each(|fetch| self.fetch_from_next_peer(RepairFetch { has_timed_out: true, ..fetch }, effects));
    }

    /// Handles a replica's response. `frames` is empty if that replica lacks the records too.
    pub(crate) fn on_repair_response(&mut self, wanted: (usize, StreamId, u64), frames: &Bytes, effects: &mut Effects) {
        let matching: Vec<_> = self.peers.repair_fetches.0.extract_if(.., |fetch| fetch.wanted == wanted).collect();
        if matching.is_empty() {
            return;
        }
        let verified = verify_frames_from(frames, 0).map(|(verified, _)| verified).unwrap_or_default();
        let found: Vec<_> = verified.iter().map(|(frame, payload, _)| (*frame, frames.slice_ref(payload))).collect();
        for fetch in matching {
            match fetch.consumer {
                _ if found.is_empty() => self.fetch_from_next_peer(fetch, effects),
                RepairConsumer::Read(read, problem) => {
                    self.stats.peer_served_reads_total += 1;
                    self.continue_read_with(read, (&found, frames.len()), problem, effects);
                }
                RepairConsumer::Rewrite(writer, row, mut collected_frames) => {
                    match collect_row_frames(&row, wanted.2, &found, &mut collected_frames) {
                        Some(next) if next < row.end_seq_num => {
                            let wanted = (wanted.0, wanted.1, next);
                            self.start_repair_fetch(
                                RepairConsumer::Rewrite(writer, row, collected_frames),
                                wanted,
                                effects,
                            );
                        }
                        Some(_) => self.deliver_fetched_row(writer, row, Some(collected_frames), effects),
                        None => self.deliver_fetched_row(writer, row, None, effects),
                    }
                }
            }
        }
    }
}

/// Appends the fetched records that belong to `row` to `collected_frames`. Returns the next sequence number, or `None`
/// if there were no such records.
fn collect_row_frames(
    row: &Row,
    from: u64,
    found: &[(FrameHeader, Bytes)],
    collected_frames: &mut Vec<(FrameHeader, Bytes)>,
) -> Option<u64> {
    // Another replica's frame may extend beyond the row.
    let count = Some(row.end_seq_num.saturating_sub(from));
    let limits = ReadLimits { count, batches: usize::MAX, split_by_age: true, ..ReadLimits::default() };
    let mut collector = Collector::new(from, None, row.end_seq_num, limits);
    // A decoding failure shows up as a lower next sequence number.
    collector.offer_all(found);
    let collected = collector.finish();
    let end = Position { seq_num: collected.next_seq_num, timestamp: row.last_timestamp };
    for (header, runs) in batches_to_frames((row.key.group, row.key.stream), &collected.batches, (from, end))? {
        let payload = runs.iter().fold(BytesMut::new(), |mut all, run| {
            all.extend_from_slice(run);
            all
        });
        collected_frames.push((header, payload.freeze()));
    }
    Some(collected.next_seq_num).filter(|next| *next > from)
}

/// The maximum number of reads that wait for another replica.
const REPAIR_FETCHES_MAX: usize = 64;
/// The time to wait for one replica.
const RESPONSE_TIMEOUT_US: u64 = 500_000;
