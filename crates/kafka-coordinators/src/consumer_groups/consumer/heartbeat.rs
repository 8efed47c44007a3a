//! ConsumerGroupHeartbeat: admits members, applies their changes, and responds with their assignments.
//!
//! A heartbeat has two phases. Admission does everything that can fail, and writes nothing. A classic group is
//! therefore converted only for a heartbeat that succeeds.

use std::collections::BTreeSet;

use model::kafka::{ErrorCode, TopicName};
use registry::store::RowStore;

use super::ConsumerGroup;
use super::member::{Member, Settings};
use super::topic_table::{Pattern, Subscription, TopicTable, Update, check_subscription_size};
use crate::consumer_groups::context::Context;
use crate::consumer_groups::limits::{MEMBER_ID_BYTES_MAX, NAME_BYTES_MAX, REGEX_BYTES_MAX, truncate_name};
use crate::consumer_groups::request::{ConsumerHeartbeat, JOIN_EPOCH, LEAVE_EPOCH, STATIC_LEAVE_EPOCH};
use crate::consumer_groups::response::Reconciled;
use crate::consumer_groups::topics::TopicQuery;

/// The changes that an admitted request makes.
pub(in crate::consumer_groups) struct Admission {
    /// The member that sent the request, or whose place the sender takes. `None` for a new member.
    pub(super) old_id: Option<String>,
    /// The member's settings, if they change.
    pub(super) settings: Option<Settings>,
    /// The group's topics, if they were resolved or a subscription changes.
    pub(super) topics: Option<TopicTable>,
}

/// The reason why a heartbeat is not admitted.
pub(in crate::consumer_groups) enum HeartbeatRefusal {
    Failed(ErrorCode),
    TopicsRequired(TopicQuery),
}

impl From<ErrorCode> for HeartbeatRefusal {
    fn from(error: ErrorCode) -> Self {
        Self::Failed(error)
    }
}

/// Checks the rules for a heartbeat that do not depend on its group.
pub(in crate::consumer_groups) fn check_heartbeat(request: &ConsumerHeartbeat) -> Result<(), ErrorCode> {
    let identity = &request.member.identity;
    let is_valid = |text: &String, bytes_max| !text.trim().is_empty() && text.len() <= bytes_max;
    let is_complete = match request.member.generation {
        JOIN_EPOCH => request.is_full() && request.owned.as_ref().is_some_and(BTreeSet::is_empty),
        STATIC_LEAVE_EPOCH => identity.instance_id.is_some(),
        epoch => epoch >= LEAVE_EPOCH,
    };
    let are_names_valid = is_valid(&identity.member_id, MEMBER_ID_BYTES_MAX)
        && identity.instance_id.iter().chain(&request.rack_id).all(|name| is_valid(name, NAME_BYTES_MAX));
    if !is_complete || !are_names_valid {
        return Err(ErrorCode::InvalidRequest);
    }
    if request.regex.as_ref().is_some_and(|regex| regex.len() > REGEX_BYTES_MAX) {
        return Err(ErrorCode::InvalidRegularExpression);
    }
    check_subscription_size(request.topic_names.iter().flatten().map(TopicName::as_str))
}

impl ConsumerGroup {
    /// Checks the heartbeat of a member that joins or stays. If it changes the member, the group may then use at most
    /// `bytes_max` bytes. A heartbeat that only refreshes the topics may exceed that limit while the coordinator has
    /// headroom, because no member can proceed without current topics.
    ///
    /// A member with a valid epoch is alive, so its session is extended even if a later check refuses the heartbeat.
    pub(in crate::consumer_groups) fn admit<W>(
        &mut self,
        cx: &mut Context<'_, W>,
        request: &ConsumerHeartbeat,
        bytes_max: usize,
    ) -> Result<Admission, HeartbeatRefusal> {
        let id = &request.member.identity.member_id;
        let old_id = self.identify(cx, request)?;
        let old = old_id.as_ref().map(|old_id| &self.members[old_id].settings);
        let changed = changed_settings(old, request);
        let settings = changed.as_ref().or(old).expect("a new member has new settings");
        let subscription = &settings.subscription;
        let version = request.topics_version;
        let changes_member = changed.is_some() || old_id.as_ref() != Some(id);
        let pattern = subscription.pattern.as_ref();
        cx.work += request.topic_names.as_ref().map_or(0, BTreeSet::len);
        if !changes_member && self.topics.is_current(version, pattern) {
            return Ok(Admission { old_id, settings: None, topics: None });
        }
        let Some(resolved) = request.topics.as_ref().filter(|it| it.query.regex.as_ref() == subscription.regex())
        else {
            cx.work += self.topics.topics_count();
            let names = self.topics.names().chain(&subscription.names).cloned().collect();
            let regex = subscription.regex().cloned();
            return Err(HeartbeatRefusal::TopicsRequired(TopicQuery { names, regex, changes_member }));
        };
        cx.work += self.items_count() + resolved.matches.len();
        let subscriptions = self.settings_with(old_id.as_deref(), settings).map(|it| &it.subscription);
        let topics = self.topics.rebuilt(subscriptions, Some(Update { resolved, version, pattern }));
        let bytes_max = if changes_member || !cx.has_headroom { bytes_max } else { usize::MAX };
        self.check_capacity(id, settings, old_id.as_deref(), &topics, bytes_max)?;
        Ok(Admission { old_id, settings: changed, topics: Some(topics) })
    }

