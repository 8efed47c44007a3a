//! The reconciler of named consumers, which makes every data group and class shard agree with the registry
//! (docs/contributors/design/subscriptions.md).
//!
//! The leader of the metadata group runs one for each of its terms. In a *pass* over a group, it lists the installed
//! consumers, and corrects each difference with an idempotent request. It keeps nothing that a successor needs, so
//! creation, deletion, a new class shard and a restore are all the same work.
//!
//! Groups are independent, and so are the consumers in a pass: a failure delays nothing else. The listings also
//! supply the lag metrics, and show whether a new consumer fits into the memory for positions.
//!
//! A consumer is uninstalled only if its row is marked as deleted, or if the registry has committed that its ID is
//! retired. The latter covers an installation that arrives after the deletion, and a restore that predates the row.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use coordinators::CoordinatorResponse;
use model::consumer::{ConsumerKey, ConsumerLag, ConsumerStart};
use model::lineage::restores_between;
use model::planted_bugs::planted;
use model::{Failure, GroupId};
use registry::{
    Consumer, ConsumerChange, ConsumerOutcome, ConsumerState, RegistryRequest, RegistryResponse, RegistryView,
};

use crate::event::{ConsumerAction, ConsumerReply, InstallState, InstalledConsumer, Op, Reply};

/// The reconciler of one term. The view that it receives must include everything from earlier terms.
///
/// Its work is divided into *lanes*, each with at most one request in flight: one for each group, and one under
/// [`GroupId::METADATA`] for reports to the registry.
#[derive(Debug)]
pub struct ConsumerReconciler {
    groups: BTreeMap<GroupId, GroupLane>,
    /// The version of the consumers for which passes were last scheduled.
    seen_version: u64,
    /// True if groups can have consumers of which the registry has no trace.
    was_restored: bool,
    in_flight_count: usize,
    /// The earliest time of the next report, or `None` while one is in flight.
    report_at_ms: Option<u64>,
    last_reported: ConsumerKey,
}

#[derive(Debug, Default)]
struct GroupLane {
    /// The latest listing, or `None` if it failed.
    installed: Option<BTreeMap<ConsumerKey, InstalledConsumer>>,
    /// True if the latest listing found a storage class that has never had a stream.
    is_unused: bool,
    /// True from such a listing until the class has all consumers. Their creations may have returned without it.
    has_only_new_records: bool,
    /// The consumers that may have been installed since that listing.
    installing: BTreeSet<ConsumerKey>,
    /// The pages of the listing in progress.
    pages: Vec<InstalledConsumer>,
    /// The rest of the current pass.
    steps: VecDeque<Step>,
    in_flight: Option<Step>,
    next_pass_at_ms: u64,
    /// The pause after the next pass that leaves work to do.
    pause_ms: u64,
}

#[derive(Debug, Clone, Copy)]
enum Step {
    List(ConsumerKey),
    Install(ConsumerKey),
    Uninstall(ConsumerKey),
    Retire(ConsumerKey),
}

impl ConsumerReconciler {
    /// Returns the reconciler for a term of the metadata group.
    #[must_use]
    pub const fn new(term: u64) -> Self {
        Self {
            groups: BTreeMap::new(),
            seen_version: 0,
            was_restored: restores_between(0, term) > 0,
            in_flight_count: 0,
            report_at_ms: Some(0),
            last_reported: ConsumerKey::MIN,
        }
    }

    /// Returns the requests to send, each with its lane. Each needs one call of [`Self::on_reply`], even on a timeout.
    ///
    /// `groups` are the data groups and the class shards that all nodes have, sorted. Call it after each reply, after
    /// each change of the view or the groups, and at [`Self::next_deadline_ms`].
    pub fn poll(&mut self, now_ms: u64, view: &RegistryView, groups: &[GroupId]) -> Vec<(GroupId, Op)> {
        if !(view.has_had_consumers() || self.was_restored) {
            return Vec::new();
        }
        self.track(groups);
        if std::mem::replace(&mut self.seen_version, view.consumers_version()) != view.consumers_version() {
            for lane in self.groups.values_mut() {
                lane.next_pass_at_ms = 0;
                lane.pause_ms = 0;
            }
        }
        let mut requests = Vec::from_iter(self.next_report(now_ms, view).map(|op| (GroupId::METADATA, op)));
        let room = REQUESTS_MAX.saturating_sub(self.in_flight_count);
        let lanes = self.groups.iter_mut();
        requests
            .extend(lanes.filter_map(|(group, lane)| Some((*group, lane.next_op(now_ms, view, *group)?))).take(room));
        self.in_flight_count += requests.len();
        requests
    }

