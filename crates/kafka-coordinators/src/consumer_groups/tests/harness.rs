//! A host for one coordinator. It checks the size of every write, and that no request gets two responses.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use model::BasinId;
use model::kafka::{ErrorCode, TopicId};
use registry::Time;
use registry::store::{RowKind, RowStore, WRITE_BYTES_MAX};

use crate::consumer_groups::*;

pub(super) const BASIN: BasinId = BasinId(7);
pub(super) const SESSION_MS: u64 = 10_000;
pub(super) const REBALANCE_MS: u64 = 60_000;
pub(super) const DELAY_MS: u64 = GroupConfig::DEFAULT.initial_rebalance_delay_ms;

#[derive(Default)]
pub(super) struct Store {
    pub(super) rows: BTreeMap<Bytes, Bytes>,
    pub(super) is_full: bool,
    pub(super) holder: model::Holder,
    pub(super) written_bytes: usize,
}

pub(super) struct Host {
    pub(super) store: Store,
    pub(super) coordinator: GroupCoordinator<u64>,
    pub(super) config: GroupConfig,
    pub(super) now: Time,
    /// The group that the helper methods address.
    pub(super) key: GroupKey,
    pub(super) waiting: BTreeSet<u64>,
    pub(super) responses: BTreeMap<u64, GroupResponse>,
    requests_count: u64,
}

impl RowStore for Store {
    fn get(&self, key: &[u8]) -> Option<Bytes> {
        RowStore::get(&self.rows, key)
    }

    fn scan(&self, prefix: &[u8], after: Option<&[u8]>, limit: usize) -> Vec<(Bytes, Bytes)> {
        assert!(limit <= limits::MEMBERS_MAX);
        self.rows.scan(prefix, after, limit)
    }

    fn put(&mut self, key: Bytes, value: Bytes) {
        self.written_bytes += key.len() + value.len();
        self.rows.insert(key, value);
    }

    fn remove(&mut self, key: Bytes) {
        self.written_bytes += key.len();
        self.rows.remove(&key);
    }

    fn is_full(&self) -> bool {
        self.is_full
    }

    fn holder(&self) -> model::Holder {
        self.holder
    }
}

impl Host {
    pub(super) fn new() -> Self {
        Self::with_config(GroupConfig::DEFAULT)
    }

    pub(super) fn with_config(config: GroupConfig) -> Self {
        let now = Time { mono_ms: 5_000, wall_ms: 1_700_000_000_000, term: 1 };
        let mut coordinator = GroupCoordinator::new(now);
        coordinator.configure(config);
        let (store, waiting, responses) = Default::default();
        Self { store, coordinator, config, now, key: key("g"), waiting, responses, requests_count: 0 }
    }

    pub(super) fn submit(&mut self, request: GroupRequest) -> u64 {
        self.requests_count += 1;
        let waiter = self.requests_count;
        let now = self.now;
        self.waiting.insert(waiter);
        self.run(|coordinator, store, out| coordinator.handle(store, now, waiter, request, out));
        waiter
    }

    pub(super) fn send(&mut self, mut op: GroupOp) -> u64 {
        if let GroupOp::Join(request) = &mut op {
            request.random = self.requests_count.into();
        }
        self.submit(GroupRequest::Group(self.key.clone(), op))
    }

    pub(super) fn call(&mut self, op: GroupOp) -> GroupResponse {
        let waiter = self.send(op);
        self.take(waiter)
    }

    #[track_caller]
    pub(super) fn take(&mut self, waiter: u64) -> GroupResponse {
        self.responses.remove(&waiter).expect("the request still waits")
    }

    #[track_caller]
    pub(super) fn joined(&mut self, waiter: u64) -> Joined {
        let response = self.take(waiter);
        let GroupResponse::Joined(joined) = response else { panic!("{response:?}") };
        joined
    }

    #[track_caller]
    pub(super) fn assignment(&mut self, waiter: u64) -> Bytes {
        let response = self.take(waiter);
        let GroupResponse::Synced(synced) = response else { panic!("{response:?}") };
        synced.assignment
    }

