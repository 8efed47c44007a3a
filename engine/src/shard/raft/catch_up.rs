//! Follower catch-up: paces the committed entries that are sent to lagging followers.
//!
//! A quorum already has these entries, so no client waits for them. They are sent in log order, so that the log is read
//! once for all groups, and only a few messages at a time, so that the network and disks stay available for new
//! appends. The window grows for a follower that is not catching up fast enough.
//!
//! See docs/contributors/design/replication.md#catch-up-from-the-log.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;

use bytes::Bytes;
use model::NodeId;
use replication::{Message, MessageKind};

use crate::event::{Now, ReadFailure};
use crate::log::Lsn;
use crate::shard::group_slot::GroupSlot;

/// The catch-up state of each lagging follower.
#[derive(Debug, Default)]
pub(crate) struct CatchUp(BTreeMap<NodeId, FollowerCatchUp>);

#[derive(Debug, Default)]
struct FollowerCatchUp {
    /// Messages waiting to be sent, in order, by group.
    held: BTreeMap<GroupSlot, VecDeque<Message>>,
    /// Messages that were sent but are not yet known to be durable on the follower.
    in_flight: Vec<InFlightMessage>,
    /// The groups whose probe Raft has repeated without a response. A replica that waits for a snapshot ignores all
    /// probes, so these groups send theirs without entries, and leave the window to the others.
    unanswered: BTreeSet<GroupSlot>,
    /// The number of messages, beyond the first, that may be in flight. Also the number of log ranges read ahead.
    extra_window: usize,
    /// The follower's lag in log bytes at the last progress check, and the time of that check.
    last_check: Option<(u64, u64)>,
    /// True if the follower has responded since the last progress check.
    has_responded: bool,
    /// The number of consecutive progress checks at which the follower was not catching up fast enough.
    slow_checks: u32,
    /// Log ranges read for the next messages, by start LSN. A range usually holds entries of many groups.
    ranges: BTreeMap<Lsn, LogRange>,
    /// The start of the range that the next message is waiting for.
    waits_for: Option<Lsn>,
}

/// A range of the log. `bytes` is `None` while the read is in flight.
#[derive(Debug)]
struct LogRange {
    end: Lsn,
    bytes: Option<Bytes>,
}

#[derive(Debug, Clone, Copy)]
struct InFlightMessage {
    slot: GroupSlot,
    /// The index before the first entry.
    after: u64,
    last: u64,
    sent_us: u64,
}

impl CatchUp {
    /// Queues a message that must wait, or returns the message if it can be sent immediately.
    pub(crate) fn hold(&mut self, to: NodeId, slot: GroupSlot, message: Message, committed: u64) -> Option<Message> {
        if message.kind != MessageKind::AppendEntries {
            return Some(message);
        }
        let is_committed = message.entries.last().is_some_and(|last| last.index <= committed);
        if !is_committed && !self.0.contains_key(&to) {
            return Some(message);
        }
        let follower = self.0.entry(to).or_default();
        let held = follower.held.entry(slot).or_default();
        if follower.in_flight.iter().any(|sent| sent.slot == slot && sent.after == message.index) {
            follower.unanswered.insert(slot);
        }
        // Raft rewinds after a loss, which supersedes everything that it sent from that index on.
        held.retain(|other| other.index < message.index);
        follower.in_flight.retain(|sent| sent.slot != slot || sent.last <= message.index);
        if !is_committed && held.is_empty() {
            return Some(message);
        }
        if held.is_empty() && follower.unanswered.contains(&slot) {
            return Some(Message { entries: Vec::new(), ..message });
        }
        held.push_back(message);
        None
    }

    /// Puts a message, or its unsent remainder, back at the head of its group's queue.
    pub(crate) fn requeue(&mut self, to: NodeId, slot: GroupSlot, message: Message) {
        self.0.entry(to).or_default().held.entry(slot).or_default().push_front(message);
    }

