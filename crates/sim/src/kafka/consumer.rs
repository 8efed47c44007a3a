//! A member of a consumer group: it joins, syncs, reads its partitions from their committed offsets, and commits.
//!
//! It sometimes leaves the group, and sometimes stalls for longer than its session and then continues as a zombie.

use std::collections::BTreeMap;

use bytes::Bytes;
use coordinators::consumer_groups::{GroupOp, GroupResponse, JoinRequest, Joined, Membership, Protocol, SyncRequest};
use engine::event::{Op, Reply};
use model::kafka::ErrorCode;

use super::group::{ASSIGNMENT_TAG_BYTES, GroupCall, GroupHistory};
use super::partition::{PartitionHistory, ReadCall};
use crate::rng::Rng;
use crate::violation::ScenarioViolation;

pub(super) struct Consumer {
    member: Membership,
    stage: Stage,
    /// The next offset to read in each assigned partition.
    positions: BTreeMap<u32, u64>,
    /// The number of the latest request. Replies to earlier ones are checked, and then ignored.
    last_call: u64,
    /// The timeout of the latest request, or `None` once its reply has arrived.
    timeout_us: Option<u64>,
    stalled_until_us: u64,
    /// True if a commit has succeeded since [`Consumer::forget_confirmation`].
    is_confirmed: bool,
}

enum Stage {
    Join,
    Sync(Box<Joined>),
    FetchOffsets,
    Consume,
}

/// The context of a consumer's request, with its number.
#[derive(Debug)]
pub(crate) enum ConsumerCall {
    Group(u64, GroupCall),
    Read(u64, u32, ReadCall),
}

impl Consumer {
    pub(super) const fn new() -> Self {
        Self {
            member: Membership::NONE,
            stage: Stage::Join,
            positions: BTreeMap::new(),
            last_call: 0,
            timeout_us: None,
            stalled_until_us: 0,
            is_confirmed: false,
        }
    }

    pub(super) const fn is_confirmed(&self) -> bool {
        self.is_confirmed
    }

    pub(super) const fn forget_confirmation(&mut self) {
        self.is_confirmed = false;
    }

    /// Returns the next request, if one is due. The consumer leaves or stalls only if `is_running`.
    pub(super) fn poll(
        &mut self,
        now_us: u64,
        is_running: bool,
        group: &mut GroupHistory,
        partitions: &[PartitionHistory],
        rng: &mut Rng,
    ) -> Option<(ConsumerCall, Op)> {
        if now_us < self.stalled_until_us.max(self.timeout_us.unwrap_or(0)) || !rng.one_in(8) {
            return None;
        }
        if is_running && rng.one_in(1_000) {
            self.stalled_until_us = now_us + 1_000 * rng.between(1_000, 2 * u64::from(SESSION_TIMEOUT_MS));
            return None;
        }
        self.last_call += 1;
        self.timeout_us = Some(now_us + if matches!(self.stage, Stage::Join) { JOIN_TIMEOUT_US } else { TIMEOUT_US });
        let (call, op) = match &self.stage {
            Stage::Join => (GroupCall::Join(group.generation()), group.op(GroupOp::Join(self.join_request(rng)))),
            Stage::Sync(joined) => {
                let request = self.sync_request(joined, partitions.len(), rng);
                (GroupCall::Sync(joined.generation), group.op(GroupOp::Sync(request)))
            }
            Stage::FetchOffsets => group.fetch(),
            Stage::Consume => match self.positions.iter().nth(rng.index(partitions.len() + 1)) {
                Some((index, position)) => {
                    let (call, op) = partitions[*index as usize].read(*position);
                    return Some((ConsumerCall::Read(self.last_call, *index, call), op));
                }
                None => self.member_request(is_running, group, rng),
            },
        };
        Some((ConsumerCall::Group(self.last_call, call), op))
    }

    pub(super) fn on_reply(
        &mut self,
        call: ConsumerCall,
        reply: Reply,
        group: &mut GroupHistory,
        partitions: &mut [PartitionHistory],
    ) -> Result<(), ScenarioViolation> {
        let (ConsumerCall::Group(number, _) | ConsumerCall::Read(number, ..)) = call;
        let is_awaited = number == self.last_call;
        self.timeout_us = self.timeout_us.filter(|_| !is_awaited);
        match call {
            ConsumerCall::Read(_, index, call) => {
                let next = partitions[index as usize].on_read(call, &reply)?;
                self.positions.extend(next.filter(|_| is_awaited).map(|next| (index, next)));
            }
            ConsumerCall::Group(_, call) => {
                if let Some(response) = group.on_reply(&call, reply)?.filter(|_| is_awaited) {
                    self.on_response(&call, response);
                }
            }
        }
        Ok(())
    }

