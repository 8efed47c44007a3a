//! Simulated owners of class shards, including fenced ones, and their journals.
//!
//! This models what `engine::driver::class` does with threads and files.

use std::collections::VecDeque;
use std::fmt;

use engine::event::{Effect, Effects, Event, GroupMessage, Reply, Request, TierJob};
use engine::shard::{Shard, ShardConfig};
use engine::storage_class::{ClassResponse, InFlightRequests};
use model::{FeatureLevel, GroupId, Routes, Unavailable};

use super::{ClassEvent, ClassSim, NAME_SHARD, NODES};
use crate::cluster::formats::FormatScanner;
use crate::cluster::{SEGMENT_BYTES, small_shard};
use crate::disk::{Disk, DiskJob, DiskJobId};
use crate::violation::{ScenarioViolation, violation};

/// Identifies one node's instance of a shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SimOwnerId {
    pub(super) group: GroupId,
    pub(super) node: u64,
}

impl fmt::Display for SimOwnerId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} on n{}", self.group.class_name().unwrap_or("names"), self.node)
    }
}

pub(super) struct SimJournal {
    /// The node that should own the shard.
    pub(super) owner: u64,
    /// Epoch of the owner that opened the journal last.
    epoch: u64,
    /// Committed contents of the journal.
    files: Disk,
    /// True if the next start abandons the history in the tier, as `--accept-data-loss` does.
    accepts_data_loss: bool,
    /// The tier answers none of the shard's jobs before this time.
    tier_stalled_until_us: u64,
}

pub(super) struct SimOwner {
    /// Tracker of in-flight requests. It outlives a shard, but not the process.
    in_flight: InFlightRequests,
    /// Received requests, in order.
    lane: VecDeque<Request>,
    incarnation: Option<OwnerIncarnation>,
    paused_until_us: u64,
}

/// One incarnation of a shard, from recovery until it closes.
struct OwnerIncarnation {
    epoch: u64,
    shard: Shard,
    /// Local copy of the journal's files.
    disk: Disk,
    is_ready: bool,
    /// Writes for the next journal object.
    writes: Vec<(DiskJobId, DiskJob)>,
    /// Whole-file uploads, which are committed with some later object.
    puts: Vec<(DiskJobId, DiskJob)>,
    wants_confirmation: bool,
    is_committing: bool,
    timer_us: Option<u64>,
    /// The feature level that the shard has received.
    level: FeatureLevel,
    formats: FormatScanner,
}

/// An event at one owner.
pub(super) enum OwnerEvent {
    /// The owner polls its request queue.
    Poll,
    /// The owner takes over the journal if the shard is assigned to it.
    Open,
    Message(GroupId, GroupMessage),
    /// An event for the incarnation with this epoch.
    Incarnation(u64, IncarnationEvent),
}

pub(super) enum IncarnationEvent {
    /// A journal object reaches the buckets, unless the owner has been fenced.
    Commit(Vec<(DiskJobId, DiskJob)>, Confirms),
    /// The owner learns that the object was committed.
    Committed(Vec<DiskJobId>, Confirms),
    IoComplete(DiskJobId),
    Timer(u64),
    Resumed,
    /// The owner learns that the shard is assigned to another node.
    Deposed,
}

/// True if replies are waiting for this round to confirm ownership.
type Confirms = bool;

impl SimJournal {
    pub(super) fn new() -> Self {
        Self { owner: 0, epoch: 0, files: Disk::new(SEGMENT_BYTES), accepts_data_loss: false, tier_stalled_until_us: 0 }
    }
}

impl SimOwner {
    pub(super) fn new(id: SimOwnerId) -> Self {
        Self {
            in_flight: InFlightRequests::new(id == NAME_SHARD),
            lane: VecDeque::new(),
            incarnation: None,
            paused_until_us: 0,
        }
    }
}

impl ClassSim {
    /// Returns the owner to which a shard is assigned.
    pub(super) fn owner_of(&self, group: GroupId) -> SimOwnerId {
        if group.is_class_group() { SimOwnerId { group, node: self.journals[&group].owner } } else { NAME_SHARD }
    }

