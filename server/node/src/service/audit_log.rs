//! The tasks that write the audit log (docs/contributors/design/access.md#the-audit-log).
//!
//! They use ordinary appends, so a full log refuses them, and its last space stays with the operations that free some.
//! No request waits for them.

use std::time::Duration;

use bytes::Bytes;
use engine::event::{Append, BasinInfo, Op, Read, ReadLimits, ReadStart};
use futures_util::future::join_all;
use model::config::RetentionPolicy;
use model::record::{BatchBuilder, Span};
use model::{BasinConfig, Batch, Failure, Holder, Rejected, StreamConfig, StreamName};
use serde_json::json;
use telemetry::clock::now_ms;
use tokio::time::sleep;

use super::Services;
use crate::audit::{self, AuditStream};
use crate::auth::Access;
use crate::settings::Settings;
use crate::shutdown_phase::ShutdownPhase;

impl Services {
    /// Starts recording events if the settings enable the audit log. They wait for [`Self::run_audit_log`].
    pub fn enable_audit_log(&self, settings: &Settings) {
        if settings.audit_log {
            audit::enable(self.router.leaders().local_id(), settings.audit_change_rate.0);
        }
    }

    /// Aggregates and appends the events of this node. Never returns. Records are kept for `retention`, or else for
    /// the longer of their current retention and the default. Those from before `trim_before_ms` (Unix milliseconds)
    /// are removed.
    pub async fn run_audit_log(&self, retention: Option<RetentionPolicy>, trim_before_ms: Option<u64>) {
        if let Some(time_ms) = trim_before_ms {
            audit::request_trim(time_ms);
        }
        if audit::is_enabled() && self.router.basin(&audit::basin().name).is_some() {
            tracing::warn!(basin = audit::BASIN, "a basin hides the audit log; move its streams and delete it");
        }
        let aggregators = AuditStream::ALL.map(|stream| self.aggregate_attempts(stream));
        let writers = AuditStream::ALL.map(|stream| self.write_audit_stream(stream, retention));
        tokio::join!(join_all(aggregators), join_all(writers), self.trim_on_request());
    }

    /// Removes old records whenever the operator requests it, even if the audit log is no longer enabled.
    async fn trim_on_request(&self) {
        loop {
            let time_ms = audit::trim_requested().await;
            join_all(AuditStream::ALL.map(|stream| retry(stream, async move || self.trim(stream, time_ms).await)))
                .await;
        }
    }

    /// Removes the records of a stream from before `time_ms`. The trim is recorded like any other.
    async fn trim(&self, stream: AuditStream, time_ms: u64) -> Result<(), Failure> {
        let client = self.shard_client.authorized(&Access::INTERNAL);
        let target = self.router.target(&audit::basin(), StreamName::try_from(stream.name()).expect("a valid name"));
        let first_seq_num_from = async |start| {
            let limits = ReadLimits { count: Some(1), batches: 1, ..ReadLimits::default() };
            let read = client.request(Read::new(target.clone(), start, limits)).await?;
            Ok::<_, Failure>(read.batches.first().map_or(read.next_seq_num, |batch| batch.last.seq_num))
        };
        let first_seq_num = match first_seq_num_from(ReadStart::SeqNum(0)).await {
            Err(Failure::Rejected(Rejected::StreamNotFound(..))) => return Ok(()),
            result => result?,
        };
        let up_to = first_seq_num_from(ReadStart::Timestamp(time_ms)).await?;
        if up_to > first_seq_num {
            client.request(Op::Append(Append::new(target.clone(), trim_batch(up_to)))).await?;
            tracing::warn!(stream = stream.name(), count = up_to - first_seq_num, "removed audit records");
        }
        Ok(())
    }

    /// Closes the windows of a stream. A window stays open for a second for each record of the previous one, so a node
    /// writes at most one record per second on average.
    async fn aggregate_attempts(&self, stream: AuditStream) {
        let Some(window) = stream.window() else { return };
        loop {
            window.opened().await;
            let pause = sleep(Duration::from_secs(stream.close_window() as u64));
            if self.shutdown.phase() == ShutdownPhase::Serving {
                // A drain closes the window early, while the shards still accept appends.
                self.shutdown.run_until(ShutdownPhase::Draining, pause).await;
            } else {
                pause.await;
            }
        }
    }

    async fn write_audit_stream(&self, stream: AuditStream, retention: Option<RetentionPolicy>) {
        if !audit::is_enabled() {
            return;
        }
        let client = self.shard_client.authorized(&Access::INTERNAL);
        let basin = BasinInfo { default_retention: audit::RETENTION_DEFAULT, ..BasinInfo::clone(&audit::basin()) };
        let basin = basin.with_config(BasinConfig::default());
        let name = StreamName::try_from(stream.name()).expect("a valid name");
        // The records of principals have no size limit, because a flood would then remove those of others.
        let retention_bytes = (stream == AuditStream::AuthenticationFailures).then_some(FAILURES_BYTES);
        let config = StreamConfig { retention, retention_bytes, ..StreamConfig::default() };
        retry(stream, async || self.ensure_stream(client, &basin, name.clone(), &config).await.map(drop)).await;
        let target = self.router.target(&basin, name);
        let mut reported_count = 0;
        loop {
            let append = Append::new(target.clone(), batch_of(&stream.queue().next_batch().await));
            let lost_count = stream.queue().lost_total();
            if lost_count > reported_count {
                tracing::error!(stream = stream.name(), count = lost_count - reported_count, "audit records were lost");
                stream.push(json!({ "lost": lost_count - reported_count }), Holder::ANONYMOUS, now_ms());
                reported_count = lost_count;
            }
            retry(stream, async || client.request(Op::Append(append.clone())).await.map(drop)).await;
        }
    }
}

/// Repeats a write until it succeeds.
async fn retry(stream: AuditStream, write: impl AsyncFn() -> Result<(), Failure>) {
    let mut failures_count = 0;
    while let Err(error) = write().await {
        failures_count += 1;
        if failures_count % FAILURES_PER_WARNING == FAILURES_BEFORE_WARNING {
            tracing::warn!(stream = stream.name(), %error, "cannot write the audit log; keeping its records in memory");
        }
        sleep(RETRY_INTERVAL).await;
    }
}

fn batch_of(records: &[String]) -> Batch {
    let mut builder = BatchBuilder::new(Bytes::from(records.concat()));
    let mut start = 0;
    for record in records {
        let body = Span::new(start, record.len()).expect("a batch is small");
        builder.push(None, Span::default(), body).expect("the queue keeps to the limits of a batch");
        start += record.len();
    }
    builder.finish().expect("the queue returns at least one record")
}

fn trim_batch(up_to: u64) -> Batch {
    let mut builder = BatchBuilder::new([TRIM_HEADER, &up_to.to_be_bytes()].concat().into());
    let headers = Span::new(0, TRIM_HEADER.len()).expect("small");
    let body = Span::new(TRIM_HEADER.len(), size_of::<u64>()).expect("small");
    builder.push(None, headers, body).expect("a well formed command");
    builder.finish().expect("one record")
}

/// The encoded `AppendRecord.headers` of a trim command: an empty name and the value `trim`.
const TRIM_HEADER: &[u8] = b"\x12\x06\x12\x04trim";
/// The metered bytes that the stream of failed authentications retains.
const FAILURES_BYTES: u64 = 8 << 20;
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// An election is over sooner, and needs no warning.
const FAILURES_BEFORE_WARNING: u64 = 5;
const FAILURES_PER_WARNING: u64 = 60;
