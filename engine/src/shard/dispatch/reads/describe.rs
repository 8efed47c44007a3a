//! Describes a stream: its state, the replicas of its group and the location of its records.

use std::sync::Arc;

use crate::event::{Reply, ReplyTo, StoredRange, StreamLayout, Target};
use crate::shard::Dispatcher;
use crate::shard::group_slot::GroupSlot;
use crate::shard::groups::step::Step;
use crate::shard::index::locate::LayoutSearch;
use crate::stream::state::Stream;

impl Dispatcher {
    pub(crate) fn describe_stream(&mut self, step: &mut Step<'_>, to: ReplyTo, target: &Target) {
        let stream_ref = match step.groups.require_stream(step.cx, target) {
            Ok(stream_ref) => stream_ref,
            Err(failure) => return step.fail(to, failure),
        };
        let stream = step.groups.stream(stream_ref).applied;
        let layout = self.layout_of(step, stream_ref.slot, stream);
        if !step.cx.config.has_tier || layout.group.is_class_group() || stream.is_empty() {
            let apply_point = step.groups.creation_apply_point(stream_ref);
            return step.reply_after(apply_point, to, Reply::Layout(Box::new(layout)));
        }
        let search = LayoutSearch::new(to, layout, stream_ref.slot, stream);
        self.indexer.start_layout_search(step, search);
    }

    /// Returns the layout with all records in the shard's log, which is in object storage for a storage class.
    fn layout_of(&self, step: &Step<'_>, slot: GroupSlot, stream: &Stream) -> StreamLayout {
        let group = &step.groups[slot];
        let in_log = |start, end| {
            let boundary = if group.id.is_class_group() { end } else { start };
            StoredRange { start, end, disk_start: boundary, tier_end: boundary }
        };
        StreamLayout {
            info: stream.info(),
            config: Arc::clone(&stream.config),
            class: group.id.class(),
            group: group.id,
            tail: stream.tail,
            stored_bytes: group.applied.streams.stored_bytes(stream),
            replicas: self.replicator.replica_states(&step.cx.config, group),
            base: stream.base.as_ref().map(|link| in_log(link.first_seq_num, link.end_seq_num())),
            own: in_log(stream.trim_point, stream.tail.seq_num),
        }
    }
}
