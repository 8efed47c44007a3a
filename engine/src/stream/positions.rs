//! The positions of the consumers that are behind on a stream, and the operations that change consumers
//! (docs/contributors/design/subscriptions.md).
//!
//! A consumer without a position has processed the whole stream. Applying an append gives it one, and the commit that
//! reaches the tail removes it. A position moves past skipped sequence numbers by itself, so a skip alone leaves no
//! consumer behind.
//!
//! A seek gives a position a new *generation*, and only commits of that generation can raise it. The generation need
//! not outlive the position: once that has reached the tail, an older commit is below every later position.

use model::consumer::{ConsumerId, ConsumerKey, StreamPosition};
use model::planted_bugs::planted;
use model::{BasinId, StreamId};
use smallvec::SmallVec;

use crate::consumers::Installation;
use crate::format::codec::{Malformed, Reader, Writer};
use crate::stream::skipped::SkippedRanges;

/// The positions of one stream.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Positions {
    /// The tail against which the lag is counted. A snapshot or a restore may move the stream's own tail first.
    tail_seq_num: u64,
    /// The stream's skipped numbers at that tail.
    skipped: SkippedRanges,
    /// Ordered by consumer.
    list: SmallVec<ConsumerPosition, 1>,
}

/// The position of one consumer in a stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ConsumerPosition {
    /// The consumer.
    pub consumer: ConsumerId,
    /// The first sequence number that it has not committed.
    pub seq_num: u64,
    /// Identifies the latest seek, or 0 if an append has created the position.
    pub generation: u32,
    /// A time at or before the arrival of the record `seq_num`, in Unix seconds.
    pub since_s: u32,
}

impl ConsumerPosition {
    /// Returns true if a seek has invalidated the turns and cursors of `generation`.
    pub(crate) const fn invalidates(&self, generation: u32) -> bool {
        self.generation != 0 && self.generation != generation
    }
}

impl Positions {
    /// Returns the positions, ordered by consumer.
    pub fn iter(&self) -> impl Iterator<Item = ConsumerPosition> {
        self.list.iter().copied()
    }

    /// Returns the position of a consumer.
    #[must_use]
    pub fn get(&self, consumer: ConsumerId) -> Option<ConsumerPosition> {
        self.find(consumer).ok().map(|at| self.list[at])
    }

    /// Returns the count of sequence numbers that a position is behind, without the skipped ones.
    pub(crate) fn lag_of(&self, position: ConsumerPosition) -> u64 {
        self.skipped.records_in(position.seq_num..self.tail_seq_num)
    }

    /// Gives a consumer this position, unless it has a lower one.
    pub(crate) fn lower(&mut self, consumer: ConsumerId, seq_num: u64, since_s: u32) {
        match self.find(consumer) {
            Ok(at) if seq_num < self.list[at].seq_num => {
                self.list[at] = ConsumerPosition { seq_num, since_s, ..self.list[at] };
            }
            Ok(_) => {}
            Err(at) => self.list.insert(at, ConsumerPosition { consumer, seq_num, generation: 0, since_s }),
        }
    }

    /// Raises the position of a consumer, if it has one that no seek has set since `committed` was delivered.
    pub(crate) fn raise(&mut self, consumer: ConsumerId, committed: StreamPosition) {
        let Ok(at) = self.find(consumer) else { return };
        let position = &mut self.list[at];
        let is_stale = planted!(position.invalidates(committed.generation), CommitUndoesSeek => false);
        if committed.seq_num > position.seq_num && !is_stale {
            position.seq_num = committed.seq_num;
            position.since_s = position.since_s.max(committed.since_s);
        }
    }

    /// Replaces the position of a consumer.
    pub(crate) fn set(&mut self, position: ConsumerPosition) {
        match self.find(position.consumer) {
            Ok(at) => self.list[at] = position,
            Err(at) => self.list.insert(at, position),
        }
    }

    pub(crate) fn retain(&mut self, is_kept: impl Fn(ConsumerId) -> bool) {
        self.list.retain(|position| is_kept(position.consumer));
    }

    /// Moves the positions past skipped numbers, and removes those that have reached the tail. Returns `None` if none
    /// is left.
    pub(crate) fn below(mut self, tail_seq_num: u64, skipped: &SkippedRanges) -> Option<Self> {
        self.tail_seq_num = tail_seq_num;
        self.skipped.clone_from(skipped);
        for position in &mut self.list {
            position.seq_num = skipped.next_unskipped(position.seq_num);
        }
        self.list.retain(|position| position.seq_num < tail_seq_num);
        (!self.list.is_empty()).then_some(self)
    }

