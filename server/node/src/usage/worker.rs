//! Per-worker usage counters, flushed periodically to the shared totals.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::sync::Arc;

use engine::event::Appended;
use model::{BasinId, BasinName, StreamName};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::aggregator::UsageTotals;
use super::meter::{METERS_COUNT, Meter, MeterScope, minute_now};

/// The usage counters of one worker. Only the worker's thread accesses them.
pub struct WorkerMeters {
    totals: Arc<UsageTotals>,
    minute: Cell<u32>,
    account: RefCell<Counts>,
    basins: RefCell<BasinCounts>,
}

type Counts = Box<[u64; METERS_COUNT]>;

/// Per-basin counts since the last flush. Bounded by the number of basins.
#[derive(Default)]
struct BasinCounts {
    indexes: HashMap<BasinId, usize>,
    counts: Vec<(BasinName, Counts)>,
    /// The most recently used basin and its index, which usually saves the lookup.
    last: Option<(BasinId, usize)>,
}

/// The last minute in which an append operation was metered for each stream on a connection.
///
/// Tracks at most [`STREAMS_MAX`] streams. A connection that appends to more in one minute may have some counted twice.
#[derive(Debug, Default)]
pub struct MeteredMinutes(RefCell<HashMap<MeteredStream, u32>>);

/// Identifies a stream by a hash of its basin and name. A stream ID is unique only within its group, and the worker
/// does not know the group of a stream in a storage class.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct MeteredStream(u64);

impl MeteredStream {
    /// Returns the key of a basin's stream.
    #[must_use]
    pub fn new(basin: BasinId, stream: &StreamName) -> Self {
        Self(xxh3_64_with_seed(stream.as_str().as_bytes(), basin.0))
    }
}

impl WorkerMeters {
    /// Creates counters that flush into `totals`.
    #[must_use]
    pub fn new(totals: Arc<UsageTotals>) -> Self {
        let counts = || Box::new([0; METERS_COUNT]);
        Self { totals, minute: Cell::new(minute_now()), account: RefCell::new(counts()), basins: RefCell::default() }
    }

    /// Returns the current minute since the Unix epoch.
    #[must_use]
    pub const fn minute(&self) -> u32 {
        self.minute.get()
    }

    /// Increments an account-level meter.
    pub fn record_account(&self, meter: Meter) {
        self.account.borrow_mut()[meter.index()] += 1;
    }

    /// Adds `n` to a meter of a basin.
    pub fn record_basin(&self, id: BasinId, name: &BasinName, meter: Meter, n: u64) {
        self.basins.borrow_mut().counts_for(id, name)[meter.index()] += n;
    }

    /// Meters a durable append on a connection.
    pub fn record_append(
        &self,
        id: BasinId,
        name: &BasinName,
        counted: &MeteredMinutes,
        stream: MeteredStream,
        appended: &Appended,
        metered_bytes: u64,
    ) {
        let class = appended.class;
        let mut basins = self.basins.borrow_mut();
        let counts = basins.counts_for(id, name);
        counts[Meter::append_bytes(class).index()] += metered_bytes;
        if counted.mark_if_new(stream, self.minute()) {
            counts[Meter::append_ops(class).index()] += 1;
        }
    }

    /// Follows the clock and flushes periodically. Must be called every second.
    pub fn tick(&self, second: u32) {
        let minute = minute_now();
        if minute != self.minute.get() || second.is_multiple_of(FLUSH_INTERVAL_SECS) {
            self.flush();
            self.minute.set(minute);
        }
    }

    /// Moves all counts into the shared totals.
    pub fn flush(&self) {
        let minute = self.minute.get();
        let mut deltas = Vec::new();
        let mut take = |scope: &MeterScope, counts: &mut Counts| {
            for meter in Meter::all() {
                let n = std::mem::take(&mut counts[meter.index()]);
                if n > 0 {
                    deltas.push(((minute, scope.clone(), meter), n));
                }
            }
        };
        take(&MeterScope::Account, &mut self.account.borrow_mut());
        for (name, mut counts) in self.basins.take().counts {
            take(&MeterScope::Basin(name), &mut counts);
        }
        if !deltas.is_empty() {
            self.totals.add(deltas);
        }
    }
}

impl BasinCounts {
    fn counts_for(&mut self, id: BasinId, name: &BasinName) -> &mut Counts {
        let index = match self.last {
            Some((last, index)) if last == id => index,
            Some(_) | None => *self.indexes.entry(id).or_insert_with(|| {
                self.counts.push((name.clone(), Box::new([0; METERS_COUNT])));
                self.counts.len() - 1
            }),
        };
        self.last = Some((id, index));
        &mut self.counts[index].1
    }
}

impl MeteredMinutes {
    fn mark_if_new(&self, stream: MeteredStream, minute: u32) -> bool {
        let mut counted = self.0.borrow_mut();
        if counted.get(&stream) == Some(&minute) {
            return false;
        }
        if counted.len() >= STREAMS_MAX {
            counted.retain(|_, counted| *counted == minute);
            if counted.len() >= STREAMS_MAX {
                counted.clear();
            }
        }
        counted.insert(stream, minute);
        true
    }
}

/// Maximum interval between flushes, in seconds. Bounds the staleness of query results.
const FLUSH_INTERVAL_SECS: u32 = 2;
/// Maximum streams tracked per connection.
const STREAMS_MAX: usize = 256;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interleaved_basins_keep_separate_counts() {
        let mut basins = BasinCounts::default();
        let names = ["basin-one", "basin-two"].map(|name| BasinName::try_from(name).expect("a name"));
        for (number, n) in [(0, 1), (0, 10), (1, 100), (0, 1000), (1, 10_000), (1, 100_000)] {
            let id = BasinId(u64::try_from(number).expect("small"));
            basins.counts_for(id, &names[number])[0] += n;
        }
        let counted: Vec<_> = basins.counts.iter().map(|(name, counts)| (name.as_str(), counts[0])).collect();
        assert_eq!(counted, [("basin-one", 1011), ("basin-two", 110_100)]);
    }

    #[test]
    fn a_minute_of_appends_counts_once_for_a_connection_and_stream() {
        let counted = MeteredMinutes::default();
        let a = MeteredStream(1);
        let b = MeteredStream(2);
        let seen = [(a, 5), (a, 5), (b, 5), (a, 6), (b, 5), (b, 6)]
            .map(|(stream, minute)| counted.mark_if_new(stream, minute));
        assert_eq!(seen, [true, false, true, true, false, true]);
        for stream in 0..3 * STREAMS_MAX as u64 {
            counted.mark_if_new(MeteredStream(stream), 7);
        }
        assert!(counted.0.borrow().len() <= STREAMS_MAX);
    }
}
