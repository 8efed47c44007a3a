//! Follower catch-up: paces the committed entries that are sent to lagging followers.
//!
//! A quorum already has these entries, so no client waits for them. They are sent in log order, so that the log is read
//! once for all groups, and only a few messages at a time, so that the network and disks stay available for new
//! appends. The window grows for a follower that is not catching up fast enough.
//!
//! See ADR 0021.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use replication::{Message, MessageKind, ReplicaId};

use crate::event::{Now, ReadFailure};
use crate::log::Lsn;

/// The catch-up state of each lagging follower.
#[derive(Debug, Default)]
pub(crate) struct Behind(BTreeMap<ReplicaId, Lane>);

#[derive(Debug, Default)]
struct Lane {
    /// Messages waiting to be sent, in order, by group.
    held: BTreeMap<usize, VecDeque<Message>>,
    /// Messages that were sent but are not yet known to be durable on the follower.
    under_way: Vec<UnderWay>,
    /// The number of messages, beyond the first, that may be in flight. Also the number of log ranges read ahead.
    widened: usize,
    /// The follower's lag in log bytes at the last progress check, and the time of that check.
    looked: Option<(u64, u64)>,
    /// True if the follower has responded since the last progress check.
    is_there: bool,
    /// The number of consecutive progress checks at which the follower was not catching up fast enough.
    slow_looks: u32,
    /// Log ranges read for the next messages, by start LSN. A range usually holds entries of many groups.
    pieces: BTreeMap<Lsn, Piece>,
    /// The start of the range that the next message is waiting for.
    waits_for: Option<Lsn>,
}

/// A range of the log. `bytes` is `None` while the read is in flight.
#[derive(Debug)]
struct Piece {
    end: Lsn,
    bytes: Option<Bytes>,
}

#[derive(Debug, Clone, Copy)]
struct UnderWay {
    group: usize,
    last: u64,
    sent_us: u64,
}

impl Behind {
    /// Queues a message that must wait, or returns the message if it can be sent immediately.
    pub(crate) fn hold(&mut self, to: ReplicaId, group: usize, message: Message, committed: u64) -> Option<Message> {
        if message.kind != MessageKind::Append {
            return Some(message);
        }
        let is_late = message.entries.last().is_some_and(|last| last.index <= committed);
        if !is_late && !self.0.contains_key(&to) {
            return Some(message);
        }
        let lane = self.0.entry(to).or_default();
        let held = lane.held.entry(group).or_default();
        // Raft rewinds after a loss, which supersedes everything that it sent from that index on.
        held.retain(|other| other.index < message.index);
        lane.under_way.retain(|sent| sent.group != group || sent.last <= message.index);
        if !is_late && held.is_empty() {
            return Some(message);
        }
        held.push_back(message);
        None
    }

    /// Puts a message, or its unsent remainder, back at the head of its group's queue.
    pub(crate) fn hold_first(&mut self, to: ReplicaId, group: usize, message: Message) {
        self.0.entry(to).or_default().held.entry(group).or_default().push_front(message);
    }

    /// Returns true if no catch-up message is queued or in flight.
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the next message that may be sent, which is the earliest in log order. `end` is the end of the log.
    pub(crate) fn next(
        &mut self,
        now: Now,
        end: Lsn,
        place: impl Fn(usize, &Message) -> Option<Lsn>,
    ) -> Option<(ReplicaId, usize, Message)> {
        for lane in self.0.values_mut() {
            lane.held.retain(|_, held| !held.is_empty());
            lane.under_way.retain(|sent| now.mono_us < sent.sent_us + LOST_US);
        }
        self.0.retain(|_, lane| !lane.under_way.is_empty() || !lane.held.is_empty());
        for (to, lane) in &mut self.0 {
            let first = |(group, held): (&usize, &VecDeque<Message>)| Some((place(*group, held.front()?), *group));
            let next = lane.held.iter().filter_map(first).min();
            let lsn = next.and_then(|(lsn, _)| lsn);
            lane.look(now, lsn.map_or(0, |lsn| end.0.saturating_sub(lsn.0)));
            if lane.is_waiting() || lane.under_way.len() > lane.widened {
                continue;
            }
            if let Some((_, group)) = next {
                return Some((*to, group, take_first(lane.held.get_mut(&group)?)?));
            }
        }
        None
    }

    /// Records that a message with entries up to `last` was sent.
    pub(crate) fn sent(&mut self, now: Now, to: ReplicaId, group: usize, last: u64) {
        self.0.entry(to).or_default().under_way.push(UnderWay { group, last, sent_us: now.mono_us });
    }

    /// Handles a follower's acknowledgement or rejection of entries.
    pub(crate) fn answered(&mut self, from: ReplicaId, group: usize, message: &Message) {
        let Some(lane) = self.0.get_mut(&from).filter(|_| message.kind == MessageKind::Appended) else { return };
        lane.is_there = true;
        lane.under_way.retain(|sent| sent.group != group || !message.is_rejected && message.index < sent.last);
    }

