//! The bucket that the tier is in, and the three of the class Express: no crash of a node touches them.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use engine::event::{CatalogPart, WriteThrough};
use engine::shard::TieredGroup;
use model::GroupId;
use model::config::MeteredClass;
use tiering::{ChunkId, Compression, Memory, Packing, name};

use crate::rng::Rng;
use crate::zones::{self, Weather};

/// What shards have stored.
#[derive(Debug, Default, Clone)]
pub(crate) struct Bucket {
    pub(crate) chunks: Memory,
    /// Catalogs of groups, by the last entry that each has and the term of who wrote it,
    catalogs: BTreeMap<(GroupId, u64, u64), Vec<u8>>,
    /// and those that have not come to their end.
    begun: BTreeMap<(GroupId, u64, u64), Vec<u8>>,
    /// What was noted since. It stays, though a catalog have it by now.
    notes: BTreeMap<(GroupId, ChunkId), Bytes>,
    zones: [Zone; 3],
    pub(crate) counts: TierCounts,
}

/// What shards that share it have done with it.
#[derive(Debug, Default, Clone, Copy)]
pub(crate) struct TierCounts {
    pub(crate) chunks: u64,
    pub(crate) reads: u64,
    pub(crate) deleted: u64,
    pub(crate) merged: u64,
}

/// A bucket of the class Express.
#[derive(Debug, Default, Clone)]
struct Zone {
    chunks: Memory,
    notes: BTreeMap<(GroupId, ChunkId), Bytes>,
}

/// So small that streams are large, and a segment has several chunks.
pub(crate) const PACKING: Packing = Packing { chunk_bytes: 2 << 20, compression: Compression::Zstd };

/// What it says when it has enough to do.
pub(crate) const SLOW_DOWN: &str = "503 slow down (simulated)";

impl Bucket {
    /// Takes another part of a catalog.
    pub(crate) fn write_catalog(&mut self, part: CatalogPart) {
        let CatalogPart { group, index, term, bytes, is_first, is_last } = part;
        let begun = self.begun.remove(&(group, index, term)).filter(|_| !is_first);
        let mut catalog = begun.unwrap_or_default();
        catalog.extend_from_slice(&bytes);
        let to = if is_last { &mut self.catalogs } else { &mut self.begun };
        to.insert((group, index, term), catalog);
        if is_last {
            // Nobody asks for those before.
            self.catalogs.retain(|(of, at, _), _| *of != group || *at >= index);
        }
    }

    /// Stores what is written through.
    pub(crate) fn write_through(&mut self, job: &WriteThrough, weather: Weather) -> Result<(), String> {
        let (objects, id) = (job.perform(PACKING.compression)?, (job.group, job.id));
        let mut buckets: Vec<_> = match job.class {
            MeteredClass::Native | MeteredClass::Standard => vec![(&mut self.chunks, &mut self.notes)],
            MeteredClass::Express => self.zones.iter_mut().map(|zone| (&mut zone.chunks, &mut zone.notes)).collect(),
        };
        // Of its own, so that the weather takes no number from the rest of a run.
        let mut rng = Rng::new(job.id.term << 40 | u64::from(job.group.0) << 32 | u64::from(job.id.number));
        let written = zones::write(&objects, buckets.len(), weather, &mut rng);
        for ((chunks, notes), mut came) in buckets.iter_mut().zip(written.buckets) {
            came.remove(&name(job.group, job.id)).into_iter().for_each(|chunk| chunks.put(job.group, job.id, chunk));
            notes.extend(came.into_values().map(|note| (id, note)));
        }
        if written.is_told { Ok(()) } else { Err(SLOW_DOWN.into()) }
    }

    /// The chunks of a group in all buckets, whoever knows of them.
    pub(crate) fn list(&self, group: GroupId) -> Vec<ChunkId> {
        let all = self.zones.iter().map(|zone| &zone.chunks).chain([&self.chunks]);
        all.flat_map(|chunks| chunks.names_of(group)).collect::<BTreeSet<_>>().into_iter().collect()
    }

    /// Deletes them in all buckets.
    pub(crate) fn delete(&mut self, group: GroupId, ids: &[ChunkId]) {
        for chunks in self.zones.iter_mut().map(|zone| &mut zone.chunks).chain([&mut self.chunks]) {
            ids.iter().for_each(|id| chunks.delete(group, *id));
        }
    }

    /// What a restore finds when one zone is lost as well, whichever this number names: the others are copied into the tier.
    pub(crate) fn without_zone(&self, number: u64) -> Self {
        let mut tier = Self { zones: Default::default(), ..self.clone() };
        for (_, zone) in (0..).zip(&self.zones).filter(|(at, _)| *at != number % 3) {
            for (group, id, object) in zone.chunks.objects() {
                if !tier.chunks.has(group, id) {
                    tier.chunks.put(group, id, object.clone());
                }
            }
            tier.notes.extend(zone.notes.clone());
        }
        tier
    }

    /// Whether a group has a catalog.
    pub(crate) fn has_catalog(&self, group: GroupId) -> bool {
        self.catalogs.keys().any(|(of, ..)| *of == group)
    }

    /// All that there is of a group.
    pub(crate) fn group(&self, id: GroupId) -> TieredGroup {
        let catalogs = self.catalogs.range((id, 0, 0)..=(id, u64::MAX, u64::MAX));
        TieredGroup {
            id,
            catalog: catalogs.last().map(|(_, catalog)| Bytes::copy_from_slice(catalog)),
            notes: self.notes.iter().filter(|((of, _), _)| *of == id).map(|(_, note)| note.clone()).collect(),
            chunks: self.chunks.chunks_of(id).expect("nothing is damaged there"),
            missing: Vec::new(),
        }
    }
}
