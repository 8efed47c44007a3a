//! The side that is copied: it answers with rows as they are now, and with records that it reads as for any reader.

use std::iter::once;

use bytes::Bytes;
use model::{BasinName, Failure, GroupId, Position, Rejected, StreamId};
use replication::ReplicaId;

use super::PLACES;
use crate::event::{Effects, Now, Read, ReadLimits, ReadStart, Reply, ReplyTo, Target};
use crate::format::checkpoint::{PieceKind, Pieces};
use crate::format::frame::{FrameHeader, FrameKind, TIERED};
use crate::format::peer::{Copy, Cursor};
use crate::read::whole::frames_between;
use crate::shard::Shard;
use crate::shard::checkpoint::put_tiered;
use crate::shard::read::PendingRead;
use crate::stream::index::IndexEntry;
use crate::stream::row::put_row_to_copy;

/// Who wants which records.
#[derive(Debug, Clone, Copy)]
pub(super) struct Asked {
    by: ReplicaId,
    group: usize,
    stream: StreamId,
    from: u64,
    /// Of what is in the tier he wants to know the place only.
    takes_places: bool,
}

impl Shard {
    /// Another replica asks for something, or has answered.
    pub(crate) fn copy_said(
        &mut self,
        now: Now,
        from: ReplicaId,
        at: usize,
        (copy, frames): (Copy, &Bytes),
        effects: &mut Effects,
    ) {
        if let Copy::Records(stream, first) = copy {
            self.borrowed((at, stream, first), frames, effects);
        }
        let is_exact = self.state.groups[at].is_exact();
        match copy {
            Copy::WantsRows(cursor) if is_exact => self.tell_rows(from, at, cursor, effects),
            Copy::WantsRecords(stream, first) | Copy::WantsPlaces(stream, first) if is_exact => {
                let takes_places = matches!(copy, Copy::WantsPlaces(..));
                self.tell_records(now, Asked { by: from, group: at, stream, from: first, takes_places }, effects);
            }
            Copy::WantsRows(_) | Copy::WantsRecords(..) | Copy::WantsPlaces(..) => {}
            Copy::Rows { .. } | Copy::Records(..) if self.peers.copies.is_of(at) => {
                // What comes late, or twice, is none that is waited for.
                let _ = self.copy_came(now, copy, frames, effects);
            }
            Copy::Rows { .. } | Copy::Records(..) => {}
        }
    }

    fn tell_rows(&mut self, to: ReplicaId, at: usize, from: Cursor, effects: &mut Effects) {
        // A leader goes on behind what it knows to be there, and never back: the copy must not end before that. The leader itself has
        // applied more, or nothing would have to be copied.
        if from == Cursor::Start && !self.state.groups[at].replica.is_leader() {
            return;
        }
        let Some((mut pieces, next)) = self.rows_from(at, &from) else { return };
        if from != Cursor::Start {
            // In which term they are so.
            let mut head = Pieces::default();
            head.push(PieceKind::Group, self.group_row(&self.state.groups[at]).encode());
            pieces = [head.finish(), pieces].concat().into();
        }
        let applied_index = self.state.groups[at].applied_index;
        self.tell(to, at, Copy::Rows { from, next, applied_index, pieces }, Vec::new(), effects);
    }

    /// What a group agrees on, from here on: some pieces, and where they go on. `None` where the group has nothing of the kind.
    pub(crate) fn rows_from(&mut self, at: usize, from: &Cursor) -> Option<(Bytes, Option<Cursor>)> {
        let is_metadata = self.state.groups[at].id == GroupId::METADATA;
        let mut file = Pieces::default();
        let next = match from {
            Cursor::Start => {
                file.push(PieceKind::Group, self.group_row(&self.state.groups[at]).encode());
                put_tiered(&mut file, &self.state.groups[at]);
                Some(if is_metadata { Cursor::Basins(None) } else { Cursor::Streams(0) })
            }
            Cursor::Basins(after) if is_metadata => {
                let age = self.state.groups[at].basins_age();
                let last = self.put_basins(&mut file, age, after.as_ref());
                Some(last.map_or(Cursor::Tokens(None), |last| Cursor::Basins(Some(last))))
            }
            Cursor::Tokens(after) if is_metadata => {
                let last = self.put_tokens(&mut file, after.as_ref());
                Some(last.map_or(Cursor::Streams(0), |last| Cursor::Tokens(Some(last))))
            }
            Cursor::Streams(place) => {
                let place = usize::try_from(*place).unwrap_or(usize::MAX);
                let places = place..place.saturating_add(PLACES);
                self.put_rows(&mut file, at, places, put_row_to_copy).map(|next| Cursor::Streams(next as u64))
            }
            Cursor::Basins(_) | Cursor::Tokens(_) => return None,
        };
        Some((file.finish(), next))
    }

