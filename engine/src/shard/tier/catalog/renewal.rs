//! Erasure of deleted names from the retained catalogs and notes (docs/contributors/design/tier.md#catalogs).
//!
//! Only newer catalogs displace old ones, so an idle group would keep the name of a deleted stream indefinitely. An
//! object is *outdated* if it may predate a deletion. Once such an object is a day old, the leader writes further
//! catalogs until a listing no longer shows it.
//!
//! The age comes from the listing that precedes each catalog, and every leader starts with a catalog. Restarts and
//! elections therefore do not postpone the renewal.

use model::Backoff;
use tiering::catalogs::CatalogObject;

use crate::stream::op::ControlOp;
use crate::stream::positions::ConsumerOp;

/// A leader's schedule for the renewal of its group's catalogs. Positions are a term and an index.
#[derive(Debug, Default)]
pub(in crate::shard::tier) struct CatalogRenewal {
    /// The position of the last applied entry that has removed a name.
    pub(super) removed_at: (u64, u64),
    oldest: Option<OldestObject>,
    /// The pause between two catalogs of a renewal.
    pause_us: Backoff<PAUSE_US_MIN, PAUSE_US_MAX>,
    overdue: Option<Overdue>,
}

/// The oldest object in the latest listing.
#[derive(Debug, Clone, Copy)]
struct OldestObject {
    position: (u64, u64),
    /// The time from which it must be displaced if it is outdated.
    due_us: u64,
}

/// The listings of one term that have shown an object that should be gone.
#[derive(Debug, Clone, Copy)]
struct Overdue {
    term: u64,
    /// The time of the first of them.
    since_us: u64,
}

impl CatalogRenewal {
    /// Returns true if the object at `position` may have a deleted name. The leader of `term` assumes that of all
    /// objects from earlier terms.
    pub(super) fn is_outdated(&self, position: (u64, u64), term: u64) -> bool {
        position < self.removed_at.max((term, 0))
    }

    /// Returns true if the leader of `term` must write a catalog even if nothing has changed.
    pub(super) fn is_due(&self, term: u64, now_us: u64) -> bool {
        self.oldest.is_some_and(|oldest| now_us >= oldest.due_us && self.is_outdated(oldest.position, term))
    }

    /// Returns the time since which the leader of `term` has tried to displace an outdated object.
    pub(in crate::shard::tier) fn overdue_since_us(&self, term: u64) -> Option<u64> {
        self.overdue.filter(|overdue| overdue.term == term).map(|overdue| overdue.since_us)
    }

    /// Records the oldest object that the group had before its latest catalog.
    pub(super) fn on_listed(&mut self, oldest: Option<&CatalogObject>, term: u64, now_us: u64) {
        let Some(oldest) = oldest else {
            self.oldest = None;
            self.overdue = None;
            return;
        };
        let left_us = OUTDATED_US_MAX.saturating_sub(u64::try_from(oldest.age.as_micros()).unwrap_or(u64::MAX));
        let is_overdue = left_us == 0 && self.is_outdated(oldest.position(), term);
        self.overdue = is_overdue.then_some(Overdue { term, since_us: self.overdue_since_us(term).unwrap_or(now_us) });
        if is_overdue {
            self.pause_us.increase();
        } else {
            self.pause_us.reset();
        }
        let due_us = now_us + left_us.max(self.pause_us.current());
        self.oldest = Some(OldestObject { position: oldest.position(), due_us });
    }
}

/// Returns true if an operation may remove a name that earlier catalogs have.
pub(super) fn removes_name(op: &ControlOp) -> bool {
    match op {
        ControlOp::PurgeStream { .. }
        | ControlOp::DropBasin { .. }
        | ControlOp::PurgeBasin { .. }
        | ControlOp::DropRows { .. } => true,
        ControlOp::ChangeRows(changes) => changes.iter().any(|(_, value)| value.is_none()),
        ControlOp::ChangeToken(change) => change.added().is_none(),
        ControlOp::ChangeConsumer(_, change) => matches!(change, ConsumerOp::Update(None)),
        ControlOp::CreateStream { .. }
        | ControlOp::ConfigureStream { .. }
        | ControlOp::DeleteStream { .. }
        | ControlOp::TrimStream { .. }
        | ControlOp::MarkLost { .. }
        | ControlOp::PreferTier { .. }
        | ControlOp::CreateBase(_)
        | ControlOp::SwitchBase { .. }
        | ControlOp::PutLease { .. }
        | ControlOp::SetLease { .. }
        | ControlOp::SetKeyRule { .. }
        | ControlOp::SetEpoch { .. }
        | ControlOp::Repeat(_)
        | ControlOp::ChangeKeys(_)
        | ControlOp::SetAside { .. }
        | ControlOp::PutBasin { .. }
        | ControlOp::ChangeChunks { .. }
        | ControlOp::ChangeLineage(_)
        | ControlOp::Origin { .. }
        | ControlOp::Reconfigure(_) => false,
    }
}

/// The age at which an outdated object is replaced.
pub(super) const OUTDATED_US_MAX: u64 = 86_400_000_000;
/// The pause doubles between these bounds, because an unconfirmed restore or a failing deletion keeps the object.
const PAUSE_US_MIN: u64 = 1_000_000;
const PAUSE_US_MAX: u64 = 3_600_000_000;
