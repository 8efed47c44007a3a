//! Temporary consumers, which hold the positions of unnamed subscriptions (docs/contributors/design/subscriptions.md).
//!
//! A session installs one in each group, and removes it at its end. The leader limits their number, and removes those
//! that have lost their session or hold too many positions. No memory is reserved for them.

use std::collections::BTreeMap;

use model::consumer::{ConsumerId, ConsumerKey};
use model::pool::{Occupancy, Usage};
use model::{BasinId, Holder, Pool};

use crate::consumers::Installation;
use crate::consumers::prefix_index::PrefixIndex;
use crate::shard::groups::group::Group;

impl Group {
    /// Returns true if `holder` may install another temporary consumer with this prefix.
    pub(crate) fn has_room_for_temporary(&self, basin: BasinId, prefix: &str, holder: Holder) -> bool {
        let mut in_basin = Usage::new();
        // Otherwise a client that subscribes in a loop could add them faster than they are removed.
        self.applied.keyed_rows.consumers().removing_temporary(basin).for_each(|other| in_basin.take(other.holder, 1));
        let mut overlapping = PrefixIndex::<ConsumerId>::default();
        let mut own_count = 0;
        for (consumer, other) in self.temporary_consumers(basin) {
            in_basin.take(other.holder, 1);
            if other.prefix.as_str().starts_with(prefix) || prefix.starts_with(other.prefix.as_str()) {
                overlapping.insert(other.prefix.clone(), consumer.id);
                own_count += usize::from(other.holder == holder);
            }
        }
        let used = overlapping.matches_max(prefix);
        let matching = Occupancy { capacity: MATCHING_MAX, used, held: own_count.min(used) };
        in_basin.room(Pool::Subscriptions, holder, TEMPORARY_MAX) > 0
            && Pool::MatchingSubscriptions.room(holder, matching) > 0
    }

    /// Returns the temporary consumers of a basin that the leader must remove. `is_attached` returns true for those
    /// that have their session.
    pub(crate) fn expired_temporary(
        &mut self,
        basin: BasinId,
        now_us: u64,
        is_attached: impl Fn(ConsumerKey) -> bool,
    ) -> Vec<ConsumerKey> {
        let (pending, applied) = self.pending_and_applied();
        let mut expired = Vec::new();
        let mut backlogs = Vec::new();
        for (consumer, installation) in applied.keyed_rows.consumers().temporary_of(basin) {
            let attended_us = pending.consumers.attended_us.entry(consumer).or_insert(now_us);
            if is_attached(consumer) {
                *attended_us = now_us;
            }
            if now_us >= *attended_us + UNATTENDED_US_MAX {
                expired.push(consumer);
            } else {
                let positions_count = applied.streams.streams_behind(consumer.id).saturating_sub(OWN_POSITIONS);
                backlogs.push(Backlog { positions_count, consumer, holder: installation.holder });
            }
        }
        let room = POSITIONS_MIN + POSITIONS_PER_STREAM * applied.streams.basin_streams_count(basin) as u64;
        expired.extend(excess(backlogs, room));
        expired.retain(|consumer| !pending.consumers.states.contains_key(consumer));
        expired
    }

    /// Returns the temporary consumers of a basin, including those whose installations are staged.
    fn temporary_consumers(&self, basin: BasinId) -> impl Iterator<Item = (ConsumerKey, &Installation)> {
        let staged = self.leader_state.iter().flat_map(move |leader_state| {
            let from_basin =
                leader_state.pending.consumers.installing.range(ConsumerKey { basin, id: ConsumerId(0) }..);
            from_basin.take_while(move |(consumer, _)| consumer.basin == basin)
        });
        let staged = staged.map(|(consumer, installation)| (*consumer, installation));
        self.applied.keyed_rows.consumers().temporary_of(basin).chain(staged)
    }
}

/// The positions of a temporary consumer beyond [`OWN_POSITIONS`].
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Backlog {
    positions_count: u64,
    consumer: ConsumerKey,
    holder: Holder,
}

/// Returns the consumers to remove so that the others have at most `room` positions. The holder with the most positions
/// loses the consumer that is furthest behind.
fn excess(mut backlogs: Vec<Backlog>, mut room: u64) -> Vec<ConsumerKey> {
    backlogs.sort_unstable();
    let mut held = BTreeMap::<Holder, u64>::new();
    let mut by_held = Vec::new();
    for backlog in backlogs {
        let held_count = held.entry(backlog.holder).or_default();
        *held_count += backlog.positions_count;
        by_held.push((*held_count, backlog));
    }
    by_held.sort_unstable();
    let mut removed = Vec::new();
    for (_, backlog) in by_held {
        match room.checked_sub(backlog.positions_count) {
            Some(rest) => room = rest,
            None => removed.push(backlog.consumer),
        }
    }
    removed
}

/// The maximum number of temporary consumers of one basin.
pub(crate) const TEMPORARY_MAX: usize = 256;
/// A temporary consumer is also refused if this many would match one stream before it. That bounds the work of applying
/// an append.
const MATCHING_MAX: usize = 32;
/// The time without a session after which a temporary consumer is removed. Its session gives up earlier.
const UNATTENDED_US_MAX: u64 = 30_000_000;
/// The positions that each temporary consumer may always have. Its session commits them in batches.
const OWN_POSITIONS: u64 = 512;
/// Beyond those, the temporary consumers of a basin may together have this many positions, plus
/// [`POSITIONS_PER_STREAM`] for each stream of the basin.
const POSITIONS_MIN: u64 = 16_384;
const POSITIONS_PER_STREAM: u64 = 2;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_small_backlogs_of_one_holder_do_not_displace_the_larger_one_of_another() {
        let key = |number| ConsumerKey { basin: BasinId(1), id: ConsumerId::temporary(number) };
        let small = (0..10).map(|number| Backlog { positions_count: 10, consumer: key(number), holder: Holder(2) });
        let large = Backlog { positions_count: 20, consumer: key(10), holder: Holder(3) };
        assert_eq!(excess(small.chain([large]).collect(), 100), [key(8), key(9)]);
    }
}
