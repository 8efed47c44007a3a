//! The agent's heartbeats, which carry the reports and loads of the groups that its node leads.

use std::collections::BTreeMap;

use model::GroupId;

use super::RETRY_MS;
use super::local::LocalReplicas;
use crate::control::group::Report;
use crate::control::map::ClusterMap;
use crate::control::message::{DriveReport, Heartbeat, REPORTS_MAX};
use crate::control::node::NodeFacts;
use crate::control::shard::ReplicaStatus;

/// Decides when to send a heartbeat, and builds it. At most one is in flight.
#[derive(Debug, Default)]
pub(super) struct Heartbeats {
    last_id: u64,
    is_in_flight: bool,
    /// The timeout of the heartbeat in flight, or the end of the pause after a failure.
    blocked_until_ms: u64,
    /// The time at which a heartbeat is due even if nothing has changed.
    next_ms: u64,
    /// The reports that were sent less than [`RETRY_MS`] ago, and when. The map needs time to show them.
    sent: BTreeMap<GroupId, (Report, u64)>,
    /// The value of [`Heartbeat::follows_metadata`] that was sent last.
    follows_metadata: bool,
}

impl Heartbeats {
    /// Returns a heartbeat and its ID, if one is due. The caller fills in [`Heartbeat::drives`].
    pub(super) fn poll(
        &mut self,
        now_ms: u64,
        facts: &NodeFacts,
        map: &ClusterMap,
        local: &LocalReplicas<'_>,
        follows_metadata: bool,
    ) -> Option<(u64, Heartbeat)> {
        if now_ms < self.blocked_until_ms {
            return None;
        }
        self.sent.retain(|_, (_, at_ms)| now_ms < *at_ms + RETRY_MS);
        let (mut reports, has_news) = self.due_reports(facts, map, local);
        if now_ms < self.next_ms && !has_news && follows_metadata == self.follows_metadata {
            return None;
        }
        self.next_ms = if reports.len() > REPORTS_MAX { now_ms } else { now_ms + INTERVAL_MS };
        reports.truncate(REPORTS_MAX);
        self.sent.extend(reports.iter().map(|(group, report)| (GroupId(*group), (report.clone(), now_ms))));
        self.last_id += 1;
        self.is_in_flight = true;
        self.blocked_until_ms = now_ms + TIMEOUT_MS;
        self.follows_metadata = follows_metadata;
        let of_data = || local.iter().filter(|replica| replica.state.group != GroupId::METADATA);
        let inactive = of_data().filter(|replica| !replica.is_active(facts.intact_since_epoch));
        let heartbeat = Heartbeat {
            facts: facts.clone(),
            used_bytes: local.shards.iter().filter(|shard| shard.takes_data()).map(|shard| shard.used_bytes).sum(),
            replicas_count: of_data().count(),
            follows_metadata,
            reports,
            samples: of_data().filter_map(ReplicaStatus::sample).collect(),
            inactive: inactive.map(|replica| replica.state.clone()).collect(),
            advancing: local.advancing_moves(map).map(|group| group.0).collect(),
            drives: DriveReport::default(),
        };
        Some((self.last_id, heartbeat))
    }

    /// Records the outcome of a heartbeat.
    pub(super) fn finish(&mut self, now_ms: u64, id: u64, is_accepted: bool) {
        if id != self.last_id || !std::mem::take(&mut self.is_in_flight) {
            return;
        }
        self.blocked_until_ms = if is_accepted { now_ms } else { now_ms + PAUSE_MS };
        if !is_accepted {
            self.next_ms = now_ms;
            self.sent.clear();
        }
    }

    /// Makes the next heartbeat due at once.
    pub(super) const fn hurry(&mut self) {
        self.next_ms = 0;
    }

    /// Moves the deadline, while the node waits for its restart.
    pub(super) const fn suspend(&mut self, now_ms: u64) {
        self.blocked_until_ms = now_ms + INTERVAL_MS;
    }

    pub(super) const fn deadline_ms(&self) -> u64 {
        if self.next_ms > self.blocked_until_ms { self.next_ms } else { self.blocked_until_ms }
    }

    /// Returns the reports that the map does not show, and whether one has a new term or configuration. Those come
    /// first.
    fn due_reports(
        &self,
        facts: &NodeFacts,
        map: &ClusterMap,
        local: &LocalReplicas<'_>,
    ) -> (Vec<(u32, Report)>, bool) {
        let mut news = Vec::new();
        let mut others = Vec::new();
        for replica in local.iter() {
            let id = replica.state.group;
            let Some((report, group)) = replica.report(facts.id).zip(map.group(id)) else { continue };
            let latest = self.sent.get(&id).map_or(&group.report, |(sent, _)| sent);
            if report != *latest && report.follows(&group.report) {
                let list = if report.has_same_members(latest) { &mut others } else { &mut news };
                list.push((id.0, report));
            }
        }
        let has_news = !news.is_empty();
        news.append(&mut others);
        (news, has_news)
    }
}

const INTERVAL_MS: u64 = 1000;
/// The time after which a heartbeat without a response counts as failed.
const TIMEOUT_MS: u64 = 2000;
/// The pause after a failed heartbeat.
const PAUSE_MS: u64 = 200;
