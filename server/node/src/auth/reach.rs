//! The streams to which a client is limited, for operations that name no stream.
//!
//! `account-metrics` applies to a basin, and `consume` to a name. Both reveal named consumers, which describe the
//! streams that they follow. A grant that is limited to some streams must not reveal the consumers of other streams.

use model::grant::{AccessTarget, GrantIndex, ResourceKind, ResourceSet};
use model::{BasinName, Grant, Operation, Operations};

use super::Access;

/// The streams of those grants of a client that have certain operations. A grant without streams is not limited to
/// any, like that of a monitoring system.
#[derive(Debug)]
pub struct Reach(GrantIndex);

impl Reach {
    /// Collects the grants that have any of `operations`.
    #[must_use]
    pub fn of(access: &Access, operations: &[Operation]) -> Self {
        let mut grants = access.grants();
        grants.retain(|grant| operations.iter().any(|operation| grant.operations.has(*operation)));
        for grant in &mut grants {
            grant.operations = Operations::of(&[MARKER]);
            grant.streams = Some(reached_by(grant));
        }
        Self(GrantIndex::new(&grants))
    }

    /// Returns true if one of the grants covers every stream with this prefix.
    #[must_use]
    pub fn covers(&self, basin: &BasinName, prefix: &str) -> bool {
        self.0.operations_on(AccessTarget::prefix(basin, ResourceKind::Stream, prefix)).has(MARKER)
    }

    /// Returns true if one of the grants covers every stream of every basin.
    #[must_use]
    pub fn covers_everything(&self) -> bool {
        self.covers_set(AccessTarget::ALL_BASINS, &ResourceSet::all())
    }

    /// Returns an operation with which `grant` would reach streams that the client does not reach.
    pub(crate) fn exceeded_by(access: &Access, grant: &Grant) -> Option<Operation> {
        let basins = grant.basins.as_ref().filter(|basins| !basins.is_empty())?;
        let basins = AccessTarget::default().in_basins(Some(basins));
        let mut limited = LIMITED.into_iter().filter(|operation| grant.operations.has(*operation));
        limited.find(|operation| !Self::of(access, &[*operation]).covers_set(basins, &reached_by(grant)))
    }

    fn covers_set(&self, basins: AccessTarget<'_>, streams: &ResourceSet) -> bool {
        self.0.operations_on(basins.with_names(ResourceKind::Stream, Some(streams))).has(MARKER)
    }
}

fn reached_by(grant: &Grant) -> ResourceSet {
    grant.streams.clone().filter(|streams| !streams.is_empty()).unwrap_or_else(ResourceSet::all)
}

/// The operations that name no stream, and that the streams of their grant limit.
const LIMITED: [Operation; 3] = [Operation::AccountMetrics, Operation::Consume, Operation::ManageConsumers];
/// The operation that stands for the others in the index, which relates only operations on streams to streams.
const MARKER: Operation = Operation::ListStreams;