    /// Handles an admitted heartbeat.
    pub(in crate::consumer_groups) fn heartbeat<W>(
        &mut self,
        cx: &mut Context<'_, W>,
        request: &ConsumerHeartbeat,
        admission: Admission,
    ) -> Reconciled {
        let id = &request.member.identity.member_id;
        let has_moved = self.advance(cx, id, admission, request.owned.as_ref());
        let member = &self.members[id];
        // After a lost response or an error, a client sends all fields, and needs its assignment again.
        let needs_assignment = has_moved || request.is_full() || request.member.generation != member.epoch;
        Reconciled {
            member_epoch: member.epoch,
            heartbeat_interval_ms: cx.config.consumer_heartbeat_interval_ms,
            assignment: needs_assignment.then(|| member.assigned.keys().copied().collect()),
        }
    }

    /// Makes the changes of an admitted request. Returns true if the member's row must be written.
    pub(super) fn apply(&mut self, store: &mut dyn RowStore, id: &str, admission: Admission) -> bool {
        let Admission { old_id, settings, topics } = admission;
        if let Some(topics) = topics {
            self.needs_assignment |= !self.topics.is_equivalent(&topics);
            self.topics = topics;
            self.has_changed = true;
        }
        if settings.is_none() && old_id.as_deref() == Some(id) {
            return false;
        }
        let old = old_id.as_ref().and_then(|old_id| self.members.remove(old_id));
        let is_new = old.is_none();
        let mut member = old.unwrap_or_default();
        if let Some(old_id) = old_id.filter(|old_id| old_id != id) {
            // The old process of a static member must stay fenced after a failover.
            store.remove(self.key.member_row(&old_id));
            member.restart(JOIN_EPOCH);
        }
        if let Some(settings) = settings {
            let old = &member.settings.subscription;
            let new = &settings.subscription;
            if is_new || old.names != new.names || old.regex() != new.regex() {
                self.start_epoch();
            }
            member.settings = settings;
            self.needs_assignment = true;
        }
        self.instances.extend(member.settings.instance_id.clone().map(|instance_id| (instance_id, id.to_owned())));
        self.members.insert(id.to_owned(), member);
        true
    }

    /// Returns the ID of the member that sent a heartbeat, or whose place the sender takes.
    fn identify<W>(&mut self, cx: &Context<'_, W>, request: &ConsumerHeartbeat) -> Result<Option<String>, ErrorCode> {
        let identity = &request.member.identity;
        if request.member.generation != JOIN_EPOCH {
            let member = self.member(identity)?;
            check_epoch(member, request)?;
            member.renew_session(cx.now.mono_ms, &cx.config);
            return Ok(Some(identity.member_id.clone()));
        }
        let old_id = self.predecessor(identity)?;
        // A classic static member does not announce that it stops.
        let is_running = |member: &Member| member.epoch != STATIC_LEAVE_EPOCH && !member.is_classic();
        if old_id.is_some_and(|old_id| *old_id != identity.member_id && is_running(&self.members[old_id])) {
            return Err(ErrorCode::UnreleasedInstanceId);
        }
        Ok(old_id.cloned())
    }
}

/// Accepts the member's epoch. Also accepts the previous one, if the member owns nothing that it should have given up.
fn check_epoch(member: &Member, request: &ConsumerHeartbeat) -> Result<(), ErrorCode> {
    let epoch = request.member.generation;
    let has_missed_response = || {
        epoch == member.previous_epoch
            && request.owned.as_ref().is_some_and(|owned| owned.iter().all(|it| member.assigned.contains_key(it)))
    };
    if epoch == member.epoch || has_missed_response() { Ok(()) } else { Err(ErrorCode::FencedMemberEpoch) }
}

/// Returns the settings that a member has after a heartbeat, unless they are the `old` ones.
fn changed_settings(old: Option<&Settings>, request: &ConsumerHeartbeat) -> Option<Settings> {
    let none = Settings::default();
    let base = old.unwrap_or(&none);
    let regex = request.regex.as_ref().or_else(|| base.subscription.regex()).filter(|regex| !regex.is_empty());
    let pattern = regex.map(|regex| Pattern { regex: regex.clone(), token_hash: request.token_hash });
    let has_fields = request.rebalance_timeout_ms.is_some()
        || request.topic_names.is_some()
        || request.rack_id.is_some()
        || request.assignor.is_some();
    if !has_fields && pattern == base.subscription.pattern && request.token == base.token {
        return None;
    }
    let is_join = request.member.generation == JOIN_EPOCH;
    let client = |new: &str, old: &str| if is_join { truncate_name(new) } else { old }.to_owned();
    let names = request.topic_names.as_ref().unwrap_or(&base.subscription.names).clone();
    let settings = Settings {
        instance_id: request.member.identity.instance_id.as_ref().or(base.instance_id.as_ref()).cloned(),
        rack_id: request.rack_id.as_ref().or(base.rack_id.as_ref()).cloned(),
        client_id: client(&request.client_id, &base.client_id),
        client_host: client(&request.client_host, &base.client_host),
        rebalance_timeout_ms: request.rebalance_timeout_ms.unwrap_or(base.rebalance_timeout_ms),
        assignor: request.assignor.or(base.assignor),
        subscription: Subscription { names, pattern },
        token: request.token,
        classic: None,
    };
    (old != Some(&settings)).then_some(settings)
}