    /// Advances both clocks, and ticks exactly when the coordinator has work.
    pub(super) fn advance(&mut self, delay_ms: u64) {
        let end_ms = self.now.mono_ms + delay_ms;
        while let Some(deadline_ms) = self.coordinator.next_deadline_ms().filter(|it| *it <= end_ms) {
            self.set_clock(deadline_ms.max(self.now.mono_ms));
            let now = self.now;
            self.run(|coordinator, store, out| coordinator.tick(store, now, out));
        }
        self.set_clock(end_ms);
    }

    /// Advances the clocks while `members` send heartbeats.
    pub(super) fn keep_alive(&mut self, members: &[Membership], delay_ms: u64) {
        let end_ms = self.now.mono_ms + delay_ms;
        while self.now.mono_ms < end_ms {
            members.iter().for_each(|member| _ = self.heartbeat(member));
            self.advance((end_ms - self.now.mono_ms).min(SESSION_MS / 2));
        }
    }

    /// Replaces the coordinator by one on a node with another monotonic clock. Waiting requests fail.
    pub(super) fn fail_over(&mut self) {
        self.now.mono_ms = 17;
        let mut coordinator = GroupCoordinator::new(self.now);
        coordinator.configure(self.config);
        let waiters = std::mem::replace(&mut self.coordinator, coordinator).into_waiters();
        self.run(|_, _, out| out.extend(waiters.into_iter().map(|it| (it, failed(ErrorCode::NotCoordinator)))));
        assert!(self.waiting.is_empty());
    }

    pub(super) fn run(
        &mut self,
        call: impl FnOnce(&mut GroupCoordinator<u64>, &mut Store, &mut Vec<(u64, GroupResponse)>),
    ) {
        let mut out = Vec::new();
        let written_before = self.store.written_bytes;
        call(&mut self.coordinator, &mut self.store, &mut out);
        assert!(self.store.written_bytes - written_before <= WRITE_BYTES_MAX);
        for (waiter, response) in out {
            assert!(self.waiting.remove(&waiter), "a second response: {response:?}");
            self.responses.insert(waiter, response);
        }
    }

    /// Forms a stable group from an empty one. The first member leads, and each is assigned its own ID.
    pub(super) fn form(&mut self, requests: impl IntoIterator<Item = JoinRequest>) -> Vec<Membership> {
        let waiters: Vec<_> = requests.into_iter().map(|request| self.send(GroupOp::Join(request))).collect();
        self.advance(2 * DELAY_MS);
        self.finish_rebalance(&waiters)
    }

    /// Syncs the members whose joins have completed.
    pub(super) fn finish_rebalance(&mut self, waiters: &[u64]) -> Vec<Membership> {
        let joins: Vec<_> = waiters.iter().map(|waiter| self.joined(*waiter)).collect();
        let syncs: Vec<_> = joins.iter().map(|joined| self.send(GroupOp::Sync(sync_request(joined)))).collect();
        for (joined, waiter) in joins.iter().zip(syncs) {
            assert_eq!(self.assignment(waiter), joined.member_id);
        }
        joins.iter().map(membership).collect()
    }

    pub(super) fn heartbeat(&mut self, member: &Membership) -> ErrorCode {
        error_of(&self.call(GroupOp::Heartbeat(member.clone())))
    }

    pub(super) fn leave(&mut self, member: &Membership) -> ErrorCode {
        error_of(&self.call(GroupOp::Leave(vec![member.identity.clone()])))
    }

    pub(super) fn commit(&mut self, member: &Membership, offsets: Vec<CommittedOffset>) -> ErrorCode {
        error_of(&self.call(GroupOp::Commit(CommitRequest::new(member.clone(), offsets))))
    }

    /// Returns all offsets of the group.
    pub(super) fn offsets(&mut self) -> Vec<CommittedOffset> {
        let mut offsets: Vec<CommittedOffset> = Vec::new();
        loop {
            let after = offsets.last().map(|last| last.partition.clone());
            let GroupResponse::Offsets { page, .. } = self.call(GroupOp::FetchAllOffsets { after }) else { panic!() };
            offsets.extend(page.items);
            if !page.has_more {
                return offsets;
            }
        }
    }

