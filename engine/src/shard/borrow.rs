//! Read repair: fetches records from another replica when the local copy is corrupt or unreadable.
//!
//! The read continues with the fetched records. The log cleaner then rewrites them, so that later reads succeed
//! locally.

use bytes::{Bytes, BytesMut};
use model::{Failure, Position, StreamId};
use replication::ReplicaId;
use table::Row;

use crate::event::{Effect, Effects, Now, PeerMessage, ReadLimits, Reply, ReplyTo};
use crate::format::extent::prove_from;
use crate::format::frame::FrameHeader;
use crate::format::peer::Copy;
use crate::log::SegmentNo;
use crate::read::collect::Collector;
use crate::read::whole::frames_between;
use crate::shard::Shard;
use crate::shard::answer::busy;
use crate::shard::read::PendingRead;

/// The fetches that are waiting for another replica.
#[derive(Debug, Default)]
pub(crate) struct Borrows(Vec<Borrow>);

#[derive(Debug)]
struct Borrow {
    whom: Whom,
    /// The group index, the stream and the first sequence number to fetch.
    wanted: (usize, StreamId, u64),
    of: ReplicaId,
    /// The number of replicas that have not been tried yet.
    left: usize,
    /// The start of the timeout. `None` until the first poll after the request.
    asked_us: Option<u64>,
    /// True if some replica did not respond, and so may still have the records.
    is_unheard: bool,
}

/// The consumer of fetched records.
#[derive(Debug)]
enum Whom {
    /// A client read, with a description of the local corruption.
    Read(PendingRead, String),
    /// A rewrite of this row, with the frames fetched so far.
    Writer(Mender, Row, Vec<(FrameHeader, Bytes)>),
}

/// The component that rewrites a locally corrupt row.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Mender {
    /// The log cleaner, which receives the result in `Cleaner::on_row_fetched`.
    Cleaner,
    /// The tier upload, which receives the result in [`Shard::on_tier_row_fetched`].
    Tier,
}

impl Borrows {
    pub(crate) const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Cancels the fetch for a read whose client no longer waits.
    pub(crate) fn cancel(&mut self, to: ReplyTo) {
        self.0.retain(|borrow| !matches!(&borrow.whom, Whom::Read(read, _) if read.to() == to));
    }
}

impl Shard {
    /// Continues a read whose records are unreadable locally, from the tier or another replica. `segment` is the
    /// affected segment if known, and `problem` describes the failure.
    pub(crate) fn borrow(
        &mut self,
        read: PendingRead,
        (segment, what): (Option<SegmentNo>, String),
        effects: &mut Effects,
    ) {
        self.stats.damaged_reads_total += 1;
        if self.config.has_tier && segment.is_some_and(|segment| segment <= self.tier.through()) {
            return self.read_tier(read, effects);
        }
        let place = self.find(read.target()).ok().flatten();
        // A read on behalf of another replica fails here. That replica then tries the next one itself.
        let Some((group, stream)) = place.filter(|_| self.others_count() > 0 && !Self::is_for_copy(read.to())) else {
            return effects.reply(read.to(), Reply::Failed(Failure::Corrupt(what)));
        };
        segment.into_iter().for_each(|segment| self.cleaner.suspect(segment, self.tables.left()));
        if self.peers.borrows.0.len() >= BORROWS_MAX {
            return effects.reply(read.to(), busy());
        }
        let wanted = (group, stream, read.next());
        self.begin_to_borrow(Whom::Read(read, what), wanted, effects);
    }

    /// Fetches the records of a row that cannot be rewritten because they are corrupt locally.
    pub(crate) fn borrow_row(&mut self, row: Row, writer: Mender, effects: &mut Effects) {
        let (group, stream) = (row.key.group, row.key.stream);
        let at = self.state.group(group).expect("rows of other groups are dead");
        let trim_point = self.state.groups[at].agreed.catalog.get(stream).map_or(0, |stream| stream.trim_point);
        let wanted = (at, stream, row.key.first_seq_num.max(trim_point));
        self.begin_to_borrow(Whom::Writer(writer, row, Vec::new()), wanted, effects);
    }

    fn others_count(&self) -> usize {
        let me = self.config.voters.me;
        self.config.voters.voting().filter(|voter| *voter != me).count()
    }

    fn begin_to_borrow(&mut self, whom: Whom, wanted: (usize, StreamId, u64), effects: &mut Effects) {
        let (of, left) = (self.config.voters.me, self.others_count());
        self.ask_to_borrow(Borrow { whom, wanted, of, left, asked_us: None, is_unheard: false }, effects);
    }