    /// Returns a heartbeat, a commit, or the request to leave.
    fn member_request(&mut self, is_running: bool, group: &mut GroupHistory, rng: &mut Rng) -> (GroupCall, Op) {
        if is_running && rng.one_in(80) {
            let identity = std::mem::replace(&mut self.member, Membership::NONE).identity;
            self.stage = Stage::Join;
            (GroupCall::Leave, group.op(GroupOp::Leave(vec![identity])))
        } else if rng.one_in(2) {
            let is_fenced = self.member.generation < group.generation();
            (GroupCall::Heartbeat(is_fenced), group.op(GroupOp::Heartbeat(self.member.clone())))
        } else {
            let offsets = self.positions.iter().map(|(index, position)| (*index, position.cast_signed()));
            group.commit(self.member.clone(), offsets.collect(), 0)
        }
    }

    fn on_response(&mut self, call: &GroupCall, response: GroupResponse) {
        match response {
            GroupResponse::Failed(code) => {
                if code == ErrorCode::UnknownMemberId {
                    self.member = Membership::NONE;
                }
                self.stage = Stage::Join;
            }
            GroupResponse::MemberIdRequired(id) => self.member.identity.member_id = id,
            GroupResponse::Joined(joined) => {
                self.member.identity.member_id.clone_from(&joined.member_id);
                self.member.generation = joined.generation;
                self.stage = Stage::Sync(Box::new(joined));
            }
            GroupResponse::Synced(synced) => {
                let indexes = synced.assignment.iter().skip(ASSIGNMENT_TAG_BYTES);
                self.positions = indexes.map(|index| (u32::from(*index), 0)).collect();
                self.stage = Stage::FetchOffsets;
            }
            GroupResponse::Offsets { page, .. } => {
                for committed in page.items {
                    self.positions
                        .entry(committed.partition.index)
                        .and_modify(|it| *it = committed.offset.cast_unsigned());
                }
                self.stage = Stage::Consume;
            }
            GroupResponse::PerItem(_) => self.is_confirmed |= matches!(call, GroupCall::Commit(..)),
            GroupResponse::Done
            | GroupResponse::Unverified(_)
            | GroupResponse::Described(_)
            | GroupResponse::DescribedConsumerGroup(_)
            | GroupResponse::Reconciled(_)
            | GroupResponse::TopicsRequired(_)
            | GroupResponse::MemberTokens(_)
            | GroupResponse::Transactions(_)
            | GroupResponse::Groups(_) => {}
        }
    }

    fn join_request(&self, rng: &mut Rng) -> JoinRequest {
        JoinRequest {
            identity: self.member.identity.clone(),
            client_id: "consumer".to_owned(),
            client_host: "simulator".to_owned(),
            session_timeout_ms: SESSION_TIMEOUT_MS,
            rebalance_timeout_ms: REBALANCE_TIMEOUT_MS,
            protocol_type: "simulated".to_owned(),
            protocols: vec![Protocol { name: "round-robin".to_owned(), metadata: Bytes::new() }],
            random: rng.below(u64::MAX).into(),
            supports_member_id_required: rng.one_in(2),
            supports_skip_assignment: true,
            token: None,
        }
    }

    /// Every attempt of the leader has a new tag, so that two assignments of one generation can be distinguished.
    fn sync_request(&self, joined: &Joined, partitions_count: usize, rng: &mut Rng) -> SyncRequest {
        let tag = rng.below(u64::MAX).to_le_bytes();
        let assignments = joined.members.iter().enumerate().map(|(at, (identity, _))| {
            let indexes = (0..=u8::MAX).take(partitions_count).skip(at).step_by(joined.members.len());
            (identity.member_id.clone(), tag.into_iter().chain(indexes).collect())
        });
        let member = self.member.clone();
        let assignments = assignments.collect();
        SyncRequest { member, protocol_type: None, protocol_name: None, assignments }
    }
}

const SESSION_TIMEOUT_MS: u32 = 6_000;
const REBALANCE_TIMEOUT_MS: u32 = 1_500;

/// The timeouts of a join, and of all other requests.
const JOIN_TIMEOUT_US: u64 = 4_000_000;
const TIMEOUT_US: u64 = 400_000;
