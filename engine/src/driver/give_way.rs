//! While appends go on, the tier moves its bulk in small parts, and between two of them lets go first whoever waits for the disk or the processor
//! (docs/adr/0034). To be nice is not enough: the kernel lets a thread that runs end its slice, some milliseconds, and a device answers in order.
//!
//! Promise: the tier does not fall behind for it. It gives way only while it gains on the log, and gets on by the clock.

use std::io;
use std::ops::Range;
use std::sync::{Arc, PoisonError};
use std::thread::yield_now;

use model::ShardId;

use super::clock::Clock;
use super::mailbox::Inbox;

/// Of one chunk, while it is made or written.
#[derive(Debug)]
pub struct GiveWay {
    beside: Beside,
    begun_us: u64,
    /// What the shard had written by then.
    written_bytes: u64,
    /// What has been moved of the chunk since.
    done_bytes: u64,
}

/// What goes on beside the work that is done for a shard.
#[derive(Debug, Clone)]
pub(super) struct Beside {
    pub(super) shard: ShardId,
    pub(super) clock: Clock,
    /// Of all shards of the node.
    pub(super) inboxes: Arc<[Arc<Inbox>]>,
}

impl Beside {
    pub(super) fn inbox(&self) -> &Inbox {
        &self.inboxes[usize::from(self.shard.0)]
    }
}

impl GiveWay {
    pub(super) fn begin(beside: Beside) -> Self {
        let (begun_us, written_bytes) = (beside.clock.mono_us(), beside.inbox().appends.written_bytes());
        Self { beside, begun_us, written_bytes, done_bytes: 0 }
    }

    /// Has so many bytes of the chunk moved, part after part. All but the last are whole blocks.
    ///
    /// # Errors
    /// The first that `part` has.
    pub fn in_parts(&mut self, bytes: usize, mut part: impl FnMut(Range<usize>) -> io::Result<()>) -> io::Result<()> {
        let mut start = 0;
        while start < bytes {
            let part_bytes = if self.pause() { SMALL_PART_BYTES } else { PART_BYTES };
            let end = bytes.min(start + part_bytes);
            part(start..end)?;
            self.done_bytes += (end - start) as u64;
            start = end;
        }
        Ok(())
    }

    /// The same for a read of the log. While they give way, the chunks of a shard take turns at that.
    pub(super) fn read(&mut self, bytes: usize, part: impl FnMut(Range<usize>) -> io::Result<()>) -> io::Result<()> {
        let beside = self.beside.clone();
        let _turn = self.is_due().then(|| beside.inbox().tier_reads.lock().unwrap_or_else(PoisonError::into_inner));
        self.in_parts(bytes, part)
    }

    /// Lets others have the processor, if that is due.
    pub(super) fn pause(&self) -> bool {
        let is_due = self.is_due();
        if is_due {
            yield_now();
        }
        is_due
    }

    fn is_due(&self) -> bool {
        let now_us = self.beside.clock.mono_us();
        let grown_bytes = self.beside.inbox().appends.written_bytes() - self.written_bytes;
        let progress = Progress { done_bytes: self.done_bytes, grown_bytes, taken_us: now_us - self.begun_us };
        progress.is_enough() && self.beside.inboxes.iter().any(|inbox| inbox.appends.go_on(now_us))
    }
}

/// Of a chunk and of the log, since the chunk was begun.
struct Progress {
    done_bytes: u64,
    grown_bytes: u64,
    taken_us: u64,
}

impl Progress {
    fn is_enough(&self) -> bool {
        let Self { done_bytes, grown_bytes, taken_us } = self;
        GRACE_BYTES + done_bytes >= (GAIN_MIN * grown_bytes).max(BYTES_PER_US_MIN * taken_us)
    }
}

/// What an append may have to wait for.
const SMALL_PART_BYTES: usize = 128 << 10;
/// Otherwise. A file system that is far away takes so much in pieces that are on their way together.
const PART_BYTES: usize = 4 << 20;
/// A chunk is made so many times as fast as the log grows,
const GAIN_MIN: u64 = 2;
/// and this fast where others would leave it no processor at all,
const BYTES_PER_US_MIN: u64 = 32;
/// but for so much.
const GRACE_BYTES: u64 = 4 << 20;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_are_small_while_any_shard_has_appends_and_the_log_does_not_run_away() {
        let inboxes = [(); 2].map(|()| Arc::new(Inbox::new(Vec::new()).expect("an eventfd")));
        let beside = Beside { shard: ShardId(0), clock: Clock::start(), inboxes: inboxes.clone().into() };
        // So far ahead that the clock has no say.
        let mut give_way = GiveWay { done_bytes: 1 << 40, ..GiveWay::begin(beside) };
        let mut parts_kib = || {
            let mut parts = Vec::new();
            let note = |part: Range<usize>| {
                parts.push((part.start >> 10, part.end >> 10));
                Ok(())
            };
            give_way.read(300 << 10, note).expect("no part fails");
            parts
        };
        assert_eq!(parts_kib(), [(0, 300)]);
        inboxes[1].appends.came(u64::MAX / 2);
        assert_eq!(parts_kib(), [(0, 128), (128, 256), (256, 300)]);
        inboxes[0].appends.wrote(1 << 40);
        assert_eq!(parts_kib(), [(0, 300)]);
    }

    #[test]
    fn a_chunk_gives_way_only_while_it_gains_on_the_log_and_gets_on() {
        let is_enough = |done_mib: u64, grown_mib: u64, taken_ms: u64| {
            Progress { done_bytes: done_mib << 20, grown_bytes: grown_mib << 20, taken_us: taken_ms * 1000 }.is_enough()
        };
        assert!(is_enough(0, 0, 0), "at first");
        assert!(is_enough(30, 3, 200), "beside lone appends");
        assert!(!is_enough(30, 20, 200), "beside bulk");
        assert!(!is_enough(1, 0, 200), "on a machine that has no processor to spare");
        assert!(is_enough(5, 0, 220), "until it has made up for that");
    }
}
