//! The node of the restore scenario: one real shard whose chunk uploads complete independently of each other.

use std::collections::{BTreeMap, BTreeSet};

use engine::event::{
    Effect, Effects, Event, Now, Op, Reply, ReplyTo, Request, TierDone, TierJob, UploadJob, UploadedChunk,
};
use engine::shard::{Shard, ShardConfig};
use model::GroupId;
use model::lineage::restores_between;
use tiering::{ChunkId, ChunkOptions, Compression, TierError, chunk_name};

use crate::bucket::{Bucket, slow_down_error};
use crate::disk::{Disk, DiskJob, DiskJobId};
use crate::rng::Rng;
use crate::violation::{ScenarioViolation, violation};

/// A shard with its disk, its bucket and its clock.
pub(crate) struct RestoreNode {
    pub(crate) now_us: u64,
    pub(crate) bucket: Bucket,
    config: ShardConfig,
    shard: Shard,
    disk: Disk,
    rng: Rng,
    /// Pending steps by time and sequence number.
    queue: BTreeMap<(u64, u64), RestoreStep>,
    last_id: u64,
    timer_us: Option<u64>,
    /// The result of each upload in the current job of a group, or `None` while it is in flight.
    uploads: BTreeMap<GroupId, Vec<Option<Result<UploadedChunk, TierError>>>>,
    /// The replies that no client has taken yet, by token.
    replies: BTreeMap<u64, Reply>,
    /// The current term of each group, once the node has started a catalog for it.
    terms: BTreeMap<GroupId, u64>,
    /// Chunks that must not be deleted.
    protected: BTreeSet<(GroupId, ChunkId)>,
}

enum RestoreStep {
    Deliver(Box<Event>),
    Timer,
    FinishWork(DiskJobId),
    FinishUpload(Box<Upload>),
}

struct Upload {
    group: GroupId,
    /// The position of the chunk in its job.
    position: usize,
    stored: UploadedChunk,
    object: Vec<u8>,
}

impl RestoreNode {
    /// Recovers a shard from `disk` and starts it. All existing chunks are protected from deletion.
    pub(crate) fn start(
        config: ShardConfig,
        mut disk: Disk,
        bucket: Bucket,
        now_us: u64,
        seed: u64,
    ) -> Result<Self, ScenarioViolation> {
        let (shard, recovered) = Shard::recover(config.clone(), &disk)?;
        disk.keep_tables(recovered.new_table_list, &recovered.tables);
        let mut node = Self {
            now_us: now_us + 1_000_000,
            bucket,
            config,
            shard,
            disk,
            rng: Rng::new(seed),
            queue: BTreeMap::new(),
            last_id: 0,
            timer_us: None,
            uploads: BTreeMap::new(),
            replies: BTreeMap::new(),
            terms: BTreeMap::new(),
            protected: BTreeSet::new(),
        };
        let now = node.now();
        let mut effects = Effects::default();
        node.shard.start(now, &mut effects);
        effects.drain().try_for_each(|effect| node.execute(effect))?;
        // An adopted chunk is protected too, because it may contain records of a stream that the restore missed.
        node.protected = node.bucket.chunks.objects().map(|(group, id, _)| (group, id)).collect();
        node.run_for(10_000)?;
        Ok(node)
    }

    /// Kills the process. Each upload in flight may still reach the bucket.
    pub(crate) fn crash(&mut self) {
        for step in std::mem::take(&mut self.queue).into_values() {
            if let RestoreStep::FinishUpload(upload) = step
                && self.rng.percent(40)
            {
                self.put(*upload);
            }
        }
        self.disk.abandon_work();
    }

    /// Starts the process again from its disk after a crash.
    pub(crate) fn restart(&mut self) -> Result<(), ScenarioViolation> {
        let disk = std::mem::take(&mut self.disk);
        let bucket = std::mem::take(&mut self.bucket);
        let node = Self::start(self.config.clone(), disk, bucket, self.now_us, self.rng.below(u64::MAX))?;
        *self = Self { protected: std::mem::take(&mut self.protected), ..node };
        Ok(())
    }

    /// Confirms the restore as `millrace tier confirm-restore` does.
    pub(crate) fn confirm_restore(&mut self) {
        for group in super::GROUPS {
            let term = self.bucket.catalog_term(group);
            self.bucket.confirmed_terms.insert(group, term);
            self.protected.retain(|(owner, id)| *owner != group || restores_between(id.term, term) == 0);
        }
    }

    /// Runs until this process has written a catalog for every group.
    pub(crate) fn wait_for_catalogs(&mut self) -> Result<(), ScenarioViolation> {
        for _ in 0..600 {
            if super::GROUPS.iter().all(|group| self.terms.get(group) == Some(&self.bucket.catalog_term(*group))) {
                return Ok(());
            }
            self.run_for(100_000)?;
        }
        Err(violation!("a group has no catalog after a minute"))
    }

