//! Read repair: fetches records from another replica when the local copy is corrupt or unreadable.
//!
//! The read continues with the fetched records. The log cleaner then rewrites them, so that later reads succeed
//! locally.

use std::cmp::Reverse;

use bytes::{Bytes, BytesMut};
use model::{NodeId, Position, Unavailable};
use table::Row;

use crate::event::{Effect, Now, PeerMessage, ReadLimits, Reply, ReplyTo};
use crate::format::frame::FrameHeader;
use crate::format::peer::SnapshotMessage;
use crate::read::collect::Collector;
use crate::read::raw_frames::batches_to_frames;
use crate::shard::groups::group::Group;
use crate::shard::groups::lookup::StreamRef;
use crate::shard::groups::step::Step;
use crate::shard::raft::Replicator;
use crate::shard::read::PendingRead;

/// The fetches that are waiting for another replica.
#[derive(Debug, Default)]
pub(crate) struct RepairFetches(Vec<RepairFetch>);

#[derive(Debug)]
pub(crate) struct RepairFetch {
    consumer: RepairConsumer,

    wanted: WantedRecords,
    /// The other voters at the start of the fetch that have not been tried yet. The last one is next.
    peers_left: Vec<NodeId>,
    /// The start of the timeout. `None` until the first poll after the request.
    requested_us: Option<u64>,
    /// True if some replica did not respond, and so may still have the records.
    has_timed_out: bool,
}

/// The records that a fetch requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct WantedRecords {
    pub(crate) stream: StreamRef,
    pub(crate) from_seq_num: u64,
}

/// A read whose next records are corrupt locally.
#[derive(Debug)]
pub(crate) struct FailedRead {
    pub(crate) read: PendingRead,
    /// A description of the local corruption.
    pub(crate) problem: String,
    /// True if the tier has the records.
    pub(crate) is_uploaded: bool,
}

/// The consumer of fetched records.
#[derive(Debug)]
enum RepairConsumer {
    Read(FailedRead),
    /// A rewrite of this index row, with the frames fetched so far.
    Rewrite(RowRewriter, Row, Vec<(FrameHeader, Bytes)>),
}

/// The component that rewrites a locally corrupt row.
#[derive(Debug, Clone, Copy)]
pub(crate) enum RowRewriter {
    /// The log cleaner, which receives the result in `Cleaner::on_row_fetched`.
    Cleaner,
    /// The tier upload, which receives the result in `Tier::on_tier_row_fetched`.
    Tier,
}

impl RepairFetches {
    pub(crate) const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Cancels the fetch for a read whose client no longer waits.
    pub(crate) fn cancel(&mut self, to: ReplyTo) {
        self.0.retain(|fetch| !matches!(&fetch.consumer, RepairConsumer::Read(it) if it.read.to() == to));
    }
}

/// The result of fetching a row.
pub(crate) struct FetchedRow {
    pub(crate) writer: RowRewriter,
    pub(crate) row: Row,
    /// The row's frames, no frames if every replica has lost them, or `None` if that is unknown.
    pub(crate) frames: Option<Vec<(FrameHeader, Bytes)>>,
}

/// The end of a fetch.
pub(crate) enum RepairOutcome {
    /// The read can continue with these frames, which are part of a response of `memory_bytes`.
    Served {
        failed: FailedRead,
        frames: Vec<(FrameHeader, Bytes)>,
        memory_bytes: usize,
    },
    /// No replica has sent the records of the read.
    Unserved(FailedRead),
    Row(FetchedRow),
}

impl Replicator {
    /// Returns true if another read may wait for a replica.
    pub(crate) const fn has_room_for_fetch(&self) -> bool {
        self.repair_fetches.0.len() < REPAIR_FETCHES_MAX
    }

    /// Requests the records of a read from another voter. Returns the result at once if there is none.
    pub(crate) fn fetch_for_read(
        &mut self,
        step: &mut Step<'_>,
        failed: FailedRead,
        stream: StreamRef,
    ) -> Option<RepairOutcome> {
        let wanted = WantedRecords { stream, from_seq_num: failed.read.next_seq_num() };
        self.start_repair_fetch(step, RepairConsumer::Read(failed), wanted)
    }

    /// Requests the frames of a row from another replica. Returns the result at once if there is no other replica.
    pub(crate) fn fetch_row(&mut self, step: &mut Step<'_>, row: Row, writer: RowRewriter) -> Option<RepairOutcome> {
        let Some(slot) = step.groups.slot(row.key.group) else {
            return Some(RepairOutcome::Row(FetchedRow { writer, row, frames: None }));
        };
        let stream = StreamRef { slot, id: row.key.stream };
        let trim_point = step.groups[slot].applied.streams.get(stream.id).map_or(0, |stream| stream.trim_point);
        let wanted = WantedRecords { stream, from_seq_num: row.key.first_seq_num.max(trim_point) };
        self.start_repair_fetch(step, RepairConsumer::Rewrite(writer, row, Vec::new()), wanted)
    }