    /// Forgets the messages of a group.
    pub(super) fn remove_group(&mut self, slot: GroupSlot) {
        for follower in self.0.values_mut() {
            follower.held.remove(&slot);
            follower.unanswered.remove(&slot);
            follower.in_flight.retain(|sent| sent.slot != slot);
        }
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
        lsn_of: impl Fn(GroupSlot, &Message) -> Option<Lsn>,
    ) -> Option<(NodeId, GroupSlot, Message)> {
        for follower in self.0.values_mut() {
            follower.held.retain(|_, held| !held.is_empty());
            follower.in_flight.retain(|sent| now.mono_us < sent.sent_us + IN_FLIGHT_TIMEOUT_US);
        }
        self.0.retain(|_, follower| !follower.in_flight.is_empty() || !follower.held.is_empty());
        for (to, follower) in &mut self.0 {
            let first = |(slot, held): (&GroupSlot, &VecDeque<Message>)| Some((lsn_of(*slot, held.front()?), *slot));
            let next = follower.held.iter().filter_map(first).min();
            let lsn = next.and_then(|(lsn, _)| lsn);
            follower.adjust_window(now, lsn.map_or(0, |lsn| end.0.saturating_sub(lsn.0)));
            if follower.is_waiting() || follower.in_flight.len() > follower.extra_window {
                continue;
            }
            if let Some((_, slot)) = next {
                return Some((*to, slot, pop_merged(follower.held.get_mut(&slot)?)?));
            }
        }
        None
    }

    /// Records that a message with the entries after `after` and up to `last` was sent.
    pub(crate) fn record_sent(&mut self, now: Now, to: NodeId, slot: GroupSlot, after: u64, last: u64) {
        self.0.entry(to).or_default().in_flight.push(InFlightMessage { slot, after, last, sent_us: now.mono_us });
    }

    /// Handles a follower's acknowledgement or rejection of entries.
    pub(crate) fn on_response(&mut self, from: NodeId, slot: GroupSlot, message: &Message) {
        let Some(follower) = self.0.get_mut(&from).filter(|_| message.kind == MessageKind::AppendEntriesResponse)
        else {
            return;
        };
        follower.has_responded = true;
        follower.unanswered.remove(&slot);
        follower.in_flight.retain(|sent| sent.slot != slot || !message.is_rejected && message.index < sent.last);
        if let Some(held) = follower.held.get_mut(&slot).filter(|_| !message.is_rejected) {
            // Raft repeats its probe until the follower responds, and then continues after the acknowledged index.
            // A follower ignores all entries of a message that starts below its commit index, so such a repetition
            // would occupy the window until it times out.
            held.retain(|waiting| waiting.term != message.term || waiting.index >= message.index);
        }
    }

    /// Appends the given part of the log to `frames`. Returns false if it has not been read completely for this
    /// follower.
    pub(crate) fn collect_frames(&self, to: NodeId, range: Range<Lsn>, frames: &mut Vec<Bytes>) -> bool {
        let Range { start: mut from, end } = range;
        let Some(follower) = self.0.get(&to) else { return false };
        while from < end {
            let Some((start, LogRange { end: range_end, bytes: Some(bytes) })) = follower.range_at(from) else {
                return false;
            };
            let until = end.min(*range_end);
            frames.push(bytes.slice(distance(*start, from)..distance(*start, until)));
            from = until;
        }
        true
    }

