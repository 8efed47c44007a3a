//! A consumer group whose members use the `consumer` protocol (KIP-848), and migrate to and from the classic one.
//!
//! Members restart, stall and change their subscriptions, while topics grow, appear and disappear. The rules are:
//!
//! - a member receives a partition that another member still owns only if that member has been removed, so that none of
//!   its later heartbeats succeeds;
//! - after the faults, each subscribed partition has exactly one owner.

mod classic;
mod heartbeat;
mod member;
mod topics;

use std::collections::BTreeSet;

use coordinators::consumer_groups::{GroupKey, GroupOp, GroupRequest, PartitionId};
use engine::event::{BasinInfo, Op, Reply};
use model::{GroupId, Routes, Slot};

use self::member::Member;
use self::topics::Topics;
use super::group::group_response;
use super::transient_failure;
use crate::rewind::Rewind;
use crate::rng::Rng;
use crate::violation::{ScenarioViolation, violation};

/// The members of the group, and the topics.
pub(super) struct GroupWorkload {
    rng: Rng,
    key: GroupKey,
    group: GroupId,
    topics: Topics,
    /// The protocol that most members choose when they restart.
    protocol: GroupProtocol,
    processes: Vec<Process>,
    /// The number of the latest request of any member.
    last_call: u64,
    now_us: u64,
    is_settled: bool,
    pub(super) assigned_count: u64,
}

/// The context of a member's request.
#[derive(Debug, Clone, Copy)]
pub(crate) struct MemberCall {
    process: usize,
    number: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum GroupProtocol {
    Classic,
    Consumer,
}

/// The effect of a response on a member.
enum Change {
    None,
    /// The member belongs to the group, and keeps its assignment.
    Confirmed,
    Assigned(BTreeSet<PartitionId>),
    /// The member gives up all of its partitions.
    Lost,
}

/// A member with its requests.
struct Process {
    member: Member,
    /// The number of the request whose reply the member waits for.
    awaited: Option<u64>,
    in_flight: usize,
    /// The time of the next request.
    due_us: u64,
    /// A partition of this member that another one has received, with the number of the latest request at that time.
    taken: Option<(PartitionId, u64)>,
    /// True if the latest response has confirmed the membership.
    is_confirmed: bool,
}

impl GroupWorkload {
    pub(super) fn new(seed: u64, routes: &Routes, basin: &BasinInfo) -> Self {
        let mut rng = Rng::new(seed ^ 0x0000_0848);
        let topics = Topics::new();
        let protocol = GroupProtocol::Consumer;
        let process = |at| {
            let member = Member::new(protocol, instance_id(at), &topics, &mut rng);
            Process { member, awaited: None, in_flight: 0, due_us: 0, taken: None, is_confirmed: false }
        };
        Self {
            processes: (0..MEMBERS).map(process).collect(),
            key: GroupKey::new(basin.id, GROUP_NAME).expect("valid"),
            group: routes.group(Slot::of_consumer_group(&basin.name, GROUP_NAME)),
            rng,
            topics,
            protocol,
            last_call: 0,
            now_us: 0,
            is_settled: false,
            assigned_count: 0,
        }
    }

    /// Returns true if each subscribed partition has had exactly one owner since the workload stopped running.
    pub(super) const fn is_settled(&self) -> bool {
        self.is_settled
    }

    /// Allows for a coordinator that has forgotten which partitions the members own now.
    pub(super) fn rewind(&mut self, rewind: Rewind) {
        if rewind.group != self.group {
            return;
        }
        for process in &mut self.processes {
            process.taken = None;
            process.member.owned.values_mut().for_each(|received| *received = None);
        }
    }

    /// Returns the requests that are due. Members and topics change only if `is_running`.
    pub(super) fn poll(&mut self, now_us: u64, is_running: bool) -> Vec<(MemberCall, Op)> {
        self.now_us = now_us;
        self.is_settled = !is_running && (self.is_settled || self.is_fully_assigned());
        if is_running && self.rng.one_in(500) {
            self.topics.change(&mut self.rng);
        }
        if is_running && self.rng.one_in(1_500) {
            self.protocol = self.protocol.other();
        }
        (0..MEMBERS).filter_map(|at| self.poll_process(at, is_running)).collect()
    }

