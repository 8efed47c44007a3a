//! The scheduling of batch validation.
//!
//! A worker shares its thread with other connections and usually with a shard, so it validates only cheap batches
//! itself. A batch that needs much decompression goes to a helper thread. Its connection waits
//! meanwhile, which keeps the order.

use bytes::Bytes;
use engine::driver::cluster_clock::{self, WallClock};
use model::kafka::{BatchHeader, Compression, KafkaBatch};
use node::offload::{JobQueue, offload};
use records::{InvalidBatch, Rules, Timestamping, validate, validate_within};
use registry::TopicConfig;

use crate::context::RequestContext;

/// Validates the records of one partition against the configuration of its topic.
pub(super) async fn validate_batch(
    cx: &RequestContext,
    config: &TopicConfig,
    bytes: Bytes,
) -> Result<KafkaBatch, InvalidBatch> {
    let rules = rules(config, cx.version);
    let mut budget = INLINE_WORK_MAX;
    if !is_probably_expensive(&bytes)
        && let Some(result) = validate_within(&bytes, &rules, &mut budget)
    {
        return result;
    }
    offload(JobQueue::KafkaBatches(cx.budget.holder()), move || validate(bytes, &rules)).await
}

fn rules(config: &TopicConfig, version: i16) -> Rules {
    let now_ms = cluster_clock::now_ms().cast_signed();
    // During a step of the system clock, a producer may agree with either time.
    let system_ms = WallClock::System.now_ms().cast_signed();
    let latest_ms = now_ms.max(system_ms).saturating_add(config.timestamp_after_max_ms);
    // The default limit is the largest number, which also allows negative timestamps.
    let earliest_ms = now_ms
        .min(system_ms)
        .checked_sub(config.timestamp_before_max_ms)
        .filter(|_| config.timestamp_before_max_ms < i64::MAX);
    let timestamping = if config.is_log_append_time {
        Timestamping::LogAppendTime(now_ms)
    } else {
        Timestamping::CreateTime(earliest_ms.unwrap_or(i64::MIN)..=latest_ms)
    };
    Rules {
        batch_bytes_max: config.max_message_bytes as usize,
        requires_key: config.compacts,
        allows_zstd: version >= ZSTD_VERSION,
        compression: config.compression,
        timestamping,
    }
}

/// Returns true if an attempt on the worker's thread would probably exceed its budget, and be wasted.
fn is_probably_expensive(batch: &[u8]) -> bool {
    batch.len() > INLINE_WORK_MAX / 4
        && BatchHeader::parse(batch).is_ok_and(|header| header.compression != Compression::None)
}

/// The work that a worker does for one batch, in the units of `records::validate_within`.
/// It takes up to about a millisecond.
const INLINE_WORK_MAX: usize = 256 << 10;
/// The first version of the request that allows Zstandard.
const ZSTD_VERSION: i16 = 7;
