//! The background scan over all groups of a coordinator, in small steps.
//!
//! The scan expires offsets and empty groups, and finds the candidates for eviction. After a failover it also loads the
//! groups that no client uses, so that their members time out, and it finds the deletions that were interrupted.

use bytes::Bytes;
use registry::store::RowKind;

use super::active::ActiveGroups;
use super::context::Context;
use super::eviction::Candidates;
use super::expiry::{self, Page};
use super::key::GroupKey;

/// The number of rows after which a step ends.
const STEP_ROWS_MAX: usize = 256;
/// The cost of looking up a group, in rows.
const GROUP_COST: usize = 4;
/// The pause between two steps in milliseconds.
const STEP_PAUSE_MS: u64 = 10;

/// The position and the schedule of the scan.
#[derive(Debug)]
pub(super) struct Scan {
    /// The monotonic time of the next step, or `None` while there are no groups.
    due_ms: Option<u64>,
    /// The row key of the last group that this pass has finished.
    after_group: Option<Bytes>,
    /// The row key of the last offset that this pass has examined, if its group is unfinished.
    after_offset: Option<Bytes>,
    has_finished_pass: bool,
}

impl Scan {
    pub(super) const fn new(now_ms: u64) -> Self {
        Self { due_ms: Some(now_ms), after_group: None, after_offset: None, has_finished_pass: false }
    }

    pub(super) const fn due_ms(&self) -> Option<u64> {
        self.due_ms
    }

    /// Returns true if this leader has examined every group.
    pub(super) const fn has_finished_pass(&self) -> bool {
        self.has_finished_pass
    }

    /// Schedules a pass unless one is scheduled, because a group exists.
    pub(super) fn schedule<W>(&mut self, cx: &Context<'_, W>) {
        self.due_ms.get_or_insert(cx.after(expiry::scan_interval_ms(&cx.config)));
    }

    pub(super) fn step<W: Copy>(
        &mut self,
        cx: &mut Context<'_, W>,
        active: &mut ActiveGroups<W>,
        candidates: &mut Candidates,
    ) {
        let mut cost = 0;
        while cost < STEP_ROWS_MAX {
            let next = cx.store.scan(&[RowKind::ConsumerGroup as u8], self.after_group.as_deref(), 1);
            let Some((row_key, _)) = next.into_iter().next() else {
                self.due_ms = self.after_group.take().map(|_| cx.after(expiry::scan_interval_ms(&cx.config)));
                self.after_offset = None;
                self.has_finished_pass = true;
                return;
            };
            let page = self.visit(cx, active, candidates, &row_key, STEP_ROWS_MAX - cost);
            let Page { rows_count, resume_after, .. } = page.unwrap_or_default();
            cost += GROUP_COST + rows_count;
            if resume_after.is_none() {
                self.after_group = Some(row_key);
            }
            self.after_offset = resume_after;
        }
        self.due_ms = Some(cx.after(STEP_PAUSE_MS));
    }

    /// Examines a group and at most `limit` of its offsets. Returns `None` if the group is unreadable.
    fn visit<W: Copy>(
        &self,
        cx: &mut Context<'_, W>,
        active: &mut ActiveGroups<W>,
        candidates: &mut Candidates,
        row_key: &[u8],
        limit: usize,
    ) -> Option<Page> {
        let key = GroupKey::of_group_row(row_key)?;
        let work_before = cx.work;
        let mut entry = active.take(cx, &key).ok()?;
        // The unfinished group may have been deleted since the last step, or another one created before it.
        let after = self.after_offset.as_deref().filter(|it| it.starts_with(&key.prefix(RowKind::CommittedOffset)));
        let mut page = expiry::expire_offsets(cx, &mut entry.group, after, limit);
        candidates.record_page(&entry.group, &page);
        // Loading removes the members that predate a restore, which the size then does not show.
        page.rows_count += entry.group.size().max(cx.work - work_before);
        active.put_back(entry, false);
        Some(page)
    }
}
