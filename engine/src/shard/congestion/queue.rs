//! The appends that wait for the window, in a fair queue.
//!
//! Flows take turns, so a client that sends little passes one that sends much (deficit round robin). Within a flow, the
//! groups take turns, and a group gives all its appends at once. That makes Raft entries large. The requests of one
//! flow for one group stay in order.
//!
//! The workers' limits on outstanding requests bound the queue. At those limits, clients get backpressure.

use std::collections::VecDeque;
use std::collections::btree_map::{BTreeMap, Entry};

use model::planted_bugs::planted;
use model::{GroupId, NodeId};

use super::{APPEND_COST, Load};
use crate::event::{HOME_NODE, Op, ReplyTo, Request, SessionId};

/// The appends that share one turn.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Flow {
    Session(SessionId),
    /// The other appends of a client's connection. The node is [`HOME_NODE`] unless they were forwarded.
    Connection(NodeId, u32),
}

/// The waiting appends of all flows.
#[derive(Debug, Default)]
pub(crate) struct FairQueue {
    /// No flow is empty.
    flows: BTreeMap<Flow, FlowQueue>,
    /// Each flow once, in the order of their next turns.
    turns: VecDeque<Flow>,
    cost: u64,
    /// The appends that have bypassed the queue since the last batch.
    bypassed_count: usize,
}

#[derive(Debug, Default)]
struct FlowQueue {
    /// No group is empty.
    groups: VecDeque<GroupQueue>,
    cost: u64,
    /// The cost by which the flow has exceeded its earlier turns, because an append cannot be divided.
    debt: u64,
    /// True if the first group has given some of its requests in this turn.
    is_first_served: bool,
}

#[derive(Debug)]
struct GroupQueue {
    group: GroupId,
    requests: VecDeque<Request>,
}

impl Flow {
    /// Returns the flow of an append, or of the end of a session. Other requests never wait for the window.
    pub(crate) fn of(request: &Request) -> Option<Self> {
        let node = request.forwarded_by.unwrap_or(HOME_NODE);
        if let Op::Append(append) = &request.op {
            Some(append.session.map_or(Self::Connection(node, append.caller.connection), Self::Session))
        } else if let Op::Produce(produce) = &request.op {
            Some(Self::Connection(node, produce.connection))
        } else if let Op::EndSession(session) = &request.op {
            Some(Self::Session(*session))
        } else {
            None
        }
    }
}

impl FairQueue {
    pub(crate) fn is_empty(&self) -> bool {
        self.turns.is_empty()
    }

    /// Returns the number of waiting requests.
    pub(crate) fn len(&self) -> usize {
        self.flows.values().flat_map(|queue| &queue.groups).map(|waiting| waiting.requests.len()).sum()
    }

    /// Returns the cost of all waiting appends.
    pub(crate) const fn cost(&self) -> u64 {
        self.cost
    }

    /// Returns the cost of the waiting appends of one flow.
    pub(crate) fn cost_of(&self, flow: Flow) -> u64 {
        self.flows.get(&flow).map_or(0, |queue| queue.cost)
    }

    /// Returns the group of a flow that has waiting requests. A session has only one.
    pub(crate) fn group_of(&self, flow: Flow) -> Option<GroupId> {
        Some(self.flows.get(&flow)?.groups.back()?.group)
    }

    /// Returns true if an append need not wait even for the next batch, because its flow has nothing waiting and the
    /// others have much. Only a few may do so for each batch, because each can cost an extent of its own.
    pub(crate) fn try_bypass(&mut self, flow: Flow) -> bool {
        let may_bypass = self.bypassed_count < BYPASSED_COUNT_MAX
            && self.cost > self.turns.len() as u64 * HEAVY_FLOW_COST
            && !self.flows.contains_key(&flow);
        self.bypassed_count += usize::from(may_bypass);
        may_bypass
    }