    pub(super) fn on_reply(&mut self, call: MemberCall, reply: Reply) -> Result<(), ScenarioViolation> {
        let at = call.process;
        let process = &mut self.processes[call.process];
        process.in_flight -= 1;
        if process.awaited.take_if(|number| *number == call.number).is_none() {
            return Ok(());
        }
        process.due_us = self.now_us + self.rng.delay_us(HEARTBEAT_US);
        // The member also ignores some responses, as if the connection had been lost.
        if transient_failure(&reply).is_some() || self.rng.one_in(20) {
            return Ok(());
        }
        let response = group_response(reply)?;
        let owned_count = process.member.owned.len();
        let received = (process.in_flight == 0).then_some(self.last_call);
        let change = process.member.on_response(response.clone(), received, &mut self.rng);
        let change = change.ok_or_else(|| violation!("unexpected response to member {at}: {response:?}"))?;
        self.assigned_count += process.member.owned.len().saturating_sub(owned_count) as u64;
        process.is_confirmed = matches!(change, Change::Confirmed | Change::Assigned(_));
        if let Some((partition, _)) = process.taken.filter(|(_, number)| process.is_confirmed && *number < call.number)
        {
            return Err(violation!(
                "member {at} is still in the group, but another member has received its {partition:?}"
            ));
        }
        match change {
            Change::Assigned(assigned) => self.note_previous_owners(call, &assigned),
            Change::Lost => process.taken = None,
            Change::None | Change::Confirmed => {}
        }
        Ok(())
    }

    fn poll_process(&mut self, at: usize, is_running: bool) -> Option<(MemberCall, Op)> {
        let Self { rng, topics, processes, .. } = self;
        let process = &mut processes[at];
        if self.now_us < process.due_us {
            return None;
        }
        let (op, is_awaited) = match if is_running { rng.below(200) } else { u64::MAX } {
            0 => {
                process.due_us = self.now_us + 1_000 * rng.below(2 * u64::from(SESSION_TIMEOUT_MS));
                return None;
            }
            1..6 => (self.restart(at)?, false),
            6..10 => {
                process.member.resubscribe(topics, rng);
                (process.member.request(topics, rng), true)
            }
            _ => (process.member.request(topics, rng), true),
        };
        self.last_call += 1;
        let process = &mut self.processes[at];
        process.due_us = self.now_us + if matches!(op, GroupOp::Join(_)) { JOIN_TIMEOUT_US } else { TIMEOUT_US };
        process.awaited = is_awaited.then_some(self.last_call);
        process.in_flight += 1;
        let op = Op::consumer_group(self.group, GroupRequest::Group(self.key.clone(), op));
        Some((MemberCall { process: at, number: self.last_call }, op))
    }

    /// Replaces a member. Returns its request to leave, unless it crashes.
    fn restart(&mut self, at: usize) -> Option<GroupOp> {
        let protocol = if self.rng.one_in(8) { self.protocol.other() } else { self.protocol };
        let member = Member::new(protocol, instance_id(at), &self.topics, &mut self.rng);
        let process = &mut self.processes[at];
        process.awaited = None;
        process.taken = None;
        process.is_confirmed = false;
        let leave = std::mem::replace(&mut process.member, member).leave_request();
        (!self.rng.one_in(5)).then_some(leave)
    }

    /// Marks the other members that owned a part of an assignment for the whole duration of its request.
    fn note_previous_owners(&mut self, call: MemberCall, assigned: &BTreeSet<PartitionId>) {
        for (_, other) in self.processes.iter_mut().enumerate().filter(|(at, _)| *at != call.process) {
            let is_owned =
                |it: &&PartitionId| other.member.owned.get(it).copied().flatten().is_some_and(|it| it < call.number);
            other.taken = other.taken.or(assigned.iter().find(is_owned).map(|partition| (*partition, self.last_call)));
        }
    }

    fn is_fully_assigned(&self) -> bool {
        let members = || self.processes.iter().map(|process| &process.member);
        let subscribed: BTreeSet<_> = members().flat_map(|it| self.topics.partitions_of(it.subscription())).collect();
        let mut owned: Vec<_> = members().flat_map(|member| member.owned.keys()).collect();
        owned.sort_unstable();
        self.processes.iter().all(|process| process.is_confirmed) && owned.into_iter().eq(&subscribed)
    }
}

impl GroupProtocol {
    const fn other(self) -> Self {
        match self {
            Self::Classic => Self::Consumer,
            Self::Consumer => Self::Classic,
        }
    }
}

/// Returns the instance ID of a process. Only the first one is a static member.
fn instance_id(process: usize) -> Option<String> {
    (process == 0).then(|| "static".to_owned())
}

/// The session timeout of the members of both protocols.
pub(crate) const SESSION_TIMEOUT_MS: u32 = 2_000;
const REBALANCE_TIMEOUT_MS: u32 = 1_500;

const GROUP_NAME: &str = "migrating";
const MEMBERS: usize = 3;

/// The mean pause between two requests of a member.
const HEARTBEAT_US: u64 = 50_000;

/// The timeouts of a classic join, and of all other requests.
const JOIN_TIMEOUT_US: u64 = 4_000_000;
const TIMEOUT_US: u64 = 200_000;
