//! Catalog uploads: each leader periodically writes its group's applied state to the tier.
//!
//! A restore rebuilds a lost node or cluster from the catalogs and the chunks. A catalog is written in parts while
//! appends continue, so like a checkpoint its rows are current to different entries.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::event::{CatalogPart, Effect, Effects, Now, TierJob};
use crate::format::catalog;
use crate::format::chunk_list::ChunkListEncoder;
use crate::format::peer::Cursor;
use crate::shard::Shard;
use crate::shard::work::BYTES;

/// The state of catalog uploads. A shard writes one catalog at a time.
#[derive(Debug, Default)]
pub(super) struct Catalogs {
    writing: Option<Writing>,
    /// By group index: the entry at which the group's last catalog started, and the earliest time for the next.
    last: BTreeMap<usize, (u64, u64)>,
    /// The time of the next check.
    at_us: u64,
}

#[derive(Debug)]
struct Writing {
    at: usize,
    term: u64,
    index: u64,
    /// The cursor of the next part, or `None` once the last part has been sent.
    next: Option<Cursor>,
    /// The chunk list as of `index`. It follows the group's row.
    chunks: ChunkListEncoder,
    bytes: u64,
}

impl Catalogs {
    /// Returns the last entry that a group's newest catalog fully reflects, or 0 if this node has written none.
    pub(super) fn index(&self, group: usize) -> u64 {
        self.last.get(&group).map_or(0, |(index, _)| *index)
    }

    pub(super) fn next_us(&self) -> Option<u64> {
        (self.writing.is_none() && self.at_us > 0).then_some(self.at_us)
    }
}

impl Shard {
    /// Starts the next catalog upload if a group has changed.
    pub(super) fn mind_catalogs(&mut self, now: Now, effects: &mut Effects) {
        let catalogs = &mut self.tier.catalogs;
        if catalogs.writing.is_some() || now.mono_us < catalogs.at_us {
            return;
        }
        catalogs.at_us = now.mono_us + LOOK_US;
        let is_due = |(at, group): &(usize, &crate::shard::group::Group)| {
            let (index, at_us) = catalogs.last.get(at).copied().unwrap_or((0, 0));
            let is_sure = group.lead.is_some() && group.applied_term == group.replica.term() && group.is_exact();
            is_sure && group.applied_index > index && now.mono_us >= at_us
        };
        // The group that has waited longest goes first, so that busy groups cannot starve the others.
        let due_us = |(at, _): &(usize, _)| catalogs.last.get(at).map(|(_, at_us)| *at_us);
        let groups = || self.state.groups.iter().enumerate();
        let Some((at, group)) = groups().filter(is_due).min_by_key(due_us) else {
            // A restore cannot distinguish a catalog that was never written from a lost one, so the first is urgent.
            if groups().any(|(at, group)| group.lead.is_some() && !catalogs.last.contains_key(&at)) {
                catalogs.at_us = now.mono_us + FIRST_US;
            }
            return;
        };
        let (term, index) = (group.replica.term(), group.applied_index);
        let mut chunks = ChunkListEncoder::default();
        chunks.push(group.id, group.agreed.tiered.up_to, group.agreed.tiered.chunks.snapshot());
        catalogs.writing = Some(Writing { at, term, index, next: Some(Cursor::Start), chunks, bytes: 0 });
        self.write_catalog(effects);
    }

    fn write_catalog(&mut self, effects: &mut Effects) {
        let Some(mut writing) = self.tier.catalogs.writing.take() else { return };
        let Some(from) = writing.next.take() else { return };
        let group = self.state.groups[writing.at].id;
        let is_within_chunks = from != Cursor::Start && !writing.chunks.is_done();
        let rows =
            if is_within_chunks { Some((Bytes::new(), Some(from.clone()))) } else { self.rows_from(writing.at, &from) };
        let Some((pieces, next)) = rows else { return };
        let mut bytes = Vec::new();
        if from == Cursor::Start {
            bytes = catalog::begin(self.config.routes.data_groups().len());
        }
        bytes.extend_from_slice(&pieces);
        let (chunks, processed_bytes) = writing.chunks.next_part();
        bytes.extend_from_slice(&chunks);
        self.work.add((processed_bytes / BYTES) as u64);
        if next.is_none() {
            bytes.extend_from_slice(&catalog::end(group, writing.index, self.config.segment_bytes));
        }
        writing.bytes += bytes.len() as u64;
        effects.push(Effect::Tier(TierJob::Catalog(CatalogPart {
            group,
            index: writing.index,
            term: writing.term,
            bytes: Bytes::from(bytes),
            is_first: from == Cursor::Start,
            is_last: next.is_none(),
        })));
        self.tier.catalogs.writing = Some(Writing { next, ..writing });
    }

    /// Handles the completion or failure of a catalog part.
    pub(super) fn catalog_written(&mut self, now: Now, result: Result<(), String>, effects: &mut Effects) {
        let Some(Writing { at, term, index, next, bytes, .. }) = &self.tier.catalogs.writing else { return };
        if result.is_ok() && next.is_some() && self.leads_in(*at, *term) {
            return self.write_catalog(effects);
        }
        // Rate-limit large catalogs.
        let pause_us = self.config.tier_flush_us.max(bytes * 1_000_000 / BYTES_PER_S);
        let index = if result.is_ok() && next.is_none() { *index } else { 0 };
        self.tier.catalogs.last.insert(*at, (index, now.mono_us + pause_us));
        self.tier.catalogs.writing = None;
        // Another group may have changed too.
        self.tier.catalogs.at_us = now.mono_us + NEXT_US;
    }
}

/// The interval between checks for changed groups.
const LOOK_US: u64 = 1_000_000;
/// The polling interval while a group that is led here has no catalog from this process.
const FIRST_US: u64 = 50_000;
/// The pause between the catalogs of two groups.
const NEXT_US: u64 = 10_000;
/// The maximum catalog upload rate per group.
const BYTES_PER_S: u64 = 1 << 20;