    /// Handles the result of a lane's request.
    pub fn on_reply(&mut self, now_ms: u64, view: &RegistryView, lane: GroupId, result: Result<Reply, Failure>) {
        self.in_flight_count -= 1;
        match self.groups.get_mut(&lane) {
            Some(lane) => lane.on_reply(now_ms, view, result),
            None => self.report_at_ms = Some(if is_done(&result) { now_ms } else { now_ms + REPORT_PAUSE_MS }),
        }
    }

    /// Returns the next time after `now_ms` at which a pause ends.
    #[must_use]
    pub fn next_deadline_ms(&self, now_ms: u64) -> Option<u64> {
        let passes = self.groups.values().map(|lane| lane.next_pass_at_ms);
        passes.chain(self.report_at_ms).filter(|at_ms| (now_ms + 1..u64::MAX).contains(at_ms)).min()
    }

    /// Returns a consumer's lag in the latest listings. A group that does not list it counts as unavailable.
    #[must_use]
    pub fn lag(&self, consumer: ConsumerKey) -> ConsumerLag {
        let mut sum = ConsumerLag::default();
        for lane in self.groups.values().filter(|lane| !lane.is_unused) {
            sum.merge(lane.find(consumer).map_or(ConsumerLag::UNAVAILABLE, |installed| installed.lag));
        }
        sum
    }

    /// Returns true if no request is in flight.
    #[must_use]
    pub const fn is_idle(&self) -> bool {
        self.in_flight_count == 0
    }

    fn track(&mut self, groups: &[GroupId]) {
        if !self.groups.keys().eq(groups) {
            self.groups.retain(|group, lane| lane.in_flight.is_some() || groups.binary_search(group).is_ok());
            for group in groups {
                self.groups.entry(*group).or_default();
            }
        }
    }

    /// Returns the report for a consumer on which all groups agree. Consumers take turns, because the reports of a
    /// deleted basin fail until its rows are gone.
    fn next_report(&mut self, now_ms: u64, view: &RegistryView) -> Option<Op> {
        if self.report_at_ms.is_none_or(|at_ms| at_ms > now_ms) {
            return None;
        }
        let last = self.last_reported;
        let later = view.all_consumers().filter(|consumer| consumer.key() > last);
        let mut in_turn = later.chain(view.all_consumers());
        let (key, change) = in_turn.find_map(|consumer| Some((consumer.key(), self.report_for(consumer)?)))?;
        self.report_at_ms = None;
        self.last_reported = key;
        Some(Op::registry(RegistryRequest::Consumer { basin: key.basin, change }))
    }

    fn report_for(&self, consumer: &Consumer) -> Option<ConsumerChange> {
        let key = consumer.key();
        let mut lanes = self.groups.values();
        match consumer.state {
            ConsumerState::Creating => {
                let has_it = |lane: &GroupLane| lane.is_unused || lane.find(key).is_some();
                let is_installed = planted!(lanes.all(has_it), ConsumerActivatedEarly => lanes.any(has_it));
                let mut installations = self.groups.values().filter_map(|lane| lane.find(key));
                if installations.any(|installed| installed.is_over_budget) {
                    return Some(ConsumerChange::Refuse(key.id));
                }
                is_installed.then_some(ConsumerChange::MarkInstalled(key.id))
            }
            ConsumerState::Active => None,
            ConsumerState::Deleting => {
                lanes.all(|lane| lane.lacks(key)).then_some(ConsumerChange::MarkUninstalled(key.id))
            }
        }
    }
}

impl GroupLane {
    fn next_op(&mut self, now_ms: u64, view: &RegistryView, group: GroupId) -> Option<Op> {
        while self.in_flight.is_none() {
            if self.steps.is_empty() && self.next_pass_at_ms <= now_ms {
                self.next_pass_at_ms = u64::MAX;
                self.steps.push_back(Step::List(ConsumerKey::MIN));
            }
            let step = self.steps.pop_front()?;
            if let Some(op) = step.to_op(view, group, self.has_only_new_records) {
                self.in_flight = Some(step);
                return Some(op);
            }
        }
        None
    }

    /// Handles the result of a step. The next listing shows whether a change took effect.
    fn on_reply(&mut self, now_ms: u64, view: &RegistryView, result: Result<Reply, Failure>) {
        match self.in_flight.take().expect("the lane has a request in flight") {
            Step::List(_) => {
                self.is_unused = matches!(result, Ok(Reply::Consumer(ConsumerReply::UnusedClass)));
                if self.is_unused {
                    self.installed = Some(BTreeMap::new());
                    self.has_only_new_records = true;
                    self.next_pass_at_ms = now_ms + PAUSE_MS_MAX;
                    return;
                }
                let Ok(Reply::Consumer(ConsumerReply::Installed { consumers, next })) = result else {
                    self.installed = None;
                    self.pages = Vec::new();
                    self.pause_ms = self.pause_ms.max(FAILURE_PAUSE_MS);
                    return self.schedule_retry(now_ms);
                };
                self.pages.extend(consumers);
                match next {
                    Some(next) => self.steps.push_back(Step::List(next)),
                    None => self.plan(now_ms, view),
                }
            }
            Step::Retire(key) if is_done(&result) => self.steps.push_front(Step::Uninstall(key)),
            Step::Retire(_) | Step::Install(_) | Step::Uninstall(_) => {}
        }
    }

