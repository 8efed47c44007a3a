//! The deletion of logs that this node has quarantined at its start, once nothing can depend on them.

use std::time::Duration;

use engine::driver::corrupt_logs;
use node::health::Health;
use peers::Peers;
use replication::control::{ClusterMap, Group};
use tokio::task::spawn_blocking;

/// Deletes the logs when all groups have their full number of replicas again. Returns at once if there are none.
///
/// A recovery from a lost quorum may have dropped records that only such a log has. The map does not record its time,
/// so after any recovery, only the operator deletes the logs.
pub(super) async fn delete_corrupt_logs(peers: &Peers, health: &Health) {
    let data = peers.file.data_dir().to_owned();
    let paths = spawn_blocking(move || corrupt_logs(&data)).await.unwrap_or_default();
    for path in paths {
        while health.non_voting_count() > 0 || !are_replicas_replaced(&peers.map(), peers) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        let shown = path.display().to_string();
        if peers.map().groups().any(|group| group.assignment.recovery.is_some()) {
            let hint = "delete it when you no longer need it";
            tracing::warn!(path = shown, hint, "kept a corrupt log, which may have records that a recovery has lost");
            continue;
        }
        match spawn_blocking(move || std::fs::remove_dir_all(path)).await.map_err(Into::into).and_then(|it| it) {
            Ok(()) => tracing::info!(path = shown, "deleted a corrupt log, whose replicas have been replaced"),
            Err(error) => tracing::warn!(path = shown, %error, "failed to delete a corrupt log; delete it yourself"),
        }
    }
}

fn are_replicas_replaced(map: &ClusterMap, peers: &Peers) -> bool {
    let epoch = peers.file.contents().intact_since_epoch;
    // An older map would count the lost replicas as in sync.
    let knows_loss = map.node(peers.me).is_some_and(|node| node.facts.intact_since_epoch >= epoch);
    let is_complete =
        |group: &Group| group.is_settled() && map.in_sync_voters(group).count() == group.target().voters.len();
    knows_loss && map.under_replicated().next().is_none() && map.groups().all(is_complete)
}

const POLL_INTERVAL: Duration = Duration::from_secs(2);