    pub(crate) fn encode(&self, w: &mut Writer) {
        w.u16(u16::try_from(self.list.len()).expect("a limited number of consumers match a stream"));
        for position in self.iter() {
            w.u64(position.consumer.0).u64(position.seq_num).u32(position.generation).u32(position.since_s);
        }
    }

    /// Decodes the positions. The caller must pass the stream's tail to [`Self::below`].
    pub(crate) fn decode(r: &mut Reader<'_>) -> Result<Self, Malformed> {
        let mut positions = Self::default();
        for _ in 0..r.u16()? {
            let consumer = ConsumerId(r.u64()?);
            positions.set(ConsumerPosition { consumer, seq_num: r.u64()?, generation: r.u32()?, since_s: r.u32()? });
        }
        Ok(positions)
    }

    /// Like [`Self::decode`], for the format of version 0.5.0. It has no times, so all positions get `since_s`.
    pub(crate) fn decode_untimed(r: &mut Reader<'_>, since_s: u32) -> Result<Self, Malformed> {
        let mut positions = Self::default();
        for _ in 0..r.u16()? {
            positions.lower(ConsumerId(r.u64()?), r.u64()?, since_s);
        }
        Ok(positions)
    }

    fn find(&self, consumer: ConsumerId) -> Result<usize, usize> {
        self.list.binary_search_by_key(&consumer, |position| position.consumer)
    }
}

/// A logged change to one consumer of a group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ConsumerOp {
    /// Adds the consumer. It tracks the appends that follow in the log.
    Install(Installation),
    /// Changes the consumer's state, or removes a consumer that has no positions left.
    Update(Option<Installation>),
    /// Moves the positions in these streams to their first retained records.
    Rewind(Vec<StreamId>),
    /// Raises positions. Those that have reached the tail when this is applied are removed.
    Commit(Vec<StreamPosition>),
    /// Sets positions. Their generation is derived from the index of the entry.
    Seek(Vec<StreamPosition>),
}

impl ConsumerOp {
    /// Returns the number of streams that the change visits.
    pub(crate) const fn streams_count(&self) -> usize {
        match self {
            Self::Install(_) | Self::Update(_) => 0,
            Self::Rewind(streams) => streams.len(),
            Self::Commit(positions) | Self::Seek(positions) => positions.len(),
        }
    }

    pub(crate) fn encode(&self, consumer: ConsumerKey, w: &mut Writer) {
        w.u64(consumer.basin.0).u64(consumer.id.0);
        let count = u32::try_from(self.streams_count()).expect("a change has a few hundred streams");
        match self {
            Self::Install(installation) => installation.encode(w.u8(1)),
            Self::Update(Some(installation)) => installation.encode(w.u8(2)),
            Self::Update(None) => {
                w.u8(3);
            }
            Self::Rewind(streams) => {
                w.u8(4).u32(count);
                for stream in streams {
                    w.u64(stream.0);
                }
            }
            Self::Commit(positions) => put_positions(w.u8(6).u32(count), positions),
            Self::Seek(positions) => put_positions(w.u8(7).u32(count), positions),
        }
    }

    pub(crate) fn decode(r: &mut Reader<'_>) -> Result<(ConsumerKey, Self), Malformed> {
        let consumer = ConsumerKey { basin: BasinId(r.u64()?), id: ConsumerId(r.u64()?) };
        let change = match r.u8()? {
            1 => Self::Install(Installation::decode(r)?),
            2 => Self::Update(Some(Installation::decode(r)?)),
            3 => Self::Update(None),
            4 => Self::Rewind((0..r.u32()?).map(|_| r.u64().map(StreamId)).collect::<Result<_, _>>()?),
            5 => Self::Commit((0..r.u32()?).map(|_| get_untimed_position(r)).collect::<Result<_, _>>()?),
            6 => Self::Commit((0..r.u32()?).map(|_| get_position(r)).collect::<Result<_, _>>()?),
            7 => Self::Seek((0..r.u32()?).map(|_| get_position(r)).collect::<Result<_, _>>()?),
            _ => return Err(Malformed),
        };
        Ok((consumer, change))
    }
}

fn put_positions(w: &mut Writer, positions: &[StreamPosition]) {
    for position in positions {
        w.u64(position.stream.0).u64(position.seq_num).u32(position.generation).u32(position.since_s);
    }
}

fn get_position(r: &mut Reader<'_>) -> Result<StreamPosition, Malformed> {
    Ok(StreamPosition { stream: StreamId(r.u64()?), seq_num: r.u64()?, generation: r.u32()?, since_s: r.u32()? })
}

/// Decodes a position in a commit of version 0.5.0.
fn get_untimed_position(r: &mut Reader<'_>) -> Result<StreamPosition, Malformed> {
    Ok(StreamPosition::new(StreamId(r.u64()?), r.u64()?))
}