    fn start_repair_fetch(
        &mut self,
        step: &mut Step<'_>,
        consumer: RepairConsumer,
        wanted: WantedRecords,
    ) -> Option<RepairOutcome> {
        let local = step.cx.config.membership.node();
        let group = step.groups.get(wanted.stream.slot);
        let mut peers_left: Vec<_> = group.into_iter().flat_map(Group::other_voters).collect();
        let is_unreachable = |peer: NodeId| !self.is_reachable(&step.cx.config, step.now.mono_us, peer);
        if matches!(&consumer, RepairConsumer::Read(failed) if failed.is_uploaded) {
            // The tier responds sooner than a timeout.
            peers_left.retain(|peer| !is_unreachable(*peer));
        }
        // Each node starts with its successor, which spreads the requests.
        peers_left.sort_by_key(|peer| Reverse((is_unreachable(*peer), *peer < local, *peer)));
        self.fetch_from_next_peer(
            step,
            RepairFetch { consumer, wanted, peers_left, requested_us: None, has_timed_out: false },
        )
    }

    /// Returns the result if no peer is left or the group has been removed.
    pub(crate) fn fetch_from_next_peer(
        &mut self,
        step: &mut Step<'_>,
        mut fetch: RepairFetch,
    ) -> Option<RepairOutcome> {
        let WantedRecords { stream, from_seq_num } = fetch.wanted;
        let (Some(group), Some(to)) = (step.groups.get(stream.slot), fetch.peers_left.pop()) else {
            return match fetch.consumer {
                RepairConsumer::Read(failed) if step.groups.contains(stream.slot) => {
                    Some(RepairOutcome::Unserved(failed))
                }
                RepairConsumer::Read(failed) => {
                    step.effects.reply(failed.read.to(), Reply::Failed(Unavailable::NotLeader.into()));
                    None
                }
                RepairConsumer::Rewrite(writer, row, _) => {
                    let is_lost = !fetch.has_timed_out && step.groups.contains(stream.slot);
                    Some(RepairOutcome::Row(FetchedRow { writer, row, frames: is_lost.then(Vec::new) }))
                }
            };
        };
        let message = PeerMessage::Snapshot(SnapshotMessage::FetchRecords(stream.id, from_seq_num));
        step.effects.push(Effect::SendPeer { to, group: group.id, message, frames: Vec::new() });
        self.repair_fetches.0.push(RepairFetch { requested_us: None, ..fetch });
        None
    }

    /// Takes the fetches whose peer has not responded in time.
    pub(crate) fn take_late_fetches(&mut self, now: Now) -> Vec<RepairFetch> {
        let is_late = |fetch: &mut RepairFetch| {
            now.mono_us >= *fetch.requested_us.get_or_insert(now.mono_us) + RESPONSE_TIMEOUT_US
        };
        self.repair_fetches
            .0
            .extract_if(.., is_late)
            .map(|fetch| RepairFetch { has_timed_out: true, ..fetch })
            .collect()
    }

    /// Takes the fetches that a response to `wanted` serves.
    pub(crate) fn take_matching_fetches(&mut self, wanted: WantedRecords) -> Vec<RepairFetch> {
        self.repair_fetches.0.extract_if(.., |fetch| fetch.wanted == wanted).collect()
    }

    /// Continues a fetch with the frames of a response of `memory_bytes`. Returns the result if the fetch has ended.
    pub(crate) fn advance_fetch(
        &mut self,
        step: &mut Step<'_>,
        fetch: RepairFetch,
        found: &[(FrameHeader, Bytes)],
        memory_bytes: usize,
    ) -> Option<RepairOutcome> {
        let WantedRecords { stream, from_seq_num: from } = fetch.wanted;
        match fetch.consumer {
            _ if found.is_empty() => self.fetch_from_next_peer(step, fetch),
            RepairConsumer::Read(failed) => {
                step.cx.stats.peer_served_reads_total += 1;
                Some(RepairOutcome::Served { failed, frames: found.to_vec(), memory_bytes })
            }
            RepairConsumer::Rewrite(writer, row, mut frames) => {
                match collect_row_frames(&row, from, found, &mut frames) {
                    Some(next) if next < row.end_seq_num => self.start_repair_fetch(
                        step,
                        RepairConsumer::Rewrite(writer, row, frames),
                        WantedRecords { stream, from_seq_num: next },
                    ),
                    Some(_) => Some(RepairOutcome::Row(FetchedRow { writer, row, frames: Some(frames) })),
                    None => Some(RepairOutcome::Row(FetchedRow { writer, row, frames: None })),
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
    let end_seq_num = Some(row.end_seq_num);
    let limits = ReadLimits { end_seq_num, batches: usize::MAX, split_by_age: true, ..ReadLimits::default() };
    let mut collector = Collector::new(from, None, row.end_seq_num, limits);
    // A decoding failure shows up as a lower next sequence number.
    collector.offer_all(found);
    let collected = collector.finish();
    let end = Position { seq_num: collected.next_seq_num.min(row.end_seq_num), timestamp: row.last_timestamp };

    for (header, runs) in
        batches_to_frames(row.key.group, row.key.stream, &collected.batches, &collected.frames.list, from, end)?
    {
        let payload = runs.iter().fold(BytesMut::new(), |mut all, run| {
            all.extend_from_slice(run);
            all
        });
        collected_frames.push((header, payload.freeze()));
    }
    Some(end.seq_num).filter(|next| *next > from)
}

/// The maximum number of reads that wait for another replica.
const REPAIR_FETCHES_MAX: usize = 64;
/// The time to wait for one replica.
const RESPONSE_TIMEOUT_US: u64 = 500_000;