    /// Returns the ranges to read so that the log from `from` to `end` is available, plus readahead if the window has
    /// grown. `range_end` returns the end of a range that starts at the given LSN.
    pub(crate) fn plan_reads(
        &mut self,
        to: NodeId,
        from: Lsn,
        end: Lsn,
        range_end: impl Fn(Lsn) -> Lsn,
    ) -> Vec<(Lsn, Lsn)> {
        let follower = self.0.entry(to).or_default();
        follower.ranges.retain(|_, range| range.end > from);
        let mut next = from;
        let mut missing = Vec::new();
        while next < end || follower.ranges.len() <= follower.extra_window.min(READAHEAD_RANGES_MAX) {
            next = match follower.range_at(next) {
                Some((_, range)) => range.end,
                None => {
                    let next_start = follower.ranges.range(next..).next().map_or(Lsn(u64::MAX), |(start, _)| *start);
                    let range_end = range_end(next).min(next_start);
                    if range_end <= next {
                        break;
                    }
                    follower.ranges.insert(next, LogRange { end: range_end, bytes: None });
                    missing.push((next, range_end));
                    range_end
                }
            };
        }
        let is_being_read = |(_, range): &(&Lsn, &LogRange)| range.bytes.is_none() && range.end > from;
        follower.waits_for = follower.ranges.range(..end).find(is_being_read).map(|(start, _)| *start);
        missing
    }

    /// Handles a completed log read. After a transient failure, the range is read again when Raft resends its entries.
    /// A device error is treated like corruption, so the follower will need a snapshot.
    pub(crate) fn on_log_read(&mut self, to: NodeId, base: Lsn, result: Result<Bytes, ReadFailure>) {
        let Some(follower) = self.0.get_mut(&to) else { return };
        match (follower.ranges.get_mut(&base), result) {
            (Some(range), Ok(bytes)) if distance(base, range.end) == bytes.len() => range.bytes = Some(bytes),
            (Some(range), Err(ReadFailure::Device(_) | ReadFailure::Truncated(_))) => {
                range.bytes = Some(Bytes::from(vec![0; distance(base, range.end)]));
            }
            (Some(_), Err(ReadFailure::Transient(_))) => {
                *follower = FollowerCatchUp {
                    extra_window: follower.extra_window,
                    last_check: follower.last_check,
                    ..FollowerCatchUp::default()
                };
            }
            // The range was requested when the log was shorter, or is no longer needed.
            (Some(_) | None, _) => {}
        }
    }
}

impl FollowerCatchUp {
    /// Returns the range that contains `at` and its start, even if its read is still in flight.
    fn range_at(&self, at: Lsn) -> Option<(&Lsn, &LogRange)> {
        self.ranges.range(..=at).next_back().filter(|(_, range)| at < range.end)
    }

    fn is_waiting(&self) -> bool {
        self.waits_for.and_then(|base| self.ranges.get(&base)).is_some_and(|range| range.bytes.is_none())
    }

    /// Periodically checks the follower's progress and adjusts the window.
    fn adjust_window(&mut self, now: Now, lag: u64) {
        let (lag_before, before_us) = *self.last_check.get_or_insert((u64::MAX, now.mono_us));
        if now.mono_us < before_us + CHECK_INTERVAL_US {
            return;
        }
        let gain = lag_before.saturating_sub(lag);
        let has_responded = std::mem::take(&mut self.has_responded);
        self.slow_checks = if has_responded && gain < lag / TARGET_CHECKS { self.slow_checks + 1 } else { 0 };
        if !has_responded {
            self.extra_window = 0;
        } else if self.slow_checks > SLOW_CHECKS_MAX {
            self.extra_window = (2 * self.extra_window + 1).min(IN_FLIGHT_MAX - 1);
        } else if gain > 2 * lag / TARGET_CHECKS {
            self.extra_window /= 2;
        }
        self.last_check = Some((lag, now.mono_us));
    }
}

