//! The node of the overload scenario: one real shard, a disk of limited bandwidth, and a driver whose every turn takes
//! the same time.

use std::collections::BTreeSet;
use std::ops::Range;

use engine::event::{Effect, Effects, Event, Now, Op, Reply, ReplyTo, Request};
use engine::priority::{BackgroundQueue, Competition, SLICE_US};
use engine::shard::{Shard, ShardConfig};
use model::Routes;
use model::placement::Placement;

use crate::bucket::Bucket;
use crate::cluster::{SEGMENT_BYTES, small_shard};
use crate::disk::{Disk, DiskJob, DiskJobId};
use crate::violation::{ScenarioViolation, violation};

pub(super) struct OverloadedNode {
    pub(super) now_us: u64,
    /// The time during which the disk starts no write.
    pub(super) stall: Range<u64>,
    shard: Shard,
    disk: Disk,
    /// The time at which the disk has finished all of its writes.
    disk_idle_at_us: u64,
    /// The jobs in flight, each with the time of its completion.
    jobs: BTreeSet<(u64, DiskJobId)>,
    inbox: Vec<Event>,
    background: BackgroundQueue,
    timer_us: Option<u64>,
    last_token: u64,
}

impl OverloadedNode {
    pub(super) fn start() -> Result<Self, ScenarioViolation> {
        let routes = Routes::for_single_node(Placement { groups_count: GROUPS_COUNT.into(), shards_count: 1 });
        let config = ShardConfig { segments_max: 64, ..small_shard(routes, false) };
        let mut disk = Disk::new(SEGMENT_BYTES);
        let (shard, recovered) = Shard::recover(config, &disk)?;
        disk.keep_tables(recovered.new_table_list, &recovered.tables);
        let mut node = Self {
            now_us: 0,
            stall: 0..0,
            shard,
            disk,
            disk_idle_at_us: 0,
            jobs: BTreeSet::new(),
            inbox: Vec::new(),
            background: BackgroundQueue::default(),
            timer_us: None,
            last_token: 0,
        };
        let mut effects = Effects::default();
        node.shard.start(node.now(), &mut effects);
        node.execute(effects);
        Ok(node)
    }

    pub(super) fn stored_appends_count(&self) -> u64 {
        self.shard.stats().appends_total
    }

    /// Queues a request for the next turn, and returns the token of its reply.
    pub(super) fn send(&mut self, op: Op) -> u64 {
        self.last_token += 1;
        let reply_to = ReplyTo { worker: 0, token: self.last_token };
        self.inbox.push(Event::Request(Request { reply_to, arrived_us: self.now_us, forwarded_by: None, op }));
        self.last_token
    }

    /// Sends the only request, and runs until its reply.
    pub(super) fn request(&mut self, op: Op) -> Result<Reply, ScenarioViolation> {
        self.send(op);
        let reply = (0..1000).find_map(|_| self.run_turn().pop());
        reply.map(|(_, reply)| reply).ok_or_else(|| violation!("an idle shard does not reply"))
    }

    /// Runs a burst, and a slice of background work if one is due. Returns the replies with their tokens.
    pub(super) fn run_turn(&mut self) -> Vec<(u64, Reply)> {
        self.now_us += TURN_US;
        let now = self.now();
        let mut effects = Effects::default();
        let mut competition = Competition::None;
        for event in self.take_events() {
            if let Some(event) = self.background.hold_back(now.mono_us, event) {
                competition = Competition::Foreground;
                self.shard.step(now, event, &mut effects);
            }
        }
        self.shard.step(now, Event::BurstEnd, &mut effects);
        if let Some(slice_us) = self.background.slice_us(now.mono_us, competition) {
            for event in std::iter::from_fn(|| self.background.pop()).take((slice_us / SLICE_US) as usize) {
                self.shard.step(now, event, &mut effects);
            }
            self.background.end_slice(now.mono_us);
            self.shard.step(now, Event::BurstEnd, &mut effects);
        }
        self.execute(effects)
    }

    const fn now(&self) -> Now {
        Now { mono_us: self.now_us, wall_ms: EPOCH_MS + self.now_us / 1000 }
    }

    fn take_events(&mut self) -> Vec<Event> {
        let mut events = Vec::new();
        while let Some((at_us, id)) = self.jobs.first().copied().filter(|(at_us, _)| *at_us <= self.now_us) {
            self.jobs.remove(&(at_us, id));
            let finished = self.disk.finish(id);
            events.extend(
                finished.and_then(|(job, read)| self.disk.completion_event(job, read, &mut Bucket::default(), None)),
            );
        }
        events.extend(self.timer_us.take_if(|at_us| *at_us <= self.now_us).map(|_| Event::Timer));
        events.append(&mut self.inbox);
        events
    }

    fn execute(&mut self, mut effects: Effects) -> Vec<(u64, Reply)> {
        let mut replies = Vec::new();
        for effect in effects.drain() {
            match DiskJob::from_effect(effect) {
                Ok(job) => self.start_job(job),
                Err(Effect::Reply { to, reply }) => replies.push((to.token, reply)),
                Err(Effect::Pause) => self.inbox.push(Event::Resumed),
                Err(Effect::SetTimer { at_us }) => self.timer_us = Some(at_us),
                Err(Effect::SendGroup { to, message }) => self.inbox.push(Event::Group { to, message }),
                // The scenario has no workers and no peers.
                Err(_) => {}
            }
        }
        replies
    }

    fn start_job(&mut self, job: DiskJob) {
        let mut done_us = self.now_us + TURN_US;
        if let DiskJob::Write { bytes, .. } = &job {
            let start_us = self.disk_idle_at_us.max(self.now_us);
            let start_us = if self.stall.contains(&start_us) { self.stall.end } else { start_us };
            self.disk_idle_at_us = start_us + bytes.len() as u64 / DISK_BYTES_PER_US;
            done_us = self.disk_idle_at_us;
        }
        self.jobs.insert((done_us, self.disk.submit(job)));
    }
}

pub(super) const GROUPS_COUNT: u16 = 8;
pub(super) const TURN_US: u64 = 200;
const DISK_BYTES_PER_US: u64 = 5;
const EPOCH_MS: u64 = 1_800_000_000_000;