    fn tell_records(&mut self, now: Now, asked: Asked, effects: &mut Effects) {
        let Asked { by, group, stream: id, from, .. } = asked;
        let stream = self.state.groups[group].agreed.catalog.get(id);
        let Some(stream) = stream.filter(|stream| (stream.trim_point..stream.tail.seq_num).contains(&from)) else {
            return self.tell(by, group, Copy::Records(id, from), Vec::new(), effects);
        };
        if self.peers.copies.answers.len() >= ANSWERS_MAX {
            return;
        }
        let target = Target {
            group: self.state.groups[group].id,
            basin_id: stream.basin,
            // Only said in messages to people, and nobody sees those.
            basin: BasinName::try_from("of-another-replica").expect("a valid name"),
            stream: stream.name.clone(),
            incarnation: Some(id),
            ticket: model::claim::Ticket::default(),
        };
        self.peers.copies.last_token += 1;
        let token = self.peers.copies.last_token;
        self.peers.copies.answers.insert(token, asked);
        let limits = ReadLimits { batches: BATCHES, by_age: true, ..ReadLimits::default() };
        let (create, start, clamp) = (None, ReadStart::SeqNum(from), true);
        let read = Read { target, create, start, clamp, may_follow: false, goes_on: false, limits };
        self.read(now, ReplyTo { front: COPIES, token }, read, effects);
    }

    /// Tells a replica that copies, if the read is for one, where in the tier what it wants is: so it needs no more room than this one. Of a row that it
    /// has a part of, it gets the rest as ever, and no more.
    pub(crate) fn tells_places(&mut self, read: &mut PendingRead, effects: &mut Effects) -> bool {
        let asked = Some(read.to()).filter(|to| Self::is_for_copy(*to));
        let asked = asked.and_then(|to| self.peers.copies.answers.get(&to.token)).filter(|asked| asked.takes_places);
        let (Some(Asked { by, group, stream, from, .. }), Some((row, end))) = (asked.copied(), read.rows().next())
        else {
            return false;
        };
        if row.first_seq_num >= read.next() {
            self.peers.copies.answers.remove(&read.to().token);
            let whose = (self.state.groups[group].id, stream);
            let is_there = |row: &IndexEntry| self.geometry.segment(row.lsn) <= self.tier.through();
            let rows = read.rows().take_while(|(row, _)| is_there(row));
            let places = rows.map(|(row, end)| place_in_tier(whose, row, end).encode().to_vec().into());
            self.tell(by, group, Copy::Records(stream, from), places.collect(), effects);
            return true;
        }
        read.limit(end.seq_num - read.next());
        false
    }

    /// Whether an answer is for another replica.
    pub(crate) const fn is_for_copy(to: ReplyTo) -> bool {
        to.front == COPIES
    }

    /// At the end of a step: records that were read for another replica go to it.
    pub(crate) fn tell_copies(&mut self, effects: &mut Effects) {
        if self.peers.copies.answers.is_empty() {
            return;
        }
        for (to, reply) in effects.hold(|to, _| Self::is_for_copy(to)) {
            let Some(Asked { by, group, stream, from, .. }) = self.peers.copies.answers.remove(&to.token) else {
                continue;
            };
            if matches!(reply, Reply::Failed(Failure::Unavailable(_))) {
                // It is asked again.
                continue;
            }
            let (batches, end) = if let Reply::Read(read) = &reply {
                (&read.batches[..], Position { seq_num: read.next_seq_num, ..read.tail })
            } else if let Reply::Failed(Failure::Rejected(Rejected::Unwritten(tail))) = &reply {
                // There is no record from there on.
                (&[][..], *tail)
            } else {
                (&[][..], Position { seq_num: from, timestamp: 0 })
            };
            let frames =
                frames_between((self.state.groups[group].id, stream), batches, (from, end)).unwrap_or_default();
            let bytes = |(header, runs): &(FrameHeader, &[Bytes])| {
                once(header.encode().to_vec().into()).chain(runs.iter().cloned()).collect::<Vec<_>>()
            };
            let frames = frames.iter().flat_map(bytes).collect();
            self.tell(by, group, Copy::Records(stream, from), frames, effects);
        }
    }
}

/// A frame that holds the place of a row whose records are in the tier.
fn place_in_tier((group, stream): (GroupId, StreamId), row: &IndexEntry, end: Position) -> FrameHeader {
    let first = Position { seq_num: row.first_seq_num, timestamp: row.first_timestamp };
    let header = FrameHeader::new(FrameKind::Moved, group).without_records(TIERED, stream, (first, end));
    FrameHeader { metered_bytes: row.metered_bytes, arrived_s: row.last_arrived_s, ..header }
}

/// Answers with this front are for other replicas.
const COPIES: u16 = u16::MAX;
/// Reads for others at a time.
const ANSWERS_MAX: usize = 16;
/// Batches of records in one answer.
const BATCHES: usize = 4;
