//! Idempotent appends: replies to the retries of writers, and evicts idle writers (ADR 0084).
//!
//! The worker and the client rely on one rule of sessions: if a batch fails without effect, so do all later ones. The
//! session continues after a retry that is recognized here, so the reply to that retry must never become such a failure
//! unless the later batches are lost too.

use std::sync::Arc;

use model::Unavailable;
use model::planted_bugs::planted;
use model::writer::AppendWriter;

use crate::event::{Append, AppendTimes, Appended, Reply, ReplyTo};
use crate::shard::Dispatcher;
use crate::shard::groups::lookup::{PendingFailure, StreamRef};
use crate::shard::groups::now_s;
use crate::shard::groups::step::Step;
use crate::shard::log::space::WritePurpose;
use crate::stream::writers::StoredBatch;

impl Dispatcher {
    /// Returns the stream and the stored batch if `append` is a retry, and `None` if its writer permits it.
    pub(super) fn find_original(
        step: &Step<'_>,
        append: &Append,
        writer: &AppendWriter,
    ) -> Result<Option<(StreamRef, StoredBatch)>, PendingFailure> {
        let stream_ref = step.groups.require_stream(step.cx, &append.target)?;
        let stream = step.groups.stream(stream_ref);
        if append.batch.cipher() != stream.applied.cipher {
            // The caller rejects the batch. The worker then encrypts it, which changes its fingerprint.
            return Ok(None);
        }
        let tail = stream.next().seq_num;
        let writers = stream.applied.writers();
        match writers.check(stream.staged_batches(), tail, writer) {
            Ok(original) => Ok(planted!(original, ConditionsBeforeRetry =>
                original.filter(|_| append.match_seq_num.is_none_or(|expected| expected == tail)))
            .map(|original| (stream_ref, original))),
            // Only a session keeps its batches in order.
            Err(_) if append.session.is_none() && writers.is_early(stream.staged_batches(), tail, writer) => {
                Err((Unavailable::EarlyBatch.into(), step.groups.apply_point(stream_ref)))
            }
            Err(rejected) => Err((rejected.into(), step.groups.apply_point(stream_ref))),
        }
    }

    /// Acknowledges a retry once its original is as durable as any acknowledged batch.
    pub(super) fn acknowledge_retry(
        &mut self,
        step: &mut Step<'_>,
        stream_ref: StreamRef,
        original: StoredBatch,
        to: ReplyTo,
        arrived_us: u64,
    ) -> Result<(), PendingFailure> {
        let stream = step.groups.stream(stream_ref);
        let config = Arc::clone(stream.config());
        let now_us = step.now.mono_us;
        let end = original.end();
        let times = AppendTimes { arrived_us, admitted_us: now_us, submitted_us: now_us, durable_us: now_us };
        let trim_point = stream.applied.trim_point;
        let class = step.cx.config.class_of(&config);
        // This node may have been deposed, so it reports the tail that the original has caused.
        let appended =
            Appended { start: original.first, end, tail: end, trim_point, stream: stream_ref.id, class, times };
        if end.seq_num <= stream.applied.tail.seq_num {
            self.replicator.reply_committed(&step.cx.config, to, Reply::Appended(appended), step.effects);
        } else {
            self.check_space(step, step.groups[stream_ref.slot].id, WritePurpose::Data)?;
            // The reply to an unchanged configuration succeeds or fails with the entries around it.
            step.stage_configure(stream_ref, config, Some((to, Reply::Appended(appended))));
        }
        step.cx.stats.duplicate_batches_total += 1;
        Ok(())
    }

    /// Evicts a limited number of idle writers, whether or not this node leads their groups.
    pub(super) fn evict_idle_writers(step: &mut Step<'_>) {
        let Some(cutoff_s) = now_s(step.now).checked_sub(step.cx.config.writer_idle_s) else { return };
        let mut budget = EVICTIONS_MAX;
        for group in step.groups.iter_mut() {
            budget -= group.applied.streams.evict_idle_writers(cutoff_s, budget);
        }
        step.cx.work.add((EVICTIONS_MAX - budget) as u64);
    }

    /// Returns the time at which the next writer becomes idle, in Unix seconds.
    pub(super) fn next_idle_writer_s(step: &Step<'_>) -> Option<u32> {
        let idlest_s = step.groups.iter().filter_map(|group| group.applied.streams.idlest_writer_s()).min();
        idlest_s.map(|active_s| active_s.saturating_add(step.cx.config.writer_idle_s))
    }
}

/// The maximum number of idle writers that one step evicts.
const EVICTIONS_MAX: usize = 128;
