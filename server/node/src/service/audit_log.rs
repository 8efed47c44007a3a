//! The tasks that write the audit log (ADR 0079).
//!
//! They use ordinary appends, so a full log refuses them, and its last space stays with the operations that free some.
//! No request waits for them.

use std::time::Duration;

use bytes::Bytes;
use engine::event::{Append, Op};
use futures_util::future::join_all;
use model::config::RetentionPolicy;
use model::record::{BatchBuilder, Span};
use model::{Batch, Failure, StreamConfig, StreamName};
use serde_json::json;
use telemetry::clock::now_ms;
use tokio::time::sleep;

use super::Services;
use super::streams::ensure_stream;
use crate::audit::{self, AuditStream};
use crate::auth::Access;
use crate::settings::Settings;
use crate::shutdown_phase::ShutdownPhase;

impl Services {
    /// Starts recording events if the settings enable the audit log. They wait for [`Self::run_audit_log`].
    pub fn enable_audit_log(&self, settings: &Settings) {
        if settings.audit_log {
            audit::enable(self.router.leaders().local_id());
        }
    }

    /// Aggregates and appends the events of this node. Never returns. Records are kept for `retention_days`, or forever
    /// if that is 0.
    pub async fn run_audit_log(&self, retention_days: u32) {
        let retention = match retention_days {
            0 => RetentionPolicy::Infinite,
            days => RetentionPolicy::AgeSecs(u64::from(days) * 86_400),
        };
        if audit::is_enabled() && self.router.basin(&audit::basin().name).is_some() {
            tracing::warn!(basin = audit::BASIN, "a basin hides the audit log; move its streams and delete it");
        }
        let aggregators = AuditStream::ALL.map(|stream| self.aggregate_attempts(stream));
        let writers = AuditStream::ALL.map(|stream| self.write_audit_stream(stream, retention));
        tokio::join!(join_all(aggregators), join_all(writers));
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

    async fn write_audit_stream(&self, stream: AuditStream, retention: RetentionPolicy) {
        if !audit::is_enabled() {
            return;
        }
        let (client, basin) = (self.shard_client.authorized(&Access::INTERNAL), audit::basin());
        let name = StreamName::try_from(stream.name()).expect("a valid name");
        // Changes have no limit on their size, because whoever reached it could remove the record of an earlier one.
        let retention_bytes = (stream != AuditStream::Changes).then_some(ATTEMPTS_BYTES);
        let config = StreamConfig { retention: Some(retention), retention_bytes, ..StreamConfig::default() };
        retry(stream, async || ensure_stream(client, &self.router, &basin, name.clone(), &config).await.map(drop))
            .await;
        let (target, mut reported_count) = (self.router.target(&basin, name), 0);
        loop {
            let append = Append::new(target.clone(), batch_of(&stream.queue().next_batch().await));
            let lost_count = stream.queue().lost_total();
            if lost_count > reported_count {
                tracing::error!(stream = stream.name(), count = lost_count - reported_count, "audit records were lost");
                stream.push(json!({ "lost": lost_count - reported_count }), now_ms());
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
    let (mut builder, mut start) = (BatchBuilder::new(Bytes::from(records.concat())), 0);
    for record in records {
        let body = Span::new(start, record.len()).expect("a batch is small");
        builder.push(None, Span::default(), body).expect("the queue keeps to the limits of a batch");
        start += record.len();
    }
    builder.finish().expect("the queue returns at least one record")
}

/// The metered bytes that each stream of failed attempts retains.
const ATTEMPTS_BYTES: u64 = 8 << 20;
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// An election is over sooner, and needs no warning.
const FAILURES_BEFORE_WARNING: u64 = 5;
const FAILURES_PER_WARNING: u64 = 60;