    /// Compares a complete listing with the registry. Removals come first, because they make room.
    fn plan(&mut self, now_ms: u64, view: &RegistryView) {
        let installed: BTreeMap<_, _> = std::mem::take(&mut self.pages).into_iter().map(|it| (it.key, it)).collect();
        for key in installed.values().filter(|it| it.state != InstallState::Removing).map(|it| it.key) {
            match view.consumer(key) {
                Some(consumer) => self.steps.extend(consumer.is_deleting().then_some(Step::Uninstall(key))),
                None => planted!(self.steps.push_back(Step::Retire(key)), LateInstallationKept => ()),
            }
        }
        let wanted = view.all_consumers().filter(|consumer| !consumer.is_deleting()).map(|consumer| consumer.key());
        self.installing = wanted.filter(|key| !installed.contains_key(key)).collect();
        self.has_only_new_records &= !self.installing.is_empty();
        self.steps.extend(self.installing.iter().copied().map(Step::Install));
        if self.steps.is_empty() && installed.values().all(|it| it.state == InstallState::Active) {
            let interval_ms = if installed.is_empty() { IDLE_INTERVAL_MS } else { PASS_INTERVAL_MS };
            self.next_pass_at_ms = self.next_pass_at_ms.min(now_ms + interval_ms);
            self.pause_ms = 0;
        } else {
            self.schedule_retry(now_ms);
        }
        self.installed = Some(installed);
    }

    fn schedule_retry(&mut self, now_ms: u64) {
        self.next_pass_at_ms = self.next_pass_at_ms.min(now_ms + self.pause_ms);
        self.pause_ms = (2 * self.pause_ms).clamp(PAUSE_MS_MIN, PAUSE_MS_MAX);
    }

    /// Returns the consumer, if the group is known to track its appends.
    fn find(&self, key: ConsumerKey) -> Option<&InstalledConsumer> {
        self.installed.as_ref()?.get(&key).filter(|installed| installed.state != InstallState::Removing)
    }

    /// Returns true if the group is known to hold nothing of the consumer.
    fn lacks(&self, key: ConsumerKey) -> bool {
        self.installed.as_ref().is_some_and(|installed| !installed.contains_key(&key))
            && !self.installing.contains(&key)
    }
}

impl Step {
    /// Returns the step's request, unless the step is no longer needed.
    fn to_op(self, view: &RegistryView, group: GroupId, has_only_new_records: bool) -> Option<Op> {
        let action = match self {
            Self::List(from) => ConsumerAction::List(from),
            Self::Install(key) => {
                let consumer = view.consumer(key)?;
                let start = match consumer.state {
                    ConsumerState::Creating if !has_only_new_records => consumer.start,
                    // The group is new or was restored, so any of its records may be undelivered.
                    ConsumerState::Creating | ConsumerState::Active => ConsumerStart::Earliest,
                    ConsumerState::Deleting => return None,
                };
                let install = ConsumerAction::Install { consumer: key, prefix: consumer.prefix.clone(), start };
                let mut op = Op::consumer(group, install);
                op.set_holder(consumer.holder);
                return Some(op);
            }
            Self::Uninstall(key) => ConsumerAction::Uninstall(key),
            Self::Retire(ConsumerKey { basin, id }) => {
                return Some(Op::registry(RegistryRequest::Consumer { basin, change: ConsumerChange::Retire(id) }));
            }
        };
        Some(Op::consumer(group, action))
    }
}

/// Returns true if the registry has accepted a report or a retirement.
fn is_done(result: &Result<Reply, Failure>) -> bool {
    let done = CoordinatorResponse::Registry(RegistryResponse::Consumer(ConsumerOutcome::Done));
    matches!(result, Ok(Reply::Coordinator(response)) if **response == done)
}

/// The number of requests in flight at which further groups wait.
const REQUESTS_MAX: usize = 128;
/// The time between two passes over a group that has consumers, and over one that has none.
const PASS_INTERVAL_MS: u64 = 10_000;
const IDLE_INTERVAL_MS: u64 = 300_000;
/// The bounds of the exponential backoff between passes that leave work to do.
const PAUSE_MS_MIN: u64 = 10;
const PAUSE_MS_MAX: u64 = 2_000;
/// The shortest pause after a failed listing, and the pause after a failed report.
const FAILURE_PAUSE_MS: u64 = 100;
const REPORT_PAUSE_MS: u64 = 100;

#[cfg(test)]
mod tests;
