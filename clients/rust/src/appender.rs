//! Idempotent unary appends. Concurrent appends are not ordered, so each takes its own writer from a pool.

use std::sync::{Arc, Mutex};

use tokio::time::Instant;

use crate::caller::{Attempts, Idempotency};
use crate::codec;
use crate::error::{Error, Outcome, Result};
use crate::error_code::ErrorCode;
use crate::proto::Intent;
use crate::record::{AppendAck, Conditions, check_batch};
use crate::record::{AppendRecord, share_batch};
use crate::runtime::lock;
use crate::target::Target;
use crate::watchdog::Transfer;
use crate::window::{TAIL_AGE_MAX, Window};

/// The writers of a stream handle, once the stream has been located.
#[derive(Debug, Default)]
pub(crate) struct Appender(Mutex<Option<WriterPool>>);

#[derive(Debug)]
struct WriterPool {
    stream_id: u64,
    tail: u64,
    tail_seen_at: Instant,
    /// Writers without an unacknowledged batch.
    idle: Vec<Window>,
}

/// A writer that is in use. It is dropped if its append fails or is cancelled.
struct ActiveWriter {
    stream_id: u64,
    window: Window,
}

impl Appender {
    pub(crate) async fn append(
        &self,
        target: &Target,
        records: Vec<AppendRecord>,
        conditions: Conditions,
    ) -> Result<AppendAck> {
        check_batch(&records)?;
        let records = share_batch(records);
        let pooled = self.take_pooled(Instant::now());
        if let Some(mut writer) = pooled {
            writer.window.push(Arc::clone(&records), conditions.clone());
            match self.send(target, writer).await {
                // Another stream may have the name by now.
                Err(error) if error.code() == ErrorCode::StreamNotFound && error.outcome() == Outcome::NoEffect => {}
                result => return result,
            }
        }
        let mut writer = self.locate(target).await?;
        writer.window.push(records, conditions);
        self.send(target, writer).await
    }

    /// Returns a writer, unless the stream must be located first.
    fn take_pooled(&self, now: Instant) -> Option<ActiveWriter> {
        lock(&self.0).as_mut().filter(|pool| now - pool.tail_seen_at < TAIL_AGE_MAX).map(WriterPool::take)
    }

    async fn locate(&self, target: &Target) -> Result<ActiveWriter> {
        let location = target.locate(Intent::Append).await.map_err(|error| error.with_outcome(Outcome::NoEffect))?;
        let stream_id = location.stream_id;
        let tail = location.tail.seq_num;
        let mut pool = lock(&self.0);
        let idle = pool.take().filter(|pool| pool.stream_id == stream_id).map(|pool| pool.idle).unwrap_or_default();
        Ok(pool.insert(WriterPool { stream_id, tail, tail_seen_at: Instant::now(), idle }).take())
    }

    async fn send(&self, target: &Target, mut writer: ActiveWriter) -> Result<AppendAck> {
        let transfer = Transfer::Upload(writer.window.oldest_bytes());
        let mut attempts =
            target.caller.attempts(Idempotency::Idempotent).leaving_suspects(true).with_transfer(transfer);
        let ack = loop {
            match writer.attempt(target, &mut attempts).await {
                Ok(ack) => break ack,
                Err(error) => target.retry_append(&mut attempts, &mut writer.window, writer.stream_id, error).await?,
            }
        };
        if let Some(pool) = lock(&self.0).as_mut().filter(|pool| pool.stream_id == writer.stream_id) {
            pool.tail = ack.tail.seq_num;
            pool.tail_seen_at = Instant::now();
            if pool.idle.len() < IDLE_WRITERS_MAX {
                pool.idle.push(writer.window);
            }
        }
        Ok(ack)
    }
}

impl WriterPool {
    fn take(&mut self) -> ActiveWriter {
        let mut window = self.idle.pop().unwrap_or_else(Window::new);
        window.set_tail(self.tail);
        ActiveWriter { stream_id: self.stream_id, window }
    }
}

impl ActiveWriter {
    async fn attempt(&mut self, target: &Target, attempts: &mut Attempts) -> Result<AppendAck> {
        let channel = attempts.connect().await?;
        let message = self.window.next_unsent().ok_or_else(|| Error::closed("the writer has no batch"))?;
        let call = Box::pin(codec::append(channel, target.address(message, self.stream_id)));
        let response = attempts.watchdog().guard(call).await?;
        attempts.record_progress();
        attempts.record_leader(&response.leader);
        attempts.record_worker(response.worker_hint);
        self.window.acknowledge(&response)
    }
}

/// Further writers are dropped when their append completes.
const IDLE_WRITERS_MAX: usize = 1024;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stream_is_located_again_before_the_server_can_forget_what_followed_its_tail() {
        let start = Instant::now();
        let pool = WriterPool { stream_id: 1, tail: 5, tail_seen_at: start, idle: Vec::new() };
        let appender = Appender(Mutex::new(Some(pool)));
        let has_writer =
            |minutes: u64| appender.take_pooled(start + std::time::Duration::from_secs(60 * minutes)).is_some();
        assert_eq!([1, 14].map(has_writer), [true, false]);
    }
}
