//! Messages between the replicas of a group. Frames are sent alongside a message: those of its entries, or the
//! requested records.
//!
//! ```text
//! kind u8: 1 to 12 are `replication::Message`
//! 16 fetch rows       from cursor
//! 17 rows             from cursor, has next u8, [next cursor], applied_index u64, checkpoint pieces
//! 18 fetch records    stream u64, from_seq_num u64
//! 19 records          the same fields; the accompanying frames hold the records from that position
//! 21 fetch ranges     count u16, (stream u64, from_seq_num u64, end_seq_num u64)*
//! 22 ranges           first: stream u64, from_seq_num u64; count u16, unavailable: the same pair*
//! 33 readers waiting  no fields; protocol 10
//! 34 corrupt chunk    term u64, number u32; feature level 5
//! 35 latency probe    and 36, its reply: see `latency_probe`; feature level 5
//! cursor  1 start | 2 basins, after name bytes (empty: all) | 3 tokens, after id bytes (empty: all)
//!         | 4 streams, from slot u64 | 5 chunks, index u64, position u64
//!         | 6 keyed rows, after key bytes (empty: all) | 7 idempotency keys, from u64, end u64; feature level 5
//! ```

use std::ops::Range;

use bytes::Bytes;
use model::{BasinName, StreamId, TokenId};
use replication::Message;
use tiering::ChunkId;

use crate::format::codec::{Malformed, Reader, Writer};
use crate::format::latency_probe::{LatencyProbe, ProbeReply};

/// A message to the replica of a group on another node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PeerMessage {
    /// A Raft message.
    Raft(Message),
    /// Part of a snapshot transfer, for a replica that is behind the retained log.
    Snapshot(SnapshotMessage),
    /// The sender serves readers as a follower, and requests each new commit index at once for the next few seconds.
    ReadersWaiting,
    /// The sender has found this chunk corrupt or missing, and asks the leader to repair it.
    CorruptChunk(ChunkId),
    /// The sender measures the round trip to the shard of this replica.
    LatencyProbe(LatencyProbe),
    /// The response to [`PeerMessage::LatencyProbe`].
    ProbeReply(ProbeReply),
}

/// A request or response of a snapshot transfer. A response identifies its request, because it may be delayed or
/// duplicated.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SnapshotMessage {
    /// Requests the page of group state that starts at this cursor.
    FetchRows(SnapshotCursor),
    /// The response to [`SnapshotMessage::FetchRows`].
    Rows {
        /// The cursor of the request.
        from: SnapshotCursor,
        /// The cursor of the next page, or `None` after the last page.
        next: Option<SnapshotCursor>,
        /// The applied index at which the page was read. Anything absent from the page had been deleted by then.
        applied_index: u64,
        /// The page, encoded as checkpoint pieces.
        pieces: Bytes,
    },
    /// Requests the records of a stream for read repair, starting at this sequence number.
    FetchRecords(StreamId, u64),
    /// The response to a request for records, which are in the accompanying frames. There are no frames if the stream
    /// no longer exists, has no records, or does not start at that position.
    Records(StreamId, u64),
    /// Requests the records of 1 to [`RANGES_MAX`] streams. Placeholders suffice for records that are in the tier.
    FetchRanges(Vec<RecordRange>),
    /// The response to [`SnapshotMessage::FetchRanges`]. Its frames cover a prefix of each range, which may be empty.
    Ranges {
        /// The start of the first range of the request.
        first: (StreamId, u64),
        /// Streams that the sender cannot supply, each from this sequence number on.
        unavailable: Vec<(StreamId, u64)>,
        /// The sender's applied index. A gap frame may stand for records that an entry up to this index has trimmed.
        applied_index: u64,
        /// The sender's term.
        term: u64,
    },
}

/// Consecutive records of one stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RecordRange {
    /// The stream.
    pub stream: StreamId,
    /// The first sequence number.
    pub from: u64,
    /// The sequence number after the last one.
    pub end: u64,
}

/// Maximum number of ranges in one request.
pub const RANGES_MAX: usize = 256;

/// A position in a snapshot transfer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SnapshotCursor {
    /// The group's own state, in a backup or catalog. A replica requests [`SnapshotCursor::FIRST_PAGE`] instead.
    Start,
    /// The basins after this name.
    Basins(Option<BasinName>),
    /// The access tokens after this ID.
    Tokens(Option<TokenId>),
    /// The keyed rows after this key.
    KeyedRows(Option<Bytes>),
    /// The idempotency keys with these numbers, as far as they have not expired.
    Keys(Range<u64>),
    /// The streams from this slot of the stream catalog.
    Streams(u64),
    /// The same as [`SnapshotCursor::Start`], with one page of the chunk list instead of all of it.
    Chunks {
        /// The applied index at which the list was taken. Ignored on the first page, which takes a new list.
        index: u64,
        /// The position of the page's first chunk in that list.
        position: u64,
    },
}

impl SnapshotCursor {
    /// The cursor that starts a snapshot.
    pub const FIRST_PAGE: Self = Self::Chunks { index: 0, position: 0 };

