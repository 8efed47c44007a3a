//! Randomized tests of one group on up to nine nodes, while its target changes.
//!
//! The network drops, duplicates, delays and reorders messages. A crash loses unsynced writes and most commit indexes,
//! and is most likely just after a node has written or applied a configuration entry. Nodes lose state, see old targets
//! and reports, and return with replicas that were removed long ago.

mod cluster;
mod node;
mod oracle;

use std::panic::catch_unwind;

use cluster::{Cluster, position};
use model::NodeId;
use model::planted_bugs::Mutation;
use proptest::prelude::*;

use crate::membership::tests::store;
use crate::membership::{Configuration, Member, Role, Store, Target};
use crate::message::tests::arbitrary_message;
use crate::replica::tests::{drain, initial_member, with_bug};
use crate::{HardState, RecoveredRaftState, Replica};

/// Runs one seed: 20 s of faults, and then the recovery from them.
fn run_seed(seed: u64) -> Cluster {
    // A group with a sole voter cannot survive the loss of its state, so each seed has only one of the two.
    let sizes: &[usize] = if seed.is_multiple_of(3) { &[1, 3, 5] } else { &[3, 3, 5] };
    let mut cluster = Cluster::new(seed, 6 + seed % 4, if seed.is_multiple_of(5) { 5 } else { sizes[0] as u64 });
    cluster.has_faults = true;
    cluster.retained_entries_max = cluster.rng.pick(&[64, 20_000]);
    let has_learners = cluster.rng.one_in(2);
    for _ in 0..20_000 {
        cluster.step();
        (0..cluster.nodes.len()).for_each(|at| inject_fault(&mut cluster, at, sizes[0] > 1));
        if cluster.rng.one_in(1_500) {
            let size = cluster.rng.pick(sizes);
            choose_target(&mut cluster, size, has_learners);
        }
    }
    cluster.has_faults = false;
    for at in 0..cluster.nodes.len() {
        cluster.nodes[at].partitioned_until_us = 0;
        cluster.nodes[at].write_latency_us = 2_000;
        if !cluster.nodes[at].is_up {
            cluster.start(at);
        }
    }
    assert_converges(&mut cluster);
    cluster
}

/// Moves one or all of the voters, and changes their number to `size`.
fn choose_target(cluster: &mut Cluster, size: usize, has_learners: bool) {
    let mut stores: Vec<_> = cluster.nodes.iter().map(|node| node.store).collect();
    stores.sort_by_key(|store| !cluster.target().voters.contains(store));
    for _ in 0..cluster.rng.pick(&[1, 1, 9]) {
        let voter = cluster.rng.position(size);
        let any = cluster.rng.position(stores.len());
        stores.swap(voter, any);
    }
    let others = stores.split_off(size);
    cluster.set_target(stores, if has_learners { others } else { Vec::new() });
}

fn inject_fault(cluster: &mut Cluster, at: usize, may_lose_state: bool) {
    let node = &mut cluster.nodes[at];
    match cluster.rng.below(12_000) {
        0 | 1 => cluster.kill(at),
        2 => node.partitioned_until_us = cluster.now_us + cluster.rng.below(3_000_000),
        3 | 4 => node.write_latency_us = cluster.rng.pick(&[500, 2_000, 2_000, 100_000]),
        5 | 6 if may_lose_state => lose_state(cluster, at),
        7 => node.target_at = cluster.rng.position(node.target_at + 1),
        10..30 => {
            // The transferee may have any role.
            let to = NodeId(1 + cluster.rng.below(9));
            let replica = node.running.as_mut().map(|running| &mut running.replica);
            replica.filter(|it| it.lag(to) == Some(0)).into_iter().for_each(|it| it.transfer_leadership(to, 0));
        }
        30..70 if !node.is_up => cluster.start(at),
        _ => {}
    }
}