    /// Appends the given part of the log to `frames`. Returns false if it has not been read completely for this
    /// follower.
    pub(crate) fn take(&self, to: ReplicaId, (mut from, end): (Lsn, Lsn), frames: &mut Vec<Bytes>) -> bool {
        let Some(lane) = self.0.get(&to) else { return false };
        while from < end {
            let Some((start, Piece { end: piece_end, bytes: Some(bytes) })) = lane.piece(from) else { return false };
            let until = end.min(*piece_end);
            frames.push(bytes.slice(distance(*start, from)..distance(*start, until)));
            from = until;
        }
        true
    }

    /// Returns the ranges to read so that the log from `from` to `end` is available, plus readahead if the window has
    /// grown. `range_end` returns the end of a range that starts at the given LSN.
    pub(crate) fn lacks(
        &mut self,
        to: ReplicaId,
        from: Lsn,
        end: Lsn,
        piece_end: impl Fn(Lsn) -> Lsn,
    ) -> Vec<(Lsn, Lsn)> {
        let lane = self.0.entry(to).or_default();
        lane.pieces.retain(|_, piece| piece.end > from);
        let (mut next, mut lacking) = (from, Vec::new());
        while next < end || lane.pieces.len() <= lane.widened.min(PIECES_AHEAD_MAX) {
            next = match lane.piece(next) {
                Some((_, piece)) => piece.end,
                None => {
                    let behind = lane.pieces.range(next..).next().map_or(Lsn(u64::MAX), |(start, _)| *start);
                    let piece_end = piece_end(next).min(behind);
                    if piece_end <= next {
                        break;
                    }
                    lane.pieces.insert(next, Piece { end: piece_end, bytes: None });
                    lacking.push((next, piece_end));
                    piece_end
                }
            };
        }
        let is_read = |(_, piece): &(&Lsn, &Piece)| piece.bytes.is_none() && piece.end > from;
        lane.waits_for = lane.pieces.range(..end).find(is_read).map(|(start, _)| *start);
        lacking
    }

    /// Handles a completed log read. After a transient failure, the range is read again when Raft resends its entries.
    /// A device error is treated like corruption, so the follower will need a snapshot.
    pub(crate) fn read(&mut self, to: ReplicaId, base: Lsn, result: Result<Bytes, ReadFailure>) {
        let Some(lane) = self.0.get_mut(&to) else { return };
        match (lane.pieces.get_mut(&base), result) {
            (Some(piece), Ok(bytes)) if distance(base, piece.end) == bytes.len() => piece.bytes = Some(bytes),
            (Some(piece), Err(ReadFailure::Device(_))) => {
                piece.bytes = Some(Bytes::from(vec![0; distance(base, piece.end)]));
            }
            (Some(_), Err(ReadFailure::NotNow(_))) => {
                *lane = Lane { widened: lane.widened, looked: lane.looked, ..Lane::default() };
            }
            // The range was requested when the log was shorter, or is no longer needed.
            (Some(_) | None, _) => {}
        }
    }
}

/// Removes the first message and merges its consecutive successors into it. Raft emits one message per entry while
/// clients append.
fn take_first(held: &mut VecDeque<Message>) -> Option<Message> {
    let mut first = held.pop_front()?;
    let bytes_of = |message: &Message| -> u64 {
        message.entries.iter().filter_map(|head| head.descriptor).map(|d| u64::from(d.frames_bytes)).sum()
    };
    let mut bytes = bytes_of(&first);
    while let Some(next) = held.front() {
        let goes_on = first.entries.last().is_some_and(|last| (last.index, last.term) == (next.index, next.index_term));
        bytes += bytes_of(next);
        if !goes_on || next.term != first.term || bytes > TOGETHER_BYTES_MAX {
            break;
        }
        first.commit = next.commit;
        first.entries.extend(held.pop_front()?.entries);
    }
    Some(first)
}

fn distance(from: Lsn, to: Lsn) -> usize {
    usize::try_from(to.0 - from.0).expect("an offset within a range fits in usize")
}

impl Lane {
    /// Returns the range that contains `at` and its start, even if its read is still in flight.
    fn piece(&self, at: Lsn) -> Option<(&Lsn, &Piece)> {
        self.pieces.range(..=at).next_back().filter(|(_, piece)| at < piece.end)
    }

    fn is_waiting(&self) -> bool {
        self.waits_for.and_then(|base| self.pieces.get(&base)).is_some_and(|piece| piece.bytes.is_none())
    }

    /// Periodically checks the follower's progress and adjusts the window.
    fn look(&mut self, now: Now, lag: u64) {
        let (lag_before, before_us) = *self.looked.get_or_insert((u64::MAX, now.mono_us));
        if now.mono_us < before_us + LOOK_US {
            return;
        }
        let gain = lag_before.saturating_sub(lag);
        let is_there = std::mem::take(&mut self.is_there);
        self.slow_looks = if is_there && gain < lag / LOOKS_MAX { self.slow_looks + 1 } else { 0 };
        if !is_there {
            self.widened = 0;
        } else if self.slow_looks > SLOW_LOOKS_MAX {
            self.widened = (2 * self.widened + 1).min(UNDER_WAY_MAX - 1);
        } else if gain > 2 * lag / LOOKS_MAX {
            self.widened /= 2;
        }
        self.looked = Some((lag, now.mono_us));
    }
}

