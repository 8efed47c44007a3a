//! Stream descriptions: adds the addresses of the nodes to the layout that the stream's leader reports.

use api::description::{Replica, Retention, Role, SeqRange, StreamDescription, Tail};
use api::{ApiError, json};
use engine::call;
use engine::event::{BasinInfo, ReplicaLag, StoredRange, StreamLayout};
use model::StreamName;
use model::config::MeteredClass;
use peers::Peers;
use replication::membership;

use super::Caller;

impl Caller<'_> {
    /// Describes a stream, on whichever node it is served.
    ///
    /// # Errors
    /// The same errors as for the stream's configuration.
    pub async fn describe_stream(&self, basin: &BasinInfo, name: StreamName) -> Result<StreamDescription, ApiError> {
        let target = self.services.router.target(basin, name);
        let layout = self.shard_client().request(call::DescribeStream { target }).await?;
        let replicas = match self.services.shard_client.peers() {
            Some(peers) => cluster_replicas(peers, &layout),
            None => {
                vec![Replica { node: "local".to_owned(), role: Role::Leader, reachable: true, lag_entries: Some(0) }]
            }
        };
        let StreamLayout { info, config, class, group, tail, stored_bytes, base, own, .. } = *layout;
        let name = self.access.strip_stream_prefix(info.name).expect("the name has the client's prefix");
        let parts = || base.into_iter().chain([own]);
        Ok(StreamDescription {
            basin: basin.name.to_string(),
            stream: name.to_string(),
            created_at: json::rfc3339(info.created_at_ms),
            storage_class: class_name(class).to_owned(),
            encrypted: info.cipher.is_some(),
            retention: Retention {
                age_secs: config.retention_age_secs,
                bytes: config.retention_bytes,
                compacted: config.compaction.is_some(),
            },
            first_seq_num: base.unwrap_or(own).start,
            tail: Tail { seq_num: tail.seq_num, timestamp: tail.timestamp },
            stored_bytes,
            group: group.0,
            leader: replicas.iter().filter(|replica| replica.role == Role::Leader).map(|it| it.node.as_str()).collect(),
            replicas,
            on_disk: merge(parts().map(|part| (part.disk_start, part.end))),
            in_tier: merge(parts().map(|part| (part.start, part.tier_end))),
            compacted: base.map(|StoredRange { start, end, .. }| SeqRange { start, end }),
        })
    }
}

fn cluster_replicas(peers: &Peers, layout: &StreamLayout) -> Vec<Replica> {
    // A class shard has no replicas, and runs on the node to which its requests are forwarded.
    let owner = peers.leaders.remote_leader(layout.group).unwrap_or(peers.me);
    let owner = [ReplicaLag { id: owner, is_leader: true, lag_entries: Some(0) }];
    let states = if layout.replicas.is_empty() { &owner[..] } else { &layout.replicas };
    let map = peers.map();
    let describe = |state: &ReplicaLag| {
        // During a move, the leader can know a member that this node's map does not have yet.
        let member = map.group(layout.group).and_then(|group| group.configuration().member(state.id));
        let role = match (state.is_leader, member.is_some_and(|member| member.role != membership::Role::Learner)) {
            (true, _) => Role::Leader,
            (false, true) => Role::Follower,
            (false, false) => Role::Learner,
        };
        let node = map.node_name(state.id);
        Replica { node, role, reachable: state.lag_entries.is_some(), lag_entries: state.lag_entries }
    };
    states.iter().map(describe).collect()
}

/// Drops the empty ones of ordered ranges, and joins adjacent ones.
fn merge(ranges: impl Iterator<Item = (u64, u64)>) -> Vec<SeqRange> {
    let mut merged: Vec<SeqRange> = Vec::new();
    for (start, end) in ranges.filter(|(start, end)| start < end) {
        let start = merged.pop_if(|last| last.end == start).map_or(start, |last| last.start);
        merged.push(SeqRange { start, end });
    }
    merged
}

const fn class_name(class: MeteredClass) -> &'static str {
    match class {
        MeteredClass::Native => "native",
        MeteredClass::Express => "express",
        MeteredClass::Standard => "standard",
    }
}
