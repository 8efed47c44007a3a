//! Clears the epoch of a stream, so that a wrong one does not lock it for ever.

use model::{Epoch, Rejected};

use crate::event::{Reply, ReplyTo, Target};
use crate::shard::Dispatcher;
use crate::shard::groups::step::Step;
use crate::shard::log::space::WritePurpose;

impl Dispatcher {
    /// Removes the stream's epoch if that is `expected`.
    pub(crate) fn clear_epoch(&mut self, step: &mut Step<'_>, to: ReplyTo, target: &Target, expected: Epoch) {
        let stream_ref = match step.groups.require_stream(step.cx, target) {
            Ok(stream_ref) => stream_ref,
            Err(failure) => return step.fail(to, failure),
        };
        let apply_point = step.groups.apply_point(stream_ref);
        match step.groups.stream(stream_ref).epoch() {
            None => step.reply_after(apply_point, to, Reply::Done),
            Some(epoch) if epoch != expected => step.fail(to, (Rejected::EpochMismatch(epoch).into(), apply_point)),
            Some(_) => {
                if self.may_use_space(step, target.group, WritePurpose::Control, to) {
                    step.stage_epoch(stream_ref, None, Some(to));
                }
            }
        }
    }
}
