//! Event trace of a run: a hash over all events, the most recent events in memory, and an optional sink for all of
//! them.

use std::collections::VecDeque;
use std::fmt;

use xxhash_rust::xxh3::Xxh3;

/// One traced event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TraceEntry {
    /// Microseconds since the start of the run.
    pub at_us: u64,
    /// Node and shard numbers.
    pub location: (u16, u16),
    /// Name of the event.
    pub label: &'static str,
    /// Three values whose meaning depends on `label`.
    pub details: [u64; 3],
}

impl fmt::Display for TraceEntry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { at_us, location: (node, shard), label, details: [a, b, c] } = self;
        write!(f, "{:>12}.{:06} n{node}s{shard} {label:<28} {a} {b} {c}", at_us / 1_000_000, at_us % 1_000_000)
    }
}

/// Callback that receives every entry.
pub type TraceSink = Box<dyn FnMut(&TraceEntry)>;

/// The trace of a run.
pub struct Trace {
    hash: Xxh3,
    count: u64,
    last: VecDeque<TraceEntry>,
    sink: Option<TraceSink>,
}

impl fmt::Debug for Trace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Trace").field("count", &self.count).finish_non_exhaustive()
    }
}

impl Trace {
    /// Creates an empty trace. `sink` receives every entry.
    #[must_use]
    pub fn new(sink: Option<TraceSink>) -> Self {
        Self { hash: Xxh3::new(), count: 0, last: VecDeque::with_capacity(LAST_MAX), sink }
    }

    /// Adds an entry.
    pub fn push(&mut self, entry: TraceEntry) {
        let mut raw = [0u8; 36];
        raw[..8].copy_from_slice(&entry.at_us.to_le_bytes());
        raw[8..10].copy_from_slice(&entry.location.0.to_le_bytes());
        raw[10..12].copy_from_slice(&entry.location.1.to_le_bytes());
        for (at, detail) in entry.details.iter().enumerate() {
            raw[12 + at * 8..20 + at * 8].copy_from_slice(&detail.to_le_bytes());
        }
        self.hash.update(&raw);
        self.hash.update(entry.label.as_bytes());
        self.count += 1;
        if self.last.len() == LAST_MAX {
            self.last.pop_front();
        }
        self.last.push_back(entry);
        if let Some(sink) = &mut self.sink {
            sink(&entry);
        }
    }

    /// Adds written or returned bytes to the hash, without creating an entry.
    pub fn absorb(&mut self, bytes: &[u8]) {
        self.hash.update(bytes);
    }

    /// Returns the hash over the whole trace.
    #[must_use]
    pub fn hash(&self) -> u64 {
        self.hash.digest()
    }

    /// Returns the number of entries.
    #[must_use]
    pub const fn count(&self) -> u64 {
        self.count
    }

    /// Returns the most recent entries.
    pub fn last(&self) -> impl Iterator<Item = &TraceEntry> {
        self.last.iter()
    }
}

/// Number of recent entries kept for violation reports.
const LAST_MAX: usize = 60;
