//! The memory of a running node, all of which is lost when its process ends.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use engine::allowances::Ledger;
use engine::event::{Event, Op, Request};
use engine::priority::BackgroundQueue;
use engine::shard::Shard;
use model::{GroupId, TokenId};
use registry::RegistryView;
use replication::control::{Agent, NodeFacts, ShardDrive, ShardReplicas};

use super::formats::FormatScanner;
use super::worker::Worker;

pub(super) struct Process {
    pub(super) shards: Vec<RunningShard>,
    /// The status that each shard has published last.
    pub(super) statuses: Vec<ShardReplicas>,
    /// The allowances of the shards, if there are several.
    pub(super) ledger: Option<Ledger>,
    pub(super) worker: Worker,
    /// A standalone server has no agent.
    pub(super) agent: Option<AgentTask>,
    /// Access tokens as published to the workers.
    pub(super) tokens: BTreeSet<TokenId>,
    /// The time until which the node accepts those tokens.
    pub(super) lease_until_us: u64,
    /// The keyed rows of the metadata group, as published to the workers.
    pub(super) published_rows: BTreeMap<Bytes, Bytes>,
    /// The decoded form of those rows.
    pub(super) registry: RegistryView,
    pub(super) paused_until_us: u64,
    /// True while the node is halted, because its bucket has another history.
    pub(super) is_diverged: bool,
}

/// One shard, and the state of its driver.
pub(super) struct RunningShard {
    /// `None` if the shard's drive is offline.
    pub(super) machine: Option<Shard>,
    pub(super) drive: ShardDrive,
    /// True if its I/O no longer completes.
    pub(super) is_stalled: bool,
    /// True once the workers know that the shard does not run.
    pub(super) is_closed: bool,
    /// Requests that were sent to the shard and are not yet delivered.
    pub(super) queue: VecDeque<Request>,
    /// The tokens of the delivered requests that have no reply yet, and whether each is a mutation.
    pub(super) accepted: BTreeMap<u64, bool>,
    /// The heartbeats that wait for its next event.
    pub(super) heartbeats: Vec<Event>,
    pub(super) background: BackgroundQueue,
    pub(super) is_burst_scheduled: bool,
    pub(super) timer_us: Option<u64>,
    pub(super) paused_until_us: u64,
    pub(super) steps_count: u64,
    pub(super) checked: BTreeMap<GroupId, CheckedIndexes>,
    pub(super) snapshots_installed: u64,
    /// The earliest time at which the shard renews its allowance.
    pub(super) renewal_us: u64,
    /// The time at which it published its status.
    pub(super) published_us: u64,
    pub(super) formats: FormatScanner,
}

/// The applied indexes at which the oracle has last seen a replica, and last compared it with the others.
#[derive(Default)]
pub(super) struct CheckedIndexes {
    pub(super) seen: u64,
    pub(super) compared: Option<u64>,
}

/// The agent, and the state of the task that runs it.
pub(super) struct AgentTask {
    pub(super) agent: Agent,
    /// The token of the latest request, and the agent's ID for it.
    pub(super) request: Option<(u64, u64)>,
    pub(super) is_poll_scheduled: bool,
    /// The task does nothing until this time, while the rest of its process works.
    pub(super) stalled_until_us: u64,
    /// The time at which a peer's map last changed the node's map.
    pub(super) merged_us: u64,
}

impl RunningShard {
    pub(super) fn new(machine: Option<Shard>, drive: ShardDrive) -> Self {
        Self {
            machine,
            drive,
            is_stalled: false,
            is_closed: false,
            queue: VecDeque::new(),
            accepted: BTreeMap::new(),
            heartbeats: Vec::new(),
            background: BackgroundQueue::default(),
            is_burst_scheduled: false,
            timer_us: None,
            paused_until_us: 0,
            steps_count: 0,
            checked: BTreeMap::new(),
            snapshots_installed: 0,
            renewal_us: 0,
            published_us: 0,
            formats: FormatScanner::default(),
        }
    }

    /// Returns the state machine of a shard that is known to run.
    pub(super) const fn machine(&mut self) -> &mut Shard {
        self.machine.as_mut().expect("the shard's drive is online")
    }

    /// Takes the next request from the queue, and records that it needs a reply.
    pub(super) fn take_request(&mut self) -> Option<Request> {
        let request = self.queue.pop_front()?;
        if let Op::CancelFollow(token) = request.op {
            self.accepted.remove(&token);
        } else if !matches!(request.op, Op::EndSession(_)) {
            self.accepted.insert(request.reply_to.token, request.op.is_mutation());
        }
        Some(request)
    }
}

impl Process {
    /// Returns a process whose shards have not started yet. It has an agent if it has `facts`.
    pub(super) fn new(
        shards: Vec<RunningShard>,
        ledger: Option<Ledger>,
        worker: Worker,
        facts: Option<NodeFacts>,
    ) -> Self {
        let task =
            |agent| AgentTask { agent, request: None, is_poll_scheduled: false, stalled_until_us: 0, merged_us: 0 };
        Self {
            statuses: shards.iter().map(|it| ShardReplicas { drive: it.drive, ..ShardReplicas::default() }).collect(),
            shards,
            ledger,
            worker,
            agent: facts.map(Agent::new).map(task),
            tokens: BTreeSet::new(),
            lease_until_us: 0,
            published_rows: BTreeMap::new(),
            registry: RegistryView::default(),
            paused_until_us: 0,
            is_diverged: false,
        }
    }
}