/// Makes a node lose the end of its log and its vote, unless some configuration in use would lose its quorum for good.
fn lose_state(cluster: &mut Cluster, at: usize) {
    let oldest = cluster.oracle.configurations.iter().rev().take(2).next_back().expect("there is a configuration");
    let proposed = cluster.frames.iter().map(|frame| Configuration::decode(frame).expect("the frame is valid"));
    let is_current = |it: &Member| it.store == cluster.nodes[position(it.store.node)].store;
    let is_robust = |it: Configuration| {
        it.members.iter().all(is_current) && it.has_quorum(|node| position(node) != at) && it.voters().count() > 2
    };
    if !proposed.filter(|it| it.index > oldest.index).chain([oldest.clone()]).all(is_robust) {
        return;
    }
    cluster.kill(at);
    let node = &mut cluster.nodes[at];
    node.store.epoch += 1;
    if let Some(disk) = &mut node.disk {
        disk.log.entries.truncate(cluster.rng.position(disk.log.entries.len() + 1));
        let term = disk.log.entries.back().map_or(disk.log.applied.term, |entry| entry.term);
        disk.hard_state = HardState { term, vote: 0, commit: 0 };
    }
    let renew = |stores: &[Store]| stores.iter().map(|store| cluster.nodes[position(store.node)].store).collect();
    let voters = renew(&cluster.target().voters);
    let learners = renew(&cluster.target().learners);
    cluster.set_target(voters, learners);
}

/// Checks that the group reaches its target and stays there, and that exactly its members on running nodes apply
/// entries.
fn assert_converges(cluster: &mut Cluster) {
    let has_converged = |cluster: &Cluster, index: u64| {
        let target = cluster.target();
        let configuration = cluster.oracle.latest();
        cluster.nodes.iter().all(|node| {
            let role = [(&target.voters, Role::Voter), (&target.learners, Role::Learner)]
                .into_iter()
                .find_map(|(stores, role)| stores.contains(&node.store).then_some((node.store, role)));
            let has_applied = node.running.as_ref().map(|running| running.log.applied.index > index);
            configuration.member(node.store.node).map(|member| (member.store, member.role)) == role
                && (!node.is_up || has_applied == role.map(|_| true))
        })
    };
    let committed = |cluster: &Cluster| cluster.oracle.committed.keys().next_back().copied().unwrap_or(0);
    let index = committed(cluster);
    let until_us = cluster.now_us + 15_000_000;
    let has_seen_target =
        |cluster: &Cluster| cluster.nodes.iter().all(|node| !node.is_up || node.target_at + 1 == cluster.targets.len());
    while !(has_seen_target(cluster) && has_converged(cluster, index + 100)) {
        if cluster.now_us > until_us {
            let replicas: Vec<_> = (0..cluster.nodes.len()).map(|at| cluster.replica(at)).collect();
            panic!("no convergence to {:?} from {:?}: {replicas:#?}", cluster.target(), cluster.oracle.latest());
        }
        cluster.run(50);
    }
    let changes_count = cluster.oracle.configurations.len();
    let index = committed(cluster);
    cluster.run(1_000);
    assert!(has_converged(cluster, index) && cluster.oracle.configurations.len() == changes_count, "the group stays");
}

#[test]
#[ignore = "slow"]
fn replicas_agree_while_members_change_under_faults_and_then_reach_the_target() {
    let mut snapshots_count = 0;
    let mut losses_count = 0;
    let mut joints_count = 0;
    for seed in 1..=SEEDS_COUNT {
        let cluster = catch_unwind(|| run_seed(seed)).unwrap_or_else(|_| panic!("seed {seed} failed"));
        snapshots_count += cluster.snapshots_count as u64;
        losses_count += cluster.nodes.iter().map(|node| node.store.epoch).sum::<u64>();
        joints_count += cluster.oracle.configurations.iter().filter(|it| it.is_joint()).count() as u64;
    }
    assert!(snapshots_count > 3 * SEEDS_COUNT, "only {snapshots_count} snapshots were installed");
    assert!(losses_count > SEEDS_COUNT, "only {losses_count} nodes lost state");
    assert!(joints_count > 3 * SEEDS_COUNT, "only {joints_count} joint configurations were committed");
}

