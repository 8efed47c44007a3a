//! The controller on the leader of the metadata group, and the publication of its rows.

use model::{GroupId, NodeId};
use registry::RegistryRequest;
use replication::control::{ClusterRequest, ClusterResponse, Refusal, ReplicaCommand, Setting};

use super::slow_follower::{Trio, initial_map};
use crate::event::{LeadershipCommand, Op, Reply};
use crate::shard::test_harness::{Rig, append_op, batch};

impl Trio {
    fn send_to_metadata_leader(&mut self, op: Op) -> Reply {
        let leader = self.leader(GroupId::METADATA);
        let token = self.rigs[leader].send(op);
        self.run(2);
        self.rigs[leader].replies.remove(&token).expect("a reply")
    }

    fn set(&mut self, setting: Setting) {
        let reply = self.send_to_metadata_leader(Op::Cluster(Box::new(ClusterRequest::Set(setting))));
        assert!(matches!(&reply, Reply::Cluster(response) if **response == ClusterResponse::Done), "{reply:?}");
    }

    fn repair_delays(&self) -> [u32; 3] {
        self.rigs.each_ref().map(|rig| rig.published_map.settings().repair_delay_secs)
    }
}

#[test]
fn the_controller_is_not_ready_without_a_map() {
    let reply = Rig::new().request(Op::Cluster(Box::new(ClusterRequest::Status)));
    assert!(matches!(reply, Reply::Cluster(response) if *response == ClusterResponse::Refused(Refusal::NotReady)));
}

#[test]
#[ignore = "slow"]
fn the_map_reaches_every_node_and_survives_a_new_leader_and_a_restart() {
    let mut trio = Trio::with(|_| {});
    trio.set(Setting::RepairDelaySecs(77));
    assert_eq!(trio.repair_delays(), [77; 3]);
    trio.send_to_metadata_leader(Op::Leadership(LeadershipCommand::Transfer(GroupId::METADATA, NodeId(2))));
    trio.run(50);
    assert_eq!(trio.leader(GroupId::METADATA), 1);
    // Both settings are in one row, and the new leader's own map has neither.
    trio.set(Setting::BalancingPaused(true));
    assert!(trio.rigs.iter().all(|rig| rig.published_map.settings().is_balancing_paused));
    assert_eq!(trio.repair_delays(), [77; 3]);
    // The written commit index lags by a bounded number of entries.
    for rate in 1..100 {
        trio.set(Setting::MoveBytesPerSec(rate));
    }
    let rig = &trio.rigs[2];
    let (restarted, _) = Rig::recover_with(rig.shard.cx.config.clone(), rig.disk.clone()).expect("an intact log");
    assert_eq!(restarted.published_map.settings().repair_delay_secs, 77);
}

#[test]
#[ignore = "slow"]
fn the_map_is_writable_when_the_log_and_the_keyed_rows_are_full() {
    let mut trio = Trio::with(|config| {
        config.segments_max = 4;
        config.keyed_rows_bytes_max = 0;
    });
    let body = vec![7; 900_000];
    let is_rejected = |_| {
        let append = append_op("s", batch(&[&body]));
        let leader = trio.leader(append.target.group);
        let token = trio.rigs[leader].send(Op::Append(append));
        trio.run(2);
        matches!(trio.rigs[leader].replies.remove(&token), Some(Reply::Failed(_)))
    };
    assert!((0..40).any(is_rejected));
    trio.set(Setting::RepairDelaySecs(77));
    assert_eq!(trio.repair_delays(), [77; 3]);
}

#[test]
#[ignore = "slow"]
fn the_map_in_a_snapshot_is_published_when_the_replica_is_complete() {
    let mut trio = Trio::with(|config| config.membership.retained_entries_max = 20);
    trio.isolated = Some(2);
    for delay_secs in 1..=77 {
        trio.set(Setting::RepairDelaySecs(delay_secs));
    }
    trio.isolated = None;
    for _ in 0..3_000 {
        trio.run(1);
        let rig = &trio.rigs[2];
        assert!(!rig.shard.groups.metadata().is_partial || rig.published_map.digest() == 0);
    }
    assert!(trio.rigs[2].shard.stats().snapshots_installed_total > 0);
    assert_eq!(trio.repair_delays(), [77; 3]);
}

#[test]
#[ignore = "slow"]
fn a_removed_node_loses_its_broker_row() {
    let mut trio = Trio::with(|_| {});
    for node in [3, 9] {
        let request = RegistryRequest::RegisterListeners {
            node,
            host: "h".to_owned(),
            port: 1,
            rack: None,
            named_listeners: Vec::new(),
        };
        trio.send_to_metadata_leader(Op::registry(request));
    }
    assert!(trio.rigs[2].view.broker(9).is_some());
    let mut map = initial_map();
    // The stored form of node 9's tombstone.
    map.apply(&[2, 0, 0, 0, 0, 0, 0, 0, 9], &[1, 1, 1, 3, 9, 0]).expect("a valid row");
    trio.send_to_metadata_leader(Op::Replica(Box::new(ReplicaCommand::SetMap(map))));
    trio.set(Setting::BalancingPaused(true));
    assert_eq!([3, 9].map(|node| trio.rigs[2].view.broker(node).is_some()), [true, false]);
}