    /// Returns the shard that runs at the assigned owner.
    pub(super) fn shard_of(&self, group: GroupId) -> Result<&Shard, ScenarioViolation> {
        let id = self.owner_of(group);
        self.owners[&id]
            .incarnation
            .as_ref()
            .map(|incarnation| &incarnation.shard)
            .ok_or_else(|| violation!("{id} did not restart"))
    }

    /// Restarts every shard from its journal alone.
    pub(super) fn open_all(&mut self) -> Result<(), ScenarioViolation> {
        for id in self.owners.keys().copied().collect::<Vec<_>>() {
            self.close_shard(id);
        }
        self.run_for(2 * OPEN_US)
    }

    /// Returns a copy of the disk that has the names.
    pub(super) fn copy_name_shard(&mut self) -> Disk {
        self.journal(NAME_SHARD).files.clone()
    }

    /// Restarts the shard that has the names on an old copy of its disk, and keeps that history. The tier is slow
    /// at first, so that requests arrive before the shard has adopted its claims.
    pub(super) fn rewind_name_shard(&mut self, copy: Disk) {
        self.close_shard(NAME_SHARD);
        let stalled_until_us = self.now_us + 2 * OPEN_US + self.rng.below(PAUSE_US);
        let journal = self.journal(NAME_SHARD);
        journal.tier_stalled_until_us = stalled_until_us;
        journal.files = copy;
        journal.accepts_data_loss = true;
    }

    pub(super) fn deliver(&mut self, id: SimOwnerId, request: Request) {
        if let Some(link) = self.cluster.as_mut().filter(|_| id == NAME_SHARD) {
            return link.requests.push(request);
        }
        self.sim_owner(id).lane.push_back(request);
        let after_us = self.rng.between(5, 900);
        self.schedule(after_us, ClassEvent::Owner(id, OwnerEvent::Poll));
    }

    pub(super) fn inject_fault(&mut self) {
        let groups: Vec<_> = self.journals.keys().copied().collect();
        let group = self.rng.pick(&groups);
        let node = self.rng.below(NODES);
        let for_us = self.rng.below(PAUSE_US);
        let id = self.owner_of(group);
        match self.rng.below(6) {
            0 => self.kill(id),
            1 => self.sim_owner(id).paused_until_us = self.now_us + for_us,
            // The owner loses access to its buckets.
            2 => self.close_shard(id),
            _ if id != NAME_SHARD && node != id.node => {
                if let Some(epoch) = self.sim_owner(id).incarnation.as_ref().map(|incarnation| incarnation.epoch) {
                    self.schedule(
                        for_us,
                        ClassEvent::Owner(id, OwnerEvent::Incarnation(epoch, IncarnationEvent::Deposed)),
                    );
                }
                self.journal(id).owner = node;
                self.close_shard(SimOwnerId { group, node });
            }
            _ => {}
        }
    }

    fn sim_owner(&mut self, id: SimOwnerId) -> &mut SimOwner {
        self.owners.get_mut(&id).expect("every node has an entry for every shard")
    }

    fn journal(&mut self, id: SimOwnerId) -> &mut SimJournal {
        self.journals.get_mut(&id.group).expect("every shard has a journal")
    }

    fn incarnation(&mut self, id: SimOwnerId) -> &mut OwnerIncarnation {
        self.sim_owner(id).incarnation.as_mut().expect("the shard is open")
    }

    fn kill(&mut self, id: SimOwnerId) {
        self.trace(id, "dies", &());
        *self.sim_owner(id) = SimOwner::new(id);
        self.fail_requests_to(id);
        self.close_shard(id);
    }

    /// Closes the shard and fails its outstanding requests. The node reopens the journal if it is still the owner.
    fn close_shard(&mut self, id: SimOwnerId) {
        self.trace(id, "closes", &());
        let sim_owner = self.sim_owner(id);
        sim_owner.incarnation = None;
        sim_owner.in_flight.fail_all(&Unavailable::TierUnreachable, &Unavailable::TierTimeout);
        self.flush_replies(id);
        let after_us = self.rng.delay_us(OPEN_US / 8);
        self.schedule(after_us, ClassEvent::Owner(id, OwnerEvent::Open));
    }