#[test]
#[ignore = "very slow"]
fn the_randomized_test_catches_planted_bugs() {
    let bugs = [
        (Mutation::OldHalfIgnored, "a committed entry is on a quorum"),
        (Mutation::RecoveryTwoConfigurationsBehind, "at most one configuration behind"),
        (Mutation::SoleVoterCommitsPastChange, "a committed entry is"),
        (Mutation::CorruptReplicaVotes, "has lost state sends nothing"),
        (Mutation::MemberIdReused, "an ID is never reused"),
        (Mutation::OldTargetFollowed, "never follows an older target"),
        (Mutation::DemotedLeaderStays, "a leader is a voter"),
    ];
    let is_missed = |(bug, violation): &(Mutation, &str)| {
        !(1..=SEEDS_COUNT).any(|seed| {
            let Err(panic) = with_bug(*bug, || catch_unwind(|| run_seed(seed))) else { return false };
            let message = panic.downcast_ref::<String>().map(String::as_str).or(panic.downcast_ref::<&str>().copied());
            message.is_some_and(|message| message.contains(violation))
        })
    };
    assert_eq!(bugs.into_iter().filter(is_missed).collect::<Vec<_>>(), []);
}

#[test]
fn a_survivor_serves_again_and_the_lost_voters_cannot_disturb_it() {
    let mut cluster = Cluster::new(1, 6, 5);
    cluster.run(2_000);
    let survivor = cluster.leader().expect("a leader has been elected");
    let other = (survivor + 1) % 5;
    (0..5).for_each(|at| cluster.kill(at));
    let mut disk = cluster.nodes[survivor].disk.clone().expect("an initial member has a replica");
    while disk.log.pop(u64::MAX).is_some() {}
    let stores = [survivor, other, 5].map(|at| cluster.nodes[at].store);
    let (state, forced) = disk.state.force_sole_voter(stores[0], &disk.recovered()).expect("applied");
    cluster.oracle.on_configuration_applied(&state.configuration);
    cluster.nodes[survivor].tombstone = state.id.added_at();
    let revision = state.configuration.revision + 1;
    disk.state = state;
    disk.hard_state = forced.hard_state;
    disk.log.applied.index = forced.applied_index;
    disk.log.applied.term = forced.applied_term;
    cluster.nodes[survivor].disk = Some(disk);
    cluster.targets.push(Target { revision, voters: stores.to_vec(), learners: Vec::new(), leader: stores[0].node });
    (0..5).for_each(|at| cluster.start(at));
    assert_converges(&mut cluster);
}

/// Returns how many entries the voters on nodes 1 and 2 retain after 20 s, in which node `dead` is down.
fn retained_without(dead: Option<usize>) -> [usize; 2] {
    let mut cluster = Cluster::new(1, 4, 3);
    cluster.set_target([1, 2, 3].map(store).to_vec(), vec![store(4)]);
    assert_converges(&mut cluster);
    dead.into_iter().for_each(|at| cluster.kill(at));
    cluster.run(20_000);
    [0, 1].map(|at| cluster.replica(at).map(|it| it.retained_count(it.last_index())).expect("the replica is running"))
}

#[test]
#[ignore = "very slow"]
fn entries_are_retained_for_a_dead_voter_but_not_for_a_dead_learner() {
    assert!(retained_without(None).iter().all(|count| *count < 1_500));
    assert!(retained_without(Some(2)).iter().all(|count| *count > 3_000));
    assert!(retained_without(Some(3)).iter().all(|count| *count < 1_500));
}

#[test]
fn a_dead_voter_is_replaced_while_a_permanent_learner_is_dead_too() {
    let mut cluster = Cluster::new(1, 9, 3);
    cluster.kill(8);
    cluster.set_target([1, 2, 3].map(store).to_vec(), (4..=9).map(store).collect());
    assert_converges(&mut cluster);
    cluster.kill(0);
    cluster.set_target([2, 3, 4].map(store).to_vec(), [1, 5, 6, 7, 8, 9].map(store).to_vec());
    assert_converges(&mut cluster);
}