    fn ask_to_borrow(&mut self, borrow: Borrow, effects: &mut Effects) {
        let Some(left) = borrow.left.checked_sub(1) else {
            return match borrow.whom {
                Whom::Read(read, what) => effects.reply(read.to(), Reply::Failed(Failure::Corrupt(what))),
                Whom::Writer(writer, row, _) => {
                    self.lend(writer, row, (!borrow.is_unheard).then(Vec::new), effects);
                }
            };
        };
        let (to, (group, stream, from)) = (self.config.voters.next_voting(borrow.of), borrow.wanted);
        let message = PeerMessage::Copy(Copy::WantsRecords(stream, from));
        effects.push(Effect::SendPeer { to, group: self.state.groups[group].id, message, frames: Vec::new() });
        self.peers.borrows.0.push(Borrow { of: to, left, asked_us: None, ..borrow });
    }

    /// Delivers the result for a row. `frames` is empty if all replicas confirmed that they lack the records, and
    /// `None` if some replica may have them.
    fn lend(&mut self, writer: Mender, row: Row, frames: Option<Vec<(FrameHeader, Bytes)>>, effects: &mut Effects) {
        match writer {
            Mender::Cleaner => self.cleaner.lend(row, frames.unwrap_or_default()),
            Mender::Tier => self.lend_to_tier(&row, frames, effects),
        }
    }

    /// Retries timed-out fetches with the next replica.
    pub(crate) fn mind_borrows(&mut self, now: Now, effects: &mut Effects) {
        let is_late = |borrow: &mut Borrow| now.mono_us >= *borrow.asked_us.get_or_insert(now.mono_us) + ANSWER_US;
        let late: Vec<_> = self.peers.borrows.0.extract_if(.., is_late).collect();
        late.into_iter().for_each(|borrow| self.ask_to_borrow(Borrow { is_unheard: true, ..borrow }, effects));
    }

    /// Handles a replica's response. `frames` is empty if that replica lacks the records too.
    pub(crate) fn borrowed(&mut self, wanted: (usize, StreamId, u64), frames: &Bytes, effects: &mut Effects) {
        let came: Vec<_> = self.peers.borrows.0.extract_if(.., |borrow| borrow.wanted == wanted).collect();
        if came.is_empty() {
            return;
        }
        let proved = prove_from(frames, 0).map(|(proved, _)| proved).unwrap_or_default();
        let found: Vec<_> = proved.iter().map(|(frame, payload, _)| (*frame, frames.slice_ref(payload))).collect();
        for borrow in came {
            match borrow.whom {
                _ if found.is_empty() => self.ask_to_borrow(borrow, effects),
                Whom::Read(read, what) => {
                    self.stats.borrowed_reads_total += 1;
                    self.go_on_with(read, (&found, frames.len()), what, effects);
                }
                Whom::Writer(writer, row, mut have) => match take_of(&row, wanted.2, &found, &mut have) {
                    Some(next) if next < row.end_seq_num => {
                        let wanted = (wanted.0, wanted.1, next);
                        self.begin_to_borrow(Whom::Writer(writer, row, have), wanted, effects);
                    }
                    Some(_) => self.lend(writer, row, Some(have), effects),
                    None => self.lend(writer, row, None, effects),
                },
            }
        }
    }
}

/// Appends the fetched records that belong to `row` to `collected_frames`. Returns the next sequence number, or `None`
/// if there were no such records.
fn take_of(row: &Row, from: u64, found: &[(FrameHeader, Bytes)], have: &mut Vec<(FrameHeader, Bytes)>) -> Option<u64> {
    // Another replica's frame may extend beyond the row.
    let count = Some(row.end_seq_num.saturating_sub(from));
    let limits = ReadLimits { count, batches: usize::MAX, by_age: true, ..ReadLimits::default() };
    let mut collector = Collector::new(from, None, row.end_seq_num, limits);
    // A decoding failure shows up as a lower next sequence number.
    collector.offer_all(found);
    let collected = collector.finish();
    let end = Position { seq_num: collected.next_seq_num, timestamp: row.last_timestamp };
    for (header, runs) in frames_between((row.key.group, row.key.stream), &collected.batches, (from, end))? {
        let payload = runs.iter().fold(BytesMut::new(), |mut all, run| {
            all.extend_from_slice(run);
            all
        });
        have.push((header, payload.freeze()));
    }
    Some(collected.next_seq_num).filter(|next| *next > from)
}

/// The maximum number of reads that wait for another replica.
const BORROWS_MAX: usize = 64;
/// The time to wait for one replica.
const ANSWER_US: u64 = 500_000;