/// The time after which an unacknowledged message no longer counts as in flight. It was lost, or the follower's disk is
/// slow.
const LOST_US: u64 = 1_000_000;
/// The maximum frame bytes of a merged message.
const TOGETHER_BYTES_MAX: u64 = 1 << 20;
/// The maximum number of messages in flight, each of up to 1 MiB.
const UNDER_WAY_MAX: usize = 32;
/// The maximum number of log ranges read ahead.
const PIECES_AHEAD_MAX: usize = 7;
const LOOK_US: u64 = 500_000;
/// The number of progress checks (30 seconds) within which a follower should catch up.
const LOOKS_MAX: u64 = 60;
/// The number of slow checks tolerated before the window grows. A follower that has just restarted needs time to speed
/// up.
const SLOW_LOOKS_MAX: u32 = 4;

#[cfg(test)]
mod tests {
    use replication::{Descriptor, EntryHead};

    use super::*;

    const TO: ReplicaId = ReplicaId(2);

    /// Reads the missing ranges, 100 bytes each, from a log of 1,000 bytes. Each byte encodes its position.
    fn read(behind: &mut Behind, from: u64, end: u64) -> Vec<(Lsn, Lsn)> {
        let lacking = behind.lacks(TO, Lsn(from), Lsn(end), |at| Lsn((at.0 + 100).min(1000)));
        for (base, end) in &lacking {
            behind.read(TO, *base, Ok((base.0..end.0).map(|at| (at % 251) as u8).collect()));
        }
        lacking
    }

    #[test]
    fn log_is_read_once_and_found_again_wherever_pieces_meet() {
        let mut behind = Behind::default();
        assert_eq!(read(&mut behind, 150, 330), [(Lsn(150), Lsn(250)), (Lsn(250), Lsn(350))]);
        assert_eq!(read(&mut behind, 200, 340), [], "the range is cached");
        assert_eq!(read(&mut behind, 220, 380), [(Lsn(350), Lsn(450))]);
        assert_eq!(read(&mut behind, 90, 260), [(Lsn(90), Lsn(150))], "ranges do not overlap");
        for from in 90..440 {
            let mut frames = Vec::new();
            assert!(behind.take(TO, (Lsn(from), Lsn(from + 10)), &mut frames));
            assert!(frames.concat().iter().copied().eq((from..from + 10).map(|at| (at % 251) as u8)));
        }
        assert!(!behind.take(TO, (Lsn(445), Lsn(455)), &mut Vec::new()), "the end of the range is not cached");
        assert_eq!(read(&mut behind, 300, 310), []);
        assert_eq!(read(&mut behind, 240, 260), [(Lsn(240), Lsn(250))], "ranges before the previous request were released");
    }

    #[test]
    fn small_messages_go_as_one() {
        let message = |index: u64, frames_bytes| Message {
            index,
            index_term: 3,
            commit: index,
            entries: vec![EntryHead {
                term: 3,
                index: index + 1,
                descriptor: Some(Descriptor { frames_count: 1, frames_bytes, frames_crc: 0 }),
            }],
            ..Message::new(MessageKind::Append, 3)
        };
        let mut behind = Behind::default();
        for (index, bytes) in [(4, 100), (5, 100), (6, 1 << 20), (7, 100), (9, 100)] {
            assert!(behind.hold(TO, 0, message(index, bytes), 100).is_none(), "all entries are committed");
        }
        let mut next = || {
            let (.., message) = behind.next(Now { mono_us: 1, wall_ms: 0 }, Lsn(0), |_, _| None)?;
            Some((message.index, message.entries.len(), message.commit))
        };
        assert_eq!(
            [(); 5].map(|()| next()),
            [Some((4, 2, 5)), Some((6, 1, 6)), Some((7, 1, 7)), Some((9, 1, 9)), None]
        );
    }

    #[test]
    fn a_node_that_comes_no_nearer_gets_more_at_once() {
        let (mut lane, mut now) = (Lane::default(), Now { mono_us: 1, wall_ms: 0 });
        let mut look = |lane: &mut Lane, lag| {
            now.mono_us += LOOK_US;
            lane.is_there = lag > 0;
            lane.look(now, lag);
            lane.widened
        };
        assert_eq!([100_000; 6].map(|lag| look(&mut lane, lag)), [0; 6], "the follower may have just restarted");
        assert_eq!([100_100, 100_200].map(|lag| look(&mut lane, lag)), [1, 3]);
        assert_eq!([100_200; 4].map(|lag| look(&mut lane, lag)), [7, 15, 31, UNDER_WAY_MAX - 1]);
        assert_eq!(look(&mut lane, 98_000), UNDER_WAY_MAX - 1, "the follower is catching up fast enough");
        assert_eq!([80_000, 50_000, 30_000].map(|lag| look(&mut lane, lag)), [15, 7, 3]);
        assert_eq!(look(&mut lane, 0), 0, "the follower has not responded");
    }
}