    pub(super) fn list(&mut self, basin: Option<BasinId>) -> Vec<GroupListing> {
        let mut groups: Vec<GroupListing> = Vec::new();
        loop {
            let waiter = self.submit(GroupRequest::List { basin, after: groups.last().map(|last| last.key.clone()) });
            let GroupResponse::Groups(page) = self.take(waiter) else { panic!() };
            groups.extend(page.items);
            if !page.has_more {
                return groups;
            }
        }
    }

    pub(super) fn describe(&mut self) -> Option<GroupDescription> {
        let response = self.call(GroupOp::Describe);
        if let GroupResponse::Described(description) = response {
            return Some(description);
        }
        assert_eq!(response, failed(ErrorCode::GroupIdNotFound));
        None
    }

    /// Returns the group's state and its number of members.
    pub(super) fn state(&mut self) -> (GroupState, usize) {
        self.describe().map_or((GroupState::Dead, 0), |it| (it.state, it.members.len()))
    }

    pub(super) fn rows_count(&self, kind: RowKind) -> usize {
        self.store.rows.keys().filter(|key| key[0] == kind as u8).count()
    }

    fn set_clock(&mut self, mono_ms: u64) {
        self.now = Time { mono_ms, wall_ms: self.now.wall_ms + (mono_ms - self.now.mono_ms), ..self.now };
    }
}

pub(super) fn key(id: &str) -> GroupKey {
    GroupKey::new(BASIN, id).unwrap()
}

pub(super) const fn failed(error: ErrorCode) -> GroupResponse {
    GroupResponse::Failed(error)
}

/// Returns the first error in a response.
pub(super) fn error_of(response: &GroupResponse) -> ErrorCode {
    if let GroupResponse::Failed(error) = response {
        *error
    } else if let GroupResponse::PerItem(errors) = response {
        errors.iter().copied().find(|error| *error != ErrorCode::None).unwrap_or(ErrorCode::None)
    } else {
        ErrorCode::None
    }
}

/// Returns the first join of a consumer of topic `t` that does not need the `MEMBER_ID_REQUIRED` round trip.
pub(super) fn consumer() -> JoinRequest {
    JoinRequest {
        identity: Membership::NONE.identity,
        client_id: "client".into(),
        client_host: "/10.0.0.1".into(),
        session_timeout_ms: SESSION_MS.try_into().unwrap(),
        rebalance_timeout_ms: REBALANCE_MS.try_into().unwrap(),
        protocol_type: "consumer".into(),
        protocols: protocols(&["range"]),
        random: 0,
        supports_member_id_required: false,
        supports_skip_assignment: true,
        token: None,
    }
}

pub(super) fn static_consumer(instance_id: &str) -> JoinRequest {
    let identity = MemberIdentity { member_id: String::new(), instance_id: Some(instance_id.into()) };
    JoinRequest { identity, supports_member_id_required: true, ..consumer() }
}

pub(super) fn rejoin(member: &Membership) -> JoinRequest {
    JoinRequest { identity: member.identity.clone(), ..consumer() }
}

pub(super) fn protocols(names: &[&str]) -> Vec<Protocol> {
    let metadata = |name: &str| [b"\0\x03\0\0\0\x01\0\x01t", name.as_bytes()].concat().into();
    names.iter().map(|name| Protocol { name: (*name).into(), metadata: metadata(name) }).collect()
}

pub(super) fn membership(joined: &Joined) -> Membership {
    let identity = MemberIdentity { member_id: joined.member_id.clone(), instance_id: None };
    Membership { identity, generation: joined.generation }
}

/// Returns the sync that follows a join. A leader assigns each member its own ID.
pub(super) fn sync_request(joined: &Joined) -> SyncRequest {
    let ids = joined.members.iter().map(|(identity, _)| identity.member_id.clone());
    SyncRequest {
        member: membership(joined),
        protocol_type: Some(joined.protocol_type.clone()),
        protocol_name: Some(joined.protocol_name.clone()),
        assignments: ids.map(|id| (id.clone(), id.into())).collect(),
    }
}

pub(super) fn offset(topic: &str, index: u32, offset: i64) -> CommittedOffset {
    let partition = TopicPartition { topic: topic.try_into().unwrap(), index };
    CommittedOffset {
        partition,
        topic_id: TopicId(u128::MAX / 3 - 9),
        offset,
        leader_epoch: -1,
        metadata: Bytes::new(),
    }
}
