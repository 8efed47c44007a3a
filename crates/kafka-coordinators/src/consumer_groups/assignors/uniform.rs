//! The uniform assignor: sticky and balanced, also if the subscriptions differ.
//!
//! Members keep their partitions, and each free partition goes to the subscriber with the lowest load. Partitions then
//! move from the highest to the lowest load, until no member could take one from a member that has at least two more.
//! With equal subscriptions, the loads differ by at most one, and no other such assignment moves fewer partitions.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};

use model::kafka::TopicId;

use super::{Subscriber, TopicSizes, subscribers_by_topic};
use crate::consumer_groups::topics::PartitionId;

/// The number of members and partitions that balancing examines at most. The result is then valid, but less balanced.
const BALANCING_STEPS_MAX: usize = 1 << 20;

/// A partition, ordered by its index first. A member that gives up its last ones gives up some of every topic.
type Slot = (u32, TopicId);

/// An assignment in progress. Members are identified by their positions.
struct Balancer<'a> {
    members: &'a [Subscriber<'a>],
    slots: Vec<BTreeSet<Slot>>,
    /// For each member, the first member with the same subscription.
    classes: Vec<usize>,
    steps_count: usize,
}

pub(super) fn assign(sizes: &TopicSizes, members: &[Subscriber<'_>]) -> Vec<BTreeSet<PartitionId>> {
    let mut balancer = Balancer::new(sizes, members);
    balancer.place_free_partitions(sizes);
    while balancer.balance() {}
    let target = |slots: BTreeSet<Slot>| slots.into_iter().map(|(index, topic_id)| PartitionId { topic_id, index });
    balancer.slots.into_iter().map(|slots| target(slots).collect()).collect()
}

impl<'a> Balancer<'a> {
    /// Starts with the previous partitions that still exist and are still subscribed to.
    fn new(sizes: &TopicSizes, members: &'a [Subscriber<'a>]) -> Self {
        let kept = |member: &Subscriber<'_>| {
            let slots = member.previous.iter().map(|partition| (partition.index, partition.topic_id));
            slots.filter(|(index, topic_id)| member.topics.contains(topic_id) && *index < sizes[topic_id]).collect()
        };
        let mut firsts = BTreeMap::new();
        let classes = members.iter().enumerate().map(|(at, member)| *firsts.entry(&member.topics).or_insert(at));
        Self { members, slots: members.iter().map(kept).collect(), classes: classes.collect(), steps_count: 0 }
    }

    /// Places the topics with the fewest subscribers first, because the others can then even out the loads.
    fn place_free_partitions(&mut self, sizes: &TopicSizes) {
        let taken: BTreeSet<Slot> = self.slots.iter().flatten().copied().collect();
        let mut topics = Vec::from_iter(subscribers_by_topic(self.members));
        topics.sort_by_key(|(_, subscribers)| subscribers.len());
        for (topic_id, subscribers) in topics {
            let mut loads: BinaryHeap<_> = subscribers.into_iter().map(|at| Reverse(self.load(at))).collect();
            for slot in (0..sizes[&topic_id]).map(|index| (index, topic_id)).filter(|slot| !taken.contains(slot)) {
                let Reverse((_, member)) = loads.pop().expect("the topic has a subscriber");
                self.slots[member].insert(slot);
                loads.push(Reverse(self.load(member)));
            }
        }
    }

    /// Takes partitions from each member while that is possible. Returns true if any has moved.
    fn balance(&mut self) -> bool {
        let mut loads: BTreeSet<_> = (0..self.members.len()).map(|member| self.load(member)).collect();
        let mut donors = loads.clone();
        let mut has_moved = false;
        self.steps_count += loads.len();
        while self.steps_count < BALANCING_STEPS_MAX
            && let Some((_, donor)) = donors.pop_last()
        {
            let Some((receiver, slot)) = self.find_move(donor, &loads) else { continue };
            for member in [donor, receiver] {
                loads.remove(&self.load(member));
                donors.remove(&self.load(member));
            }
            self.slots[donor].remove(&slot);
            self.slots[receiver].insert(slot);
            loads.extend([self.load(donor), self.load(receiver)]);
            donors.extend([self.load(donor), self.load(receiver)]);
            has_moved = true;
        }
        has_moved
    }

    /// Returns the member with the lowest load that should take a partition from `donor`, and that partition.
    fn find_move(&mut self, donor: usize, loads: &BTreeSet<(usize, usize)>) -> Option<(usize, Slot)> {
        let slots = &self.slots[donor];
        let mut tried_classes = BTreeSet::new();
        for (_, receiver) in loads.iter().take_while(|(load, _)| load + 2 <= slots.len()) {
            self.steps_count += 1;
            if !tried_classes.insert(self.classes[*receiver]) {
                continue;
            }
            for slot in slots.iter().rev() {
                self.steps_count += 1;
                if self.members[*receiver].topics.contains(&slot.1) {
                    return Some((*receiver, *slot));
                }
            }
        }
        None
    }

    /// Returns the number of partitions of a member, and the member.
    fn load(&self, member: usize) -> (usize, usize) {
        (self.slots[member].len(), member)
    }
}