    pub(super) fn handle_owner_event(
        &mut self,
        id: SimOwnerId,
        owner_event: OwnerEvent,
    ) -> Result<(), ScenarioViolation> {
        let left_us = self.owners[&id].paused_until_us.saturating_sub(self.now_us);
        if left_us > 0 {
            self.schedule(left_us, ClassEvent::Owner(id, owner_event));
            return Ok(());
        }
        let mut effects = Effects::default();
        let incarnation = self.owners[&id].incarnation.as_ref();
        match owner_event {
            OwnerEvent::Open if incarnation.is_none() && self.owner_of(id.group) == id => {
                self.open(id, &mut effects)?
            }
            OwnerEvent::Message(to, message) if incarnation.is_some_and(|incarnation| incarnation.is_ready) => {
                self.step(id, Event::Group { to, message }, &mut effects);
            }
            OwnerEvent::Incarnation(epoch, incarnation_event)
                if incarnation.is_some_and(|incarnation| incarnation.epoch == epoch) =>
            {
                self.handle_incarnation_event(id, incarnation_event, &mut effects)
            }
            OwnerEvent::Poll | OwnerEvent::Open | OwnerEvent::Message(..) | OwnerEvent::Incarnation(..) => {}
        }
        self.take_requests(id, &mut effects);
        if self.owners[&id].incarnation.is_some() {
            self.deliver_level(id, &mut effects);
            self.step(id, Event::BurstEnd, &mut effects);
            self.incarnation(id).shard.check_invariants();
            for effect in effects.drain() {
                self.check_level(id, &effect)?;
                self.execute(id, effect);
            }
            self.begin_commit(id);
        }
        self.flush_replies(id);
        Ok(())
    }

    fn deliver_level(&mut self, id: SimOwnerId, effects: &mut Effects) {
        let level = self.feature_level;
        if std::mem::replace(&mut self.incarnation(id).level, level) != level {
            self.step(id, Event::FeatureLevel(level), effects);
        }
    }

    /// Verifies that a shard writes no format above its feature level.
    fn check_level(&mut self, id: SimOwnerId, effect: &Effect) -> Result<(), ScenarioViolation> {
        let OwnerIncarnation { level, formats, .. } = self.incarnation(id);
        if let Some((artifact, report)) = formats.scan(effect)?
            && report.level > *level
        {
            return Err(violation!("{id} encodes a {artifact:?} of feature level {} at level {level}", report.level));
        }
        Ok(())
    }

    pub(super) fn shard_config(&self, id: SimOwnerId) -> ShardConfig {
        let routes = if id == NAME_SHARD { self.routes.clone() } else { Routes::for_class(id.group) };
        let mut config = ShardConfig {
            directory_id: id.group.0.into(),
            in_flight_max: 8,
            feature_level: self.feature_level,
            checkpoint_log_bytes: SEGMENT_BYTES,
            ..small_shard(routes, true)
        };
        self.key_limits.iter().for_each(|limits| limits.apply(&mut config));
        config
    }

    fn open(&mut self, id: SimOwnerId, effects: &mut Effects) -> Result<(), ScenarioViolation> {
        let accept_data_loss = std::mem::take(&mut self.journal(id).accepts_data_loss);
        let config = ShardConfig { accept_data_loss, ..self.shard_config(id) };
        let now = self.now(id.node);
        let journal = self.journal(id);
        journal.epoch += 1;
        // An incomplete file upload leaves nothing behind.
        journal.files.discard_volatile_state();
        let (mut shard, recovered) = Shard::recover(config, &journal.files)?;
        journal.files.keep_tables(None, &recovered.tables);
        shard.start(now, effects);
        let incarnation = OwnerIncarnation {
            epoch: journal.epoch,
            shard,
            disk: journal.files.clone(),
            is_ready: false,
            writes: Vec::new(),
            puts: Vec::new(),
            wants_confirmation: false,
            is_committing: false,
            timer_us: None,
            level: self.feature_level,
            formats: FormatScanner::default(),
        };
        self.sim_owner(id).incarnation = Some(incarnation);
        self.counts.takeovers += 1;
        Ok(())
    }