#[test]
fn a_slow_leader_disk_does_not_delay_commits() {
    let mut cluster = Cluster::new(7, 3, 3);
    cluster.run(1_000);
    let leader = cluster.leader().expect("a leader has been elected");
    cluster.nodes[leader].write_latency_us = 10_000_000;
    let before = cluster.oracle.committed.len();
    cluster.run(400);
    assert!(cluster.oracle.committed.len() > before + 30);
}

/// Returns three voters with a leader, whose writes from now on take up to `latency_us`.
fn with_slow_disks(seed: u64, latency_us: u64) -> Cluster {
    let mut cluster = Cluster::new(seed, 3, 3);
    cluster.run(1_500);
    cluster.nodes.iter_mut().for_each(|node| node.write_latency_us = latency_us);
    cluster
}

fn highest_term(cluster: &Cluster) -> u64 {
    (0..cluster.nodes.len()).filter_map(|at| cluster.replica(at)).map(Replica::term).max().unwrap_or(0)
}

/// Kills the leader, and returns the milliseconds until another leader has committed an entry.
fn failover_ms(cluster: &mut Cluster) -> u64 {
    let leader = cluster.leader().expect("a leader has been elected");
    let term = highest_term(cluster);
    let killed_us = cluster.now_us;
    cluster.kill(leader);
    while cluster.oracle.committed.values().next_back().is_none_or(|entry| entry.term <= term) {
        assert!(cluster.now_us < killed_us + 60_000_000, "no leader after {} terms", highest_term(cluster) - term);
        cluster.step();
    }
    cluster.start(leader);
    (cluster.now_us - killed_us) / 1_000
}

#[test]
fn slow_disks_on_all_nodes_cause_no_election() {
    let mut cluster = with_slow_disks(1, 3_000_000);
    let term = highest_term(&cluster);
    let committed_count = cluster.oracle.committed.len();
    cluster.run(10_000);
    assert_eq!(highest_term(&cluster), term);
    assert!(cluster.oracle.committed.len() > committed_count + 10);
}

#[test]
fn nodes_with_slow_disks_elect_a_leader_within_a_few_terms() {
    for seed in 1..=5 {
        let mut cluster = with_slow_disks(seed, 3_000_000);
        let term = highest_term(&cluster);
        failover_ms(&mut cluster);
        assert!(highest_term(&cluster) <= term + 4, "seed {seed}: {} terms", highest_term(&cluster) - term);
    }
}

#[test]
fn repeated_crashes_do_not_slow_down_failover() {
    let mut cluster = with_slow_disks(1, 2_000);
    for _ in 0..6 {
        assert!(failover_ms(&mut cluster) < 1_400, "there is time for one split vote");
        cluster.run(500);
    }
    assert!((0..3).filter_map(|at| cluster.replica(at)).all(|replica| !replica.has_raised_election_timeout()));
}

#[test]
fn elections_end_when_all_nodes_keep_pausing() {
    let mut cluster = with_slow_disks(1, 2_000);
    let mut terms_after = |pauses_count| {
        for _ in 0..pauses_count {
            cluster.pause(900);
            cluster.run(300);
        }
        highest_term(&cluster)
    };
    let adapted = terms_after(8);
    assert_eq!(terms_after(8), adapted);
}

proptest! {
    /// Arbitrary messages must not cause a panic. This test does not check their effect.
    #[test]
    #[ignore = "slow"]
    fn arbitrary_messages_do_not_panic(
        seed in 1..20u64,
        messages in prop::collection::vec((0..4u64, arbitrary_message()), 1..40),
    ) {
        let mut cluster = Cluster::new(seed, 3, 3);
        cluster.run(750);
        let running = cluster.nodes.into_iter().filter_map(|node| node.running).map(|running| running.replica);
        for mut replica in running.chain([initial_member(3, RecoveredRaftState::default())]) {
            for (from, message) in &messages {
                let _ = replica.step(cluster.now_us, NodeId(*from), message.clone());
                drain(&mut replica);
                replica.tick(cluster.now_us + 30_000);
            }
        }
    }
}

const SEEDS_COUNT: u64 = 100;