    fn put(&self, w: &mut Writer) {
        match self {
            Self::Start => w.u8(1),
            Self::Basins(after) => w.u8(2).bytes(after.as_ref().map_or("", BasinName::as_str).as_bytes()),
            Self::Tokens(after) => w.u8(3).bytes(after.as_ref().map_or("", TokenId::as_str).as_bytes()),
            Self::KeyedRows(after) => w.u8(6).bytes(after.as_deref().unwrap_or_default()),
            Self::Keys(numbers) => w.u8(7).u64(numbers.start).u64(numbers.end),
            Self::Streams(slot) => w.u8(4).u64(*slot),
            Self::Chunks { index, position } => w.u8(5).u64(*index).u64(*position),
        };
    }

    fn get(r: &mut Reader<'_>) -> Result<Self, Malformed> {
        Ok(match r.u8()? {
            1 => Self::Start,
            2 => match r.str()? {
                "" => Self::Basins(None),
                name => Self::Basins(Some(BasinName::try_from(name).map_err(|_| Malformed)?)),
            },
            3 => match r.str()? {
                "" => Self::Tokens(None),
                id => Self::Tokens(Some(TokenId::try_from(id).map_err(|_| Malformed)?)),
            },
            4 => Self::Streams(r.u64()?),
            5 => Self::Chunks { index: r.u64()?, position: r.u64()? },
            6 => Self::KeyedRows(Some(r.bytes()?).filter(|key| !key.is_empty()).map(Bytes::copy_from_slice)),
            7 => Self::Keys(r.u64()?..r.u64()?),
            _ => return Err(Malformed),
        })
    }
}

impl PeerMessage {
    /// Encodes the message.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut w = Writer::new();
        match self {
            Self::Raft(message) => return message.encode(),
            Self::ReadersWaiting => drop(w.u8(READERS_WAITING)),
            Self::CorruptChunk(chunk) => drop(w.u8(CORRUPT_CHUNK).u64(chunk.term).u32(chunk.number)),
            Self::LatencyProbe(probe) => probe.put(w.u8(LATENCY_PROBE)),
            Self::ProbeReply(reply) => reply.put(w.u8(PROBE_REPLY)),
            Self::Snapshot(SnapshotMessage::FetchRows(from)) => from.put(w.u8(FETCH_ROWS)),
            Self::Snapshot(SnapshotMessage::Rows { from, next, applied_index, pieces }) => {
                from.put(w.u8(ROWS));
                w.u8(u8::from(next.is_some()));
                next.iter().for_each(|next| next.put(&mut w));
                w.u64(*applied_index).raw(pieces);
            }
            Self::Snapshot(SnapshotMessage::FetchRecords(stream, from)) => {
                w.u8(FETCH_RECORDS).u64(stream.0).u64(*from);
            }
            Self::Snapshot(SnapshotMessage::Records(stream, from)) => drop(w.u8(RECORDS).u64(stream.0).u64(*from)),
            Self::Snapshot(SnapshotMessage::FetchRanges(ranges)) => {
                w.u8(FETCH_RANGES).u16(u16::try_from(ranges.len()).expect("at most RANGES_MAX"));
                for range in ranges {
                    w.u64(range.stream.0).u64(range.from).u64(range.end);
                }
            }
            Self::Snapshot(SnapshotMessage::Ranges { first, unavailable, applied_index, term }) => {
                w.u8(RANGES).u64(first.0.0).u64(first.1);
                w.u16(u16::try_from(unavailable.len()).expect("at most RANGES_MAX"));
                for (stream, from) in unavailable {
                    w.u64(stream.0).u64(*from);
                }
                w.u64(*applied_index).u64(*term);
            }
        }
        w.finish()
    }

    /// Decodes a message.
    ///
    /// # Errors
    ///
    /// If the bytes are not a valid message of this version.
    pub fn decode(bytes: &[u8]) -> Result<Self, Malformed> {
        let mut r = Reader::new(bytes);
        let message = match r.u8()? {
            READERS_WAITING => Self::ReadersWaiting,
            CORRUPT_CHUNK => Self::CorruptChunk(ChunkId { term: r.u64()?, number: r.u32()? }),
            LATENCY_PROBE => Self::LatencyProbe(LatencyProbe::get(&mut r)?),
            PROBE_REPLY => Self::ProbeReply(ProbeReply::get(&mut r)?),
            FETCH_ROWS => Self::Snapshot(SnapshotMessage::FetchRows(SnapshotCursor::get(&mut r)?)),
            ROWS => {
                let from = SnapshotCursor::get(&mut r)?;
                let next = match r.u8()? {
                    0 => None,
                    1 => Some(SnapshotCursor::get(&mut r)?),
                    _ => return Err(Malformed),
                };
                let applied_index = r.u64()?;
                let pieces = Bytes::copy_from_slice(r.rest());
                return Ok(Self::Snapshot(SnapshotMessage::Rows { from, next, applied_index, pieces }));
            }
            FETCH_RECORDS => Self::Snapshot(SnapshotMessage::FetchRecords(StreamId(r.u64()?), r.u64()?)),
            RECORDS => Self::Snapshot(SnapshotMessage::Records(StreamId(r.u64()?), r.u64()?)),
            FETCH_RANGES => {
                let count = Some(usize::from(r.u16()?)).filter(|count| (1..=RANGES_MAX).contains(count));
                let range = |_| Ok(RecordRange { stream: StreamId(r.u64()?), from: r.u64()?, end: r.u64()? });
                let ranges = (0..count.ok_or(Malformed)?).map(range).collect::<Result<_, Malformed>>()?;
                Self::Snapshot(SnapshotMessage::FetchRanges(ranges))
            }
            RANGES => {
                let first = (StreamId(r.u64()?), r.u64()?);
                let unavailable = (0..r.u16()?).map(|_| Ok((StreamId(r.u64()?), r.u64()?)));
                let unavailable = unavailable.collect::<Result<_, Malformed>>()?;
                Self::Snapshot(SnapshotMessage::Ranges { first, unavailable, applied_index: r.u64()?, term: r.u64()? })
            }
            _ => return Message::decode(bytes).map(Self::Raft).map_err(|_| Malformed),
        };
        if r.is_empty() { Ok(message) } else { Err(Malformed) }
    }
}