    fn handle_incarnation_event(&mut self, id: SimOwnerId, incarnation_event: IncarnationEvent, effects: &mut Effects) {
        match incarnation_event {
            IncarnationEvent::Commit(works, confirms) => self.commit(id, works, confirms),
            IncarnationEvent::Committed(works, confirms) => {
                self.incarnation(id).is_committing = false;
                works.into_iter().for_each(|work| self.complete_io(id, work, effects));
                if confirms {
                    self.sim_owner(id).in_flight.on_ownership_confirmed();
                }
            }
            IncarnationEvent::IoComplete(work) => self.complete_io(id, work, effects),
            IncarnationEvent::Timer(at_us) => {
                if self.incarnation(id).timer_us.take_if(|set_us| *set_us == at_us).is_some() {
                    self.step(id, Event::Timer, effects);
                }
            }
            IncarnationEvent::Resumed => self.step(id, Event::Resumed, effects),
            IncarnationEvent::Deposed => self.close_shard(id),
        }
    }

    fn take_requests(&mut self, id: SimOwnerId, effects: &mut Effects) {
        let is_owner = self.owner_of(id.group) == id;
        let epoch = self.journal(id).epoch;
        let incarnation =
            self.owners[&id].incarnation.as_ref().map(|incarnation| (incarnation.is_ready, incarnation.epoch));
        if incarnation.map_or(is_owner, |(is_ready, _)| !is_ready) {
            return;
        }
        while let Some(request) = self.sim_owner(id).lane.pop_front() {
            if incarnation.is_none() {
                self.sim_owner(id).in_flight.reject(request, Unavailable::NotLeader);
            } else if let Some(request) = self.sim_owner(id).in_flight.admit(request) {
                self.counts.fenced_requests += u64::from(incarnation != Some((true, epoch)));
                self.step(id, Event::Request(request), effects);
            }
        }
    }

    fn step(&mut self, id: SimOwnerId, event: Event, effects: &mut Effects) {
        if !matches!(event, Event::BurstEnd) {
            self.trace(id, "receives", &event);
        }
        let now = self.now(id.node);
        let incarnation = self.incarnation(id);
        incarnation.is_ready |= matches!(event, Event::ExtentDurable { .. });
        incarnation.shard.step(now, event, effects);
    }

    fn complete_io(&mut self, id: SimOwnerId, work: DiskJobId, effects: &mut Effects) {
        let fault = (self.has_faults && self.rng.one_in(20)).then(|| self.rng.percent(50));
        let Some((job, read)) = self.incarnation(id).disk.finish(work) else { return };
        if let Some(rejection) = self.reject_upload(&job) {
            return self.step(id, rejection, effects);
        }
        let disk = &mut self
            .owners
            .get_mut(&id)
            .and_then(|sim_owner| sim_owner.incarnation.as_mut())
            .expect("the shard is open")
            .disk;
        if let Some(event) = disk.completion_event(job, read, &mut self.tier, fault) {
            self.step(id, event, effects);
        }
    }

    fn schedule_incarnation_event(
        &mut self,
        id: SimOwnerId,
        after_us: u64,
        schedule_incarnation_event: IncarnationEvent,
    ) {
        let epoch = self.incarnation(id).epoch;
        self.schedule(after_us, ClassEvent::Owner(id, OwnerEvent::Incarnation(epoch, schedule_incarnation_event)));
    }

    fn execute(&mut self, id: SimOwnerId, effect: Effect) {
        self.trace(id, "emits", &effect);
        match DiskJob::from_effect(effect) {
            Ok(DiskJob::Tier(TierJob::UpdateChunks(group, change))) => {
                self.incarnation(id).disk.known_chunks.apply(group, change)
            }
            Ok(work) => self.start_io(id, work),
            Err(Effect::Reply { to, reply }) => self.sim_owner(id).in_flight.on_reply(to, reply),
            Err(Effect::Pause) => self.schedule_incarnation_event(id, 10, IncarnationEvent::Resumed),
            Err(Effect::SetTimer { at_us }) => {
                self.incarnation(id).timer_us = Some(at_us);
                self.schedule_incarnation_event(
                    id,
                    at_us.saturating_sub(self.now(id.node).mono_us),
                    IncarnationEvent::Timer(at_us),
                );
            }
            Err(Effect::SendGroup { to, message }) => self.send_to_group(to, message),
            // Simulated workers do not use published basins.
            Err(_) => {}
        }
    }