/// Removes the first message and merges its consecutive successors into it. Raft emits one message per entry while
/// clients append.
fn pop_merged(held: &mut VecDeque<Message>) -> Option<Message> {
    let mut first = held.pop_front()?;
    let bytes_of = |message: &Message| -> u64 {
        message.entries.iter().filter_map(|head| head.descriptor).map(|d| u64::from(d.frames_bytes)).sum()
    };
    let mut bytes = bytes_of(&first);
    while let Some(next) = held.front() {
        let is_consecutive =
            first.entries.last().is_some_and(|last| (last.index, last.term) == (next.index, next.index_term));
        bytes += bytes_of(next);
        if !is_consecutive || (next.term, next.ids) != (first.term, first.ids) || bytes > MERGED_BYTES_MAX {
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

/// The time after which an unacknowledged message no longer counts as in flight. It was lost, or the follower's disk is
/// slow.
const IN_FLIGHT_TIMEOUT_US: u64 = 1_000_000;
/// The maximum frame bytes of a merged message.
const MERGED_BYTES_MAX: u64 = 1 << 20;
/// The maximum number of messages in flight, each of up to 1 MiB.
const IN_FLIGHT_MAX: usize = 32;
/// The maximum number of log ranges read ahead.
const READAHEAD_RANGES_MAX: usize = 7;
const CHECK_INTERVAL_US: u64 = 500_000;
/// The number of progress checks (30 seconds) within which a follower should catch up.
const TARGET_CHECKS: u64 = 60;
/// The number of slow checks tolerated before the window grows. A follower that has just restarted needs time to speed
/// up.
const SLOW_CHECKS_MAX: u32 = 4;

#[cfg(test)]
mod tests {
    use replication::{Descriptor, EntryHeader};

    use super::*;

    const TO: NodeId = NodeId(2);

    /// Reads the missing ranges, 100 bytes each, from a log of 1,000 bytes. Each byte encodes its position.
    fn read(catch_up: &mut CatchUp, from: u64, end: u64) -> Vec<(Lsn, Lsn)> {
        let missing = catch_up.plan_reads(TO, Lsn(from), Lsn(end), |at| Lsn((at.0 + 100).min(1000)));
        for (base, end) in &missing {
            catch_up.on_log_read(TO, *base, Ok((base.0..end.0).map(|at| (at % 251) as u8).collect()));
        }
        missing
    }

    #[test]
    fn log_is_read_once_and_served_across_range_boundaries() {
        let mut catch_up = CatchUp::default();
        assert_eq!(read(&mut catch_up, 150, 330), [(Lsn(150), Lsn(250)), (Lsn(250), Lsn(350))]);
        assert_eq!(read(&mut catch_up, 200, 340), [], "the range is cached");
        assert_eq!(read(&mut catch_up, 220, 380), [(Lsn(350), Lsn(450))]);
        assert_eq!(read(&mut catch_up, 90, 260), [(Lsn(90), Lsn(150))], "ranges do not overlap");
        for from in 90..440 {
            let mut frames = Vec::new();
            assert!(catch_up.collect_frames(TO, Lsn(from)..Lsn(from + 10), &mut frames));
            assert!(frames.concat().iter().copied().eq((from..from + 10).map(|at| (at % 251) as u8)));
        }
        assert!(
            !catch_up.collect_frames(TO, Lsn(445)..Lsn(455), &mut Vec::new()),
            "the end of the range is not cached"
        );
        assert_eq!(read(&mut catch_up, 300, 310), []);
        assert_eq!(
            read(&mut catch_up, 240, 260),
            [(Lsn(240), Lsn(250))],
            "ranges before the previous request were released"
        );
    }

    #[test]
    fn small_messages_are_merged() {
        let message = |index: u64, frames_bytes| Message {
            index,
            index_term: 3,
            commit: index,
            entries: vec![EntryHeader {
                term: 3,
                index: index + 1,
                descriptor: Some(Descriptor { frames_count: 1, frames_bytes, frames_crc: 0, is_configuration: false }),
            }],
            ..Message::new(MessageKind::AppendEntries, 3)
        };
        let mut catch_up = CatchUp::default();
        for (index, bytes) in [(4, 100), (5, 100), (6, 1 << 20), (7, 100), (9, 100)] {
            assert!(
                catch_up.hold(TO, GroupSlot::default(), message(index, bytes), 100).is_none(),
                "all entries are committed"
            );
        }
        let mut next = || {
            let (.., message) = catch_up.next(Now { mono_us: 1, wall_ms: 0 }, Lsn(0), |_, _| None)?;
            Some((message.index, message.entries.len(), message.commit))
        };
        assert_eq!(
            [(); 5].map(|()| next()),
            [Some((4, 2, 5)), Some((6, 1, 6)), Some((7, 1, 7)), Some((9, 1, 9)), None]
        );
    }

    const NOW: Now = Now { mono_us: 1, wall_ms: 0 };

    fn append(after: u64, last: u64) -> Message {
        let entries = (after + 1..=last).map(|index| EntryHeader { term: 1, index, descriptor: None }).collect();
        Message { index: after, entries, ..Message::new(MessageKind::AppendEntries, 1) }
    }

    fn acknowledgement(index: u64) -> Message {
        Message { index, ..Message::new(MessageKind::AppendEntriesResponse, 1) }
    }

    #[test]
    fn an_acknowledgement_supersedes_the_repetition_of_a_probe() {
        let slot = GroupSlot::default();
        let mut catch_up = CatchUp::default();
        assert_eq!(catch_up.hold(TO, slot, append(0, 2), 2), None);
        catch_up.on_response(TO, slot, &acknowledgement(1));
        assert_eq!(catch_up.hold(TO, slot, append(1, 2), 2), None);
        let mut next = || catch_up.next(NOW, Lsn(0), |_, _| None);
        assert_eq!([next(), next()], [Some((TO, slot, append(1, 2))), None]);
    }

    #[test]
    fn a_group_whose_probes_are_ignored_leaves_the_window_to_the_others() {
        let mut slots = slotmap::SlotMap::<GroupSlot, ()>::with_key();
        let ignored = slots.insert(());
        let other = slots.insert(());
        let mut catch_up = CatchUp::default();
        catch_up.record_sent(NOW, TO, ignored, 0, 2);
        for after in 0..3 {
            assert_eq!(catch_up.hold(TO, other, append(after, after + 1), 3), None);
            assert_eq!(catch_up.hold(TO, ignored, append(0, 2), 2), Some(append(0, 0)));
            assert_eq!(catch_up.next(NOW, Lsn(0), |_, _| None), Some((TO, other, append(after, after + 1))));
        }
        catch_up.on_response(TO, ignored, &acknowledgement(0));
        assert_eq!(catch_up.hold(TO, ignored, append(0, 2), 2), None);
        assert_eq!(catch_up.next(NOW, Lsn(0), |_, _| None), Some((TO, ignored, append(0, 2))));
    }

    #[test]
    fn window_grows_for_a_follower_that_does_not_catch_up() {
        let mut follower = FollowerCatchUp::default();
        let mut now = Now { mono_us: 1, wall_ms: 0 };
        let mut adjust_window = |follower: &mut FollowerCatchUp, lag| {
            now.mono_us += CHECK_INTERVAL_US;
            follower.has_responded = lag > 0;
            follower.adjust_window(now, lag);
            follower.extra_window
        };
        assert_eq!(
            [100_000; 6].map(|lag| adjust_window(&mut follower, lag)),
            [0; 6],
            "the follower may have just restarted"
        );
        assert_eq!([100_100, 100_200].map(|lag| adjust_window(&mut follower, lag)), [1, 3]);
        assert_eq!([100_200; 4].map(|lag| adjust_window(&mut follower, lag)), [7, 15, 31, IN_FLIGHT_MAX - 1]);
        assert_eq!(adjust_window(&mut follower, 98_000), IN_FLIGHT_MAX - 1, "the follower is catching up fast enough");
        assert_eq!([80_000, 50_000, 30_000].map(|lag| adjust_window(&mut follower, lag)), [15, 7, 3]);
        assert_eq!(adjust_window(&mut follower, 0), 0, "the follower has not responded");
    }
}
