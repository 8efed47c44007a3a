//! The queries about the consumers of a group: their lag, their members, and the streams that they follow.

use std::cmp::Reverse;

use model::NamePrefix;
use model::consumer::{ConsumerKey, ConsumerLag, StreamLag, StreamPosition};

use super::is_live;
use crate::consumers::Installation;
use crate::event::{ConsumerReply, InstallState, InstalledConsumer, Reply, StreamRange, StreamSelection};
use crate::shard::Dispatcher;
use crate::shard::group_slot::GroupSlot;
use crate::shard::groups::group::Group;
use crate::shard::groups::step::Step;
use crate::shard::step_budget::{LIST_COST, POSITION_COST};
use crate::stream::state::{Lifecycle, Stream, seconds};
use crate::stream::table::slot_of;

/// The parameters of [`ConsumerAction::Backlog`](crate::event::ConsumerAction::Backlog).
#[derive(Clone, Copy)]
pub(super) struct BacklogSlice {
    pub(super) from: u32,
    pub(super) records_min: u64,
    pub(super) limit: u32,
}

impl Dispatcher {
    pub(super) fn list_consumers(&self, step: &mut Step<'_>, slot: GroupSlot, first: ConsumerKey) -> Reply {
        let group = &step.groups[slot];
        let streams_max = step.cx.streams_max;
        let pooled_count = step.groups.pooled_streams_count() as u64;
        let is_full = pooled_count > streams_max;
        // No holder can have used up a share then.
        let is_mostly_free = pooled_count < streams_max / 2;
        let describe = |(key, installation): (ConsumerKey, &Installation)| {
            let has_share_left =
                || is_mostly_free || step.groups.has_room_for_consumers(installation.holder, key.basin, streams_max);
            InstalledConsumer {
                key,
                state: installation.state,
                lag: self.lag_of(group, key, installation, step.now.wall_ms),
                is_over_budget: group.applied.streams.followed_count(key) > 0 && (is_full || !has_share_left()),
            }
        };
        let mut named = group.applied.keyed_rows.consumers().named_from(first);
        let consumers: Vec<_> = named.by_ref().take(PAGE_CONSUMERS_MAX).map(describe).collect();
        let next = named.next().map(|(key, _)| key);
        step.cx.work.add((1 + consumers.len() as u64) * LIST_COST);
        Reply::Consumer(ConsumerReply::Installed { consumers, next })
    }

    pub(super) fn describe_consumer(&self, step: &mut Step<'_>, slot: GroupSlot, consumer: ConsumerKey) -> Reply {
        let group = &step.groups[slot];
        let Some(installation) = live_installation(group, consumer) else { return NOT_INSTALLED };
        let lag = self.lag_of(group, consumer, installation, step.now.wall_ms);
        let members = self.subscriptions.members_of(slot, consumer);
        step.cx.work.add((1 + members.len() as u64) * LIST_COST);
        Reply::Consumer(ConsumerReply::Description { lag, members })
    }

    pub(super) fn search_backlog(
        &self,
        step: &mut Step<'_>,
        slot: GroupSlot,
        consumer: ConsumerKey,
        slice: BacklogSlice,
    ) -> Reply {
        let group = &step.groups[slot];
        if live_installation(group, consumer).is_none() {
            return NOT_INSTALLED;
        }
        let records_behind = |stream: &Stream| stream.records_from(stream.committed_by(consumer.id));
        let mut behind = group.applied.streams.behind_from(consumer.id, slice.from);
        let mut found: Vec<&Stream> = behind.by_ref().take(SLICE_STREAMS_MAX).collect();
        let next = behind.next().map(|stream| slot_of(stream.id));
        step.cx.work.add(found.len() as u64 * POSITION_COST);
        let failure_of = |stream: &Stream| self.subscriptions.failure_of(step, slot, consumer, stream);
        found.retain(|stream| records_behind(stream) >= slice.records_min || failure_of(stream).is_some());
        found.sort_by_cached_key(|stream| Reverse((failure_of(stream).is_some(), records_behind(stream))));
        let describe = |stream: &Stream| {
            let position = stream.position_of(consumer.id)?;
            Some(StreamLag {
                name: stream.name.clone(),
                position: position.seq_num,
                records_behind: records_behind(stream),
                age_s: seconds(step.now.wall_ms).saturating_sub(position.since_s),
                member: self.subscriptions.member_with(slot, consumer, stream.id),
                failure: failure_of(stream),
            })
        };
        let streams = found.into_iter().take(slice.limit as usize).filter_map(describe).collect();
        Reply::Consumer(ConsumerReply::Backlog { streams, next })
    }

    fn lag_of(&self, group: &Group, consumer: ConsumerKey, installation: &Installation, wall_ms: u64) -> ConsumerLag {
        let streams = &group.applied.streams;
        let since_s = streams.behind_since_s(consumer.id);
        ConsumerLag {
            streams_behind: streams.streams_behind(consumer.id),
            records_behind: streams.records_behind(consumer.id),
            oldest_age_s: since_s.map_or(0, |since_s| seconds(wall_ms).saturating_sub(since_s)),
            deleted_records: installation.deleted_records,
            trimmed_records: installation.trimmed_records,
            failing_streams: self.subscriptions.failing_count(group.slot, consumer),
            members_count: u32::try_from(self.subscriptions.members_count(group.slot, consumer)).unwrap_or(u32::MAX),
            is_partial: installation.state == InstallState::Scanning,
        }
    }
}

pub(super) fn list_ranges(
    step: &mut Step<'_>,
    slot: GroupSlot,
    consumer: ConsumerKey,
    selection: &StreamSelection,
) -> Reply {
    let group = &step.groups[slot];
    let Some(Installation { prefix, .. }) = live_installation(group, consumer) else { return NOT_INSTALLED };
    let table = &group.applied.streams;
    let mut page: Vec<&Stream> = match selection {
        StreamSelection::One(name) => {
            table.find(consumer.basin, name).and_then(|id| table.get(id)).into_iter().collect()
        }
        StreamSelection::After(name) => {
            table.list(consumer.basin, prefix, name).take(StreamPosition::PER_COMMIT_MAX).collect()
        }
    };
    let last = page.get(StreamPosition::PER_COMMIT_MAX - 1);
    let next = last.map(|last| NamePrefix::of_stream(last.name.as_str()).expect("a listed name is a valid prefix"));
    step.cx.work.add(page.len() as u64 * LIST_COST);
    // The stream of a claim is in a class shard, which lists it.
    page.retain(|stream| stream.lifecycle == Lifecycle::Active && stream.config.claimed_by().is_none());
    let describe = |stream: &Stream| StreamRange {
        stream: stream.id,
        name: stream.name.clone(),
        first_seq_num: stream.first_seq_num(),
        tail: stream.tail,
        is_behind: stream.position_of(consumer.id).is_some(),
    };
    Reply::Consumer(ConsumerReply::Ranges { streams: page.into_iter().map(describe).collect(), next })
}

fn live_installation(group: &Group, consumer: ConsumerKey) -> Option<&Installation> {
    group.applied.keyed_rows.consumers().get(consumer).filter(|installation| is_live(Some(installation.state)))
}

const NOT_INSTALLED: Reply = Reply::Consumer(ConsumerReply::NotInstalled);
/// The maximum number of consumers in one page of a listing.
const PAGE_CONSUMERS_MAX: usize = 1024;
/// The maximum number of streams that one search of a backlog visits.
const SLICE_STREAMS_MAX: usize = 4096;
