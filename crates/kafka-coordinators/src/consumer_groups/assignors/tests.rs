//! Properties of the assignors.

use proptest::collection::{btree_set, vec};
use proptest::prelude::*;

use super::*;

type Targets = Vec<BTreeSet<PartitionId>>;

fn assign(assignor: Assignor, sizes: &[u32], subscriptions: &[BTreeSet<u128>], previous: &Targets) -> Targets {
    let sizes = (0..).map(TopicId).zip(sizes.iter().copied()).collect();
    let none = BTreeSet::new();
    let members = subscriptions.iter().enumerate().map(|(at, topics)| Subscriber {
        topics: topics.iter().copied().map(TopicId).collect(),
        previous: previous.get(at).unwrap_or(&none),
    });
    assignor.assign(&sizes, &members.collect::<Vec<_>>())
}

fn subscriptions() -> impl Strategy<Value = Vec<BTreeSet<u128>>> {
    vec(btree_set(0..4_u128, 0..=4), 1..8)
}

proptest! {
    #[test]
    fn each_subscribed_partition_goes_to_one_subscriber(
        sizes in [vec(1..20_u32, 4), vec(1..20_u32, 4)], before in subscriptions(), after in subscriptions(),
    ) {
        for assignor in Assignor::ALL {
            let targets = assign(assignor, &sizes[1], &after, &assign(assignor, &sizes[0], &before, &vec![]));
            let mut assigned: Vec<_> = targets.iter().flatten().map(|it| (it.topic_id.0, it.index)).collect();
            assigned.sort_unstable();
            let topics = (0..).zip(&sizes[1]).filter(|(id, _)| after.iter().any(|topics| topics.contains(id)));
            let expected: Vec<_> = topics.flat_map(|(id, size)| (0..*size).map(move |index| (id, index))).collect();
            prop_assert_eq!(assigned, expected);
            for (target, topics) in targets.iter().zip(&after) {
                prop_assert!(target.iter().all(|partition| topics.contains(&partition.topic_id.0)));
            }
            // A new coordinator relies on this to continue without a rebalance.
            prop_assert_eq!(&assign(assignor, &sizes[1], &after, &targets), &targets);
        }
    }

    #[test]
    fn uniform_leaves_no_move_that_improves_the_balance(
        sizes in vec(1..20_u32, 4), before in subscriptions(), after in subscriptions(),
    ) {
        let targets = assign(Assignor::Uniform, &sizes, &after, &assign(Assignor::Uniform, &sizes, &before, &vec![]));
        for donor in &targets {
            for (_, topics) in targets.iter().zip(&after).filter(|(receiver, _)| receiver.len() + 2 <= donor.len()) {
                prop_assert!(donor.iter().all(|partition| !topics.contains(&partition.topic_id.0)));
            }
        }
    }

    #[test]
    fn uniform_moves_only_the_share_of_a_new_member(sizes in vec(1..20_u32, 4), count in 1..8_usize) {
        let members = vec![BTreeSet::from([0, 1, 2, 3]); count + 1];
        let before = assign(Assignor::Uniform, &sizes, &members[..count], &vec![]);
        let after = assign(Assignor::Uniform, &sizes, &members, &before);
        prop_assert!(before.iter().zip(&after).all(|(before, after)| after.is_subset(before)));
        prop_assert_eq!(after[count].len(), sizes.iter().sum::<u32>() as usize / (count + 1));
    }
}

#[test]
fn range_gives_a_member_the_same_partitions_of_equal_topics() {
    let targets = assign(Assignor::Range, &[5, 5], &vec![BTreeSet::from([0, 1]); 3], &vec![]);
    let indexes: Vec<Vec<_>> = targets.iter().map(|target| target.iter().map(|it| it.index).collect()).collect();
    assert_eq!(indexes, [vec![0, 1, 0, 1], vec![2, 3, 2, 3], vec![4, 4]]);
}

#[test]
fn uniform_balances_the_largest_group_within_its_steps() {
    let members = vec![BTreeSet::from([0, 1]); 2_048];
    let first = assign(Assignor::Uniform, &[16_384; 2], &members[..1], &vec![]);
    assert!(assign(Assignor::Uniform, &[16_384; 2], &members, &first).iter().all(|target| target.len() == 16));
}