    pub(crate) fn push(&mut self, flow: Flow, group: GroupId, request: Request) {
        let queue = match self.flows.entry(flow) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => {
                self.turns.push_back(flow);
                entry.insert(FlowQueue::default())
            }
        };
        let cost = load_of(&request).cost;
        self.cost += cost;
        queue.cost += cost;
        // A message is sorted by group, so the last one is the most likely.
        match queue.groups.iter_mut().rfind(|waiting| waiting.group == group) {
            Some(waiting) => {
                planted!(waiting.requests.push_back(request), WindowReorders => waiting.requests.push_front(request))
            }
            None => queue.groups.push_back(GroupQueue { group, requests: VecDeque::from([request]) }),
        }
    }

    /// Passes one batch to `take`, until it has used up `room` or has [`BATCH_COUNT_MAX`] requests. A request for
    /// which `take` returns false uses no room.
    pub(crate) fn take_batch(&mut self, room: Load, mut take: impl FnMut(Request) -> bool) {
        self.bypassed_count = 0;
        let mut taken = Load::default();
        let mut requests_count = 0;
        let has_room =
            |taken: Load, count| count < BATCH_COUNT_MAX && (taken.count < room.count || taken.cost < room.cost);
        let share = (room.cost / self.turns.len().max(1) as u64).max(SHARE_MIN);
        while has_room(taken, requests_count)
            && let Some(flow) = self.turns.pop_front()
        {
            let queue = self.flows.get_mut(&flow).expect("every turn has a flow");
            while queue.debt < share
                && has_room(taken, requests_count)
                && let Some(request) = queue.pop()
            {
                let load = load_of(&request);
                self.cost -= load.cost;
                queue.cost -= load.cost;
                requests_count += 1;
                if take(request) {
                    taken = taken + load;
                    queue.debt += load.cost;
                }
            }
            queue.end_turn(share);
            if queue.groups.is_empty() {
                self.flows.remove(&flow);
            } else {
                planted!(self.turns.push_back(flow), FlowKeepsItsTurn => self.turns.push_front(flow));
            }
        }
    }

    /// Removes a waiting append. Returns false if it is not waiting.
    pub(crate) fn remove(&mut self, flow: Flow, group: GroupId, to: ReplyTo) -> bool {
        let Some(queue) = self.flows.get_mut(&flow) else { return false };
        let Some(waiting) = queue.groups.iter_mut().find(|waiting| waiting.group == group) else { return false };
        let position = waiting.requests.iter().position(|request| request.reply_to == to);
        let Some(request) = position.and_then(|position| waiting.requests.remove(position)) else { return false };
        let cost = load_of(&request).cost;
        self.cost -= cost;
        queue.cost -= cost;
        queue.groups.retain(|waiting| !waiting.requests.is_empty());
        if queue.groups.is_empty() {
            self.flows.remove(&flow);
            self.turns.retain(|other| *other != flow);
        }
        true
    }

    /// Removes and returns the requests for one group.
    pub(crate) fn take_group(&mut self, group: GroupId) -> Vec<Request> {
        let mut taken = Vec::new();
        self.flows.retain(|_, queue| {
            let position = queue.groups.iter().position(|waiting| waiting.group == group);
            if let Some(waiting) = position.and_then(|position| queue.groups.remove(position)) {
                let cost: u64 = waiting.requests.iter().map(|request| load_of(request).cost).sum();
                self.cost -= cost;
                queue.cost -= cost;
                taken.extend(waiting.requests);
            }
            !queue.groups.is_empty()
        });
        self.turns.retain(|flow| self.flows.contains_key(flow));
        taken
    }
}

impl FlowQueue {
    fn pop(&mut self) -> Option<Request> {
        let first = self.groups.front_mut()?;
        let request = first.requests.pop_front();
        self.is_first_served = !first.requests.is_empty();
        if first.requests.is_empty() {
            self.groups.pop_front();
        }
        request
    }

    /// Moves a partly served group to the end, because a busy group would otherwise starve the others.
    fn end_turn(&mut self, share: u64) {
        self.debt = self.debt.saturating_sub(share);
        if planted!(std::mem::take(&mut self.is_first_served), GroupKeepsItsTurn => false) {
            self.groups.rotate_left(1);
        }
    }
}

fn load_of(request: &Request) -> Load {
    if let Op::Append(append) = &request.op {
        Load::of_append(append.batch.bytes().len())
    } else if let Op::Produce(produce) = &request.op {
        Load::of_append(produce.batch.stored_bytes())
    } else {
        Load::default()
    }
}

/// The most requests of one batch, including refused ones. It bounds the length of a step.
const BATCH_COUNT_MAX: usize = 1024;
const BYPASSED_COUNT_MAX: usize = 2;
/// The waiting cost from which a flow counts as sending much.
const HEAVY_FLOW_COST: u64 = 64 * APPEND_COST;
/// The smallest cost of a turn. A flow with large appends thus skips few turns for each.
const SHARE_MIN: u64 = 64 << 10;
