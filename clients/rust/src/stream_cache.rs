//! The cache with which a new handle appends without locating its stream, and without a new writer.
//!
//! It approximates LRU with two generations. A stream that is used moves to the young one. When that is full, or older
//! than a usable tail, it replaces the old one.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::{fmt, mem};

use http::HeaderValue;
use tokio::time::Instant;

use crate::router::Route;
use crate::runtime::lock;
use crate::window::{IdleWriter, TAIL_AGE_MAX};

/// The credentials of one attempt.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(crate) struct Secrets {
    pub(crate) token: Option<HeaderValue>,
    pub(crate) encryption_key: Option<HeaderValue>,
}

/// It has the secrets, because tokens with automatic prefixes give one name to different streams.
#[derive(Debug, PartialEq, Eq, Hash)]
pub(crate) struct StreamKey {
    pub(crate) secrets: Arc<Secrets>,
    pub(crate) basin: String,
    pub(crate) stream: String,
}

#[derive(Default)]
pub(crate) struct StreamCache {
    young: HashMap<StreamKey, Arc<KnownStream>>,
    old: HashMap<StreamKey, Arc<KnownStream>>,
    rotated_at: Option<Instant>,
    /// The streams of a Raft group share a route, so one response redirects them all to a new leader.
    groups: HashMap<u64, Arc<Mutex<Route>>>,
    /// Consecutive streams with the same secrets share one copy of them.
    last_secrets: Arc<Secrets>,
}

/// A stream that has been located. It may have been deleted since.
#[derive(Debug)]
pub(crate) struct KnownStream {
    pub(crate) id: u64,
    pub(crate) secrets: Arc<Secrets>,
    pub(crate) route: Arc<Mutex<Route>>,
    writers: Mutex<WriterPool>,
}

#[derive(Debug)]
struct WriterPool {
    tail: u64,
    tail_seen_at: Instant,
    idle: Vec<IdleWriter>,
}

impl StreamCache {
    pub(crate) fn get(&mut self, key: &StreamKey) -> Option<Arc<KnownStream>> {
        if let Some(known) = self.young.get(key) {
            return Some(Arc::clone(known));
        }
        let (key, known) = self.old.remove_entry(key)?;
        self.insert(key, Arc::clone(&known));
        Some(known)
    }

    /// Records a location. The stream keeps its writers unless its ID has changed.
    pub(crate) fn put(&mut self, key: StreamKey, id: u64, tail: u64, located: Route) -> Arc<KnownStream> {
        let route = Arc::clone(self.groups.entry(id >> 32).or_default());
        lock(&route).replace_nodes(located);
        if let Some(known) = self.get(&key).filter(|known| known.id == id) {
            lock(&known.writers).set_tail(tail);
            return known;
        }
        if key.secrets != self.last_secrets {
            self.last_secrets = key.secrets;
        }
        let secrets = Arc::clone(&self.last_secrets);
        let writers = Mutex::new(WriterPool { tail, tail_seen_at: Instant::now(), idle: Vec::new() });
        let known = Arc::new(KnownStream { id, secrets: Arc::clone(&secrets), route, writers });
        self.insert(StreamKey { secrets, ..key }, Arc::clone(&known));
        known
    }

    fn insert(&mut self, key: StreamKey, known: Arc<KnownStream>) {
        if self.young.len() == GENERATION_STREAMS_MAX || self.rotated_at.is_none_or(|at| at.elapsed() > TAIL_AGE_MAX) {
            self.old = mem::take(&mut self.young);
            self.rotated_at = Some(Instant::now());
        }
        self.young.insert(key, known);
    }
}

impl fmt::Debug for StreamCache {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("StreamCache")
    }
}

impl KnownStream {
    /// Returns true if a first attempt may use the tail.
    pub(crate) fn is_current(&self, now: Instant) -> bool {
        now - lock(&self.writers).tail_seen_at < TAIL_AGE_MAX
    }

    /// Returns a writer for one batch, and a recent tail.
    pub(crate) fn take_writer(&self) -> (IdleWriter, u64) {
        let mut writers = lock(&self.writers);
        (writers.idle.pop().unwrap_or_else(IdleWriter::new), writers.tail)
    }

    /// Takes back the writer of a stored batch. After a failure or a cancellation the writer is dropped instead,
    /// because a delayed attempt could still use its batch number.
    pub(crate) fn acknowledge(&self, writer: IdleWriter, tail: u64) {
        let mut writers = lock(&self.writers);
        writers.set_tail(tail);
        if writers.idle.len() < IDLE_WRITERS_MAX {
            writers.idle.push(writer);
        }
    }
}

impl WriterPool {
    fn set_tail(&mut self, tail: u64) {
        self.tail = tail;
        self.tail_seen_at = Instant::now();
    }
}

/// The cache has at least this many of the streams that were used last, and at most twice as many.
const GENERATION_STREAMS_MAX: usize = 1 << 17;
/// Further writers of a stream are dropped when their append completes.
const IDLE_WRITERS_MAX: usize = 1024;

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn key(number: usize) -> StreamKey {
        StreamKey { secrets: Arc::default(), basin: String::new(), stream: number.to_string() }
    }

    #[test]
    fn stream_is_located_again_before_the_server_can_forget_what_followed_its_tail() {
        let known = StreamCache::default().put(key(0), 1, 5, Route::default());
        let is_current = |minutes: u64| known.is_current(Instant::now() + Duration::from_secs(60 * minutes));
        assert_eq!([1, 14].map(is_current), [true, false]);
    }

    #[test]
    fn stream_is_evicted_unless_it_is_used_in_each_generation() {
        let mut cache = StreamCache::default();
        let known = cache.put(key(0), 1, 0, Route::default());
        (1..=GENERATION_STREAMS_MAX).for_each(|number| cache.insert(key(number), Arc::clone(&known)));
        assert!(cache.get(&key(0)).is_some());
        cache.rotated_at = None;
        cache.insert(key(usize::MAX), known);
        assert_eq!([0, 1].map(|number| cache.get(&key(number)).is_some()), [true, false]);
    }

    #[test]
    fn writers_stay_with_their_stream_id() {
        let mut cache = StreamCache::default();
        cache.put(key(0), 1, 0, Route::default()).acknowledge(IdleWriter::new(), 1);
        let idle_count = |id| lock(&cache.put(key(0), id, 0, Route::default()).writers).idle.len();
        assert_eq!([1, 2].map(idle_count), [1, 0]);
    }
}
