//! The part of a rebuild that looks for the remaining gaps in the tier and on the other replicas.

use std::collections::BTreeMap;

use table::Key;
use tiering::{Coverage, TierError, TierQuery};

use crate::event::{Effect, LogReadId, SurveyJob, TierJob};
use crate::format::frame::FrameHeader;
use crate::shard::groups::step::Step;
use crate::shard::index::Indexer;
use crate::shard::index::tables::rebuild::gaps::{clip, span};
use crate::shard::index::tables::rebuild::remote::{Hosts, is_stand_in};
use crate::shard::index::tables::rebuild::{Awaited, Phase, Rebuild, RebuildRequest, Rebuilder};

impl Rebuilder {
    pub(crate) const fn is_surveying(&self, id: u64) -> bool {
        matches!(self.awaited, Some(Awaited::Survey(LogReadId(own), _)) if own == id)
    }
}

impl Indexer {
    /// Searches the indexes of the chunks for the first gap after `after`.
    pub(super) fn survey_next_gap(&mut self, step: &mut Step<'_>, run: &mut Rebuild, after: Option<Key>) {
        let Some(start) = run.gaps.next_start(after) else {
            run.phase = Phase::Replicas;
            return;
        };
        let Some((start, gap)) = run.gaps.keep_live(step.groups, start) else { return };
        let id = step.log.begin_read();
        let query = TierQuery::single_record(start.group, start.stream, start.first_seq_num);
        let query = TierQuery { arrived_s: gap.arrived_s.0, ..query };
        step.effects.push(Effect::Tier(TierJob::Survey(SurveyJob { id: id.0, query, distant_max: usize::MAX })));
        self.tables.rebuilder.awaited = Some(Awaited::Survey(id, start));
    }

    /// Handles the result of the survey of a rebuild.
    pub(crate) fn on_gap_surveyed(&mut self, step: &mut Step<'_>, result: Result<Coverage, TierError>) {
        step.log.end_read();
        let Some(Awaited::Survey(_, start)) = self.tables.rebuilder.awaited.take() else { return };
        let Ok(coverage) = result else { return self.tables.rebuilder.stall(step.now.mono_us) };
        let Some(mut run) = self.tables.rebuilder.run.take() else { return };
        let hosts = Hosts::choose(step, &self.tables, &run.tables, start);
        match (coverage, hosts.zip(run.gaps.first_in(start, u64::MAX))) {
            (Coverage::Covered(_, row), Some((hosts, (_, gap)))) => {
                let row = hosts.tiered_row(&clip(&row, &span(start, &gap).seq_nums));
                run.add_remote_row(step, row);
            }
            (Coverage::Missing(next) | Coverage::Unreadable(_, next), Some((_, (_, gap)))) => {
                next.into_iter().for_each(|next| run.gaps.split(start, gap, next));
                run.phase = Phase::Tier(Some(start));
            }
            (Coverage::Covered(..) | Coverage::Missing(_) | Coverage::Unreadable(..), None) => {
                run.phase = Phase::Tier(Some(start))
            }
        }
        let rebuilder = &mut self.tables.rebuilder;
        rebuilder.run = Some(run);
        rebuilder.is_stalled = false;
        rebuilder.next_us = step.now.mono_us;
    }

    /// Returns the request to read the first gap from the other copies.
    pub(super) fn salvage_next_gap(&mut self, step: &Step<'_>, run: &mut Rebuild) -> Option<RebuildRequest> {
        let Some(start) = run.gaps.next_start(None) else {
            run.phase = Phase::Assigning(BTreeMap::new());
            return None;
        };
        let (start, gap) = run.gaps.keep_live(step.groups, start)?;
        self.tables.rebuilder.awaited = Some(Awaited::Salvage(start));
        Some(RebuildRequest::Salvage(span(start, &gap)))
    }

    /// Receives consecutive frames for the first records of the gap of a [`RebuildRequest::Salvage`].
    pub(crate) fn on_gap_salvaged(&mut self, step: &Step<'_>, frames: impl Iterator<Item = FrameHeader>) {
        let Some(Awaited::Salvage(start)) = self.tables.rebuilder.awaited.take() else { return };
        let Some(mut run) = self.tables.rebuilder.run.take() else { return };
        if let Some(hosts) = Hosts::choose(step, &self.tables, &run.tables, start) {
            let rows_count = run.rows.len();
            let mut frames = frames.peekable();
            let hole_end = frames.next_if(FrameHeader::is_lost).map(|hole| hole.end_seq_num());
            // The rest of the gap is read again, after a hole as after a limit.
            let intact = frames.take_while(|frame| !frame.is_lost() && hole_end.is_none());
            for row in hosts.salvaged_rows(intact, self.window_bytes(&step.cx.config)) {
                if let Some((start, gap)) = run.gaps.first_in(row.key, row.end_seq_num) {
                    run.add_remote_row(step, clip(&row, &span(start, &gap).seq_nums));
                }
            }
            if let Some((start, gap)) = run.gaps.first_in(start, u64::MAX).filter(|_| run.rows.len() == rows_count) {
                let end = hole_end.filter(|end| *end > start.first_seq_num).unwrap_or(u64::MAX);
                run.add_remote_row(step, clip(&hosts.hole_row(start, &gap), &(0..end)));
            }
        } else {
            run.gaps.remove(start);
        }
        self.tables.rebuilder.run = Some(run);
    }
}

impl Rebuild {
    fn add_remote_row(&mut self, step: &Step<'_>, row: table::Row) {
        self.has_new_stand_ins |= is_stand_in(&row, step.log.geometry());
        self.gaps.cover(&row);
        self.rows.push(row);
    }
}
