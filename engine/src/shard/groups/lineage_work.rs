//! The volatile state with which a leader checks the tier, resolves a conflict and completes a rewind.
//!
//! A new leader starts each of these again from the group's replicated lineage. `dispatch::history::lineage` and
//! `dispatch::history::rewind` perform the steps.

use std::collections::{BTreeSet, VecDeque};

use model::GroupId;

use crate::format::lineage::{Abandonment, LineageOp};
use crate::log::tier_job::{AdoptedChange, SurvivingStream};

/// The progress of one leader.
#[derive(Debug, Default)]
pub(crate) struct LineageWork {
    pub(crate) check: TierCheck,
    /// The newest catalog that this leader has found in the tier or has started to write, as term and index.
    pub(crate) newest_catalog: (u64, u64),
    /// The number of chunk IDs that this leader had assigned when its latest check started.
    pub(crate) checked_chunks_count: u32,
    /// An operation that waits for space in the open extent.
    queued: Option<LineageOp>,
    /// The next step waits until this entry is applied.
    pub(crate) staged_index: u64,
    /// The next step waits until this time.
    pub(crate) next_us: u64,
    /// True while the tier performs a job for this work. A leader has one at a time.
    pub(crate) awaits_job: bool,
    /// In group 0, the result of this leader's previous look for an order to abandon the tier's history.
    pub(crate) seen_order: SeenOrder,
    /// In group 0, the data groups that have executed the current order to abandon the tier's history.
    pub(crate) rewound: BTreeSet<GroupId>,
    /// True while a full log keeps a rewind from skipping. Clients may then trim and delete streams.
    pub(crate) is_out_of_space: bool,
    pub(crate) adoption: AdoptionStep,
}

/// The result of a look for the operator's order.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum SeenOrder {
    #[default]
    Unknown,
    Absent,
    Present(Abandonment),
}

/// A leader's comparison of the tier with its group's lineage.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum TierCheck {
    /// The leader must list the tier.
    #[default]
    Due,
    /// The tier had only the group's own objects. That counts once a later entry has confirmed the leader.
    Confirming,
    /// The leader may write to the tier.
    Passed,
}

/// The progress of an adoption.
#[derive(Debug)]
pub(crate) enum AdoptionStep {
    /// The streams before this table slot have been described.
    Describing(usize, Vec<SurvivingStream>),
    /// These changes have yet to be staged.
    Staging(VecDeque<AdoptedChange>),
}

impl Default for AdoptionStep {
    fn default() -> Self {
        Self::Describing(0, Vec::new())
    }
}

impl LineageWork {
    /// Returns the operation that waits for space in the open extent.
    pub(crate) const fn queued(&self) -> Option<LineageOp> {
        self.queued
    }

    /// Records that the leader has staged its next operation, in the entry with this index.
    pub(crate) const fn on_staged(&mut self, index: u64) {
        self.queued = None;
        self.staged_index = index;
    }

    /// Queues an operation that was decided on the state at `applied_index`. Returns false if another one may be about
    /// to change that state. The message or the job that has led to the decision is then repeated.
    pub(crate) const fn try_queue(&mut self, applied_index: u64, op: LineageOp) -> bool {
        let is_free = applied_index >= self.staged_index && self.queued.is_none();
        if is_free {
            self.queued = Some(op);
        }
        is_free
    }
}