    /// Runs until the newest catalog of `group` lists a chunk with a gap that ends at `end_seq_num`.
    pub(super) fn wait_until_gap_is_listed(
        &mut self,
        group: GroupId,
        end_seq_num: u64,
    ) -> Result<(), ScenarioViolation> {
        let mut seen = BTreeSet::new();
        for _ in 0..600 {
            for chunk in self.bucket.listed_chunks(group).iter().rev().filter(|chunk| seen.insert(chunk.id)) {
                let exists = self.bucket.chunks.contains(group, chunk.id);
                let rows = if exists { self.bucket.chunks.read_rows(group, chunk)? } else { Vec::new() };
                // The row of a gap also has the markers that the restore wrote after it.
                let is_new = self.terms.get(&group) == Some(&chunk.id.term);
                if rows.iter().any(|row| (is_new || row.records_count == 0) && row.end_seq_num == end_seq_num) {
                    return Ok(());
                }
            }
            self.run_for(100_000)?;
        }
        Err(violation!("no catalog of group {} lists the skipped sequence numbers after a minute", group.0))
    }

    #[cfg(any(test, feature = "mutations"))]
    pub(crate) const fn shard(&self) -> &Shard {
        &self.shard
    }

    #[cfg(any(test, feature = "mutations"))]
    pub(crate) const fn disk(&self) -> &Disk {
        &self.disk
    }

    #[cfg(any(test, feature = "mutations"))]
    pub(crate) const fn disk_mut(&mut self) -> &mut Disk {
        &mut self.disk
    }

    #[cfg(test)]
    pub(crate) const fn uploaded_bytes(&self) -> u64 {
        self.bucket.counts.uploaded_bytes
    }

    /// Waits until no I/O is in flight, and then moves both clocks forward at once. Periodic work runs only once for
    /// the whole time.
    pub(crate) fn skip(&mut self, duration_us: u64) -> Result<(), ScenarioViolation> {
        while self.queue.values().any(|step| !matches!(step, RestoreStep::Timer)) {
            self.run_for(1000)?;
        }
        self.queue.clear();
        self.now_us += duration_us;
        self.timer_us = None;
        self.step(Event::Timer)
    }

    /// Raises the shard's feature level, also for later restarts.
    #[cfg(any(test, feature = "mutations"))]
    pub(crate) fn finalize(&mut self) -> Result<(), ScenarioViolation> {
        self.config.feature_level = model::FeatureLevel::LATEST;
        self.step(Event::FeatureLevel(self.config.feature_level))
    }

    /// Sends a request, and returns the token of its reply.
    pub(super) fn send(&mut self, op: Op) -> Result<u64, ScenarioViolation> {
        self.last_id += 1;
        let reply_to = ReplyTo { worker: 0, token: self.last_id };
        self.step(Event::Request(Request { reply_to, arrived_us: self.now_us, forwarded_by: None, op }))?;
        Ok(reply_to.token)
    }

    /// Returns the replies to [`Self::send`] that have arrived, by token.
    pub(super) fn take_replies(&mut self) -> BTreeMap<u64, Reply> {
        std::mem::take(&mut self.replies)
    }

    /// Sends a request and runs until its response arrives.
    pub(crate) fn request(&mut self, op: Op) -> Result<Reply, ScenarioViolation> {
        let token = self.send(op)?;
        for _ in 0..60_000 {
            if let Some(reply) = self.replies.remove(&token) {
                return Ok(reply);
            }
            self.run_for(1000)?;
        }
        Err(violation!("a request has no response after a minute: {}", self.shard.debug_state()))
    }

    /// Advances the clock and performs the steps that become due.
    pub(crate) fn run_for(&mut self, duration_us: u64) -> Result<(), ScenarioViolation> {
        let end_us = self.now_us + duration_us;
        while let Some(first) = self.queue.first_entry().filter(|first| first.key().0 <= end_us) {
            let ((at_us, _), step) = first.remove_entry();
            self.now_us = at_us;
            self.bucket.now_us = self.bucket.now_us.max(at_us);
            let event = match step {
                RestoreStep::Deliver(event) => Some(*event),
                RestoreStep::Timer => self.timer_us.take_if(|set_us| *set_us <= at_us).map(|_| Event::Timer),
                RestoreStep::FinishWork(id) => self
                    .disk
                    .finish(id)
                    .and_then(|(job, read)| self.disk.completion_event(job, read, &mut self.bucket, None)),
                RestoreStep::FinishUpload(upload) => self.finish_upload(*upload),
            };
            event.map_or(Ok(()), |event| self.step(event))?;
        }
        self.now_us = end_us;
        Ok(())
    }

