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
        for Grant { operations, streams, .. } in &mut grants {
            *operations = Operations::of(&[MARKER]);
            *streams = streams.take().filter(|streams| !streams.is_empty()).or_else(|| Some(ResourceSet::all()));
        }
        Self(GrantIndex::new(&grants))
    }

    /// Returns true if one of the grants covers every stream with this prefix.
    #[must_use]
    pub fn covers(&self, basin: &BasinName, prefix: &str) -> bool {
        self.0.operations_on(AccessTarget::prefix(basin, ResourceKind::Stream, prefix)).has(MARKER)
    }
}

/// The operation that stands for the others in the index, which relates only operations on streams to streams.
const MARKER: Operation = Operation::ListStreams;