const FETCH_ROWS: u8 = 16;
const ROWS: u8 = 17;
const FETCH_RECORDS: u8 = 18;
const RECORDS: u8 = 19;
const FETCH_RANGES: u8 = 21;
const RANGES: u8 = 22;
const READERS_WAITING: u8 = 33;
const CORRUPT_CHUNK: u8 = 34;
const LATENCY_PROBE: u8 = 35;
const PROBE_REPLY: u8 = 36;

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn the_request_of_a_follower_with_readers_is_one_byte() {
        assert_eq!(PeerMessage::ReadersWaiting.encode(), [33]);
        assert_eq!(PeerMessage::decode(&Bytes::from_static(&[33])).ok(), Some(PeerMessage::ReadersWaiting));
        assert!(PeerMessage::decode(&Bytes::from_static(&[33, 0])).is_err());
    }

    fn arbitrary_cursor() -> impl Strategy<Value = SnapshotCursor> {
        let names = prop::option::of("[a-z]{8,12}");
        prop_oneof![
            Just(SnapshotCursor::Start),
            names
                .clone()
                .prop_map(|name| SnapshotCursor::Basins(name.map(|name| BasinName::try_from(&*name).expect("valid")))),
            names.prop_map(|id| SnapshotCursor::Tokens(id.map(|id| TokenId::try_from(&*id).expect("valid")))),
            any::<u64>().prop_map(SnapshotCursor::Streams),
            any::<(u64, u64)>().prop_map(|(from, end)| SnapshotCursor::Keys(from..end)),
            prop::option::of("[a-z]{9,20}").prop_map(|key| SnapshotCursor::KeyedRows(key.map(Bytes::from))),
            any::<(u64, u64)>().prop_map(|(index, position)| SnapshotCursor::Chunks { index, position }),
        ]
    }

    fn arbitrary_snapshot_message() -> impl Strategy<Value = SnapshotMessage> {
        let a_start = || any::<(u64, u64)>().prop_map(|(stream, from)| (StreamId(stream), from));
        let a_range = (a_start(), any::<u64>()).prop_map(|((stream, from), end)| RecordRange { stream, from, end });
        prop_oneof![
            prop::collection::vec(a_range, 1..4).prop_map(SnapshotMessage::FetchRanges),
            (a_start(), prop::collection::vec(a_start(), 0..4), any::<u64>(), any::<u64>()).prop_map(
                |(first, unavailable, applied_index, term)| {
                    SnapshotMessage::Ranges { first, unavailable, applied_index, term }
                }
            ),
            arbitrary_cursor().prop_map(SnapshotMessage::FetchRows),
            (
                arbitrary_cursor(),
                prop::option::of(arbitrary_cursor()),
                any::<u64>(),
                prop::collection::vec(any::<u8>(), 0..9)
            )
                .prop_map(|(from, next, applied_index, pieces)| SnapshotMessage::Rows {
                    from,
                    next,
                    applied_index,
                    pieces: pieces.into()
                }),
            any::<(u64, u64)>().prop_map(|(stream, from)| SnapshotMessage::FetchRecords(StreamId(stream), from)),
            any::<(u64, u64)>().prop_map(|(stream, from)| SnapshotMessage::Records(StreamId(stream), from)),
        ]
    }

    proptest! {
        #[test]
        fn a_message_round_trips(snapshot in arbitrary_snapshot_message()) {
            let message = PeerMessage::Snapshot(snapshot);
            prop_assert_eq!(PeerMessage::decode(&message.encode()), Ok(message));
        }

        #[test]
        fn decode_accepts_only_canonical_encodings(bytes in prop::collection::vec(any::<u8>(), 0..90)) {
            let bytes = Bytes::from(bytes);
            if let Ok(message) = PeerMessage::decode(&bytes) {
                prop_assert_eq!(message.encode(), &bytes[..]);
            }
        }
    }
}