    const fn now(&self) -> Now {
        Now { mono_us: self.now_us, wall_ms: EPOCH_MS + self.now_us / 1000 }
    }

    fn step(&mut self, event: Event) -> Result<(), ScenarioViolation> {
        let now = self.now();
        if matches!(event, Event::Tier(TierDone::CatalogWritten(_))) {
            self.bucket.check_catalog_delta(&self.shard)?;
        }
        let mut effects = Effects::default();
        self.shard.step(now, event, &mut effects);
        self.shard.step(now, Event::BurstEnd, &mut effects);
        self.shard.check_invariants();
        effects.drain().try_for_each(|effect| self.execute(effect))
    }

    fn schedule(&mut self, delay_us: u64, step: RestoreStep) {
        self.last_id += 1;
        self.queue.insert((self.now_us + delay_us, self.last_id), step);
    }

    fn execute(&mut self, effect: Effect) -> Result<(), ScenarioViolation> {
        match DiskJob::from_effect(effect) {
            Ok(DiskJob::Tier(TierJob::UpdateChunks(group, change))) => self.disk.known_chunks.apply(group, change),
            Ok(DiskJob::Tier(TierJob::Upload(job))) => self.start_uploads(&job)?,
            Ok(work) => self.start_work(work)?,
            Err(Effect::Reply { to, reply }) => drop(self.replies.insert(to.token, reply)),
            Err(Effect::Pause) => self.schedule(10, RestoreStep::Deliver(Box::new(Event::Resumed))),
            Err(Effect::SetTimer { at_us }) => {
                self.timer_us = Some(at_us);
                self.schedule(at_us.saturating_sub(self.now_us), RestoreStep::Timer);
            }
            Err(Effect::SendGroup { to, message }) => {
                self.schedule(10, RestoreStep::Deliver(Box::new(Event::Group { to, message })));
            }
            // The scenario has no workers and no peers.
            Err(_) => {}
        }
        Ok(())
    }

    fn start_work(&mut self, work: DiskJob) -> Result<(), ScenarioViolation> {
        let mut delay_us = 100;
        if let DiskJob::Tier(TierJob::Catalog(part)) = &work {
            self.terms.insert(part.group, part.term);
            delay_us = self.rng.delay_us(200_000);
        }
        if let DiskJob::Tier(TierJob::Delete(group, ids)) = &work
            && let Some(id) = ids.iter().find(|id| self.protected.contains(&(*group, **id)))
        {
            return Err(violation!(
                "{} predates the restore and is deleted without confirmation",
                chunk_name(*group, *id)
            ));
        }
        let id = self.disk.submit(work);
        self.schedule(delay_us, RestoreStep::FinishWork(id));
        Ok(())
    }

    fn start_uploads(&mut self, first: &UploadJob) -> Result<(), ScenarioViolation> {
        let chunks = self.disk.build_all_chunks(first, PACKING)?;
        self.uploads.insert(first.group, vec![None; chunks.len()]);
        for (position, (stored, object)) in chunks.into_iter().enumerate() {
            let mean_us = if self.rng.one_in(8) { 3_000_000 } else { 200_000 };
            let delay_us = self.rng.delay_us(mean_us);
            self.schedule(
                delay_us,
                RestoreStep::FinishUpload(Box::new(Upload { group: first.group, position, stored, object })),
            );
        }
        Ok(())
    }

    /// Completes or fails one upload. Returns the result of its job if it was the last one.
    fn finish_upload(&mut self, upload: Upload) -> Option<Event> {
        let group = upload.group;
        let position = upload.position;
        let result = if self.rng.one_in(12) { Err(slow_down_error()) } else { Ok(upload.stored) };
        // A request that fails may still have created the object.
        if result.is_ok() || self.rng.one_in(3) {
            self.put(upload);
        }
        let results = self.uploads.get_mut(&group).expect("the job is in progress");
        results[position] = Some(result);
        let results = results.iter().cloned().collect::<Option<_>>()?;
        Some(Event::Tier(TierDone::Uploaded(group, UploadedChunk::completed_prefix(results))))
    }

    fn put(&mut self, Upload { group, stored, object, .. }: Upload) {
        if let Some(chunk) = stored.chunk {
            self.bucket.counts.uploaded_bytes += chunk.bytes;
            self.bucket.chunks.put(group, chunk.id, object);
        }
    }
}

/// Chunks are small, so that one stream fills several of them in each segment.
const PACKING: ChunkOptions = ChunkOptions { chunk_bytes: 16 << 10, compression: Compression::None };
const EPOCH_MS: u64 = 1_700_000_000_000;
