//! Recognizes an append that is already stored, by its writer or by its idempotency key, and acknowledges it
//! (docs/contributors/design/keys-and-epochs.md).
//!
//! The worker and the client rely on one rule of sessions: if a batch fails without effect, so do all later ones. The
//! session continues after a retry that is recognized here, so the reply to that retry must never become such a failure
//! unless the later batches are lost too.

use std::ops::Range;
use std::sync::Arc;

use model::{Failure, Position, Rejected};

use crate::event::{Append, AppendTimes, Appended, Reply, ReplyTo};
use crate::shard::Dispatcher;
use crate::shard::groups::lookup::{PendingFailure, StreamRef};
use crate::shard::groups::now_s;
use crate::shard::groups::step::Step;
use crate::shard::log::space::WritePurpose;
use crate::stream::repeat::Repeat;

/// The stored batch that an append retries.
#[derive(Debug)]
pub(super) struct Original {
    positions: Range<Position>,
    kind: RetryKind,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RetryKind {
    /// The append's writer has stored the batch under the same number.
    Own,
    /// Another append has stored the batch under the same key.
    Repeat,
    /// The same, and the log must still record that the writer has used its batch number.
    NumberedRepeat,
}

impl Dispatcher {
    /// Returns the stored batch if `append` is a retry, and `None` if its writer and its key permit it.
    pub(super) fn find_original(
        step: &Step<'_>,
        stream_ref: StreamRef,
        append: &Append,
    ) -> Result<Option<Original>, PendingFailure> {
        let Some(writer) = append.writer() else { return find_by_key(step, stream_ref, append, RetryKind::Repeat) };
        match Self::find_by_writer(step, stream_ref, append, writer) {
            Ok(Some(stored)) => {
                let kind = if stored.is_repeat() { RetryKind::Repeat } else { RetryKind::Own };
                Ok(Some(Original { positions: stored.first..stored.end(), kind }))
            }
            Ok(None) => find_by_key(step, stream_ref, append, RetryKind::NumberedRepeat),
            // A forgotten writer must stay unlisted, or its later batches would pass for new ones.
            Err(unknown @ (Failure::Rejected(Rejected::OutcomeUnknown), _)) => {
                find_by_key(step, stream_ref, append, RetryKind::Repeat)?.map(Some).ok_or(unknown)
            }
            Err(failure) => Err(failure),
        }
    }

    /// Acknowledges a retry once its original is as durable as any acknowledged batch.
    pub(super) fn acknowledge_retry(
        &mut self,
        step: &mut Step<'_>,
        stream_ref: StreamRef,
        append: &Append,
        original: Original,
        to: ReplyTo,
        arrived_us: u64,
    ) -> Result<(), PendingFailure> {
        let Original { positions, kind } = original;
        let is_repeat = kind != RetryKind::Own;
        let stream = step.groups.stream(stream_ref);
        let config = Arc::clone(stream.config());
        let reply = Reply::Appended(Appended {
            start: positions.start,
            end: positions.end,
            // This node may have been deposed, so it reports the tail that the original has caused.
            tail: positions.end,
            trim_point: stream.applied.trim_point,
            stream: stream_ref.id,
            class: step.cx.config.class_of(&config),
            is_repeat,
            times: AppendTimes::without_write(arrived_us, step.now.mono_us),
        });
        // The original of a repeat can be older than the pending batches of the same session or writer.
        let may_overtake = is_repeat && (append.session.is_some() || append.writer().is_some());
        let is_waiting =
            positions.end.seq_num > stream.applied.tail.seq_num || (may_overtake && stream.last_index() > 0);
        if let Some(writer) = append.writer().filter(|_| kind == RetryKind::NumberedRepeat) {
            self.check_space(step, append.target.group, WritePurpose::Control)?;
            let repeat = Repeat { stream: stream_ref.id, tag: writer.tag, positions, arrived_s: now_s(step.now) };
            step.stage_repeat(stream_ref.slot, repeat, to, reply);
        } else if is_waiting {
            self.check_space(step, append.target.group, WritePurpose::Control)?;
            // The reply to an unchanged configuration succeeds or fails with the entries around it.
            step.stage_configure(stream_ref, config, Some((to, reply)));
        } else if append.writer().is_none() && append.session.is_none() {
            // This needs a ReadIndex round, because a later leader may have given the name to another stream.
            step.effects.reply(to, reply);
        } else {
            self.replicator.reply_committed(&step.cx.config, to, reply, step.effects);
        }
        if is_repeat {
            step.cx.stats.repeated_appends_total += 1;
        } else {
            step.cx.stats.duplicate_batches_total += 1;
        }
        Ok(())
    }
}

/// Returns the batch that the stream has stored under the append's key, if there is one.
fn find_by_key(
    step: &Step<'_>,
    stream_ref: StreamRef,
    append: &Append,
    kind: RetryKind,
) -> Result<Option<Original>, PendingFailure> {
    let Some(keyed) = append.key() else { return Ok(None) };
    match step.groups[stream_ref.slot].find_key(stream_ref.id, keyed.key) {
        Some(stored) if stored.fingerprint() == keyed.fingerprint => {
            Ok(Some(Original { positions: stored.positions(), kind }))
        }
        Some(_) => Err((Rejected::IdempotencyKeyConflict.into(), step.groups.apply_point(stream_ref))),
        None => Ok(None),
    }
}
