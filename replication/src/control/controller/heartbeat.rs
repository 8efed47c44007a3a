//! The recording of a heartbeat's reports and loads, and of the progress of moves.

use model::GroupId;
use model::planted_bugs::planted;

use super::state::State;
use crate::control::group::Report;
use crate::control::message::{Heartbeat, REPORTS_MAX};
use crate::control::rows::Record;
use crate::control::shard::LoadSample;

/// Records the heartbeat of a registered node.
pub(super) fn record(state: &mut State, heartbeat: Heartbeat) {
    record_progress(state, &heartbeat);
    let Heartbeat {
        facts, used_bytes, replicas_count, follows_metadata, reports, samples, mut inactive, drives, ..
    } = heartbeat;
    for (group, report) in reports.into_iter().take(REPORTS_MAX).filter(|(_, report)| report.leader == facts.id) {
        record_report(state, GroupId(group), report);
    }
    samples.into_iter().for_each(|sample| state.measure(facts.id, sample));
    inactive.retain(|replica| state.map().group(replica.group).is_some());
    state.charge(inactive.len());
    state.needs_survey |= follows_metadata != state.node(facts.id).follows_metadata;
    let now_ms = state.now().mono_ms;
    let node = state.node_mut(facts.id);
    node.used_bytes = used_bytes;
    node.replicas_count = replicas_count;
    node.inactive = inactive;
    node.follows_metadata = follows_metadata;
    node.drives = drives;
    if follows_metadata {
        node.followed_ms = now_ms;
    }
}

fn record_report(state: &mut State, id: GroupId, mut report: Report) {
    let Some(old) = state.map().group(id).map(|group| &group.report) else { return };
    if planted!(!report.follows(old), OldReportAccepted => false) {
        return;
    }
    let now_ms = state.now().mono_ms;
    let mut group = state.group(id).clone();
    if report.has_same_members(old) {
        // As in BGP's route flap damping, bad news is written at once, and good news waits longer each time.
        if now_ms < group.shrunk_ms + group.hold_ms {
            report.in_sync.retain(|node| old.in_sync.contains(node));
        }
        if report == *old {
            return;
        } else if old.in_sync.iter().any(|node| !report.in_sync.contains(node)) {
            let is_flapping = now_ms < group.shrunk_ms + 2 * HOLD_MS_MAX;
            group.hold_ms = if is_flapping { 2 * group.hold_ms } else { 0 }.clamp(HOLD_MS_MIN, HOLD_MS_MAX);
            group.shrunk_ms = now_ms;
        }
    } else if report.configuration.index > old.configuration.index {
        group.progress_ms = now_ms;
    }
    let is_degraded =
        |it: &Report| !it.configuration.is_joint() && it.in_sync.len() < it.configuration.voters().count();
    if is_degraded(old) || is_degraded(&report) {
        group.degraded_ms = now_ms;
    }
    *state.group_mut(id) = group;
    state.write(Record::Report(id, report));
}

/// Records the moves that advance. The destination reports that during a snapshot, and the leader shows it afterwards.
fn record_progress(state: &mut State, heartbeat: &Heartbeat) {
    let now_ms = state.now().mono_ms;
    for id in heartbeat.advancing.iter().map(|id| GroupId(*id)) {
        if state.map().group(id).is_some() {
            state.group_mut(id).restart_progress(now_ms);
        }
    }
    for &LoadSample { group: id, learner_lag_entries, .. } in &heartbeat.samples {
        let Some(lag_entries) = learner_lag_entries.filter(|_| state.map().group(id).is_some()) else { continue };
        let group = state.group_mut(id);
        // A learner that receives entries more slowly than the group writes them will never catch up.
        if group.lag_entries_min.is_none_or(|least| lag_entries < least) {
            group.lag_entries_min = Some(lag_entries);
            group.progress_ms = now_ms;
        }
    }
}

/// The range of the time after a voter has fallen out of sync in which no voter is recorded as back in sync.
const HOLD_MS_MIN: u64 = 1_000;
const HOLD_MS_MAX: u64 = 30_000;