    /// Sends a message to every owner of a group's shard.
    pub(super) fn send_to_group(&mut self, to: GroupId, message: GroupMessage) {
        if let Some(link) = self.cluster.as_mut().filter(|_| !to.is_class_group()) {
            return link.messages.push((to, message));
        }
        let group = self.owner_of(to).group;
        for sim_owner in self.owners.keys().copied().filter(|sim_owner| sim_owner.group == group).collect::<Vec<_>>() {
            let after_us = self.rng.between(10, 900);
            self.schedule(after_us, ClassEvent::Owner(sim_owner, OwnerEvent::Message(to, message.clone())));
        }
    }

    fn start_io(&mut self, id: SimOwnerId, work: DiskJob) {
        let from_us = if matches!(work, DiskJob::Tier(_)) { self.journal(id).tier_stalled_until_us } else { 0 };
        let after_us = from_us.saturating_sub(self.now_us) + self.rng.delay_us(ROUND_US);
        let incarnation = self.incarnation(id);
        let work_id = incarnation.disk.submit(work.clone());
        match work {
            DiskJob::Write { .. } | DiskJob::Prepare { .. } | DiskJob::Remove(_) => {
                incarnation.writes.push((work_id, work))
            }
            DiskJob::Checkpoint(_) | DiskJob::Table(_) => incarnation.puts.push((work_id, work)),
            DiskJob::Read { .. } | DiskJob::ReadTable { .. } | DiskJob::Tier(_) => {
                self.schedule_incarnation_event(id, after_us, IncarnationEvent::IoComplete(work_id))
            }
        }
    }

    /// Starts a journal commit unless one is in flight.
    fn begin_commit(&mut self, id: SimOwnerId) {
        let after_us = self.rng.delay_us(ROUND_US);
        let includes_puts = self.rng.one_in(3);
        let SimOwner { in_flight, incarnation: Some(incarnation), .. } = self.sim_owner(id) else { return };
        incarnation.wants_confirmation |= in_flight.begin_ownership_check();
        if incarnation.is_committing
            || (incarnation.writes.is_empty() && incarnation.puts.is_empty() && !incarnation.wants_confirmation)
        {
            return;
        }
        let mut works = std::mem::take(&mut incarnation.writes);
        if includes_puts {
            works.append(&mut incarnation.puts);
        }
        incarnation.is_committing = true;
        let confirms = std::mem::take(&mut incarnation.wants_confirmation);
        self.schedule_incarnation_event(id, after_us, IncarnationEvent::Commit(works, confirms));
    }

    fn commit(&mut self, id: SimOwnerId, works: Vec<(DiskJobId, DiskJob)>, confirms: Confirms) {
        if self.incarnation(id).epoch != self.journal(id).epoch {
            return self.close_shard(id);
        }
        let ids = works.iter().map(|(id, _)| *id).collect();
        works.into_iter().for_each(|(_, work)| self.journal(id).files.perform(work));
        let after_us = self.rng.delay_us(ROUND_US);
        self.schedule_incarnation_event(id, after_us, IncarnationEvent::Committed(ids, confirms));
    }

    fn flush_replies(&mut self, id: SimOwnerId) {
        for (to, output) in self.sim_owner(id).in_flight.drain_responses().collect::<Vec<_>>() {
            let ClassResponse::Reply(reply) = output else { unreachable!("this simulation has no follow requests") };
            self.schedule_reply(to.token, reply);
        }
    }

    /// Schedules a reply. Replies arrive in the order in which they are sent.
    pub(super) fn schedule_reply(&mut self, token: u64, reply: Reply) {
        self.schedule(100, ClassEvent::Reply(token, Box::new(reply)));
    }
}

/// One-way latency to the buckets.
const ROUND_US: u64 = 5_000;
const OPEN_US: u64 = 1_000_000;
const PAUSE_US: u64 = 2_000_000;
