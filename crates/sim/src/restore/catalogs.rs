//! The rules of the restore scenario for base catalogs and deltas: deletions, corrupt objects, their repair,
//! and erasure.

use std::sync::Arc;

use bytes::Bytes;
use engine::event::{Op, StreamSpec};
use engine::shard::CATALOG_FORMAT;
use model::GroupId;

use super::{GROUPS, RestoreScenario, named_target};
use crate::bucket::Bucket;
use crate::violation::{ScenarioViolation, violation};

impl RestoreScenario {
    /// Sometimes creates or deletes an empty stream, so that deltas have vacant and reused table slots.
    pub(super) fn create_or_delete_stream(&mut self) -> Result<(), ScenarioViolation> {
        let name = format!("empty-{}", self.rng.index(EMPTY_STREAMS));
        match self.rng.index(10) {
            0 => self.create_stream(&name),
            1 => self.node.request(Op::DeleteStream { target: named_target(&name) }).map(drop),
            _ => Ok(()),
        }
    }

    /// Loads each group whose newest catalog is a delta, from copies of the bucket with bad objects.
    pub(super) fn check_corrupt_deltas(&mut self) -> Result<(), ScenarioViolation> {
        for group in GROUPS {
            let Some(delta) = self.node.bucket.catalogs_of(group).0.into_iter().next() else { continue };
            let Some(copies) = delta.base_names(group) else { continue };
            self.counts.corrupt_deltas += 1;
            let copy = &copies[self.rng.index(copies.len())];
            let loaded = self.corrupt(group, std::slice::from_ref(copy), true).group(group);
            if loaded.catalog != self.node.bucket.group(group).catalog || !loaded.corrupt.is_empty() {
                return Err(violation!("a restore loses something with {copy}, which has a second copy"));
            }
            // Only the recovery point reveals a delta that no listing shows.
            for (names, may_delete) in [(copies.to_vec(), true), (vec![delta.name], false)] {
                let losses = self.corrupt(group, &names, may_delete).group(group).losses();
                if let Some(name) = names.iter().find(|name| !losses.iter().any(|loss| loss.contains(*name))) {
                    return Err(violation!("a restore does not report the loss of {name}"));
                }
            }
        }
        Ok(())
    }

    /// Damages a catalog or a note in the bucket of the running node, which must repair that after a scrub.
    pub(super) fn check_repair(&mut self) -> Result<(), ScenarioViolation> {
        self.node.wait_for_catalogs()?;
        let group = self.rng.pick(&GROUPS);
        let (catalogs, notes) = self.node.bucket.catalogs_of(group);
        let position = catalogs[0].position();
        let mut names = vec![catalogs[0].name.clone()];
        names.extend(catalogs[0].base_names(group).into_iter().flatten());
        names.extend(notes.into_iter().take(1).map(|note| note.name));
        let name = names.swap_remove(self.rng.index(names.len()));
        self.node.bucket = self.corrupt(group, std::slice::from_ref(&name), true);
        self.node.request(Op::StartScrub)?;
        for _ in 0..120 {
            self.node.run_for(500_000)?;
            let bucket = &self.node.bucket;
            let newest = bucket.catalogs_of(group).0.into_iter().next().filter(|newest| newest.position() > position);
            let is_intact = |name: String| {
                bucket.catalogs.get(&(group, name)).is_some_and(|bytes| (CATALOG_FORMAT.summarize)(bytes).is_some())
            };
            if newest.is_some_and(|newest| newest.base_names(group).into_iter().flatten().all(is_intact))
                && bucket.group(group).losses().is_empty()
            {
                self.counts.repairs += 1;
                return Ok(());
            }
        }
        Err(violation!("no intact catalog supersedes {name} a minute after a scrub"))
    }

    /// Deletes a stream that a base catalog names. Verifies that no catalog names it after two idle days.
    pub(super) fn check_erasure(&mut self) -> Result<(), ScenarioViolation> {
        self.create_stream(ERASED)?;
        self.node.crash();
        self.node.restart()?;
        // The new base catalog usually starts between the deletion and the removal of the row.
        self.node.request(Op::DeleteStream { target: named_target(ERASED) })?;
        self.node.wait_for_catalogs()?;
        self.node.confirm_restore();
        self.node.run_for(2 * AWAKE_US)?;
        let has_restarts = self.rng.one_in(3);
        for _ in 0..ERASURE_US / ASLEEP_US {
            if has_restarts && self.rng.one_in(5) {
                self.node.crash();
                self.node.restart()?;
            }
            self.node.skip(ASLEEP_US)?;
            self.node.run_for(AWAKE_US)?;
        }
        let found = self.node.bucket.find_in_catalogs(ERASED);
        found.map_or(Ok(()), |name| Err(violation!("{name} names a stream that was deleted two days ago")))
    }

    fn create_stream(&mut self, name: &str) -> Result<(), ScenarioViolation> {
        let create = Some(StreamSpec { config: Arc::default(), cipher: None });
        self.node.request(Op::CheckTail { target: named_target(name), create }).map(drop)
    }

    /// Returns a copy of the bucket in which each of these objects is truncated, corrupt or deleted.
    fn corrupt(&mut self, group: GroupId, names: &[String], may_delete: bool) -> Bucket {
        let mut bucket = self.node.bucket.clone();
        for name in names {
            let key = (group, name.clone());
            let objects = if bucket.notes.contains_key(&key) { &mut bucket.notes } else { &mut bucket.catalogs };
            let mut bytes = objects.remove(&key).expect("the object exists").to_vec();
            // No checksum covers the number of groups, on which a restore lets all catalogs vote.
            let at = GROUPS_COUNT_END + self.rng.index(bytes.len() - GROUPS_COUNT_END);
            match self.rng.index(3) {
                0 if may_delete => continue,
                1 => bytes.truncate(self.rng.index(bytes.len())),
                _ => bytes[at] ^= 1 << self.rng.index(8),
            }
            objects.insert(key, Bytes::from(bytes));
        }
        bucket
    }
}

const EMPTY_STREAMS: usize = 4;
const ERASED: &str = "erased-stream";
const GROUPS_COUNT_END: usize = 12;
/// The time within which a name must be gone. The clock skips most of it, and runs in between.
const ERASURE_US: u64 = 48 * 3_600_000_000;
const ASLEEP_US: u64 = 4 * 3_600_000_000;
const AWAKE_US: u64 = 3_000_000;
