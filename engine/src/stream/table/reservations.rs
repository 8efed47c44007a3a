//! The memory that is reserved for the positions of named consumers.
//!
//! An append can give every matching consumer a position, and must not be refused for that. One position is therefore
//! reserved for each pair of a consumer and a stream that it follows. New streams and consumers are admitted against
//! these reservations (docs/contributors/design/subscriptions.md).

use std::collections::BTreeMap;
use std::ops::Bound;

use model::consumer::{ConsumerId, ConsumerKey};
use model::pool::Usage;
use model::{BasinId, Holder, NamePrefix, StreamName};

use super::StreamTable;
use crate::consumers::Installations;
use crate::consumers::prefix_index::PrefixIndex;
use crate::stream::state::Stream;

/// The reservations of one group. Every replica derives them.
#[derive(Debug, Default)]
pub(super) struct Reservations {
    by_consumer: BTreeMap<ConsumerKey, Reservation>,
    /// No index is empty.
    by_prefix: BTreeMap<BasinId, PrefixIndex<ConsumerId>>,
    /// The reserved positions.
    usage: Usage,
}

#[derive(Debug)]
struct Reservation {
    prefix: NamePrefix,
    streams_count: usize,
    /// The holder of the consumer, or its basin if that is anonymous.
    holder: Holder,
}

impl Reservations {
    pub(super) fn add(&mut self, stream: &Stream) {
        self.for_matching(stream, |reservation, usage| {
            reservation.streams_count += 1;
            usage.take(reservation.holder, 1);
        });
    }

    pub(super) fn subtract(&mut self, stream: &Stream) {
        self.for_matching(stream, |reservation, usage| {
            reservation.streams_count -= 1;
            usage.release(reservation.holder, 1);
        });
    }

    /// Calls `change` with the reservation of each consumer of a stream.
    fn for_matching(&mut self, stream: &Stream, change: impl Fn(&mut Reservation, &mut Usage)) {
        let Some(index) = self.by_prefix.get(&stream.basin).filter(|_| !stream.is_base) else { return };
        for id in index.matching(stream.name.as_str()) {
            let consumer = ConsumerKey { basin: stream.basin, id };
            change(self.by_consumer.get_mut(&consumer).expect("it is indexed"), &mut self.usage);
        }
    }

    fn insert(&mut self, consumer: ConsumerKey, reservation: Reservation) {
        self.usage.take(reservation.holder, reservation.streams_count);
        self.by_prefix.entry(consumer.basin).or_default().insert(reservation.prefix.clone(), consumer.id);
        self.by_consumer.insert(consumer, reservation);
    }

    /// Drops the reservations of the consumers that are no longer installed.
    fn retain(&mut self, installed: &Installations) {
        for (consumer, reservation) in self.by_consumer.extract_if(.., |key, _| installed.get(*key).is_none()) {
            self.usage.release(reservation.holder, reservation.streams_count);
            let index = self.by_prefix.get_mut(&consumer.basin).expect("every reservation is indexed");
            index.remove(&reservation.prefix, consumer.id);
            if index.is_empty() {
                self.by_prefix.remove(&consumer.basin);
            }
        }
    }
}

impl StreamTable {
    /// Makes the reservations follow the installed consumers.
    pub(crate) fn update_reservations(&mut self, installed: &Installations) {
        self.reservations.retain(installed);
        for (consumer, installation) in installed.named_from(ConsumerKey::MIN) {
            if !self.reservations.by_consumer.contains_key(&consumer) {
                let prefix = installation.prefix.clone();
                let streams_count = self.count_with_prefix(consumer.basin, prefix.as_str());
                let holder = installation.holder.or_basin(consumer.basin);
                self.reservations.insert(consumer, Reservation { prefix, streams_count, holder });
            }
        }
    }

    /// Returns the reserved positions of each holder.
    pub(crate) const fn reserved_positions(&self) -> &Usage {
        &self.reservations.usage
    }

    /// Returns the number of streams that a named consumer follows.
    pub(crate) fn followed_count(&self, consumer: ConsumerKey) -> usize {
        self.reservations.by_consumer.get(&consumer).map_or(0, |reservation| reservation.streams_count)
    }

    /// Returns the number of named consumers that follow a stream with this name.
    pub(crate) fn followers_count(&self, basin: BasinId, name: &StreamName) -> usize {
        self.reservations.by_prefix.get(&basin).map_or(0, |index| index.matching(name.as_str()).count())
    }

    /// Counts a range of the names without comparing each, which would take a cache miss for every stream.
    fn count_with_prefix(&self, basin: BasinId, prefix: &str) -> usize {
        let first = prefix.max(StreamName::VISIBLE_MIN);
        let end = end_of(prefix);
        let Some(names) = self.names.get(&basin).filter(|_| end.as_deref().is_none_or(|end| end > first)) else {
            return 0;
        };
        names
            .range::<str, _>((Bound::Included(first), end.as_deref().map_or(Bound::Unbounded, Bound::Excluded)))
            .count()
    }
}

/// Returns the lowest text above all that start with `prefix`, if there is one.
fn end_of(prefix: &str) -> Option<String> {
    let mut end = prefix.trim_end_matches(char::MAX).to_owned();
    let last = end.pop()?;
    end.extend((last..=char::MAX).nth(1));
    Some(end)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_end_of_a_prefix_follows_its_last_character() {
        let ends = ["", "a/", "a\u{d7ff}", "a\u{10ffff}", "\u{10ffff}"].map(end_of);
        assert_eq!(ends.each_ref().map(Option::as_deref), [None, Some("a0"), Some("a\u{e000}"), Some("b"), None]);
    }
}
