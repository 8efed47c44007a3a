//! Idempotent appends outside a session. Concurrent appends are not ordered, so each takes its own writer from a pool.

mod requester;
mod safe_retry;

use std::sync::{Arc, Mutex};

use tokio::time::Instant;

use self::requester::Requester;
pub(crate) use self::safe_retry::offer_retry;
use crate::error::{Error, Outcome, Result};
use crate::error_code::ErrorCode;
use crate::position::AppendAck;
use crate::record::{AppendRecord, Conditions, check_batch, share_batch};
use crate::runtime::lock;
use crate::stream_cache::{KnownStream, Secrets, StreamKey};
use crate::target::{Location, Target};
use crate::window::Window;

/// The stream of a handle's last append. It outlasts an eviction from the client's cache.
#[derive(Debug, Default)]
pub(crate) struct Appender(Mutex<Option<Arc<KnownStream>>>);

impl Appender {
    pub(crate) async fn append(
        &self,
        target: &Target,
        records: Vec<AppendRecord>,
        conditions: Conditions,
        idempotency_key: Option<String>,
    ) -> Result<AppendAck> {
        check_batch(&records)?;
        target.caller.check_epoch(conditions.epoch).await?;
        let key = match idempotency_key {
            Some(text) => Some(target.caller.check_key(text).await?),
            None => None,
        };
        let has_trim = records.iter().any(AppendRecord::is_trim);
        let mut window = Window::default();
        window.push(share_batch(records), conditions, key);
        let requester = Requester::new(target);
        let mut append =
            PendingAppend { handle: self, target, requester, window, has_trim, known: None, relocations: 0 };
        append.run().await.map_err(|error| match append.known {
            Some(known) => offer_retry(error, target, known.id, append.window),
            None => error,
        })
    }
}

struct PendingAppend<'a> {
    handle: &'a Appender,
    target: &'a Target,
    requester: Requester<'a>,
    window: Window,
    /// A trim would delete the records of a newer stream, so it locates once, without the cache, and keeps that ID.
    has_trim: bool,
    /// The source of the window's writer. It never changes while the batch may be stored.
    known: Option<Arc<KnownStream>>,
    relocations: u32,
}

impl PendingAppend<'_> {
    async fn run(&mut self) -> Result<AppendAck> {
        loop {
            let error = match self.attempt().await {
                Ok(ack) => return Ok(ack),
                Err(error) => self.window.fail_attempt(error),
            };
            let may_relocate = self.known.is_some() && !self.has_trim;
            if may_relocate && error.outcome() == Outcome::NoEffect && suggests_stale_cache(&error) {
                self.known = None;
                self.relocations += 1;
                if self.relocations <= RELOCATIONS_MAX {
                    continue;
                }
            }
            self.requester.attempts.retry(error).await?;
        }
    }

    async fn attempt(&mut self) -> Result<AppendAck> {
        let secrets = self.requester.secrets().await?;
        let keeps_stream = self.has_trim || self.window.outcome(0) == Outcome::Unknown;
        let known = match self.known.take().filter(|known| keeps_stream || *known.secrets == secrets) {
            Some(known) => known,
            None => self.choose_writer(&secrets).await?,
        };
        let known = self.known.insert(known);
        let ack = self.requester.append(&secrets, known.id, &mut self.window).await?;
        known.acknowledge(self.window.writer(), ack.tail.seq_num);
        Ok(ack)
    }

    async fn choose_writer(&mut self, secrets: &Secrets) -> Result<Arc<KnownStream>> {
        let kept = lock(&self.handle.0).clone();
        let known = match kept.filter(|known| *known.secrets == *secrets && self.may_use(known)) {
            Some(known) => known,
            None => self.find_stream(secrets).await?,
        };
        let (writer, tail) = known.take_writer();
        self.window.set_writer(writer);
        self.window.set_tail(tail);
        self.requester.attempts.set_route(Arc::clone(&known.route));
        Ok(known)
    }

    /// Tries the client's cache, and then the server.
    async fn find_stream(&mut self, secrets: &Secrets) -> Result<Arc<KnownStream>> {
        let Target { caller, basin, stream, .. } = self.target;
        let key = StreamKey { secrets: Arc::new(secrets.clone()), basin: basin.clone(), stream: stream.clone() };
        let cached = lock(&caller.streams).get(&key);
        let known = if let Some(known) = cached.filter(|known| self.may_use(known)) {
            known
        } else {
            let response = Box::pin(self.requester.locate(secrets)).await?;
            let Location { stream_id, tail } = Location::new(&response)?;
            let route = self.target.learn_nodes(&response);
            lock(&caller.streams).put(key, stream_id, tail.seq_num, route)
        };
        *lock(&self.handle.0) = Some(Arc::clone(&known));
        Ok(known)
    }

    fn may_use(&self, known: &KnownStream) -> bool {
        !self.has_trim && self.relocations == 0 && known.is_current(Instant::now())
    }
}

/// Returns true if an append could succeed with the current ID and tail, and another writer.
fn suggests_stale_cache(error: &Error) -> bool {
    use ErrorCode::{OutcomeUnknown, StreamDeletionPending, StreamNotFound, WriterConflict};
    matches!(error.code(), StreamNotFound | StreamDeletionPending | OutcomeUnknown | WriterConflict)
}

/// An append locates its stream again this often without counting a failure.
const RELOCATIONS_MAX: u32 = 8;
