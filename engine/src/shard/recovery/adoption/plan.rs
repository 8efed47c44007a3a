//! The comparison of a survivor's streams with a newer catalog: which records to take, and what to trim.

use std::collections::BTreeMap;
use std::ops::Range;

use model::StreamId;
use table::Row;

use crate::log::tier_job::SurvivingStream;
use crate::stream::base::owner_of;
use crate::stream::state::Stream;

/// The place of each of the survivor's records in the catalog's streams.
#[derive(Debug, Default)]
pub(super) struct Plan {
    /// For each stream of the catalog, the survivor's streams that need its records.
    targets: BTreeMap<StreamId, Vec<Target>>,
    /// The tail of each of the survivor's streams.
    tails: BTreeMap<StreamId, u64>,
    trims: Vec<(StreamId, u64)>,
    has_newer_base: bool,
}

/// A range of records in one of the survivor's streams.
#[derive(Debug, Clone)]
pub(super) struct Target {
    pub(super) stream: StreamId,
    pub(super) seq_nums: Range<u64>,
}

impl SurvivingStream {
    pub(crate) fn of(stream: &Stream) -> Self {
        Self {
            id: stream.id,
            owner: owner_of(&stream.name),
            first_seq_num: stream.first_seq_num(),
            stored: stream.trim_point..stream.tail.seq_num,
        }
    }
}

impl Plan {
    pub(super) fn new(survivor: &[SurvivingStream], catalog: &[(u64, Box<Stream>)]) -> Self {
        let catalog: BTreeMap<_, &Stream> = catalog.iter().map(|(_, stream)| (stream.id, &**stream)).collect();
        let mut plan = Self::default();
        for &SurvivingStream { id, owner, first_seq_num, ref stored } in survivor {
            plan.tails.insert(id, stored.end);
            // A catalog has every stream that existed throughout its upload, so a missing one was deleted.
            let trim_point = catalog.get(&id).map_or(u64::MAX, |stream| stream.trim_point);
            plan.add_target(id, id, stored.start.max(trim_point)..stored.end);

            let newer = catalog.get(&owner.unwrap_or(id));
            let base = newer.and_then(|stream| stream.base.as_deref());
            for (part, seq_nums) in base.into_iter().flat_map(|link| link.ranges()) {
                let compacted = stored.start.max(seq_nums.start)..stored.end.min(trim_point).min(seq_nums.end);
                plan.add_target(part, id, compacted);
            }

            // The leader trims the parts of a base after their owner.
            let up_to = newer.map_or(u64::MAX, |stream| stream.first_seq_num()).min(stored.end);
            if owner.is_none() && up_to > first_seq_num {
                plan.trims.push((id, up_to));
            }
        }
        plan
    }

    /// Returns true if some records have moved to a base that the survivor lacks. Any chunk may hold a part of it.
    pub(super) const fn has_newer_base(&self) -> bool {
        self.has_newer_base
    }

    /// Returns true if the survivor can list a chunk with these rows, because it will never reuse their numbers.
    pub(super) fn may_keep(&self, rows: &[Row]) -> bool {
        rows.iter().all(|row| self.tails.get(&row.key.stream).is_some_and(|tail| row.end_seq_num <= *tail))
    }

    /// Returns the streams that need a copy of some records of `source`. If the survivor keeps their chunk, `source`
    /// itself needs none.
    pub(super) fn copies_of(
        &self,
        source: StreamId,
        seq_nums: Range<u64>,
        is_kept: bool,
    ) -> impl Iterator<Item = &Target> {
        self.targets.get(&source).into_iter().flatten().filter(move |target| {
            let overlaps = target.seq_nums.start < seq_nums.end && seq_nums.start < target.seq_nums.end;
            overlaps && !(is_kept && target.stream == source)
        })
    }

    pub(super) fn into_trims(self) -> Vec<(StreamId, u64)> {
        self.trims
    }

    fn add_target(&mut self, source: StreamId, stream: StreamId, seq_nums: Range<u64>) {
        if !seq_nums.is_empty() {
            self.has_newer_base |= source != stream;
            self.targets.entry(source).or_default().push(Target { stream, seq_nums });
        }
    }
}
