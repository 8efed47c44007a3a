//! One pass over the streams of a class shard, which sets aside those without a claim
//! (docs/contributors/design/recovery.md#streams-without-a-claim).
//!
//! ```text
//! list the basins with records -> for each: ask group 0 for its name -> for each page of streams: check the claims
//! ```

use std::collections::VecDeque;

use model::planted_bugs::planted;
use model::{BasinId, BasinName, GroupId, NamePrefix, Routes, Slot, StreamInfo, StreamName, lost_found};

use super::claim_check::ClaimCheck;
use crate::event::{ClassRequest, GroupQuery, Op, Reply, UsageScope};

/// The state of one pass. It has one request at a time, which the caller repeats until it succeeds.
#[derive(Debug)]
pub struct ClaimSweep {
    class: GroupId,
    routes: Routes,
    /// The basin in progress, or the last one.
    basin_id: BasinId,
    /// The basins of the current page that follow it.
    basins: VecDeque<BasinId>,
    stage: SweepStage,
    /// The check of the last page of streams. It ends before the next request of `stage`.
    check: Option<ClaimCheck>,
}

#[derive(Debug)]
enum SweepStage {
    ListingBasins,
    /// Group 0 is asked for the basin. `is_final` is true once the data groups are known to be settled.
    FindingBasin {
        is_final: bool,
    },
    /// Group 0 lacks the basin, but it may be an old copy that only a data group can expose. The data groups from this
    /// position on have yet to reply.
    AwaitingGroups(usize),
    /// The streams after this name are next. The basin has no name if it is lost.
    ListingStreams(Option<BasinName>, NamePrefix),
    Done,
}

impl ClaimSweep {
    /// Starts a pass over the shard of the group `class`.
    #[must_use]
    pub const fn new(class: GroupId, routes: Routes) -> Self {
        let stage = SweepStage::ListingBasins;
        Self { class, routes, basin_id: BasinId(0), basins: VecDeque::new(), stage, check: None }
    }

    /// Returns the request for the leader of its group, or `None` if the pass is complete.
    #[must_use]
    pub fn next_op(&self) -> Option<Op> {
        if let Some(check) = &self.check {
            return check.next_op();
        }
        let Self { class, basin_id, .. } = *self;
        Some(match &self.stage {
            SweepStage::ListingBasins => {
                Op::Class { group: class, request: ClassRequest::Storage(UsageScope::BasinsAfter(basin_id)) }
            }
            SweepStage::FindingBasin { .. } => {
                Op::QueryGroup { group: GroupId::METADATA, query: GroupQuery::Basin(basin_id) }
            }
            SweepStage::AwaitingGroups(position) => Op::QueryGroup {
                group: self.routes.data_groups()[*position],
                query: GroupQuery::Claims { class, basin_id, names: Vec::new() },
            },
            SweepStage::ListingStreams(_, after) => Op::ListGroupStreams {
                group: class,
                basin_id,
                prefix: NamePrefix::empty(),
                start_after: after.clone(),
                limit: PAGE_STREAMS,
            },
            SweepStage::Done => return None,
        })
    }

    /// Handles the reply to [`Self::next_op`]. Returns the new name of the stream that it has set aside, if any.
    ///
    /// # Panics
    ///
    /// If the reply is a failure, or belongs to another request.
    pub fn on_reply(&mut self, reply: Reply) -> Option<StreamName> {
        let set_aside = if let Some(check) = &mut self.check {
            check.on_reply(reply)
        } else {
            let stage = std::mem::replace(&mut self.stage, SweepStage::Done);
            self.stage = self.stage_after(stage, reply);
            None
        };
        self.check.take_if(|check| check.next_op().is_none());
        set_aside
    }

    fn stage_after(&mut self, stage: SweepStage, reply: Reply) -> SweepStage {
        match (stage, reply) {
            (SweepStage::ListingBasins, Reply::StorageUsage(usage)) => {
                self.basins = usage.into_iter().map(|(id, _)| id).filter(|id| *id != lost_found::BASIN_ID).collect();
                if self.basins.is_empty() { SweepStage::Done } else { self.next_basin() }
            }
            (SweepStage::FindingBasin { .. }, Reply::Basin(info, _)) if info.deleted_at_ms.is_some() => {
                self.next_basin()
            }
            (SweepStage::FindingBasin { .. }, Reply::Basin(info, _)) => {
                SweepStage::ListingStreams(Some(info.name), NamePrefix::empty())
            }
            (SweepStage::FindingBasin { is_final: false }, Reply::Done) => SweepStage::AwaitingGroups(0),
            (SweepStage::FindingBasin { is_final: true }, Reply::Done) => {
                SweepStage::ListingStreams(None, NamePrefix::empty())
            }
            (SweepStage::AwaitingGroups(position), Reply::Streams(..)) => {
                if position + 1 < self.routes.data_groups().len() {
                    SweepStage::AwaitingGroups(position + 1)
                } else {
                    SweepStage::FindingBasin { is_final: true }
                }
            }
            (SweepStage::ListingStreams(basin, _), Reply::GroupStreams(rows, has_more)) => {
                let last = rows.last().filter(|_| has_more);
                let after = last.map(|(row, _)| NamePrefix::of_stream(row.name.as_str()).expect("a name is a prefix"));
                let check = self.check_of(basin.as_ref(), rows.into_iter().map(|(row, _)| row));
                self.check = planted!(Some(check), HiddenStreamKept => None);
                after.map_or_else(|| self.next_basin(), |after| SweepStage::ListingStreams(basin, after))
            }
            (stage, reply) => unreachable!("unexpected reply in the stage {stage:?} of a sweep: {reply:?}"),
        }
    }

    fn next_basin(&mut self) -> SweepStage {
        let Some(next) = self.basins.pop_front() else { return SweepStage::ListingBasins };
        self.basin_id = next;
        SweepStage::FindingBasin { is_final: false }
    }

    fn check_of(&self, basin: Option<&BasinName>, streams: impl Iterator<Item = StreamInfo>) -> ClaimCheck {
        let mut check = ClaimCheck::new(self.class, self.basin_id, basin.cloned());
        check.recheck_basin();
        for stream in streams.filter(|stream| stream.deleted_at_ms.is_none()) {
            let owner = basin.map(|basin| self.routes.group(Slot::of(basin, &stream.name)));
            check.add(stream, owner);
        }
        check
    }
}

/// The number of streams that are listed and checked at a time.
const PAGE_STREAMS: usize = 500;
