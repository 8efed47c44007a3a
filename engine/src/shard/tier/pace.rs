//! Before the log is full of what the tier has not taken, those who write most are slowed: they hear later that their records are durable.
//!
//! From [`SLOW_PERCENT`] of the log on a stream may write so many bytes in a second, and with each percent more half as many. So the log
//! fills to where all of them together write what the tier takes. Who writes less than the others hears at once, as ever.

use std::collections::BTreeMap;

use model::{GroupId, StreamId};

use crate::event::{Effects, Now, Reply, ReplyTo};
use crate::shard::Shard;
use crate::shard::append::full_bytes;

/// The answers that are held back.
#[derive(Debug, Default)]
pub(crate) struct Pace {
    /// Streams that have written faster than they may, and when that is made up for.
    even_us: BTreeMap<(GroupId, StreamId), u64>,
    /// By when they are due, and in the order in which they came.
    held: BTreeMap<(u64, u64), (ReplyTo, Reply)>,
}

impl Pace {
    /// Nobody waits.
    pub(crate) fn is_quiet(&self) -> bool {
        self.held.is_empty()
    }

    /// When the next answer is due.
    pub(super) fn next_us(&self) -> Option<u64> {
        self.held.first_key_value().map(|((due_us, _), _)| *due_us)
    }

    /// A stream that may write `bytes_per_s` has written. Returns when to tell.
    fn wrote(&mut self, now_us: u64, stream: (GroupId, StreamId), bytes: u32, bytes_per_s: u64) -> u64 {
        if self.even_us.len() >= STREAMS_MAX {
            self.even_us = BTreeMap::new();
        }
        let even_us = self.even_us.get(&stream).map_or(now_us, |even_us| now_us.max(*even_us));
        let even_us = (even_us + u64::from(bytes) * 1_000_000 / bytes_per_s).min(now_us + BURST_US + HELD_US_MAX);
        self.even_us.insert(stream, even_us);
        even_us.saturating_sub(BURST_US)
    }
}

impl Shard {
    /// Of what the log may have, how many percent wait for the tier and nothing else.
    fn waiting_percent(&self) -> u64 {
        let segment_bytes = self.geometry.segment_bytes;
        let (end, stored_to) = (self.writer.end(), (self.tier.through().0 + 1) * segment_bytes);
        let may_wait = (self.config.segments_max * segment_bytes).saturating_sub(full_bytes(segment_bytes)).max(1);
        // Segments are numbered on, though some of them be gone: what has room has no need to wait.
        let room = self.space.room_bytes(end).saturating_sub(full_bytes(segment_bytes));
        end.0.saturating_sub(stored_to).min(may_wait.saturating_sub(room)) * 100 / may_wait
    }

    /// Whether the tier has to hurry: what can wait does.
    pub(super) fn must_hurry(&self) -> bool {
        self.waiting_percent() >= HURRY_PERCENT
    }

    /// Answers whoever appended to a stream, at once or when it is his turn.
    pub(crate) fn answer_in_turn(
        &mut self,
        now: Now,
        (stream, bytes): ((GroupId, StreamId), u32),
        (to, reply): (ReplyTo, Reply),
        effects: &mut Effects,
    ) {
        // It overtakes none of its stream that is due.
        self.answer_slowed(now, effects);
        let percent = if self.config.has_tier && !self.is_draining { self.waiting_percent() } else { 0 };
        let Some(over) = percent.checked_sub(SLOW_PERCENT) else { return self.answer_done(to, reply, effects) };
        let bytes_per_s = (BYTES_PER_S >> over.min(u64::from(u64::BITS - 1))).max(BYTES_PER_S_MIN);
        let due_us = self.tier.pace.wrote(now.mono_us, stream, bytes, bytes_per_s);
        if due_us <= now.mono_us {
            return self.answer_done(to, reply, effects);
        }
        self.stats.tier_slowed_total += 1;
        self.tier.pace.held.insert((due_us, self.stats.tier_slowed_total), (to, reply));
    }

    /// Gives the answers that are due; all of them when the tier keeps up again.
    pub(super) fn answer_slowed(&mut self, now: Now, effects: &mut Effects) {
        if self.tier.pace.is_quiet() {
            return;
        }
        let holds = !self.is_draining && self.waiting_percent() >= SLOW_PERCENT;
        let up_to_us = if holds { now.mono_us } else { u64::MAX };
        if !holds {
            self.tier.pace.even_us = BTreeMap::new();
        }
        while let Some(due) = self.tier.pace.held.first_entry().filter(|held| held.key().0 <= up_to_us) {
            let (to, reply) = due.remove();
            self.answer_done(to, reply, effects);
        }
    }
}

/// From here on the tier has records stored, and nothing else.
const HURRY_PERCENT: u64 = 70;
/// From here on whoever writes most is slowed.
const SLOW_PERCENT: u64 = 85;
/// What a stream may write then.
const BYTES_PER_S: u64 = 256 << 20;
const BYTES_PER_S_MIN: u64 = 8 << 10;
/// So long a stream may write faster than that.
const BURST_US: u64 = 100_000;
/// No answer is held longer: clients would take it for lost.
const HELD_US_MAX: u64 = 2_000_000;
/// With more streams than this all of them begin anew.
const STREAMS_MAX: usize = 64 << 10;
